"""The conditions under which `make dry-run` fails, and the figures that it saves."""

from __future__ import annotations

import json
from dataclasses import replace

import pytest

from raftdiff.config.loading import load_preset
from raftdiff.planning.gpus import find_gpu
from tools.simulated_gpu.dry_run import __main__ as command
from tools.simulated_gpu.dry_run import results
from tools.simulated_gpu.dry_run.checks import find_problems, get_target_gpu
from tools.simulated_gpu.dry_run.hub import PIPELINES
from tools.simulated_gpu.dry_run.runner import Measurement, large_presets
from tools.simulated_gpu.dry_run.usage import Usage

GB = 10**9
TRAIN = Measurement(
    peaks={"sample": Usage(gpu=9 * GB, host=8.4 * GB), "train": Usage(gpu=11 * GB, host=5 * GB)},
    after_training=[Usage(gpu=6 * GB, host=5 * GB)] * 2,
    planned=Usage(gpu=11 * GB, host=8.4 * GB),
    num_out_of_memory=0,
)
EXPORT = Measurement(peaks={"load": Usage(gpu=8 * GB, host=GB)}, after_training=[], planned=None, num_out_of_memory=0)


def test_peak_as_planned_passes():
    assert find_problems([TRAIN, EXPORT]) == []


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({"num_out_of_memory": 1}, "out of GPU memory"),
        ({"peaks": {"load": Usage(gpu=11.01 * GB, host=GB)}}, "GPU memory peaks at 11.01 GB"),
        ({"peaks": {"load": Usage(gpu=GB, host=8.41 * GB)}}, "host memory peaks at 8.41 GB"),
    ],
)
def test_memory_problem_in_later_command_fails(changes, expected):
    [problem] = find_problems([TRAIN, replace(EXPORT, **changes)])
    assert expected in problem


@pytest.mark.parametrize(
    ("second_round", "expected"),
    [(Usage(gpu=7 * GB, host=5 * GB), "GPU memory grows"), (Usage(gpu=6 * GB, host=6 * GB), "host memory grows")],
)
def test_growth_between_rounds_fails(second_round, expected):
    [problem] = find_problems([replace(TRAIN, after_training=[TRAIN.after_training[0], second_round])])
    assert expected in problem


def test_host_memory_above_11_gb_fails_even_if_planned():
    usage = Usage(gpu=GB, host=12 * GB)
    [problem] = find_problems([replace(TRAIN, peaks={"load": usage}, planned=usage)])
    assert "limit of 11" in problem


@pytest.mark.parametrize(("name", "gigabytes"), [("sd15-aesthetic", 12), ("sdxl-taste", 12), ("sd3-pickscore", 16)])
def test_preset_runs_on_gpu_that_it_must_fit(name, gigabytes):
    assert find_gpu(get_target_gpu(name)).memory == gigabytes * GB


@pytest.mark.parametrize("name", large_presets())
def test_simulated_hub_has_model_of_each_preset(name):
    assert load_preset(name).model.path in PIPELINES


@pytest.mark.parametrize(
    ("save", "num_out_of_memory", "expected"),
    [(True, 0, {"gpu_gb": 11.0, "host_gb": 8.4, "smallest_gpu": "RTX 3060"}), (True, 1, "old"), (False, 0, "old")],
    ids=["saved", "failed", "not-asked"],
)
def test_save_replaces_only_the_row_of_a_passing_preset(tmp_path, monkeypatch, save, num_out_of_memory, expected):
    path = tmp_path / "dry-run.json"
    path.write_text(json.dumps({"presets": {"sdxl-taste": "old", "klein": "old"}}), encoding="utf-8")
    monkeypatch.setattr(results, "RESULTS", path)
    monkeypatch.setattr(command, "run_scenario", lambda *_: [replace(TRAIN, num_out_of_memory=num_out_of_memory)])
    command.check_scenario("sdxl-taste", scratch=tmp_path, gpu=None, verbose=False, save=save)
    assert json.loads(path.read_text(encoding="utf-8")) == {"presets": {"sdxl-taste": expected, "klein": "old"}}
