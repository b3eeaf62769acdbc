"""The final evaluation of real runs: its seeds, its looks, other prompts, and what it costs."""

from __future__ import annotations

import shutil
import sys
import weakref
import zlib
from collections.abc import Callable
from contextlib import contextmanager
from dataclasses import replace
from itertools import count
from pathlib import Path
from typing import Any

import pytest

from raftdiff.assembly.checks import InputCounts, build_algorithm
from raftdiff.assembly.prompts import build_other_prompts, build_prompts
from raftdiff.assembly.resolve import resolve
from raftdiff.config.loading import load_preset
from raftdiff.config.schema import RunConfig
from raftdiff.core.errors import ConfigError, DataError, ScoringError
from raftdiff.core.types import NON_FINITE_PIXELS, Prompt, Sample
from raftdiff.loop import time_limit
from raftdiff.loop.rounds import run_rounds
from raftdiff.loop.run import Run, open_context
from raftdiff.planning.static_plan import build_static_plan
from raftdiff.reward_models.function import FunctionReward
from raftdiff.storage.metrics import parse_metrics, read_metrics
from raftdiff.storage.run_status import needs_resume
from raftdiff.storage.samples import open_evaluation_store
from raftdiff.workflows.evaluate import evaluate_lora
from support.final_evaluation import PROMPTS, configure
from support.tiny_runs import (
    RecordingDisplay,
    Redness,
    ThreeWeights,
    make_pipeline_run,
    make_three_weights_run,
    make_tiny_pipeline,
    redness,
)

pytestmark = pytest.mark.integration

OTHER_PROMPTS = [f"other {index}" for index in range(6)]


def noise(images: list[Any], prompts: list[str]) -> list[float]:
    return [zlib.crc32(image.tobytes()) / 2**32 for image in images]


def make_run(config: RunConfig, reward: Callable = redness, **kwargs: Any) -> Run:
    run = make_three_weights_run(config, reward=reward, **{"display": RecordingDisplay(), **kwargs})
    return replace(run, other_prompts=[Prompt(text=text) for text in config.evaluation.other_prompts])


def list_seeds(folder: Path, round: int) -> set[int]:
    return {sample.seed for sample in open_evaluation_store(folder, 1.0).list_samples(round)}


def test_chosen_round_is_judged_on_all_prompts_and_fresh_seeds(tmp_path):
    result = run_rounds(make_run(configure(tmp_path, num_interim_prompts=4)))
    interim_seeds = list_seeds(result.folder, result.verdict.round)
    final_seeds = list_seeds(result.config.paths.final / "held-out", result.verdict.round)
    assert (len(interim_seeds), len(final_seeds)) == (8, 16)
    assert interim_seeds.isdisjoint(final_seeds)
    assert result.aligned[0].gains["reward"].count == 8
    assert result.verdict.kind == "healthy"


@pytest.mark.parametrize(
    ("rounds", "reward", "seeds"), [(1, redness, 2), (2, redness, 2), (1, noise, 7), (2, noise, 7)]
)
def test_only_an_open_answer_takes_more_seeds_and_the_plan_counts_them(tmp_path, rounds, reward, seeds):
    run = make_run(configure(tmp_path, rounds, other_prompts=OTHER_PROMPTS), reward)
    result = run_rounds(run)
    assert result.final["held-out"].seeds_per_prompt == seeds
    plan = build_static_plan(resolve(run.config), run.algorithm, counts=InputCounts(8, 8, 0, len(OTHER_PROMPTS)))
    planned = plan.stages["evaluate"] + plan.stages["final"]
    if reward is noise:
        planned += plan.further_looks
    costs = [cost for report in result.reports for cost in report.costs if cost.stage == "evaluate"]
    assert sum(cost.passes for cost in costs) == planned.images  # this policy takes one pass for each


def test_sdxl_preset_evaluates_288_to_1104_images():
    config = resolve(load_preset("sdxl-taste"))
    plan = build_static_plan(config, build_algorithm(config), counts=InputCounts(288, 48, 0))
    counts = [each.stages["evaluate"].images + each.stages["final"].images for each in (plan.shortest, plan)]
    assert counts == [288, 624]
    assert plan.further_looks.images == 480


@pytest.fixture(scope="module")
def whole_run(tmp_path_factory):
    return run_rounds(make_run(configure(tmp_path_factory.mktemp("whole"), other_prompts=OTHER_PROMPTS), noise))


@pytest.mark.parametrize("num_stages", [1, 2, 5, 7, 9])
def test_run_that_dies_in_the_final_evaluation_resumes(tmp_path, whole_run, num_stages):
    stages = []

    def die(round: int, stage: str) -> None:
        if "fresh seeds" in display.text:
            stages.append(stage)
        if len(stages) == num_stages:
            raise SystemExit

    display = RecordingDisplay(die)
    config = configure(tmp_path, other_prompts=OTHER_PROMPTS)
    with pytest.raises(SystemExit):
        run_rounds(make_run(config, noise, display=display))
    assert run_rounds(make_run(config, noise), resume=True).final == whole_run.final


@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
def test_no_checkpoint_is_mapped_when_it_is_deleted(tmp_path, monkeypatch):
    """Windows cannot delete the folder of a mapped file."""
    rmtree = shutil.rmtree
    is_mapped = []

    def record(path: Path, **kwargs: Any) -> None:
        is_mapped.append(str(path) in Path("/proc/self/maps").read_text(encoding="utf-8"))
        rmtree(path, **kwargs)

    monkeypatch.setattr(shutil, "rmtree", record)
    for rounds in (1, 4):
        run_rounds(make_run(configure(tmp_path, rounds, other_prompts=OTHER_PROMPTS)), resume=rounds > 1)
    assert set(is_mapped) == {False}


def test_extended_run_generates_no_final_sample_twice(tmp_path):
    """After one round, the interim evaluation is the first look, so each stored batch mixes seeds of several looks."""
    generated = []

    def train(rounds: int) -> None:
        class RecordingPolicy(ThreeWeights):
            def sample(self, *args: Any, **kwargs: Any) -> list[Sample]:
                samples = super().sample(*args, **kwargs)
                if "fresh seeds" in run.display.text:
                    generated.extend((sample.seed, sample.image.numpy().tobytes()) for sample in samples)
                return samples

        run = make_run(configure(tmp_path, rounds), noise, policy=RecordingPolicy())
        assert run_rounds(run, resume=rounds > 1).final["held-out"].seeds_per_prompt == 7

    train(1)
    train(3)
    assert len(generated) == len(set(generated)) >= 2 * 7 * len(PROMPTS)


def test_final_evaluation_has_a_file_of_its_own_which_resuming_repairs(tmp_path):
    config = configure(tmp_path)
    result = run_rounds(make_run(config, noise))
    assert not parse_metrics(config.paths.metrics.read_bytes(), config.paths.metrics)[-1].final
    assert read_metrics(config.paths.metrics)[-1].final.keys() == {"held-out"}
    file = config.paths.final_results(2)
    file.write_bytes(file.read_bytes().replace(b'"seeds_per_prompt":7', b'"seeds_per_prompt":8'))
    with pytest.raises(DataError, match="raftdiff resume"):
        read_metrics(config.paths.metrics)
    run = make_run(config, noise)
    assert run_rounds(run, resume=True).final == result.final
    assert run.policy.passes == 0


def test_looks_that_exceed_the_time_limit_are_left_for_a_resume(tmp_path, monkeypatch):
    # The limit has time for 47 samples: for the first look of 32, and the second, but not for the last of 48.
    class SlowEvaluation(ThreeWeights):
        seconds = 0.0

        def sample(self, prompts: list[Prompt], seeds: list[int], **options: Any) -> list[Sample]:
            if options.get("guidance_scale"):  # training samples take the default
                self.seconds += 1200 * len(prompts)
            return super().sample(prompts, seeds, **options)

    policy = SlowEvaluation()
    monkeypatch.setattr("time.perf_counter", lambda: policy.seconds)  # the clock of the costs, not of the limit
    config = configure(tmp_path, num_interim_prompts=4)
    limited = make_run(config.model_copy(update={"minutes": 1000}), noise, policy=policy)
    result = run_rounds(limited)
    assert result.final["held-out"].seeds_per_prompt == 4
    assert time_limit.get_seconds_left(limited, result.reports) == pytest.approx(57_000 - (8 + 32) * 1200, abs=600)
    assert run_rounds(make_run(config, noise), resume=True).final["held-out"].seeds_per_prompt == 7


def test_other_prompts_take_the_rewards_that_can_score_them(tmp_path):
    def only_own_prompts(images: list[Any], prompts: list[str]) -> list[float]:
        return [score + PROMPTS.index(prompt) for score, prompt in zip(redness(images, prompts), prompts, strict=True)]

    def oracle(images: list[Any], prompts: list[str]) -> list[float]:
        scores = zip(redness(images, prompts), prompts, strict=True)
        return [score if prompt in PROMPTS else -score for score, prompt in scores]

    config = configure(tmp_path, other_prompts=OTHER_PROMPTS)
    run = make_run(config, only_own_prompts, held_out_rewards=[FunctionReward(oracle, "oracle")])
    result = run_rounds(run)
    assert "'redness' cannot judge" in run.display.text
    assert result.verdict.kind == "healthy"
    assert "on other kinds of prompts, oracle got worse" in result.verdict.summary
    assert OTHER_PROMPTS[-1] in result.report_path.read_text(encoding="utf-8").partition('id="curves"')[0]


def test_outage_on_other_prompts_does_not_count_against_the_model(tmp_path):
    scored = []

    def judge(images: list[Any], prompts: list[str]) -> list[float]:
        scored.extend(prompt for prompt in prompts if prompt in OTHER_PROMPTS)
        if len(scored) > 2 * len(OTHER_PROMPTS):  # those of the base model
            raise ConnectionError
        return redness(images, prompts)

    run = make_run(configure(tmp_path, other_prompts=OTHER_PROMPTS), judge)
    assert "other kinds" not in run_rounds(run).verdict.summary
    assert "'redness' cannot judge" in run.display.text


def test_outage_on_fresh_seeds_still_exports_the_lora(tmp_path):
    def judge(images: list[Any], prompts: list[str]) -> list[float]:
        if "fresh seeds" in run.display.text:
            raise ConnectionError
        return redness(images, prompts)

    run = make_run(configure(tmp_path), judge)
    with pytest.raises(ScoringError, match="is exported to"):
        run_rounds(run)
    assert run.config.paths.lora.exists()
    assert needs_resume(run.config.folder)
    assert "held-out" in run_rounds(make_run(run.config), resume=True).reports[-1].final
    assert not needs_resume(run.config.folder)


def test_outage_in_a_later_look_keeps_the_scores_of_the_earlier_one(tmp_path):
    def oracle(images: list[Any], prompts: list[str]) -> list[float]:
        if "not clear yet" in run.display.text:
            raise ConnectionError
        scores = zip(redness(images, prompts), prompts, strict=True)
        return [-score if prompt in other_prompts[:8] else score for score, prompt in scores]

    other_prompts = [f"other {index}" for index in range(12)]  # fewer get only one look
    config = configure(tmp_path, other_prompts=other_prompts)
    run = make_run(config, held_out_rewards=[FunctionReward(oracle, "oracle")])
    result = run_rounds(run)
    assert "'oracle' cannot judge" in run.display.text
    assert result.final["other-prompts"].aligned[0].gains["oracle"].mean < 0


def test_nan_on_other_prompts_counts_against_the_model(tmp_path):
    seen_seeds = set()

    class OverflowingPolicy(ThreeWeights):
        def sample(self, *args: Any, **kwargs: Any) -> list[Sample]:
            samples = super().sample(*args, **kwargs)
            for index, sample in enumerate(samples):
                if sample.prompt.text in OTHER_PROMPTS[:4] and sample.seed in seen_seeds:  # the base model goes first
                    samples[index] = replace(sample, invalid_reason=NON_FINITE_PIXELS)
                seen_seeds.add(sample.seed)
            return samples

    run = make_run(configure(tmp_path, other_prompts=OTHER_PROMPTS), policy=OverflowingPolicy())
    assert "on other kinds of prompts, its samples are broken" in run_rounds(run).verdict.summary


def test_run_resumes_without_other_prompts_that_break_its_reward(tmp_path):
    def judge(images: list[Any], prompts: list[str]) -> list[float]:
        return redness(images, prompts) if prompts[0] in PROMPTS else []

    with pytest.raises(ConfigError, match="is exported to"):
        run_rounds(make_run(configure(tmp_path, other_prompts=OTHER_PROMPTS), judge))
    assert run_rounds(make_run(configure(tmp_path, other_prompts=[]), judge), resume=True).verdict.kind == "healthy"


def test_run_with_interim_prompts_resumes_without_its_fingerprints(tmp_path):
    config = configure(tmp_path, num_interim_prompts=4)
    result = run_rounds(make_run(config))
    config.paths.fingerprints.unlink()
    assert run_rounds(make_run(config), resume=True).verdict == result.verdict


def test_time_limit_counts_the_texts_of_a_run_without_a_reward(tmp_path):
    run = make_run(configure(tmp_path, rounds=1).model_copy(update={"minutes": 1000}))
    base = run_rounds(run).reports[0]
    evaluation = replace(base.evaluations[0], per_sample={"kl": [0.0] * 16})
    base = replace(base, evaluations=(evaluation,), costs=(replace(base.costs[0], seconds=1600.0, decodes=0),))
    assert time_limit.get_seconds_left_after(run, [base], 32) == pytest.approx(57_000 - 3200, abs=600)


@pytest.mark.parametrize(
    ("settings", "num_prompts", "kinds"),
    [
        ({"prompts": "shapes:open/144"}, 24, {"count", "relation"}),
        ({"prompts": ["a red circle", "two blue squares"]}, 8, {"relation"}),
        ({"prompts": ["a cat", "a dog"], "model": "owner/model"}, 8, {None}),
        ({"prompts": "packaged:train", "model": "owner/model"}, 0, set()),
        ({"prompts": ["a cat", "a dog"], "evaluation": {"other_prompts": []}}, 0, set()),
    ],
)
def test_default_other_prompts_differ_in_kind(settings, num_prompts, kinds):
    config = RunConfig.model_validate(settings)
    _, held_out = build_prompts(config, inspect=lambda model, pipeline: None)
    prompts = build_other_prompts(config, held_out, inspect=lambda model, pipeline: None)
    assert len(prompts) == num_prompts
    assert {prompt.metadata.get("kind") for prompt in prompts} == kinds


@pytest.mark.parametrize(("rounds", "max_final_seeds"), [(1, 4), (2, 4), (2, 0)])
def test_evaluate_gives_the_verdict_of_the_run(tmp_path, rounds, max_final_seeds):
    config = configure(tmp_path, rounds, other_prompts=OTHER_PROMPTS, max_final_seeds=max_final_seeds)
    result = run_rounds(make_pipeline_run(config))
    again = evaluate_lora(result.folder, pipeline=make_tiny_pipeline(), rewards={"redness": Redness()})
    assert again.verdict.summary == result.verdict.summary
    assert again.aligned[0].gains["reward"].low == pytest.approx(result.aligned[0].gains["reward"].low, abs=0.01)


def test_accepted_loss_must_name_a_reward(tmp_path):
    with pytest.raises(ConfigError, match="evaluation.accepted_losses"):
        make_pipeline_run(configure(tmp_path, accepted_losses="clip"))


def test_optimizer_is_freed_before_offloaded_models_return(tmp_path):
    @contextmanager
    def offloading():
        yield
        assert optimizer() is None

    run = replace(make_run(configure(tmp_path)), offloading=offloading())
    with open_context(run) as context:
        optimizer = weakref.ref(run.get_learner(context).optimizer)
        assert optimizer() is run.get_learner(context.quiet).optimizer


def test_open_result_at_the_full_size_takes_more_seeds(tmp_path):
    rounds = [0]

    def judge(images: list[Any], prompts: list[str]) -> list[float]:
        gain = 0 if "pixels" in display.text else 2 * rounds[-1]
        return [gain + score for score in noise(images, prompts)]

    display = RecordingDisplay(lambda round, stage: rounds.append(round))
    config = configure(tmp_path, rounds=1, full_size={"height": 32, "width": 32})
    run = replace(make_pipeline_run(config), display=display)
    result = run_rounds(replace(run, rewards=[replace(run.rewards[0], reward=FunctionReward(judge, "redness"))]))
    assert (result.final["held-out"].seeds_per_prompt, result.final["full-size"].seeds_per_prompt) == (2, 4)


def test_outage_of_a_reward_changes_no_gain(tmp_path):
    num_calls = count()

    def judge(images: list[Any], prompts: list[str]) -> list[float]:
        if "fresh seeds" in run.display.text and next(num_calls) < 5:
            raise ConnectionError
        return [float(PROMPTS.index(prompt)) for prompt in prompts]

    run = make_run(configure(tmp_path, max_final_seeds=2), judge)
    result = run_rounds(run)
    assert result.base[0].failed == 4
    assert result.aligned[0].gains["reward"].mean == 0


def test_outage_in_a_later_look_at_the_held_out_prompts_keeps_the_earlier_one(tmp_path):
    def judge(images: list[Any], prompts: list[str]) -> list[float]:
        if "not clear yet" in run.display.text:
            raise ConnectionError
        return noise(images, prompts)

    run = make_run(configure(tmp_path), judge)
    assert run_rounds(run).final["held-out"].seeds_per_prompt == 2
    assert "ConnectionError" in run.display.text
