"""The agreement of new pairs with a change of the model, and training in bands of noise levels."""

from __future__ import annotations

import math
from contextlib import nullcontext
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch

from raftdiff.config.schema import RunConfig
from raftdiff.core.errors import ConfigError
from raftdiff.core.types import Example, Group, Prompt, Sample, ScoredSample
from raftdiff.loop.rounds import run_rounds
from raftdiff.runtime.processes.sharding import swap_parameters
from raftdiff.training.agreement import choose_pairs, measure_agreement
from raftdiff.training.learner import Learner
from support.algorithms import make_learner
from support.tiny_runs import make_pipeline_run, make_three_weights_run, make_tiny_config


def configure(output: Path, algorithm: Any = None, **training: Any) -> RunConfig:
    training = {"learning_rate": "auto", "target_drift": 0.002, "steps": 4, "timesteps": "balanced"} | training
    return make_tiny_config(output, algorithm=algorithm or {"options": {"baseline": True}}, training=training)


def make_pair(winner: Sample, loser: Sample) -> Example:
    return Example(sample=winner, others=(Example(sample=loser),))


def test_pairs_are_weighted_by_their_gap_and_leave_out_ties():
    prompt = Prompt(text="a fox")
    samples = [
        ScoredSample(sample=Sample(id=str(seed), prompt=prompt, seed=seed), scores={}, reward=reward)
        for seed, reward in enumerate([1.0, 8.0, 0.0, 3.0, 2.0, 2.0])
    ]
    pairs = choose_pairs([Group(prompt=prompt, samples=tuple(samples))])
    assert [([sample.seed for sample in pair.samples], pair.weight) for pair in pairs] == [([1, 2], 1), ([3, 0], 0.25)]


@pytest.mark.integration
@pytest.mark.parametrize("precision", ["fp32", "bf16"])
def test_agreement_has_the_sign_of_what_new_pairs_want(tmp_path, precision):
    run = make_pipeline_run(configure(tmp_path, precision=precision))
    policy = run.policy
    samples = policy.sample(list(run.prompts) * 4, range(16))
    winners = [replace(sample, seed=sample.seed + 16, latents=sample.latents + 1) for sample in samples]
    # The change shifts the predicted noise down, and so the image towards the winners.
    bias = policy.denoiser.conv_out.bias
    use_previous_policy = partial(swap_parameters, [bias], [bias + 0.01])

    def measure(pairs, use_previous_policy=use_previous_policy) -> float:
        return measure_agreement(policy, pairs, run.batcher, use_previous_policy, torch.Generator().manual_seed(0))

    wanted = list(map(make_pair, winners, samples))
    unwanted = list(map(make_pair, samples, winners))
    assert measure(wanted) == pytest.approx(4, abs=0.1)
    assert measure(unwanted) == pytest.approx(-4, abs=0.1)
    assert measure(wanted[:8] + unwanted[8:]) == pytest.approx(0, abs=0.1)
    assert math.isnan(measure(wanted, nullcontext))


@pytest.mark.integration
def test_samples_that_were_trained_on_give_no_agreement(tmp_path):
    config = configure(tmp_path, {"name": "rest", "options": {"baseline": True, "gate": False}})
    report = run_rounds(make_pipeline_run(config)).reports[2]
    assert report.phase.improve == 1
    assert report.training["steps"] == 4
    assert "agreement" not in report.training
    assert report.training["step_scale"] == pytest.approx(report.phase.lr_scale * math.sqrt(report.selected / 16))


def make_trainer(tmp_path: Path, **training: Any) -> Learner:
    run = make_three_weights_run(make_tiny_config(tmp_path, training=training))
    return make_learner(run.policy, run.algorithm, run.config.training, seed=0)


def test_agreement_is_rejected_for_a_policy_without_predictions(tmp_path):
    with pytest.raises(ConfigError, match=r"training\.schedule"):
        make_trainer(tmp_path, schedule="agreement")


def test_balanced_steps_take_turns_in_the_bands_with_gradients_of_one_norm(tmp_path, monkeypatch):
    learner = make_trainer(tmp_path, timesteps="balanced", steps=6)
    policy = learner.policy
    compute_loss = policy.per_sample_loss
    bands = []
    norms = []

    def fall_with_the_noise(samples, noise):
        bands.append(set((4 * noise.quantile_B).long().tolist()))
        return 100 * 1e-6**noise.quantile_B * compute_loss(samples, noise)

    monkeypatch.setattr(policy, "per_sample_loss", fall_with_the_noise)
    learner.trainer.optimizer.register_step_pre_hook(lambda *_: norms.append(float(policy.color.grad.norm())))
    learner.train([Example(sample=sample) for sample in policy.sample([Prompt(text="a fox")] * 4, range(4))], round=1)
    assert bands == [{0}, {1}, {2}, {3}, {0}, {1}]
    assert norms == pytest.approx([1.0] * 6, rel=1e-4)
