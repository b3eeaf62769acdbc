"""Context managers that change a model restore the state that they found, so they can be nested."""

from __future__ import annotations

import pytest
import torch

from raftdiff.config.schema import AdapterConfig
from raftdiff.loop.rounds import run_rounds
from raftdiff.pipelines.diffusion.scheduler_patches import record_steps
from raftdiff.stages.evaluate import evaluate
from support.families import make_batch, make_policy, perturb_adapter
from support.rounding import assert_different, assert_same
from support.tiny_runs import make_tiny_pipeline
from support.tiny_text import PPO, make_text_config, make_text_run

pytestmark = pytest.mark.integration


def make_trained_policy(**adapter):
    policy = make_policy("sd-eps", adapter=AdapterConfig(**adapter))
    perturb_adapter(policy)
    return policy


@pytest.mark.parametrize("method", ["lora", "dora", "full"])
@torch.no_grad()
def test_reference_is_reentrant(method):
    policy = make_trained_policy(method=method)
    samples, noise = make_batch(policy)
    num_parameters = len(policy.parameters())
    trained_B = policy.per_sample_loss(samples, noise)
    with policy.reference():
        reference_B = policy.per_sample_loss(samples, noise)
        with policy.reference():
            assert_same(policy.per_sample_loss(samples, noise), reference_B)
        assert_same(policy.per_sample_loss(samples, noise), reference_B)
    assert_different(reference_B, trained_B)
    assert_same(policy.per_sample_loss(samples, noise), trained_B)
    assert len(policy.parameters()) == num_parameters


@torch.no_grad()
def test_reference_inside_off_keeps_start_lora(tmp_path):
    make_trained_policy(rank=2).export(tmp_path)
    policy = make_trained_policy(init_from=str(tmp_path))
    samples, noise = make_batch(policy)
    with policy.reference():
        reference_B = policy.per_sample_loss(samples, noise)
    with policy.adapter.disabled():
        base_B = policy.per_sample_loss(samples, noise)
        with policy.reference():
            assert_same(policy.per_sample_loss(samples, noise), reference_B)
        assert_same(policy.per_sample_loss(samples, noise), base_B)
    with policy.reference():
        assert_same(policy.per_sample_loss(samples, noise), reference_B)
    assert_different(base_B, reference_B)


def test_watched_steps_restores_previous_step_method():
    scheduler = make_tiny_pipeline().scheduler
    with record_steps(scheduler, None):
        outer_step = scheduler.step
        with record_steps(scheduler, None):
            pass
        assert scheduler.step is outer_step
    assert "step" not in vars(scheduler)


def test_evaluate_reproduces_evaluations_of_ppo_run(tmp_path):
    """PPO enters `reference()` for each batch that it samples, also while the base model is evaluated."""
    sampling = {"batch_size": 4}
    config = make_text_config(tmp_path, **PPO, rounds=1, sampling=sampling, evaluation={"seeds_per_prompt": 4})
    run = make_text_run(config)
    result = run_rounds(run)
    again = evaluate(run.policy, run.rewards, run.held_out, run.config)
    [base], [aligned] = again.base, again.aligned
    assert base.metrics["goodness"].mean == pytest.approx(result.base[0].metrics["goodness"].mean)
    assert aligned.gains["goodness"].mean == pytest.approx(result.aligned[0].gains["goodness"].mean)
    assert aligned.gains["goodness"].mean != 0
