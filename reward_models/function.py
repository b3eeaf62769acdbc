"""Wrappers that turn a Python function into a reward for images or texts."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch

from raftdiff.core.errors import ConfigError
from raftdiff.core.reward import DifferentiableReward, Reward
from raftdiff.core.types import Modality, Sample

from . import outputs


class FunctionReward(Reward):
    """A reward that calls a Python function `f(outputs, prompts)`, which returns one number per sample.

    `outputs` is a list of PIL images in RGB mode, or of completions. `prompts` is the list of their prompts. The
    function returns a sequence, a NumPy array or a tensor of shape [B] or, like models with one output, [B, 1]. None
    and NaN mark a sample that could not be scored. It may also return `(scores, info)`, as in ddpo-pytorch, or a
    dictionary with the scores under `avg`, as in flow_grpo.

    >>> red = FunctionReward(lambda images, prompts: [image.getpixel((0, 0))[0] for image in images], "redness")
    >>> brief = FunctionReward(lambda texts, prompts: [-len(text) for text in texts], "brief")
    """

    modality: Modality | None = None

    def __init__(self, function: Callable[[list[Any], list[str]], Any], name: str):
        """Wrap a function.

        Args:
            function: the function `f(outputs, prompts)`.
            name: the name of the reward in reports.
        """
        self.name = name
        self._function = function

    def score(self, samples: Sequence[Sample]) -> torch.Tensor:
        """Call the function once with all samples. See `Reward.score`.

        Raises:
            ConfigError: the function did not return one number per sample.
        """
        generated = [outputs.to_pil(sample) if sample.text is None else sample.text for sample in samples]
        prompts = [sample.prompt.text for sample in samples]
        result = self._function(generated, prompts)
        try:
            scores = _to_tensor(result)
        except (TypeError, ValueError, RuntimeError) as error:
            raise ConfigError(
                f"reward {self.name!r}: its function returned {type(result).__name__}, which cannot be read as"
                f" numbers ({error}); it must return one number for each sample"
            ) from error
        if scores.shape == (len(samples), 1):
            scores = scores[:, 0]
        if scores.shape != (len(samples),):
            shape = "x".join(map(str, scores.shape)) or "a single number"
            raise ConfigError(
                f"reward {self.name!r}: its function returned {shape} for {len(samples)} samples;"
                " it must return one number for each"
            )
        return scores


class DifferentiableFunction(DifferentiableReward):
    """A reward that calls a differentiable PyTorch function `f(images, prompts)`.

    `images` is float32 [B, 3, H, W] in [0, 1]. The function returns a tensor [B], computed from the images with
    PyTorch operations only.

    >>> redness = DifferentiableFunction(lambda images, prompts: images[:, 0].mean((1, 2)), "redness")
    """

    def __init__(self, function: Callable[[torch.Tensor, Sequence[str]], torch.Tensor], name: str | None = None):
        """Wrap a function.

        Args:
            function: the function `f(images, prompts)`.
            name: the name of the reward in reports. If None, the name of the function.
        """
        self.name = name or function.__name__
        self._function = function

    @torch.no_grad()
    def score(self, samples: Sequence[Sample]) -> torch.Tensor:
        """Call the function once with all samples, whose images must have the same size. See `Reward.score`."""
        images = torch.stack([outputs.get_pixels(sample) for sample in samples]) / 255
        prompts = [sample.prompt.text for sample in samples]
        return self._function(images, prompts).float().cpu()

    def score_with_gradients(self, images: torch.Tensor, prompts: Sequence[str]) -> torch.Tensor:
        """Call the function with gradients. See `DifferentiableReward.score_with_gradients`."""
        return self._function(images, prompts)


def _to_tensor(result: Any) -> torch.Tensor:
    """Convert scores, `(scores, info)` or `{"avg": scores}` to float32 on the CPU."""
    if isinstance(result, tuple) and len(result) == 2 and isinstance(result[1], Mapping):
        result = result[0]
    if isinstance(result, Mapping) and "avg" in result:
        result = result["avg"]
    if isinstance(result, list | tuple):
        result = [_to_float(value) for value in result]
    return torch.as_tensor(result, dtype=torch.float32, device="cpu").detach()


def _to_float(value: Any) -> float:
    if hasattr(value, "tolist"):  # a tensor or a NumPy value
        value = value.tolist()
    if isinstance(value, list | tuple) and len(value) == 1:  # a row of [B, 1]
        value = value[0]
    return math.nan if value is None else float(value)
