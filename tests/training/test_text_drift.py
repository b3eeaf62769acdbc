"""The drift of a language model is its KL divergence per token, and sets its learning rate."""

from __future__ import annotations

import pytest
import torch
from torch.nn.functional import kl_div

from raftdiff.core.errors import ConfigError
from raftdiff.core.types import Prompt
from raftdiff.loop.rounds import run_rounds
from raftdiff.training.drift import TextDriftProbe
from support.tiny_runs import make_three_weights_run, make_tiny_config
from support.tiny_text import (
    PROMPTS,
    make_text_config,
    make_text_run,
    make_tiny_encoder_decoder,
    make_tiny_language_model,
)

pytestmark = pytest.mark.integration


@torch.no_grad()
def measure_after_perturbation(run, scale: float) -> tuple[float, float]:
    """Return the probe's drift, and the KL divergence per token over the whole vocabulary."""
    policy = run.policy
    samples = policy.sample([Prompt(text=text) for text in PROMPTS * 4], range(4 * len(PROMPTS)))
    probe = TextDriftProbe(policy, samples)
    old_NV = torch.cat([policy.next_token_log_prob(sample) for sample in samples])
    generator = torch.Generator().manual_seed(0)
    for parameter in policy.parameters():
        parameter.add_(scale * torch.randn(parameter.shape, generator=generator))
    new_NV = torch.cat([policy.next_token_log_prob(sample) for sample in samples])
    return probe.measure(), float(kl_div(new_NV, old_NV, log_target=True, reduction="batchmean"))


@pytest.mark.parametrize("family", ["llama", "t5"])
def test_drift_is_the_kl_divergence_per_token(tmp_path, family):
    model = make_tiny_encoder_decoder(family) if family == "t5" else make_tiny_language_model(family)
    drift, divergence = measure_after_perturbation(make_text_run(make_text_config(tmp_path), model=model), 0.1)
    assert divergence > 1e-3
    assert drift == pytest.approx(divergence, rel=1e-3)


def test_merging_unlikely_tokens_gives_a_lower_bound(tmp_path, monkeypatch):
    monkeypatch.setattr("raftdiff.training.drift.NUM_LIKELY_TOKENS", 4)
    drift, divergence = measure_after_perturbation(make_text_run(make_text_config(tmp_path)), 0.1)
    assert 0.3 * divergence < drift < divergence


def test_rounding_errors_do_not_count_as_drift(tmp_path):
    run = make_text_run(make_text_config(tmp_path, training={"precision": "bf16"}))
    drift, divergence = measure_after_perturbation(run, 1e-4)
    assert drift < 0.3 * divergence


def test_drift_in_bf16_is_close_to_the_divergence(tmp_path):
    run = make_text_run(make_text_config(tmp_path, training={"precision": "bf16"}))
    drift, divergence = measure_after_perturbation(run, 0.1)
    assert drift == pytest.approx(divergence, rel=0.1)


@pytest.mark.parametrize("target", [0.001, 0.03])
def test_round_reaches_its_target(tmp_path, target):
    training = {"learning_rate": "auto", "target_drift": target, "steps": 16}
    result = run_rounds(make_text_run(make_text_config(tmp_path, rounds=1, training=training)))
    assert target / 3 < result.reports[1].training["drift"] < 3 * target


def test_policy_without_a_drift_needs_a_learning_rate(tmp_path):
    config = make_tiny_config(tmp_path, training={"learning_rate": "auto"})
    with pytest.raises(ConfigError, match="training.learning_rate"):
        run_rounds(make_three_weights_run(config))
