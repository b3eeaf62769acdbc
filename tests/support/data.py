"""Samples and round reports with made-up values, and the user's own data."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import torch
from PIL import Image

from raftdiff.config.schema import DataConfig
from raftdiff.core.types import Evaluation, Interval, Prompt, RoundReport, Sample, StageCost
from raftdiff.data.user_data import read_folder
from raftdiff.storage.cache_paths import get_cache_path


def make_samples(count: int, invalid: tuple[int, ...] = ()) -> list[Sample]:
    """Create samples with the ids "0", "1", ... The ones in `invalid` are black images."""
    return [
        Sample(
            id=str(i),
            prompt=Prompt(text="a red circle"),
            seed=i,
            image=torch.zeros(3, 4, 4, dtype=torch.uint8),
            invalid_reason="a black image" if i in invalid else None,
        )
        for i in range(count)
    ]


def make_evaluation(scale: float, reward: float, oracle: float, *, gain: float | None = None) -> Evaluation:
    def around(mean: float) -> Interval:
        return Interval(mean=mean, low=mean - 0.1, high=mean + 0.1, count=4)

    gains = {} if gain is None else {"reward": around(gain), "oracle": around(-gain / 100)}
    return Evaluation(
        guidance_scale=scale,
        metrics={
            "oracle": around(oracle),
            "reward": around(reward),
            "diversity": Interval(mean=0.2, low=0.2, high=0.2, count=4),
        },
        gains=gains,
        per_sample={"reward": (reward, 1 / 3), "oracle": (oracle, 0.1 + 0.2)},
        failed=0,
        judges=("oracle",),
    )


def make_round_report(number: int, *, evaluated: bool = True) -> RoundReport:
    return RoundReport(
        round=number,
        requested=16,
        scored=13,
        failed=1,
        skipped=2,
        selected=4,
        rewards={"clip": 25.0 + number, "reward": 0.1 * number, "best_of_group": 0.1 * number + 0.7},
        training={"loss": 0.1 + 0.2, "gradient_norm": 1e-17, "steps": 3.0},
        evaluations=(
            make_evaluation(1.0, 0.5 * number, 0.6, gain=0.5 * number),
            make_evaluation(4.0, 1.0 + 0.1 * number, 0.7, gain=0.1 * number),
        )
        if evaluated
        else (),
        costs=(
            StageCost(stage="sample", seconds=61.0, passes=1600),
            StageCost(stage="train", seconds=29.5, passes=60),
        ),
    )


def make_data_config(path: str | Path, **settings: Any) -> DataConfig:
    """The `data` section of a run, for the user's own data at a path."""
    return DataConfig(path=str(path), **settings)


def write_preferences(folder: Path, *, lines: int = 4) -> Path:
    """Write pairs in which a red image is preferred to a blue one."""
    folder.mkdir()
    for name, color in (("red", (250, 20, 20)), ("blue", (20, 20, 250))):
        Image.new("RGB", (16, 16), color).save(folder / f"{name}.png")
    row = {"chosen": "red.png", "rejected": "blue.png"}
    rows = [json.dumps(row | {"text": f"picture {i}"}) for i in range(lines)]
    (folder / "metadata.jsonl").write_text("\n".join(rows), encoding="utf-8")
    return folder


def read_image_folder(path: Path) -> list[Sample]:
    """The images of a folder, as `raftdiff score` reads them."""
    return [sample for sample, _ in read_folder(path, get_cache_path("input_images"))()]
