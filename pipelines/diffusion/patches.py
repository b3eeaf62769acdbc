"""Temporary patches of a pipeline, its denoiser and its VAE. Those of the scheduler are in `scheduler_patches.py`."""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from typing import Any

import torch
from accelerate.utils import recursively_apply
from accelerate.utils.memory import clear_device_cache
from diffusers import AutoencoderKL, DiffusionPipeline
from diffusers.models.autoencoders.vae import DecoderOutput
from diffusers.models.unets.unet_2d_blocks import UpDecoderBlock2D
from torch.utils.checkpoint import checkpoint

from raftdiff.core.policy import Kwargs
from raftdiff.pipelines.pipeline_utils import get_denoiser
from raftdiff.runtime import _compat
from raftdiff.runtime.devices.batches import is_out_of_memory
from raftdiff.runtime.patching import patch_attribute


class StopPipeline(Exception):
    """Raised by a patch to end a pipeline call early, once the caller has what it needs."""


# -- the pipeline ------------------------------------------------------------------------------------------------------


@contextmanager
def override_latents(x_t: torch.Tensor, pipeline: DiffusionPipeline) -> Iterator[dict[str, torch.Tensor]]:
    """Make the pipeline denoise `x_t` instead of its initial noise, in the dtype of that noise.

    The pipeline's `latents` argument is not enough: some families expect it in another layout than they denoise.

    Args:
        x_t: the latents to start from, [B, ...].
        pipeline: the pipeline to patch.

    Yields:
        Extra arguments for the pipeline call: `latents` if the pipeline has no `prepare_latents`, otherwise none.
    """
    original = getattr(pipeline, "prepare_latents", None)  # ERNIE-Image has none
    if original is None:
        yield {"latents": x_t.to(get_denoiser(pipeline).dtype)}
        return

    def prepare_latents(*args, **kwargs):
        latents = original(*args, **kwargs)
        if isinstance(latents, tuple):  # Flux also returns position ids, for example
            return (x_t.to(latents[0].dtype), *latents[1:])
        return x_t.to(latents.dtype)

    with patch_attribute(pipeline, "prepare_latents", prepare_latents):
        yield {}


def pin_execution_device(pipeline: DiffusionPipeline) -> DiffusionPipeline:
    """Create a proxy of a pipeline that has a fixed execution device and does not offload its modules after a call.

    The pipeline's `_execution_device` property searches every module for offloading hooks on each access, which is a
    large part of a small model's step. And a backward pass needs the weights on the device of the forward pass.

    Returns:
        An instance of a subclass that shares all attributes with `pipeline`.
    """
    pipeline_class = type(pipeline)
    overrides: Kwargs = {_compat.EXECUTION_DEVICE_PROPERTY: _compat.get_execution_device(pipeline)}
    if _compat.has_offload_hooks(pipeline):
        overrides["maybe_free_model_hooks"] = lambda self: None
    proxy_class = type(pipeline_class.__name__, (pipeline_class,), overrides)
    proxy: DiffusionPipeline = object.__new__(proxy_class)
    proxy.__dict__ = pipeline.__dict__
    return proxy


@contextmanager
def cast_inputs(pipeline: DiffusionPipeline, denoiser: torch.nn.Module) -> Iterator[None]:
    """Cast the inputs of the denoiser, the ControlNet and the VAE decoder to the dtype of each, inside the context.

    Pipelines assume that all components have the same dtype, but a fully fine-tuned denoiser is in fp32 even if the
    rest is in 16 bits.
    """
    denoiser_dtype = next(denoiser.parameters()).dtype
    vae = getattr(pipeline, "vae", None)  # pixel-space models (DDPM) have none
    modules = [denoiser]
    if hasattr(pipeline, "controlnet"):  # the ControlNet pipelines of all families
        modules.append(pipeline.controlnet)
    with ExitStack() as stack:
        for module in modules:
            stack.enter_context(module.register_forward_pre_hook(_cast_to_module_dtype, with_kwargs=True))
        if vae is not None:
            stack.enter_context(_cast_decoder_input(vae, denoiser_dtype))
        yield


def _cast_to_module_dtype(module: torch.nn.Module, args: tuple, kwargs: Kwargs) -> tuple[tuple, Kwargs]:
    """Forward pre-hook that casts all floating-point inputs to the dtype of the module."""
    dtype = next(module.parameters()).dtype

    def cast(tensor: torch.Tensor) -> torch.Tensor:
        return tensor.to(dtype) if tensor.is_floating_point() else tensor

    return recursively_apply(cast, args), recursively_apply(cast, kwargs)


def _cast_decoder_input(vae: AutoencoderKL, denoiser_dtype: torch.dtype) -> AbstractContextManager[None]:
    """Return a context manager in which `vae.decode` casts latents of the denoiser's dtype to its own."""
    original = vae.decode

    @functools.wraps(original)
    def decode(latents: torch.Tensor, *args: object, **kwargs: object) -> DecoderOutput:
        # Any other dtype is the pipeline's choice: some decode in fp32.
        if latents.dtype == denoiser_dtype:
            latents = latents.to(vae.dtype)
        return original(latents, *args, **kwargs)

    return patch_attribute(vae, "decode", decode)


# -- the denoiser ------------------------------------------------------------------------------------------------------


def autocast_denoiser(
    denoiser: torch.nn.Module, device: torch.device, precision: torch.dtype
) -> AbstractContextManager[None]:
    """Return a context manager that runs only the denoiser under autocast. With float32, nothing is patched."""
    if precision == torch.float32:
        return nullcontext()
    autocast = torch.autocast(device.type, precision)
    return patch_attribute(denoiser, "forward", autocast(denoiser.forward))


def checkpoint_denoiser(denoiser: torch.nn.Module) -> AbstractContextManager[None]:
    """Apply activation checkpointing to whole forward passes of the denoiser, inside the context.

    A pass with gradients keeps only its inputs, and the backward pass recomputes it.
    """
    original = denoiser.forward

    @functools.wraps(original)
    def forward(*args: Any, **kwargs: Any) -> object:
        if not torch.is_grad_enabled():
            return original(*args, **kwargs)
        return checkpoint(original, *args, use_reentrant=False, **kwargs)

    return patch_attribute(denoiser, "forward", forward)


# -- the VAE -----------------------------------------------------------------------------------------------------------


def run_checkpointed(module: torch.nn.Module, *args: Any) -> torch.Tensor:
    """Call a module, and keep only its inputs for the backward pass."""
    return checkpoint(module, *args, use_reentrant=False)


def checkpoint_by_layer(block: torch.nn.Module, *args: Any, run: Callable[..., Any] = run_checkpointed) -> Any:
    """Checkpoint the layers of a VAE's upsampling block one by one, and any other block as a whole.

    diffusers checkpoints whole blocks, but the last block of a decoder holds most of its activations. Smaller units
    need less memory for the same gradients and the same computation.

    Args:
        block: the block, as a model passes it to the function of `enable_gradient_checkpointing`.
        *args: its inputs.
        run: calls one module with checkpointing.
    """
    if not isinstance(block, UpDecoderBlock2D):
        return run(block, *args)
    hidden_states, conditioning = args
    for resnet in block.resnets:
        hidden_states = run(resnet, hidden_states, conditioning)
    for upsampler in block.upsamplers or ():
        hidden_states = run(upsampler, hidden_states)
    return hidden_states


def can_overflow(vae: AutoencoderKL | None) -> bool:
    """Return whether a VAE, if there is one, is in fp16 and may overflow, which gives black images."""
    return vae is not None and vae.dtype == torch.float16 and vae.config.get("force_upcast", True)


def make_safe_decode(vae: AutoencoderKL) -> Callable[..., DecoderOutput]:
    """Wrap `vae.decode` so that it upcasts to fp32 if it could overflow, and halves batches that run out of memory.

    Only some pipelines upcast by themselves. Without the halving, a batch whose decoding failed would be denoised
    again.
    """
    original = vae.decode

    @functools.wraps(original)
    def decode(latents: torch.Tensor, *args: object, **kwargs: object) -> DecoderOutput:
        upcast = can_overflow(vae)
        try:
            if upcast:
                torch.nn.Module.to(vae, torch.float32)  # diffusers' override logs a warning for every cast
            return original(latents.float() if upcast else latents, *args, **kwargs)
        except RuntimeError as error:
            if len(latents) == 1 or not is_out_of_memory(error):
                raise
        finally:
            if upcast:
                torch.nn.Module.to(vae, torch.float16)
        # Retry outside the `except` block, because the exception keeps the tensors of the failed attempt alive.
        clear_device_cache(garbage_collection=True)
        outputs = [decode(half, *args, **kwargs) for half in latents.chunk(2)]
        images = torch.cat([output[0] for output in outputs])
        if isinstance(outputs[0], tuple):
            return (images,)
        return type(outputs[0])(sample=images)

    return decode


def enable_expert_gradients(denoiser: torch.nn.Module) -> None:
    """Put mixtures of experts in training mode whenever gradients are enabled.

    In evaluation mode, those of HiDream run their experts under `no_grad`, which also cuts the gradient of earlier
    layers (tools/upstream/hidream-experts-no-grad.sh). Their children stay in evaluation mode.
    """

    def follow_grad_mode(module: torch.nn.Module, args: tuple) -> None:
        module.training = torch.is_grad_enabled()

    for module in denoiser.modules():
        if hasattr(module, "moe_infer"):
            module.register_forward_pre_hook(follow_grad_mode)
