"""Each stage of a run recovers from running out of memory, with the same results."""

from __future__ import annotations

import inspect
import traceback
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch

from raftdiff.core.errors import DeviceMemoryError
from raftdiff.core.reward import Features
from raftdiff.core.types import Example, Sample
from raftdiff.loop.rounds import run_rounds
from raftdiff.loop.run import Run
from raftdiff.reporting.result import Result
from raftdiff.reporting.tables import flatten_metrics
from raftdiff.storage.manifests import read_meta
from raftdiff.verdict.diversity import compute_pixel_features
from support.tiny_runs import make_pipeline_run, make_tiny_config, read_exported_adapter
from support.tiny_text import make_text_config, make_text_run

pytestmark = pytest.mark.integration

TRAINING = {"learning_rate": "auto", "steps": 2, "batch_size": 4}
RANKED_WITH_KL = {"name": "raft", "options": {"kl_weight": 0.01, "keep_ties": True}}


class MemoryLimit:
    """A limit on the rows of each pass of a run's model, while the function `stage` is running."""

    def __init__(self, run: Run, stage: str, max_rows: int):
        self.num_failures = 0
        self._stage = stage
        self._max_rows = max_rows
        model: Any = run.policy.denoiser
        first_layer = model.conv_in if run.policy.modality == "image" else model.get_input_embeddings()
        first_layer.register_forward_pre_hook(lambda _, args: self.allocate(len(args[0])))

    def allocate(self, num_rows: int) -> None:
        callers = (frame.f_code.co_qualname for frame, _ in traceback.walk_stack(inspect.currentframe()))
        if num_rows > self._max_rows and self._stage in callers:
            self.num_failures += 1
            raise torch.OutOfMemoryError("no room")


class PixelFeatures(Features):
    """Features that call `allocate` with the size of each batch."""

    def __init__(self) -> None:
        self.allocate: Callable[[int], None] = lambda num_rows: None

    def __call__(self, samples: Sequence[Sample]) -> torch.Tensor:
        self.allocate(len(samples))
        return compute_pixel_features(samples)


def make_image_run(output: Path) -> Run:
    evaluation = {"seeds_per_prompt": 2, "full_size": {"height": 24, "width": 24}}
    config = make_tiny_config(output, rounds=1, algorithm=RANKED_WITH_KL, training=TRAINING, evaluation=evaluation)
    run = make_pipeline_run(config)
    [sample] = run.policy.sample(run.prompts[:1], [0])
    run.rewards[0].reward.features = PixelFeatures()
    return replace(run, held_out_data=[Example(sample=sample)])


def make_language_run(output: Path) -> Run:
    return make_text_run(make_text_config(output, rounds=1, algorithm=RANKED_WITH_KL, training=TRAINING))


RUNS = {"image": make_image_run, "text": make_language_run}
COMMON_STAGES = [
    "evaluate_base",
    "sample_round",
    "Learner.add_log_ratios",
    "GradientComputer.compute",
    "evaluate_if_due",
]
STAGES = {
    "image": [
        *COMMON_STAGES,
        "ImageDriftProbe.__init__",
        "ImageDriftProbe.measure",
        "compute_held_out_loss",
        "DistanceCollector.add",
        "complete_last_report",
    ],
    "text": [*COMMON_STAGES, "compute_text_log_ratios"],
}


def list_figures(result: Result) -> dict[str, float]:
    last = result.reports[-1]
    figures = {name: value for name, value in flatten_metrics(last).items() if name.startswith(("train/", "held-out/"))}
    final = [one for pair in last.final.values() for one in (*pair.base, *pair.aligned)]
    return figures | {f"final/{index}": one.metrics["redness"].mean for index, one in enumerate(final)}


@pytest.fixture(scope="module")
def expected_figures(tmp_path_factory) -> dict[str, dict[str, float]]:
    return {name: list_figures(run_rounds(make(tmp_path_factory.mktemp(name)))) for name, make in RUNS.items()}


@pytest.mark.parametrize(("modality", "stage"), [(name, stage) for name in STAGES for stage in STAGES[name]])
def test_stage_recovers_with_same_results(modality: str, stage: str, expected_figures, tmp_path: Path):
    run = RUNS[modality](tmp_path)
    limit = MemoryLimit(run, stage, max_rows=1)
    if isinstance(features := run.rewards[0].reward.features, PixelFeatures):
        features.allocate = limit.allocate

    result = run_rounds(run)

    assert limit.num_failures
    # A pixel may round to another level.
    assert list_figures(result) == pytest.approx(expected_figures[modality], rel=0.02, abs=0.01, nan_ok=True)


@pytest.mark.verifies
@pytest.mark.parametrize("modality", RUNS)
def test_run_trains_if_only_one_row_ever_fits(modality: str, tmp_path: Path):
    run = RUNS[modality](tmp_path)
    MemoryLimit(run, "run_rounds", max_rows=1)
    result = run_rounds(run)
    assert result.reports[1].training["drift"] > 0
    assert result.notes == ()


def test_guided_drift_probe_fits_where_sampling_does_and_keeps_its_batch_size(tmp_path: Path, caplog):
    config = make_tiny_config(tmp_path, sampling={"batch_size": 32, "guidance_scale": 3.0}, training=TRAINING)
    run = make_pipeline_run(config)
    MemoryLimit(run, "run_rounds", max_rows=4)
    reports = run_rounds(run).reports
    assert reports[2].training["drift"] > 0
    assert run.batcher.size == 2
    assert caplog.text.count("samples measured at once") == 1  # 4, 2 in the first round only


def test_pass_of_one_row_that_does_not_fit_ends_with_one_line(tmp_path: Path):
    run = make_language_run(tmp_path)
    MemoryLimit(run, "TextDriftProbe.measure", max_rows=0)
    with pytest.raises(DeviceMemoryError, match=r"model\.dtype"):
        run_rounds(run)


def test_lora_is_exported_if_full_size_does_not_fit(tmp_path: Path):
    run = make_image_run(tmp_path)
    MemoryLimit(run, "complete_last_report", max_rows=0)
    with pytest.raises(DeviceMemoryError, match="is exported"):
        run_rounds(run)
    assert read_exported_adapter(run.config.folder)


def test_export_that_cannot_be_verified_is_not_called_wrong(tmp_path: Path):
    run = make_language_run(tmp_path)
    MemoryLimit(run, "finish_run", max_rows=0)
    result = run_rounds(run)
    meta = read_meta(result.lora_path)
    assert "not verified" in str(result)
    assert "memory" in meta["unverified"]
    assert "mismatch" not in meta
    assert "**Not verified:**" in (result.lora_path / "README.md").read_text(encoding="utf-8")


@pytest.mark.verifies
def test_measurements_of_trial_step_that_do_not_fit_are_skipped_with_warning(tmp_path: Path):
    run = make_language_run(tmp_path)
    MemoryLimit(run, "verify_model", max_rows=0)
    assert any("ran out of memory" in warning for warning in run_rounds(run).warnings)
