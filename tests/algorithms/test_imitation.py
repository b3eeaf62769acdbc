"""What RAFT and ReST share: ties teach nothing, and images have a baseline."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

import pytest

from raftdiff.algorithms.raft import Raft
from raftdiff.algorithms.rest import Rest
from raftdiff.assembly.checks import build_algorithm
from raftdiff.assembly.resolve import resolve
from raftdiff.config.schema import RunConfig
from raftdiff.core.algorithm import Algorithm
from raftdiff.core.errors import ConfigError
from raftdiff.core.types import USER_DATA_PREFIX, Example, Group, Phase, Prompt, Sample, ScoredSample
from raftdiff.loop.rounds import run_rounds
from support.algorithms import make_raft, make_rest
from support.align import align
from support.tiny_runs import make_pipeline_run, make_tiny_config


def make_group(text: str, *rewards: float) -> Group:
    prompt = Prompt(text=text)
    samples = [Sample(id=f"{text}-{k}", prompt=prompt, seed=k) for k in range(len(rewards))]
    scored = [ScoredSample(sample=sample, scores={}, reward=r) for sample, r in zip(samples, rewards, strict=True)]
    return Group(prompt=prompt, samples=tuple(scored))


def select(algorithm: Algorithm, groups: Sequence[Group]) -> list[Example]:
    return algorithm.select(groups, round=1, seed=0, phase=Phase(sampled_round=1))


def list_ids(examples: Sequence[Example]) -> list[str]:
    return [" > ".join(sample.id for sample in example.samples) for example in examples]


RARE_REWARD = [make_group("none", 0, 0, 0, 0), make_group("one", 0, 0, 1, 0), make_group("all", 1, 1, 1, 1)]


@pytest.mark.parametrize(
    "algorithm",
    [
        make_raft(),
        make_raft(keep=2),
        make_raft(selection="global", keep=3),
        make_raft(selection="hybrid", hybrid_keep=3),
        make_rest(),
        make_rest(rule="global"),
        make_rest(rule="interpolation"),
    ],
)
def test_rare_reward_selects_only_the_sample_that_beats_its_prompt(algorithm):
    assert list_ids(select(algorithm, RARE_REWARD)) == ["one-2"]


def test_single_samples_are_compared_across_prompts():
    groups = [make_group("a", 0), make_group("b", 1), make_group("c", 0)]
    assert list_ids(select(make_raft(selection="global"), groups)) == ["b-0"]


@pytest.mark.parametrize(
    "algorithm", [make_raft(keep_ties=True), make_rest(keep_ties=True), make_raft(selection="random")]
)
def test_papers_form_and_the_control_train_on_every_prompt(algorithm):
    assert [example.sample.prompt.text for example in select(algorithm, RARE_REWARD)] == ["none", "one", "all"]


def test_rest_pairs_the_samples_above_its_threshold_with_the_worst():
    group = make_group("a", 3, 0, 7, 1, 6, 2, 5, 4)
    assert list_ids(select(make_rest(baseline=True), [group])) == ["a-2 > a-1", "a-4 > a-3", "a-6 > a-5"]


def test_rest_trains_on_the_users_examples_without_a_loser():
    group = make_group("a", 9, 5, 1, -9)
    best, *generated, worst = group.samples
    best, worst = (replace(s, sample=replace(s.sample, id=USER_DATA_PREFIX + s.sample.id)) for s in (best, worst))
    examples = select(make_rest(baseline=True, thresholds=(0.5,)), [replace(group, samples=(best, *generated, worst))])
    assert list_ids(examples) == ["a-1 > a-2", "data-a-0"]


@pytest.mark.parametrize("name", ["raft", "rest"])
@pytest.mark.parametrize(
    ("modality", "settings", "baseline", "keep_ties"),
    [
        ("image", {}, True, False),
        ("image", {"options": {"baseline": False}}, False, False),
        ("image", {"teacher": "shapes"}, False, True),
        ("text", {}, False, False),
    ],
)
def test_default_options_follow_the_modality_and_the_teacher(name, modality, settings, baseline, keep_ties):
    config = RunConfig.model_validate({"model": {"modality": modality}, "algorithm": {"name": name, **settings}})
    algorithm = build_algorithm(resolve(config))
    assert algorithm.baseline == baseline
    assert algorithm.keep_ties == keep_ties


@pytest.mark.parametrize("modality", ["image", "text"])
@pytest.mark.parametrize(("name", "algorithm_class"), [("raft", Raft), ("rest", Rest)])
def test_bare_algorithm_is_the_papers_form(name, algorithm_class, modality):
    algorithm = {"name": name, "options": {"baseline": False, "keep_ties": True, "kl_weight": 0}}
    config = RunConfig.model_validate({"model": {"modality": modality}, "algorithm": algorithm})
    assert algorithm_class() == build_algorithm(config)


def test_align_rejects_an_algorithm_object(tmp_path):
    with pytest.raises(ConfigError, match='algorithm="raft"'):
        align("shapes", ["a red circle"], algorithm=Raft(), output=str(tmp_path))


@pytest.mark.integration
def test_run_warns_if_a_bare_raft_replaces_its_recipe(tmp_path, caplog):
    run = make_pipeline_run(make_tiny_config(tmp_path, rounds=1, algorithm={"options": {"baseline": True}}))
    run_rounds(replace(run, algorithm=Raft()))
    assert "algorithm.options.baseline" in caplog.text
