"""The settings for memory and speed: each does what it says and nothing else, or is rejected in one line."""

from __future__ import annotations

import re
import sys
import types
from copy import deepcopy
from pathlib import Path
from typing import Any

import pytest
import torch
from accelerate import Accelerator, PartialState
from diffusers import (
    AutoencoderKL,
    CMStochasticIterativeScheduler,
    ConsistencyModelPipeline,
    DDPMScheduler,
    SanaTransformer2DModel,
    UNet2DModel,
)
from diffusers.models.attention_dispatch import _AttentionBackendRegistry
from safetensors.torch import load_file, save_file

from raftdiff.assembly.build import build_policy
from raftdiff.assembly.devices import build_accelerator, build_offloading, resolve_device
from raftdiff.config.loading import is_immutable, parse_config
from raftdiff.config.schema import AdapterConfig, ModelConfig, RunConfig, TrainingConfig
from raftdiff.core.errors import ConfigError, MissingExtraError, RaftdiffError, WeightsError
from raftdiff.core.types import Example
from raftdiff.loop.rounds import run_rounds
from raftdiff.pipelines.diffusion.attention import get_attention_api, set_attention_backend
from raftdiff.pipelines.diffusion.configuration import configure_pipeline
from raftdiff.pipelines.diffusion.introspection import get_size_multiple
from raftdiff.pipelines.diffusion.loading import load_pipeline
from raftdiff.pipelines.diffusion.memory_savers import offload_components
from raftdiff.pipelines.diffusion.policy import DiffusionPolicy
from raftdiff.pipelines.language.policy import LanguagePolicy
from raftdiff.pipelines.lora.apply import load_lora
from raftdiff.pipelines.lora.files import read_header
from raftdiff.pipelines.lora.lora import list_adapters
from raftdiff.pipelines.pipeline_utils import check_weights_for_training
from raftdiff.storage.manifests import publish_folder
from raftdiff.training.learner import Learner
from support import tiny_models
from support.algorithms import make_learner, make_raft
from support.align import align
from support.families import CALLS, FAMILIES, make_pipeline
from support.policies import PROMPTS, SEEDS, build, make_batch, make_policy, perturb_adapter
from support.rounding import assert_different, assert_same
from support.tiny_runs import ThreeWeights, make_pipeline_run, make_tiny_config, make_tiny_pipeline
from support.tiny_text import make_tiny_language_model


def raises_one_line(match: str, kind: type[RaftdiffError] = ConfigError) -> Any:
    """One line, of a kind that the command line prints without a traceback."""
    return pytest.raises(kind, match=rf"\A{match}\Z")  # `.` stops at the end of a line


# -- attention ---------------------------------------------------------------------------------------------------------


def test_attention_backend_api_per_family():
    doors = {family: get_attention_api(make()[0]) for family, make in make_denoisers().items()}
    assert doors == {
        "sd-eps": "xformers",
        "sdxl": "xformers",
        "sd3": "xformers",
        "flux": "dispatch",
        "sana": None,  # linear attention, which diffusers would replace by an ordinary one
    }


def make_denoisers() -> dict[str, Any]:
    def of(family: str) -> Any:
        return lambda: (getattr(p := build(family), "unet", None) or p.transformer, p)

    sana = SanaTransformer2DModel(
        num_layers=1,
        num_attention_heads=2,
        attention_head_dim=4,
        num_cross_attention_heads=2,
        cross_attention_head_dim=4,
        cross_attention_dim=8,
        caption_channels=8,
        sample_size=8,
    )
    return {family: of(family) for family in ("sd-eps", "sdxl", "sd3", "flux")} | {"sana": lambda: (sana, None)}


@pytest.mark.integration
def test_attention_backend_is_per_model_and_keeps_predictions():
    policy, plain = make_policy("flux"), make_policy("flux")
    before = _AttentionBackendRegistry._active_backend
    set_attention_backend(policy.denoiser, "_native_math")
    assert _AttentionBackendRegistry._active_backend == before
    backends = [m.processor._attention_backend for m in policy.denoiser.modules() if hasattr(m, "processor")]
    assert backends == ["_native_math"] * 2
    samples, noise = make_batch(policy)
    torch.testing.assert_close(
        policy.per_sample_loss(samples, noise), plain.per_sample_loss(samples, noise), atol=1e-5, rtol=0
    )


@pytest.mark.parametrize(
    ("family", "attention", "line"),
    [
        (
            "sd-eps",
            "xformers",
            r"model\.attention: xformers needs an NVIDIA GPU, and this model is on cpu; set it to sdpa",
        ),
        ("flux", "xformers", r"model\.attention: xformers needs an NVIDIA GPU.*"),
        ("flux", "flash", r"model\.attention: flash needs an NVIDIA GPU.*"),
        ("sd-eps", "flash", r"model\.attention: flash .*UNet2DConditionModel.*sdpa"),
        ("sd3", "flash", r"model\.attention: flash .*SD3Transformer2DModel.*sdpa"),
    ],
)
def test_unavailable_attention_kernels_are_rejected(family: str, attention: Any, line: str):
    with raises_one_line(line):
        configure_pipeline(build(family), ModelConfig(attention=attention))


def test_invalid_attention_names_are_rejected_by_config():
    with raises_one_line(r"run\.yaml: model\.attention: .*'sdpa', 'xformers' or 'flash', found 'xformer'"):
        parse_config({"model": {"attention": "xformer"}}, where="run.yaml")
    with raises_one_line(r"run\.yaml: model\.attention: flash computes in 16 bits.*"):
        parse_config({"model": {"attention": "flash"}, "adapter": {"method": "full"}}, where="run.yaml")


# -- components --------------------------------------------------------------------------------------------------------


@pytest.mark.integration
@pytest.mark.parametrize("family", tiny_models.FAMILIES)
def test_offloading_keeps_samples_and_losses(family: str):
    plain, policy = make_policy(family, guidance_scale=3.0), make_policy(family, guidance_scale=3.0)
    offload_components(policy.pipeline, policy.device)  # on the CPU the layers are moved from the CPU to the CPU
    hooked = {
        name
        for name, component in policy.pipeline.components.items()
        if isinstance(component, torch.nn.Module)
        and any(hasattr(m, "_diffusers_hook") and m._diffusers_hook.hooks for m in component.modules())
    }
    encoders = {name for name in policy.pipeline.components if name.startswith("text_encoder")}
    assert hooked == {"vae", *encoders}
    assert policy.pipeline._execution_device == policy.denoiser.device
    (samples, noise), (expected, _) = make_batch(policy), make_batch(plain)
    for sample, other in zip(samples, expected, strict=True):
        assert_same(sample.image, other.image)
        assert_same(sample.latents, other.latents)
    assert_same(policy.per_sample_loss(samples, noise), plain.per_sample_loss(expected, noise))


@pytest.mark.integration
def test_offloaded_vae_encodes_user_image():
    plain, policy = make_policy("sd-eps"), make_policy("sd-eps")
    offload_components(policy.pipeline, policy.device)
    image = (torch.rand(3, 16, 16, generator=torch.Generator().manual_seed(0)) * 255).to(torch.uint8)
    [sample], [expected] = (p.output_encoder.encode(PROMPTS[:1], [image]) for p in (policy, plain))
    assert_same(sample.latents, expected.latents)


@pytest.mark.parametrize("offload", ["stages", "components"])
def test_offloading_on_cpu_is_ignored_with_warning(offload, caplog):
    model = ModelConfig(offload=offload)
    pipeline = build("sd-eps")
    configure_pipeline(pipeline, model)
    assert "model.offload" in caplog.text
    assert build_offloading(model, pipeline, torch.device("cpu"), is_user_pipeline=True) is None


def test_offloading_stages_on_mps_is_rejected():
    with raises_one_line(r"model\.offload: stages .* not mps.*"):
        build_offloading(ModelConfig(offload="stages"), build("sd-eps"), torch.device("mps"), is_user_pipeline=True)


@pytest.mark.parametrize("how", ["enable_sequential_cpu_offload", "enable_group_offload"])
def test_sequential_offload_is_rejected_early(tmp_path: Path, how: str):
    pipeline, config = make_tiny_pipeline(), make_tiny_config(tmp_path)
    if how == "enable_group_offload":
        pipeline.enable_group_offload(torch.device("cpu"), offload_type="leaf_level")
    else:
        pipeline.enable_sequential_cpu_offload(device="cpu")
    with raises_one_line(rf".*offloaded layer by layer \({how}\(\).*set model\.offload: components"):
        make_pipeline_run(config, pipeline=pipeline)
    assert not config.folder.exists()


@pytest.mark.parametrize(
    ("prepare", "line"),
    [
        (lambda unet: unet.conv_out.to("meta"), r".*spread over cpu and meta.*load it onto one.*"),
        (lambda unet: unet.enable_layerwise_casting(torch.float8_e4m3fn), r".*in 8 bits.*"),
    ],
)
def test_denoiser_with_untrainable_placement_is_rejected(prepare: Any, line: str):
    unet = make_tiny_pipeline().unet
    check_weights_for_training(unet)
    prepare(unet)
    with raises_one_line(line):
        check_weights_for_training(unet)


def test_llm_with_offloaded_weights_is_rejected():
    model = make_tiny_language_model()
    model.transformer.to("meta")
    with raises_one_line(r"this LlamaForCausalLM is offloaded layer by layer \(device_map\).*"):
        LanguagePolicy(model)


# -- the device of a run -----------------------------------------------------------------------------------------------


@pytest.mark.integration
def test_loaded_pipeline_trains_on_its_current_device(tmp_path: Path, monkeypatch):
    monkeypatch.setattr(Accelerator, "device", torch.device("meta"))  # which takes no real tensor
    rewards = [{"name": "redness"}, {"name": "clip", "options": {"model": "shapes"}}]
    run = make_pipeline_run(make_tiny_config(tmp_path, rounds=1, rewards=rewards, training={"ema_decay": 0.5}))
    assert run.policy.device == torch.device("cpu")
    assert run_rounds(run).reports[-1].training["steps"] == 3


def test_device_is_resolved_per_run(monkeypatch):
    Accelerator()
    monkeypatch.setitem(vars(PartialState()), "device", torch.device("meta"))  # as after a run on a GPU
    config = RunConfig(model={"device": "cpu"})
    assert resolve_device(config, build_accelerator(config)) == torch.device("cpu")
    auto = RunConfig()
    assert resolve_device(auto, build_accelerator(auto)) == torch.device("meta")


def test_deepspeed_error_names_alternative(monkeypatch):
    monkeypatch.setenv("ACCELERATE_USE_DEEPSPEED", "true")  # as `accelerate launch --use_deepspeed` does
    with raises_one_line(r"DeepSpeed .* launch with --use_fsdp --fsdp_version 2 instead of --use_deepspeed"):
        build_accelerator(RunConfig())


def test_weights_on_cpu_are_validated_for_target_device():
    with raises_one_line(r"model\.attention: flash computes in 16 bits.*"):  # and not: needs an NVIDIA GPU
        build_policy(RunConfig(model={"attention": "flash"}), build("flux"), device=torch.device("cuda"))
    pipeline = build("sd-eps")
    configure_pipeline(pipeline, ModelConfig(offload="components"), torch.device("cuda"))
    assert pipeline._execution_device.type == "cuda"


@pytest.mark.integration
def test_vae_slicing_keeps_images():
    plain, policy = make_policy("sd-eps"), make_policy("sd-eps")
    configure_pipeline(policy.pipeline, ModelConfig(vae_slicing=True))
    rows: list[int] = []
    policy.pipeline.vae.decoder.register_forward_pre_hook(lambda _, args: rows.append(len(args[0])))
    found, expected = policy.sample(PROMPTS, SEEDS), plain.sample(PROMPTS, SEEDS)
    assert rows == [1, 1, 1]
    for sample, other in zip(found, expected, strict=True):
        assert (sample.image.int() - other.image.int()).abs().max() <= 1


def test_vae_tiling_applies_above_512_pixels(caplog):
    """Tiles change an image, and so its rewards. By itself this VAE has tiles of 16 pixels."""
    pipeline, sides = build("sd-eps"), []
    pipeline.vae.decoder.register_forward_pre_hook(lambda _, args: sides.append(args[0].shape[-1]))
    for _ in range(2):  # as for a second run with the same pipeline
        configure_pipeline(pipeline, ModelConfig(vae_tiling=True, height=16, width=512))
    for side in (8, 256, 264):  # of latents, half as large as the image
        pipeline.vae.decode(torch.zeros(1, 4, 8, side))
    assert sides == [8, 256, 256, 72]  # tiles overlap by a quarter
    assert not caplog.records
    configure_pipeline(pipeline, ModelConfig(height=16, width=528))  # which the user has set to tile
    assert "images of 528 pixels are decoded in tiles of 512, which changes them and their rewards" in caplog.text


def test_unsupported_component_settings_are_rejected():
    class Plain(AutoencoderKL):
        def enable_tiling(self):
            raise NotImplementedError

    pipeline = build("sd-eps")
    pipeline.vae.__class__ = Plain
    with raises_one_line(r"model\.vae_tiling: Plain .*"):
        configure_pipeline(pipeline, ModelConfig(vae_tiling=True))
    pipeline.unet._supports_gradient_checkpointing = False
    with raises_one_line(r"model\.gradient_checkpointing: UNet2DConditionModel .*"):
        configure_pipeline(pipeline, ModelConfig(gradient_checkpointing=True))


def test_resume_accepts_changed_performance_settings():
    free = ["offload", "vae_slicing", "channels_last", "compile", "attention", "gradient_checkpointing", "device"]
    assert not any(is_immutable(f"model.{name}") for name in free)
    assert is_immutable("model.vae_tiling") and is_immutable("training.optimizer")


# -- 16 bits -----------------------------------------------------------------------------------------------------------


@pytest.mark.integration
@pytest.mark.parametrize("family", ["sd-eps", "sd3"])
def test_round_trains_in_bf16_with_gradient_checkpointing(family: str, tmp_path: Path):
    pipeline = make_tiny_pipeline() if family == "sd-eps" else build(family)
    pipeline.to(torch.bfloat16)
    config = make_tiny_config(
        tmp_path,
        rounds=1,
        model={"dtype": "bf16", "gradient_checkpointing": True, "vae_slicing": True, "height": 16, "width": 16},
        training={"precision": "bf16", "micro_batch_size": 1},
    )
    run = make_pipeline_run(config, pipeline=pipeline)
    assert run.policy.denoiser.is_gradient_checkpointing and run.policy.denoiser.dtype == torch.bfloat16
    first = run.policy.adapter_state()
    result = run_rounds(run)
    assert result.reports[-1].training["skipped_steps"] == 0
    last = run.policy.adapter_state()
    assert {tensor.dtype for tensor in last.values()} == {torch.float32}
    assert all(tensor.isfinite().all() for tensor in last.values())
    assert any(not torch.equal(tensor, first[name]) for name, tensor in last.items())


# -- the 8-bit optimizer -----------------------------------------------------------------------------------------------


class AdamW8bit(torch.optim.Optimizer):
    """AdamW whose state is laid out as that of bitsandbytes: moments in blocks of 256, one byte each, with a scale for
    each block; small parameters in fp32."""

    def __init__(self, params, lr, betas, weight_decay):
        super().__init__(params, {"lr": lr, "betas": betas, "weight_decay": weight_decay})
        self.qmap = torch.linspace(-1, 1, 256)

    @torch.no_grad()
    def step(self, closure=None):
        for group in self.param_groups:
            for p in group["params"]:
                state = self.state[p]
                if not state:
                    state["step"] = 0
                    for i in (1, 2):
                        small = p.numel() < 4096
                        state[f"state{i}"] = torch.zeros_like(p, dtype=torch.float32 if small else torch.uint8)
                        if not small:
                            state[f"qmap{i}"] = self.qmap
                            state[f"absmax{i}"] = torch.zeros(-(-p.numel() // 256))
                state["step"] += 1
                moments = []
                for i, (beta, value) in enumerate(zip(group["betas"], (p.grad, p.grad**2), strict=True), 1):
                    moment = beta * self.read(state, i) + (1 - beta) * value
                    moments.append(moment / (1 - beta ** state["step"]))
                    self.write(state, i, moment)
                p.mul_(1 - group["lr"] * group["weight_decay"])
                p.sub_(group["lr"] * moments[0] / (moments[1].clamp(min=0).sqrt() + 1e-8))

    def read(self, state, i):
        if f"qmap{i}" not in state:
            return state[f"state{i}"]
        blocks = state[f"qmap{i}"][state[f"state{i}"].flatten().long()].view(-1, 256)
        return (blocks * state[f"absmax{i}"][:, None]).view_as(state[f"state{i}"])

    def write(self, state, i, moment):
        if f"qmap{i}" not in state:
            state[f"state{i}"].copy_(moment)
            return
        blocks = moment.flatten().view(-1, 256)
        state[f"absmax{i}"] = blocks.abs().amax(1)
        scaled = blocks / state[f"absmax{i}"][:, None].clamp(min=1e-12)
        state[f"state{i}"] = ((scaled + 1) * 127.5).round().to(torch.uint8).view_as(moment)


class QuadraticPolicy(ThreeWeights):
    """error = mean (w - 1)^2 over the weights of two parameters, one of them large enough for 8 bits."""

    def __init__(self) -> None:
        super().__init__()
        generator = torch.Generator().manual_seed(0)
        self.weights = [torch.nn.Parameter(torch.randn(shape, generator=generator)) for shape in ((64, 128), (16,))]

    def parameters(self):
        return self.weights

    def per_sample_loss(self, samples, noise):
        return sum((w - 1).square().mean() for w in self.weights) + noise.quantile_B

    def adapter_state(self):
        return {str(i): w.detach().clone() for i, w in enumerate(self.weights)}

    def load_adapter(self, state):
        with torch.no_grad():
            for i, w in enumerate(self.weights):
                w.copy_(state[str(i)])


def check_exact_resume(config: TrainingConfig) -> dict[str, torch.Tensor]:
    """Check that training resumes bit for bit from a checkpoint, and return the optimizer's state in it."""
    [sample, *_] = QuadraticPolicy().sample(PROMPTS[:1], SEEDS[:1])

    def trainer(policy: Any) -> Learner:
        return make_learner(policy, make_raft(), config, seed=0)

    assert config.steps
    straight, states, half = trainer(QuadraticPolicy()), {}, config.steps // 2
    straight.train(
        [Example(sample=sample)], round=1, after_step=lambda step, _: states.update({step: deepcopy(straight.state())})
    )
    resumed = trainer(QuadraticPolicy())
    resumed.load_state(states[half])
    resumed.train([Example(sample=sample)], round=1, first_step=half)
    for part, tensors in straight.state().items():
        for name, tensor in tensors.items():
            assert torch.equal(resumed.state()[part][name], tensor), (part, name)
    errors = ([(w - 1).square().mean() for w in one.parameters()] for one in (straight.policy, QuadraticPolicy()))
    assert all(last < 0.9 * first for last, first in zip(*errors, strict=True))
    return states[half]["optimizer"]


def test_8_bit_optimizer_resumes_exactly_from_checkpoint(monkeypatch):
    optim = types.ModuleType("bitsandbytes.optim")
    optim.AdamW8bit = AdamW8bit
    monkeypatch.setitem(sys.modules, "bitsandbytes", types.ModuleType("bitsandbytes"))
    monkeypatch.setitem(sys.modules, "bitsandbytes.optim", optim)
    saved = check_exact_resume(TrainingConfig(optimizer="adamw8bit", learning_rate=0.05, steps=6, batch_size=1))
    assert saved["state1.0"].dtype == torch.uint8 and saved["state1.1"].dtype == torch.float32
    assert saved["absmax1.0"].shape == (32,) and saved["qmap2.0"].shape == (256,)


@pytest.mark.slow
def test_adafactor_and_prodigy_resume_exactly_from_checkpoint(capsys):
    saved = check_exact_resume(TrainingConfig(optimizer="adafactor", learning_rate=0.05, steps=6, batch_size=1))
    assert saved["exp_avg_sq_row.0"].shape == (64,) and saved["exp_avg_sq_col.0"].shape == (128,)
    saved = check_exact_resume(TrainingConfig(optimizer="prodigy", learning_rate=1.0, steps=200, batch_size=1))
    assert saved["d.group.0"] > 1e-6 and saved["k.group.0"] == 100  # its estimate of the step size has sampled_round
    assert not capsys.readouterr().out


def test_missing_8_bit_optimizer_names_extra(monkeypatch):
    monkeypatch.setitem(sys.modules, "bitsandbytes.optim", None)
    with raises_one_line(
        r"training\.optimizer: adamw8bit needs .*pip install 'raftdiff\[bitsandbytes\]'", MissingExtraError
    ):
        make_learner(QuadraticPolicy(), make_raft(), TrainingConfig(optimizer="adamw8bit", learning_rate=1e-4), seed=0)


# -- what is not a base for this ---------------------------------------------------------------------------------------


@pytest.mark.parametrize(("family", "multiple"), [("sd-eps", 8), ("sdxl", 8), ("sd3", 8), ("flux", 8)])
def test_size_multiple_follows_pipeline(family: str, multiple: int):
    pipeline = build(family)
    denoiser = getattr(pipeline, "unet", None) or pipeline.transformer
    assert get_size_multiple(pipeline, denoiser) == multiple
    configure_pipeline(pipeline, ModelConfig(height=multiple * 3, width=multiple))
    with raises_one_line(
        rf"model\.width: {type(pipeline).__name__} takes multiples of 8 pixels, not 20; set it to 16 or 24"
    ):
        configure_pipeline(pipeline, ModelConfig(height=16, width=20))


@pytest.mark.parametrize(
    ("family", "multiple"),
    [("sd-eps", 8), ("sd3", 16), ("flux", 16)],  # what models with a VAE of factor 8 and patches of 2 take
)
def test_patches_and_packed_latents_double_size_multiple(family: str, multiple: int):
    pipeline = build(family)
    packed = pipeline.image_processor.config.vae_scale_factor // pipeline.vae_scale_factor
    pipeline.vae_scale_factor = 8
    pipeline.image_processor.register_to_config(vae_scale_factor=8 * packed)
    assert get_size_multiple(pipeline, getattr(pipeline, "unet", None) or pipeline.transformer) == multiple


def test_size_unsupported_by_vae_is_rejected_early(tmp_path: Path):
    config = make_tiny_config(tmp_path, model={"height": 100, "width": 64})
    with raises_one_line(
        r"model\.height: StableDiffusionPipeline takes multiples of 8 pixels, not 100; set it to 96 or 104"
    ):
        make_pipeline_run(config)
    assert not config.folder.exists()


def test_folder_without_pipeline_is_rejected(tmp_path: Path):
    with raises_one_line(rf"{tmp_path}: no model_index\.json there; give .*", WeightsError):
        load_pipeline(ModelConfig(path=str(tmp_path)))


def test_saved_pipeline_for_another_task_is_rejected(tmp_path: Path):
    unet = UNet2DModel(
        sample_size=8,
        block_out_channels=(8,),
        norm_num_groups=4,
        down_block_types=("DownBlock2D",),
        up_block_types=("UpBlock2D",),
    )
    ConsistencyModelPipeline(unet, CMStochasticIterativeScheduler()).save_pretrained(tmp_path / "consistency")
    model = ModelConfig(path=str(tmp_path / "consistency"), gradient_checkpointing=True)
    with raises_one_line(r"ConsistencyModelPipeline is not a text-to-image diffusion pipeline.*"):
        build_policy(RunConfig(model=model), load_pipeline(model))


@pytest.mark.integration
def test_scheduler_override_on_loaded_pipeline():
    policy = build_policy(RunConfig(model={"scheduler": "DDPMScheduler"}), build("sd-eps"))
    assert type(policy.pipeline.scheduler) is DDPMScheduler
    with raises_one_line(r"model\.scheduler: diffusers has no 'DDPMSchedular'.*DDPMScheduler.*"):
        configure_pipeline(build("sd-eps"), ModelConfig(scheduler="DDPMSchedular"))


@pytest.mark.integration
@pytest.mark.parametrize(
    ("family", "scheduler", "line"),
    [
        ("lcm", "DDIMScheduler", r".*: LatentConsistencyModelPipeline cannot sample with DDIMScheduler .*leave it out"),
        ("flux", "FlowMatchHeunDiscreteScheduler", r".*: FluxPipeline cannot sample with FlowMatchHeunDiscrete.*"),
        ("sd3", "DDIMScheduler", r".*: DDIMScheduler is not for flow matching, unlike .* of this StableDiffusion3P.*"),
        ("sd-eps", "FlowMatchEulerDiscreteScheduler", r".*: FlowMatch.* is for flow matching, unlike the DDIMSched.*"),
        ("sana", "DDIMScheduler", r".*: DDIMScheduler is not for flow matching, unlike the DPMSolverMultistep.*"),
    ],
)
def test_incompatible_scheduler_is_rejected(family: str, scheduler: str, line: str):
    with raises_one_line(line):
        build_policy(RunConfig(model={"scheduler": scheduler}), FAMILIES[family]())


@pytest.mark.integration
def test_lora_of_another_base_is_rejected(tmp_path: Path):
    policy = make_policy("sd-eps")
    perturb_adapter(policy)
    policy.export(tmp_path)
    load_lora(build("sd-eps"), str(tmp_path))
    with raises_one_line(r".* does not fit .*", WeightsError):
        load_lora(build("sd3"), str(tmp_path))
    wider = build("sd-eps")
    wider.unet = tiny_models.make_unet(cross_attention_dim=2 * tiny_models.WIDTH)
    with raises_one_line(r".* does not fit StableDiffusionPipeline: \d+ of \d+ layers .* shape, .*", WeightsError):
        load_lora(wider, str(tmp_path))
    with raises_one_line(
        r".*: there is no such file or folder; a finished run has one in its folder `lora`", WeightsError
    ):
        load_lora(build("sd-eps"), str(tmp_path / "nowhere"))
    [file] = tmp_path.glob("*.safetensors")
    file.write_bytes(file.read_bytes()[:100])
    with raises_one_line(r".*\.safetensors cannot be read .*; export or download it again", WeightsError):
        load_lora(build("sd-eps"), str(tmp_path))


@pytest.mark.integration
def test_lora_with_manifest_mismatch_is_rejected(tmp_path: Path):
    policy = make_policy("sd-eps")
    perturb_adapter(policy)
    with publish_folder(tmp_path / "lora") as staging:
        policy.export(staging)
    (file,) = (tmp_path / "lora").glob("*.safetensors")
    load_lora(build("sd-eps"), str(tmp_path / "lora"))
    data = bytearray(file.read_bytes())
    data[-1] ^= 1
    file.write_bytes(data)
    for path in (tmp_path / "lora", file):
        with pytest.raises(WeightsError, match=f"{file.name} is corrupt"):
            load_lora(build("sd-eps"), str(path))
    (tmp_path / "lora" / "manifest.json").write_text('{"name": "of another program"}')
    load_lora(build("sd-eps"), str(tmp_path / "lora"))


# -- what people have --------------------------------------------------------------------------------------------------


def write_exported_lora(folder: Path) -> Path:
    policy = make_policy("sd-eps")
    perturb_adapter(policy)
    policy.export(folder)
    [file] = folder.glob("*.safetensors")
    return file


@pytest.mark.integration
@pytest.mark.parametrize("value", [float("nan"), float("inf")])
def test_nonfinite_lora_is_rejected(tmp_path: Path, value: float):
    file = write_exported_lora(tmp_path)
    state, header = load_file(file), read_header(file)
    name = max(state)
    state[name].view(-1)[0] = value
    save_file(state, file, header)
    with raises_one_line(
        rf".*: 1 of {len(state)} weights hold integers, NaN or infinite numbers, such as {name}; .*", WeightsError
    ):
        load_lora(build("sd-eps"), str(tmp_path))


@pytest.mark.integration
@pytest.mark.parametrize("spoil", [lambda t: t.to(torch.int8), lambda t: t.repeat(2, 1)], ids=["integers", "rank"])
def test_rejected_lora_leaves_pipeline_and_log_unchanged(tmp_path: Path, spoil, caplog):
    file = write_exported_lora(tmp_path / "whole")
    state, header = load_file(file), read_header(file)
    (tmp_path / "spoiled").mkdir()
    save_file(state | {max(state): spoil(state[max(state)])}, tmp_path / "spoiled" / file.name, header)
    (tmp_path / "some").mkdir()
    save_file(dict(sorted(state.items())[:3]), tmp_path / "some" / file.name, header)
    pipeline = build("sd-eps")
    for name in ("spoiled", "some"):
        with pytest.raises(WeightsError):
            load_lora(pipeline, str(tmp_path / name))
        assert list_adapters(pipeline.unet) == [] and not caplog.records
    load_lora(pipeline, str(tmp_path / "whole"))


@pytest.mark.integration
def test_lora_without_base_dtype_loads(tmp_path: Path):
    file = write_exported_lora(tmp_path)
    save_file(load_file(file), file, read_header(file) | {"raftdiff.base_dtype": "half a byte"})
    load_lora(build("sd-eps"), str(tmp_path))


def test_missing_scheduler_dependency_is_reported():
    with raises_one_line(
        r"model\.scheduler: DPMSolverSDEScheduler requires .* `pip install torchsde`", MissingExtraError
    ):
        configure_pipeline(build("sd-eps"), ModelConfig(scheduler="DPMSolverSDEScheduler"))


@pytest.mark.integration
@pytest.mark.parametrize(
    ("name", "steps", "found"),
    [
        ("HeunDiscreteScheduler", 10, r"latents of \d+\.\d times the expected std"),
        ("KDPM2AncestralDiscreteScheduler", 2, ".*"),  # it depends on rounding whether they are numbers
        ("PNDMScheduler", 2, "no latents"),
    ],
)
def test_scheduler_with_wrong_output_std_is_rejected(name: str, steps: int, found: str):
    line = (
        rf"model\.scheduler: with sampling\.num_inference_steps: {steps}, {name} gives {found} on this model's noise "
        "schedule; set more steps, or model.scheduler: DPMSolverMultistepScheduler"
    )
    chosen, own = (load_pipeline(ModelConfig(path="shapes")) for _ in range(2))
    with raises_one_line(line):
        build_policy(RunConfig(model={"scheduler": name}, sampling={"num_inference_steps": steps}), chosen)
    own.scheduler = chosen.scheduler
    with raises_one_line(line):
        build_policy(RunConfig(sampling={"num_inference_steps": steps}), own)


@pytest.mark.slow
def test_export_check_passes_with_many_step_scheduler(tmp_path: Path):
    model = ModelConfig(path="shapes", scheduler="KDPM2AncestralDiscreteScheduler")
    policy = build_policy(RunConfig(model=model, sampling={"num_inference_steps": 20}), load_pipeline(model))
    assert policy.passes == 0
    perturb_adapter(policy)
    policy.export(tmp_path)


@pytest.mark.slow
def test_precompiled_denoiser_training_matches_eager(tmp_path: Path):
    settings = make_tiny_config(tmp_path, rounds=1, training={"steps": 1}).model_dump(include={"sampling", "training"})
    settings["evaluation"] = {"seeds_per_prompt": 2}
    pipeline = make_tiny_pipeline()
    pipeline.unet = torch.compile(pipeline.unet)
    for _ in range(2):  # the second removes the LoRA of the first
        result = align(pipeline, ["a red circle"], "jpeg", rounds=1, output=str(tmp_path), tracker="none", **settings)
        assert list_adapters(pipeline.unet) == ["raftdiff"]
        assert result.lora_path.is_dir()


# Every argument that docs and docstrings name for `model.call_kwargs`, with a pipeline that has it.
NAMED_ARGUMENTS = {
    "clip_skip": ("sd-eps", 2),
    "cfg_normalization": ("lumina2", False),
    "guidance_scale": ("flux", 3.5),
    "guidance_rescale": ("sd-eps", 0.0),
}


def make_policy_with(call: dict[str, Any], family: str, pipeline: Any) -> DiffusionPolicy:
    return DiffusionPolicy(
        pipeline, AdapterConfig(rank=2, targets="attention"), num_inference_steps=2, call_kwargs=CALLS[family] | call
    )


@pytest.mark.integration
@pytest.mark.parametrize("name", NAMED_ARGUMENTS)
def test_documented_call_arguments_sample_and_train(name: str):
    family, value = NAMED_ARGUMENTS[name]
    model = ModelConfig(call_kwargs={name: value})
    pipeline = make_pipeline(family)
    configure_pipeline(pipeline, model)
    policy = make_policy_with(model.call_kwargs, family, pipeline)
    samples, noise = make_batch(policy)
    policy.per_sample_loss(samples, noise).sum().backward()
    assert all(sample.invalid_reason is None for sample in samples)
    assert pipeline.components.keys() == make_pipeline(family).components.keys()


def test_negative_prompt_list_is_rejected_early():
    with pytest.raises(ConfigError, match="negative_prompt must be one text"):
        make_policy_with({"negative_prompt": ["blurry", "dark"]}, "sd-eps", make_pipeline("sd-eps"))


def test_documented_call_arguments_are_all_tested():
    root = Path(__file__).resolve().parents[2]
    places = [*root.glob("docs/*.md"), *root.glob("raftdiff/*.py"), *root.glob("pipelines/*.py"), root / "README.md"]
    text = "\n".join(path.read_text(encoding="utf-8") for path in places)
    named = set(re.findall(r"model\.call_kwargs: \{(\w+):", text)) | set(
        re.findall(r"`__call__`, such as `(\w+):", text)
    )
    assert (
        named - {"strength", "pag_scale"}
        == {"clip_skip", "cfg_normalization", "guidance_scale"}
        <= set(NAMED_ARGUMENTS)
    )
    # Other test files run `strength` and `pag_scale`.


@pytest.mark.integration
def test_clip_skip_takes_earlier_layer_of_text_encoder():
    plain, skipping = make_pipeline("sd-eps"), make_pipeline("sd-eps")
    before = set(skipping.text_encoder.state_dict())
    configure_pipeline(skipping, ModelConfig(call_kwargs={"clip_skip": 1}))
    one, other = make_policy_with({}, "sd-eps", plain), make_policy_with({"clip_skip": 1}, "sd-eps", skipping)
    assert_different(one.sample(PROMPTS, SEEDS)[0].latents, other.sample(PROMPTS, SEEDS)[0].latents)
    assert set(skipping.text_encoder.state_dict()) == before


@pytest.mark.parametrize(("family", "layer"), [("sd-eps", 3), ("sdxl", 4)])
def test_clip_skip_is_explained_in_the_terms_of_web_uis(family, layer, caplog):
    configure_pipeline(make_pipeline(family), ModelConfig(call_kwargs={"clip_skip": 2}))
    assert f'call "clip skip {layer}"' in caplog.text


def test_unknown_call_argument_is_rejected():
    with raises_one_line(r"model\.call_kwargs: FluxPipeline has no argument 'clip_skip'.*"):
        configure_pipeline(build("flux"), ModelConfig(call_kwargs={"clip_skip": 1}))
    with raises_one_line(
        r"model\.call_kwargs: .* has no argument 'guidence_rescale'; did you mean 'guidance_rescale'\?"
    ):
        configure_pipeline(build("sd-eps"), ModelConfig(call_kwargs={"guidence_rescale": 0.5}))


def test_components_that_a_folder_marks_as_absent_are_absent(tmp_path: Path):
    pipeline = tiny_models.make_stable_diffusion_3()
    pipeline.register_modules(text_encoder_3=None, tokenizer_3=None)
    pipeline.save_pretrained(tmp_path)
    loaded = load_pipeline(ModelConfig(path=str(tmp_path)))
    assert loaded.text_encoder_3 is None
    assert loaded.text_encoder_2 is not None
