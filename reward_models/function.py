"""Any Python function as a reward of images or texts."""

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
    """A Python function `f(outputs, prompts)` that returns one number per sample.

    `outputs` is a list of PIL images in mode RGB, or of completions. `prompts` is the list of their prompts. The
    function returns a sequence, a NumPy array or a tensor of shape [B] or, like models with one output, [B, 1]. None
    and NaN mark a sample that could not be judged. It may also return `(scores, info)`, as in ddpo-pytorch, and a
    dictionary with the scores under `avg`, as in flow_grpo.

    >>> red = FunctionReward(lambda images, prompts: [image.getpixel((0, 0))[0] for image in images], "redness")
    >>> brief = FunctionReward(lambda texts, prompts: [-len(text) for text in texts], "brief")
    """

    modality: Modality | None = None

    def __init__(self, function: Callable[[list[Any], list[str]], Any], name: str):
        self.name = name
        self._function = function

    def score(self, samples: Sequence[Sample]) -> torch.Tensor:
        """Call the function on all samples, float32 [B].

        Raises:
            ConfigError: it did not return one number per sample.
        """
        given = [outputs.to_pil(s) if s.text is None else s.text for s in samples]
        returned = self._function(given, [s.prompt.text for s in samples])
        try:
            values = _to_tensor(returned)
        except (TypeError, ValueError, RuntimeError) as error:
            raise ConfigError(
                f"reward {self.name!r}: its function returned {type(returned).__name__}, which cannot be read as"
                f" numbers ({error}); it must return one number for each sample"
            ) from error
        if values.shape == (len(samples), 1):
            values = values[:, 0]
        if values.shape != (len(samples),):
            shape = "x".join(map(str, values.shape)) or "a single number"
            raise ConfigError(
                f"reward {self.name!r}: its function returned {shape} for {len(samples)} samples;"
                " it must return one number for each"
            )
        return values


class DifferentiableFunction(DifferentiableReward):
    """A function `f(images, prompts)` of torch, with gradients.

    `images` is float32 [B, 3, H, W] in [0, 1]. The function returns a tensor [B], computed from them with torch alone.

    >>> redness = DifferentiableFunction(lambda images, prompts: images[:, 0].mean((1, 2)), "redness")
    """

    def __init__(self, function: Callable[[torch.Tensor, Sequence[str]], torch.Tensor], name: str | None = None):
        self.name = name or function.__name__
        self._function = function

    @torch.no_grad()
    def score(self, samples: Sequence[Sample]) -> torch.Tensor:
        """Call the function on all samples, which have images of one size, float32 [B]."""
        pixels = torch.stack([outputs.get_pixels(sample) for sample in samples]) / 255
        return self._function(pixels, [sample.prompt.text for sample in samples]).float().cpu()

    def score_with_gradients(self, images: torch.Tensor, prompts: Sequence[str]) -> torch.Tensor:
        return self._function(images, prompts)


def _to_tensor(returned: Any) -> torch.Tensor:
    """Read scores, also from `(scores, info)` and `{"avg": scores}`, as float32 on the CPU."""
    if isinstance(returned, tuple) and len(returned) == 2 and isinstance(returned[1], Mapping):
        returned = returned[0]
    if isinstance(returned, Mapping) and "avg" in returned:
        returned = returned["avg"]
    if isinstance(returned, list | tuple):
        returned = [_to_float(value) for value in returned]
    return torch.as_tensor(returned, dtype=torch.float32, device="cpu").detach()


def _to_float(value: Any) -> float:
    value = value.tolist() if hasattr(value, "tolist") else value  # of torch or NumPy
    if isinstance(value, list | tuple) and len(value) == 1:  # a row of [B, 1]
        [value] = value
    return math.nan if value is None else float(value)
