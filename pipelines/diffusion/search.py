"""Best-of-n sampling: a reward chooses among n images, without training."""

from __future__ import annotations

import inspect
import logging
import math
from collections.abc import Sequence
from dataclasses import fields
from typing import Any

import numpy as np
import torch
from diffusers import DiffusionPipeline
from diffusers.utils import BaseOutput
from PIL import Image

from raftdiff.core.errors import ConfigError
from raftdiff.core.policy import Kwargs
from raftdiff.core.reward import Reward
from raftdiff.core.types import Prompt, Sample
from raftdiff.data.images import to_tensor
from raftdiff.functional.image_statistics import find_invalid_reason
from raftdiff.pipelines.pipeline_utils import is_video_pipeline

logger = logging.getLogger(__name__)
Candidate = tuple[BaseOutput, int]
"""An image: the output of the pipeline, and the number of the image in it."""


class BestOfNPipeline:
    """A diffusers pipeline that generates n candidates for each image and returns the one with the highest reward.

    Call it like the pipeline. The output is the pipeline's own, and also has `rewards`, one for each image. Everything
    else is the pipeline's: `best.scheduler`, `best.load_lora_weights(...)`.

        best = BestOfNPipeline(pipe, ClipReward(), n=8)
        output = best("a red circle", num_inference_steps=25, generator=torch.Generator().manual_seed(0))
        output.images[0], output.rewards[0]

    `raftdiff.best_of` makes one from the names of rewards and from functions.

    Args:
        pipeline: any text-to-image pipeline.
        reward: scores the candidates, except black ones, such as a safety checker makes. If no candidate has a finite
            reward, the first is returned, with the reward NaN and a warning.
        n: candidates for each image, 2 or more.
        batch_size: candidates of an image in one call of the pipeline: more are faster and take more memory. Must be 1
            with a list of generators.

    Raises:
        ConfigError: n or batch_size is out of range, or `reward` is not a `Reward`.
    """

    def __init__(self, pipeline: DiffusionPipeline, reward: Reward, n: int, *, batch_size: int = 1):
        check_num_candidates(n)
        if batch_size < 1:
            raise ConfigError(f"batch_size of best-of-n is {batch_size}; give 1 or more")
        if not isinstance(reward, Reward):
            raise ConfigError(f"{reward!r} is no Reward; raftdiff.best_of takes names and functions too")
        if is_video_pipeline(pipeline):
            raise ConfigError(
                f"{type(pipeline).__name__} generates videos, and this returns images: use `raftdiff sample --best-of`"
            )
        vars(self).update(pipeline=pipeline, reward=reward, n=n, batch_size=batch_size)

    def __call__(self, *args: object, **kwargs: object) -> BaseOutput | tuple[object, ...]:
        """Return the pipeline's output, in which each image is the best of n.

        Raises:
            ConfigError: the arguments give no prompt or no images to score, or would make all candidates equal.
        """
        call: Kwargs = dict(zip(inspect.signature(self.pipeline.__call__).parameters, args, strict=False)) | kwargs
        _check_call(call)
        as_output, each = call.pop("return_dict", True), call.pop("num_images_per_prompt", None) or 1
        prompts = [call["prompt"]] if isinstance(call["prompt"], str) else call["prompt"]
        rows = self._draw(call, len(prompts), each)
        samples = [_sample(prompts[i // each], *candidate) for i, row in enumerate(rows) for candidate in row]
        judged = [i for i, sample in enumerate(samples) if sample.invalid_reason is None]
        reward_N = np.full(len(samples), np.nan)
        if judged:
            reward_N[judged] = self.reward.score([samples[i] for i in judged]).tolist()
        reward_BK = np.where(np.isfinite(reward_N), reward_N, np.nan).reshape(-1, self.n)
        best_B = np.nan_to_num(reward_BK, nan=-np.inf).argmax(1)  # the first among equals
        output = _joined([row[k] for row, k in zip(rows, best_B, strict=True)])
        output.rewards = reward_BK[range(len(rows)), best_B].tolist()
        if missing := sum(map(math.isnan, output.rewards)):
            logger.warning("%d of %d images have no reward; they are the first candidates", missing, len(rows))
        return output if as_output else tuple(getattr(output, field.name) for field in fields(output))

    def to(self, *args: object, **kwargs: object) -> BestOfNPipeline:
        """Move the pipeline, as its own `to` does, and return this object."""
        self.pipeline.to(*args, **kwargs)
        return self

    def _draw(self, call: Kwargs, prompts: int, each: int) -> list[list[Candidate]]:
        """Generate the n candidates for each image of the output, `each` for a prompt."""
        rows: list[list[Candidate]] = [[] for _ in range(prompts * each)]
        while len(rows[0]) < self.n:
            at_once = min(self.batch_size, self.n - len(rows[0]))
            if each * self.batch_size > 1:  # not every pipeline has this argument
                call["num_images_per_prompt"] = each * at_once
            output = self.pipeline(**call)
            for i, row in enumerate(rows):
                row += [(output, i * at_once + k) for k in range(at_once)]
        return rows

    def __getattr__(self, name: str) -> Any:
        if "pipeline" not in vars(self):  # while it is being copied
            raise AttributeError(name)
        return getattr(self.pipeline, name)

    def __setattr__(self, name: str, value: object) -> None:
        if name in vars(self):
            vars(self)[name] = value
        else:
            setattr(self.pipeline, name, value)


def check_num_candidates(n: int) -> None:
    """Raise ConfigError if n is less than 2."""
    if n < 2:
        raise ConfigError(f"the best of {n} leaves nothing to choose from; set 2 candidates or more")


def _check_call(call: Kwargs) -> None:
    if call.get("prompt") is None:
        raise ConfigError("best-of-n scores images by their prompts: give `prompt`, not its embeddings")
    if call.get("latents") is not None:
        raise ConfigError("from the same `latents` all candidates would be alike; give a `generator` instead")
    if call.get("output_type") == "latent":
        raise ConfigError("best-of-n scores images, not latents: give output_type 'pil', 'np' or 'pt'")


def _sample(prompt: str, output: BaseOutput, i: int) -> Sample:
    """A candidate as a sample for the reward."""
    image, unsafe = _pixels(output.images[i]), getattr(output, "nsfw_content_detected", None)
    invalid_reason = find_invalid_reason(image, unsafe=bool(unsafe and unsafe[i]))
    return Sample(id=str(i), prompt=Prompt(text=prompt), seed=0, image=image, invalid_reason=invalid_reason)


def _pixels(image: Image.Image | np.ndarray | torch.Tensor) -> torch.Tensor:
    """Convert an image to uint8 [3, H, W]: from PIL, or from an array [H, W, 3] or a tensor [3, H, W] in [0, 1]."""
    if isinstance(image, Image.Image):
        return to_tensor(image)
    values = image if isinstance(image, torch.Tensor) else torch.from_numpy(image).permute(2, 0, 1)
    return (values.float().nan_to_num() * 255).round().clamp(0, 255).to("cpu", torch.uint8)


def _joined(chosen: Sequence[Candidate]) -> BaseOutput:
    """Join the chosen candidates in one output. Values that do not belong to a single image are those of the first."""
    first = chosen[0][0]

    def joined(name: str) -> object:
        value = getattr(first, name)
        if not hasattr(value, "__len__") or len(value) != len(first.images):
            return value
        picked = [getattr(output, name)[i] for output, i in chosen]
        stack = torch.stack if isinstance(value, torch.Tensor) else np.stack if isinstance(value, np.ndarray) else list
        return stack(picked)

    return type(first)(**{field.name: joined(field.name) for field in fields(first)})
