"""Commands that open a run use the model that was trained, and the round and strength that were asked for."""

from __future__ import annotations

import json
import shutil
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch
from diffusers import DiffusionPipeline, EulerAncestralDiscreteScheduler, StableDiffusionPipeline
from peft import LoraConfig
from PIL import Image
from safetensors.torch import load_file

import raftdiff
from raftdiff.app.models import ImageSettings, LoraFile, ModelManager, ModelVariant
from raftdiff.app.runs import RunIndex
from raftdiff.app.state import AppConfig, load_app_state
from raftdiff.config.loading import dump_saved_config
from raftdiff.config.schema import AdapterConfig, ModelConfig
from raftdiff.core.errors import ConfigError, WeightsError
from raftdiff.pipelines.lora.apply import attach_lora
from raftdiff.storage.samples import open_evaluation_store
from support.align import describe_pipeline
from support.cli import run_cli, run_cli_failing
from support.families import generate_reference, make_pipeline, make_policy, perturb_adapter
from support.original_format import write_checkpoint, write_configuration
from support.rounding import assert_different, assert_same
from support.tiny_app import save_model
from support.tiny_runs import make_tiny_pipeline, redness
from support.tiny_text import goodness, make_tiny_language_model

PROMPT = "a red circle"
REWARDS = {"redness": redness}


def align(pipeline: Any, output: Path, **settings: Any) -> raftdiff.Result:
    defaults = {
        "rounds": 1,
        "adapter": {"rank": 2, "alpha": 4},
        "sampling": {"samples_per_prompt": 2, "num_inference_steps": 3, "guidance_scale": 1.0},
        "training": {"learning_rate": 0.02, "batch_size": 2, "steps": 2},
        "evaluation": {"seeds_per_prompt": 2},
    }
    options = {"output": str(output), "tracker": "none", "progress": False} | defaults | settings
    return raftdiff.align(pipeline, [PROMPT], redness, **options)


def read_stored(folder: Path, round: int) -> raftdiff.Sample:
    return open_evaluation_store(folder, 1.0).read_samples(round)[0]


def measure_levels(image: Image.Image, stored: raftdiff.Sample) -> float:
    """The largest difference from a stored image, in levels of 255."""
    return float((torch.tensor(np.array(image)).permute(2, 0, 1).float() - stored.image).abs().max())


def generate(pipeline: Any, stored: raftdiff.Sample) -> Image.Image:
    generator = torch.Generator().manual_seed(stored.seed)
    return pipeline(PROMPT, num_inference_steps=3, guidance_scale=1.0, generator=generator).images[0]


def sample(folder: Path, output: Path, *options: object) -> Image.Image:
    seed = read_stored(folder, 0).seed
    arguments = ["--prompts", PROMPT, "--seeds=1", "--first-seed", seed, "--output", output, *options]
    shown = run_cli("sample", "--lora", folder, *arguments)
    assert shown.code == 0, shown.err
    with Image.open(output / "00000.png") as image:
        return image.copy()


@pytest.fixture(scope="module")
def model(tmp_path_factory) -> Path:
    return save_model(tmp_path_factory.mktemp("model"))


@pytest.fixture(scope="module")
def trained(model, tmp_path_factory) -> SimpleNamespace:
    """A run of six rounds on a pipeline whose scheduler was replaced."""
    pipeline = DiffusionPipeline.from_pretrained(model)
    pipeline.scheduler = EulerAncestralDiscreteScheduler.from_config(pipeline.scheduler.config)
    evaluation = {"every": 1, "seeds_per_prompt": 2, "early_stopping": False}
    result = align(pipeline, tmp_path_factory.mktemp("runs"), rounds=6, evaluation=evaluation)
    return SimpleNamespace(pipeline=pipeline, result=result, folder=result.folder)


def replace_vae(pipeline: Any) -> None:
    pipeline.vae.decoder.conv_out.weight.data *= -1


def enable_freeu(pipeline: Any) -> None:
    pipeline.enable_freeu(s1=0.1, s2=0.1, b1=3.0, b2=3.0)


# -- the model that was trained ----------------------------------------------------------------------------------------


@pytest.mark.integration
def test_replaced_scheduler_is_restored(trained, tmp_path: Path):
    stored = read_stored(trained.folder, trained.result.exported.round)
    merged = raftdiff.export_merged(trained.folder, output=tmp_path / "merged")
    evaluation = raftdiff.evaluate_lora(trained.folder, rewards=REWARDS)
    assert measure_levels(sample(trained.folder, tmp_path), stored) <= 1
    assert measure_levels(generate(DiffusionPipeline.from_pretrained(merged), stored), stored) <= 1
    assert evaluation.base[0].per_sample["redness"] == pytest.approx(trained.result.base[0].per_sample["redness"])


@pytest.mark.parametrize(("change", "cause"), [(replace_vae, "differs in the model's vae"), (enable_freeu, "levels")])
@pytest.mark.slow
def test_other_changes_are_reported(change: Callable, cause: str, model: Path, tmp_path: Path, caplog):
    pipeline = DiffusionPipeline.from_pretrained(model)
    change(pipeline)
    folder = align(pipeline, tmp_path).folder

    assert cause in run_cli_failing("sample", "--lora", folder, "--prompts", PROMPT, "--output", tmp_path, code=1)
    assert cause in run_cli_failing("export", folder, "--merged", code=1)
    with pytest.raises(WeightsError, match=cause):
        raftdiff.evaluate_lora(folder, rewards=REWARDS)
    assert raftdiff.export_lora(folder, format="kohya").is_file()
    assert cause in caplog.text
    state = load_app_state(AppConfig(loras=[str(folder)]), RunIndex(tmp_path))
    [warning] = ModelManager(state.model, state.loras).find_mismatched_runs(state.runs)
    assert cause in warning


@pytest.mark.slow
def test_workflows_take_loaded_pipeline_and_leave_it_unchanged(model: Path, tmp_path: Path):
    pipeline = DiffusionPipeline.from_pretrained(model)
    replace_vae(pipeline)
    result = align(pipeline, tmp_path)
    stored = read_stored(result.folder, 1)
    before = describe_pipeline(pipeline)

    evaluation = raftdiff.evaluate_lora(result.folder, pipeline=pipeline, rewards=REWARDS)
    merged = raftdiff.export_merged(result.folder, pipeline=pipeline)
    raftdiff.export_lora(result.folder, pipeline=pipeline, format="kohya", strength=0.5)

    assert evaluation.aligned[0].per_sample["redness"] == pytest.approx(result.aligned[0].per_sample["redness"])
    assert measure_levels(generate(DiffusionPipeline.from_pretrained(merged), stored), stored) <= 1
    assert describe_pipeline(pipeline) == before
    assert measure_levels(generate(pipeline, stored), stored) <= 1


@pytest.mark.integration
def test_evaluate_takes_loaded_language_model(tmp_path: Path):
    language_model = make_tiny_language_model()
    model, tokenizer = language_model.transformer, language_model.tokenizer
    settings: dict[str, Any] = {"sampling": {"max_new_tokens": 4}, "training": {"learning_rate": 0.05}, "rounds": 1}
    result = raftdiff.align(
        model, ["good"], goodness, tokenizer=tokenizer, output=str(tmp_path), tracker="none", progress=False, **settings
    )
    evaluation = raftdiff.evaluate_lora(result.folder, pipeline=(model, tokenizer), rewards={"goodness": goodness})
    assert evaluation.aligned[0].per_sample["goodness"] == result.aligned[0].per_sample["goodness"]


@pytest.mark.slow
def test_run_on_single_file_asks_for_that_file(model: Path, tmp_path: Path):
    file = tmp_path / "model.safetensors"
    write_checkpoint(make_tiny_pipeline(), file)
    configuration = write_configuration(make_tiny_pipeline(), tmp_path / "configuration")
    pipeline = StableDiffusionPipeline.from_single_file(file, config=configuration)
    folder = align(pipeline, tmp_path).folder

    with pytest.raises(ConfigError, match="--model"):
        raftdiff.export_lora(folder, format="kohya")
    assert raftdiff.export_lora(folder, format="kohya", pipeline=pipeline).is_file()
    assert run_cli("export", folder, "--format=kohya", "--model", model).code == 0


@pytest.mark.integration
def test_app_opens_run_without_rewards_at_its_settings(trained, tmp_path: Path):
    folder = shutil.copytree(trained.folder, tmp_path / "votes")
    config = raftdiff.load_config(folder / "config.yaml").model_dump(mode="json")
    config |= {"rewards": [], "algorithm": {"name": "sft"}, "data": {"path": str(tmp_path)}}
    (folder / "config.yaml").write_text(dump_saved_config(raftdiff.RunConfig.model_validate(config)))
    defaults = load_app_state(AppConfig(loras=[str(folder)]), RunIndex(tmp_path)).defaults
    assert (defaults.steps, defaults.guidance) == (3, 1.0)


# -- rounds and strengths ----------------------------------------------------------------------------------------------


def test_every_round_is_ordinary_lora(trained, model: Path):
    paths = trained.result.config.paths
    round = next(round for round in (1, 2, 3) if not list(paths.checkpoints.glob(f"round-{round:04d}-*")))
    pipeline = DiffusionPipeline.from_pretrained(model, scheduler=trained.pipeline.scheduler)
    pipeline.load_lora_weights(paths.round_lora(round), weight_name="pytorch_lora_weights.safetensors")
    stored = read_stored(trained.folder, round)
    assert measure_levels(generate(pipeline, stored), stored) <= 1
    assert measure_levels(generate(pipeline, stored), read_stored(trained.folder, 6)) > 2


@pytest.mark.integration
def test_commands_take_round(trained, tmp_path: Path):
    stored = read_stored(trained.folder, 2)
    evaluation = raftdiff.evaluate_lora(trained.folder, round=2, rewards=REWARDS)
    assert run_cli("export", trained.folder, "--merged", "--round=2", "--output", tmp_path / "merged").code == 0
    state = load_app_state(AppConfig(loras=[str(trained.folder)], round=2), RunIndex(tmp_path))
    models = ModelManager(state.model, state.loras)
    [shown] = models.generate(models.variants()[1], PROMPT, [stored.seed], state.defaults.image_settings)

    expected = trained.result.reports[2].evaluations[0].per_sample["redness"]
    assert evaluation.aligned[0].per_sample["redness"] == pytest.approx(expected)
    assert measure_levels(sample(trained.folder, tmp_path, "--round=2"), stored) <= 1
    assert measure_levels(generate(DiffusionPipeline.from_pretrained(tmp_path / "merged"), stored), stored) <= 1
    assert measure_levels(shown.image, stored) <= 1
    assert models.find_mismatched_runs(state.runs) == []
    assert "from 1 to 6" in run_cli_failing("export", trained.folder, "--round=7", code=1)


@pytest.mark.slow
def test_commands_take_strength(trained, model: Path, tmp_path: Path):
    base = read_stored(trained.folder, 0)
    half = raftdiff.export_lora(trained.folder, strength=0.5, output=tmp_path / "half")
    pipeline = DiffusionPipeline.from_pretrained(model, scheduler=trained.pipeline.scheduler)
    pipeline.load_lora_weights(
        trained.folder / "lora", weight_name="pytorch_lora_weights.safetensors", adapter_name="a"
    )
    pipeline.set_adapters("a", 0.5)
    expected = np.array(generate(pipeline, base), dtype=float)

    assert np.abs(np.array(sample(trained.folder, tmp_path, "--strength=0.5")) - expected).max() <= 1
    pipeline.unload_lora_weights()
    attach_lora(pipeline, half, "scaled")
    assert np.abs(np.array(generate(pipeline, base)) - expected).max() <= 1
    assert raftdiff.evaluate_lora(trained.folder, strength=0, rewards=REWARDS).aligned[0].gains["redness"].mean == 0


@pytest.mark.slow
def test_evaluate_scores_lora_on_another_model_and_size(trained, tmp_path: Path):
    other = make_tiny_pipeline()
    other.unet.conv_out.weight.data *= 2
    other.save_pretrained(tmp_path / "other")
    options: dict[str, Any] = {"rewards": REWARDS, "height": 32, "width": 32}
    own = raftdiff.evaluate_lora(trained.folder, **options)
    evaluation = raftdiff.evaluate_lora(trained.folder, model=tmp_path / "other", **options)
    assert evaluation.base[0].per_sample["redness"] != own.base[0].per_sample["redness"]
    # Redness has whole levels, which a small LoRA may not change.
    assert evaluation.aligned[0].metrics["diversity"].mean != evaluation.base[0].metrics["diversity"].mean


@pytest.mark.integration
def test_adapter_of_checkpoint_is_not_loaded_as_lora(trained):
    [file] = trained.folder.glob("checkpoints/round-0006-*/adapter.safetensors")
    with pytest.raises(WeightsError, match="rounds"):
        raftdiff.load_lora(make_tiny_pipeline(), str(file))


@pytest.mark.parametrize("strength", [0.0, 0.01, 0.7])
@pytest.mark.slow
def test_strength_of_dora_interpolates_its_weights(strength: float, tmp_path: Path):
    policy = make_policy("sd-eps", adapter=AdapterConfig(rank=2, method="dora", targets="attention"))
    perturb_adapter(policy)
    policy.export(tmp_path)
    expected, whole, merged, attached = (make_pipeline("sd-eps") for _ in range(4))
    raftdiff.load_lora(whole, str(tmp_path))
    for weight, end in zip(expected.unet.parameters(), whole.unet.parameters(), strict=True):
        weight.data.lerp_(end.data, strength)

    raftdiff.load_lora(merged, str(tmp_path), strength)
    attach_lora(attached, tmp_path, "dora", strength)
    models = ModelManager(ModelConfig(), [LoraFile(name="dora", path=tmp_path)], pipeline=make_pipeline("sd-eps"))
    settings = ImageSettings(steps=2, guidance=1.0, height=16, width=16)
    [shown] = models.generate(ModelVariant(name="", weights=(("dora", strength),)), PROMPT, [0], settings)
    [plain] = ModelManager(ModelConfig(), [], pipeline=expected).generate(ModelVariant(name=""), PROMPT, [0], settings)

    assert_different(generate_reference(whole, "sd-eps"), generate_reference(expected, "sd-eps"))
    assert_same(generate_reference(merged, "sd-eps"), generate_reference(expected, "sd-eps"))
    assert_same(generate_reference(attached, "sd-eps"), generate_reference(expected, "sd-eps"))
    assert measure_levels(shown.image, plain.sample) <= 1


@pytest.mark.parametrize(
    "option", [{"init_lora_weights": "pissa"}, {"init_lora_weights": "olora"}, {"alora_invocation_tokens": [1]}]
)
def test_peft_file_that_is_more_than_its_weights_is_rejected(option: dict[str, Any], tmp_path: Path):
    make_policy("pixart-sigma").export(tmp_path)
    file = tmp_path / "adapter_config.json"
    file.write_text(json.dumps(json.loads(file.read_text()) | option))
    with pytest.raises(WeightsError, match=next(iter(option))):
        raftdiff.load_lora(make_pipeline("pixart-sigma"), str(tmp_path))


def test_olora_that_the_denoiser_saved_is_rejected(tmp_path: Path):
    pipeline = make_tiny_pipeline()
    pipeline.unet.add_adapter(LoraConfig(r=2, target_modules=["to_q"], init_lora_weights="olora"))
    pipeline.unet.save_lora_adapter(tmp_path)
    with pytest.raises(WeightsError, match="init_lora_weights"):
        raftdiff.load_lora(make_tiny_pipeline(), str(tmp_path))


@pytest.mark.integration
def test_lora_that_the_denoiser_saved_keeps_its_alpha(tmp_path: Path):
    trained = make_pipeline("sd-eps")
    trained.unet.add_adapter(LoraConfig(r=2, lora_alpha=8, target_modules=["to_v"], init_lora_weights=False))
    trained.unet.save_lora_adapter(tmp_path)
    loaded = make_pipeline("sd-eps")
    raftdiff.load_lora(loaded, str(tmp_path))
    assert_same(generate_reference(loaded, "sd-eps"), generate_reference(trained, "sd-eps"))


# -- a path means what it names ----------------------------------------------------------------------------------------


@pytest.mark.integration
@pytest.mark.parametrize("name", ["", "pytorch_lora_weights.safetensors"])
def test_path_of_round_means_that_round(trained, tmp_path: Path, name: str):
    round = 1 if trained.result.exported.round != 1 else 2
    folder = trained.result.config.paths.round_lora(round)
    assert raftdiff.export_lora(folder / name) == folder
    assert run_cli("export", folder / name, "--strength=0.5").code == 0
    halved = load_file(trained.folder / f"lora-round-{round}-strength-0.5-fp32" / "pytorch_lora_weights.safetensors")
    for key, tensor in load_file(folder / "pytorch_lora_weights.safetensors").items():
        assert torch.equal(halved[key], tensor / 2 if ".lora_B." in key else tensor)
    evaluation = raftdiff.evaluate_lora(folder / name, rewards=REWARDS)
    expected = trained.result.reports[round].evaluations[0].per_sample["redness"]
    assert evaluation.aligned[0].per_sample["redness"] == pytest.approx(expected)
    assert "not the LoRA of round 3" in run_cli_failing("export", folder / name, "--round=3")
    with pytest.raises(ConfigError, match="not the LoRA of round 3"):
        load_app_state(AppConfig(loras=[str(folder / name)], round=3), RunIndex(tmp_path))


@pytest.mark.integration
def test_part_of_run_is_not_widened_to_the_run(trained):
    for command in ("resume", "report"):
        assert "takes a whole run" in run_cli_failing(command, trained.result.config.paths.round_lora(1))
    for command in ("export", "evaluate"):
        assert "no such file" in run_cli_failing(command, trained.folder / "mistyped.safetensors")
    half = raftdiff.export_lora(trained.folder, strength=0.5)
    assert "--strength" in run_cli_failing("export", half, "--format=kohya")
    with pytest.raises(ConfigError, match="another name"):
        raftdiff.export_lora(trained.folder, format="kohya", strength=0.5, output=trained.result.comfyui_path)


@pytest.mark.integration
def test_export_in_run_folder_is_judged_at_its_strength(model: Path, tmp_path: Path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    config = raftdiff.RunConfig(
        model={"path": str(model)},
        prompts={"source": [PROMPT]},
        rewards=[{"name": "jpeg"}],
        rounds=1,
        tracker="none",
        sampling={"samples_per_prompt": 2, "num_inference_steps": 3, "guidance_scale": 1.0},
        training={"learning_rate": 0.02, "batch_size": 2, "steps": 2},
        evaluation={"prompts": ["a blue cross"], "seeds_per_prompt": 2, "other_prompts": []},
    )
    folder = raftdiff.run_rounds(raftdiff.build(config)).folder
    file = raftdiff.export_lora(folder, format="kohya", strength=0)
    full, unchanged = (raftdiff.evaluate_lora(path, seeds_per_prompt=2) for path in (folder, file))
    assert full.aligned[0].per_sample["jpeg"] != full.base[0].per_sample["jpeg"]
    assert unchanged.aligned[0].per_sample["jpeg"] == unchanged.base[0].per_sample["jpeg"]
