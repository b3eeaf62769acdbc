"""Best-of-n sampling: a reward chooses among n images, without training."""

from __future__ import annotations

import inspect
import logging
import math
from collections.abc import Callable, Sequence
from dataclasses import fields
from typing import Any, NamedTuple

import numpy as np
import torch
from diffusers import DiffusionPipeline, ImagePipelineOutput, ModularPipeline
from diffusers.modular_pipelines import PipelineState
from diffusers.utils import BaseOutput
from PIL import Image

from raftdiff.core.errors import ConfigError
from raftdiff.core.policy import Kwargs
from raftdiff.core.types import Prompt, Sample, ScoredSample
from raftdiff.data.images import to_tensor
from raftdiff.functional.best_of_n import find_best_in_groups
from raftdiff.functional.image_statistics import find_invalid_reason

from .introspection import reject_video_pipeline

logger = logging.getLogger(__name__)

ScoreFn = Callable[[Sequence[Sample]], Sequence[ScoredSample]]


class Candidate(NamedTuple):
    """A generated image, as the output of a pipeline call and the image's row in it."""

    output: BaseOutput
    row: int


class BestOfNPipeline:
    """A pipeline wrapper that generates n candidates for each image and returns the one with the highest reward.

    Call it like the pipeline. It returns the pipeline's output class, with an extra attribute `rewards` that has one
    value for each image. Other attributes are forwarded to the pipeline: `best.scheduler`, `best.load_lora_weights`.

        best = raftdiff.best_of(pipe, "clip", n=8)
        output = best("a red circle", num_inference_steps=25, generator=torch.Generator().manual_seed(0))
        output.images[0], output.rewards[0]

    For a modular pipeline it returns a state with `images` and `rewards`, or those of them that `output` names.

    Args:
        pipeline: any text-to-image pipeline.
        score: scores the candidates, except for invalid ones, such as the black images of a safety checker. If no
            candidate has a finite reward, the first is returned, with a reward of NaN and a warning.
        n: the number of candidates for each image, 2 or more.
        batch_size: the number of an image's candidates in one pipeline call. More are faster and take more memory.
            Must be 1 with a list of generators.

    Raises:
        ConfigError: `batch_size` is out of range, or the pipeline generates videos.
    """

    def __init__(self, pipeline: DiffusionPipeline, score: ScoreFn, n: int, *, batch_size: int = 1):
        if batch_size < 1:
            raise ConfigError(f"batch_size of best-of-n is {batch_size}; give 1 or more")
        reject_video_pipeline(type(pipeline))
        # Bypass `__setattr__`, which forwards new attributes to the pipeline.
        vars(self).update(pipeline=pipeline, score=score, n=n, batch_size=batch_size)

    def __call__(self, *args: object, **kwargs: object) -> Any:
        """Generate images, each of which is the best of n candidates.

        Returns:
            The pipeline's output with `rewards`, or with `return_dict=False` a tuple without them.

        Raises:
            ConfigError: the arguments give no prompt or no images to score, or would make all candidates equal.
        """
        parameter_names = inspect.signature(self.pipeline.__call__).parameters
        arguments: Kwargs = dict(zip(parameter_names, args, strict=False)) | kwargs
        _check_arguments(arguments)
        if isinstance(self.pipeline, ModularPipeline):
            return self._call_modular(arguments)
        return_dict = arguments.pop("return_dict", True)
        output = self._generate_best(arguments)
        if return_dict:
            return output
        return tuple(getattr(output, field.name) for field in fields(output))

    def _call_modular(self, arguments: Kwargs) -> Any:
        """Generate the best images, and return them as a modular pipeline does."""
        requested = arguments.pop("output", None)
        names = [requested] if isinstance(requested, str) else requested or []
        if not set(names) <= {"images", "rewards"}:
            raise ConfigError(f"best-of-n cannot return output={requested!r}: ask for 'images' or 'rewards'")
        has_several_prompts = not isinstance(arguments["prompt"], str) and len(arguments["prompt"]) > 1
        # SDXL would pair them with each other's pooled embeddings (tools/upstream/modular-sdxl-pooled-order.sh).
        if has_several_prompts and self.batch_size > 1:
            raise ConfigError("with a batch_size above 1, best-of-n of a modular pipeline takes one prompt per call")
        output = self._generate_best(arguments)
        state = PipelineState({"images": output.images, "rewards": output.rewards})
        return state if requested is None else state.get(requested)

    def _generate_best(self, arguments: Kwargs) -> BaseOutput:
        """Generate and score all candidates, and return the best ones with their `rewards`."""
        images_per_prompt = arguments.pop("num_images_per_prompt", None) or 1
        prompts = [arguments["prompt"]] if isinstance(arguments["prompt"], str) else arguments["prompt"]

        groups = self._generate_candidates(arguments, len(prompts), images_per_prompt)
        samples = []
        for index, group in enumerate(groups):
            prompt = prompts[index // images_per_prompt]
            samples += [_to_sample(prompt, candidate) for candidate in group]
        reward_N = [math.nan if scored.reward is None else scored.reward for scored in self.score(samples)]
        best_rows = find_best_in_groups(reward_N, self.n)
        output = _merge_outputs([groups[row // self.n][row % self.n] for row in best_rows])
        output.rewards = [reward_N[row] for row in best_rows]
        num_unscored = sum(math.isnan(reward) for reward in output.rewards)
        if num_unscored:
            logger.warning("%d of %d images have no reward; they are the first candidates", num_unscored, len(groups))
        return output

    def to(self, *args: object, **kwargs: object) -> BestOfNPipeline:
        """Move or cast the pipeline, and return this wrapper. See `DiffusionPipeline.to`."""
        self.pipeline.to(*args, **kwargs)
        return self

    def _generate_candidates(
        self, arguments: Kwargs, num_prompts: int, images_per_prompt: int
    ) -> list[list[Candidate]]:
        """Generate a group of n candidates for each image of the output."""
        groups: list[list[Candidate]] = [[] for _ in range(num_prompts * images_per_prompt)]
        while len(groups[0]) < self.n:
            count = min(self.batch_size, self.n - len(groups[0]))
            if images_per_prompt * self.batch_size > 1:  # not every pipeline has this argument
                arguments = arguments | {"num_images_per_prompt": images_per_prompt * count}
            output = self._call_pipeline(arguments)
            for index, group in enumerate(groups):
                group += [Candidate(output, index * count + offset) for offset in range(count)]
        return groups

    def _call_pipeline(self, arguments: Kwargs) -> BaseOutput:
        # Z-Image writes its chat template into the lists of prompts that it is given.
        arguments = {name: list(value) if isinstance(value, list) else value for name, value in arguments.items()}
        if isinstance(self.pipeline, ModularPipeline):
            return ImagePipelineOutput(images=self.pipeline(**arguments, output="images"))
        return self.pipeline(**arguments)

    def __getattr__(self, name: str) -> Any:
        """Read all other attributes from the pipeline."""
        if "pipeline" not in vars(self):  # while this object is being copied
            raise AttributeError(name)
        return getattr(self.pipeline, name)

    def __setattr__(self, name: str, value: object) -> None:
        """Set an attribute on the pipeline, unless it is one of this wrapper's."""
        if name in vars(self):
            vars(self)[name] = value
        else:
            setattr(self.pipeline, name, value)


def _check_arguments(arguments: Kwargs) -> None:
    if arguments.get("prompt") is None:
        raise ConfigError("best-of-n scores images by their prompts: give `prompt`, not its embeddings")
    if arguments.get("latents") is not None:
        raise ConfigError("with fixed `latents` all candidates would be equal; give a `generator` instead")
    if arguments.get("output_type") == "latent":
        raise ConfigError("best-of-n scores images, not latents: give output_type 'pil', 'np' or 'pt'")


def _to_sample(prompt: str, candidate: Candidate) -> Sample:
    """Convert a candidate to a sample that a reward can score."""
    output, row = candidate
    image = _to_uint8(output.images[row])
    # Only pipelines with a safety checker (SD 1, LCM, HunyuanDiT) report this.
    unsafe_B = getattr(output, "nsfw_content_detected", None)
    invalid_reason = find_invalid_reason(image, unsafe=bool(unsafe_B and unsafe_B[row]))
    return Sample(id=str(row), prompt=Prompt(text=prompt), seed=0, image=image, invalid_reason=invalid_reason)


def _to_uint8(image: Image.Image | np.ndarray | torch.Tensor) -> torch.Tensor:
    """Convert an image to uint8 [3, H, W]: from PIL, or from an array [H, W, 3] or a tensor [3, H, W] in [0, 1]."""
    if isinstance(image, Image.Image):
        return to_tensor(image)
    pixels = image if isinstance(image, torch.Tensor) else torch.from_numpy(image).permute(2, 0, 1)
    return (pixels.float().nan_to_num() * 255).round().clamp(0, 255).to("cpu", torch.uint8)


def _merge_outputs(candidates: Sequence[Candidate]) -> BaseOutput:
    """Merge candidates into one pipeline output. Fields without a value for each image come from the first."""
    first = candidates[0].output

    def merge_field(name: str) -> object:
        value = getattr(first, name)
        is_per_image = hasattr(value, "__len__") and len(value) == len(first.images)
        if not is_per_image:
            return value
        values = [getattr(output, name)[row] for output, row in candidates]
        if isinstance(value, torch.Tensor):
            return torch.stack(values)
        if isinstance(value, np.ndarray):
            return np.stack(values)
        return values

    return type(first)(**{field.name: merge_field(field.name) for field in fields(first)})
