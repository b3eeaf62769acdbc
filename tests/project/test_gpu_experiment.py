"""`make gpu-check EXPERIMENT=1` compares step sizes, resumes, and keeps its results beside a failure."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from pathlib import Path
from zipfile import ZipFile

import pytest

import raftdiff
from benchmarks import gpu_experiment
from raftdiff.assembly.resolve import resolve
from raftdiff.config.loading import load_preset
from raftdiff.core.errors import TrainingError
from raftdiff.runtime.processes.interrupts import Interrupted
from support.gpu import needs_gpu, needs_simulation
from tools.simulated_gpu.dry_run.runner import T4
from tools.simulated_gpu.environment import build_environment


def read_summary(archive):
    with ZipFile(archive) as files:
        return json.loads(files.read("summary.json"))


@needs_gpu
@needs_simulation
@pytest.mark.slow
def test_experiment_runs_on_simulated_t4(tmp_path):
    command = [sys.executable, "-m", "benchmarks.gpu_experiment", "--tiny"]
    subprocess.run(command, env=build_environment(T4), cwd=tmp_path, check=True)

    summary = read_summary(tmp_path / "gpu-experiment.zip")
    assert summary["finished"]
    assert summary["machine"]["gpu_is_simulated"]
    assert [run["dtype"] for run in summary["runs"].values()] == ["fp16"] * 4


def test_experiment_varies_only_step_size_and_selection(tmp_path):
    default_drift = resolve(load_preset("sd15-aesthetic")).training.target_drift
    runs = {method: resolve(config) for method, config in gpu_experiment.configure_experiment(tmp_path).runs()}
    assert [config.training.target_drift / default_drift for config in runs.values()] == pytest.approx([1, 0.25, 4, 1])
    options = runs["default-steps"].algorithm.options
    assert runs["random-selection"].algorithm.options == options | {"selection": "random"}


@pytest.mark.slow
def test_experiment_takes_about_an_hour_of_rtx_4090(tmp_path):
    runs = gpu_experiment.configure_experiment(tmp_path).runs()
    plan = raftdiff.plan_run(runs[0][1], gpu="RTX 4090")
    assert 45 < len(runs) * plan.total_seconds / 60 < 70


@pytest.mark.slow
def test_experiment_resumes_and_keeps_results_beside_failure(tmp_path, monkeypatch):
    config = gpu_experiment.configure_experiment(tmp_path, tiny=True)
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
        gpu_experiment.run_experiment(config, {}, archive)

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
