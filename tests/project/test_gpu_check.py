"""`make gpu-check` writes one file, also when a check fails, and never calls a simulated figure measured."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import time
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock
from zipfile import ZipFile

import pytest

import raftdiff
from benchmarks import gpu_check, gpu_learning
from raftdiff.assembly.resolve import resolve
from raftdiff.config.loading import load_preset
from raftdiff.core.errors import TrainingError
from raftdiff.planning.gpus import find_gpu
from raftdiff.runtime.processes.interrupts import Interrupted
from support.gpu import needs_gpu, needs_simulation
from support.timeouts import HANG_TIMEOUT_S
from tools.simulated_gpu.dry_run.runner import T4
from tools.simulated_gpu.environment import build_environment

needs_fork = pytest.mark.skipif(gpu_check.HAS_GPU, reason="processes are forked, which a GPU does not survive")


def read_summary(archive):
    with ZipFile(archive) as files:
        return json.loads(files.read("summary.json"))


@needs_fork
@pytest.mark.slow
def test_tiny_models_are_compared_with_plain_code(tmp_path):
    file = tmp_path / "figures.json"
    options = ["--tiny", "--models", "sdxl", "llama8b", "--cases", "--json", str(file)]
    # A fork of this process would inherit the state of torch's threads from earlier tests.
    subprocess.run([sys.executable, "-m", "benchmarks.gpu_check", *options], cwd=gpu_check.ROOT, check=True)
    figures = json.loads(file.read_text())["results"]
    assert [(one["model"], one["stage"], one["batch_size"]) for one in figures] == [
        ("sdxl", "sampling", 4),
        ("sdxl", "training", 2),
        ("llama8b", "sampling", 4),
        ("llama8b", "training", 2),
    ]
    assert all(one["measured"][key] > 0 for one in figures for key in ("seconds", "plain_seconds", "utilization"))


@needs_gpu
@needs_simulation
def test_simulated_t4_reports_nothing_as_measured(tmp_path):
    command = [sys.executable, "-m", "benchmarks.gpu_check", "--tiny", "--models=sd15", "--cases"]
    subprocess.run(command, env=build_environment(T4), cwd=tmp_path, check=True)

    report = json.loads((tmp_path / "gpu-check.json").read_text())
    assert report["failures"] == {}
    assert report["machine"]["gpu_is_simulated"]
    assert report["machine"]["dtype"] == "fp16"
    assert [result["measured"] for result in report["results"]] == [{}, {}]
    assert all(result["simulated"]["peak_gb"] > 0 for result in report["results"])


@needs_gpu
@needs_simulation
@pytest.mark.slow
def test_short_case_runs_in_dtype_of_simulated_t4(tmp_path):
    command = [sys.executable, "-m", "benchmarks.gpu_check", "--tiny", "--models", "--cases=unet"]
    subprocess.run(command, env=build_environment(T4), cwd=tmp_path, check=True)

    report = json.loads((tmp_path / "gpu-check.json").read_text())
    assert report["learning"]["unet"]["dtype"] == "fp16"
    assert {check["outcome"] for check in report["learning"]["unet"]["checks"]} == {"passed"}


@needs_gpu
@needs_simulation
@pytest.mark.slow
def test_experiment_runs_on_simulated_t4(tmp_path):
    command = [sys.executable, "-m", "benchmarks.gpu_check", "--tiny", "--experiment"]
    subprocess.run(command, env=build_environment(T4), cwd=tmp_path, check=True)

    summary = read_summary(tmp_path / "gpu-experiment.zip")
    assert summary["finished"]
    assert summary["machine"]["gpu_is_simulated"]
    assert [run["dtype"] for run in summary["runs"].values()] == ["fp16"] * 4


@pytest.mark.slow
def test_measurement_stands_beside_simulated_and_computed_figures(monkeypatch):
    policy = gpu_check.tiny_policy("sd15")
    monkeypatch.setattr(gpu_check, "make_policy", lambda *_: policy)
    monkeypatch.setattr(gpu_check, "DTYPE", "fp16")
    monkeypatch.setitem(gpu_check.WORKLOADS, "sd15", replace(gpu_check.WORKLOADS["sd15"], dtype="fp16"))
    monkeypatch.setattr(gpu_check, "measure_matmul_rate", lambda _: 1e12)
    monkeypatch.setattr(gpu_check, "detect_local_gpu", lambda _: find_gpu("T4"))

    sampling, _ = gpu_check.compare("sd15", tiny=False)

    assert sampling.measured["seconds"] > 0
    assert sampling.simulated == json.loads(gpu_check.SIMULATED_PEAKS.read_text())["fp16"]["sd15"]["sampling"]
    # Four images, each with four passes of 0.07 s (published) and a decoding: 2.5 TFLOP at 28% of 8.1 TFLOPS.
    assert sampling.computed["seconds"] == pytest.approx(4 * (4 * 0.07 + 2.5 / (0.28 * 8.1)), rel=0.15)


@needs_fork
def test_failure_is_saved_without_paths(tmp_path, monkeypatch):
    file = tmp_path / "report.json"
    monkeypatch.setattr(sys, "argv", ["gpu_check", "--tiny", "--models=sd15", "--cases", f"--json={file}"])
    monkeypatch.setattr(gpu_check, "compare", lambda *_: (tmp_path / "missing").read_text())

    gpu_check.main()

    assert json.loads(file.read_text())["failures"] == {"sd15": "FileNotFoundError"}
    assert "/" not in file.read_text()


def test_interrupted_check_leaves_unfinished_report(tmp_path, monkeypatch):
    file = tmp_path / "report.json"
    monkeypatch.setattr(sys, "argv", ["gpu_check", "--tiny", "--cases", f"--json={file}"])
    monkeypatch.setattr(gpu_check, "measure_in_subprocess", Mock(side_effect=KeyboardInterrupt))

    with pytest.raises(KeyboardInterrupt):
        gpu_check.main()

    assert json.loads(file.read_text())["finished"] is False


@pytest.mark.integration
@needs_fork
@pytest.mark.parametrize(
    ("end", "timeout_s", "reason"),
    [
        (lambda: os._exit(3), HANG_TIMEOUT_S, "its process ended with code 3"),
        (lambda: time.sleep(60), 5, "not finished after 5 s"),
        (lambda: [][0], HANG_TIMEOUT_S, "IndexError: list index out of range"),
    ],
)
def test_failing_model_keeps_measurements(monkeypatch, end, timeout_s, reason):
    def compare(model, tiny):
        yield "sampling"
        end()

    monkeypatch.setattr(gpu_check, "compare", compare)
    assert list(gpu_check.measure_in_subprocess("sd15", True, timeout_s)) == ["sampling", reason]


@pytest.mark.slow
def test_unfinished_gpu_tests_are_counted(tmp_path, monkeypatch):
    (tmp_path / "test_late.py").write_text(
        "import pytest, time\n"
        "pytestmark = pytest.mark.gpu  # needs_gpu\n"
        "def test_right(): pass\n"
        "def test_wrong(): assert False\n"
        "def test_long(): time.sleep(60)\n"
    )
    monkeypatch.setattr(gpu_check, "TESTS", tmp_path)
    monkeypatch.setattr(gpu_check, "TESTS_S", 10)
    assert gpu_check.check_correctness() == {"passed": 1, "failed": ["test_wrong"], "ended": "not finished after 10 s"}


# -- learning ----------------------------------------------------------------------------------------------------------


@pytest.mark.integration
@pytest.mark.verifies
def test_short_case_reports_verdict_and_measurements_in_given_dtype():
    [summary] = gpu_learning.train_short_case("unet", "bf16", tiny=True)
    assert (summary["dtype"], summary["precision"]) == ("bf16", "bf16")
    assert summary["verdict"] != "healthy"  # two prompts prove nothing
    assert {"name": "the denoiser is deterministic", "outcome": "passed", "value": 0.0} in summary["checks"]
    json.dumps(summary, allow_nan=False)


@pytest.mark.parametrize(
    ("verdicts", "learns"),
    [(["healthy", "healthy"], True), (["healthy", "unimproved"], False), (["healthy"], None), (["broken"], False)],
)
def test_gpu_learns_only_if_every_case_is_healthy(verdicts, learns):
    summaries = {case: {"verdict": verdict} for case, verdict in zip("ab", verdicts, strict=False)}
    assert gpu_check.judge_learning(["a", "b"], summaries) is learns


def test_experiment_varies_only_step_size_and_selection(tmp_path):
    default_drift = resolve(load_preset("sd15-aesthetic")).training.target_drift
    runs = {method: resolve(config) for method, config in gpu_learning.configure_experiment(tmp_path).runs()}
    assert [config.training.target_drift / default_drift for config in runs.values()] == pytest.approx([1, 0.25, 4, 1])
    options = runs["default-steps"].algorithm.options
    assert runs["random-selection"].algorithm.options == options | {"selection": "random"}


@pytest.mark.slow
def test_experiment_takes_about_an_hour_of_rtx_4090(tmp_path):
    runs = gpu_learning.configure_experiment(tmp_path).runs()
    plan = raftdiff.plan_run(runs[0][1], gpu="RTX 4090")
    assert 45 < len(runs) * plan.total_seconds / 60 < 70


@pytest.mark.slow
def test_experiment_resumes_and_keeps_results_beside_failure(tmp_path, monkeypatch):
    config = gpu_learning.configure_experiment(tmp_path, tiny=True)
    archive = tmp_path / "experiment.zip"
    trained = []
    rename = os.replace

    def run(failures):
        def rename_or_fail(source, target):
            if Path(target).parent.name == "selections":  # the last file before a round trains
                name = Path(target).parents[1].name
                if error := failures.get(name):
                    raise error
                trained.append(name)
            rename(source, target)

        monkeypatch.setattr(os, "replace", rename_or_fail)
        gpu_learning.run_experiment(config, {}, archive)

    with pytest.raises(Interrupted):
        run({"half-steps-0": TrainingError(f"in {tmp_path}"), "random-selection-0": Interrupted(signal.SIGTERM)})
    summary = read_summary(archive)
    assert not summary["finished"]
    assert summary["failures"] == {"half-steps": "TrainingError"}
    assert list(summary["runs"]) == ["default-steps", "double-steps"]

    run({})
    summary = read_summary(archive)
    assert trained == ["default-steps-0", "double-steps-0", "half-steps-0", "random-selection-0"]
    assert summary["finished"]
    assert summary["runs"]["half-steps"]["last_reward_over_control"]["mean"] is not None
    with ZipFile(archive) as files:
        assert files.namelist() == ["summary.json", "compare.html", "results.json"]
