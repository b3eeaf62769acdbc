"""Candidates that are judged before they are finished end as if they had not been, with every scheduler."""

from __future__ import annotations

import diffusers
import pytest
import torch

from raftdiff.config.schema import PruningStage
from raftdiff.core.errors import ConfigError
from raftdiff.core.types import Prompt
from raftdiff.pipelines.diffusion.partial_denoising import check_previews
from raftdiff.pipelines.diffusion.policy import DiffusionPolicy
from support.tiny_runs import tiny_pipeline

SCHEDULERS = [
    *("DDIM", "DDPM", "DEISMultistep", "DPMSolverMultistep", "DPMSolverSinglestep", "EulerAncestralDiscrete"),
    *("EulerDiscrete", "HeunDiscrete", "KDPM2Discrete", "KDPM2AncestralDiscrete", "LMSDiscrete", "PNDM", "SASolver"),
    *("TCD", "UniPCMultistep"),
]


@pytest.mark.slow
@pytest.mark.parametrize("name", SCHEDULERS)
def test_with_every_scheduler(name):
    pipeline = tiny_pipeline()
    pipeline.scheduler = getattr(diffusers, f"{name}Scheduler").from_config(pipeline.scheduler.config)
    policy = DiffusionPolicy(pipeline, num_inference_steps=8, guidance_scale=2.0)
    prompts, seeds = [Prompt(text="a red circle")] * 4, [3, 1, 2, 0]
    whole = policy.sample(prompts, seeds)
    pruning = [PruningStage(after=3, keep=2), PruningStage(after=5, keep=1)]
    found = policy.sample_best(prompts, seeds, pruning=pruning, rank=lambda previews: [-p.seed for p in previews])
    assert [sample.invalid_reason and sample.invalid_reason[:19] for sample in found] == [
        *("pruned after step 3", "pruned after step 5", "pruned after step 3", None),
    ]
    largest = whole[3].latents.abs().max()
    torch.testing.assert_close(found[3].latents / largest, whole[3].latents / largest, atol=1e-5, rtol=0)
    assert [sample.pruned and (sample.pruned.after, sample.pruned.reward) for sample in found] == [
        *((3, -3), (5, -1), (3, -2), None),
    ]
    assert all(sample.latents is None and sample.image is None for sample in found[:3])


def test_a_batch_that_does_not_fit_into_memory_is_taken_in_parts(monkeypatch):
    policy = DiffusionPolicy(tiny_pipeline(), num_inference_steps=4, guidance_scale=1.0, batch_size=8)
    prompts, seeds = [Prompt(text="a red circle")] * 4 + [Prompt(text="a blue square")] * 4, list(range(8))
    whole = policy.sample(prompts, seeds)
    forward, rows = policy.denoiser.forward, []

    def small(sample, *args, **kwargs):
        if len(sample) > 3:
            raise torch.OutOfMemoryError("no room")
        rows.append(len(sample))
        return forward(sample, *args, **kwargs)

    monkeypatch.setattr(policy.denoiser, "forward", small)
    found = policy.sample_best(
        prompts, seeds, pruning=[PruningStage(after=2, keep=1)], rank=lambda previews: [p.seed for p in previews]
    )
    assert rows == [2] * 8 + [2, 2] and policy.batch_size == 2
    for kept in (3, 7):
        torch.testing.assert_close(found[kept].latents, whole[kept].latents, atol=1e-4, rtol=1e-4)


def test_a_scheduler_without_previews_is_refused():
    with pytest.raises(ConfigError, match="EDMEulerScheduler has no previews for pruning"):
        check_previews(diffusers.EDMEulerScheduler())
