"""Presets for large models: their size, their prompts, and single files in place of their models."""

from __future__ import annotations

import inspect
import json
import re
from collections.abc import Callable
from functools import partial
from importlib.metadata import requires
from itertools import combinations
from pathlib import Path
from typing import Any

import pytest
import torch
from PIL import Image

from benchmarks import cases
from raftdiff import plan_run
from raftdiff.assembly.checks import check_run
from raftdiff.assembly.resolve import resolve
from raftdiff.cli.options import DEMOS
from raftdiff.config.loading import list_presets, load_preset
from raftdiff.config.open_settings import GPU_SETTINGS, list_open_gpu_settings
from raftdiff.config.schema import RunConfig
from raftdiff.core.registry import REWARDS
from raftdiff.data.prompts import load_packaged_prompts
from raftdiff.pipelines.diffusion.loading import load_pipeline
from raftdiff.planning.static_plan import build_static_plan
from support.cli import run_cli, run_cli_failing
from support.families import make_pipeline
from support.original_format import write_checkpoint
from support.references import RED, write_examples
from support.tiny_models import make_stable_diffusion_xl

pytestmark = pytest.mark.integration

LARGE = [name for name in list_presets() if "/" in load_preset(name).model.path]
SDXL = partial(
    make_stable_diffusion_xl, second=24
)  # whose text encoders differ in width, by which diffusers identifies them
TINY: dict[str, Callable[[], Any]] = {
    "sd15-aesthetic": partial(make_pipeline, "sd-eps"),
    "sd3-pickscore": partial(make_pipeline, "sd3"),
    "flux-pickscore": partial(make_pipeline, "flux"),
    "zimage-pickscore": partial(make_pipeline, "z-image"),
    "sdxl-like": SDXL,
    "zimage-turbo": partial(make_pipeline, "z-image"),
    "klein": partial(make_pipeline, "flux2-klein-distilled"),
    "krea2": partial(make_pipeline, "krea2"),
    "sdxl-taste": SDXL,
    "sdxl-votes": SDXL,
}
"""A tiny model of the same family for each preset."""


def write_votes(folder: Path, count: int) -> None:
    """Write preferences between two images, each for its own prompt."""
    for name in ("chosen", "rejected"):
        Image.new("RGB", (16, 16)).save(folder / f"{name}.png")
    rows = ({"chosen": "chosen.png", "rejected": "rejected.png", "text": f"prompt {i}"} for i in range(count))
    (folder / "metadata.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))


def load_with_examples(name: str, folder: Path) -> RunConfig:
    """Load a preset, with example images if it needs them."""
    references = write_examples(folder / "examples", 10, RED) if name == "sdxl-like" else None
    return RunConfig.model_validate(load_preset(name).model_dump() | {"references": references})


SIZES = [(name, votes) for name in LARGE for votes in ((100,) if name == "sdxl-votes" else (0,))]


@pytest.mark.parametrize(("name", "votes"), SIZES)
@pytest.mark.slow
def test_preset_is_large_enough_and_plans_without_warnings(name: str, votes: int, tmp_path: Path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    if votes:
        write_votes(tmp_path, votes)
    data = ["--data.path=."] if votes else []
    config = load_with_examples(name, tmp_path)
    if config.references:
        data = [f"--references={config.references.path}"]
    shown = run_cli("plan", "--preset", name, "--no-probe", *data)
    assert shown.code == 0 and shown.err == "" and "warning" not in shown.out.lower(), shown
    if config.data:
        config = config.model_copy(update={"data": config.data.model_copy(update={"path": "."})})
    plan = build_static_plan(resolve(config), check_run(resolve(config)))
    passes = {stage: work.passes for stage, work in plan.stages.items()}
    assert plan.stages["train"].steps >= 64
    if config.references:  # a few images are repeated often, and take less time than their evaluation
        return
    assert passes["evaluate"] <= sum(passes.values()) / 3
    rows = [made.work["train"].images for made in plan.rounds[1:]]
    assert all(row <= 20 * made.report.selected for row, made in zip(rows, plan.rounds[1:], strict=True))


def test_rewards_of_the_demos_need_no_extra():
    extras = {re.split(r"[^\w-]", line)[0] for line in requires("raftdiff") if "extra ==" in line}
    extras -= {"raftdiff"} | {re.split(r"[^\w-]", line)[0] for line in requires("raftdiff") if "extra ==" not in line}
    assert "vaderSentiment" in extras
    for config in map(load_preset, DEMOS.values()):
        for reward in (*config.rewards, *config.evaluation.held_out_rewards):
            source = inspect.getsource(inspect.getmodule(REWARDS.load(reward.name)))
            assert extras.isdisjoint(re.findall(r"(?m)^(?:from|import) (\w+)", source)), reward.name


@pytest.mark.parametrize("name", ["demo", *LARGE])
def test_preset_leaves_the_recipe_to_the_defaults(name: str):
    preset = load_preset(name)
    default = RunConfig()
    assert (preset.adapter, preset.algorithm.options) == (default.adapter, {})
    assert preset.training == default.training
    assert name == "demo" or list_open_gpu_settings(preset) == set(GPU_SETTINGS)
    preset = resolve(preset)
    measured = resolve(cases.configure("unet-counting", "raft", seed=0, output=Path()))
    assert preset.sampling.samples_per_prompt == measured.sampling.samples_per_prompt
    if name != "sdxl-votes" and preset.algorithm.name == "raft":
        assert preset.prompts.per_round == measured.prompts.per_round
        assert (preset.min_rounds, preset.rounds) == (24 if name == "demo" else measured.min_rounds, measured.rounds)
    is_below_its_size = preset.model.height == 512 and name != "sd15-aesthetic"
    assert (preset.evaluation.full_size is not None) == is_below_its_size


@pytest.mark.parametrize("name", ["zimage-turbo", "klein", "anima", "krea2"])
@pytest.mark.slow
def test_preset_is_planned_to_fit_16_gb(name: str):
    speed = plan_run(load_preset(name), gpu="RTX 4080").speed
    assert speed is not None
    assert speed.peak_bytes < 16e9


def test_packaged_prompts_are_numerous_and_distinct():
    train, held_out = ([prompt.text for prompt in load_packaged_prompts(name)] for name in ("train", "held-out"))
    assert len(train) >= 200 and len(held_out) == 48

    def words(text: str) -> set[str]:
        return set(re.findall(r"\w{3,}", text.casefold()))

    for one, other in combinations([*train, *held_out], 2):
        shared, both = words(one) & words(other), words(one) | words(other)
        assert len(shared) < 0.4 * len(both), (one, other)
    assert all(text == text.strip() and len(text.split()) < 40 for text in [*train, *held_out])


@pytest.mark.parametrize("name", sorted(TINY))
def test_single_file_checkpoint_replaces_preset_model(name: str, tmp_path: Path, caplog):
    assert sorted([*TINY, "anima"]) == LARGE  # diffusers cannot load a modular pipeline from a single file
    pipeline = TINY[name]()
    write_checkpoint(pipeline, tmp_path / "mine.safetensors")
    TINY[name]().save_pretrained(tmp_path / "published")
    changes = {"path": str(tmp_path / "mine.safetensors"), "config": str(tmp_path / "published"), "device": "cpu"}
    if name.startswith("zimage"):  # as on a small GPU
        changes["quantization"] = "int8"
    loaded = load_pipeline(load_preset(name).model.model_copy(update=changes))
    assert "not used" not in caplog.text
    for part in (part for part in pipeline.components if isinstance(getattr(pipeline, part), torch.nn.Module)):
        mine, theirs = getattr(pipeline, part).state_dict(), getattr(loaded, part).state_dict()
        assert mine.keys() == theirs.keys()
        for weight, tensor in mine.items():
            found, off = theirs[weight], 0.0
            if type(found) is not torch.Tensor:  # 8 bits round to 1 / 127 of the largest value
                found, off = found.dequantize(), float(tensor.abs().max()) / 127
            torch.testing.assert_close(found, tensor, rtol=0, atol=off)


def test_near_duplicate_prompts_are_rejected_early(tmp_path: Path):
    file = tmp_path / "prompts.txt"
    file.write_text("a red fox\n" * 300)
    line = run_cli_failing(
        "train", "--preset", "sdxl-taste", f"--prompts.source={file}", f"--output={tmp_path / 'runs'}"
    )
    assert "prompts.txt: all 300 prompts are alike ('a red fox')" in line
    assert not (tmp_path / "runs").exists()
    assert run_cli_failing("plan", "--no-probe", "--prompts", "a red fox", "A red fox!").endswith("give different ones")
    assert run_cli("plan", "--no-probe", "--prompts=[a red fox]").code == 0
    assert run_cli("plan", "--no-probe", "--prompts", "a red fox", "a fox").code == 0
