"""The number and the size of the rounds of a run that does not state them."""

from __future__ import annotations

from contextlib import suppress
from operator import attrgetter

import pytest
import yaml

from raftdiff.assembly.build import build
from raftdiff.assembly.prompts import resolve_with_prompts
from raftdiff.assembly.resolve import resolve
from raftdiff.assembly.resumed_config import prepare_resume
from raftdiff.assembly.rewards import BUILTINS_WITH_TARGETS, declares_targets
from raftdiff.config.loading import dump_saved_config, load_config, load_preset, load_saved_config
from raftdiff.config.schema import RunConfig
from raftdiff.core.errors import MissingExtraError
from raftdiff.core.registry import REWARDS
from raftdiff.planning.planner import plan_run
from support.align import align
from support.cli import run_cli
from support.tiny_runs import make_tiny_pipeline, redness

get_rounds = attrgetter(
    "rounds", "prompts.per_round", "sampling.samples_per_prompt", "evaluation.every", "evaluation.num_interim_prompts"
)
SMALL = (96, 16, 4, 12, 24)
LARGE = (4, 32, 8, 1, None)
VOTES = {"data": "votes.parquet", "rewards": "preference"}


def number_prompts(count: int) -> list[str]:
    return [f"prompt {index}" for index in range(count)]


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        *(({"algorithm": name}, SMALL) for name in ("raft", "dpo", "nft")),
        *(({"algorithm": name}, LARGE) for name in ("rest", "policy-gradient", "reward-gradient", "sft")),
        *(({"algorithm": name, "model": {"modality": "text"}}, LARGE) for name in ("raft", "dpo", "ppo")),
        ({"algorithm": "sft", "references": "images"}, LARGE),
        ({"algorithm": {"name": "dpo", "options": {"source": "offline"}}}, LARGE),
        ({"algorithm": {"name": "dpo", "options": {"relative": False}}}, LARGE),
        ({"algorithm": {"options": {"baseline": False}}}, LARGE),
        ({"algorithm": {"teacher": "large-model"}}, LARGE),
        (VOTES, LARGE),
        (VOTES | {"algorithm": "dpo"}, LARGE),
        ({"algorithm": {"options": {"keep": 4}}}, (96, 16, 8, 12, 24)),
        ({"prompts": {"per_round": None}, "evaluation": {"num_interim_prompts": None}}, (96, None, 4, 12, None)),
    ],
)
def test_rounds_depend_on_algorithm_and_modality(settings, expected):
    assert get_rounds(resolve(RunConfig(**settings))) == expected


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ({}, (12, 96)),
        ({"minutes": 30}, (12, 384)),
        ({"rounds": 20}, (None, 20)),
        ({"rounds": 20, "min_rounds": 10}, (10, 20)),
        ({"min_rounds": None}, (None, 96)),
        ({"rewards": ["balance"]}, (None, 48)),
        ({"algorithm": "rest"}, (None, 4)),
    ],
)
def test_only_a_run_without_a_given_length_may_converge(settings, expected):
    config = resolve(resolve(RunConfig(**settings)))
    assert (config.min_rounds, config.rounds) == expected


@pytest.mark.parametrize(("rounds", "expected"), [("auto", (12, 96)), (30, (None, 30))])
def test_align_resumes_until_convergence_unless_it_gets_rounds(tmp_path, rounds, expected):
    given = RunConfig(output=str(tmp_path))
    given.folder.mkdir()
    given.paths.given_config.write_text(dump_saved_config(given, exclude_defaults=True))
    given.paths.config.write_text(dump_saved_config(resolve(given)))
    config = resolve(prepare_resume(RunConfig(output=str(tmp_path), rounds=rounds)))
    assert (config.min_rounds, config.rounds) == expected


def test_class_of_balance_gets_the_same_rounds_without_its_name():
    config = resolve(RunConfig(rewards=["raftdiff.reward_models.content.classes:BalanceReward"]), allow_code=True)
    assert (config.min_rounds, config.rounds) == (None, 48)


def test_builtins_with_targets_are_those_whose_classes_declare_them():
    names = set()
    for name in filter(REWARDS.is_builtin, REWARDS.names()):
        with suppress(MissingExtraError):
            if declares_targets(REWARDS.load(name)):
                names.add(name)
    assert names == BUILTINS_WITH_TARGETS


def test_preset_takes_the_tested_rounds():
    config = resolve(load_preset("sdxl-taste"))
    assert get_rounds(config) == SMALL
    assert (config.sampling.batch_size, config.sampling.num_inference_steps) == (4, 20)


@pytest.mark.parametrize(
    ("count", "samples", "seeds"),
    [(1, 64, 32), (3, 22, 11), (15, 5, 3), (16, 4, 2), (40, 4, 4), (300, 4, 2)],  # of 40 prompts, 8 are held out
)
def test_few_prompts_get_more_samples_and_seeds(count, samples, seeds):
    config = resolve_with_prompts(RunConfig(prompts=number_prompts(count)))[0]
    assert config.sampling.samples_per_prompt == samples
    assert config.algorithm.options["keep"] == samples // 2
    assert config.evaluation.seeds_per_prompt == seeds


def test_texts_get_no_more_samples_for_few_prompts():
    config = resolve(RunConfig(model={"modality": "text"}), num_prompts=1, num_held_out=1)
    assert (config.sampling.samples_per_prompt, config.sampling.batch_size) == (8, 8)
    assert config.evaluation.seeds_per_prompt == 2


def test_default_seeds_stay_within_the_final_ones():
    config = resolve(RunConfig(evaluation={"max_final_seeds": 7}), num_held_out=1)
    assert config.evaluation.seeds_per_prompt == 7


@pytest.mark.integration
def test_plan_and_run_agree_on_the_output_of_show_config(tmp_path):
    path = tmp_path / "run.yaml"
    path.write_text(run_cli("show-config", "--prompts=[a red circle]", "--rewards=jpeg", f"--output={tmp_path}").out)
    plan = plan_run(load_config(path), probe=False)
    run = build(load_config(path))
    assert get_rounds(plan.config) == get_rounds(run.config) == (96, 16, 64, 12, 24)
    assert plan.stages["sample"].images == 6144
    assert plan.shortest.stages["sample"].images == 768
    assert plan.config.evaluation == run.config.evaluation


@pytest.mark.integration
def test_time_limit_allows_more_rounds_than_the_default(tmp_path, capsys):
    settings = {"sampling": {"num_inference_steps": 1}, "training": {"steps": 1}, "tracker": "none"}
    evaluation = {"max_final_seeds": 0, "other_prompts": []}
    pipeline = make_tiny_pipeline()
    result = align(pipeline, ["a"], redness, output=str(tmp_path), minutes=1e-6, evaluation=evaluation, **settings)
    assert get_rounds(result.config) == (384, 16, 64, 12, 24)
    assert "round 1 " in capsys.readouterr().err


def test_resumed_run_keeps_the_rounds_that_it_began_with(tmp_path):
    given = RunConfig(output=str(tmp_path), prompts=["a red circle"])
    chosen = {
        "rounds": 4,
        "prompts": {"source": ["a red circle"], "per_round": 32},
        "sampling": {"samples_per_prompt": 8, "batch_size": 8},
        "evaluation": {"every": 1, "seeds_per_prompt": 2, "num_interim_prompts": None},
    }
    saved = resolve(RunConfig(output=str(tmp_path), **chosen))
    given.folder.mkdir()
    given.paths.given_config.write_text(dump_saved_config(given, exclude_defaults=True))
    given.paths.config.write_text(dump_saved_config(saved))
    for config in (given, load_saved_config(given.paths.config)):  # as `align` and `raftdiff resume` pass it
        assert resolve_with_prompts(prepare_resume(config))[0] == saved


def test_text_run_that_saved_the_earlier_denoising_steps_opens(tmp_path):
    config = resolve(RunConfig(model={"modality": "text"}))
    values = yaml.safe_load(dump_saved_config(config))
    values["sampling"]["num_inference_steps"] = 25
    values["format"] = 2
    path = tmp_path / "config.yaml"
    path.write_text(yaml.safe_dump(values))
    assert load_saved_config(path) == config
