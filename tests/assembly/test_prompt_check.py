"""A run of a text-to-image model checks its prompts with a scorer that it does not train on, or says that it cannot."""

from __future__ import annotations

import math
from types import SimpleNamespace

import pytest

from raftdiff.assembly.prompt_check import PROMPT_CHECK_MODELS, choose_prompt_check, load_prompt_check
from raftdiff.assembly.rewards import build_reward
from raftdiff.config.overrides import override_config
from raftdiff.config.schema import PROMPT_CHECK, RewardConfig, RunConfig
from raftdiff.core.errors import ChangedRunError, WeightsError
from raftdiff.core.registry import model_path
from raftdiff.core.types import Prompt
from raftdiff.loop.rounds import run_rounds
from raftdiff.reporting.cautions import PROMPTS_NOT_CHECKED
from raftdiff.reward_models.clip import ClipReward
from raftdiff.shapes.rewards import ShapesOracleReward
from raftdiff.workflows.report import rewrite_report
from support.gpu import CPU
from support.tiny_runs import RecordingDisplay, make_pipeline_run, make_tiny_config

pytestmark = pytest.mark.integration

MODELS = "raftdiff.assembly.prompt_check.PROMPT_CHECK_MODELS"
TOY_CLIP = {"name": "clip", "options": {"model": "shapes"}}


@pytest.mark.parametrize(
    ("trained", "held_out", "expected"),
    [
        ([TOY_CLIP], [], [ShapesOracleReward]),
        ([{"name": "shapes-oracle"}], [], [ClipReward]),
        ([TOY_CLIP, {"name": "shapes-oracle"}], [], []),
        ([{"name": "jpeg"}], ["shapes-rating"], [ShapesOracleReward]),
        ([{"name": "jpeg"}], ["shapes-oracle"], []),
    ],
)
def test_check_is_added_if_needed_and_is_never_a_trained_reward(trained, held_out, expected):
    judges = [build_reward(RewardConfig(name=name)) for name in held_out]
    prompts = [Prompt(text="a red circle")]
    check = load_prompt_check(RunConfig(rewards=trained), prompts, None, [], judges, RecordingDisplay(), CPU)
    assert [type(weighted.reward) for weighted in check.rewards] == expected
    assert not check.has_failed


@pytest.mark.parametrize(
    ("name", "weight", "expected"), [("clip", 1, 1), ("zero-shot", 1, 1), ("balance", 1, 1), ("zero-shot", 0, 0)]
)
def test_check_takes_another_clip_than_any_trained_reward(name, weight, expected):
    reward = {"name": name, "weight": weight, "options": {"model": PROMPT_CHECK_MODELS[0]}}
    config = RunConfig(model={"path": "me/model"}, rewards=["jpeg", reward])
    signature = SimpleNamespace(conditioning="text")
    check = choose_prompt_check(config, [Prompt(text="a cat")], None, inspect=lambda *_: signature)
    assert check.options == {"model": PROMPT_CHECK_MODELS[expected]}


def test_summary_names_the_missing_check_even_if_its_model_is_there_on_resume(tmp_path, monkeypatch):
    config = make_tiny_config(tmp_path, rounds=1, model={"path": "me/model"})
    assert PROMPTS_NOT_CHECKED in run_rounds(make_pipeline_run(config)).verdict.summary
    monkeypatch.setattr(MODELS, [model_path("shapes", "clip")])
    resumed = run_rounds(make_pipeline_run(config), resume=True)
    assert PROMPTS_NOT_CHECKED in resumed.verdict.summary
    assert rewrite_report(config.folder).verdict == resumed.verdict


def test_run_with_the_model_reports_the_check_and_needs_it_to_resume(tmp_path, monkeypatch):
    config = make_tiny_config(tmp_path, rounds=1, model={"path": "me/model"})
    monkeypatch.setattr(MODELS, [model_path("shapes", "clip")])
    result = run_rounds(make_pipeline_run(config))
    assert result.aligned[0].judges == (PROMPT_CHECK,)
    assert PROMPTS_NOT_CHECKED not in result.verdict.summary
    monkeypatch.undo()
    with pytest.raises(WeightsError, match="`evaluation.verify_rewards: false`"):
        run_rounds(make_pipeline_run(config), resume=True)
    advised = override_config(config, evaluation={"verify_rewards": False})
    assert run_rounds(make_pipeline_run(advised), resume=True).verdict == result.verdict
    resumed = run_rounds(make_pipeline_run(advised.model_copy(update={"rounds": 2})), resume=True)
    assert resumed.reports[-1].round == 2
    assert (PROMPTS_NOT_CHECKED in resumed.verdict.summary) == (resumed.aligned[0].judges == ())


@pytest.mark.parametrize("readable", [[], ["a red cross"]])
def test_prompts_that_the_check_cannot_read_get_no_score_and_are_counted(tmp_path, monkeypatch, readable):
    monkeypatch.setattr(MODELS, [model_path("shapes", "clip")])
    prompts = ["一只红狐狸", "soft light, " * 40 + "a red circle", *readable]
    evaluation = {"prompts": prompts, "seeds_per_prompt": 1}
    config = make_tiny_config(tmp_path, rounds=1, model={"path": "me/model"}, evaluation=evaluation)
    result = run_rounds(make_pipeline_run(config))
    scores = result.aligned[0].per_sample.get(PROMPT_CHECK, ())
    assert sum(map(math.isfinite, scores)) == len(readable)
    assert f"the prompt check could not read 2 of the {len(prompts)} prompts" in result.verdict.summary
    assert run_rounds(make_pipeline_run(config), resume=True).verdict == result.verdict


@pytest.mark.parametrize("is_file", [False, True])
def test_changed_prompts_are_named_before_the_model_that_would_check_them(tmp_path, is_file):
    def configure(first_prompt: str) -> RunConfig:
        prompts = [first_prompt, "a blue square"]
        file = tmp_path / "prompts.txt"
        file.write_text("\n".join(prompts))
        source = str(file) if is_file else prompts
        return make_tiny_config(tmp_path, rounds=1, model={"path": "my-model"}, prompts={"source": source})

    run_rounds(make_pipeline_run(configure("a red circle")))
    edited = make_pipeline_run(configure("a photo of a cat"))  # beyond the toy grammar, so the check needs the Hub
    assert edited.lacks_prompt_check
    with pytest.raises(ChangedRunError, match="prompts"):
        run_rounds(edited, resume=True)
