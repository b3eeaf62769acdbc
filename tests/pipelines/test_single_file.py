"""What a single-file checkpoint holds beside plain weights: markers, scales, and tensors that nothing reads."""

from __future__ import annotations

import json
import logging
from pathlib import Path
from typing import Any

import pytest
import torch
from diffusers import AutoencoderKL, EulerDiscreteScheduler, PNDMScheduler
from diffusers.loaders.single_file_utils import CHECKPOINT_KEY_NAMES, DIFFUSERS_DEFAULT_PIPELINE_PATHS
from safetensors.torch import load_file, save_file

from raftdiff.assembly.build import build, build_policy
from raftdiff.config.schema import ModelConfig, RunConfig
from raftdiff.core.errors import WeightsError
from raftdiff.loop.rounds import run_rounds
from raftdiff.pipelines.diffusion.loading import load_empty_pipeline, load_pipeline
from raftdiff.pipelines.diffusion.loading.single_file import infer_config_repo
from raftdiff.workflows.export import export_merged
from support import tiny_models
from support.families import make_pipeline
from support.original_format import write_checkpoint
from support.tiny_runs import make_tiny_config

MARKER = torch.empty(0)
UNET_PREFIX = "model.diffusion_model."
TURBO_HEADER = {"modelspec.architecture": "stable-diffusion-xl-turbo-v1"}
BETAS = {"beta_start": 0.00085, "beta_end": 0.012, "beta_schedule": "scaled_linear", "steps_offset": 1}


@pytest.fixture(scope="module")
def published_models(tmp_path_factory) -> Path:
    """A folder with some families, each as a diffusers folder and as a single file, with its published scheduler."""
    folder = tmp_path_factory.mktemp("published")
    pipelines = {
        "sd": tiny_models.make_stable_diffusion(PNDMScheduler(**BETAS, skip_prk_steps=True)),
        "sdxl": tiny_models.make_stable_diffusion_xl(
            EulerDiscreteScheduler(**BETAS, timestep_spacing="leading"), second=24
        ),
        "sd3": make_pipeline("sd3"),
    }
    for family, pipeline in pipelines.items():
        pipeline.save_pretrained(folder / family)
        write_checkpoint(pipeline, folder / f"{family}.safetensors")
        # Published configurations are older than most options, and diffusers treats absent ones specially.
        defaults = pipeline.scheduler.config.get("_use_default_values", [])
        file = folder / family / "scheduler" / "scheduler_config.json"
        options = json.loads(file.read_text())
        file.write_text(json.dumps({key: value for key, value in options.items() if key not in defaults}))
    return folder


@pytest.fixture
def write_model(published_models: Path, tmp_path: Path) -> Any:
    """A function that writes the single file of a family with added or replaced tensors, and returns its settings."""

    def write(family: str, tensors: dict[str, torch.Tensor], header: Any = None, **settings: Any) -> ModelConfig:
        file = tmp_path / "model.safetensors"
        save_file(load_file(published_models / f"{family}.safetensors") | tensors, file, header)
        return ModelConfig(path=str(file), config=str(published_models / family), **settings)

    return write


def load_policy(model: ModelConfig, steps: int) -> Any:
    config = RunConfig(model=model, sampling={"num_inference_steps": steps, "guidance_scale": 1.0})
    return build_policy(config, load_pipeline(model))


# -- the noise schedule ------------------------------------------------------------------------------------------------


@pytest.mark.integration
@pytest.mark.parametrize(
    ("family", "scheduler"), [("sdxl", None), ("sdxl", "DDIMScheduler"), ("sd", None), ("sd", "EulerDiscreteScheduler")]
)
def test_markers_select_v_prediction_with_zero_terminal_snr(write_model, family: str, scheduler: str | None):
    model = write_model(family, {"v_pred": MARKER, "ztsnr": MARKER}, scheduler=scheduler)
    policy = load_policy(model, steps=20)
    assert policy.schedule.prediction == "v_prediction"
    assert policy.schedule.forward.alphas_cumprod[-1] == 0
    assert policy.pipeline.scheduler.alphas_cumprod[-1] < 1e-6
    assert policy.runner.get_timesteps(20)[0] == 999
    assert policy.timesteps == "uniform"
    assert load_empty_pipeline(model).scheduler.config.prediction_type == "v_prediction"


@pytest.mark.integration
@pytest.mark.parametrize(("tensors", "header"), [({"v_pred": MARKER}, None), ({}, {"modelspec.prediction_type": "v"})])
def test_v_prediction_is_saved_with_pipeline(write_model, tmp_path: Path, tensors, header):
    load_pipeline(write_model("sdxl", tensors, header)).save_pretrained(tmp_path / "saved")
    scheduler = EulerDiscreteScheduler.from_pretrained(tmp_path / "saved" / "scheduler")
    assert scheduler.config.prediction_type == "v_prediction"
    assert not scheduler.config.rescale_betas_zero_snr


def test_edm_checkpoint_is_rejected_with_discrete_schedule(write_model):
    with pytest.raises(WeightsError, match=r"model\.path .*EDM.*model\.config"):
        load_pipeline(write_model("sdxl", {"edm_vpred.sigma_max": torch.tensor(120.0)}))


def test_sdxl_turbo_is_recognized_by_its_header(write_model):
    sdxl_key = "conditioner.embedders.1.model.transformer.resblocks.9.mlp.c_proj.bias"
    model = write_model("sdxl", {sdxl_key: torch.zeros(1)}, TURBO_HEADER)
    assert infer_config_repo(model.path) == "stabilityai/sdxl-turbo"
    assert load_empty_pipeline(model).scheduler.config.timestep_spacing == "trailing"


@pytest.mark.integration
@pytest.mark.parametrize(("steps", "first", "distribution"), [(1, 999, "sampler"), (10, 901, "uniform")])
def test_few_steps_start_at_last_timestep(write_model, steps: int, first: int, distribution: str):
    policy = load_policy(write_model("sdxl", {}), steps)
    assert policy.runner.get_timesteps(steps)[0] == first
    assert policy.timesteps == distribution


@pytest.mark.slow
def test_timesteps_of_teacher_depend_on_its_own_path(published_models: Path, tmp_path: Path, monkeypatch):
    folder = str(published_models / "sdxl")
    # diffusers recognizes the tiny SDXL, and finds its configuration without the Hub.
    monkeypatch.setitem(CHECKPOINT_KEY_NAMES, "xl_base", f"{UNET_PREFIX}label_emb.0.0.weight")
    monkeypatch.setitem(DIFFUSERS_DEFAULT_PIPELINE_PATHS, "xl_base", {"pretrained_model_name_or_path": folder})
    algorithm = {"name": "raft", "teacher": f"{folder}.safetensors"}
    run: Any = build(
        make_tiny_config(tmp_path, model={"path": folder}, algorithm=algorithm, rewards=[{"name": "jpeg"}])
    )
    assert run.teacher.runner.get_timesteps(2)[0] == 999
    assert run.policy.runner.get_timesteps(2)[0] == 501


@pytest.mark.slow
def test_merged_model_has_scheduler_of_run(write_model, tmp_path: Path):
    model = write_model("sdxl", {"v_pred": MARKER}, scheduler="DDIMScheduler")
    config = make_tiny_config(tmp_path, rounds=1, model=model, rewards=[{"name": "jpeg"}])
    run_rounds(build(config))
    scheduler = load_empty_pipeline(ModelConfig(path=str(export_merged(config)))).scheduler
    assert scheduler.config.timestep_spacing == "trailing"
    assert scheduler.config.prediction_type == "v_prediction"
    assert type(scheduler).__name__ == "DDIMScheduler"


# -- a UNet alone ------------------------------------------------------------------------------------------------------


@pytest.mark.integration
def test_unet_without_prefix_is_loaded(published_models: Path, tmp_path: Path, caplog):
    checkpoint = load_file(published_models / "sdxl.safetensors")
    state = {name.removeprefix(UNET_PREFIX): tensor for name, tensor in checkpoint.items() if UNET_PREFIX in name}
    file = tmp_path / "unet.safetensors"
    save_file(state | {"v_pred": MARKER, "extra": MARKER}, file)
    pipeline = load_pipeline(ModelConfig(path=str(file), config=str(published_models / "sdxl")))
    expected = load_file(published_models / "sdxl" / "unet" / "diffusion_pytorch_model.safetensors")
    torch.testing.assert_close(pipeline.unet.state_dict(), expected)
    assert pipeline.scheduler.config.prediction_type == "v_prediction"
    assert "1 of its tensors are not used (extra)" in caplog.text


@pytest.mark.parametrize(
    ("name", "width", "repo"),
    [
        ("label_emb.0.0.weight", 2816, "stable-diffusion-xl-base-1.0"),
        (f"{UNET_PREFIX}label_emb.0.0.weight", 2816, "stable-diffusion-xl-base-1.0"),
        ("output_blocks.11.0.skip_connection.weight", 640, "stable-diffusion-v1-5"),
    ],
)
def test_family_of_unet_is_recognized(tmp_path: Path, name: str, width: int, repo: str):
    file = tmp_path / "unet.safetensors"
    save_file({name: torch.zeros(1, width), "output_blocks.0.0.in_layers.0.weight": MARKER}, file)
    assert infer_config_repo(str(file)).endswith(repo)


# -- scaled fp8 --------------------------------------------------------------------------------------------------------


def quantize(state: dict[str, torch.Tensor], part: str, scale_name: str) -> dict[str, torch.Tensor]:
    """Return the matrices that have `part` in their names as fp8 with scales."""
    quantized = {}
    for name, weight in state.items():
        if part in name and weight.ndim == 2:
            scale = weight.abs().max() / 448
            quantized[name] = (weight / scale).to(torch.float8_e4m3fn)
            quantized[name.removesuffix("weight") + scale_name] = scale
    assert quantized
    return quantized


def assert_close_in_fp8(loaded: torch.nn.Module, original: torch.nn.Module) -> None:
    torch.testing.assert_close(loaded.state_dict(), original.state_dict(), rtol=2**-4, atol=1e-5)  # 3 mantissa bits


@pytest.mark.integration
@pytest.mark.parametrize(
    ("scale_name", "marker"), [("scale_weight", "scaled_fp8"), ("weight_scale", "context_embedder.comfy_quant")]
)
def test_fp8_scales_of_denoiser_are_applied(write_model, published_models: Path, caplog, scale_name: str, marker: str):
    tensors = quantize(load_file(published_models / "sd3.safetensors"), "diffusion_model", scale_name)
    tensors[f"model.diffusion_model.{marker}"] = MARKER
    pipeline = load_pipeline(write_model("sd3", tensors))
    assert_close_in_fp8(pipeline.transformer, make_pipeline("sd3").transformer)
    assert "not used" not in caplog.text


def test_fp8_scales_of_text_encoder_are_applied(published_models: Path, tmp_path: Path, caplog):
    state = load_file(published_models / "sd3" / "text_encoder_3" / "model.safetensors")
    file = tmp_path / "t5xxl_fp8_e4m3fn_scaled.safetensors"
    save_file(state | quantize(state, "Dense", "scale_weight") | {"scaled_fp8": MARKER, "extra": torch.ones(1)}, file)
    pipeline = load_pipeline(
        ModelConfig(path=str(published_models / "sd3"), text_encoders={"text_encoder_3": str(file)})
    )
    assert_close_in_fp8(pipeline.text_encoder_3, make_pipeline("sd3").text_encoder_3)
    assert "1 of its tensors are not used (extra)" in caplog.text


@pytest.mark.integration
def test_scaled_clip_inside_checkpoint_is_rejected(write_model, published_models: Path):
    tensors = quantize(load_file(published_models / "sd.safetensors"), "mlp.fc1", "weight_scale")
    with pytest.raises(WeightsError, match=r"model\.text_encoders"):
        load_pipeline(write_model("sd", tensors))


@pytest.mark.parametrize(("dtype", "scale_shape"), [(torch.uint8, ()), (torch.float8_e4m3fn, (16, 2))])
def test_other_quantized_formats_are_rejected(write_model, dtype: torch.dtype, scale_shape: tuple[int, ...]):
    name = "model.diffusion_model.context_embedder.weight"
    tensors = {name: torch.ones(16, 32).to(dtype), f"{name}_scale": torch.ones(scale_shape)}
    with pytest.raises(WeightsError, match=r"model\.path .*quantized.*context_embedder"):
        load_pipeline(write_model("sd3", tensors))


# -- unused tensors ----------------------------------------------------------------------------------------------------


@pytest.mark.integration
@pytest.mark.parametrize(
    ("family", "name"),
    [
        ("sd", "model.diffusion_model.time_embed.0.cond_proj.weight"),  # which diffusers' converter drops
        ("sd", "model.diffusion_model.middle_block.1.gate"),  # which it passes on
        ("sd", "first_stage_model.bn.running_mean"),
        ("sd", "ztsnr"),  # without v_pred
        ("sd3", "unknown_marker"),
        ("sd3", "text_encoders.t5xxl.weight"),
    ],
)
def test_unused_tensor_is_named_in_warning(write_model, caplog, family: str, name: str):
    load_pipeline(write_model(family, {name: torch.ones(2)}))
    assert f"1 of its tensors are not used ({name})" in caplog.text


@pytest.mark.integration
def test_training_state_of_original_code_gives_no_warning(write_model, caplog):
    names = ("betas", "sqrt_recipm1_alphas_cumprod", "posterior_mean_coef1", "model_ema.decay", "denoiser.sigmas")
    load_pipeline(write_model("sd", {name: torch.ones(2) for name in names}))
    assert "not used" not in caplog.text


@pytest.mark.integration
def test_unused_tensor_in_folder_is_named_although_diffusers_is_silenced(tmp_path: Path, caplog, monkeypatch):
    make_pipeline("sd-eps").save_pretrained(tmp_path)
    file = tmp_path / "unet" / "diffusion_pytorch_model.safetensors"
    state = {name: tensor.clone() for name, tensor in load_file(file).items()}
    save_file(state | {"conv_in.gate": torch.ones(1)}, file)
    monkeypatch.setattr(logging.getLogger("diffusers"), "handlers", [caplog.handler])
    caplog.set_level(logging.ERROR, "diffusers")  # as on the command line
    caplog.handler.setLevel(logging.WARNING)
    load_pipeline(ModelConfig(path=str(tmp_path)))
    assert "conv_in.gate" in caplog.text


@pytest.mark.integration
@pytest.mark.parametrize("is_replaced", [False, True])
def test_vae_configuration_is_read_at_models_revision(
    write_model, published_models: Path, monkeypatch, is_replaced: bool
):
    revisions = set()
    load_config = AutoencoderKL.load_config

    def record_revision(*args: Any, **kwargs: Any) -> Any:
        revisions.add(kwargs.get("revision"))
        return load_config(*args, **kwargs)

    monkeypatch.setattr(AutoencoderKL, "load_config", record_revision)
    vae = str(published_models / "sd3.safetensors") if is_replaced else None
    load_pipeline(write_model("sd3", {}, revision="v2", vae=vae))
    assert revisions == {"v2"}
