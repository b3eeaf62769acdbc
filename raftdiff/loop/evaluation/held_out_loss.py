"""Measure the loss of supervised training on held-out examples, which says when it begins to overfit."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from statistics import fmean

import torch

from raftdiff.core.policy import Policy
from raftdiff.core.types import Sample, TrainingNoise
from raftdiff.functional.seeds import derive_sample_seed
from raftdiff.loop.run import Run
from raftdiff.loop.stop_conditions import HELD_OUT_LOSS
from raftdiff.runtime.processes.reductions import all_reduce_mean
from raftdiff.stages.context import Context
from raftdiff.storage.sample_shards import read_examples

NUM_NOISE_DRAWS = 8  # of noise and timesteps for each held-out image, the same for every model


@torch.no_grad()
def compute_held_out_loss(run: Run, context: Context, round: int) -> float:
    """Return the mean per-sample loss of the held-out examples, with the same noise in every round.

    All processes must call this, and each computes all examples, as sharded weights require.
    """
    total = 0.0
    with context.stage(round, "judge", len(run.held_out_data)), run.get_learner(context).use_average():
        for index, example in enumerate(run.held_out_data):
            context.stop.check()
            sample = read_examples([example])[0].sample
            noise = draw_fixed_noise(run.policy, sample, derive_sample_seed(run.config.seed, 0, HELD_OUT_LOSS, index))
            losses = run.batcher.run(len(noise.quantile_B), partial(_compute_losses, run.policy, sample, noise))
            total += example.weight * fmean(losses)
            run.display.advance(1)
    return all_reduce_mean(run.accelerator, total / sum(example.weight for example in run.held_out_data))


def _compute_losses(policy: Policy, sample: Sample, noise: TrainingNoise, rows: slice) -> list[float]:
    noise = noise.rows(rows)
    return policy.per_sample_loss([sample] * len(noise.quantile_B), noise).tolist()


def draw_fixed_noise(policy: Policy, sample: Sample, seed: int) -> TrainingNoise:
    """Draw several noises for one image, spread over all timesteps and without prompt dropout. A text gets one row."""
    num_draws = NUM_NOISE_DRAWS if policy.modality == "image" else 1
    noise = policy.draw_noise([sample] * num_draws, torch.Generator().manual_seed(seed))
    stratified_B = (torch.arange(num_draws) + noise.quantile_B) / num_draws
    return replace(noise, quantile_B=stratified_B, dropped_B=torch.zeros_like(noise.dropped_B))
