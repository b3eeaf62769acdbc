"""Supervised fine-tuning trains on the user's own images and on nothing else."""

from __future__ import annotations

import os
import signal
from dataclasses import replace

import numpy as np
import pytest
import torch
from PIL import Image

from raftdiff.algorithms.sft import Sft
from raftdiff.config.schema import RunConfig
from raftdiff.core.types import Batch, Example, Phase, Prompt, Sample, TrainingNoise
from raftdiff.loop.rounds import run_rounds
from raftdiff.runtime.processes.interrupts import Interrupted
from raftdiff.stages.context import LoggingDisplay
from raftdiff.storage.samples import SampleStore
from support.tiny_runs import (
    RecordingDisplay,
    make_pipeline_run,
    make_three_weights_run,
    make_tiny_config,
    read_exported_adapter,
    redness,
)

LATENTS = torch.tensor([2.0, -2.0, -2.0])[:, None, None].expand(3, 2, 2)
RED = [Example(sample=Sample(id=f"data-{i}", prompt=Prompt(text="red"), seed=0, latents=LATENTS)) for i in range(3)]


def make_sft_config(output, **settings) -> RunConfig:
    return make_tiny_config(output, algorithm={"name": "sft"}, data={"path": "unused"}, **settings)


def run_to_end(config, *, resume: bool = False, **parts):
    return run_rounds(make_three_weights_run(config, data=RED, **parts), resume=resume)


@pytest.mark.integration
def test_run_trains_on_all_user_images_without_sampling(tmp_path):
    asked: list[str] = []

    def counted(images, prompts):
        asked.extend(prompts)
        return redness(images, prompts)

    config = make_sft_config(tmp_path, training={"steps": None, "epochs": 20})
    result = run_to_end(config, reward=counted)
    assert [report.selected for report in result.reports] == [0, 3, 3]
    assert [report.requested for report in result.reports] == [0, 0, 0]
    assert not any(cost.stage == "sample" for report in result.reports for cost in report.costs)
    assert SampleStore(config.folder).rounds() == []
    assert len(asked) == 1 + 3 * 4  # the trial step, then the held-out prompts of the base and of two rounds
    assert result.aligned[0].gains["redness"].mean > 50  # of 255
    assert result.report_path.is_file()


@pytest.mark.parametrize(("held_out_color", "num_rounds"), [(1.0, 4), (0.2, 2)])
def test_run_stops_when_the_held_out_loss_rises(tmp_path, held_out_color, num_rounds):
    """Each round moves the color by about 0.3 towards 2, and so past the second held-out color of 0.4."""
    held_out = [Example(sample=replace(RED[0].sample, latents=held_out_color * LATENTS))]
    run = make_three_weights_run(make_sft_config(tmp_path, rounds=4), data=RED)
    reports = run_rounds(replace(run, held_out_data=held_out)).reports[1:]
    losses = [report.training["held_out_loss"] for report in reports]
    assert len(losses) == num_rounds
    assert (losses == sorted(losses, reverse=True)) == (num_rounds == 4)


@pytest.mark.integration
def test_resume_is_exact(tmp_path):
    whole = read_exported_adapter(run_to_end(make_sft_config(tmp_path / "whole")).folder)
    config = make_sft_config(tmp_path / "stopped")
    display = RecordingDisplay(
        lambda round, stage: os.kill(os.getpid(), signal.SIGTERM) if (round, stage) == (2, "train") else None
    )
    with pytest.raises(Interrupted):
        run_to_end(config, display=display)
    assert read_exported_adapter(run_to_end(config, resume=True).folder) == whole


class CountingDisplay(LoggingDisplay):
    """A display that keeps how far each stage came, and of how much."""

    def __init__(self) -> None:
        self.counts: dict[str, tuple[int, int]] = {}

    def stage(self, round, name, total):
        self.name = name
        self.counts[name] = (0, total)

    def advance(self, count=1, metrics=None):
        done, total = self.counts[self.name]
        self.counts[self.name] = (done + count, total)


@pytest.mark.integration
def test_pipeline_learns_image_folder(tmp_path):
    for i in range(2):
        Image.fromarray(np.full((20, 24, 3), (255, 0, 0), dtype=np.uint8)).save(tmp_path / f"{i}.png")
    lines = [f'{{"file_name": "{i}.png", "text": "a red circle"}}\n' for i in range(2)]
    (tmp_path / "metadata.jsonl").write_text("".join(lines), encoding="utf-8")
    config = make_tiny_config(tmp_path, rounds=1, algorithm="sft", data=str(tmp_path), adapter={"triggers": []})
    shown = CountingDisplay()
    report = run_rounds(make_pipeline_run(config, display=shown)).reports[-1]
    assert shown.counts["user data"] == (2, 2)
    assert report.selected == 2 and report.training["steps"] == 3
    assert report.training["error"] == pytest.approx(report.training["loss"])


def test_loss_is_per_sample_loss():
    class Policy:
        def per_sample_loss(self, samples, noise):
            return torch.tensor([float(len(sample.id)) for sample in samples])

    noise = TrainingNoise(eps=torch.zeros(2, 1), quantile_B=torch.zeros(2), dropped_B=torch.zeros(2, dtype=torch.bool))
    batch = Batch(examples=RED[:2], weight_B=torch.ones(2), noise=noise, updates=0)
    assert Sft().loss(Policy(), batch)[0].tolist() == [6.0, 6.0]  # type: ignore[arg-type]
    assert Sft().select([], round=1, seed=0, phase=Phase(sampled_round=1)) == []
