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
from support.tiny_runs import make_tiny_pipeline

SCHEDULERS = [
    *("DDIM", "DDPM", "DEISMultistep", "DPMSolverMultistep", "DPMSolverSinglestep", "EulerAncestralDiscrete"),
    *("EulerDiscrete", "HeunDiscrete", "KDPM2Discrete", "KDPM2AncestralDiscrete", "LMSDiscrete", "PNDM", "SASolver"),
    *("TCD", "UniPCMultistep"),
]


@pytest.mark.slow
@pytest.mark.parametrize("name", SCHEDULERS)
def test_pruning_keeps_result_with_every_scheduler(name):
    pipeline = make_tiny_pipeline()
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


def test_oom_splits_batch(monkeypatch):
    policy = DiffusionPolicy(make_tiny_pipeline(), num_inference_steps=4, guidance_scale=1.0, batch_size=8)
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
    assert rows == [2] * 8 + [2, 2] and policy.sampler.batch_size == 2
    for kept in (3, 7):
        torch.testing.assert_close(found[kept].latents, whole[kept].latents, atol=1e-4, rtol=1e-4)


def test_scheduler_without_previews_is_rejected():
    with pytest.raises(ConfigError, match="EDMEulerScheduler has no previews for pruning"):
        check_previews(diffusers.EDMEulerScheduler())


def make_policy(scheduler: str, steps: int, call_kwargs: dict | None = None, **options: object) -> DiffusionPolicy:
    pipeline = make_tiny_pipeline()
    pipeline.scheduler = getattr(diffusers, f"{scheduler}Scheduler").from_config(pipeline.scheduler.config, **options)
    return DiffusionPolicy(pipeline, num_inference_steps=steps, guidance_scale=2.0, call_kwargs=call_kwargs)


@pytest.mark.parametrize("scheduler", ["DPMSolverMultistep", "EulerDiscrete"])
def test_drafts_are_few_step_images_and_winner_is_regenerated(scheduler):
    policy = make_policy(scheduler, 6)
    prompts = [Prompt(text="a red circle")] * 3
    ranked = []

    def rank(samples):
        ranked.append(samples)
        return [sample.seed for sample in samples]

    pruning = [PruningStage(after=2, keep=2, draft=True), PruningStage(after=3, keep=1)]
    samples = policy.sample_best(prompts, [0, 1, 2], pruning=pruning, rank=rank, keep_previews=True)
    [draft] = make_policy(scheduler, 2).sample(prompts[:1], [0])
    [winner] = policy.sample(prompts[:1], [2])
    torch.testing.assert_close(ranked[0][0].latents, draft.latents, atol=1e-3, rtol=1e-4)
    torch.testing.assert_close(samples[2].latents, winner.latents, atol=1e-3, rtol=1e-4)
    assert [sample.latents is None for sample in samples] == [True, False, False]


@pytest.mark.parametrize(
    ("scheduler", "options", "setting"),
    [
        ("EulerAncestralDiscrete", {}, "model.scheduler"),
        ("DPMSolverMultistep", {"algorithm_type": "sde-dpmsolver++"}, "model.scheduler"),
        ("DDIM", {"call_kwargs": {"eta": 1.0}}, "model.call_kwargs.eta"),
        ("DPMSolverMultistep", {"call_kwargs": {"timesteps": [999, 700, 400, 100]}}, "model.call_kwargs.timesteps"),
    ],
)
def test_drafts_fall_back_to_previews_with_one_warning(scheduler, options, setting, caplog):
    policy = make_policy(scheduler, 4, **options)
    for steps in (2, 3):
        pruning = [PruningStage(after=steps, keep=1, draft=True)]
        loser, _ = policy.sample_best([Prompt(text="a red circle")] * 2, [0, 1], pruning=pruning, rank=lambda _: [0, 1])
        assert loser.pruned.after == steps
    assert caplog.text.count(setting) == 1
