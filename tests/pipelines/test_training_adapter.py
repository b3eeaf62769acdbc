"""`model.training_adapter`: a frozen LoRA that is active in the denoising loss and nowhere else."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file, save_file

import raftdiff
from raftdiff.assembly.build import build
from raftdiff.assembly.checks import build_algorithm
from raftdiff.config.schema import AdapterConfig, ModelConfig
from raftdiff.core.errors import ConfigError, ResumeError, WeightsError
from raftdiff.loop.rounds import run_rounds
from raftdiff.pipelines.diffusion.loading import load_pipeline
from raftdiff.pipelines.diffusion.optimization import compile_denoiser
from raftdiff.pipelines.diffusion.training_adapter import TrainingAdapter
from raftdiff.planning.estimate import estimate_resources
from support.families import make_batch, make_pipeline, make_policy, perturb_adapter
from support.gpu import align_briefly, assert_trained, flatten_trained_weights, needs_gpu
from support.hub import serve_hub
from support.rounding import assert_all_same, assert_different, assert_same
from support.tiny_runs import ADAPTER_FILE, Redness, make_tiny_config, make_tiny_pipeline, read_exported_adapter

pytestmark = pytest.mark.integration


def write_adapter(path: Path, denoiser: torch.nn.Module, prefix: str = "unet", seed: int = 0) -> str:
    """Write a random LoRA of rank 3 for all linear layers and convolutions, as ai-toolkit does: without alphas."""
    generator = torch.Generator().manual_seed(seed)
    state = {}
    for name, layer in denoiser.named_modules():
        if isinstance(layer, torch.nn.Linear | torch.nn.Conv2d):
            out_channels, in_channels, *kernel_size = layer.weight.shape
            shapes = {"A": (3, in_channels, *kernel_size), "B": (out_channels, 3, *[1] * len(kernel_size))}
            for matrix, shape in shapes.items():
                state[f"{prefix}.{name}.lora_{matrix}.weight"] = 0.15 * torch.randn(shape, generator=generator).half()
    save_file(state, path)
    return str(path)


@pytest.fixture
def adapter(tmp_path: Path) -> str:
    """A training adapter for the tiny pipeline."""
    return write_adapter(tmp_path / ADAPTER_FILE, make_tiny_pipeline().unet)


@pytest.fixture
def model(tmp_path: Path, adapter: str) -> dict[str, Any]:
    """The settings of the saved tiny pipeline with its training adapter."""
    make_tiny_pipeline().save_pretrained(tmp_path / "model")
    return {"path": str(tmp_path / "model"), "training_adapter": adapter}


def train(output: Path, *, resume: bool = False, **settings: Any) -> raftdiff.Result:
    config = make_tiny_config(output, **settings)
    return run_rounds(build(config, rewards={"redness": Redness()}), resume=resume)


def list_gradients(policy: Any) -> list[torch.Tensor]:
    return [parameter.grad for parameter in policy.parameters() if parameter.grad is not None]


@pytest.mark.parametrize(
    ("family", "prefix", "method"),
    [
        ("sd-eps", "unet", "lora"),
        ("flux", "transformer", "full"),
        ("z-image", "diffusion_model", "lora"),
        ("flux3-klein-distilled", "transformer", "lora"),
    ],
)
def test_losses_and_checkpointed_gradients_match_merged_adapter(family: str, prefix: str, method: str, tmp_path: Path):
    pipeline = make_pipeline(family)
    path = write_adapter(tmp_path / ADAPTER_FILE, pipeline.unet if prefix == "unet" else pipeline.transformer, prefix)
    raftdiff.load_lora(pipeline, path)
    merged = make_policy(family, pipeline, method)
    policy = make_policy(family, method=method, training_adapter=path)
    policy.denoiser.enable_gradient_checkpointing()
    perturb_adapter(merged)
    perturb_adapter(policy)
    samples, noise = make_batch(policy)

    with torch.no_grad(), policy.reference(), merged.reference():
        assert_same(policy.per_sample_loss(samples, noise), merged.per_sample_loss(samples, noise))
    loss_B = policy.per_sample_loss(samples, noise)
    expected_B = merged.per_sample_loss(samples, noise)
    assert_same(loss_B, expected_B)
    policy.backward(loss_B.sum())
    merged.backward(expected_B.sum())
    assert_all_same(list_gradients(policy), list_gradients(merged))


@pytest.mark.parametrize("settings", [{"dtype": "bf16"}, {"quantization": "int8"}], ids=["merged", "quantized"])
def test_adapter_changes_loss_but_not_samples(settings: dict, model: dict):
    config = ModelConfig(**model, **settings)
    plain = make_policy("sd-eps", load_pipeline(config))
    policy = make_policy("sd-eps", load_pipeline(config), training_adapter=config.training_adapter)
    perturb_adapter(plain)
    perturb_adapter(policy)
    expected, noise = make_batch(plain)
    assert_different(policy.per_sample_loss(expected, noise), plain.per_sample_loss(expected, noise))
    samples, _ = make_batch(policy)
    assert_same(samples[0].latents, expected[0].latents)


@pytest.mark.slow
def test_compiled_blocks_switch_the_adapter(adapter: str):
    policy = make_policy("sd-eps", make_tiny_pipeline(), training_adapter=adapter)
    expected, noise = make_batch(policy)
    with torch.no_grad(), torch._dynamo.config.patch(recompile_limit=8):
        expected_B = policy.per_sample_loss(expected, noise)
        compile_denoiser(policy.denoiser, backend="eager")
        with policy.reference():  # as in merged sampling, so that only the training adapter tells the graphs apart
            make_batch(policy)
            assert_same(policy.per_sample_loss(expected, noise), expected_B)
            samples, _ = make_batch(policy)
    assert_same(samples[0].latents, expected[0].latents)


def test_align_trains_with_adapter_and_returns_pipeline_without_it(adapter: str, tmp_path: Path):
    plain = align_briefly(make_tiny_pipeline(), tmp_path)
    pipeline = make_tiny_pipeline()
    result = align_briefly(pipeline, tmp_path, model={"training_adapter": adapter, "gradient_checkpointing": True})
    assert_trained(result)
    assert_different(flatten_trained_weights(result.folder), flatten_trained_weights(plain.folder))
    assert result.base[0].per_sample["redness"] == pytest.approx(plain.base[0].per_sample["redness"])
    assert load_file(result.lora_path / ADAPTER_FILE).keys() == load_file(plain.lora_path / ADAPTER_FILE).keys()

    def generate(pipeline: Any) -> torch.Tensor:
        generator = torch.Generator().manual_seed(0)
        return pipeline("a red circle", num_inference_steps=2, generator=generator, output_type="latent").images

    reloaded = make_tiny_pipeline()
    reloaded.load_lora_weights(result.lora_path, weight_name=ADAPTER_FILE)
    assert_same(generate(pipeline), generate(reloaded))


@pytest.mark.slow
def test_resume_needs_the_same_adapter(model: dict, adapter: str, tmp_path: Path):
    whole = train(tmp_path, name="whole", model=model)
    train(tmp_path, model=model, rounds=1)
    write_adapter(Path(adapter), make_tiny_pipeline().unet, seed=1)
    with pytest.raises(ResumeError, match="model.training_adapter"):
        train(tmp_path, model=model, resume=True)
    write_adapter(Path(adapter), make_tiny_pipeline().unet)
    resumed = train(tmp_path, model=model, resume=True)
    assert read_exported_adapter(resumed.folder) == read_exported_adapter(whole.folder)


@pytest.mark.slow
def test_export_and_evaluation_need_no_adapter(model: dict, adapter: str, tmp_path: Path):
    result = train(tmp_path, model=model, rounds=1)
    Path(adapter).unlink()
    assert raftdiff.export_lora(result.folder, format="kohya").is_file()
    evaluation = raftdiff.evaluate_lora(result.folder, rewards={"redness": Redness()})
    assert evaluation.aligned[0].per_sample["redness"] == pytest.approx(result.aligned[0].per_sample["redness"], abs=1)


@needs_gpu
@pytest.mark.parametrize("settings", [{"dtype": "fp16", "offload": "stages"}, {"quantization": "nf4"}], ids=str)
def test_dpo_trains_with_adapter_on_gpu(settings: dict, model: dict, tmp_path: Path):
    model = model | settings | {"gradient_checkpointing": True}
    algorithm = {"name": "dpo", "options": {"beta": 1.0, "relative": False}}
    assert_trained(train(tmp_path, model=model, algorithm=algorithm, rounds=1))


@pytest.mark.slow
def test_plan_counts_adapter_weights(model: dict, adapter: str, tmp_path: Path):
    def estimate_bytes(source: str | None) -> float:
        config = make_tiny_config(tmp_path, model=model | {"training_adapter": source})
        return estimate_resources(config, build_algorithm(config)).memory(24e9)["train"]

    num_bytes = sum(tensor.nbytes for tensor in load_file(adapter).values())
    assert estimate_bytes(adapter) - estimate_bytes(None) == num_bytes
    assert estimate_bytes("owner/repo") - estimate_bytes(None) == 0.5e9


def test_adapter_is_downloaded_by_repository_or_file(adapter: str, tmp_path: Path):
    pipeline = make_tiny_pipeline()
    second = write_adapter(tmp_path / "v2.safetensors", pipeline.unet, seed=1)
    with serve_hub("owner/repo", tmp_path):
        for source, file in {"owner/repo": adapter, "owner/repo/v2.safetensors": second}.items():
            assert TrainingAdapter(source, pipeline).fingerprint == TrainingAdapter(file, pipeline).fingerprint


# -- bad input ---------------------------------------------------------------------------------------------------------


def test_adapter_of_another_model_is_rejected_before_weights_are_downloaded(model: dict, adapter: str, tmp_path: Path):
    write_adapter(Path(adapter), make_pipeline("flux").transformer, "transformer")
    with serve_hub("owner/model", Path(model["path"])) as hub:
        hub.cuts_weights = True  # a download would fail with another error
        with pytest.raises(WeightsError, match=r"\Amodel.training_adapter: .* does not fit StableDiffusion.*\Z"):
            train(tmp_path, model=model | {"path": "owner/model"})


@pytest.mark.parametrize(
    ("source", "problem"),
    [
        ("owner/repo", "name one of its files"),
        ("owner/typo/v2.safetensors", "the Hub has no such model"),
        ("loras/v2.safetensors", "no such file"),
        ("./loras/turbo/v2.safetensors", "no such file"),
        ("/loras/turbo/v2.safetensors", "no such file"),
    ],
)
def test_missing_adapter_is_rejected(source: str, problem: str, tmp_path: Path):
    with serve_hub("owner/repo", tmp_path), pytest.raises(WeightsError, match=f"model.training_adapter: .*{problem}"):
        TrainingAdapter(source, make_tiny_pipeline())


@pytest.mark.parametrize(("settings", "problem"), [({"method": "dora"}, "DoRA"), ({"text_encoders": True}, "encoder;")])
def test_only_plain_lora_of_denoiser_is_accepted(settings: dict, problem: str, tmp_path: Path):
    make_policy("sd-eps", make_tiny_pipeline(), adapter=AdapterConfig(rank=2, **settings)).export(tmp_path)
    with pytest.raises(WeightsError, match=f"model.training_adapter: .*{problem}"):
        TrainingAdapter(str(tmp_path), make_tiny_pipeline())


@pytest.mark.parametrize("algorithm", ["policy-gradient", "reward-gradient"])
def test_algorithms_that_train_on_sampling_steps_are_rejected(algorithm: str, tmp_path: Path):
    with pytest.raises(ConfigError, match="model.training_adapter"):
        train(tmp_path, model={"training_adapter": "owner/repo"}, algorithm=algorithm)
