"""Whole runs: what they leave, and that nothing that happens to them changes it."""

from __future__ import annotations

import dataclasses
import errno
import inspect
import math
import os
import random
import re
import shutil
import signal
from collections import Counter
from collections.abc import Mapping, Sequence
from contextlib import suppress
from itertools import count
from pathlib import Path

import pytest
import torch

from raftdiff.algorithms.raft import Raft
from raftdiff.config.loading import load_config
from raftdiff.config.schema import RunConfig
from raftdiff.core.errors import (
    ConfigError,
    DataError,
    ExportMismatchError,
    RaftdiffError,
    ResumeError,
    RunLockedError,
    ScoringError,
    StorageError,
    WeightsError,
)
from raftdiff.core.types import Example, Prompt, Sample
from raftdiff.loop.rounds import run_rounds
from raftdiff.loop.run import Run
from raftdiff.pipelines.diffusion.policy import DiffusionPolicy
from raftdiff.reward_models.image_stats import JpegReward
from raftdiff.runtime.processes import interrupts
from raftdiff.runtime.processes.interrupts import Interrupted
from raftdiff.stages.evaluate import evaluate
from raftdiff.storage import checkpoints as checkpoint
from raftdiff.storage.checkpoints import CheckpointManager
from raftdiff.storage.lock import RunLock
from raftdiff.storage.manifests import is_intact, read_meta
from raftdiff.storage.metrics import read_finished_reports, read_metrics
from raftdiff.storage.samples import SampleStore
from raftdiff.workflows.report import rewrite_report
from support.algorithms import RAFT_OPTIONS
from support.align import align
from support.disk import CORRUPTIONS, corrupt_file
from support.tiny_runs import (
    ADAPTER_FILE,
    PROMPTS,
    CallbackTracker,
    RecordingDisplay,
    ThreeWeights,
    copy_run,
    make_pipeline_run,
    make_three_weights_run,
    make_tiny_config,
    make_tiny_pipeline,
    read_exported_adapter,
    redness,
    run_forked,
)


def run_to_end(config, *, resume: bool = False, **parts):
    return run_rounds(make_three_weights_run(config, **parts), resume=resume)


def run_pipeline_to_end(config, *, resume: bool = False, **parts):
    return run_rounds(make_pipeline_run(config, **parts), resume=resume)


def terminate() -> None:
    os.kill(os.getpid(), signal.SIGTERM)


def list_checkpoint_names(folder: Path) -> list[str]:
    return sorted(path.name for path in (folder / "checkpoints").iterdir())


@pytest.fixture(scope="module")
def one_round(tmp_path_factory):
    """A finished run of one round. Tests change a copy of it: `copy_run`."""
    config = make_tiny_config(tmp_path_factory.mktemp("one"), rounds=1)
    run_to_end(config)
    return config


@pytest.fixture(scope="module")
def two_rounds(tmp_path_factory):
    """A finished run of two rounds. Tests change a copy of it: `copy_run`."""
    config = make_tiny_config(tmp_path_factory.mktemp("two"))
    run_to_end(config)
    return config


@pytest.fixture(scope="module")
def reference_adapter(two_rounds):
    """The adapter of two rounds that nothing happened to."""
    return read_exported_adapter(two_rounds.folder)


@pytest.fixture(scope="module")
def reference_pipeline_run(tmp_path_factory):
    return run_pipeline_to_end(
        make_tiny_config(tmp_path_factory.mktemp("whole-pipeline"), training={"save_every_steps": 2})
    )


def flip_bit(file: Path) -> None:
    """Change one bit in the middle of a file."""
    data = bytearray(file.read_bytes())
    data[len(data) // 2] ^= 1
    file.write_bytes(data)


# ------------------------------------------------------------------------------------------------ what a run leaves


@pytest.mark.integration
def test_run_raises_reward_and_writes_lora_report_and_metrics(tmp_path):
    result = run_to_end(
        make_tiny_config(tmp_path, rounds=6, sampling={"samples_per_prompt": 8}, training={"steps": 20})
    )
    gain = result.aligned[0].gains["redness"]
    assert gain.low > 10  # of 255
    assert result.report_path.read_text(encoding="utf-8").startswith("<!")
    assert [report.round for report in read_metrics(result.folder / "metrics.jsonl")] == [0, 1, 2, 3, 4, 5, 6]
    assert (result.lora_path / ADAPTER_FILE).is_file() and (result.folder / "config.yaml").is_file()
    assert not list(result.folder.rglob("*.tmp"))


class UnreadableExportPolicy(ThreeWeights):
    """Its file cannot be read as it was written."""

    def export(self, path: Path, metadata: Mapping[str, str] | None = None) -> None:
        super().export(path, metadata)
        raise ExportMismatchError("its outputs are 14.0% off")


@pytest.mark.integration
def test_failed_export_check_keeps_lora_and_reports_it(tmp_path, reference_adapter):
    display = RecordingDisplay()
    result = run_to_end(make_tiny_config(tmp_path), policy=UnreadableExportPolicy(), display=display)
    assert read_exported_adapter(result.folder) == reference_adapter and is_intact(result.lora_path)
    [note] = result.notes
    assert f"{result.lora_path} is kept, but loaded again it does not reproduce" in note and "14.0% off" in note
    assert f"`raftdiff resume {result.folder}` writes it again" in note
    assert display.messages[-1] == note and note in repr(result)
    assert read_meta(result.lora_path)["mismatch"] == "its outputs are 14.0% off"
    assert "did not reproduce the trained model: its outputs are 14" in (result.lora_path / "README.md").read_text()
    assert result.report_path.is_file()


@pytest.mark.integration
def test_failed_report_keeps_run_and_lora(tmp_path, reference_adapter):
    config, display = make_tiny_config(tmp_path), RecordingDisplay()

    def block(round: int, values: Mapping[str, float], samples: Sequence[Sample]) -> None:
        if round == 1:
            (config.folder / "report.html").unlink(missing_ok=True)
            (config.folder / "report.html").mkdir()

    result = run_rounds(
        dataclasses.replace(make_three_weights_run(config, display=display), tracker=CallbackTracker(block))
    )
    assert read_exported_adapter(result.folder) == reference_adapter
    [note] = result.notes
    assert note.startswith("the report could not be written: StorageError: cannot write ") and note in display.text


@pytest.mark.integration
def test_align_returns_loadable_lora(tmp_path):
    pipe = make_tiny_pipeline()
    before = [p.detach().clone() for p in pipe.vae.parameters()]
    result = align(
        pipe,
        PROMPTS[:2],
        reward=redness,
        rounds=1,
        output=str(tmp_path),
        tracker="none",
        sampling={"samples_per_prompt": 2, "num_inference_steps": 2, "guidance_scale": 1.0},
        training={"steps": 2, "learning_rate": 1e-2},
        evaluation={"seeds_per_prompt": 1},
    )
    assert result.report_path.name == "report.html" and result.report_path.is_file()
    fresh = make_tiny_pipeline()
    fresh.load_lora_weights(result.lora_path)
    trained = dict(pipe.unet.named_parameters())
    loaded = {name: p for name, p in fresh.unet.named_parameters() if "lora_" in name}
    assert loaded and any(p.abs().max() > 0 for name, p in loaded.items() if "lora_B" in name)
    for name, parameter in loaded.items():
        assert torch.equal(parameter, trained[name.replace("default_0", "raftdiff")]), name
    assert all(torch.equal(a, b) for a, b in zip(before, pipe.vae.parameters(), strict=True))


@pytest.mark.integration
def test_cost_tracker_counts_all_denoiser_rows(tmp_path):
    guided = {"sampling": {"guidance_scale": 2.0}}
    config = make_tiny_config(tmp_path, rounds=1, **guided, evaluation={"guidance_scales": [1.0]})
    base, first = run_pipeline_to_end(config).reports
    cost = {stage.stage: stage.passes for stage in first.costs}
    assert {stage.stage: stage.passes for stage in base.costs} == {"evaluate": 4 * 2}  # prompts x steps
    assert cost["sample"] == 4 * 2 * 2 * 2  # prompts x samples x steps x (with and without the prompt)
    assert cost["train"] == 3 * 2 * 3  # steps x batch x (forward and backward, without guidance)
    assert cost["evaluate"] == 4 * 2
    assert cost["score"] == 0


def test_held_out_seeds_are_never_trained_on(two_rounds):
    folder = two_rounds.folder
    trained = {s.seed for round in (1, 2) for s in SampleStore(folder).read_samples(round)}
    judged = {s.seed for s in SampleStore(folder / "evaluation" / "guidance-1").read_samples(2)}
    assert len(trained) == 16 and len(judged) == 4 and not trained & judged


@pytest.mark.integration
def test_rounds_exhaust_prompts_before_repeating(tmp_path):
    folder = run_to_end(make_tiny_config(tmp_path, prompts={"per_round": 2})).folder
    seen = [s.prompt.text for round in (1, 2) for s in SampleStore(folder).read_samples(round)]
    assert Counter(seen) == dict.fromkeys(PROMPTS, 2)


@pytest.mark.integration
def test_ignored_trajectory_sampler_is_reported(tmp_path):
    display = RecordingDisplay()
    make_pipeline_run(make_tiny_config(tmp_path, sampling={"trajectory_sampler": "cps"}), display=display)
    assert "algorithm raft ignores sampling.trajectory_sampler, which is for policy-gradient" in display.messages


def redness_unless_easy(images: Sequence[object], prompts: Sequence[str]) -> list[float]:
    scores = redness(images, prompts)
    return [0.0 if prompt == "easy" else score for prompt, score in zip(prompts, scores, strict=True)]


@pytest.mark.parametrize(("keep_ties", "num_turns"), [(False, 1), (True, 4)])
def test_prompt_whose_ties_are_not_trained_on_skips_turns(tmp_path, keep_ties, num_turns):
    settings = {
        "prompts": {"source": ["easy", *PROMPTS[:3]], "per_round": 2},
        "algorithm": {"options": {"keep_ties": keep_ties}},
        "sampling": {"samples_per_prompt": 4},
        "training": {"learning_rate": 0.01},
        "evaluation": {"every": 8},
    }
    num_rounds = 8 if keep_ties else 6  # four epochs
    straight = make_tiny_config(tmp_path / "straight", rounds=num_rounds, **settings)
    run_to_end(straight, reward=redness_unless_easy)
    run_to_end(make_tiny_config(tmp_path, rounds=3, **settings), reward=redness_unless_easy)
    resumed = make_tiny_config(tmp_path, rounds=num_rounds, **settings)
    run_to_end(resumed, reward=redness_unless_easy, resume=True)

    def list_turns(config: RunConfig) -> list[str]:
        store = SampleStore(config.folder)
        return [sample.prompt.text for round in store.rounds() for sample in store.read_samples(round)][::4]

    assert list_turns(straight).count("easy") == num_turns
    assert list_turns(resumed) == list_turns(straight)


@pytest.mark.integration
def test_prompts_per_round_default_to_at_most_32(tmp_path):
    def recorder(source: Sequence[str], **settings: int | None) -> list[str]:
        display = RecordingDisplay()
        config = make_tiny_config(tmp_path, prompts={"source": list(source)} | settings, evaluation={"hold_out": False})
        make_pipeline_run(config, display=display)
        return [message for message in display.messages if "prompts" in message]

    many = [f"{number} stars" for number in range(40)]
    assert recorder(many) == ["each round takes 32 of the 40 prompts (prompts.per_round)"]
    assert recorder(many, per_round=None) == recorder(many[:32]) == []
    assert inspect.signature(align).parameters["prompts_per_round"].default == RunConfig().prompts.per_round


@pytest.mark.integration
def test_evaluation_guidance_defaults_to_policy_guidance(tmp_path):
    config = make_tiny_config(tmp_path, rounds=1, sampling={"guidance_scale": None})
    policy = ThreeWeights()
    policy.guidance_scale = 7.5
    assert run_to_end(config, policy=policy).base[0].guidance_scale == 7.5


# ------------------------------------------------------------------------------------------------ going on


@pytest.mark.integration
def test_resume_with_added_round_is_exact(tmp_path, reference_pipeline_run):
    settings = {"training": {"save_every_steps": 2}}
    run_pipeline_to_end(make_tiny_config(tmp_path, rounds=1, **settings))
    resumed = run_pipeline_to_end(make_tiny_config(tmp_path, rounds=2, **settings), resume=True)
    assert read_exported_adapter(resumed.folder) == read_exported_adapter(reference_pipeline_run.folder)
    assert [r.training for r in resumed.reports] == [r.training for r in reference_pipeline_run.reports]


def test_resume_after_kill_at_any_write_is_exact(tmp_path, reference_adapter):
    """What SIGKILL leaves is the folder as it was before the n-th write, n spread over the run. Every third of them is
    killed again while it resumes."""
    config = make_tiny_config(tmp_path / "run", training={"save_every_steps": 2})
    writes = count(1)

    def keep() -> None:
        if (write := next(writes)) % 9 == 3:
            with suppress(shutil.Error):  # the other thread may rename a staged file meanwhile
                shutil.copytree(config.folder, tmp_path / f"{write:03d}" / "run", ignore=shutil.ignore_patterns("lock"))

    assert run_forked(lambda: run_to_end(config), on_write=keep, of=config.folder) == 0
    assert read_exported_adapter(config.folder) == reference_adapter
    left = sorted(tmp_path.glob("[0-9]*"))
    assert len(left) > 7
    for i, output in enumerate(left):
        killed = config.model_copy(update={"output": str(output)})
        begun = (killed.folder / "config.yaml").exists()
        if begun and i % 3 == 1:
            again = count(1)
            kill = lambda again=again: os.kill(os.getpid(), signal.SIGKILL) if next(again) == 9 else None  # noqa: E731
            assert (
                run_forked(lambda c=killed: run_to_end(c, resume=True), on_write=kill, of=killed.folder)
                == -signal.SIGKILL
            )
        run_to_end(killed, resume=begun)
        assert read_exported_adapter(killed.folder) == reference_adapter, f"killed before write {output.name}"
        assert not list(killed.folder.rglob("*.tmp"))


@pytest.mark.processor
def test_pipeline_resumes_mid_round(tmp_path, reference_pipeline_run):
    config = make_tiny_config(tmp_path, training={"save_every_steps": 2})

    def kill_when_there() -> None:
        if (config.folder / "checkpoints" / "round-0001-step-00002").exists():
            os.kill(os.getpid(), signal.SIGKILL)

    assert (
        run_forked(lambda: run_pipeline_to_end(config), on_write=kill_when_there, of=config.folder) == -signal.SIGKILL
    )
    display = RecordingDisplay()
    resumed = run_pipeline_to_end(config, resume=True, display=display)
    assert "resumed after round 1 and 2 steps" in display.text
    assert read_exported_adapter(resumed.folder) == read_exported_adapter(reference_pipeline_run.folder)
    assert resumed.reports[2].training == reference_pipeline_run.reports[2].training  # the steps before the kill count


@pytest.mark.integration
@pytest.mark.parametrize(("round", "stage"), [(2, "sample"), (1, "score"), (1, "train"), (2, "train"), (1, "evaluate")])
def test_sigterm_exits_with_143_and_resume_is_exact(tmp_path, reference_adapter, round, stage):
    config = make_tiny_config(tmp_path)
    display = RecordingDisplay(lambda at, name: terminate() if (at, name) == (round, stage) else None)
    with pytest.raises(Interrupted) as stopped:
        run_to_end(config, display=display)
    assert stopped.value.exit_code == 143
    if stage == "train":
        assert f"round-{round - 1:04d}-step-00001" in list_checkpoint_names(config.folder)
    if stage == "sample":
        assert not SampleStore(config.folder).read_samples(round)  # nothing more was begun
    assert read_exported_adapter(run_to_end(config, resume=True).folder) == reference_adapter
    assert signal.getsignal(signal.SIGTERM) == signal.SIG_DFL


@pytest.mark.integration
def test_round_resumed_in_training_reports_all_its_work(tmp_path):
    config = make_tiny_config(tmp_path / "interrupted")
    display = RecordingDisplay(lambda at, name: terminate() if (at, name) == (1, "train") else None)
    with pytest.raises(Interrupted):
        run_to_end(config, display=display)
    resumed = run_to_end(config, resume=True)
    uninterrupted = run_to_end(make_tiny_config(tmp_path / "uninterrupted"))
    found, expected = (
        {cost.stage: (cost.passes, cost.scorings) for cost in result.reports[1].costs}
        for result in (resumed, uninterrupted)
    )
    assert expected["sample"][0] > 0
    assert found == expected


@pytest.mark.integration
def test_sigterm_in_last_step_keeps_all_steps(tmp_path, reference_adapter):
    class Last(RecordingDisplay):
        def advance(self, count=1, metrics=None):
            self.steps = getattr(self, "steps", 0) + (metrics is not None)
            if metrics is not None and self.steps == 3:
                terminate()

    config = make_tiny_config(tmp_path)
    with pytest.raises(Interrupted):
        run_to_end(config, display=Last())
    assert list_checkpoint_names(config.folder) == ["round-0000-step-00000", "round-0000-step-00003"]
    result = run_to_end(config, resume=True)
    assert read_exported_adapter(result.folder) == reference_adapter and result.reports[1].training["steps"] == 3


@pytest.mark.integration
def test_hung_reward_is_abandoned_after_grace_period(tmp_path, reference_adapter, monkeypatch):
    monkeypatch.setattr(interrupts, "GRACE_S", 0.05)

    def hang(images, prompts):
        if len(images) == 1:  # the trial step, before which there is no run to resume
            return redness(images, prompts)
        terminate()
        while True:
            pass

    config = make_tiny_config(tmp_path)
    with pytest.raises(Interrupted):
        run_to_end(config, reward=hang)
    monkeypatch.undo()
    assert read_exported_adapter(run_to_end(config, resume=True).folder) == reference_adapter


def test_sigint_exits_with_130_and_prints_resume_folder(tmp_path):
    display = RecordingDisplay(lambda round, stage: os.kill(os.getpid(), signal.SIGINT))
    config = make_tiny_config(tmp_path)
    with pytest.raises(Interrupted) as stopped:
        run_to_end(config, display=display)
    assert stopped.value.exit_code == 130 and f"`raftdiff resume {config.folder}`" in str(stopped.value)


@pytest.mark.integration
@pytest.mark.parametrize("corrupt", ["flip", "remove"])
def test_resume_falls_back_from_corrupt_checkpoint(tmp_path, two_rounds, reference_adapter, corrupt):
    config = copy_run(two_rounds, tmp_path)
    newest = config.folder / "checkpoints" / "round-0002-step-00000"
    flip_bit(newest / "adapter.safetensors") if corrupt == "flip" else (newest / "adapter.safetensors").unlink()
    display = RecordingDisplay()
    assert read_exported_adapter(run_to_end(config, resume=True, display=display).folder) == reference_adapter
    assert f"{newest} is skipped: adapter.safetensors" in display.text
    assert "resumed after round 1 from" in display.text


def test_resume_without_checkpoint_does_not_restart_silently(tmp_path, two_rounds):
    config = copy_run(two_rounds, tmp_path)
    for manifest in config.folder.glob("checkpoints/*/manifest.json"):
        manifest.write_bytes(b"{}")
    with pytest.raises(ResumeError, match="no checkpoint can be read"):
        run_to_end(config, resume=True)
    shutil.rmtree(config.folder / "checkpoints")
    with pytest.raises(ResumeError, match="no checkpoint can be read"):
        run_to_end(config, resume=True)
    assert len(read_metrics(config.folder / "metrics.jsonl")) == 3  # and nothing is touched


@pytest.mark.integration
def test_checkpoint_fallback_discards_later_outputs(tmp_path, one_round, two_rounds):
    config = copy_run(two_rounds, tmp_path / "back", rounds=3)
    run_to_end(config, resume=True)
    for later in ("round-0003-step-00000", "round-0002-step-00000"):
        (config.folder / "checkpoints" / later / "manifest.json").unlink()
    changed = {"training": config.training.model_copy(update={"learning_rate": 0.5})}
    resumed = run_to_end(config.model_copy(update=changed), resume=True)
    straight = run_to_end(copy_run(one_round, tmp_path / "straight", rounds=3, **changed), resume=True)
    assert read_exported_adapter(resumed.folder) == read_exported_adapter(straight.folder)
    assert resumed.reports[3].evaluations == straight.reports[3].evaluations


@pytest.mark.integration
def test_resume_rejects_identity_changes_and_logs_others(tmp_path, one_round, reference_adapter):
    copy_run(one_round, tmp_path)
    with pytest.raises(ResumeError, match=re.escape("seed: 0 -> 7")):
        run_to_end(make_tiny_config(tmp_path, seed=7), resume=True)
    with pytest.raises(ResumeError, match=re.escape("evaluation.seeds_per_prompt: 1 -> 2")):
        run_to_end(make_tiny_config(tmp_path, evaluation={"seeds_per_prompt": 2}), resume=True)
    display = RecordingDisplay()
    changed = make_tiny_config(tmp_path, rounds=2, max_failed=0.5, model={"device": "cpu"})
    assert read_exported_adapter(run_to_end(changed, resume=True, display=display).folder) == reference_adapter
    assert {"resuming with rounds: 1 -> 2", "resuming with max_failed: 0.25 -> 0.5"} <= set(display.messages)


@pytest.mark.integration
def test_resume_flag_must_match_folder_state(tmp_path, one_round):
    with pytest.raises(ResumeError, match="no run to resume"):
        run_to_end(make_tiny_config(tmp_path), resume=True)
    config = copy_run(one_round, tmp_path / "copy")
    with pytest.raises(ResumeError, match=f"raftdiff resume {config.folder}"):
        run_to_end(config)


@pytest.mark.integration
def test_locked_run_folder_error_names_owner(tmp_path):
    config = make_tiny_config(tmp_path, rounds=1)

    def second(round: int, stage: str) -> None:
        if (round, stage) == (1, "sample"):
            exc_info.append(run_forked(assert_run_rejected))

    def assert_run_rejected() -> None:
        with pytest.raises(RunLockedError, match=f"in use by process {os.getppid()} on "):
            run_to_end(config, resume=True)

    exc_info: list[int] = []
    run_to_end(config, display=RecordingDisplay(second))
    assert exc_info == [0]


@pytest.mark.integration
def test_early_stopping_evaluates_last_round(tmp_path):
    planned = make_tiny_config(tmp_path / "planned", evaluation={"every": 3}, rounds=3)
    short = run_to_end(make_tiny_config(tmp_path / "short", evaluation={"every": 3}, rounds=1))
    with pytest.raises(Interrupted):
        run_to_end(planned, display=RecordingDisplay(lambda round, stage: terminate() if round == 2 else None))
    assert [bool(report.evaluations) for report in read_metrics(planned.folder / "metrics.jsonl")] == [True, False]
    resumed = run_to_end(planned.model_copy(update={"rounds": 1}), resume=True)
    assert resumed.aligned == short.aligned and read_exported_adapter(resumed.folder) == read_exported_adapter(
        short.folder
    )
    assert read_finished_reports(resumed.folder)[1].evaluations == short.reports[1].evaluations
    longer = run_to_end(planned, resume=True)  # and it can still be continued
    assert [bool(report.evaluations) for report in longer.reports] == [True, True, False, True]


@pytest.mark.integration
def test_resume_rejects_other_base_model(tmp_path, one_round):
    copy_run(one_round, tmp_path)
    with pytest.raises(
        ResumeError, match=re.escape("another base model or adapter.init_from (three-0.0, here three-0.5)")
    ):
        run_to_end(make_tiny_config(tmp_path), resume=True, policy=ThreeWeights(base=0.5))


@pytest.mark.integration
def test_lora_of_another_base_does_not_load(reference_pipeline_run):
    other = DiffusionPolicy(make_tiny_pipeline(), guidance_scale=1.0)  # of rank 16
    saved = checkpoint.CheckpointManager(reference_pipeline_run.folder / "checkpoints").load(2)
    with pytest.raises(WeightsError, match="does not fit this model"):
        other.load_adapter(saved.tensors("adapter"))


@pytest.mark.integration
@pytest.mark.parametrize("write", [1, 14, 27])
def test_full_disk_error_allows_resume(tmp_path, reference_adapter, monkeypatch, write):
    config = make_tiny_config(tmp_path, training={"save_every_steps": 2})
    writes = count(1)
    fsync = os.fsync

    def full(descriptor: int) -> None:
        if next(writes) >= write * 2:
            raise OSError(errno.ENOSPC, "No space left on device")
        fsync(descriptor)

    monkeypatch.setattr(os, "fsync", full)
    with pytest.raises(StorageError, match=f"{tmp_path}.*No space left on device"):
        run_to_end(config)
    monkeypatch.undo()
    assert not list(config.folder.rglob("*.tmp"))
    assert (
        read_exported_adapter(run_to_end(config, resume=(config.folder / "config.yaml").exists()).folder)
        == reference_adapter
    )


# ------------------------------------------------------------------------------------------------ failures counted


@pytest.mark.integration
def test_scored_failed_and_skipped_sum_to_requested(tmp_path):
    """One black image of each 4 prompts, and a scorer that raises on one prompt and gives NaN for another."""

    def unsure(images, prompts):
        if any("yellow" in prompt for prompt in prompts):
            raise ValueError("no yellow")
        return [math.nan if "green" in p else value for p, value in zip(prompts, redness(images, prompts), strict=True)]

    config = make_tiny_config(tmp_path, max_failed=0.7)
    result = run_to_end(config, reward=unsure, policy=ThreeWeights(invalid=["a blue square"]))
    for report in result.reports[1:]:
        assert (report.requested, report.scored, report.failed, report.skipped, report.selected) == (8, 2, 4, 2, 1)
    assert result.base[0].failed == 3


@pytest.mark.integration
def test_tolerated_reward_failures_are_not_retried(tmp_path):
    asked: list[str] = []

    def unsure(images, prompts):
        asked.extend(prompts)
        return [math.nan if "green" in p else 1.0 for p in prompts]

    config = make_tiny_config(tmp_path, rounds=1)
    display = RecordingDisplay(lambda round, stage: terminate() if (round, stage) == (1, "train") else None)
    with pytest.raises(Interrupted):
        run_to_end(config, reward=unsure, display=display)
    asked.clear()
    report = run_to_end(config, reward=unsure, resume=True).reports[1]
    assert len(asked) == 3 + 1 + 4  # the base model's scores are checked, then come the trial and a new evaluation
    assert (report.scored, report.failed) == (6, 2)


@pytest.mark.integration
def test_max_failed_stops_run_and_allows_resume(tmp_path, reference_adapter):
    calls = count()

    def breaks_after_the_base(images, prompts):
        return redness(images, prompts) if next(calls) < 2 else [math.nan] * len(images)  # the trial comes first

    for name in ("higher", "mended"):
        calls = count()
        config = make_tiny_config(tmp_path / name)
        with pytest.raises(ScoringError, match="'redness' failed on 8 of 8 samples.*0.25.*max_failed"):
            run_to_end(config, reward=breaks_after_the_base)
        if name == "mended":
            assert read_exported_adapter(run_to_end(config, resume=True).folder) == reference_adapter
        else:
            higher = make_tiny_config(tmp_path / name, max_failed=1.0)
            reports = run_to_end(higher, reward=breaks_after_the_base, resume=True).reports
            assert [report.failed for report in reports[1:]] == [8, 8]


@pytest.mark.integration
def test_two_empty_rounds_stop_run_and_resume_adds_none(tmp_path):
    config = make_tiny_config(tmp_path, rounds=5, algorithm={"options": {"min_reward": 1e9}})
    display = RecordingDisplay()
    result = run_to_end(config, display=display)
    assert [report.selected for report in result.reports] == [0, 0, 0]
    assert display.messages == ["stopped after round 2: 2 rounds in a row selected nothing to train on"]
    assert len(run_to_end(config, resume=True).reports) == 3


# ------------------------------------------------------------------------------------------------ selection and data


def make_user_examples(texts: int) -> list[Example]:
    samples = [
        Sample(id=f"data-{i}", prompt=Prompt(text=f"own {i}"), seed=0, latents=torch.full((3, 2, 2), 5.0))
        for i in range(texts)
    ]
    return [Example(sample=sample) for sample in samples]


class RecordingRaft(Raft):
    """RAFT that keeps which samples it trained on."""

    def loss(self, policy, batch):
        seen.update(s.id.split("-")[0] for s in batch.samples)
        return super().loss(policy, batch)


seen: Counter[str] = Counter()


@pytest.mark.integration
def test_replay_and_user_data_fractions(tmp_path):
    seen.clear()
    config = make_tiny_config(
        tmp_path,
        training={"steps": None, "epochs": 1},
        algorithm={"replay": 0.25},
        data={"path": "unused", "mix_ratio": 0.5},
    )
    result = run_to_end(config, algorithm=RecordingRaft(**RAFT_OPTIONS), data=make_user_examples(3))
    assert [report.selected for report in result.reports] == [0, 8, 16]
    # Round 1: 4 of its own and as many images; round 2: 4 of its own, 4 of round 1, 8 images.
    trial = Counter({"0001": 1, "data": 1})
    assert seen == trial + Counter({"0001": 4 + 4, "0002": 4, "data": 4 + 8})


@pytest.mark.integration
def test_teacher_samples_and_student_trains(tmp_path):
    teacher, student = ThreeWeights(base=0.0), ThreeWeights(base=0.0)
    with torch.no_grad():
        teacher.color.copy_(torch.tensor([3.0, 0.0, -3.0]))
    result = run_to_end(make_tiny_config(tmp_path, rounds=1, training={"steps": 40}), teacher=teacher, policy=student)
    assert teacher.color.tolist() == [3.0, 0.0, -3.0]
    red, _, blue = student.color.tolist()
    assert red > 1 and blue < -1  # what it saw was the teacher's
    assert {cost.stage: cost.passes for cost in result.reports[1].costs}["sample"] == 8


@pytest.mark.integration
def test_kl_regularized_ranking_measures_log_ratio(tmp_path):
    config = make_tiny_config(tmp_path, algorithm={"options": {"kl_weight": 0.1}})
    _, first, second = run_to_end(config).reports
    assert first.rewards["log_ratio"] == 0.0  # the model is its own reference yet
    assert second.rewards["log_ratio"] != 0.0
    costs = {cost.stage: cost.passes for cost in second.costs}
    assert costs["log-ratio"] == 2 * 8


class BestThenWorst(Raft):
    """Selects the best in the first two rounds and the worst from then on."""

    def select(self, groups, *, round, seed, phase):
        if round <= 2:
            return super().select(groups, round=round, seed=seed, phase=phase)
        return [Example(sample=min(g.scored, key=lambda s: s.reward).sample) for g in groups]


@pytest.mark.integration
def test_export_uses_best_round(tmp_path):
    config = make_tiny_config(
        tmp_path, rounds=7, training={"steps": 12, "save_every_steps": 5}, sampling={"samples_per_prompt": 4}
    )
    policy = ThreeWeights()
    result = run_to_end(config, algorithm=BestThenWorst(**RAFT_OPTIONS), policy=policy)
    rewards = [report.evaluations[0].metrics["reward"].mean for report in result.reports]
    assert result.verdict.round == 2 == max(range(8), key=rewards.__getitem__) and rewards[7] < rewards[2]
    best = checkpoint.CheckpointManager(config.folder / "checkpoints").load(2).tensors("adapter")
    assert torch.equal(policy.color, best["color"])  # it is on the policy as well
    assert checkpoint.read_meta(result.lora_path)["round"] == 2
    [aligned], [of_round] = result.aligned, result.reports[2].evaluations
    assert dataclasses.replace(aligned, gains=of_round.gains) == of_round
    assert aligned.gains["reward"].mean == of_round.gains["reward"].mean
    widths = [gain.high - gain.low for gain in (aligned.gains["reward"], of_round.gains["reward"])]
    assert widths[0] > widths[1]  # it is the best of seven
    again = run_to_end(config, algorithm=BestThenWorst(**RAFT_OPTIONS), resume=True)
    assert read_exported_adapter(again.folder) == read_exported_adapter(result.folder)


def test_export_uses_ema_weights(tmp_path):
    result = run_to_end(make_tiny_config(tmp_path, rounds=1, training={"ema_decay": 0.9}))
    saved = checkpoint.CheckpointManager(result.folder / "checkpoints").load(1)
    policy = ThreeWeights()
    policy.load_adapter(saved.tensors("ema"))
    policy.export(tmp_path)
    assert read_exported_adapter(result.folder) == (tmp_path / ADAPTER_FILE).read_bytes()
    assert not torch.equal(saved.tensors("ema")["color"], saved.tensors("adapter")["color"])


@pytest.mark.integration
def test_sparse_evaluation_includes_base_and_last_round(tmp_path):
    result = run_to_end(make_tiny_config(tmp_path, rounds=3, evaluation={"every": 2}), held_out_rewards=[JpegReward()])
    assert [bool(report.evaluations) for report in result.reports] == [True, False, True, True]
    assert set(result.aligned[0].gains) >= {"reward", "redness", "jpeg-compressibility"}


def test_evaluate_with_new_seeds_leaves_run_unchanged(two_rounds):
    config = two_rounds
    before = {path: path.read_bytes() for path in config.folder.rglob("*") if path.is_file()}
    run = make_three_weights_run(config)
    run.policy.load_adapter(CheckpointManager(config.paths.checkpoints).load(2).tensors("adapter"))
    result = evaluate(run.policy, run.rewards, run.held_out, config, seeds_per_prompt=3)
    (base,), (aligned,) = result.base, result.aligned
    assert len(base.per_sample["redness"]) == len(aligned.per_sample["redness"]) == 12
    assert aligned.metrics["redness"].mean != base.metrics["redness"].mean
    assert {path: path.read_bytes() for path in config.folder.rglob("*") if path.is_file()} == before


def test_run_is_frozen():
    with pytest.raises(dataclasses.FrozenInstanceError):
        Run.__setattr__(object.__new__(Run), "config", None)


# ----------------------------------------------------------------------------------------- corruption and tampering


@pytest.mark.integration
def test_corrupt_metrics_are_restored_without_changing_export(tmp_path, two_rounds, reference_adapter):
    config = copy_run(two_rounds, tmp_path)
    metrics = config.folder / "metrics.jsonl"
    written = metrics.read_bytes()
    lines = written.splitlines(keepends=True)
    swapped = written.replace(b'"mean":', b'"mean":-', 1)
    for corrupted in (swapped, b"".join(lines[:2]), None):
        metrics.unlink(missing_ok=True)
        if corrupted is not None:
            metrics.write_bytes(corrupted)
        with pytest.raises(DataError, match=f"raftdiff resume {config.folder}|was stopped before"):
            read_finished_reports(config.folder)
        display = RecordingDisplay()
        assert read_exported_adapter(run_to_end(config, resume=True, display=display).folder) == reference_adapter
        assert metrics.read_bytes() == written
        assert "metrics.jsonl was changed or truncated; it is restored from the newest checkpoint" in display.text


def find_first_file(folder: Path, pattern: str) -> Path:
    return min(folder.glob(pattern))


@pytest.fixture(scope="module")
def before_replay(tmp_path_factory):
    """A finished run of one round, whose next round trains on samples of the first too."""
    config = make_tiny_config(tmp_path_factory.mktemp("replay"), rounds=1, algorithm={"replay": 0.5})
    run_to_end(config)
    return config


@pytest.mark.parametrize("how", ["flip", "remove"])
@pytest.mark.parametrize("pattern", ["samples/round-0001/*.arrow", "selections/round-0001.parquet"])
def test_corrupt_replay_samples_are_rejected(tmp_path, before_replay, how, pattern):
    config = copy_run(before_replay, tmp_path, rounds=2)
    file = find_first_file(config.folder, pattern)
    flip_bit(file) if how == "flip" else file.unlink()
    with pytest.raises(DataError, match="corrupt or missing.* restore it from a backup, or start a new run"):
        run_to_end(config, resume=True)


@pytest.mark.integration
@pytest.mark.parametrize("round", [1, 2])
def test_resume_restarts_round_with_corrupt_samples(tmp_path, reference_adapter, round):
    config = make_tiny_config(tmp_path, training={"save_every_steps": 1})
    display = RecordingDisplay(lambda at, name: None)
    steps = count()

    class Stopping(RecordingDisplay):
        def advance(self, count=1, metrics=None):
            if metrics and next(steps) == 3 * (round - 1) + 1:
                terminate()

    with pytest.raises(Interrupted):
        run_to_end(config, display=Stopping())
    assert list_checkpoint_names(config.folder)[-1] == f"round-{round - 1:04d}-step-00002"
    find_first_file(config.folder, f"samples/round-000{round}/*.arrow").unlink()
    assert read_exported_adapter(run_to_end(config, resume=True, display=display).folder) == reference_adapter
    assert f"round {round} starts again: some of its samples" in display.text


@pytest.mark.integration
def test_log_ratios_use_weights_from_round_start(tmp_path):
    settings = {
        "algorithm": {"options": {"kl_weight": 30.0}},
        "training": {"save_every_steps": 1, "learning_rate": 1.0},
    }
    straight = read_exported_adapter(run_to_end(make_tiny_config(tmp_path / "straight", **settings)).folder)
    steps = count()

    class Stopping(RecordingDisplay):
        def advance(self, count=1, metrics=None):
            if metrics and next(steps) == 4:
                terminate()

    config = make_tiny_config(tmp_path / "stopped", **settings)
    with pytest.raises(Interrupted):
        run_to_end(config, display=Stopping())
    assert read_exported_adapter(run_to_end(config, resume=True).folder) == straight


@pytest.mark.integration
@pytest.mark.parametrize("how", ["flip", "remove"])
def test_corrupt_base_image_is_regenerated(tmp_path, one_round, reference_adapter, how):
    config = copy_run(one_round, tmp_path)
    file = find_first_file(config.folder, "evaluation/*/samples/round-0000/*.arrow")
    before = file.read_bytes()
    file.write_bytes(before[:-9] + b"123456789") if how == "flip" else file.unlink()
    assert (
        read_exported_adapter(run_to_end(config.model_copy(update={"rounds": 2}), resume=True).folder)
        == reference_adapter
    )
    assert file.read_bytes() == before


@pytest.mark.parametrize(
    ("pattern", "lost"),
    [
        ("samples/round-0002/*.arrow", "round 2: the store has only 4 of 8 scored samples"),
        ("scores/round-0002/*.parquet", "round 2: the store has only 0 of 8 scored samples, redness"),
        ("evaluation/*/samples/round-0000/*.arrow", "evaluation of round 0: the store has only 0 of 4 samples"),
    ],
)
def test_report_lists_missing_data(tmp_path, two_rounds, pattern, lost):
    config = copy_run(two_rounds, tmp_path)
    find_first_file(config.folder, pattern).unlink()
    [note] = rewrite_report(config.folder).notes
    assert lost.split(",")[0] in note
    assert "the report shows the others" in note


@pytest.mark.integration
@pytest.mark.parametrize("part", ["samples", "metrics.jsonl", "lora", "evaluation/guidance-1"])
def test_symlink_in_run_folder_is_not_written_through(tmp_path, one_round, part):
    config = copy_run(one_round, tmp_path)
    elsewhere = tmp_path / "elsewhere"
    (config.folder / part).rename(elsewhere)
    (config.folder / part).symlink_to(elsewhere)
    before = {path: path.stat().st_mtime_ns for path in (elsewhere, *elsewhere.rglob("*"))}
    with pytest.raises(StorageError, match=f"{part} is a symbolic link"):
        run_to_end(config.model_copy(update={"rounds": 2}), resume=True)
    assert {path: path.stat().st_mtime_ns for path in (elsewhere, *elsewhere.rglob("*"))} == before


@pytest.mark.integration
def test_removed_lock_stops_run_before_publishing(tmp_path, reference_adapter):
    config = make_tiny_config(tmp_path)

    def remove(round: int, stage: str) -> None:
        if (round, stage) == (2, "sample"):
            (config.folder / "lock").unlink()

    with pytest.raises(RunLockedError, match=f"run `raftdiff resume {config.folder}`"):
        run_to_end(config, display=RecordingDisplay(remove))
    assert list_checkpoint_names(config.folder)[-1] == "round-0001-step-00000"
    assert read_exported_adapter(run_to_end(config, resume=True).folder) == reference_adapter


@pytest.mark.integration
def test_interrupted_align_prints_resume_call(tmp_path):
    def stopping(images: Sequence[object], prompts: Sequence[str]) -> list[float]:
        terminate()
        return [0.0] * len(images)

    settings = {"output": str(tmp_path), "evaluation": {"seeds_per_prompt": 2}, "tracker": "none"}
    with pytest.raises(Interrupted, match=re.escape("; continue with `align(..., name='align', resume=True)`")):
        align(make_tiny_pipeline(), PROMPTS[:1], reward=stopping, progress=False, **settings)


def test_interrupted_run_prints_resume_folder(tmp_path):
    config = make_tiny_config(tmp_path)
    with pytest.raises(Interrupted, match=f"stopped by SIGTERM; continue with `raftdiff resume {config.folder}`"):
        run_to_end(config, display=RecordingDisplay(lambda round, stage: terminate()))


@pytest.mark.integration
def test_corrupt_run_folder_resumes_exactly_or_is_rejected(tmp_path, before_replay):
    rng = random.Random(0)
    straight = read_exported_adapter(
        run_to_end(copy_run(before_replay, tmp_path / "straight", rounds=2), resume=True).folder
    )
    outcomes = Counter()
    for i, how in enumerate(CORRUPTIONS * 2):
        config = copy_run(before_replay, tmp_path / str(i), rounds=2)
        files = sorted(path for path in config.folder.rglob("*") if path.is_file())
        corrupt_file(rng, rng.choice(files), files, how)
        for act in (
            lambda c=config: rewrite_report(c.folder),
            lambda c=config: outcomes.update({read_exported_adapter(run_to_end(c, resume=True).folder) == straight: 1}),
        ):
            try:
                act()
            except RaftdiffError as error:
                assert "\n" not in str(error)
                outcomes["rejected"] += 1
    assert outcomes[False] == 0
    assert outcomes[True] > 2 and outcomes["rejected"] > 2  # so that both were tried


@pytest.mark.integration
def test_align_accepts_reward_weight_mapping(tmp_path):
    rewards = {"jpeg": 0.5, redness: 1.0, (lambda images, prompts: [1.0] * len(images)): 0.0}
    result = align(
        make_tiny_pipeline(),
        PROMPTS[:2],
        rewards,
        held_out_rewards=[lambda images, prompts: [[2.0] for _ in images]],
        rounds=1,
        output=str(tmp_path),
        tracker="none",
        adapter={"rank": 2},
        sampling={"samples_per_prompt": 2, "num_inference_steps": 2, "guidance_scale": 1.0},
        training={"steps": 1},
    )
    config = load_config(result.folder / "config.yaml")
    assert [(r.name, r.weight) for r in config.rewards] == [("jpeg", 0.5), ("redness", 1.0), ("lambda", 0.0)]
    means = result.base[0].metrics
    assert (means["lambda"].mean, means["lambda-2"].mean) == (1.0, 2.0)


# ------------------------------------------------------------------------------------------------ notebooks


@pytest.mark.integration
def test_align_creates_unique_folders_and_can_overwrite_named_one(tmp_path):
    def call(**arguments):
        settings = {
            "adapter": {"rank": 2},
            "sampling": {"samples_per_prompt": 2, "num_inference_steps": 2, "guidance_scale": 1.0},
            "training": {"steps": 1},
            "evaluation": {"seeds_per_prompt": 2},
            "tracker": "none",
        }
        return align(make_tiny_pipeline(), PROMPTS, redness, rounds=1, output=str(tmp_path), **settings, **arguments)

    assert [call().folder.name for _ in range(2)] == ["align", "align-2"]
    first = tmp_path / "align"
    with pytest.raises(ResumeError, match="overwrite=True"):
        call(name="align")
    (first / "samples" / "stale").write_bytes(b"")
    assert call(name="align", overwrite=True, seed=1).folder == first
    assert not (first / "samples" / "stale").exists() and len(read_metrics(first / "metrics.jsonl")) == 2
    with RunLock(first), pytest.raises(RunLockedError):
        call(name="align", overwrite=True)
    assert (first / "lora").exists()
    assert sorted(path.name for path in tmp_path.iterdir()) == [".cache", "align", "align-2"]
    for arguments in ({"resume": True}, {"overwrite": True}, {"resume": True, "overwrite": True, "name": "align"}):
        with pytest.raises(ConfigError, match=r"align\(\): "):
            call(**arguments)
