"""`raftdiff evaluate` and `evaluate_lora` on LoRAs that no run has trained."""

from __future__ import annotations

import copy
from dataclasses import fields
from pathlib import Path
from typing import Any

import numpy as np
import peft
import pytest
import torch
from diffusers import StableDiffusionPipeline
from diffusers.utils import convert_state_dict_to_diffusers
from safetensors.torch import load_file, save_file
from transformers import AutoModelForCausalLM, AutoTokenizer

import raftdiff
from raftdiff.pipelines.lora.lora import list_adapters
from raftdiff.reporting.strengths import MixComparison, write_sweep_report
from support.cli import run_cli, run_cli_failing
from support.tiny_runs import make_pipeline_run, make_tiny_config, make_tiny_pipeline, redness

pytestmark = pytest.mark.integration

PROMPTS = [f"a red circle {index}" for index in range(6)]
OPTIONS: dict[str, Any] = {"prompts": PROMPTS, "num_inference_steps": 2, "seeds_per_prompt": 2}


@pytest.fixture(autouse=True)
def in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def save_lora(folder: Path, component: str = "unet", scale: float = 1.0) -> Path:
    """Save a random LoRA as the training scripts of diffusers do."""
    module = getattr(make_tiny_pipeline(), component)
    targets = ["to_v", "to_out.0"] if component == "unet" else ["v_proj", "out_proj"]
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(0)
        module.add_adapter(peft.LoraConfig(r=2, lora_alpha=2, target_modules=targets, init_lora_weights=False))
    state = {name: scale * tensor for name, tensor in peft.get_peft_model_state_dict(module).items()}
    layers = {f"{component}_lora_layers": convert_state_dict_to_diffusers(state)}
    StableDiffusionPipeline.save_lora_weights(folder, **layers)
    return folder / "pytorch_lora_weights.safetensors"


def load_with_diffusers(file: Path) -> Any:
    pipeline = make_tiny_pipeline()
    pipeline.load_lora_weights(file.parent, weight_name=file.name)
    return pipeline


def brightness(images: list[Any], prompts: list[str]) -> list[float]:
    return [float(np.mean(image)) for image in images]


@pytest.mark.parametrize("component", ["unet", "text_encoder"])
def test_file_and_loaded_pipeline_get_the_same_scores(tmp_path, component):
    file = save_lora(tmp_path, component, scale=3.0)
    pipeline = load_with_diffusers(file)
    weights = copy.deepcopy(getattr(pipeline, component).state_dict())
    loaded = raftdiff.evaluate_lora(pipeline, reward=brightness, **OPTIONS)
    base_pipeline = make_tiny_pipeline()
    from_file = raftdiff.evaluate_lora(file, pipeline=base_pipeline, reward=brightness, **OPTIONS)
    without = raftdiff.evaluate_lora(file, pipeline=base_pipeline, strength=0, reward=brightness, **OPTIONS)

    base_N, aligned_N = (side[0].per_sample["brightness"] for side in (loaded.base, loaded.aligned))
    assert np.abs(np.subtract(aligned_N, base_N)).mean() > 0.1
    assert from_file.aligned[0].per_sample["brightness"] == pytest.approx(aligned_N, abs=0.02)
    assert without.aligned[0].per_sample["brightness"] == pytest.approx(base_N, abs=0.02)
    assert without.verdict.kind == "unchanged"
    assert len({result.report_path for result in (loaded, from_file, without)}) == 3
    assert not list_adapters(getattr(base_pipeline, component))
    torch.testing.assert_close(getattr(pipeline, component).state_dict(), weights, rtol=0, atol=0)


def test_command_prints_table_and_verdict_and_writes_pairs_with_the_trigger(tmp_path):
    make_tiny_pipeline().save_pretrained("model")
    save_file(load_file(save_lora(tmp_path, scale=3.0)), "ink.safetensors", {"modelspec.trigger_phrase": "sks"})
    Path("prompts.txt").write_text("\n".join(PROMPTS), encoding="utf-8")
    arguments = ["--model", "model", "--reward", "jpeg", "--prompts", "prompts.txt", "--steps", 2, "--seeds", 1]
    result = run_cli("evaluate", "ink.safetensors", *arguments)
    assert result.code == 0, result.err
    assert "95% interval" in result.out
    assert "This LoRA is " in result.out
    html = Path("runs/evaluations/ink/report.html").read_text(encoding="utf-8")
    assert html.index('<p class="verdict') < html.index('alt="before: sks') < html.index('alt="after: sks')
    assert 'id="other-prompts"' in html


def test_reports_have_no_absolute_paths(tmp_path):
    folder = tmp_path / "my user"
    make_tiny_pipeline().save_pretrained(folder / "model")
    loras = [save_lora(folder / "ink"), save_lora(folder / "chalk", scale=2.0)]
    options = OPTIONS | {"model": folder / "model", "reward": "jpeg", "seeds_per_prompt": 1}
    for lora, strength in ((None, 1), (loras[0], 1), (loras[0], [0.5, 1]), (loras, [(1, 0.5)])):
        result = raftdiff.evaluate_lora(lora, strength=strength, **options)
        assert "my user" not in result.report_path.read_text(encoding="utf-8")

    class Recommending(MixComparison):
        recommended = (1.0, 0.5)

    mix = Recommending(**{field.name: getattr(result, field.name) for field in fields(result)})
    write_sweep_report(mix, [([], [])], title="mix")
    html = mix.report_path.read_text(encoding="utf-8")
    assert "--model model --strength 1 0.5" in html
    assert "my user" not in html
    assert str(loras[0]) in mix.export_command


def test_gain_rests_on_the_given_reward_and_follows_its_weight(tmp_path):
    pipeline = make_tiny_pipeline()
    pipeline.vae.decoder.conv_out.weight.data *= 0.3
    config = peft.LoraConfig(r=1, target_modules=["decoder.conv_out"], lora_bias=True)
    peft.inject_adapter_in_model(config, pipeline.vae)
    pipeline.vae.decoder.conv_out.lora_B["default"].bias.data = torch.tensor([0.02, 0.0, -0.02])
    better = raftdiff.evaluate_lora(pipeline, reward=redness, **OPTIONS).verdict
    assert better.kind == "healthy"
    assert "only the scores of redness confirm the gain" in better.summary
    assert raftdiff.evaluate_lora(pipeline, reward={redness: -1}, **OPTIONS).verdict.summary.startswith("Do not use")


def test_lora_that_overflows_is_broken(tmp_path):
    file = save_lora(tmp_path, scale=1e25)
    assert (
        raftdiff.evaluate_lora(file, pipeline=make_tiny_pipeline(), reward=redness, **OPTIONS).verdict.kind == "broken"
    )


def test_lora_of_a_run_takes_another_reward_and_the_settings_of_the_run(tmp_path):
    run = raftdiff.run_rounds(make_pipeline_run(make_tiny_config(tmp_path, rounds=1)))
    result = raftdiff.evaluate_lora(run.folder, pipeline=make_tiny_pipeline(), reward=brightness, prompts=PROMPTS[:2])
    assert result.config.sampling.num_inference_steps == 2
    assert result.aligned[0].gains["brightness"].mean != 0
    report = run.report_path.read_text(encoding="utf-8")
    assert f"Round 1 is {run.verdict.kind}" in report
    assert "./evaluations/1/report.html" in report


def test_peft_model_is_compared_with_its_base():
    path = raftdiff.model_path("shapes", "text")
    config = peft.LoraConfig(r=4, lora_alpha=64, target_modules="all-linear", init_lora_weights=False)
    model = peft.get_peft_model(AutoModelForCausalLM.from_pretrained(path), config)
    model.save_pretrained("adapter")
    options = {
        "reward": "length",
        "prompts": ["un cercle rouge", "un triangle vert", "une croix bleue"],
        "seeds_per_prompt": 1,
        "max_new_tokens": 12,
    }
    loaded = raftdiff.evaluate_lora((model, AutoTokenizer.from_pretrained(path)), **options)
    from_file = raftdiff.evaluate_lora("adapter", model="shapes", modality="text", **options)
    assert loaded.verdict.kind != "unchanged"
    assert from_file.aligned[0].per_sample["length"] == loaded.aligned[0].per_sample["length"]


def test_win_rate_is_rejected(tmp_path):
    def win_rate(images: list[Any], prompts: list[str]) -> np.ndarray:
        score_B = np.array(brightness(images, prompts))
        return (score_B[:, None] > score_B).mean(1)

    with pytest.raises(raftdiff.ConfigError, match="depends on the other images"):
        raftdiff.evaluate_lora(load_with_diffusers(save_lora(tmp_path)), reward=win_rate, **OPTIONS)


@pytest.mark.parametrize(
    ("change", "hint"),
    [("unload_lora_weights", "no active LoRA"), ("disable_lora", "no active LoRA"), ("fuse_lora", "unfuse_lora")],
)
def test_pipeline_whose_lora_cannot_be_turned_off_is_rejected(tmp_path, change, hint):
    pipeline = load_with_diffusers(save_lora(tmp_path))
    getattr(pipeline, change)()
    with pytest.raises(raftdiff.ConfigError, match=hint):
        raftdiff.evaluate_lora(pipeline, reward=redness, **OPTIONS)


def test_file_on_a_pipeline_with_another_lora_is_rejected(tmp_path):
    file = save_lora(tmp_path)
    with pytest.raises(raftdiff.ConfigError, match="unload_lora_weights"):
        raftdiff.evaluate_lora(file, pipeline=load_with_diffusers(file), reward=redness, **OPTIONS)


@pytest.mark.parametrize("missing", ["--model", "--reward", "--prompts"])
def test_missing_option_is_named(tmp_path, missing):
    options = {"--model": "shapes", "--reward": "jpeg", "--prompts": "shapes:bare/8"}
    arguments = [f"{option}={value}" for option, value in options.items() if option != missing]
    assert missing in run_cli_failing("evaluate", save_lora(tmp_path), *arguments)
    assert not Path("runs").exists()
