"""Runs whose inputs have moved, whose settings were edited, or on which other runs build."""

from __future__ import annotations

import shlex
import shutil
from pathlib import Path

import pytest
import torch
import yaml
from diffusers import DiffusionPipeline, UNet2DConditionModel
from PIL import Image
from torch.nn.modules.module import register_module_forward_pre_hook

import raftdiff
from raftdiff.assembly.resolve import resolve
from raftdiff.assembly.resumed_config import prepare_resume
from raftdiff.config.comparison import merge_settings
from raftdiff.config.loading import load_config
from raftdiff.config.recipes import DEFAULTS
from raftdiff.core.errors import ConfigError, WeightsError
from raftdiff.storage.metrics import read_metrics
from support.cli import run_cli, run_cli_failing
from support.references import RED, write_examples
from support.tiny_runs import make_tiny_pipeline

pytestmark = pytest.mark.integration


def run(*arguments: object) -> None:
    result = run_cli(*arguments)
    assert result.code == 0, result.err


def train(file: Path) -> Path:
    run("train", file, "--allow-code")
    return load_config(file).folder


def edit(folder: Path, **changes: object) -> None:
    file = folder / "config.yaml"
    file.write_text(yaml.safe_dump(merge_settings(yaml.safe_load(file.read_text()), changes)))


def move(folder: Path, old: Path, new: Path) -> None:
    """Move inputs, and correct their paths in the settings of a run."""
    old.rename(new)
    file = folder / "config.yaml"
    file.write_text(file.read_text().replace(str(old), str(new)))


def test_moved_inputs_are_known_by_their_content(write_run_config, finished_run, model, tmp_path):
    old = tmp_path / "old"
    new = tmp_path / "new"
    shutil.copytree(model, old / "model")
    shutil.copytree(model, old / "teacher")
    shutil.copytree(finished_run / "lora", old / "lora")
    (old / "train.txt").write_text("a red circle\na blue square\n")
    (old / "test.txt").write_text("a cat\na dog\n")
    (old / "mine.py").write_text("def red(images, table): return [image.getpixel((0, 0))[0] for image in images]")
    file = write_run_config(
        model={"path": f"{old}/model", "vae": f"{old}/model/vae", "loras": [{"path": f"{old}/lora"}]},
        adapter={"init_from": f"{old}/lora"},
        algorithm={"teacher": f"{old}/teacher"},
        prompts={"source": f"{old}/train.txt"},
        evaluation={"prompts": f"{old}/test.txt"},
        rewards=[{"name": f"{old}/mine.py:red", "options": {"table": f"{old}/test.txt"}}],
    )
    folder = train(file)
    move(folder, old, new)

    other = make_tiny_pipeline()
    other.unet.conv_in.weight.data += 0.1
    for name, reason in (("model", "another base model"), ("teacher", "algorithm.teacher")):
        other.save_pretrained(new / name)
        assert reason in run_cli("resume", folder, "--allow-code").err
        shutil.copytree(model, new / name, dirs_exist_ok=True)
    edit(folder, prompts={"source": "shapes:bare/4"})
    assert "content of the training prompts" in run_cli("resume", folder, "--allow-code").err
    edit(folder, prompts={"source": f"{new}/train.txt"})
    run("resume", folder, "--allow-code", "--rounds", 2)


def test_moved_data_resumes(write_run_config, tmp_path):
    images = write_examples(tmp_path / "old", 3, RED)
    folder = train(write_run_config(algorithm="sft", data={"path": str(images), "uncaptioned": "empty"}))
    move(folder, images, tmp_path / "new")
    run("resume", folder, "--rounds", 2)


def test_run_keeps_the_lora_that_it_started_from(write_run_config, finished_run, tmp_path):
    first = shutil.copytree(finished_run, tmp_path / "first")
    second = train(write_run_config(adapter={"init_from": str(first)}))
    expected = raftdiff.evaluate_lora(second)
    shutil.copytree(second / "lora", first / "lora", dirs_exist_ok=True)  # as if it had been extended
    assert raftdiff.evaluate_lora(second).base[0].per_sample == expected.base[0].per_sample

    without_copy = shutil.copytree(second, tmp_path / "earlier", ignore=shutil.ignore_patterns("initial_lora"))
    with pytest.raises(WeightsError, match=r"adapter\.init_from"):
        raftdiff.evaluate_lora(without_copy)

    shutil.rmtree(first)
    run("resume", second, "--rounds", 2)
    edit(second, adapter={"init_from": str(without_copy)})
    assert "adapter.init_from" in run_cli_failing("resume", second, code=1)


def test_other_checkpoint_keeps_the_loras_of_the_base(write_run_config, finished_run, model, tmp_path):
    folder = train(write_run_config(model={"loras": [{"path": str(finished_run / "lora"), "weight": 5}]}))
    copy = shutil.copytree(model, tmp_path / "copy")
    weights = []
    images = []
    for options in ([], ["--model", copy]):
        run("export", folder, "--merged", *options)
        weights.append(DiffusionPipeline.from_pretrained(folder / "merged").unet.state_dict())
        output = tmp_path / f"images-{len(images)}"
        run("sample", "--lora", folder, "--prompts", "a cat", "--seeds", 1, "--output", output, *options)
        images.append(Image.open(min(output.glob("*.png"))).tobytes())
    torch.testing.assert_close(weights[1], weights[0])
    assert images[1] == images[0]


@pytest.mark.parametrize(("options", "pairs_per_prompt"), [({}, [2, 8, 1]), ({"keep": 2}, [2, 2])])
def test_only_derived_values_follow_an_edit(write_run_config, options, pairs_per_prompt):
    rewards = [{"name": "image-stats", "options": {"metric": "saturation"}}]  # without ties
    folder = train(
        write_run_config(sampling={"samples_per_prompt": 4}, algorithm={"options": options}, rewards=rewards)
    )
    for round, samples_per_prompt in zip(range(2, len(pairs_per_prompt) + 1), (16, 2), strict=False):
        edit(folder, sampling={"samples_per_prompt": samples_per_prompt}, evaluation={"early_stopping": False})
        run("resume", folder, "--rounds", round)
    assert [report.selected / 2 for report in read_metrics(folder / "metrics.jsonl")[1:]] == pairs_per_prompt


def test_run_keeps_the_defaults_of_the_version_that_started_it(write_run_config, monkeypatch):
    folder = train(write_run_config(adapter={"rank": None}))
    monkeypatch.setitem(DEFAULTS, "adapter.rank", 3)
    saved = load_config(folder / "config.yaml")
    assert resolve(prepare_resume(saved)).adapter == saved.adapter
    given = load_config(folder / "given.yaml")  # as `align` passes them
    assert resolve(prepare_resume(given)).adapter == saved.adapter


def run_advised_command(folder: Path) -> Path:
    """Run the command that the refusal to resume ends with, and return the folder of the new run."""
    line = run_cli_failing("resume", folder, "--allow-code", code=1)
    run(*shlex.split(line.split("`")[-2])[1:])
    return folder.with_name(f"{folder.name}-2")


@pytest.mark.parametrize(
    ("changes", "continues"),
    [
        # The toy model's own prompts are checked without a download.
        ({"prompts": {"source": ["a cat's hat", "a dog"]}, "evaluation": {"prompts": ["a red cross"]}}, True),
        ({"rewards": [{"name": "jpeg", "weight": -2}]}, True),
        ({"algorithm": {"name": "dpo"}}, True),
        ({"adapter": {"rank": 4}}, False),
    ],
)
def test_refusal_gives_a_command_that_applies_the_change(finished_run, tmp_path, changes, continues):
    folder = shutil.copytree(finished_run, tmp_path / "my runs" / "first")
    edit(folder, **changes)
    new_folder = run_advised_command(folder)
    config = load_config(new_folder / "config.yaml")
    assert config.adapter.init_from == (str(folder / "lora") if continues else None)
    edit(new_folder, **changes)
    assert load_config(new_folder / "config.yaml") == config


def test_run_with_a_higher_kl_weight_starts_from_the_base_model(finished_run, tmp_path):
    folder = shutil.copytree(finished_run, tmp_path / "first")
    options = load_config(folder / "config.yaml").algorithm.options
    edit(folder, algorithm={"options": options | {"kl_weight": 50.0}})
    config = load_config(run_advised_command(folder) / "config.yaml")
    assert config.algorithm.options["kl_weight"] == 50
    assert config.adapter.init_from is None  # the penalty would hold the run at that LoRA


@pytest.mark.parametrize(
    ("changes", "named"),
    [
        ({"adapter": {"rank": 4}}, "(adapter.rank: 2 -> 4)"),
        ({"adapter": {"rank": 4, "alpha": 1}}, "(adapter.alpha: 2.0 -> 1.0; adapter.rank: 2 -> 4)"),
        ({"adapter": {"method": "dora"}}, "(adapter.method: 'lora' -> 'dora')"),
        ({"algorithm": {"name": "dpo", "options": {}}}, "(algorithm.name: 'raft' -> 'dpo')"),
    ],
)
def test_refusal_names_only_settings_that_the_user_gave(finished_run, tmp_path, changes, named):
    folder = shutil.copytree(finished_run, tmp_path / "first")
    edit(folder, **changes)
    assert named in run_cli_failing("resume", folder, "--rounds=2", code=1)


def test_refusal_of_an_edited_file_gives_a_command(write_run_config, tmp_path):
    prompts = tmp_path / "prompts.txt"
    prompts.write_text("a cat\na dog\n")
    (tmp_path / "mine.py").write_text("def red(images): return [image.getpixel((0, 0))[0] for image in images]")
    folder = train(write_run_config(prompts={"source": str(prompts)}, rewards=[{"name": f"{tmp_path}/mine.py:red"}]))
    prompts.write_text("a cat\na dog\na bird\n")
    assert read_metrics(run_advised_command(folder) / "metrics.jsonl")[1].requested == 6


def copy_from_other_machine(finished_run: Path, folder: Path, **changes: object) -> Path:
    """Copy a run, and give it the settings that another machine would have saved."""
    shutil.copytree(finished_run, folder)
    edit(folder, **changes)
    return folder


T4 = {"model": {"device": "auto", "dtype": "fp16"}, "training": {"precision": "fp16"}}


@pytest.mark.skipif(torch.cuda.is_available(), reason="needs a machine without a GPU")
@pytest.mark.parametrize(
    "changes",
    [T4, T4 | {"model": {"device": "cuda", "dtype": "fp16", "quantization": "nf4", "attention": "flash"}}],
    ids=["fp16", "cuda"],
)
def test_first_error_on_another_machine_has_a_command_that_works(finished_run, tmp_path, changes):
    folder = copy_from_other_machine(finished_run, tmp_path / "My Drive" / "first", **changes)
    line = run_cli_failing("resume", folder)
    run(*shlex.split(line.split("`")[-2])[1:], "--rounds=1")
    config = load_config(folder.with_name("first-2") / "config.yaml")
    assert config.adapter.init_from == str(folder / "lora")
    assert (config.model.dtype, config.training.precision) == ("fp32", "fp32")


@pytest.mark.skipif(torch.cuda.is_available(), reason="needs a machine without a GPU")
def test_align_does_not_resume_fp16_on_a_cpu(finished_run, model, tmp_path):
    copy_from_other_machine(finished_run, tmp_path / "first", **T4)
    with pytest.raises(ConfigError, match=r"align\(\.\.\., name='first-2', adapter=\{'init_from'"):
        raftdiff.align(model, ["a", "b"], "jpeg", output=tmp_path, name="first", resume=True)


def test_other_dtype_continues_from_the_lora(finished_run, tmp_path, monkeypatch, caplog):
    monkeypatch.setattr("torch.backends.mkldnn.is_available", lambda: False)  # so the CPU has no bf16
    folder = copy_from_other_machine(finished_run, tmp_path / "first", model={"dtype": "bf16"})
    error = run_cli("resume", folder).err.splitlines()[-1]
    assert f"--adapter.init_from={folder / 'lora'}" in error
    assert "--model.dtype=bf16" in error
    [warning] = [message for message in caplog.messages if "no instructions for bf16" in message]
    assert f"--adapter.init_from={folder / 'lora'}" in warning
    assert "--model.dtype=bf16" not in warning


def test_out_of_memory_names_the_command_that_takes_its_advice(finished_run, tmp_path):
    def run_out_of_memory(module: object, args: object) -> None:
        if isinstance(module, UNet2DConditionModel) and torch.is_grad_enabled():
            raise torch.OutOfMemoryError

    folder = shutil.copytree(finished_run, tmp_path / "first")
    with register_module_forward_pre_hook(run_out_of_memory):
        error = run_cli("resume", folder, "--rounds=3").err.splitlines()[-1]
    assert "model.dtype" in error
    run(*shlex.split(error.split("`")[-2])[1:], "--sampling.num_inference_steps=1")
    assert load_config(tmp_path / "first-2" / "config.yaml").adapter.init_from == str(folder / "lora")


def test_printed_resume_command_works_with_spaces_in_the_path(finished_run, tmp_path):
    folder = shutil.copytree(finished_run, tmp_path / "My Drive" / "Tom's runs" / "first")
    line = run_cli_failing("train", folder / "given.yaml", "--output", folder.parent, "--name=first", code=1)
    run(*shlex.split(line.split("`")[1])[1:])
