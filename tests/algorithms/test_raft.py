"""RAFT chooses by the rule that it was asked for, and trains on the plain error of what it chose."""

from __future__ import annotations

import logging
from collections.abc import Sequence

import pytest
import torch

from raftdiff.algorithms.raft import Raft
from raftdiff.config.schema import RunConfig
from raftdiff.core.algorithm import Algorithm
from raftdiff.core.errors import ConfigError
from raftdiff.core.types import Batch, Example, Group, Phase, Prompt, Sample, ScoredSample, TrainingNoise
from support.algorithms import make_raft
from support.tiny_runs import PointPolicy


def make_group(text: str, *rewards: float | None, penalties: tuple[float, ...] = ()) -> Group:
    """The samples of the prompt `text`; the k-th has the id `text-k`."""
    prompt = Prompt(text=text)
    return Group(
        prompt=prompt,
        samples=tuple(
            ScoredSample(
                sample=Sample(id=f"{text}-{k}", prompt=prompt, seed=k),
                scores={},
                reward=reward,
                penalty=penalties[k] if penalties else 0.0,
            )
            for k, reward in enumerate(rewards)
        ),
    )


def select_ids(raft: Raft, groups: Sequence[Group]) -> list[str]:
    return [example.sample.id for example in select(raft, groups)]


def select(raft: Raft, groups: Sequence[Group], *, round: int = 0, seed: int = 0) -> list[Example]:
    return raft.select(groups, round=round, seed=seed, phase=Phase(sampled_round=round))


GROUPS = [make_group("a", 1.0, 5.0, 3.0), make_group("b", 9.0, 8.0, 7.0), make_group("c", 2.0, 0.0, 4.0)]


@pytest.mark.parametrize(
    ("raft", "expected"),
    [
        (make_raft(), ["a-1", "b-0", "c-2"]),
        (make_raft(keep=2), ["a-1", "a-2", "b-0", "b-1", "c-2", "c-0"]),
        (make_raft(selection="global"), ["b-0", "b-1", "b-2"]),
        (make_raft(selection="global", keep=2), ["a-1", "a-2", "b-0", "b-1", "b-2", "c-2"]),
        (make_raft(selection="hybrid", hybrid_keep=2), ["a-1", "b-0"]),
    ],
    ids=["local", "local-2", "global", "global-2", "hybrid"],
)
def test_selection_rules_match_paper(raft: Raft, expected: list[str]):
    examples = select(raft, GROUPS)
    assert [example.sample.id for example in examples] == expected
    assert [example.weight for example in examples] == [1.0] * len(expected)


def test_random_control_depends_only_on_round_and_seed():
    raft = make_raft(selection="random", keep=2)
    first = select(raft, GROUPS, round=1, seed=3)
    assert first == select(raft, GROUPS, round=1, seed=3)
    assert [example.sample.prompt.text for example in first] == ["a", "a", "b", "b", "c", "c"]
    assert len({example.sample.id for example in first}) == 6
    assert any(select(raft, GROUPS, round=round, seed=3) != first for round in range(2, 10))


@pytest.mark.parametrize("options", [{}, {"selection": "global"}, {"selection": "hybrid", "hybrid_keep": 1}])
def test_penalty_changes_the_ranking_but_not_the_filter(options):
    penalized = [make_group("a", 1.0, 5.0, 3.0, penalties=(0.0, 4.0, 0.5))]
    assert select_ids(make_raft(min_reward=3.0, **options), penalized) == ["a-2"]


def test_only_a_penalized_ranking_needs_log_ratios():
    assert make_raft(kl_weight=0.5).needs_log_ratio
    assert not make_raft().needs_log_ratio
    assert not make_raft(kl_weight=0.5, selection="random").needs_log_ratio


def test_min_reward_filters_selection():
    assert select_ids(make_raft(min_reward=5.0), GROUPS) == ["a-1", "b-0"]
    assert select(make_raft(min_reward=9.5), GROUPS) == []


def test_constant_group_keeps_first_sample_in_the_papers_form():
    flat = [make_group("a", 0.1, 0.1, 0.1)]
    assert select_ids(make_raft(keep_ties=True), flat) == ["a-0"]


@pytest.mark.parametrize(
    ("rewards", "is_logged"),
    [((1.0, 0.0, 0.0, 0.0), False), ((1.0, 1.0, 1.0, 0.0), False), ((1.0, 1.0, 1.0, 1.0), True)],
)
def test_ties_are_logged_only_if_they_leave_nothing_to_train_on(caplog, rewards, is_logged):
    with caplog.at_level(logging.INFO, logger="raftdiff"):
        select(Raft(keep=2, baseline=True, keep_ties=False), [make_group("a", *rewards)])
    assert ("samples are skipped" in caplog.text) is is_logged


def test_unscored_prompts_are_skipped_and_reported(caplog: pytest.LogCaptureFixture):
    with caplog.at_level(logging.WARNING):
        assert select_ids(make_raft(), [make_group("a red circle", None, None), make_group("b", 1.0, None)]) == ["b-0"]
    assert "'a red circle'" in caplog.text and "1 prompts" in caplog.text
    assert select(make_raft(), [make_group("a", None)]) == select(make_raft(), []) == []


def test_loss_ignores_reward_and_kl():
    prompt = Prompt(text="a")
    samples = [
        Sample(id=str(k), prompt=prompt, seed=k, latents=torch.full((1, 2, 2), float(k) + 2.0)) for k in range(2)
    ]
    noise = TrainingNoise(
        eps=torch.zeros(2, 1, 2, 2), quantile_B=torch.zeros(2), dropped_B=torch.zeros(2, dtype=torch.bool)
    )
    for raft in (make_raft(), make_raft(kl_weight=0.5)):
        policy = PointPolicy()
        examples = [Example(sample=sample) for sample in samples]
        batch = Batch(examples=examples, weight_B=torch.tensor([1.0, 0.5]), noise=noise, updates=0)
        loss_B, metrics = raft.loss(policy, batch)  # type: ignore[arg-type]
        assert loss_B.tolist() == [1.0, 2.0]  # (2 - 1)^2 and .5 * (3 - 1)^2
        assert metrics["error"].tolist() == [1.0, 4.0]
        loss_B.sum().backward()
        assert policy.mean.grad is not None and policy.mean.grad.item() == -4.0  # -2 * 1 - .5 * 2 * 2


def test_raft_implements_algorithm_protocol():
    assert isinstance(make_raft(), Algorithm)


def make_config_with_k(samples_per_prompt: int) -> RunConfig:
    return RunConfig.model_validate({"sampling": {"samples_per_prompt": samples_per_prompt}})


def test_too_small_k_is_rejected_except_for_random_and_global_selection():
    for raft in (make_raft(), make_raft(selection="hybrid", hybrid_keep=4)):
        with pytest.raises(ConfigError, match=r"nothing to select.*samples_per_prompt >= 2 or selection: random"):
            raft.validate(make_config_with_k(1))
        raft.validate(make_config_with_k(2))
    with pytest.raises(ConfigError, match="nothing to select"):
        make_raft(keep=4).validate(make_config_with_k(4))
    make_raft(selection="random").validate(make_config_with_k(1))
    make_raft(selection="global").validate(make_config_with_k(1))


def test_pareto_selection_requires_two_rewards_and_two_samples():
    rewards = [{"name": "jpeg"}, {"name": "clip", "weight": 0.5}]
    pareto = make_raft(selection="pareto")
    with pytest.raises(ConfigError, match="needs at least two rewards with a weight"):
        pareto.validate(make_config_with_k(8))
    with pytest.raises(ConfigError, match="nothing to select"):
        pareto.validate(RunConfig.model_validate({"rewards": rewards, "sampling": {"samples_per_prompt": 1}}))
    pareto.validate(RunConfig.model_validate({"rewards": rewards, "sampling": {"samples_per_prompt": 2}}))


@pytest.mark.parametrize("selection", ["local", "global", "random"])
def test_keep_above_k_is_rejected(selection):
    with pytest.raises(ConfigError, match="keep is 5, but there are only K = 4"):
        make_raft(selection=selection, keep=5).validate(make_config_with_k(4))
