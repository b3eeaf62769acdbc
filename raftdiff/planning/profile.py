"""The profile of a pipeline: the sizes of its models and the cost of their passes, as plain numbers."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import NamedTuple

from raftdiff.config.schema import AdapterConfig, ModelConfig, RunConfig
from raftdiff.core.algorithm import Algorithm

MAX_ELEMENTWISE_BYTES_PER_S = 1.7e12
"""Kernels other than matrix products do not keep up with the fastest memory. Fitted to passes on an H200."""


class Kernel(NamedTuple):
    """The work of one GPU kernel."""

    flops: int
    num_bytes: int
    """Bytes read and written."""
    is_shared: bool
    """Whether it reads only weights, as merging a LoRA does. It then runs once for all rows of a batch."""


@dataclass(frozen=True, kw_only=True)
class PassCost:
    """The kernels and the activation memory of a forward pass at batch size 1."""

    kernels: list[Kernel]
    peak: int
    """Peak bytes without gradients."""
    peak_with_gradients: int = 0
    """Peak bytes until the backward pass ends."""
    peak_with_checkpointing: int = 0
    """The same with gradient checkpointing."""

    def seconds(self, flops_per_s: float, bytes_per_s: float, batch_size: int = 1) -> float:
        """Compute the time of one row of a batch with the roofline model (Williams et al. 2009).

        Returns:
            The sum over all kernels, each of which is bound by compute or by memory.
        """
        elementwise_bytes_per_s = min(bytes_per_s, MAX_ELEMENTWISE_BYTES_PER_S)
        total = 0.0
        for flops, num_bytes, is_shared in self.kernels:
            seconds = max(flops / flops_per_s, num_bytes / (bytes_per_s if flops else elementwise_bytes_per_s))
            total += seconds / batch_size if is_shared else seconds
        return total

    def differentiate(self, *, trains_weights: bool) -> PassCost:
        """Return the cost of the backward pass. A kernel takes two, but the product with a frozen weight takes one."""
        twice = [kernel for kernel in self.kernels if trains_weights or not kernel.flops]
        return replace(self, kernels=self.kernels + twice)

    def fuse(self, fraction: float) -> PassCost:
        """Return the cost with `torch.compile`, which keeps the matrix products and this fraction of the rest."""
        products = [kernel for kernel in self.kernels if kernel.flops]
        others = [kernel for kernel in self.kernels if not kernel.flops]
        num_bytes = sum(kernel.num_bytes for kernel in others) // max(1, len(others))
        fused = [Kernel(0, num_bytes, is_shared=False)] * int(fraction * len(others))
        return replace(self, kernels=products + fused)


@dataclass(frozen=True, kw_only=True)
class ComponentSize:
    """The parameter counts of one model of a pipeline, without an adapter."""

    parameters: int
    padded_parameters: int
    """With each tensor rounded up to a power of two, as torch allocates pinned memory."""
    quantized_parameters: dict[str, int]
    """How many are quantized, for each value of `model.quantization`."""


@dataclass(frozen=True, kw_only=True)
class ModelProfile:
    """The result of tracing a pipeline. It does not depend on the GPU, the rewards or the length of the run."""

    components: dict[str, ComponentSize]
    """The `denoiser`, the `vae`, and the encoders by their names in the pipeline."""
    is_unet: bool
    trained_parameters: int
    num_pixels: int
    """Of the largest image."""
    num_tile_pixels: int
    """Of a tile, with `model.vae_tiling`."""
    num_latent_values: int
    sampling: PassCost
    """A denoiser pass in the dtype of the weights."""
    training: PassCost
    """A denoiser pass under autocast, with the LoRA unmerged."""
    reference: PassCost
    """The same without the LoRA."""
    decoding: PassCost
    """A pass of the VAE's decoder."""
    num_decodes_with_gradients: float
    """The cost of decoding an image and backpropagating through it, in such passes."""


@dataclass(frozen=True, kw_only=True)
class ProfileSettings:
    """All settings that a `ModelProfile` depends on."""

    model: ModelConfig
    """Has only the settings that locate the model's files."""
    adapter: AdapterConfig
    sizes: list[tuple[int | None, int | None]]
    """Heights and widths in pixels. None is the model's default."""
    dtype: str
    compute_dtype: str
    freezes_lora_A: bool
    decodes_with_gradients: bool
    tiles_backward: bool
    merges_lora: bool
    """Whether sampling does. With log-probabilities only evaluations do, whose saving is not counted."""

    @classmethod
    def from_run(cls, config: RunConfig, algorithm: Algorithm) -> ProfileSettings:
        """Extract the settings from a run's configuration, taking bf16 for the dtype `auto`."""
        model = config.model
        sizes = [(size.height, size.width) for size in config.sampling.sizes]
        precision = config.training.precision
        return cls(
            model=ModelConfig(path=model.path, revision=model.revision, config=model.config),
            adapter=config.adapter,
            sizes=[*sizes] or [(model.height, model.width)],
            dtype="bf16" if model.dtype == "auto" else model.dtype,
            compute_dtype="bf16" if precision == "auto" else precision,
            freezes_lora_A=config.training.optimizer == "kfac",
            decodes_with_gradients=algorithm.needs_reward_gradients,
            tiles_backward=algorithm.needs_reward_gradients and model.vae_tiling,
            merges_lora=model.quantization is None and algorithm.noise_level is None,
        )
