"""Calibration and audits of pruning, in runs of the tiny pipeline."""

from __future__ import annotations

import io
import os
import random
import signal
from collections.abc import Callable
from pathlib import Path

import pytest
import torch

from raftdiff.assembly.build import build
from raftdiff.assembly.checks import build_algorithm
from raftdiff.config.schema import RunConfig
from raftdiff.core.errors import DataError
from raftdiff.core.reward import Reward
from raftdiff.loop import calibration
from raftdiff.loop.rounds import run_rounds
from raftdiff.loop.run import Run
from raftdiff.planning.probe import build_measured_plan
from raftdiff.planning.static_plan import build_static_plan
from raftdiff.planning.summary import format_summary
from raftdiff.reporting.display import TerminalDisplay
from raftdiff.reporting.result import Result
from raftdiff.reporting.tables import flatten_metrics
from raftdiff.runtime.terminal import Console
from raftdiff.storage.metrics import read_metrics
from raftdiff.storage.samples import SampleStore
from support.processes import run_distributed
from support.tiny_models import make_tiny_vae
from support.tiny_runs import (
    RecordingDisplay,
    copy_run,
    make_tiny_config,
    make_tiny_pipeline,
    read_exported_adapter,
    run_forked,
)

STEPS = 8  # calibration measures drafts of 4 steps, and previews after steps 1 to 4


class SeedReward(Reward):
    """A random number for each seed, times a factor that depends on the kind of image."""

    name = "redness"
    modality = "image"

    def __init__(self, get_factor: Callable[[], float]):
        self.get_factor = get_factor

    def score(self, samples):
        return self.get_factor() * torch.tensor([random.Random(sample.seed).random() for sample in samples])


def make_config(output: Path, *, prompts: int = 8, rounds: int = 1, **sampling: object) -> RunConfig:
    defaults = {"samples_per_prompt": 4, "batch_size": 32, "num_inference_steps": STEPS, "pruning": "auto"}
    return make_tiny_config(
        output,
        rounds=rounds,
        sampling=defaults | sampling,
        prompts={"source": [f"a red {index}" for index in range(prompts)]},
        training={"steps": 1},
        evaluation={"prompts": ["a green star"]},
    )


def make_run(config: RunConfig, *, draft: float = 1, preview: float = 1, finished: float = 1, tiny: float = 1) -> Run:
    """Build a run whose drafts and previews rank perfectly (1), in reverse (-1), not at all (0), or fail (NaN)."""
    factors = [finished]
    reward = SeedReward(lambda: factors[-1])
    run = build(config, pipeline=make_tiny_pipeline(), rewards={"redness": reward}, display=RecordingDisplay())
    sample_best = run.policy.sample_best

    def sample_with_factors(prompts, seeds, *, pruning, rank, **options):
        stages = iter(pruning)

        def rank_with_factor(samples):
            stage = next(stages)
            factor = draft if stage.draft else preview
            factors.append(factor * tiny if stage.tiny_vae else factor)
            rewards = rank(samples)
            factors.pop()
            return rewards

        return sample_best(prompts, seeds, pruning=pruning, rank=rank_with_factor, **options)

    run.policy.sample_best = sample_with_factors
    return run


def list_messages(run: Run) -> list[str]:
    return [message for message in run.display.messages if "sampling.pruning" in message]


@pytest.fixture(scope="module")
def reference_run(tmp_path_factory) -> Result:
    return run_rounds(make_run(make_config(tmp_path_factory.mktemp("whole"), prompts=17, rounds=2, audit_every=17)))


def test_calibrated_and_audited_prompts_are_finished_once_and_trained_on(reference_run):
    first, second = reference_run.reports[1:]
    assert (first.pruned, first.selected) == (1 * 3, 17)
    assert (second.pruned, second.selected) == (16 * 3, 17)
    calibrate, sample, *_ = first.costs
    assert (calibrate.stage, calibrate.passes, calibrate.decodes) == ("calibrate", 64 * (STEPS + 4), 64 * 6)
    assert sample.passes == 4 + (STEPS - 1)
    assert (second.costs[0].stage, second.costs[0].passes) == ("audit", 4 * STEPS)


def test_progress_metrics_and_report_show_gain_that_is_kept(reference_run):
    report = read_metrics(reference_run.folder / "metrics.jsonl")[2]
    assert report.schedules[0].schedule == "1 by previews after step 1"
    assert flatten_metrics(report)["pruning/gain"] == 1
    output = io.StringIO()
    TerminalDisplay(Console(file=output, width=300), reference_run.config).on_round_end(report)
    assert "pruning keeps 100% of the gain" in output.getvalue()
    assert "round 1: gain kept (%) vs. cost (%)" in reference_run.report_path.read_text()


def test_plan_ranges_from_cheapest_schedule_to_none(reference_run):
    plan = build_static_plan(reference_run.config, build_algorithm(reference_run.config))
    assert plan.rounds[2].work["sample"].passes == 17 * 4 * STEPS
    for planned, report in zip(plan.best_case.rounds[1:], reference_run.reports[1:], strict=True):
        passes = {stage: work.passes for stage, work in planned.work.items() if work.passes}
        assert passes == {cost.stage: cost.passes for cost in report.costs if cost.passes}


def test_measured_plan_gives_range_of_times(tmp_path, monkeypatch):
    plan = build_measured_plan(make_run(make_config(tmp_path, rounds=2, batch_size=4)))
    assert plan.best_case.total_seconds < plan.total_seconds

    monkeypatch.setattr(type(plan), "total_seconds", property(lambda case: 7200 if case is plan else 1800))
    summary = format_summary(plan, 1)
    assert "about 30 min to 2 h" in summary
    assert "64 images" in summary


@pytest.mark.parametrize(("tiny", "suffix", "image_cost"), [(1, " (tiny VAE)", 0.7), (-1, "", 2.0)])
def test_tiny_vae_is_chosen_if_it_ranks_like_vae(tmp_path, tiny, suffix, image_cost):
    make_tiny_vae().save_pretrained(tmp_path / "tiny")
    run = make_run(make_config(tmp_path, num_inference_steps=4, tiny_vae=str(tmp_path / "tiny")), tiny=tiny)
    report = run_rounds(run).reports[1]
    assert report.schedules[0].schedule == f"1 by previews after step 1{suffix}"
    assert report.schedules[0].cost == pytest.approx((4 + 3 + 4 * image_cost + 2) / (4 * (4 + 2)))
    assert report.costs[0].passes == 8 * 4 * 4
    assert sum("sampling.tiny_vae" in message for message in run.display.messages) == (tiny < 0)


def test_calibration_continues_if_tiny_vae_cannot_be_downloaded(tmp_path, caplog, monkeypatch):
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)
    result = run_rounds(make_run(make_config(tmp_path, num_inference_steps=4, tiny_vae="nobody/missing")))
    assert result.reports[1].schedules[0].schedule == "1 by previews after step 1"
    assert caplog.text.count("sampling.tiny_vae") == 1


@pytest.mark.slow
def test_drafts_are_chosen_if_previews_cannot_be_scored(tmp_path, caplog):
    run = make_run(make_config(tmp_path, rounds=2), preview=torch.nan)
    report = run_rounds(run).reports[2]
    unscored, chosen = list_messages(run)
    assert "cannot score: previews after step 1" in unscored
    assert "1 by drafts of 4 steps" in chosen
    assert report.pruned == 8 * 3
    assert "failed on" not in caplog.text


@pytest.mark.parametrize(
    ("prompts", "factors", "reason"),
    [(8, {"preview": -1}, "no cheaper schedule"), (8, {"finished": 0}, "only 0 of 8"), (7, {}, "prompts.per_round")],
)
def test_all_candidates_are_finished_if_calibration_finds_nothing(tmp_path, prompts, factors, reason):
    run = make_run(make_config(tmp_path, prompts=prompts, rounds=2, num_inference_steps=2), **factors)
    assert run_rounds(run).reports[2].pruned == 0
    [message] = list_messages(run)
    assert reason in message


@pytest.mark.parametrize(("preview", "num_warnings"), [(1, 0), (-1, 1)])
@pytest.mark.slow
def test_fixed_schedule_that_fails_audit_gets_warning(tmp_path, caplog, preview, num_warnings):
    config = make_config(tmp_path, prompts=4, rounds=2, pruning=[{"after": 1, "keep": 1}], audit_every=2)
    report = run_rounds(make_run(config, preview=preview)).reports[2]
    assert caplog.text.count("on 4 audited prompts: set it to auto") == num_warnings
    assert report.pruned == 2 * 3


@pytest.mark.parametrize(
    ("factors", "num_pruned"), [({"draft": torch.nan}, 3), ({"draft": 0, "preview": torch.nan}, 0)]
)
@pytest.mark.slow
def test_fixed_schedule_skips_stages_that_cannot_rank(tmp_path, caplog, factors, num_pruned):
    pruning = [{"after": 2, "keep": 2, "draft": True}, {"after": 3, "keep": 1}]
    config = make_config(tmp_path, prompts=3, batch_size=2, num_inference_steps=4, pruning=pruning)
    result = run_rounds(make_run(config, **factors))
    assert result.reports[1].pruned == 3 * num_pruned
    store = SampleStore(result.folder)
    for example in store.read_selection(1):
        seeds = [sample.seed for sample in store.list_samples(1) if sample.prompt == example.sample.prompt]
        assert example.sample.seed == max(seeds, key=lambda seed: random.Random(seed).random())
    assert caplog.text.count("sampling.pruning") == 1
    assert caplog.text.count("failed on") == 1


@pytest.mark.slow
def test_auto_calibrates_again_after_failed_audit(tmp_path):
    run_rounds(make_run(make_config(tmp_path, audit_every=2)))
    reports = run_rounds(make_run(make_config(tmp_path, rounds=3, audit_every=2), preview=-1), resume=True).reports
    assert [report.costs[0].stage for report in reports[1:]] == ["calibrate", "audit", "calibrate"]
    assert reports[2].pruned == 0
    assert [report.schedules[0].drafts for report in reports[1:]] == [False, False, True]


@pytest.mark.slow
@pytest.mark.parametrize(("last_file", "max_left"), [("samples/round-0001/part-00000.arrow", 32), ("pruning.json", 0)])
def test_resume_during_or_after_calibration_is_exact(tmp_path, reference_run, last_file, max_left):
    config = reference_run.config.model_copy(update={"output": str(tmp_path)})

    def kill_once_written() -> None:
        if (config.folder / last_file).exists():
            os.kill(os.getpid(), signal.SIGKILL)

    code = run_forked(lambda: run_rounds(make_run(config)), on_write=kill_once_written, of=config.folder)
    assert code == -signal.SIGKILL
    resumed = run_rounds(make_run(config), resume=True)
    assert resumed.reports[1].costs[0].passes <= max_left * (STEPS + 4)
    assert read_exported_adapter(resumed.folder) == read_exported_adapter(reference_run.folder)
    assert [report.schedules for report in resumed.reports] == [report.schedules for report in reference_run.reports]


def test_corrupt_file_of_measurements_is_reported(tmp_path, reference_run):
    config = copy_run(reference_run.config, tmp_path, until=1)
    (config.folder / "pruning.json").write_text("[{")
    with pytest.raises(DataError, match="pruning.json .* delete it"):
        run_rounds(make_run(config), resume=True)


@pytest.mark.slow
def test_distributed_calibration_matches_single_process(tmp_path, reference_run):
    config = reference_run.config.model_copy(update={"output": str(tmp_path)})
    run_distributed(lambda: run_rounds(make_run(config)))
    for report, expected in zip(read_metrics(config.folder / "metrics.jsonl"), reference_run.reports, strict=True):
        assert report.schedules == expected.schedules
        assert [cost.passes for cost in report.costs] == [cost.passes for cost in expected.costs]


@pytest.mark.slow
def test_processes_choose_one_schedule_even_if_they_see_different_files(tmp_path, monkeypatch):
    read_scores = SampleStore.read_scores
    choose_pruning = calibration.choose_pruning

    def read_with_outdated_listing(store, round):
        is_outdated = torch.distributed.get_rank() == 1 and store.paths.folder.name == "pruning"
        return {} if is_outdated else read_scores(store, round)

    def choose_and_check(*args):
        schedule, estimates = choose_pruning(*args)
        assert [stage.keep for stage in schedule] == [1]
        return schedule, estimates

    monkeypatch.setattr(SampleStore, "read_scores", read_with_outdated_listing)
    monkeypatch.setattr(calibration, "choose_pruning", choose_and_check)
    run_distributed(lambda: run_rounds(make_run(make_config(tmp_path))))
