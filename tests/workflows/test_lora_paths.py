"""Every command takes a LoRA as other trainers leave it, with what lies beside it."""

from __future__ import annotations

import json
import shutil
from pathlib import Path
from typing import Any

import numpy as np
import peft
import pytest
import torch
from PIL import Image
from safetensors.torch import load_file, save_file
from transformers import AutoModelForCausalLM, AutoTokenizer

import raftdiff
from raftdiff.assembly.build import load_model
from raftdiff.assembly.triggers import read_lora_triggers
from raftdiff.config.schema import AdapterConfig
from raftdiff.pipelines.language.model import LanguageModel
from raftdiff.pipelines.language.policy import LanguagePolicy
from raftdiff.pipelines.lora.files import find_lora_file, name_lora, read_shapes
from raftdiff.pipelines.lora.names import LORA_A, LORA_B
from raftdiff.pipelines.lora.read import read_lora, revive_zero_ranks
from support.cli import run_cli, run_cli_failing
from support.tiny_runs import make_pipeline_run, make_tiny_config, make_tiny_pipeline

pytestmark = pytest.mark.integration

OPTIONS: dict[str, Any] = {"prompts": ["a red circle", "a cross"], "num_inference_steps": 2, "seeds_per_prompt": 1}
TEMPLATE = "{% for message in messages %}un {{ message['content'] }} vert{% endfor %}"


@pytest.fixture(autouse=True)
def in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def brightness(images: list[Any], prompts: list[str]) -> list[float]:
    return [float(np.mean(image)) for image in images]


def save_lora(file: Path, unet: torch.nn.Module | None = None) -> Path:
    """Save a random LoRA of rank 2 on the values of each attention layer."""
    generator = torch.Generator().manual_seed(0)
    state = {}
    for name, layer in (unet or make_tiny_pipeline().unet).named_modules():
        if name.endswith("to_v"):
            state[f"unet.{name}{LORA_A}"] = torch.randn(2, layer.in_features, generator=generator) / 4
            state[f"unet.{name}{LORA_B}"] = torch.randn(layer.out_features, 2, generator=generator) / 4
    file.parent.mkdir(parents=True, exist_ok=True)
    if file.suffix == ".bin":
        torch.save(state, file)
    else:
        save_file(state, file)
    return file


def evaluate(lora: Path, **options: Any) -> raftdiff.LoraEvaluation:
    return raftdiff.evaluate_lora(lora, reward=brightness, **{"pipeline": make_tiny_pipeline(), **OPTIONS, **options})


@pytest.mark.parametrize("name", ["ink.safetensors", "pytorch_lora_weights.bin", "lora/ink.safetensors"])
def test_folder_of_another_trainer_gives_its_lora(tmp_path, name):
    folder = tmp_path / "ink"
    file = save_lora(folder / name)
    (folder / "config.yaml").write_text("job: extension\n")
    (folder / "optimizer.bin").write_bytes(b"state")
    assert find_lora_file(folder) == file
    assert "belongs to no run" in run_cli_failing("evaluate", folder)
    expected = read_lora(save_lora(tmp_path / "plain.safetensors"), make_tiny_pipeline())
    torch.testing.assert_close(read_lora(folder, make_tiny_pipeline()), expected)
    assert evaluate(folder).aligned[0].gains["brightness"].mean != 0


def test_sample_takes_a_foreign_folder_and_the_trigger_beside_the_file(tmp_path):
    file = save_lora(tmp_path / "ink" / "ink.safetensors", load_model(raftdiff.RunConfig().model).unet)
    file.with_name("config.yaml").write_text("job: extension\n")
    file.with_suffix(".json").write_text(json.dumps({"activation text": "zwx ink"}))
    run_cli("sample", "--lora", file.parent, "--prompts", "a red circle", "--seeds", "1", "--steps", "2")
    assert "zwx ink" in Path("images/metadata.jsonl").read_text()


def test_trigger_of_the_header_precedes_that_of_civitai(tmp_path):
    file = save_lora(tmp_path / "ink.v2.safetensors")
    (tmp_path / "ink.v2.civitai.info").write_text(json.dumps({"trainedWords": ["zwx ink,", "monochrome"]}))
    assert read_lora_triggers(file) == ["zwx ink, monochrome"]
    save_file(load_file(file), tmp_path / "new.safetensors", {"modelspec.trigger_phrase": "sks"})
    (tmp_path / "new.json").write_text(json.dumps({"activation text": "other"}))
    assert read_lora_triggers(tmp_path / "new.safetensors") == ["sks"]


@pytest.mark.parametrize("name", ["pytorch_lora_weights.safetensors", "ink.safetensors"])
def test_checkpoints_have_their_own_names_and_reports(tmp_path, name):
    files = [save_lora(tmp_path / "ink" / f"checkpoint-{step}" / name) for step in (500, 1000)]
    assert [name_lora(file) for file in files] == ["ink-checkpoint-500", "ink-checkpoint-1000"]
    report = evaluate(files[0], strength=0.5).report_path
    assert report.parent.name == "ink-checkpoint-500"
    page = report.read_text(encoding="utf-8")
    assert "ink-checkpoint-500 at strength 0.5" in page
    assert str(tmp_path) not in page
    with pytest.raises(raftdiff.WeightsError, match="checkpoint-1000, checkpoint-500"):
        find_lora_file(tmp_path / "ink")


def test_pickle_with_code_is_not_run(tmp_path):
    class Touch:
        def __reduce__(self) -> tuple:
            return Path.touch, (tmp_path / "touched",)

    torch.save({"unet.x": Touch()}, tmp_path / "pytorch_lora_weights.bin")
    with pytest.raises(raftdiff.WeightsError, match="pickle"):
        read_lora(tmp_path, make_tiny_pipeline())
    with pytest.raises(raftdiff.WeightsError, match="export it as safetensors$"):  # downloading it again cannot help
        read_shapes(tmp_path / "pytorch_lora_weights.bin")
    assert not (tmp_path / "touched").exists()


def save_lokr(file: Path, unet: torch.nn.Module) -> Path:
    generator = torch.Generator().manual_seed(0)
    state = {}
    for name, layer in unet.named_modules():
        if name.endswith(("to_v", "conv2")):
            rows, columns, *kernel = layer.weight.shape
            key = f"lora_unet_{name.replace('.', '_')}"
            state[f"{key}.lokr_w1"] = torch.randn(2, 2, generator=generator) / 4
            state[f"{key}.lokr_w2"] = torch.randn(rows // 2, columns // 2, *kernel, generator=generator) / 2
    save_file(state, file)
    return file


def test_lokr_is_sampled_like_its_merged_model(tmp_path):
    file = save_lokr(tmp_path / "lokr.safetensors", load_model(raftdiff.RunConfig().model).unet)
    merged = load_model(raftdiff.RunConfig().model)
    raftdiff.load_lora(merged, str(file), 0.1)
    merged.save_pretrained("merged-model")

    def sample(name: str, *options: object) -> np.ndarray:
        result = run_cli("sample", *options, "--prompts", "a red circle", "--seeds=1", "--steps=2", "--output", name)
        assert result.code == 0, result.err
        [image] = Path(name).glob("[0-9]*.png")
        return np.asarray(Image.open(image), dtype=float)

    attached = sample("attached", "--lora", file, "--strength=0.1")
    assert np.abs(attached - sample("base")).mean() > 1
    assert np.abs(attached - sample("merged", "--model=merged-model")).mean() < 0.1


def test_lokr_is_judged_like_its_merged_model(tmp_path):
    pipeline = make_tiny_pipeline()
    save_lokr(tmp_path / "lokr.safetensors", pipeline.unet)
    merged = make_tiny_pipeline()
    raftdiff.load_lora(merged, str(tmp_path / "lokr.safetensors"), 0.5)
    plain = save_lora(tmp_path / "plain.safetensors")

    result = evaluate(tmp_path / "lokr.safetensors", pipeline=pipeline, strength=0.5)
    base_N, aligned_N = (side[0].per_sample["brightness"] for side in (result.base, result.aligned))
    assert aligned_N != pytest.approx(base_N, abs=0.1)
    assert aligned_N == pytest.approx(evaluate(plain, pipeline=merged).base[0].per_sample["brightness"], abs=0.02)
    assert base_N == pytest.approx(evaluate(plain, pipeline=pipeline).base[0].per_sample["brightness"], abs=0.02)


@pytest.mark.parametrize("name", ["chat_template.jinja", "tokenizer_config.json"])
def test_chat_template_of_a_peft_folder_is_used_and_kept(tmp_path, name):
    path = raftdiff.model_path("shapes", "text")
    config = peft.LoraConfig(r=2, target_modules="all-linear", init_lora_weights=False)
    peft.get_peft_model(AutoModelForCausalLM.from_pretrained(path), config).save_pretrained("plain")
    shutil.copytree("plain", "chat")
    Path("chat", name).write_text(TEMPLATE if name.endswith("jinja") else json.dumps({"chat_template": TEMPLATE}))
    model, tokenizer = AutoModelForCausalLM.from_pretrained(path), AutoTokenizer.from_pretrained(path)
    original = tokenizer.chat_template
    # Without a template, a conversation is rejected.
    tokenizer.chat_template = None
    options = {"reward": "length", "prompts": [[{"role": "user", "content": "cercle"}]], "seeds_per_prompt": 2}
    result = raftdiff.evaluate_lora("chat", pipeline=(model, tokenizer), max_new_tokens=4, **options)
    assert len(result.aligned[0].per_sample["length"]) == 2
    assert tokenizer.chat_template is None

    tokenizer.chat_template = original
    policy = LanguagePolicy(LanguageModel(transformer=model, tokenizer=tokenizer), AdapterConfig(init_from="chat"))
    policy.export(tmp_path / "trained")
    assert policy.tokenizer.chat_template == TEMPLATE
    assert (tmp_path / "trained" / "chat_template.jinja").read_text() == TEMPLATE


def test_block_of_zeros_trains_and_starts_as_it_was(tmp_path):
    state = load_file(save_lora(tmp_path / "ink.safetensors"))
    zeros = sorted(state)[:2]  # A and B of one layer
    state |= {name: torch.zeros_like(state[name]) for name in zeros}
    save_file(state, tmp_path / "zeros.safetensors")
    revived = revive_zero_ranks(state)
    for layer in (name.removesuffix(LORA_A) for name in state if name.endswith(LORA_A)):
        assert torch.equal(
            revived[layer + LORA_B] @ revived[layer + LORA_A], state[layer + LORA_B] @ state[layer + LORA_A]
        )

    adapter = {"init_from": str(tmp_path / "zeros.safetensors"), "rank": None, "targets": None}
    run = make_pipeline_run(make_tiny_config(tmp_path, rounds=1, adapter=adapter))
    untrained = raftdiff.evaluate(run.policy, [brightness], OPTIONS["prompts"], seeds_per_prompt=1).verdict
    assert "zeros.safetensors" in untrained.message
    assert "compared with the LoRA that it started from" in untrained.summary
    trained = read_lora(raftdiff.run_rounds(run).lora_path, make_tiny_pipeline())
    assert all(trained[name].any() for name in zeros)
