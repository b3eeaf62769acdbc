"""Denoising in stages, so that images can be scored before they are finished.

The pipeline's loop runs a range of its steps. The last of them returns the predicted x_0, so that the pipeline decodes
a preview. A later call resumes some of the images. The latents, the scheduler's history and the random numbers are
those of an uninterrupted call, so the finished images are the same.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from diffusers import SchedulerMixin

from raftdiff.core.errors import ConfigError
from raftdiff.core.types import Sample
from raftdiff.functional.pruning import can_rank, select_survivors
from raftdiff.runtime.patching import patch_attribute

from .patches import override_latents
from .prompts.ragged import check_shapes
from .replay import PipelineRunner
from .schedule import NoiseSchedule
from .scheduler_patches import DenoisingState, PartialDenoiser


def check_previews(scheduler: SchedulerMixin) -> None:
    """Check that the predicted x_0 can be computed between the steps of a scheduler.

    Args:
        scheduler: the pipeline's scheduler.

    Raises:
        ConfigError: it cannot.
    """
    name = type(scheduler).__name__
    has_x0 = name.startswith("FlowMatch") or hasattr(scheduler, "alphas_cumprod")  # EDM schedulers have neither
    if not has_x0 or name == "CogVideoXDPMScheduler":  # its `step` takes other arguments
        raise ConfigError(
            f"{name} has no previews for pruning (sampling.pruning): choose another scheduler, or finish all candidates"
        )


def denoise_until(
    runner: PipelineRunner,
    schedule: NoiseSchedule,
    states: Sequence[DenoisingState],
    end_step: int,
    *,
    num_steps: int,
    guidance_scale: float,
) -> list[tuple[Sample, DenoisingState]]:
    """Resume the denoising of a batch of images, and stop at a given step.

    Args:
        runner: the runner of the pipeline.
        schedule: the model's noise schedule.
        states: the state of each image. All have taken the same number of steps.
        end_step: the number of steps that they will have taken afterwards.
        num_steps: the total number of sampling steps.
        guidance_scale: the guidance scale; 1 for none.

    Returns:
        The sample and the new state of each image. The sample is a preview unless `end_step` is `num_steps`.

    Raises:
        RaggedBatchError: the images cannot share a batch.
        ConfigError: the range has no timesteps, or the pipeline modifies its latents between steps.
    """
    check_shapes([None if state.latents is None else state.latents.shape for state in states])
    partial_denoiser = PartialDenoiser(runner.pipeline, schedule, states, end_step, num_steps)
    prompts = [state.prompt for state in states]
    seeds = [state.seed for state in states]
    # The first call with several input images probes the pipeline, which needs the unpatched scheduler.
    runner.arguments(prompts, guidance_scale)
    with (
        partial_denoiser.patch_pipeline(),
        override_latents(partial_denoiser.start_latents, runner.pipeline) as extra_kwargs,
        patch_attribute(runner, "call_kwargs", runner.call_kwargs | extra_kwargs),
    ):
        samples = runner.sample(prompts, seeds, partial_denoiser.generators, num_steps, guidance_scale)
    runner.check_latents_unmodified()
    samples = [replace(sample, prediction_norm=None) for sample in samples]  # it would cover only this range of steps
    return list(zip(samples, partial_denoiser.get_states(), strict=True))


def select_surviving_rows(
    samples: Sequence[Sample], reward_N: Sequence[float | None], keep: int, pairs: bool
) -> list[int]:
    """Apply `select_survivors` to the candidates of each prompt, or keep them all if they cannot be ranked.

    Args:
        samples: the previews of all candidates.
        reward_N: the reward of each preview, or None if it has none.
        keep: the number of candidates to keep for each prompt.
        pairs: keep the best and the worst candidates in turn, for preference pairs.

    Returns:
        The indices of the surviving samples, in ascending order.
    """
    rows_by_prompt: dict[str, list[int]] = {}
    for row, sample in enumerate(samples):
        rows_by_prompt.setdefault(sample.prompt.id, []).append(row)
    surviving_rows = []
    for rows in rows_by_prompt.values():
        reward_K = [reward_N[row] for row in rows]
        num_kept = keep if can_rank(reward_K) else len(rows)
        for index in select_survivors(reward_K, num_kept, pairs=pairs):
            surviving_rows.append(rows[index])
    return sorted(surviving_rows)
