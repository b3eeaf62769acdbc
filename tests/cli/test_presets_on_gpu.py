"""The presets of the built-in models on a GPU. `make dry-run` covers those of large models."""

from __future__ import annotations

import pytest

from raftdiff.config.loading import list_presets, load_config, load_preset
from support.cli import run_cli
from support.gpu import NEEDS_GPU
from support.marks import mark_slow
from tools.simulated_gpu.dry_run.runner import large_presets, write_example_images, write_votes

pytestmark = NEEDS_GPU


@pytest.mark.parametrize("name", mark_slow(sorted(set(list_presets()) - set(large_presets())), except_for=("demo",)))
def test_built_in_preset_trains_resumes_and_exports(name, tmp_path):
    config = load_preset(name)
    prompt_set = "shapes:open" if name == "demo" else config.prompts.source.partition("/")[0]
    options = ["--rounds=2", "--prompts.per_round=2", "--training.steps=1", "--training.batch_size=4"]
    options += [f"--evaluation.prompts={prompt_set}/2/99", "--evaluation.seeds_per_prompt=1"]
    if config.model.modality == "image":
        options.append("--sampling.num_inference_steps=2")
    if config.data:
        options.append(f"--data.path={write_votes(tmp_path, 10)}")
        options.append("--rewards.0.options.model=shapes")
    if any(reward.uses_run_references for reward in config.rewards):
        options.append(f"--references={write_example_images(tmp_path / 'examples')}")
    run_folder = tmp_path / name
    commands = [
        ["train", "--preset", name, f"--output={tmp_path}", *options],
        ["resume", run_folder, "--rounds=3"],
        ["export", run_folder, "--dtype=fp16"],
    ]
    for command in commands:
        result = run_cli(*command)
        assert result.code == 0, result.err
    assert load_config(run_folder / "config.yaml").model.dtype in ("bf16", "fp16")  # the default only on a GPU
