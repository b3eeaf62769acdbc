"""Modular pipelines against their standard form, and on each path of a user. test_families.py has their contracts."""

from __future__ import annotations

import json
import shutil
from pathlib import Path
from typing import Any

import pytest
import torch
import yaml
from diffusers import ClassifierFreeGuidance, ModularPipeline, WanModularPipeline
from diffusers.modular_pipelines.components_manager import custom_offload_with_hook

import raftdiff
from raftdiff.app.models import ImageSettings, LoraFile, ModelManager, ModelVariant
from raftdiff.assembly.checks import build_algorithm
from raftdiff.config.schema import AdapterConfig, ModelConfig
from raftdiff.core.errors import ConfigError, WeightsError
from raftdiff.pipelines.diffusion.loading import build_empty_components, get_pipeline_class, load_pipeline
from raftdiff.pipelines.quantization import get_quantized_format
from raftdiff.planning.estimate import estimate_resources
from raftdiff.workflows.export import export_merged
from support.cli import run_cli, run_cli_failing
from support.families import (
    CALLS,
    PROMPTS,
    SEEDS,
    generate_reference,
    make_batch,
    make_pipeline,
    make_policy,
    perturb_adapter,
)
from support.families.modular import BOTH_FORMS, convert_to_modular
from support.gpu import (
    align_briefly,
    assert_trained,
    flatten_trained_weights,
    load_trained_weights,
    move_to_gpu,
    needs_gpu,
)
from support.hub import serve_hub
from support.rounding import assert_all_same, assert_different, assert_same
from support.tiny_runs import make_tiny_config, redness

INDEX = "modular_model_index.json"
SIZE = {"height": 16, "width": 16}


def get_model_settings(family: str) -> dict[str, Any]:
    return SIZE | {"call_kwargs": {name: value for name, value in CALLS[family].items() if name not in SIZE}}


def write_config(folder: Path, model: dict[str, Any], **settings: Any) -> Path:
    settings = {"rounds": 1, "training": {"steps": 1}} | settings
    config = make_tiny_config(folder, model=model, rewards=[{"name": "jpeg"}], **settings)
    path = folder / f"{config.name}.yaml"
    path.write_text(yaml.safe_dump(config.model_dump(mode="json", exclude_unset=True)))
    return path


def write_index(source: Path, target: Path, component: str, **spec: Any) -> None:
    """Copy the index of a saved pipeline to another folder, and change how one component is loaded."""
    model_index = json.loads((source / INDEX).read_text())
    model_index[component][2].update(spec)
    (target / INDEX).write_text(json.dumps(model_index))


def run_command(*arguments: object) -> None:
    result = run_cli(*arguments)
    assert result.code == 0, result


@pytest.fixture(scope="module")
def anima_folder(tmp_path_factory) -> Path:
    folder = tmp_path_factory.mktemp("anima")
    make_pipeline("anima").save_pretrained(str(folder))
    return folder


# -- both forms of a family --------------------------------------------------------------------------------------------


@pytest.fixture(scope="module", params=BOTH_FORMS)
def policies(request) -> list[Any]:
    """The policies of the standard and the modular pipeline, with the same weights and LoRA."""
    family = request.param
    scale = 1.0 if family == "flux" else 3.0  # its blocks have no guider
    settings = {"guidance_scale": scale, "caption_dropout": 0.5}
    adapter = AdapterConfig(rank=2, text_encoders=family == "flux", targets="attention")
    pair = []
    for pipeline in (make_pipeline(family), convert_to_modular(make_pipeline(family))):
        pair.append(make_policy(family, pipeline, adapter=adapter, **settings))
        perturb_adapter(pair[-1], 0.1)
    return pair


def assert_same_values_and_gradients(policies: list[Any], values: list[torch.Tensor]) -> None:
    assert_same(*values)
    gradients = [
        torch.autograd.grad(value.sum(), list(policy.parameters()), materialize_grads=True)
        for policy, value in zip(policies, values, strict=True)
    ]
    assert any(gradient.any() for gradient in gradients[0])
    assert_all_same(*gradients)


@pytest.mark.integration
def test_both_forms_give_same_samples(policies):
    for standard, modular in zip(*(policy.sample(PROMPTS, SEEDS) for policy in policies), strict=True):
        assert_same(modular.latents, standard.latents)
        assert_same(modular.image, standard.image)


def test_both_forms_give_same_losses_and_gradients(policies):
    samples, noise = make_batch(policies[0])
    noise.dropped_B[:] = torch.tensor([False, True, False])
    assert_same_values_and_gradients(policies, [policy.per_sample_loss(samples, noise) for policy in policies])


@pytest.mark.integration
def test_both_forms_give_same_reward_gradients(policies):
    samples = policies[0].sample(PROMPTS[:2], SEEDS[:2])
    images = [policy.rollout(samples, torch.tensor([1, 2]))[0] for policy in policies]
    assert_same_values_and_gradients(policies, images)


# -- guiders and flow maps ---------------------------------------------------------------------------------------------


def make_guided_policy(**guider: Any) -> Any:
    pipeline = make_pipeline("anima")
    pipeline.update_components(guider=ClassifierFreeGuidance(guidance_scale=3.0, **guider))
    return make_policy("anima", pipeline, guidance_scale=None, num_inference_steps=4)


@pytest.mark.integration
@pytest.mark.parametrize(("guider", "scale"), [({"enabled": False}, 1.0), ({"use_original_formulation": True}, 4.0)])
def test_guider_settings_are_converted_to_standard_scale(guider, scale):
    policy = make_guided_policy(**guider)
    assert policy.guidance_scale == scale
    [expected] = make_guided_policy().sample(PROMPTS[:1], [0], guidance_scale=scale)
    assert_same(policy.sample(PROMPTS[:1], [0])[0].latents, expected.latents)


def test_policy_gradients_reject_guidance_interval():
    policy = make_guided_policy(stop=0.5)
    samples = policy.sample(PROMPTS[:1], [0], noise_level=0.7)
    with pytest.raises(ConfigError, match=r"sampling\.guidance_scale"):
        policy.log_prob(samples, [0])


def test_flow_map_rejects_other_rollout_steps():
    with pytest.raises(ConfigError, match=r"sampling\.rollout_steps"):
        make_policy("flux3-klein-distilled", rollout_steps=3)


# -- the Python API ----------------------------------------------------------------------------------------------------


@pytest.mark.integration
def test_align_leaves_its_lora_in_the_pipeline(anima_folder, tmp_path):
    pipeline = ModularPipeline.from_pretrained(str(anima_folder))
    pipeline.load_components()
    result = align_briefly(pipeline, tmp_path, model=SIZE, sampling={"guidance_scale": 2.0})
    assert pipeline.guider.guidance_scale == 4.0
    assert yaml.safe_load((tmp_path / "align/config.yaml").read_text())["model"]["path"] == str(anima_folder)
    aligned = generate_reference(pipeline, "anima")
    fresh = make_pipeline("anima")
    assert_different(generate_reference(fresh, "anima"), aligned)
    fresh.load_lora_weights(str(result.lora_path))
    assert_same(generate_reference(fresh, "anima"), aligned)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("family", "algorithm"),
    [
        ("anima", {"name": "dpo"}),
        ("anima", {"name": "policy-gradient"}),
        ("anima", {"name": "reward-gradient"}),
        ("anima", {"name": "nft"}),
        ("flux3-klein", {"name": "nft"}),
        ("flux3-klein-distilled", {"name": "reward-gradient", "options": {"variant": "refl", "last_steps": 2}}),
    ],
)
def test_algorithm_trains(family, algorithm, tmp_path):
    settings = {"model": get_model_settings(family), "algorithm": algorithm}
    if algorithm["name"] == "nft":
        settings["training"] = {"ema_decay": 0.5}
    assert_trained(align_briefly(make_pipeline(family), tmp_path, **settings))


@pytest.mark.integration
@pytest.mark.parametrize("is_modular", [False, True])
def test_best_of_returns_best_candidate(is_modular):
    pipeline = make_pipeline("z-image")  # it overwrites the list of prompts
    if is_modular:
        pipeline = convert_to_modular(pipeline)
    call = SIZE | {"num_inference_steps": 2, "generator": torch.Generator().manual_seed(0)}
    candidates = [pipeline(prompt="a red circle", **call).images[0] for _ in range(3)]
    call["generator"].manual_seed(0)
    prompts = ["a red circle"]
    output = raftdiff.best_of(pipeline, redness, n=3)(prompt=prompts, **call)
    assert output.images == [max(candidates, key=lambda image: redness([image], prompts))]
    assert output.rewards == pytest.approx(redness(output.images, prompts))
    assert prompts == ["a red circle"]


def test_best_of_selects_outputs_by_name():
    best = raftdiff.best_of(make_pipeline("anima"), redness, n=2, batch_size=2)
    [image] = best(prompt="a star", num_inference_steps=1, output="images", **SIZE)
    assert image.size == (16, 16)
    with pytest.raises(ConfigError, match="output='latents'"):
        best(prompt="a star", output="latents")
    with pytest.raises(ConfigError, match="batch_size"):
        best(prompt=["a star", "a circle"])


# -- folders, commands and the app -------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("family", ["anima", "flux3-klein"])
def test_commands_and_app_take_modular_folder(family, tmp_path):
    make_pipeline(family).save_pretrained(str(tmp_path / "saved"))
    model = get_model_settings(family) | {"path": str((tmp_path / "saved").rename(tmp_path / "moved"))}
    sampling = {"guidance_scale": None}
    config = write_config(tmp_path, model, sampling=sampling)
    run = tmp_path / "run"
    run_command("plan", config, "--no-probe")
    run_command("train", config)
    run_command("resume", run, "--rounds=2")
    run_command("train", write_config(tmp_path, model, sampling=sampling, name="whole", rounds=2))
    assert torch.equal(flatten_trained_weights(run), flatten_trained_weights(tmp_path / "whole"))
    run_command("evaluate", run)
    run_command("sample", "--lora", run, "--prompts", "a star", "--seeds=1", "--output", tmp_path / "images")

    pipeline = make_pipeline(family)
    pipeline.load_lora_weights(str(run / "lora"))
    expected = generate_reference(pipeline, family)
    merged = pipeline.blocks.init_pipeline(str(export_merged(run, dtype="fp32")))
    merged.load_components()
    assert_same(generate_reference(merged, family), expected)

    steps = []
    models = ModelManager(ModelConfig(**model), [LoraFile(name="run", path=run / "lora")], [])
    variant = ModelVariant(name="run", weights=(("run", 1.0),))
    settings = ImageSettings(steps=2, guidance=1.0)
    [shown] = models.generate(variant, PROMPTS[0].text, SEEDS[:1], settings, progress=lambda *step: steps.append(step))
    assert_same(shown.sample.image, (expected[0] * 255).round().to(torch.uint8))
    assert steps == [(0, 2), (1, 2), (2, 2)]


@needs_gpu
@pytest.mark.parametrize(
    ("family", "quantization", "offload"), [("anima", "nf4", "components"), ("flux3-klein", "int8", "stages")]
)
def test_quantized_and_offloaded_model_trains(family, quantization, offload, tmp_path):
    make_pipeline(family).save_pretrained(str(tmp_path / "model"))
    model = {"path": str(tmp_path / "model"), "quantization": quantization, "offload": offload}
    model["gradient_checkpointing"] = True
    run_command("train", write_config(tmp_path, get_model_settings(family) | model))
    weights = load_trained_weights(tmp_path / "run")
    assert any(weight.any() for name, weight in weights.items() if "lora_B" in name)
    assert get_quantized_format(load_pipeline(ModelConfig(**model), "cuda").transformer) == quantization


@needs_gpu
@pytest.mark.parametrize(("algorithm", "offload"), [("policy-gradient", "stages"), ("reward-gradient", "none")])
def test_guided_rollouts_train_in_16_bits(algorithm, offload, tmp_path):
    pipeline = move_to_gpu(make_pipeline("anima"), "bf16")
    model = SIZE | {"offload": offload, "gradient_checkpointing": True}
    sampling = {"guidance_scale": 2.0}
    assert_trained(align_briefly(pipeline, tmp_path, model=model, algorithm={"name": algorithm}, sampling=sampling))


@pytest.mark.slow
def test_plan_estimates_memory_of_flow_map(tmp_path):
    make_pipeline("flux3-klein-distilled").save_pretrained(str(tmp_path))
    model = {"path": str(tmp_path), "height": 64, "width": 64}
    config = make_tiny_config(tmp_path, model=model, rewards=[{"name": "jpeg"}])
    assert estimate_resources(config, build_algorithm(config)) is not None


@pytest.mark.integration
def test_hub_repository_loads(anima_folder, tmp_path):
    folder = shutil.copytree(anima_folder, tmp_path / "repository")
    (folder / INDEX).write_text((folder / INDEX).read_text().replace(str(anima_folder), "someone/anima"))
    with serve_hub("someone/anima", folder):
        pipeline = load_pipeline(ModelConfig(path="someone/anima"))
    assert_same(generate_reference(pipeline, "anima"), generate_reference(make_pipeline("anima"), "anima"))


@pytest.mark.integration
def test_components_may_be_in_another_folder(anima_folder, tmp_path):
    shutil.copy(anima_folder / INDEX, tmp_path)
    model = ModelConfig(path=str(tmp_path), dtype="bf16", vae=str(anima_folder))
    assert set(build_empty_components(model)) == {"transformer", "vae", "text_encoder", "text_conditioner"}
    assert load_pipeline(model).text_conditioner.dtype == torch.bfloat16


@pytest.mark.integration
def test_only_denoiser_needs_the_variant(anima_folder, tmp_path, caplog):
    make_pipeline("anima").transformer.save_pretrained(tmp_path / "transformer", variant="ema")
    shutil.copy(anima_folder / INDEX, tmp_path)
    pipeline = load_pipeline(ModelConfig(path=str(tmp_path), variant="ema"))
    assert "not found for the vae" in caplog.text
    assert_same(generate_reference(pipeline, "anima"), generate_reference(make_pipeline("anima"), "anima"))


@pytest.mark.integration
def test_auto_class_loads_in_model_dtype(anima_folder, tmp_path):
    write_index(anima_folder, tmp_path, "text_encoder", type_hint=["transformers", "AutoModel"])
    assert load_pipeline(ModelConfig(path=str(tmp_path), dtype="bf16")).text_encoder.dtype == torch.bfloat16


def test_omitted_text_encoder_is_not_built(tmp_path):
    pipeline = make_pipeline("sd3")
    pipeline.register_modules(text_encoder_3=None, tokenizer_3=None)
    convert_to_modular(pipeline).save_pretrained(str(tmp_path))
    components = build_empty_components(ModelConfig(path=str(tmp_path)))
    assert set(components) == {"transformer", "vae", "text_encoder", "text_encoder_2"}


# -- bad input ---------------------------------------------------------------------------------------------------------


def test_unfit_blocks_are_rejected_before_models_are_loaded(tmp_path, monkeypatch):
    WanModularPipeline().save_pretrained(str(tmp_path / "wan"))  # only the index
    monkeypatch.delattr("diffusers.ModularPipeline.load_components")
    message = run_cli_failing("train", write_config(tmp_path, {"path": str(tmp_path / "wan")}))
    assert "WanModularPipeline generate videos" in message


@pytest.mark.parametrize(
    ("removed", "reason"), [("text_encoder", "no `prompt`"), ("denoise", "0 denoising loops"), ("decode", "no images")]
)
def test_incomplete_blocks_are_rejected(removed, reason, tmp_path):
    blocks = make_pipeline("anima").blocks
    blocks.sub_blocks.pop(removed)
    with pytest.raises(ConfigError, match=reason):
        align_briefly(blocks.init_pipeline(), tmp_path)


@pytest.mark.integration
@pytest.mark.parametrize(
    ("change", "reason"),
    [
        ({"_blocks_class_name": "CustomBlocks"}, "needs CustomBlocks"),
        ({"vae": None}, "no folder or hub id for its vae"),
        ({"vae": [None, None, {"type_hint": ["diffusers", "NextYearsVae"]}]}, "NextYearsVae"),
    ],
)
def test_unusable_index_is_rejected(change, reason, anima_folder, tmp_path):
    (tmp_path / INDEX).write_text(json.dumps(json.loads((anima_folder / INDEX).read_text()) | change))
    with pytest.raises(WeightsError, match=reason):
        load_pipeline(ModelConfig(path=str(tmp_path)))


@pytest.mark.integration
def test_unloaded_components_are_rejected(anima_folder, tmp_path):
    with pytest.raises(ConfigError, match="load_components"):
        align_briefly(ModularPipeline.from_pretrained(str(anima_folder)), tmp_path)


def test_offloading_by_components_manager_is_rejected(tmp_path):
    pipeline = make_pipeline("anima")
    custom_offload_with_hook("transformer", pipeline.transformer, torch.device("cpu"))
    with pytest.raises(ConfigError, match="disable_auto_cpu_offload"):
        align_briefly(pipeline, tmp_path)


@pytest.mark.integration
@pytest.mark.parametrize(
    ("spec", "reason"),
    [
        ({"type_hint": ["pathlib", "Path"]}, "Path as its vae"),
        ({"pretrained_model_name_or_path": "https://example.com/vae"}, "no folder or hub id for its vae"),
        ({"pretrained_model_name_or_path": __file__}, "no folder or hub id for its vae"),
    ],
    ids=["class", "url", "file"],
)
def test_component_must_be_known_class_in_folder(spec, reason, anima_folder, tmp_path):
    write_index(anima_folder, tmp_path, "vae", **spec)
    with pytest.raises(WeightsError, match=reason):
        get_pipeline_class(ModelConfig(path=str(tmp_path)))


@pytest.mark.integration
def test_pickled_component_is_rejected(anima_folder, tmp_path):
    make_pipeline("anima").vae.save_pretrained(tmp_path / "vae", safe_serialization=False)
    shutil.copy(anima_folder / INDEX, tmp_path)
    with pytest.raises(WeightsError, match="safetensors"):
        load_pipeline(ModelConfig(path=str(tmp_path)))


@pytest.mark.integration
def test_variant_that_denoiser_lacks_is_rejected(anima_folder):
    with pytest.raises(WeightsError, match=r"fp61\.safetensors"):
        load_pipeline(ModelConfig(path=str(anima_folder), variant="fp61"))
