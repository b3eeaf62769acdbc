"""`raftdiff evaluate` and `raftdiff score` count the classes of a model before anything is trained."""

from __future__ import annotations

import csv

import numpy as np
import pytest
from PIL import Image

from raftdiff.shapes.captions import parse_caption
from raftdiff.shapes.scenes import random_scene, render
from support.cli import run_cli, run_cli_failing

CLASSES = ["a shape on a white background", "a shape on a black background"]
BALANCE = ["--reward", "balance", "--option", "balance.model=shapes", "--option", f"balance.classes={CLASSES}"]


SHAPES = [
    "--reward",
    "shape=balance",
    "--option",
    "shape.model=shapes",
    "--option",
    "shape.classes=[a circle, a square]",
]


def draw_circles(folder):
    for index, background in enumerate(["white", "white", "white", "black"]):
        scene = random_scene(parse_caption(f"a red circle on a {background} background"), np.random.default_rng(index))
        Image.fromarray(render(scene)).save(folder / f"{index}.png")


def test_score_counts_two_attributes_of_images_without_captions(tmp_path):
    draw_circles(tmp_path)
    shown = run_cli("score", tmp_path, *BALANCE, *SHAPES)
    assert "balance: white 75% (" in shown.out
    assert "shape: circle 100% (" in shown.out
    assert run_cli("score", tmp_path, *BALANCE, *SHAPES).out == shown.out  # with scores.csv in the folder


def test_score_prints_the_shares_and_stores_the_classes(tmp_path):
    draw_circles(tmp_path)
    for index in range(4):
        (tmp_path / f"{index}.txt").write_text("a red circle", encoding="utf-8")
    shown = run_cli("score", tmp_path, *BALANCE)
    assert "balance: white 75% (" in shown.out
    with (tmp_path / "scores.csv").open(encoding="utf-8-sig") as file:
        assert [row["balance class"] for row in csv.DictReader(file)] == [CLASSES[0]] * 3 + [CLASSES[1]]


@pytest.mark.integration
def test_evaluate_counts_the_classes_of_a_model_without_a_lora(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "prompts.txt").write_text("a red circle\na blue cross on a black background\n", encoding="utf-8")
    options = ["--model", "shapes", "--prompts", "prompts.txt", "--seeds", 3, "--steps", 2, "--output", "report"]
    shown = run_cli("evaluate", *options, *BALANCE, *SHAPES)
    assert "shape, base model: circle " in shown.out
    assert "balance, base model: white " in shown.out
    assert "base model, 3 samples" in (tmp_path / "report" / "report.html").read_text(encoding="utf-8")


def test_evaluate_without_a_lora_needs_a_model():
    assert "--model" in run_cli_failing("evaluate", "--reward", "jpeg")
