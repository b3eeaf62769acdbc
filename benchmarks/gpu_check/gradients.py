"""Compare the gradient of a LoRA in 16 bits with that in fp32, for the same weights, latents and noise.

`math` is attention without a fused kernel, so its error is that of rounding alone.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import replace
from functools import partial
from typing import Any

import torch
from accelerate.utils.memory import clear_device_cache
from torch.nn.attention import SDPBackend, sdpa_kernel

from benchmarks.common import console
from raftdiff.assembly.build import build_policy
from raftdiff.assembly.resolve import resolve
from raftdiff.config.overrides import override_config
from raftdiff.config.schema import RunConfig
from raftdiff.core.errors import TrainingError
from raftdiff.core.types import Prompt
from raftdiff.runtime.devices.precision import DTYPES, resolve_dtype
from raftdiff.runtime.devices.torch_state import default_torch_state

from .architectures import build_pipeline
from .part import Part

DEFAULTS = {
    "model.quantization": "null",
    "model.offload": "none",
    "model.gradient_checkpointing": "true",  # for fp32
    "sampling.num_inference_steps": "4",
    "training.timesteps": "uniform",
}
VARIANTS: dict[str, dict[str, Any]] = {
    "math": {"attention": "sdpa", "compile": False},
    "sdpa": {"attention": "sdpa", "compile": False},
    "xformers": {"attention": "xformers", "compile": False},
    "compiled": {"attention": "sdpa", "compile": True},
}
JUDGED_ERRORS = ("relative_error", "median_tensor_error")
MAX_ERROR = 0.2  # rounding gives tiny models 0.005 to 0.02
MAX_ERROR_RATIO = 2.0  # of a variant's error over that of `math`
PROMPTS = [Prompt(text="a red circle"), Prompt(text="two blue squares on a white background")]
# Transformers round their timestep and FLUX its guidance to 16 bits, which these values survive.
QUANTILES = (0.25, 0.5)
EMBEDDED_GUIDANCE = 2.0
LORA_STD = 0.01


def measure(part: Part) -> None:
    config = part.load_config(DEFAULTS)
    errors = {}
    for variant, figures in compare_gradients(config, partial(build_pipeline, config.model.path), list(VARIANTS)):
        console.print(f"{variant}: " + ", ".join(f"{name} {value:.5f}" for name, value in figures.items()))
        errors[variant] = figures
        part.save(errors=errors)
    if wrong := list_wrong_variants(errors):
        raise TrainingError(f"the gradients with {', '.join(wrong)} differ by more than rounding")


def list_wrong_variants(errors: Mapping[str, Mapping[str, float]]) -> list[str]:
    """List the variants whose error is not finite, large, or far above that of `math`."""
    limits = {key: min(MAX_ERROR, MAX_ERROR_RATIO * errors["math"][key]) for key in JUDGED_ERRORS}
    return [variant for variant, figures in errors.items() if not all(figures[key] <= limits[key] for key in limits)]


def compare_gradients(
    config: RunConfig, make_pipeline: Callable[[torch.dtype], Any], variants: Sequence[str]
) -> Iterator[tuple[str, dict[str, float]]]:
    """Yield each of these `VARIANTS` with the errors of its gradient.

    Args:
        config: the settings of a run, whose `model.dtype` the variants take.
        make_pipeline: builds a pipeline on the GPU in a dtype, with the same weights each time.
        variants: their names.
    """
    if "guidance_scale" in config.model.call_kwargs:
        config = override_config(config, model={"call_kwargs": {"guidance_scale": EMBEDDED_GUIDANCE}})

    def compute(variant: str, dtype: str) -> list[torch.Tensor]:
        clear_device_cache(garbage_collection=True)  # of the last pipeline
        changed = override_config(config, model=VARIANTS[variant] | {"dtype": dtype}, training={"precision": dtype})
        with default_torch_state():
            policy = build_policy(resolve(changed), make_pipeline(DTYPES[dtype]))
            with sdpa_kernel(SDPBackend.MATH) if variant == "math" else nullcontext():
                return compute_gradient(policy)

    with torch.backends.cudnn.flags(enabled=True, allow_tf32=False):
        expected = compute("math", "fp32")
    for variant in variants:
        yield variant, compute_errors(compute(variant, resolve_dtype(config.model.dtype, "cuda")), expected)


def compute_gradient(policy: Any) -> list[torch.Tensor]:
    """Return the gradient of the denoising loss for each trained tensor, at a fixed random LoRA and fixed inputs."""
    generator = torch.Generator().manual_seed(0)
    with torch.compiler.set_stance("force_eager"):
        samples = policy.sample(PROMPTS, range(len(PROMPTS)))
    samples = [replace(sample, latents=torch.randn(sample.latents.shape, generator=generator)) for sample in samples]
    noise = replace(policy.draw_noise(samples, generator), quantile_B=torch.tensor(QUANTILES))
    state = sorted(policy.adapter_state().items())
    policy.load_adapter({name: LORA_STD * torch.randn(tensor.shape, generator=generator) for name, tensor in state})

    policy.backward(policy.per_sample_loss(samples, noise).sum())
    return [parameter.grad.float() for parameter in policy.parameters() if parameter.grad is not None]


def compute_errors(actual: Sequence[torch.Tensor], expected: Sequence[torch.Tensor]) -> dict[str, float]:
    """Compare two gradients as whole vectors, and by tensor, because a few large tensors can hide a wrong one."""
    pairs = list(zip(actual, expected, strict=True))
    error_N = torch.stack([(first - second).norm() for first, second in pairs]).cpu().double()
    norm_N = torch.stack([second.norm() for _, second in pairs]).cpu().double()
    actual_norm = torch.stack([first.norm() for first, _ in pairs]).cpu().double().norm()
    inner_product = torch.stack([(first * second).sum() for first, second in pairs]).cpu().double().sum()
    relative_N = error_N[norm_N > 0] / norm_N[norm_N > 0]
    return {
        "cosine": float(inner_product / (actual_norm * norm_N.norm())),
        "relative_error": float(error_N.norm() / norm_N.norm()),
        "median_tensor_error": float(relative_N.quantile(0.5)),
        "max_tensor_error": float(relative_N.max()),
    }
