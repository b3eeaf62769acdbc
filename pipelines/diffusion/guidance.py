"""How a pipeline takes its guidance scale."""

from __future__ import annotations

import inspect
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

from diffusers import DiffusionPipeline
from diffusers.guiders import BaseGuidance, ClassifierFreeGuidance

from raftdiff.core.errors import ConfigError
from raftdiff.core.policy import Kwargs

from .patches import patch_attribute


class GuidanceArgument:
    """The argument that sets a pipeline's guidance g in u + g (c - u), so that 1 always means none.

    * Pipelines with a `true_cfg_scale` guide by it, with a negative prompt. Their `guidance_scale` is an input of a
      distilled model and keeps its default.
    * Some pipelines compute c + s (c - u), so that s = 0 means none.
    * Some have no argument, but a component that guides.
    * Some models take guidance only as an input, or not at all. Then 1 is the only scale.
    """

    def __init__(self, pipeline: DiffusionPipeline):
        parameters = inspect.signature(type(pipeline).__call__).parameters
        scales = [name for name in ("true_cfg_scale", "guidance_scale") if name in parameters]
        self._pipeline = pipeline
        self._guiders = {name: part for name, part in vars(pipeline).items() if isinstance(part, BaseGuidance)}
        self._input = next((name for name in parameters if name.endswith("guidance_scale")), None)
        self.name = scales[0] if scales else None
        self.exists = bool(self._guiders) or self.name == "true_cfg_scale"
        if self.name == "guidance_scale":
            config = getattr(getattr(pipeline, "transformer", None), "config", {})
            self.exists = _guides(pipeline, 2.0, otherwise=not config.get("guidance_embeds"))
        self.none = 0.0 if self.exists and self.name and _guides(pipeline, 1.0, otherwise=False) else 1.0
        self.is_linear = all(type(guider) is ClassifierFreeGuidance for guider in self._guiders.values())
        """Whether guidance may be u + g (c - u) in all steps."""
        self.default = 1.0
        """The pipeline's own guidance."""
        if self.exists:
            own = [guider.guidance_scale for guider in self._guiders.values()]
            self.default = (parameters[self.name].default if self.name else own[0]) + 1.0 - self.none

    def arguments(self, scale: float) -> Kwargs:
        """The arguments of a call with guidance `scale`. Raises ConfigError if the model does not know that scale."""
        if not self.exists and scale != 1:
            an_input = f" (the input is model.call_kwargs: {{{self._input}: ...}})" if self._input else ""
            raise ConfigError(
                f"sampling.guidance_scale {scale:g}: the model of this {type(self._pipeline).__name__} takes guidance "
                f"as an input or not at all; set it to 1{an_input}"
            )
        if not self.exists:
            return {}
        arguments: Kwargs = {self.name: scale - 1.0 + self.none} if self.name else {}
        if self.name != "guidance_scale" and scale > 1:
            arguments["negative_prompt"] = ""
        return arguments

    @contextmanager
    def components(self, scale: float) -> Iterator[None]:
        """While open, the components that guide have this scale."""
        with ExitStack() as stack:
            for name, guider in self._guiders.items():
                stack.enter_context(patch_attribute(self._pipeline, name, guider.new(guidance_scale=scale)))
            yield


def _guides(pipeline: DiffusionPipeline, scale: float, *, otherwise: bool) -> bool:
    """Whether the pipeline also predicts without the prompt at this scale; `otherwise` if it does not say."""
    pipeline._guidance_scale = scale
    return getattr(pipeline, "do_classifier_free_guidance", otherwise)
