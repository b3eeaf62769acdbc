"""`raftdiff.align` for tests: it also checks that the call changes nothing but the LoRA."""

from __future__ import annotations

import functools
from typing import Any

import torch
from diffusers.utils.torch_utils import unwrap_module
from peft.tuners.tuners_utils import BaseTunerLayer

import raftdiff
from raftdiff.reporting.result import Result


@functools.wraps(raftdiff.align, assigned=())  # for its signature
def align(pipeline: Any, *args: Any, **kwargs: Any) -> Result:
    """Call `raftdiff.align`, and assert that it returns or raises with the pipeline and torch as it found them."""
    before = describe_pipeline(pipeline) | describe_torch()
    try:
        return raftdiff.align(pipeline, *args, **kwargs)
    finally:
        after = describe_pipeline(pipeline) | describe_torch()
        changed = [name for name in before.keys() | after.keys() if before.get(name) != after.get(name)]
        examples = [f"{name}: {before.get(name)} -> {after.get(name)}" for name in sorted(changed)[:5]]
        assert not changed, examples


def describe_pipeline(pipeline: Any) -> dict[str, object]:
    """Describe the components and layers of a pipeline or language model, as they are without their LoRAs."""
    components = getattr(pipeline, "components", {"model": pipeline})
    description: dict[str, object] = {}
    for name, component in components.items():
        description[f"component {name}"] = id(component)
        if isinstance(component, torch.nn.Module):
            description |= _describe_module(name, unwrap_module(component))
    return description


def _describe_module(name: str, module: torch.nn.Module) -> dict[str, object]:
    if isinstance(module, BaseTunerLayer):
        module = module.get_base_layer()
    processor = getattr(module, "processor", None)
    diffusers_hooks = getattr(module, "_diffusers_hook", None)
    description: dict[str, object] = {
        f"{name} training": module.training,
        f"{name} hooks": (len(module._forward_hooks), len(module._forward_pre_hooks)),
        f"{name} diffusers hooks": sorted(diffusers_hooks.hooks) if diffusers_hooks else [],
        f"{name} accelerate hook": type(getattr(module, "_hf_hook", None)),
        f"{name} patched": "forward" in vars(module),
        f"{name} compiled": module._compiled_call_impl is not None,
        f"{name} processor": (type(processor), getattr(processor, "_attention_backend", None)),
    }
    for flag in ("gradient_checkpointing", "use_slicing", "use_tiling", "tile_sample_min_size"):
        description[f"{name} {flag}"] = getattr(module, flag, None)
    for key, tensor in (*module.named_parameters(recurse=False), *module.named_buffers(recurse=False)):
        description[f"{name}.{key}"] = (tensor.device, tensor.dtype, tensor.requires_grad, tensor.is_contiguous())
    for key, child in module.named_children():
        description |= _describe_module(f"{name}.{key}", child)
    return description


def describe_torch() -> dict[str, object]:
    """Describe torch's global state."""
    return {
        "grad mode": (torch.is_grad_enabled(), torch.is_inference_mode_enabled(), torch.is_anomaly_enabled()),
        "autocast": (torch.is_autocast_enabled("cpu"), torch.is_autocast_enabled("cuda")),
        "autocast cache": torch.is_autocast_cache_enabled(),
        "defaults": (torch.get_default_dtype(), torch.get_default_device()),
        "kernels": (torch.backends.cuda.matmul.fp32_precision, torch.backends.cudnn.benchmark),
        "cudnn attention": torch.backends.cuda.cudnn_sdp_enabled(),
        "recompile limit": torch._dynamo.config.recompile_limit,
        "generator": hash(torch.get_rng_state().numpy().tobytes()),
    }
