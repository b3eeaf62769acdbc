"""Accessors for the private names of other libraries. No other module of the package uses such a name.

Any release of a library may remove one of them. `tests/runtime/test_compat.py` then says which, and only this module
needs to change. Libraries are imported inside the functions, so importing this module takes no time.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import TYPE_CHECKING, Any

from .patching import patch_attribute

if TYPE_CHECKING:
    from contextlib import AbstractContextManager

    import torch
    from accelerate.hooks import ModelHook
    from diffusers import DiffusionPipeline, ModelMixin, SchedulerMixin
    from transformers import CompileConfig, PreTrainedConfig

# -- loggers, which are named after private modules --------------------------------------------------------------------

KERNELS_LOGGER = "kernels._internals.hf_hub"
PYTREE_LOGGER = "torch.utils._pytree"

# -- torch -------------------------------------------------------------------------------------------------------------

MODULE_CHILDREN = "_modules"
MODULE_PARAMETERS = "_parameters"
"""The attributes in which a `torch.nn.Module` keeps its submodules and its parameters by name."""


def is_compiled_in_place(module: torch.nn.Module) -> bool:
    """Return True if `module.compile()` was called."""
    return module._compiled_call_impl is not None


def get_eager_call(module: torch.nn.Module) -> Callable[..., Any]:
    """Return what `module.compile()` compiles: the forward pass with its hooks."""
    return module._call_impl


def set_compiled_call(module: torch.nn.Module, call: Callable[..., Any]) -> None:
    """Make calls of a module run a function, as `module.compile()` does with the compiled one."""
    module._compiled_call_impl = call


def get_view_base(tensor: torch.Tensor) -> torch.Tensor | None:
    """Return the tensor that `tensor` is a view of, or None if it is no view."""
    return tensor._base


def tree_leaves(tree: Any) -> list[Any]:
    """Return the values in nested tuples, lists, dictionaries and model outputs."""
    from torch.utils import _pytree

    return _pytree.tree_leaves(tree)


def tree_map(function: Callable[[Any], Any], tree: Any) -> Any:
    """Apply a function to the values in nested tuples, lists, dictionaries and model outputs."""
    from torch.utils import _pytree

    return _pytree.tree_map(function, tree)


def get_dispatch_mode_class() -> type:
    """Return `TorchDispatchMode`, the base class of context managers that intercept every operator."""
    from torch.utils._python_dispatch import TorchDispatchMode

    return TorchDispatchMode


def fake_tensor_mode() -> AbstractContextManager[Any]:
    """Return a context manager in which new tensors have no data. Operators still accept real tensors."""
    from torch._subclasses.fake_tensor import FakeTensorMode

    return FakeTensorMode(allow_non_fake_inputs=True)


def is_mutating_operator(operator: Any) -> bool:
    """Return True if an operator overload, such as `torch.ops.aten.add_.Tensor`, writes to one of its arguments."""
    return operator._schema.is_mutable


def flash_attention(query: torch.Tensor, key: torch.Tensor, value: torch.Tensor) -> torch.Tensor:
    """Call the flash kernel of SDPA on inputs [B, heads, tokens, D], without checking that the device has it."""
    import torch

    return torch.ops.aten._scaled_dot_product_flash_attention(query, key, value)[0]


def convolve_like(layer: Any, x: torch.Tensor, kernel: torch.Tensor) -> torch.Tensor:
    """Convolve with another kernel, and the stride, padding and groups of a layer. Its bias and hooks are left out."""
    return layer._conv_forward(x, kernel, None)


def is_mkldnn_bf16_supported() -> bool:
    """Return True if oneDNN has bf16 kernels for this CPU. torch must have been built with oneDNN."""
    import torch

    return bool(torch.ops.mkldnn._is_mkldnn_bf16_supported())


def is_avx512_bf16_supported() -> bool:
    """Return True if this CPU has the bf16 instructions of AVX-512."""
    import torch

    return torch.cpu._is_avx512_bf16_supported()


def get_dynamo_config() -> Any:
    """Return the global settings of the tracer of `torch.compile`, such as `recompile_limit`."""
    from torch._dynamo import config

    return config


# -- accelerate --------------------------------------------------------------------------------------------------------


def get_accelerate_hook(module: torch.nn.Module) -> ModelHook | None:
    """Return the hook with which accelerate offloads or dispatches a module, or None if it has none."""
    return getattr(module, "_hf_hook", None)


# -- models of diffusers and transformers alike ------------------------------------------------------------------------

ADAPTERS_LOADED_FLAG = "_hf_peft_config_loaded"
ADAPTERS_DISABLED_FLAG = "_disable_adapters"  # of a peft layer


def get_no_split_modules(model: torch.nn.Module) -> Collection[str]:
    """Return the class names of the blocks that must stay on one device. Empty if the model lists none."""
    return getattr(model, "_no_split_modules", None) or ()


def get_fp32_modules(model: torch.nn.Module) -> Collection[str]:
    """Return the names of the layers that loading keeps in fp32. Empty if the model lists none."""
    return getattr(model, "_keep_in_fp32_modules", None) or ()


def exclude_loras_from_dtype(model: Any) -> None:
    """Keep the fp32 weights of a LoRA from deciding the `dtype` of a diffusers model whose first weight is quantized.

    diffusers reports the dtype of the first floating-point parameter, and pipelines cast their inputs to it.
    """
    first_parameter = next(model.parameters(), None)
    if first_parameter is not None and not first_parameter.is_floating_point():
        model._keep_in_fp32_modules = [*(getattr(model, "_keep_in_fp32_modules", None) or ()), "lora_"]


def mark_adapters_loaded(model: Any) -> None:
    """Set the flag without which methods such as `set_adapter` do not see the adapters that peft has injected."""
    setattr(model, ADAPTERS_LOADED_FLAG, True)


def unmark_adapters_loaded(model: torch.nn.Module) -> None:
    """Remove the flag of `mark_adapters_loaded`, if it is set."""
    vars(model).pop(ADAPTERS_LOADED_FLAG, None)


# -- diffusers ---------------------------------------------------------------------------------------------------------

LEGACY_ENCODE_METHOD = "_encode_prompt"
"""The name of `encode_prompt` in old pipelines (Kandinsky 2, unCLIP, Safe Stable Diffusion)."""
EXECUTION_DEVICE_PROPERTY = "_execution_device"
"""The property that `get_execution_device` reads, for subclasses that override it."""


def get_execution_device(pipeline: DiffusionPipeline) -> torch.device:
    """Return the device that a pipeline computes on, even if its modules are offloaded."""
    return getattr(pipeline, EXECUTION_DEVICE_PROPERTY)


def get_name_or_path(pipeline: object) -> str | None:
    """Return the folder or hub id that a pipeline or model was loaded from. Modular pipelines keep it private."""
    return getattr(pipeline, "name_or_path", None) or getattr(pipeline, "_pretrained_model_name_or_path", None)


def has_offload_hooks(pipeline: DiffusionPipeline) -> bool:
    """Return True if `enable_model_cpu_offload` is in effect for a pipeline."""
    return bool(getattr(pipeline, "_all_hooks", None))


def use_guidance_scale(pipeline: DiffusionPipeline, scale: float) -> AbstractContextManager[None]:
    """Return a context manager that sets the scale that `do_classifier_free_guidance` reads in most pipelines."""
    return patch_attribute(pipeline, "_guidance_scale", scale)


def list_diffusers_hooks(module: torch.nn.Module) -> list[str]:
    """Return the names of the hooks that diffusers has put on a module itself, such as those of `enable_cache`."""
    registry = getattr(module, "_diffusers_hook", None)
    return [] if registry is None else list(registry.hooks)


def is_group_offload_enabled(module: torch.nn.Module) -> bool:
    """Return True if a module, or a part of it, is offloaded by `apply_group_offloading`."""
    from diffusers.hooks.group_offloading import _is_group_offload_enabled

    return _is_group_offload_enabled(module)


def reapply_group_offloading(module: torch.nn.Module) -> None:
    """Rebuild the offloading groups of a module after its parameters were replaced. Does nothing if it has none."""
    from diffusers.hooks.group_offloading import _maybe_remove_and_reapply_group_offloading

    _maybe_remove_and_reapply_group_offloading(module)


def remove_group_offloading(module: torch.nn.Module) -> None:
    """Remove the hooks that `apply_group_offloading` adds without streams. The weights stay where they are."""
    from diffusers.hooks import HookRegistry
    from diffusers.hooks.group_offloading import _GROUP_OFFLOADING

    HookRegistry.check_if_exists_or_initialize(module).remove_hook(_GROUP_OFFLOADING)


def supports_gradient_checkpointing(model: ModelMixin) -> bool:
    """Return True if a model of diffusers implements `enable_gradient_checkpointing`."""
    return model._supports_gradient_checkpointing


def get_repeated_blocks(model: ModelMixin) -> Collection[str]:
    """Return the class names of the blocks that `compile_repeated_blocks` compiles. Empty if the model lists none."""
    return getattr(model, "_repeated_blocks", None) or ()


def supports_attention_backends(processor: object) -> bool:
    """Return True if `set_attention_backend` has an effect on an attention processor."""
    return hasattr(processor, "_attention_backend")


def get_attention_backends() -> dict[Any, Callable[..., torch.Tensor]]:
    """Return the registry that `dispatch_attention_fn` reads: the function of each `AttentionBackendName`."""
    from diffusers.models.attention_dispatch import _AttentionBackendRegistry

    return _AttentionBackendRegistry._backends


def threshold_sample(scheduler: SchedulerMixin, x0: torch.Tensor) -> torch.Tensor:
    """Apply a scheduler's dynamic thresholding (arXiv 2205.11487) to predicted images [B, C, H, W]."""
    return scheduler._threshold_sample(x0)


# -- transformers ------------------------------------------------------------------------------------------------------


def get_auto_model_mapping(model_class: type) -> Any:
    """Return the model class of each configuration class for an Auto class, and None for any other class."""
    return getattr(model_class, "_model_mapping", None)


def get_attention_implementation(config: PreTrainedConfig) -> str | None:
    """Return the attention backend of a loaded model, such as `sdpa` or `eager`."""
    return config._attn_implementation


def can_compile_fullgraph(model: torch.nn.Module) -> bool:
    """Return True if `generate` can compile the decoding step of a model."""
    return getattr(model, "_can_compile_fullgraph", False)


def compile_on_all_devices(config: CompileConfig) -> None:
    """Make `generate` compile on any device. By default it does so on GPUs only."""
    config._compile_all_devices = True


# -- huggingface_hub ---------------------------------------------------------------------------------------------------


def create_hub_client() -> Any:
    """Create the default httpx client of huggingface_hub, whose hooks enforce offline mode."""
    from huggingface_hub.utils._http import default_client_factory

    return default_client_factory()


# -- xformers ----------------------------------------------------------------------------------------------------------


def mark_xformers_built_with_cuda() -> None:
    """Make xformers accept CUDA tensors even if its C extension did not load."""
    from xformers.ops.fmha import common

    common._built_with_cuda = True
