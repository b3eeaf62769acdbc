"""Adding a LoRA to a pipeline, beside its weights or merged into them, and taking it off again."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from pathlib import Path

import torch
from diffusers import DiffusionPipeline
from diffusers.hooks.group_offloading import _maybe_remove_and_reapply_group_offloading
from diffusers.utils.torch_utils import unwrap_module
from peft import inject_adapter_in_model
from peft.tuners.lora import LoraLayer
from peft.utils import set_peft_model_state_dict
from transformers.pytorch_utils import Conv1D

from raftdiff.config.sections import AdapterConfig
from raftdiff.core.errors import ConfigError
from raftdiff.pipelines.pipeline_utils import get_denoiser
from raftdiff.runtime.memory import list_modules

from .files import get_quantized_format, suppress_lora_warnings
from .lora import ADAPTER_NAME, build_lora_config, list_adapters, remove_adapters
from .names import BIAS, LORA_A, LORA_B, MAGNITUDE, group_by_component, list_layer_names
from .read import read_lora

logger = logging.getLogger(__name__)

MIN_MERGED_FRACTION = 0.95  # of the change of a LoRA that is merged


def load_lora(pipeline: DiffusionPipeline, path: str, weight: float = 1.0) -> None:
    """Merge a LoRA into the weights of a pipeline, which can then get the LoRA of a policy like any other.

    Warns as `attach_lora` does, and if the weights are too coarse for the LoRA.

    Raises:
        WeightsError: as in `attach_lora`.
        ConfigError: the weights are quantized or offloaded layer by layer.
    """
    weights = read_lora(Path(path), pipeline)
    parts = [getattr(pipeline, part) for part in group_by_component(weights)]
    if any(parameter.is_meta for part in parts for parameter in part.parameters()):
        raise ConfigError(
            f"this {type(pipeline).__name__} is offloaded layer by layer, so {path} cannot be merged into its weights: "
            "call load_lora before enable_sequential_cpu_offload"
        )
    for part in parts:
        if form := get_quantized_format(part):
            raise ConfigError(
                f"{path} cannot be merged into the {form} weights of this {type(pipeline).__name__}, which would round "
                "most of it away: merge it into a model that is not quantized"
            )
    share = _merge(pipeline, weights, weight)
    if share < MIN_MERGED_FRACTION:
        logger.warning(
            "%s: %.0f%% of its change of the weights is left after merging, the rest is lost in rounding to %s; load "
            "the model in fp32 or fp16",
            path,
            100 * share,
            str(get_denoiser(pipeline).dtype).removeprefix("torch."),
        )


def attach_lora(
    pipeline: DiffusionPipeline, path: Path, name: str, replaced: Mapping[str, torch.Tensor] | None = None
) -> None:
    """Load the LoRA at `path`, a folder or a safetensors file, as the adapter `name` beside existing ones.

    Warns as `read_lora` does.

    Args:
        replaced: see `read_lora`.

    Raises:
        WeightsError: the LoRA is missing, damaged, or made for another model. The pipeline stays as it was.
    """
    for part, state in group_by_component(read_lora(path, pipeline, replaced)).items():
        module = getattr(pipeline, part)
        dora = any(weight.endswith(MAGNITUDE) for weight in state)
        config = build_lora_config(module, AdapterConfig(method="dora" if dora else "lora"), state, (), None)
        config.inference_mode = True  # its weights are not trained
        with suppress_lora_warnings():
            inject_adapter_in_model(config, module, name, low_cpu_mem_usage=True, state_dict=state)
            set_peft_model_state_dict(module, state, name, low_cpu_mem_usage=True)
        module._hf_peft_config_loaded = True  # where diffusers and transformers look for adapters
        _maybe_remove_and_reapply_group_offloading(module)


@torch.no_grad()
def _merge(pipeline: DiffusionPipeline, weights: Mapping[str, torch.Tensor], strength: float) -> float:
    """Add a LoRA, multiplied by `strength`, to the weights of a pipeline. Only the sums are rounded to their precision.

    Returns:
        The share of the change that is left after rounding, 1 in float32.
    """
    wanted = left = 0.0
    for name in list_layer_names(weights):
        part, _, inside = name.partition(".")
        layer = getattr(pipeline, part).get_submodule(inside)
        layer = layer.get_base_layer() if isinstance(layer, LoraLayer) else layer
        own = layer.weight.mT if isinstance(layer, Conv1D) else layer.weight
        a, b = (weights[name + side].to(own.device) for side in (LORA_A, LORA_B))
        full = own.float()
        changed = full + strength * (b.flatten(1) @ a.flatten(1)).view(own.shape)
        if name + MAGNITUDE in weights:
            lengths = changed.flatten(1).norm(dim=1)
            changed *= (weights[name + MAGNITUDE].to(own.device).flatten() / lengths).view(-1, *[1] * (own.ndim - 1))
        rounded, change = changed.to(own.dtype), changed - full
        wanted += float(change.square().sum())
        left += float((change * (rounded.float() - full)).sum())
        # A new parameter: the old one may also be the embeddings of a language model.
        layer.weight = torch.nn.Parameter(rounded.mT if isinstance(layer, Conv1D) else rounded, requires_grad=False)
        if name + BIAS in weights:
            bias = strength * weights[name + BIAS].to(own.device) + (0 if layer.bias is None else layer.bias)
            layer.bias = torch.nn.Parameter(bias.to(own.dtype), requires_grad=False)
    for part in group_by_component(weights):
        _maybe_remove_and_reapply_group_offloading(getattr(pipeline, part))
    return left / wanted if wanted else 1.0


def remove_policy_lora(pipeline: DiffusionPipeline) -> bool:
    """Remove the LoRA of an earlier policy from a pipeline, but no others. Returns whether there was one."""
    denoiser = unwrap_module(get_denoiser(pipeline))
    if denoiser is None or list_adapters(denoiser) != [ADAPTER_NAME]:
        return False
    for part in map(unwrap_module, list_modules(pipeline)):
        if list_adapters(part) == [ADAPTER_NAME]:
            remove_adapters(part)
    return True
