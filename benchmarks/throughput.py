"""The work that `benchmarks.gpu_check` times on image models: raftdiff's, and the same with the bare libraries.

The models are full-size architectures with random weights, from `benchmarks.architectures`.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from dataclasses import dataclass
from typing import Any

import torch
from torch.nn.attention import SDPBackend, sdpa_kernel
from torch.utils.flop_counter import FlopCounterMode

from raftdiff.assembly.build import build_policy
from raftdiff.assembly.devices import get_default_device
from raftdiff.config.loading import parse_config
from raftdiff.config.schema import Dtype, ModelConfig, RunConfig
from raftdiff.core.types import Prompt
from raftdiff.pipelines.diffusion.policy import DiffusionPolicy
from raftdiff.runtime.devices.precision import DTYPES

from .architectures import ARCHITECTURES, init_on_device
from .measure import (
    HAS_GPU,
    get_memory_usage,
    make_optimizer_step,
    reset_peak_memory,
)


@dataclass(frozen=True, kw_only=True)
class Workload:
    """What one model is given to do."""

    side: int
    """Of the images, in pixels."""
    prompts: int
    candidates: int
    """Of each prompt: the rows of one call where the plain pipeline is called prompt by prompt."""
    steps: int
    """Of denoising."""
    training_rows: int
    """Of one optimizer step."""
    dtype: Dtype = "bf16"


STOCHASTIC = {"sd15": "DDIMScheduler", "sdxl": "DDIMScheduler"}  # for policy gradients


def make_policy(name: str, model: ModelConfig, load: Workload) -> DiffusionPolicy:
    """The policy as a run would have it."""
    device, config = get_default_device(), make_config(name, model, load)
    with init_on_device(device, DTYPES[load.dtype]):
        pipeline = ARCHITECTURES[name]()
    return build_policy(config, pipeline)


def make_config(name: str, model: ModelConfig, load: Workload) -> RunConfig:
    """The settings of a run that gives a model this load."""
    sizes = {"height": load.side, "width": load.side}
    return parse_config(
        {
            "model": model.model_dump() | {"dtype": load.dtype, "scheduler": STOCHASTIC.get(name)} | sizes,
            "adapter": {"rank": 8, "targets": "attention"},
            "sampling": {
                "num_inference_steps": load.steps,
                "guidance_scale": 1.0,
                "batch_size": load.prompts * load.candidates,
            },
            "training": {"precision": load.dtype, "batch_size": load.training_rows, "caption_dropout": 0.0},
        },
        where="benchmark",
    )


def make_samplers(policy: DiffusionPolicy, load: Workload) -> dict[str, Callable[[], Any]]:
    """The same images by the policy and by the pipeline. Each call has prompts that were never encoded before."""
    pipeline = policy.pipeline
    seeds = list(range(load.prompts * load.candidates))

    def rows() -> list[Prompt]:
        return [prompt for prompt in fresh_prompts(load.prompts) for _ in range(load.candidates)]

    def plain() -> None:
        pipeline(
            num_inference_steps=policy.sampler.num_inference_steps,
            generator=[torch.Generator().manual_seed(seed) for seed in seeds],
            output_type="pt",
            **policy.runner.arguments(rows(), 1.0),
        )

    return {"ours": lambda: policy.sample(rows(), seeds), "plain": plain}


def make_training_steps(policy: DiffusionPolicy, rows: int) -> dict[str, Callable[[], Any]]:
    """A step of the policy, and the LoRA step as one writes it by hand, with the same LoRA, latents and prompts."""
    samples = policy.sample(fresh_prompts(1) * rows, list(range(rows)))
    step, device = make_optimizer_step(policy.parameters()), policy.denoiser.device
    x0 = torch.stack([s.latents for s in samples if s.latents is not None]).to(device)
    bare = BareDenoiser(policy, x0, torch.full((rows,), 500, device=device), [s.prompt for s in samples])

    def ours() -> None:
        noise = policy.draw_noise(samples, torch.Generator().manual_seed(0))
        step(policy.per_sample_loss(samples, noise).mean())

    def plain() -> None:
        step(bare.loss(x0))

    return {"ours": ours, "plain": plain}


class BareDenoiser:
    """The denoiser called with what the pipeline gives it, without the pipeline: the arguments of one call, kept."""

    def __init__(self, policy: DiffusionPolicy, x: torch.Tensor, t_B: torch.Tensor, prompts: Sequence[Prompt]):
        self.policy, self.denoiser = policy, policy.denoiser
        calls: list[tuple[tuple, dict[str, Any]]] = []
        hook = self.denoiser.register_forward_pre_hook(
            lambda module, args, kwargs: calls.append((args, kwargs)), with_kwargs=True
        )
        with torch.no_grad():
            policy.predictor.predict(x, t_B, prompts)
        hook.remove()
        self.args, self.kwargs = calls[-1]  # the first prediction also tests how the pipeline takes timesteps
        given = self.args[1] if self.args else self.kwargs["timestep"]
        self.scale = float(given.flatten()[0] / t_B[0])

    def __call__(self, x: torch.Tensor, t_B: torch.Tensor) -> torch.Tensor:
        precision = self.policy.sampler.precision
        x = x.to(self.denoiser.dtype)
        t_B = t_B if self.scale == 1 else t_B * self.scale
        with torch.autocast(x.device.type, precision, enabled=precision != torch.float32):
            if self.args:
                return self.denoiser(x, t_B, *self.args[2:], **self.kwargs)[0]
            return self.denoiser(**self.kwargs | {"hidden_states": x, "timestep": t_B})[0]

    def loss(self, x0: torch.Tensor) -> torch.Tensor:
        """Compute the denoising loss at random timesteps. The noise schedule does not affect the timing."""
        generator = torch.Generator().manual_seed(0)
        noise = torch.randn(x0.shape, generator=generator).to(x0.device)
        t_B = torch.randint(0, 1000, (len(x0),), generator=generator).to(x0.device)
        sigma = (t_B / 1000).view(-1, *[1] * (x0.dim() - 1))
        self.denoiser.train()
        prediction = self((1 - sigma) * x0 + sigma * noise, t_B)
        self.denoiser.eval()
        return (prediction.float() - (noise - x0)).square().mean()


_numbers = itertools.count()


def fresh_prompts(count: int) -> list[Prompt]:
    """Prompts that no call had before."""
    return [Prompt(text=f"a red circle on a cyan background {next(_numbers)}") for _ in range(count)]


def measure_peak_memory(work: Callable[[], dict[str, float]]) -> tuple[dict[str, float], float]:
    """What `work` returns, and the most bytes that the GPU held meanwhile; 0 without a GPU."""
    if not HAS_GPU:
        return work(), 0
    reset_peak_memory()
    return work(), get_memory_usage(peak=True)


def count_flops(function: Callable[[], Any]) -> int:
    # The counter does not know the CPU's fused attention, nor what is inside compiled code.
    kernels = nullcontext() if HAS_GPU else sdpa_kernel(SDPBackend.MATH)
    with FlopCounterMode(display=False) as counter, kernels, torch.compiler.set_stance("force_eager"):
        function()
    return counter.get_total_flops()
