"""Wrappers that turn a Python function into a reward for images or texts."""

from __future__ import annotations

import copy
import re
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, Self

import torch

from raftdiff.core.reward import DifferentiableReward, Reward, convert_scores
from raftdiff.core.types import Modality, Sample

from . import outputs


class FunctionReward(Reward):
    """A reward that calls a Python function `f(outputs, prompts)`, which returns one number per sample.

    `outputs` is a list of PIL images in RGB mode, or of completions. `prompts` is the list of their prompts. The
    function returns anything that `convert_scores` accepts, such as a list, or a tensor of shape [B] or [B, 1]. None
    and NaN mark a sample that could not be scored. It may also return `(scores, info)`, as in ddpo-pytorch, or a
    dictionary with the scores under `avg`, as in flow_grpo.

    >>> red = FunctionReward(lambda images, prompts: [image.getpixel((0, 0))[0] for image in images], "redness")
    >>> brief = FunctionReward(lambda texts, prompts: [-len(text) for text in texts], "brief")
    """

    modality: Modality | None = None

    def __init__(self, function: Callable[[list[Any], list[str]], Any], name: str | None = None):
        """Wrap a function.

        Args:
            function: the function `f(outputs, prompts)`.
            name: the name of the reward in reports. If None, the name of the function.
        """
        self.name = name or _get_function_name(function)
        self._function = function

    def score(self, samples: Sequence[Sample]) -> torch.Tensor:
        """Call the function once with all samples. See `Reward.score`.

        Raises:
            ConfigError: the function did not return one number per sample.
        """
        generated = [outputs.to_pil(sample) if sample.text is None else sample.text for sample in samples]
        prompts = [sample.prompt.text for sample in samples]
        result = self._function(generated, prompts)
        return convert_scores(_extract_scores(result), len(samples), self.name).detach().cpu()


class DifferentiableFunction(DifferentiableReward):
    """A reward that calls a differentiable PyTorch function `f(images, prompts)`.

    `images` is float32 [B, 3, H, W] in [0, 1]. In a run, it is on the device of the run, in evaluation as in training.
    The function returns its scores like that of a `FunctionReward`, computed with PyTorch operations only.

    >>> redness = DifferentiableFunction(lambda images, prompts: images[:, 0].mean((1, 2)), "redness")
    """

    def __init__(self, function: Callable[[torch.Tensor, Sequence[str]], torch.Tensor], name: str | None = None):
        """Wrap a function.

        Args:
            function: the function `f(images, prompts)`.
            name: the name of the reward in reports. If None, the name of the function.
        """
        self.name = name or _get_function_name(function)
        self._function = function
        self._device: torch.device | None = None

    def to(self, device: torch.device | str) -> Self:
        """Return a copy whose function receives its images on a device. Networks in the function are not moved.

        Args:
            device: the device of the images.
        """
        reward = copy.copy(self)
        reward._device = torch.device(device)
        return reward

    @torch.no_grad()
    def score(self, samples: Sequence[Sample]) -> torch.Tensor:
        """Call the function once with all samples, whose images must have the same size. See `Reward.score`."""
        pixels = torch.stack([outputs.get_pixels(sample) for sample in samples])
        prompts = [sample.prompt.text for sample in samples]
        return self.score_with_gradients(pixels / 255, prompts).detach().cpu()

    def score_with_gradients(self, images: torch.Tensor, prompts: Sequence[str]) -> torch.Tensor:
        """Call the function with gradients. See `DifferentiableReward.score_with_gradients`."""
        result = self._function(images.to(device=self._device), prompts)
        return convert_scores(_extract_scores(result), len(images), self.name, unit="images")


def _get_function_name(function: Callable[..., Any]) -> str:
    """Return the name of a function, of the function in a `partial`, or of the class of a callable object."""
    if isinstance(function, partial):
        function = function.func
    name = getattr(function, "__name__", type(function).__name__)
    return re.sub(r"[^\w.-]", "", name)  # the name of a lambda is <lambda>


def _extract_scores(result: object) -> object:
    """Return the scores in `(scores, info)` or `{"avg": scores}`, and any other result unchanged."""
    if isinstance(result, tuple) and len(result) == 2 and isinstance(result[1], Mapping):
        result = result[0]
    if isinstance(result, Mapping) and "avg" in result:
        result = result["avg"]
    return result
