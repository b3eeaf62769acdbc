"""Supervised training holds out examples by default, and keeps near copies on one side."""

from __future__ import annotations

import json
from pathlib import Path

import numpy as np
import pytest
from PIL import Image, ImageEnhance, ImageOps

from raftdiff.assembly.build import build
from raftdiff.config.schema import ReferencesConfig, RunConfig
from raftdiff.data.references import load_references
from support.tiny_runs import make_pipeline_run, make_tiny_config

EDITS = {
    "resized": lambda image: image.resize((40, 40)),
    "cropped": lambda image: image.crop((2, 1, 63, 62)),
    "mirrored": ImageOps.mirror,
    "darker": lambda image: ImageEnhance.Brightness(image).enhance(0.8),
}


def write_photos(folder: Path, count: int, edit: str | None = None) -> Path:
    """Write smooth random images with one of two captions, and optionally a near copy of each."""
    folder.mkdir()
    rng = np.random.default_rng(0)
    for index in range(count):
        image = Image.fromarray(rng.integers(0, 256, (4, 4, 3), dtype=np.uint8)).resize((64, 64))
        versions = {"original": image, edit: EDITS[edit](image)} if edit else {"original": image}
        for name, version in versions.items():
            version.save(folder / f"{index}-{name}.jpg")
            (folder / f"{index}-{name}.txt").write_text(f"photo{index} {name}" if edit else ("cat", "dog")[index % 2])
    return folder


@pytest.mark.parametrize("edit", EDITS)
def test_near_copies_of_example_images_stay_on_one_side(tmp_path, edit):
    references = load_references(ReferencesConfig(path=write_photos(tmp_path / "photos", 10, edit)))
    train, held_out = (
        {image.path.name.partition("-")[0] for image in side} for side in (references.train, references.held_out)
    )
    assert len(references.held_out) == 4
    assert train.isdisjoint(held_out)


def test_earlier_runs_hold_out_the_first_example_images(tmp_path):
    config = ReferencesConfig(path=write_photos(tmp_path / "photos", 10, "darker"), split_near_copies=True)
    references = load_references(config)
    assert [image.digest for image in references.held_out] == sorted(image.digest for image in references.liked)[:4]


def make_sft_run(folder: Path, **data):
    settings = {"algorithm": {"name": "sft"}, "data": {"path": str(folder), **data}, "adapter": {"triggers": []}}
    return make_pipeline_run(make_tiny_config(folder.parent / "runs", **settings))


@pytest.mark.integration
def test_near_copies_in_a_data_set_stay_on_one_side(tmp_path):
    run = make_sft_run(write_photos(tmp_path / "photos", 10, "mirrored"))
    train, held_out = ({row.sample.prompt.text.split()[0] for row in side} for side in (run.data, run.held_out_data))
    assert len(run.held_out_data) == 2
    assert train.isdisjoint(held_out)


@pytest.mark.integration
@pytest.mark.parametrize(("count", "fraction", "num_held_out"), [(20, None, 2), (19, None, 0), (20, 0, 0)])
def test_sft_holds_out_a_tenth_of_the_images_and_no_whole_class(tmp_path, count, fraction, num_held_out):
    run = make_sft_run(write_photos(tmp_path / "photos", count), eval_fraction=fraction)
    assert (len(run.data), len(run.held_out_data)) == (count - num_held_out, num_held_out)


@pytest.mark.integration
def test_earlier_runs_hold_out_a_whole_caption(tmp_path):
    run = make_sft_run(write_photos(tmp_path / "photos", 6), eval_fraction=0.2, split_by_prompt=True)
    assert len(run.held_out_data) == 3
    assert len({row.sample.prompt.text for row in run.held_out_data}) == 1


@pytest.mark.integration
def test_sft_holds_out_texts_that_share_one_prompt(tmp_path):
    rows = [json.dumps({"prompt": "a red circle", "completion": "red " * length}) for length in range(1, 31)]
    (tmp_path / "texts.jsonl").write_text("\n".join(rows))
    settings = {"model": {"modality": "text"}, "algorithm": "sft", "rewards": [], "prompts": ["a blue star"]}
    run = build(RunConfig(**settings, data=str(tmp_path / "texts.jsonl"), output=str(tmp_path), tracker="none"))
    assert 0 < len(run.held_out_data) < 10
