"""Curves for trackers, and trackers that fail."""

from __future__ import annotations

import logging
import socket
import sys
import threading
from io import BytesIO
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from PIL import Image
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

from raftdiff.core.errors import MissingExtraError
from raftdiff.core.types import Prompt, Sample
from raftdiff.loop.rounds import run_rounds
from raftdiff.reporting.result import Result
from raftdiff.reporting.tracking import build_tracker, write_events
from raftdiff.storage.samples import open_evaluation_store
from support.tiny_runs import PROMPTS, make_pipeline_run, make_tiny_config, read_exported_adapter
from support.tiny_text import make_text_config, make_text_run

MAIN = SimpleNamespace(is_main_process=True)


def read_curves(folder: Path) -> dict[str, list[tuple[int, float]]]:
    read = EventAccumulator(str(folder))
    read.Reload()
    return {name: [(e.step, e.value) for e in read.Scalars(name)] for name in read.Tags()["scalars"]}


def sample(prompt: str, gray: int) -> Sample:
    image = torch.full((3, 32, 32), gray, dtype=torch.uint8)
    return Sample(id="one", prompt=Prompt(text=prompt), seed=0, image=image)


def get_warnings(caplog) -> list[str]:
    return [r.getMessage() for r in caplog.records if r.levelno >= logging.WARNING]


def test_tensorboard_logs_each_round(tmp_path):
    before = threading.active_count()
    for round in range(3):
        write_events(tmp_path / "tensorboard", round, {"train/loss": round / 2, "held-out/[r]/x": float("nan")})
        assert read_curves(tmp_path / "tensorboard")["train/loss"][-1] == (round, round / 2)
    assert read_curves(tmp_path / "tensorboard")["train/loss"] == [(0, 0.0), (1, 0.5), (2, 1.0)]
    assert threading.active_count() == before


@pytest.mark.slow
def test_trackers_log_same_held_out_prompts_at_each_evaluation(tmp_path):
    config = make_tiny_config(tmp_path, tracker="tensorboard", evaluation={"seeds_per_prompt": 2})
    result = run_rounds(make_pipeline_run(config))
    read = EventAccumulator(str(result.folder / "tensorboard"))
    read.Reload()
    assert read.Tags()["images"] == [f"held-out images/{i} {text}" for i, text in enumerate(PROMPTS)]
    for i, (before, after) in enumerate(zip(*read_side_by_side_images(result), strict=True)):
        events = read.Images(f"held-out images/{i} {PROMPTS[i]}")
        shown = [torch.from_numpy(np.array(Image.open(BytesIO(e.encoded_image_string)))) for e in events]
        assert [e.step for e in events] == [0, 1, 2]
        assert torch.equal(shown[0].permute(2, 0, 1), before) and torch.equal(shown[2].permute(2, 0, 1), after)


def read_side_by_side_images(result: Result) -> tuple[list[torch.Tensor], list[torch.Tensor]]:
    """The first image of each held-out prompt, of the base model and of the last round."""
    store = open_evaluation_store(result.folder, 1.0)
    before, after = ([s.image for s in store.read_samples(round)[::2] if s.image is not None] for round in (0, 2))
    return before, after


def make_unwritable(monkeypatch) -> None:
    """Make the names of event files too long for any file system."""
    monkeypatch.setattr(socket, "gethostname", lambda: "x" * 999)


def test_write_failure_skips_rounds_with_one_warning(tmp_path, monkeypatch, caplog):
    track = build_tracker(make_tiny_config(tmp_path, tracker="tensorboard"), MAIN).log
    track(0, {"a": 0.0}, ())
    with monkeypatch.context() as failing:
        make_unwritable(failing)
        track(1, {"a": 1.0}, ())
        track(2, {"a": 2.0}, ())
    track(3, {"a": 3.0}, ())
    assert read_curves(tmp_path / "run" / "tensorboard")["a"] == [(0, 0.0), (3, 3.0)]
    [message] = get_warnings(caplog)
    assert message.startswith("the tracker tensorboard fails (StorageError: ")
    assert message.endswith("; the run continues, but curves will be missing")


@pytest.mark.slow
def test_tracker_failure_does_not_change_lora(tmp_path, monkeypatch, caplog, capfd):
    whole = run_rounds(make_pipeline_run(make_tiny_config(tmp_path / "whole", tracker="tensorboard")))
    assert [round for round, _ in read_curves(whole.folder / "tensorboard")["train/loss"]] == [1, 2]
    make_unwritable(monkeypatch)
    result = run_rounds(make_pipeline_run(make_tiny_config(tmp_path / "full", tracker="tensorboard")))
    assert read_exported_adapter(result.folder) == read_exported_adapter(whole.folder)
    assert sum("tracker tensorboard fails" in message for message in get_warnings(caplog)) == 1
    assert "Traceback" not in capfd.readouterr().err


def test_wandb_failure_warns_once(tmp_path, monkeypatch, caplog):
    logged, kept = [], {}

    def log(values, step, commit):
        logged.append(step)
        assert values == {"a": 1.0, "held-out images": [("a fox", (32, 32), (step, step, step))]}
        if step != 2:
            raise ConnectionError("away")

    def init(**options):
        kept.update(options)
        return SimpleNamespace(log=log, finish=lambda exit_code: None)

    def image(data, caption):
        return caption, data.size, data.getpixel((0, 0))

    def reject(**options):
        raise RuntimeError("no key")

    judge = {"name": "judge", "options": {"base_url": "http://me:secret@h/v1"}}
    config = make_tiny_config(tmp_path, tracker="wandb", rewards=[judge])
    monkeypatch.setitem(sys.modules, "wandb", SimpleNamespace(init=init, Image=image))
    with build_tracker(config, MAIN) as tracker:
        for round in range(4):
            tracker.log(round, {"a": 1.0}, [sample("a fox", round)])
    assert logged == [0, 1, 2, 3] and "secret" not in str(kept)
    monkeypatch.setitem(sys.modules, "wandb", SimpleNamespace(init=reject))
    with build_tracker(config, MAIN) as tracker:
        tracker.log(0, {"a": 1.0}, ())
    assert get_warnings(caplog) == [
        f"the tracker wandb fails ({reason}); the run continues, but curves will be missing"
        for reason in ("ConnectionError: away", "RuntimeError: no key")
    ]
    monkeypatch.setitem(sys.modules, "wandb", None)
    with pytest.raises(MissingExtraError, match="wandb is not installed"):
        build_tracker(config, MAIN)


class WandbRun:
    """Records what a run of wandb receives."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.steps: list[int] = []
        self.exit_code: int | None = None

    def log(self, data, step, commit=False) -> None:
        self.steps.append(step)

    def finish(self, exit_code=0) -> None:
        self.exit_code = exit_code


@pytest.mark.slow
def test_each_run_gets_and_finishes_its_own_wandb_run(tmp_path, monkeypatch):
    runs = [WandbRun("the caller's")]

    def init(*, name, reinit="default", **options):
        if reinit == "create_new":  # by default, wandb returns the active run
            runs.append(WandbRun(name))
        return runs[-1]

    monkeypatch.setitem(sys.modules, "wandb", SimpleNamespace(init=init))
    for name in ("first", "second"):
        run_rounds(make_text_run(make_text_config(tmp_path, name=name, tracker="wandb", rounds=1)))
    assert [(run.name, run.steps, run.exit_code) for run in runs] == [
        ("the caller's", [], None),
        ("first", [0, 1], 0),
        ("second", [0, 1], 0),
    ]


def test_other_processes_and_no_tracker_write_nothing(tmp_path):
    build_tracker(make_tiny_config(tmp_path, tracker="none"), MAIN).log(0, {"a": 1.0}, ())
    build_tracker(make_tiny_config(tmp_path, tracker="tensorboard"), SimpleNamespace(is_main_process=False)).log(
        0, {"a": 1.0}, ()
    )
    assert not list(tmp_path.rglob("events*"))
