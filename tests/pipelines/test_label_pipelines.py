"""Diffusion models without prompts and with classes, against their own pipelines in diffusers."""

from __future__ import annotations

import json
import shutil
from functools import partial
from pathlib import Path
from typing import Any

import peft
import pytest
import torch
from diffusers import (
    DDPMPipeline,
    DDPMScheduler,
    DiffusionPipeline,
)
from diffusers.models.unets.unet_2d import UNet2DOutput
from PIL import Image

from raftdiff.app.models import ImageSettings, LoraFile, ModelManager, ModelVariant
from raftdiff.app.records import ImageRecord
from raftdiff.app.settings import ComparisonSettings
from raftdiff.config.schema import ModelConfig
from raftdiff.core.errors import ConfigError
from raftdiff.core.types import Prompt
from raftdiff.loop.rounds import run_rounds
from raftdiff.pipelines.diffusion.label_pipelines import add_prompt_interface
from raftdiff.pipelines.diffusion.policy import DiffusionPolicy
from raftdiff.pipelines.diffusion.sampler import DiffusionSampler
from raftdiff.storage.samples import open_evaluation_store
from support.cli import run_cli, run_cli_failing
from support.families.labels import MODELS, make_ddim, make_ddpm, make_dit, make_pndm, make_unet, score
from support.tiny_runs import make_pipeline_run, make_tiny_config

STEPS = 3


def generate_reference_images(pipeline: Any, seed: int, **call: Any) -> torch.Tensor:
    """What the pipeline of diffusers generates, float32 [3, H, W] from 0 to 255."""
    generator = torch.Generator().manual_seed(seed)
    images = pipeline(generator=generator, num_inference_steps=STEPS, output_type="np", **call).images
    return 255 * torch.from_numpy(images[0]).permute(2, 0, 1)


@pytest.mark.parametrize(
    ("build", "prompt", "call"),
    [
        (make_ddpm, "", {}),
        (partial(make_ddpm, 1), "", {}),
        (make_ddim, "a text for the rewards", {}),
        (make_pndm, "", {}),
        (make_dit, "Carassius auratus", {"class_labels": [1]}),
        (make_dit, "7", {"class_labels": [7], "guidance_scale": 1.0}),
    ],
)
def test_images_match_stock_pipeline(build, prompt, call):
    pipeline = build()
    sampler = DiffusionSampler(pipeline, num_inference_steps=STEPS, guidance_scale=call.get("guidance_scale"))
    for sample in sampler.sample([Prompt(text=prompt)] * 2, [3, 4]):
        assert (sample.image - generate_reference_images(pipeline, sample.seed, **call)).abs().max() <= 0.6
        assert sample.image.float().std() > 5


@pytest.mark.integration
def test_perfect_score_model_samples_data_distribution():
    pipeline, mean, spread = score(), 0.6, 0.1
    exact = lambda y, sigma_B: UNet2DOutput(-(y - mean) / (spread**2 + sigma_B.view(-1, 1, 1, 1) ** 2))  # noqa: E731
    pipeline.unet.forward = exact
    sampler = DiffusionSampler(pipeline, num_inference_steps=200, batch_size=32)
    samples = sampler.sample([Prompt(text="")] * 32, range(32))
    pixels = torch.stack([sample.image for sample in samples]) / 255
    assert pixels.mean() == pytest.approx(mean, abs=0.01) and pixels.std() == pytest.approx(spread, abs=0.01)


def test_score_model_loss_is_denoising_score_matching():
    pipeline = score()
    policy = DiffusionPolicy(pipeline, timesteps="uniform")
    image = torch.randint(256, (3, 8, 8), dtype=torch.uint8)
    samples = policy.output_encoder.encode([Prompt(text="")], [image])
    noise = policy.draw_noise(samples, torch.Generator().manual_seed(0))
    sigma = 0.01 * (50 / 0.01) ** ((noise.quantile_B * 2000).floor() / 1999)
    expected = (sigma * pipeline.unet(image / 255 + sigma * noise.eps, sigma).sample + noise.eps).square().mean()
    assert policy.per_sample_loss(samples, noise).item() == pytest.approx(expected.item(), rel=2e-3)


def run_of(model: str, /, output: Path, **settings: Any) -> Any:
    build, prompts = MODELS[model]
    plain = {"rounds": 1, "prompts": {"source": prompts}, "evaluation": {"seeds_per_prompt": 3}}
    sampling = {"samples_per_prompt": 4, "num_inference_steps": STEPS} | settings.pop("sampling", {})
    training = {"learning_rate": 0.02} | settings.pop("training", {})
    config = make_tiny_config(output, **plain | settings, sampling=sampling, training=training)
    return run_rounds(make_pipeline_run(config, pipeline=build()))


@pytest.mark.integration
@pytest.mark.parametrize("model", ["ddpm", "dit"])
def test_load_snippet_works_with_stock_pipeline(model, tmp_path):
    result = run_of(model, tmp_path)
    assert result.notes == ()
    before, after = (open_evaluation_store(result.folder, 1.0).read_samples(round)[0] for round in (0, 1))
    pipe, call = MODELS[model][0](), {"class_labels": [1], "guidance_scale": 1.0} if model == "dit" else {}
    exec(result.load_snippet, {"pipe": pipe})
    assert isinstance(pipe.unet if model == "ddpm" else pipe.transformer, peft.PeftModel)
    assert (after.image - generate_reference_images(pipe, after.seed, **call)).abs().max() <= 1.5
    assert (after.image.float() - before.image).abs().max() > 4


ALGORITHMS: dict[str, dict[str, Any]] = {
    **{name: {"algorithm": {"name": name}} for name in ("raft", "rest", "dpo", "reward-gradient")},
    "nft": {"algorithm": {"name": "nft"}, "training": {"ema_decay": 0.5}},
    "ddpo": {"algorithm": {"name": "ddpo"}, "training": {"steps": None}},
    "refl": {"algorithm": {"name": "reward-gradient", "options": {"variant": "refl", "last_steps": 2}}},
    "full": {"adapter": {"method": "full"}, "training": {"learning_rate": 1e-3}},
}


@pytest.mark.slow
@pytest.mark.parametrize("algorithm", ALGORITHMS)
@pytest.mark.parametrize("model", ["ddpm", "score", "dit"])
def test_every_algorithm_trains(model, algorithm, tmp_path):
    guided = {"sampling": {"guidance_scale": 2.0} | ALGORITHMS[algorithm].get("sampling", {})} if model == "dit" else {}
    result = run_of(model, tmp_path, **ALGORITHMS[algorithm] | guided)
    assert result.notes == () and result.reports[1].training["gradient_norm"] > 0
    before, after = (
        open_evaluation_store(result.folder, 1.0 + bool(guided)).read_samples(round)[0] for round in (0, 1)
    )
    assert not torch.equal(before.latents, after.latents)


@pytest.mark.integration
@pytest.mark.parametrize("channels", [1, 3])
def test_uncaptioned_user_images_train_in_pixel_space(channels, tmp_path):
    (tmp_path / "own").mkdir()
    Image.new("RGB", (20, 20), (255, 51, 0)).save(tmp_path / "own" / "orange.png")
    data = {"path": str(tmp_path / "own"), "uncaptioned": "empty"}
    config = make_tiny_config(tmp_path, rounds=1, prompts={"source": []}, algorithm={"name": "sft"}, data=data)
    run = make_pipeline_run(config, pipeline=make_ddpm(channels))
    assert run_rounds(run).reports[1].training["gradient_norm"] > 0
    [sample] = run.policy.output_encoder.encode(
        [Prompt(text="")], [torch.tensor([255, 51, 0]).view(3, 1, 1).expand(3, 8, 8)]
    )
    assert sample.latents[:, 0, 0].tolist() == pytest.approx([1, -0.6, -1] if channels == 3 else [-0.2])


@pytest.mark.integration
def test_unconditional_report_uses_seeds_in_place_of_prompts(tmp_path):
    result = run_of("ddpm", tmp_path)
    report = result.report_path.read_text(encoding="utf-8")
    assert report.count('alt="before: "') == 3 and '<figcaption dir="auto">' not in report
    gains = result.aligned[0].gains
    assert gains["redness"].count == 3 and gains["redness"].low < gains["redness"].high
    assert not gains["diversity"].excludes_zero  # one number has no interval
    assert [row.metric for row in result.rows if row.interval_values is None] == ["diversity"]
    model_card = (result.lora_path / "README.md").read_text(encoding="utf-8")
    assert "before-after.webp" in model_card


@pytest.mark.parametrize(
    ("model", "prompts", "warns"), [("ddpm", [], False), ("ddpm", ["a car"], False), ("dit", ["1"], True)]
)
def test_only_a_conditional_model_is_told_to_hold_out_prompts(model, prompts, warns, tmp_path):
    config = make_tiny_config(tmp_path, prompts={"source": prompts})
    run = make_pipeline_run(config, pipeline=MODELS[model][0]())
    assert (run.overlap_warning is not None) == warns


@pytest.mark.integration
def test_app_compares_without_prompt(tmp_path):
    result = run_of("ddpm", tmp_path)
    models = ModelManager(ModelConfig(), [LoraFile(name="red", path=result.lora_path)], pipeline=make_ddpm())
    asked = ComparisonSettings(prompts=("",), loras=("red",))
    asked.check(models)
    assert ImageRecord.from_query(ImageRecord(settings=asked).to_query()).settings == asked
    stored = open_evaluation_store(result.folder, 1.0).read_samples(1)[0]
    [drawn] = models.generate(
        ModelVariant(name="red", weights=(("red", 1.0),)), "", [stored.seed], ImageSettings(steps=STEPS)
    )
    assert (drawn.sample.image.float() - stored.image).abs().max() <= 1


@pytest.mark.integration
def test_flat_repository_plans_samples_and_merges(tmp_path):
    folder = tmp_path / "flat"
    make_ddpm().save_pretrained(folder)
    for part in ("unet", "scheduler"):  # as google/ddpm-cifar10-32 is published
        for file in (folder / part).iterdir():
            shutil.move(file, folder)
        (folder / part).rmdir()
    settings = {"model": str(folder), "prompts": [], "rewards": "jpeg", "output": str(tmp_path), "rounds": 1}
    settings |= {"sampling": {"samples_per_prompt": 2, "num_inference_steps": 2}, "tracker": "none"}
    (tmp_path / "run.yaml").write_text(json.dumps(settings))
    assert run_cli("plan", tmp_path / "run.yaml", "--no-probe").code == 0
    assert run_cli("train", tmp_path / "run.yaml").code == 0
    assert run_cli("sample", "--lora", tmp_path / "run", "--prompts", "", "--output", tmp_path / "images").code == 0
    assert len([*(tmp_path / "images").glob("0*.png")]) == 4
    assert run_cli("export", tmp_path / "run", "--merged").code == 0
    assert type(DiffusionPipeline.from_pretrained(tmp_path / "run" / "merged")) is DDPMPipeline


@pytest.mark.parametrize(
    ("model", "settings", "message"),
    [
        ("ddpm", {"prompts": {"source": ["a cat", "a dog"]}}, "DDPMPipeline .* reads no prompts"),
        ("dit", {"prompts": {"source": ["goldfisch"]}}, "class.*did you mean 'goldfish'"),
        ("dit", {"prompts": {"source": ["1000"]}}, "number from 0 to 999"),
        ("ddim", {"model": {"height": 16, "width": 16}}, "images of 8x8 pixels only"),
    ],
)
def test_unsupported_settings_are_rejected_early(model, settings, message, tmp_path):
    with pytest.raises(ConfigError, match=message):
        run_of(model, tmp_path, **settings)
    assert not (tmp_path / "run").exists()


def test_missing_model_is_reported_before_missing_prompts(tmp_path):
    assert "no model_index.json" in run_cli_failing("train", f"--model.path={tmp_path}", "--prompts.source=[]", code=1)


def test_learned_variance_is_dropped(caplog):
    pipeline = DDPMPipeline(make_unet(out_channels=6), DDPMScheduler(variance_type="learned_range"))
    with caplog.at_level("INFO", "raftdiff"):
        assert add_prompt_interface(pipeline)(num_inference_steps=2).images.shape == (1, 3, 8, 8)
    assert "fixed variance" in caplog.text and pipeline.scheduler.config.variance_type == "learned_range"
