"""A plan without weights: passes by rule, and times and memory from the architecture of the model."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from statistics import fmean

import numpy as np
import torch
from diffusers import SchedulerMixin

from raftdiff.assembly.build import InputCounts
from raftdiff.assembly.prompts import build_prompts
from raftdiff.assembly.user_data import count_user_data
from raftdiff.config.schema import RunConfig
from raftdiff.core.algorithm import Algorithm
from raftdiff.core.types import Prompt, Trajectory
from raftdiff.loop.held_out_pairs import NUM_NOISE_DRAWS

from .estimate import ResourceEstimate, estimate_resources
from .gpus import GpuSpec
from .plan import PerformanceEstimate, Plan, build_plan_range, compute_pass_fractions


def build_static_plan(
    config: RunConfig, algorithm: Algorithm, gpu: GpuSpec | None = None, counts: InputCounts | None = None
) -> Plan:
    """Plan a run. Texts are taken to have their maximum length.

    Args:
        gpu: the GPU to compute the time and the memory for.
        counts: how much the run reads, if that is known already. Each text then counts as one token.

    Raises:
        ConfigError: the settings of the pipeline cannot be read.
    """
    scale, tokens, steps = config.sampling.guidance_scale, 1, None
    if counts is None:
        prompts, held_out = build_prompts(config, trains_on_prompts=algorithm.trains_on != "data")
        counts = InputCounts(len(prompts), len(held_out), count_user_data(config, algorithm))
        if config.model.modality == "text":
            tokens = _count_tokens(config, [*prompts, *held_out])
    if config.model.modality == "image" and (scale is None or algorithm.noise_level is not None):
        from raftdiff.pipelines.diffusion.guidance import GuidanceArgument
        from raftdiff.pipelines.diffusion.loading import load_empty_pipeline

        pipeline = load_empty_pipeline(config.model)
        scale = GuidanceArgument(pipeline).default if scale is None else scale
        steps = make_dummy_trajectory(config, algorithm, pipeline.scheduler)
    judging = round(counts.data * config.data.eval_fraction) if config.data else 0
    sampling = config.sampling.model_copy(update={"guidance_scale": scale})  # the pipeline's default can be none at all
    found = estimate_resources(config.model_copy(update={"sampling": sampling}), algorithm) if gpu else None

    def build_plan(config: RunConfig) -> Plan:
        passes = {stage: tokens * rows for stage, rows in _passes(config, algorithm, scale or 1.0).items()}
        return Plan(
            config=config,
            algorithm=algorithm,
            prompts=counts.prompts,
            held_out=counts.held_out,
            data=counts.data - judging,
            held_out_data=judging,
            trajectory=steps,
            passes=passes,
            speed=estimate_speed(gpu, replace(found, config=config), passes) if gpu and found else None,
        )

    return build_plan_range(config, build_plan)


def _passes(config: RunConfig, algorithm: Algorithm, guidance_scale: float) -> dict[str, float]:
    """Denoiser passes for one image by stage, or how often each token of a text is read."""
    if config.model.modality == "text":
        read = 3 if algorithm.value_head else 1  # by value head and base too
        return {"sample": read, "evaluate": max(2, read), "log-ratio": 2, "judge": 4, "train": algorithm.passes(1)}
    steps, trained = config.sampling.num_inference_steps, algorithm.passes(config.trajectory_length)
    on_steps, guided = algorithm.noise_level is not None, config.training.guidance_scale > 1
    rows = 1 + (guidance_scale > 1)  # with guidance, each step predicts with and without the prompt
    if on_steps or algorithm.trains_on == "rollouts":
        trained *= rows
    elif guided:  # the predictions without the prompt have no gradients
        trained += trained - 2
    image_passes = rows * (config.trajectory_length if on_steps else steps)
    sampling = {stage: image_passes * fraction for stage, fraction in compute_pass_fractions(config, algorithm).items()}
    return sampling | {
        "evaluate": steps * fmean(1 + (scale > 1) for scale in config.evaluation.guidance_scales or [guidance_scale]),
        "log-ratio": 2 * (1 + guided),
        "judge": 4 * NUM_NOISE_DRAWS * (1 + guided),  # two sides, the policy and its reference
        "train": trained,
    }


def _count_tokens(config: RunConfig, prompts: Sequence[Prompt]) -> int:
    """Add up the tokens of a prompt of average length and of the longest completion."""
    from raftdiff.pipelines.language.model import load_tokenizer

    lengths = map(len, load_tokenizer(config.model)([*{prompt.text for prompt in prompts}]).input_ids)
    return config.sampling.max_new_tokens + round(fmean(lengths))


def make_dummy_trajectory(config: RunConfig, algorithm: Algorithm, scheduler: SchedulerMixin) -> Trajectory | None:
    """The denoising steps of a sample, for an algorithm that trains on those with noise. The others have no density."""
    from raftdiff.pipelines.diffusion.schedule import NoiseSchedule

    steps = config.trajectory_length
    noise = algorithm.noise(1, steps)
    if noise is None:
        return None
    schedule = NoiseSchedule(scheduler)
    log_prob_T = torch.where(torch.tensor(np.broadcast_to(noise, steps)) > 0, 0.0, torch.nan)
    if not schedule.is_flow_matching and schedule.last_alpha_bar == 1:
        log_prob_T[-1] = torch.nan
    end = torch.tensor([0.0 if schedule.is_flow_matching else -1.0])
    return Trajectory(states=torch.empty(0), times=end, log_prob_T=log_prob_T, noise_level=1.0)


def estimate_speed(gpu: GpuSpec, found: ResourceEstimate, passes: Mapping[str, float]) -> PerformanceEstimate:
    """What a run takes on this card, from its denoiser passes as `Plan` has them."""
    return PerformanceEstimate(
        seconds=found.seconds(gpu, passes),
        parameters=found.parameters,
        source=f"computed from the architecture of the model and {gpu.source}, and may be off by a third",
        device=gpu.name,
        memory=gpu.memory,
        peak_bytes=max(found.memory(gpu.memory).values()),
        single_bytes=max(found.memory(gpu.memory, images=1).values()),
        weights_bytes=max(found.memory(gpu.memory, images=0).values()),
        host_bytes=found.host_memory(gpu.memory),
        host_memory=gpu.host_memory,
        disk=found.disk,
    )
