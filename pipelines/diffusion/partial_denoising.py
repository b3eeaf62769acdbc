"""Denoising in parts, so that images can be judged before they are finished.

The pipeline's own loop takes some of its steps. Its last one returns the clean latents that the model expects, so that
the pipeline decodes a preview. A later call continues with some of the images from where they were left. The latents,
the scheduler's memory of earlier steps and the random numbers are those of a call that takes all steps, so the finished
images are the same.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, field, replace
from functools import partial, wraps

import torch
from diffusers import SchedulerMixin

from raftdiff.core.errors import ConfigError
from raftdiff.core.types import Prompt, Sample
from raftdiff.functional.pruning import select_survivors

from .patches import StepOutput, override_latents, patch_attribute
from .prompts.ragged import check_shapes
from .replay import PipelineRunner
from .schedule import NoiseSchedule


@dataclass(frozen=True, kw_only=True)
class DenoisingState:
    """An image after some of its steps."""

    prompt: Prompt
    seed: int
    random: torch.Tensor
    """The state of its generator after these steps."""
    steps: int = 0
    """Number of steps taken."""
    latents: torch.Tensor | None = None
    """x after these steps, as the scheduler returned it, [1, ...]. None before the first step."""
    scheduler: Mapping[str, object] = field(default_factory=dict)
    """The attributes of the scheduler. Those in the shape of the latents belong to this image alone."""

    @classmethod
    def begin(cls, prompt: Prompt, seed: int) -> DenoisingState:
        """An image before its first step."""
        return cls(prompt=prompt, seed=seed, random=torch.Generator().manual_seed(seed).get_state())


def check_previews(scheduler: SchedulerMixin) -> None:
    """Raise ConfigError if the clean latents that the model expects cannot be computed between a scheduler's steps."""
    name = type(scheduler).__name__
    has_x0 = name.startswith("FlowMatch") or hasattr(scheduler, "alphas_cumprod")
    if not has_x0 or name == "CogVideoXDPMScheduler":  # whose steps have other arguments
        raise ConfigError(
            f"{name} has no previews for pruning (sampling.pruning): choose another scheduler, or finish all candidates"
        )


def denoise_until(
    runner: PipelineRunner,
    schedule: NoiseSchedule,
    images: Sequence[DenoisingState],
    to: int,
    *,
    steps: int,
    guidance_scale: float,
) -> list[tuple[Sample, DenoisingState]]:
    """Take the steps of some images up to the step `to` of `steps`.

    Returns:
        The sample of each, which is a preview before the last step, and what is needed to continue.

    Raises:
        Ragged: they cannot go through the pipeline together.
    """
    pipeline, scheduler = runner.pipeline, runner.pipeline.scheduler
    check_shapes([None if image.latents is None else image.latents.shape for image in images])
    choose = getattr(pipeline, "get_timesteps", None)
    part = _Part(schedule, scheduler, images, to, steps, choose)
    prompts, seeds = [image.prompt for image in images], [image.seed for image in images]
    # The first call with several input images probes the pipeline, which needs the scheduler's own methods.
    runner.arguments(prompts, guidance_scale)
    with (
        patch_attribute(scheduler, "set_timesteps", part.set_timesteps),
        patch_attribute(pipeline, "get_timesteps", part.get_timesteps) if choose else nullcontext(),
        patch_attribute(scheduler, "step", part.step),
        override_latents(part.start, pipeline) as given,
        patch_attribute(runner, "call_kwargs", runner.call_kwargs | given),
    ):
        samples = runner.sample(prompts, seeds, part.generators, steps, guidance_scale)
    runner.check_steps()
    after = part.latents
    assert after is not None
    return [
        (
            replace(samples[i], prediction_norm=None),  # it is that of these steps alone
            DenoisingState(
                prompt=image.prompt,
                seed=image.seed,
                random=part.generators[i].get_state(),
                steps=to,
                latents=after[[i]],
                scheduler={name: _row(value, i, after.shape) for name, value in vars(scheduler).items()},
            ),
        )
        for i, image in enumerate(images)
    ]


def _row(value: object, i: int, shape: torch.Size) -> object:
    """The part of an image in an attribute of a scheduler: its row in tensors that have the shape of the latents."""
    if isinstance(value, (list, tuple)):
        return type(value)(_row(item, i, shape) for item in value)
    return value[[i]] if isinstance(value, torch.Tensor) and value.shape == shape else value


def _joined(values: Sequence[object], shape: torch.Size) -> object:
    """An attribute of a scheduler for several images, from that of each, whose latents have this shape."""
    first = values[0]
    if isinstance(first, (list, tuple)):
        lists = [value for value in values if isinstance(value, (list, tuple))]
        return type(first)(_joined(items, shape) for items in zip(*lists, strict=True))
    tensors = [value for value in values if isinstance(value, torch.Tensor) and value.shape == shape]
    return torch.cat(tensors) if tensors else first


class _Part:
    """Methods of a scheduler that take some of its steps. The last one returns clean latents if others follow.

    Args:
        choose: the `get_timesteps` of pipelines that begin from a picture and skip the first timesteps.
    """

    def __init__(
        self,
        schedule: NoiseSchedule,
        scheduler: SchedulerMixin,
        images: Sequence[DenoisingState],
        to: int,
        steps: int,
        choose: Callable[..., tuple[torch.Tensor, int]] | None,
    ):
        self._schedule, self._scheduler, self._images = schedule, scheduler, images
        self._is_last = to == steps
        self._range = (images[0].steps / steps, to / steps)  # of the timesteps; some schedulers have several for a step
        self._choose, self._own_set_timesteps, self._own_step = choose, scheduler.set_timesteps, scheduler.step
        # Pipelines read the signatures.
        self.set_timesteps = wraps(self._own_set_timesteps)(partial(self._set_timesteps))
        self.step = wraps(self._own_step)(partial(self._step))
        self.generators = [torch.Generator() for _ in images]
        self._restore_random()
        begun = [image.latents for image in images if image.latents is not None]
        self.start = torch.cat(begun) if begun else None
        """The latents to continue from, if there are any."""
        self.latents: torch.Tensor | None = None
        """What the scheduler returned last."""

    def _restore_random(self) -> None:
        for generator, image in zip(self.generators, self._images, strict=True):
            generator.set_state(image.random)

    def _set_timesteps(self, *args: object, **kwargs: object) -> None:
        self._own_set_timesteps(*args, **kwargs)
        if self.start is not None:
            shape, known = self.start[:1].shape, self._images[0].scheduler
            vars(self._scheduler).update(
                {name: _joined([image.scheduler[name] for image in self._images], shape) for name in known}
            )
        self._whole = self._scheduler.timesteps
        if self._choose is None:
            self._scheduler.timesteps = self._part_of(self._whole)

    def get_timesteps(self, *args: object, **kwargs: object) -> tuple[torch.Tensor, int]:
        """Take the place of `choose`."""
        assert self._choose is not None
        timesteps, count = self._choose(*args, **kwargs)
        return self._part_of(timesteps), count

    def _part_of(self, timesteps: torch.Tensor) -> torch.Tensor:
        first, last = (round(part * len(timesteps)) for part in self._range)
        if first == last:
            raise ConfigError(
                f"sampling.pruning: this pipeline takes only {len(timesteps)} steps from its input image, which leaves "
                "none for one of the stages: raise sampling.num_inference_steps, or move the stages further apart"
            )
        self._left = last - first
        return timesteps[first:last]

    def _step(
        self, model_output: torch.Tensor, timestep: object, sample: torch.Tensor, *args: object, **kwargs: object
    ) -> object:
        if self.latents is None:
            self._scheduler.timesteps = self._whole  # which tell some schedulers whether a step is the last
            if self.start is not None:  # the pipeline has drawn noise to start from, which was replaced
                self._restore_random()
        scaled = getattr(self._scheduler, "scale_model_input", lambda x, t: x)(sample, timestep)
        output = self._own_step(model_output, timestep, sample, *args, **kwargs)
        self.latents = output[0] if isinstance(output, tuple) else output.prev_sample
        self._left -= 1
        if self._left or self._is_last:
            return output
        t_B = torch.as_tensor(timestep, device=sample.device).expand(len(sample))
        clean = self._schedule.x0(model_output.float(), scaled.float(), t_B).to(sample.dtype)
        return StepOutput(clean, clean)


def select_surviving_rows(
    samples: Sequence[Sample], reward_N: Sequence[float | None], keep: int, pairs: bool
) -> list[int]:
    """The rows of the `select_survivors` samples of each prompt, in order."""
    by_prompt: dict[str, list[int]] = {}
    for i, sample in enumerate(samples):
        by_prompt.setdefault(sample.prompt.id, []).append(i)
    return sorted(
        rows[k] for rows in by_prompt.values() for k in select_survivors([reward_N[i] for i in rows], keep, pairs=pairs)
    )
