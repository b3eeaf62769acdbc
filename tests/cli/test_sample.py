"""Sampling from a model with and without a LoRA, and scoring the results."""

from __future__ import annotations

import json
import re
import shutil
from itertools import product
from pathlib import Path

import pytest
import torch
from PIL import Image
from safetensors.torch import load_file, save_file

from raftdiff.assembly.build import build
from raftdiff.cli.sample import write_images, write_texts
from raftdiff.core.types import Prompt, Sample
from raftdiff.loop.rounds import run_rounds
from support.cli import run_cli, run_cli_failing
from support.tiny_runs import make_tiny_config


@pytest.mark.integration
def test_sample_and_score_write_images_and_scores(tmp_path, model, finished_run):
    images = tmp_path / "images"
    prompts = tmp_path / "prompts.txt"
    prompts.write_text("a red circle\na blue square\n", encoding="utf-8")
    result = run_cli(
        *("sample", "--model", model, "--lora", finished_run / "lora", "--prompts", prompts, "--seeds", 2),
        *("--steps", 2, "--guidance", 1, "--output", images),
    )
    assert result.code == 0, result.err
    rows = [json.loads(line) for line in (images / "metadata.jsonl").read_text(encoding="utf-8").splitlines()]
    assert [(row["text"], row["seed"]) for row in rows] == [
        ("a red circle", 0),
        ("a red circle", 1),
        ("a blue square", 0),
        ("a blue square", 1),
    ]
    assert all((images / row["file_name"]).is_file() for row in rows) and (images / "grid.png").is_file()
    result = run_cli("score", images, "--reward", "jpeg", "--reward", "shapes-oracle", "--option", "jpeg.quality=50")
    assert result.code == 0 and "4/4" in result.out
    lines = (images / "scores.csv").read_text(encoding="utf-8").splitlines()
    assert lines[0] == "file_name,text,jpeg,shapes-oracle" and len(lines) == 5


@pytest.fixture
def portrait_run(tmp_path, model) -> Path:
    """The folder of a finished run with a size, a scheduler, a negative prompt and an argument of its own."""
    settings = {"path": str(model), "height": 32, "width": 16, "scheduler": "DDIMScheduler"}
    settings |= {"negative_prompt": "blur", "call_kwargs": {"eta": 0.5}}
    return run_rounds(build(make_tiny_config(tmp_path, rounds=1, model=settings, rewards=["jpeg"]))).folder


@pytest.mark.integration
def test_lora_defaults_to_sampling_settings_of_run(tmp_path, portrait_run):
    def sample(lora: Path, *more: object) -> tuple[tuple[int, int], str]:
        result = run_cli(
            "sample", "--lora", lora, "--prompts", "a cat", "--seeds", 1, "--output", tmp_path / "out", *more
        )
        assert result.code == 0, result.err
        return Image.open(tmp_path / "out" / "00000.png").size, result.out.split("\n")[0]

    used = "scheduler: DDIMScheduler, height: 32, width: 16, negative_prompt: blur, call_kwargs: {'eta': 0.5}"
    for lora in (portrait_run, portrait_run / "lora", portrait_run / "lora" / "pytorch_lora_weights.safetensors"):
        size, line = sample(lora)
        assert size == (16, 32) and f"{used}, num_inference_steps: 2, guidance_scale: 1.0" in line
    size, line = sample(portrait_run, "--height", 16, "--width", 32, "--steps", 3, "--guidance", 2)
    assert size == (32, 16) and "num_inference_steps: 3, guidance_scale: 2.0" in line


@pytest.mark.integration
def test_unwritable_output_is_reported(tmp_path, model):
    (tmp_path / "file").write_bytes(b"")
    arguments = ("sample", "--model", model, "--prompts", "a red circle", "--seeds", 1, "--steps", 2)
    for out in (tmp_path / "file", tmp_path / "file" / "below"):
        result = run_cli(*arguments, "--output", out)
        assert result.code == 1 and f"cannot write {out}" in result.err and len(result.err.splitlines()) == 1


@pytest.mark.integration
def test_lora_changes_images_and_seed_reproduces_them(tmp_path, model, finished_run):
    def make_image(name: str, *more: object) -> bytes:
        arguments = ("sample", "--model", model, "--prompts", "a red circle", "--seeds", 1, "--steps", 2, *more)
        assert run_cli(*arguments, "--output", tmp_path / name).code == 0
        return (tmp_path / name / "00000.png").read_bytes()

    big = tmp_path / "big"
    big.mkdir()
    source = finished_run / "lora" / "pytorch_lora_weights.safetensors"
    save_file({name: 0.1 + tensor for name, tensor in load_file(source).items()}, big / source.name)
    assert make_image("one") == make_image("again") != make_image("aligned", "--lora", big)


@pytest.mark.integration
def test_lora_of_other_base_is_rejected(tmp_path, model, finished_run):
    source = finished_run / "lora" / "pytorch_lora_weights.safetensors"
    other = {
        name: tensor.repeat_interleave(2, dim=1) if "lora_A" in name else tensor
        for name, tensor in load_file(source).items()
    }
    (tmp_path / "other").mkdir()
    save_file(other, tmp_path / "other" / source.name)
    arguments = ("sample", "--model", model, "--prompts", "a red circle", "--output", tmp_path / "images", "--lora")
    line = run_cli_failing(*arguments, tmp_path / "other", code=1)
    assert "does not fit StableDiffusionPipeline" in line and "use a LoRA for a model of this family" in line
    assert "there is no such file or folder" in run_cli_failing(*arguments, tmp_path / "nothing", code=1)
    assert not (tmp_path / "images").exists()


def test_score_rejects_invalid_samples(tmp_path):
    assert "contains no prompts or examples" in run_cli_failing("score", tmp_path, "--reward", "jpeg")
    assert "write REWARD.NAME=VALUE" in run_cli_failing("score", tmp_path, "--reward", "jpeg", "--option", "quality=3")
    assert "--reward jpeg is given more than once" in run_cli_failing(
        "score", tmp_path, "--reward=jpeg", "--reward=jpeg"
    )
    (tmp_path / "metadata.jsonl").write_text("", encoding="utf-8")
    assert "contains no prompts or examples" in run_cli_failing("score", tmp_path, "--reward", "jpeg")


@pytest.mark.integration
def test_foreign_config_beside_lora_is_ignored(tmp_path, model, finished_run):
    (tmp_path / "config.yaml").write_text("of_another_trainer: true")
    lora = shutil.copy(finished_run / "lora" / "pytorch_lora_weights.safetensors", tmp_path / "style.safetensors")
    result = run_cli(
        "sample", "--model", model, "--lora", lora, "--prompts", "a", "--steps", 2, "--output", tmp_path / "out"
    )
    assert result.code == 0, result.err
    assert "typo is not a run folder" in run_cli_failing("resume", tmp_path / "typo")


def test_score_uses_input_images_of_edits(tmp_path):
    for name, size in {"red": 64, "blue": 64, "large-red": 96}.items():
        Image.new("RGB", (size, size), name.removeprefix("large-")).save(tmp_path / f"{name}.png")
    rows = [{"image": "large-red.png", "target": f"{color}.png", "text": "paint it"} for color in ("red", "blue")]
    (tmp_path / "metadata.jsonl").write_text("\n".join(map(json.dumps, rows)))
    result = run_cli("score", tmp_path, "--reward=input-similarity", "--option=input-similarity.model=shapes")
    assert result.code == 0 and "2/2" in result.out, result.err
    kept, changed = (line.split(",") for line in (tmp_path / "scores.csv").read_text().splitlines()[1:])
    assert (kept[0], changed[0]) == ("red.png", "blue.png")
    assert float(kept[2]) == pytest.approx(1, abs=1e-4) and float(changed[2]) < 0.99


@pytest.mark.parametrize("modality", ["image", "text"])
def test_score_interval_covers_shared_seeds(tmp_path, modality):
    samples = []
    for prompt, seed in product("abcdefghijkl", range(4)):
        image = torch.full((3, 8, 8), seed, dtype=torch.uint8)
        samples.append(Sample(id=f"{prompt}{seed}", prompt=Prompt(text=prompt), seed=seed, image=image, text=str(seed)))
    records = [{}] * len(samples)
    if modality == "image":
        path = write_images(tmp_path / "images", samples, records, columns=4).parent
        source = "def value(images, prompts):\n    return [image.getpixel((0, 0))[0] for image in images]"
    else:
        path = write_texts(tmp_path, samples, records)
        source = "def value(texts, prompts):\n    return [int(text) for text in texts]"
    (tmp_path / "mine.py").write_text(source)
    result = run_cli("score", path, "--reward", f"{tmp_path / 'mine.py'}:value", "--allow-code")
    assert "-0.5543 to 3.554" in result.out, result.err  # Student's t interval of 0, 1, 2 and 3


def test_score_uses_reference_column_of_texts(tmp_path):
    rows = [{"prompt": "2+2", "completion": "4", "answer": "4"}, {"prompt": "2+3", "completion": "4", "answer": "5"}]
    (tmp_path / "texts.jsonl").write_text("\n".join(map(json.dumps, rows)))
    assert run_cli("score", tmp_path / "texts.jsonl", "--reward", "exact-match").code == 0
    assert (tmp_path / "texts-scores.csv").read_text().splitlines()[1:] == ["2+2,4,1.0", "2+3,4,0.0"]


def test_score_takes_function_from_file_only_with_allow_code(tmp_path):
    (tmp_path / "mine.py").write_text("def size(texts, prompts, scale=1):\n    return [scale * len(t) for t in texts]")
    (tmp_path / "texts.jsonl").write_text('{"prompt": "2+2", "completion": "four"}')
    name = f"{tmp_path / 'mine.py'}:size"
    command = ("score", tmp_path / "texts.jsonl", "--reward", name, "--option", f"{name}.scale=2")
    assert "--allow-code" in run_cli_failing(*command)
    assert run_cli(*command, "--allow-code").code == 0
    assert (tmp_path / "texts-scores.csv").read_text().splitlines() == ["prompt,completion,size", "2+2,four,8.0"]


@pytest.mark.integration
def test_full_fine_tune_as_lora_gives_working_remedy(write_run_config, tmp_path, model):
    assert run_cli("train", write_run_config(adapter={"method": "full", "rank": None})).code == 0
    run, arguments = tmp_path / "runs" / "run", ("sample", "--prompts", "a", "--steps", 2, "--output", tmp_path / "out")
    assert "adapter.method: full" in run_cli_failing(*arguments, "--lora", run, code=1)
    assert "full model weights" in run_cli_failing(
        "train", write_run_config(name="next", adapter={"init_from": str(run)}), code=1
    )
    shutil.copytree(run / "lora" / "unet", shutil.copytree(model, tmp_path / "copy") / "unet", dirs_exist_ok=True)
    assert run_cli(*arguments, "--model", tmp_path / "copy").code == 0


@pytest.mark.integration
def test_path_options_expand_tilde(tmp_path, finished_run, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.chdir(tmp_path)
    shutil.copytree(finished_run, tmp_path / "home" / "run")
    (tmp_path / "home" / "prompts").write_text("a cat\na dog\n")
    result = run_cli("sample", "--lora=~/run", "--prompts=~/prompts", "--seeds=1", "--output=~/images")
    assert result.code == 0 and "2 images" in result.out, result.err
    assert run_cli("score", "~/images", "--reward=jpeg").code == 0
    assert (tmp_path / "home" / "images" / "scores.csv").is_file() and not (tmp_path / "~").exists()


@pytest.mark.parametrize("option", ["--batch-size", "--height", "--width"])
def test_zero_size_is_rejected(tmp_path, option):
    assert "must be 1 or more, not 0" in run_cli_failing(
        "sample", "--prompts=a", "--steps=1", option, 0, "--output", tmp_path
    )


@pytest.mark.parametrize(
    ("function", "reason"),
    [
        ("completion_ids, **kwargs: [len(ids) for ids in completion_ids]", "only the texts of a run have tokens"),
        ("completions, **kwargs: [len(turns[0]['content']) for turns in completions]", "conversations"),
        ("completions, solution: [None]", "returned None.*'The capital.'.*'solution': 'Paris'"),
        ("completions, answer: [1]", "needs a column for its argument `answer`"),
    ],
)
def test_score_fails_with_the_reason_if_nothing_is_scored(tmp_path, function, reason):
    (tmp_path / "mine.py").write_text(f"reward = lambda {function}")
    texts = tmp_path / "texts.jsonl"
    texts.write_text('{"prompt": "The capital?", "completion": "Rome", "solution": "Paris"}')
    line = run_cli_failing("score", texts, "--reward", f"{tmp_path / 'mine.py'}:reward", "--allow-code", code=1)
    assert re.search(reason, line)
