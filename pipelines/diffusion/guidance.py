"""Translation of a guidance scale into the arguments of a pipeline."""

from __future__ import annotations

import copy
import inspect
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager

from diffusers import DiffusionPipeline, ModularPipeline
from diffusers.guiders import BaseGuidance, ClassifierFreeGuidance

from raftdiff.core.errors import ConfigError
from raftdiff.core.policy import Kwargs
from raftdiff.runtime import _compat
from raftdiff.runtime.patching import patch_attribute


class GuidanceArgument:
    """The way in which a pipeline takes its classifier-free guidance scale.

    In raftdiff, the scale g always means u + g (c - u) for the conditional and unconditional predictions c and u, so 1
    is no guidance. Families differ:

    * Flux and Qwen-Image take `true_cfg_scale` and a negative prompt. Their `guidance_scale` is an input of a
      guidance-distilled model, and keeps its default.
    * Z-Image and Krea 2 compute c + s (c - u), so s = 0 is no guidance.
    * HunyuanImage and modular pipelines have no argument, but a guider component.
    * Flux 2, LCM and others take guidance only as a model input, or not at all. Then 1 is the only valid scale.
    """

    def __init__(self, pipeline: DiffusionPipeline):
        parameters = inspect.signature(type(pipeline).__call__).parameters
        self._pipeline = pipeline
        self._guiders = {name: value for name, value in vars(pipeline).items() if isinstance(value, BaseGuidance)}
        self._model_input_name = next((name for name in parameters if name.endswith("guidance_scale")), None)

        self._is_modular = isinstance(pipeline, ModularPipeline)

        # The `guidance_scale` of a modular pipeline's blocks is an input of the model.
        names = () if self._is_modular else ("true_cfg_scale", "guidance_scale")
        self.name = next((name for name in names if name in parameters), None)
        """The name of the argument, or None if the pipeline has none."""
        self.exists = _supports_guidance(pipeline, self.name, has_guider=bool(self._guiders))
        """Whether the pipeline supports classifier-free guidance."""
        is_guided_at_one = self.exists and self.name is not None and _probe_guidance(pipeline, 1.0, default=False)
        self._off_value = 0.0 if is_guided_at_one else 1.0  # the value of the argument that means no guidance
        self.is_linear = all(_is_linear(guider) for guider in self._guiders.values())
        """False if a guider component rules out that guidance is u + g (c - u) in all steps."""
        self.default = self._get_default_scale(parameters)
        """The pipeline's default scale, as g."""

    def _get_default_scale(self, parameters: Mapping[str, inspect.Parameter]) -> float:
        if not self.exists:
            return 1.0
        default = parameters[self.name].default if self.name else _get_scale(next(iter(self._guiders.values())))
        return default + 1.0 - self._off_value

    def check_scale(self, scale: float) -> None:
        """Check that the model supports a guidance scale.

        Raises:
            ConfigError: the scale is not 1, and the model has no classifier-free guidance.
        """
        if self.exists or scale == 1:
            return
        hint = ""
        if self._model_input_name:
            hint = f" (the input is model.call_kwargs: {{{self._model_input_name}: ...}})"
        raise ConfigError(
            f"sampling.guidance_scale {scale:g}: the model of this {type(self._pipeline).__name__} takes guidance "
            f"as an input or not at all; set it to 1{hint}"
        )

    def arguments(self, scale: float) -> Kwargs:
        """Return the keyword arguments that make a pipeline call use a guidance scale.

        Raises:
            ConfigError: the model does not support the scale.
        """
        self.check_scale(scale)
        if not self.exists:
            return {}
        arguments: Kwargs = {}
        if self.name:
            arguments[self.name] = scale - 1.0 + self._off_value
        if self.name != "guidance_scale" and scale > 1 and not self._is_modular:
            arguments["negative_prompt"] = ""
        return arguments

    @contextmanager
    def patch_guiders(self, scale: float) -> Iterator[None]:
        """Set the scale of the pipeline's guider components inside the context."""
        with ExitStack() as stack:
            for name, guider in self._guiders.items():
                stack.enter_context(patch_attribute(self._pipeline, name, copy_guider(guider, scale)))
            yield


def copy_guider(guider: BaseGuidance, scale: float) -> BaseGuidance:
    """Copy a guider with another scale. `guider.new` would log a warning each time, and keep a disabled one disabled.

    Args:
        guider: the original, which is not changed.
        scale: the scale g; 1 or less for no guidance.
    """
    guider = copy.copy(guider)
    guider.guidance_scale = max(scale, 1.0) - _get_scale_offset(guider)
    guider.set_state(step=None, num_inference_steps=None, timestep=None)
    if scale > 1:
        guider.enable()
    return guider


def _get_scale(guider: BaseGuidance) -> float:
    """Return the scale of a guider as g."""
    if not guider.get_state()["enabled"]:
        return 1.0
    return guider.guidance_scale + _get_scale_offset(guider)


def _get_scale_offset(guider: BaseGuidance) -> float:
    """Return 1 for a guider that computes c + s (c - u), and 0 for u + g (c - u)."""
    return 1.0 if guider.config.get("use_original_formulation") else 0.0


def _is_linear(guider: BaseGuidance) -> bool:
    return type(guider) is ClassifierFreeGuidance and guider.config.start == 0 and guider.config.stop == 1


def _supports_guidance(pipeline: DiffusionPipeline, argument: str | None, *, has_guider: bool) -> bool:
    """Return whether a pipeline has classifier-free guidance, given the name of its argument for the scale."""
    if argument == "guidance_scale":
        config = getattr(getattr(pipeline, "transformer", None), "config", {})
        is_guidance_distilled = config.get("guidance_embeds")  # Flux Fill, Flux 2
        return _probe_guidance(pipeline, 2.0, default=not is_guidance_distilled)
    if getattr(getattr(pipeline, "unet", None), "config", {}).get("time_cond_proj_dim"):
        return False  # the blocks of SDXL disable the guider of an LCM
    return has_guider or argument == "true_cfg_scale"


def _probe_guidance(pipeline: DiffusionPipeline, scale: float, *, default: bool) -> bool:
    """Return the pipeline's `do_classifier_free_guidance` at a scale, or `default` if it has none."""
    with _compat.use_guidance_scale(pipeline, scale):
        return getattr(pipeline, "do_classifier_free_guidance", default)
