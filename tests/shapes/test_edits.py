"""Edits of the toy domain: their grammar and scenes, the oracle that judges them, and the demo."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest
import torch
from diffusers import StableDiffusionInstructPix2PixPipeline

import raftdiff
from raftdiff.assembly.prompts import build_prompts
from raftdiff.config import loading
from raftdiff.config.loading import load_preset
from raftdiff.core.types import Prompt, Sample
from raftdiff.data.prompts import load_prompts
from raftdiff.shapes.edits import EDIT_KINDS, Edit, judge_edit, parse_edit, random_edit
from raftdiff.shapes.prompts import edits
from raftdiff.shapes.rewards import ShapesEditReward
from raftdiff.shapes.scenes import Scene, SceneObject, render
from raftdiff.storage.metrics import read_finished_reports
from support.cli import run_cli

CIRCLE = SceneObject(shape="circle", rgb=(220, 40, 40), x=40, y=20, radius=10)
SQUARE = SceneObject(shape="square", rgb=(50, 80, 220), x=36, y=48, radius=9)
WHITE = (245, 245, 245)
BEFORE = Scene(objects=(CIRCLE, SQUARE), background_rgb=WHITE)


def find_edit_errors(instruction: str, *objects: SceneObject, background: tuple[int, int, int] = WHITE) -> set[str]:
    """What the oracle finds wrong with an image of these objects as an edit of `BEFORE`."""
    after = render(Scene(objects=objects, background_rgb=background))
    verdict = judge_edit(render(BEFORE), after, parse_edit(instruction))
    assert verdict is not None
    return {name for name, right in verdict.items() if not right}


def test_oracle_names_edit_errors():
    green, orange = (40, 160, 70), (245, 135, 30)
    assert find_edit_errors("make the circle green", replace(CIRCLE, rgb=green), SQUARE) == set()
    assert find_edit_errors("make the circle green", CIRCLE, SQUARE) == {"followed"}
    assert find_edit_errors("make the circle green", replace(CIRCLE, rgb=green, radius=15), SQUARE) == {"object"}
    assert find_edit_errors("make the circle green", CIRCLE, replace(SQUARE, rgb=green)) == {"followed", "others"}
    assert find_edit_errors(
        "make the circle green", replace(CIRCLE, rgb=green), SQUARE, background=(170, 220, 240)
    ) == {"background"}
    assert find_edit_errors("make the square bigger", CIRCLE, replace(SQUARE, radius=13)) == set()
    assert find_edit_errors("make the square smaller", CIRCLE, replace(SQUARE, radius=13)) == {"followed"}
    assert find_edit_errors("move the circle to the left", replace(CIRCLE, x=12), SQUARE) == set()
    assert find_edit_errors("move the circle to the left", replace(CIRCLE, x=12, rgb=orange), SQUARE) == {"object"}
    assert find_edit_errors("move the circle to the right", replace(CIRCLE, x=12), SQUARE) == {"followed"}
    assert find_edit_errors("remove the circle", SQUARE) == set()
    assert find_edit_errors("remove the circle", CIRCLE) == {"followed", "others"}
    assert judge_edit(render(BEFORE), render(BEFORE), Edit(kind="remove", shape="cross")) is None


@pytest.mark.integration
@pytest.mark.parametrize("kind", EDIT_KINDS)
def test_oracle_accepts_only_correct_edits(kind):
    rng = np.random.default_rng(1)
    accepted, unedited = [], []
    for _ in range(40):
        edit, before, after = random_edit(rng, kind)
        assert parse_edit(str(edit)) == edit
        for image, verdicts in ((after, accepted), (before, unedited)):
            verdict = judge_edit(render(before), render(image), edit)
            verdicts.append(verdict is not None and all(verdict.values()))
    assert np.mean(accepted) > 0.9 and not any(unedited)


def test_reward_uses_input_image_and_edit(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    prompts = list(edits("all/8/3"))
    assert [prompt.id for prompt in edits("all/8/3")] == [prompt.id for prompt in prompts]
    assert len(list((tmp_path / "raftdiff" / "shapes-edit").iterdir())) == 8

    rng = np.random.default_rng(3)
    edited = [random_edit(rng, EDIT_KINDS[i % 4])[2] for i in range(8)]
    right = [torch.from_numpy(render(scene)).permute(2, 0, 1) for scene in edited]
    samples = [Sample(id="a", prompt=p, seed=0, image=image) for p, image in zip(prompts, right, strict=True)]
    assert ShapesEditReward().score(samples).tolist() == [1] * 8
    assert ShapesEditReward(strict=True).score([replace(samples[0], image=right[1])]).item() == 0
    assert ShapesEditReward().score([replace(samples[0], prompt=Prompt(text="a red circle"))]).isnan().all()


SMALL = """
name: demo-edit
rounds: 1
model: {path: shapes-edit}
adapter: {rank: 4}
prompts: {source: shapes-edit:all/4/11}
rewards: [{name: shapes-edit}]
sampling: {samples_per_prompt: 4, num_inference_steps: 2, guidance_scale: 1.0}
training: {steps: 2, batch_size: 4}
evaluation: {prompts: shapes-edit:all/4/13}
tracker: none
"""


@pytest.mark.slow
def test_demo_prints_table_and_its_lora_loads(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    (tmp_path / "demo-edit.yaml").write_text(SMALL, encoding="utf-8")
    monkeypatch.setattr(loading, "PRESETS_DIR", tmp_path)

    shown = run_cli("demo", "edit", "--output", tmp_path)

    assert shown.code == 0 and "shapes-edit" in shown.out.split("\n\n")[1], shown.err
    pipe = StableDiffusionInstructPix2PixPipeline.from_pretrained(raftdiff.model_path("shapes-edit", "pipeline"))
    exec(raftdiff.rewrite_report(tmp_path / "demo-edit").load_snippet, {"pipe": pipe})
    assert pipe.get_active_adapters()


@pytest.mark.slow
def test_demo_reports_on_unseen_edits(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    prompts, held_out = ({p.id for p in some} for some in build_prompts(load_preset("demo-edit")))
    chosen_on = {p.id for p in load_prompts("shapes-edit:all/48/12")}
    assert len(held_out) == 128 and not held_out & prompts and not held_out & chosen_on


@pytest.mark.slow
def test_demo_learns_correct_edits(tmp_path):
    assert run_cli("demo", "edit", "--output", tmp_path, "--seed", 1).code == 0  # its rounds were chosen with seed 0
    last = read_finished_reports(tmp_path / "demo-edit")[-1]
    assert last.evaluations[0].gains["edit-strict"].mean > 0.02
