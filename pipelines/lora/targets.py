"""The layers that carry the LoRA."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from transformers.pytorch_utils import Conv1D

from raftdiff.core.errors import ConfigError

ATTENTION_MODULES = [
    *("to_q", "to_k", "to_v", "to_out.0", "add_q_proj", "add_k_proj", "add_v_proj", "to_add_out"),
    *("to_q_t", "to_k_t", "to_v_t", "to_out_t", "attn1.to_out"),  # HiDream
    *("to_query", "to_key", "to_value", "self_attention.out_layer", "cross_attention.out_layer"),  # Kandinsky 5
    *("img_qkv_proj", "txt_kv_proj"),  # PRX
]
ENCODER_ATTENTION_MODULES = ["q_proj", "k_proj", "v_proj", "out_proj"]
LINEAR = (torch.nn.Linear, Conv1D)  # GPT-2's layers, whose weights are transposed
MAMBA = ("mamba", "mamba2", "falcon_mamba", "falcon_h1", "nemotron_h")
"""Language models whose `out_proj` and `conv1d` peft refuses (`_check_lora_target_modules_mamba`)."""


def find_target_modules(
    denoiser: torch.nn.Module, targets: str | Sequence[str], attention: Sequence[str] = ATTENTION_MODULES
) -> list[str]:
    """Names of the layers of `denoiser` that carry the LoRA.

    Args:
        targets: `attention`, `linear`, `all`, or endings of layer names.
        attention: the endings of attention projections.

    Raises:
        ConfigError: no layer has such a name, or peft cannot adapt a layer that is named.
    """
    kinds = LINEAR if targets == "linear" else (*LINEAR, torch.nn.Conv2d)
    layers = {name: module for name, module in denoiser.named_modules() if isinstance(module, kinds)}
    mamba = getattr(getattr(denoiser, "config", None), "model_type", None) in MAMBA
    refused = {name for name in layers if mamba and name.endswith((".out_proj", ".conv1d"))}
    if targets in ("linear", "all"):
        # The layer that gives a language model's logits may share its weights with the embeddings.
        last = getattr(denoiser, "get_output_embeddings", lambda: None)()
        return [name for name, module in layers.items() if module is not last and name not in refused]
    endings = list(attention if targets == "attention" else targets)
    found = [name for name in layers if f".{name}".endswith(tuple(f".{ending}" for ending in endings))]
    if not found:
        linear = sorted({name.rsplit(".", 1)[-1] for name, module in layers.items() if isinstance(module, LINEAR)})
        raise ConfigError(f"adapter.targets: no layer is called {endings}; linear layers here: {', '.join(linear)}")
    if targets != "attention" and (named := sorted({name.rsplit(".", 1)[-1] for name in refused.intersection(found)})):
        raise ConfigError(
            f"adapter.targets: peft puts no LoRA on {' and '.join(named)} of {type(denoiser).__name__}, whose kernels "
            "take their weights as they are; give other layers, or `attention`"
        )
    return [name for name in found if name not in refused]
