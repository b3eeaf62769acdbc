"""Find the target modules of a LoRA."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

import torch
from transformers.pytorch_utils import Conv1D

from raftdiff.core.errors import ConfigError
from raftdiff.pipelines.diffusion.families import ATTENTION_MODULES

ENCODER_ATTENTION_MODULES = ["q_proj", "k_proj", "v_proj", "out_proj"]
LINEAR_CLASSES = (torch.nn.Linear, Conv1D)  # Conv1D is GPT-2's linear layer, whose weight is transposed
MAMBA_MODEL_TYPES = ("mamba", "mamba2", "falcon_mamba", "falcon_h1", "nemotron_h")
"""Language models whose `out_proj` and `conv1d` peft rejects (`_check_lora_target_modules_mamba`)."""


def find_target_modules(
    denoiser: torch.nn.Module, targets: str | Sequence[str], attention: Sequence[str] = ATTENTION_MODULES
) -> list[str]:
    """Find the layers of a model that get a LoRA.

    Args:
        denoiser: a denoiser, text encoder or language model.
        targets: `attention`, `linear`, `all` (linear and 2D convolution layers), or a list of name suffixes. `linear`
            and `all` exclude the LM head.
        attention: the name suffixes that `attention` stands for.

    Returns:
        The full names of the layers, in the order of `named_modules`.

    Raises:
        ConfigError: no layer matches, or peft cannot adapt a layer that was named explicitly.
    """
    classes = LINEAR_CLASSES if targets == "linear" else (*LINEAR_CLASSES, torch.nn.Conv2d)
    layers = {name: module for name, module in denoiser.named_modules() if isinstance(module, classes)}
    config = getattr(denoiser, "config", None)
    unsupported = set()
    if getattr(config, "model_type", None) in MAMBA_MODEL_TYPES:
        unsupported = {name for name in layers if name.endswith((".out_proj", ".conv1d"))}

    if targets in ("linear", "all"):
        # The weight of the LM head may be tied to the embeddings.
        get_lm_head = getattr(denoiser, "get_output_embeddings", None)
        lm_head = get_lm_head() if get_lm_head else None
        return [name for name, module in layers.items() if module is not lm_head and name not in unsupported]

    suffixes = list(attention if targets == "attention" else targets)
    dotted_suffixes = tuple(f".{suffix}" for suffix in suffixes)
    matches = [name for name in layers if f".{name}".endswith(dotted_suffixes)]
    if not matches:
        linear_layers = [name for name, module in layers.items() if isinstance(module, LINEAR_CLASSES)]
        available = ", ".join(_list_short_names(linear_layers))
        raise ConfigError(f"adapter.targets: no layer is called {suffixes}; linear layers here: {available}")
    rejected = _list_short_names(unsupported.intersection(matches))
    if rejected and targets != "attention":
        raise ConfigError(
            f"adapter.targets: peft cannot adapt {' and '.join(rejected)} of {type(denoiser).__name__}, whose kernels "
            "read those weights directly; use other layers, or `attention`"
        )
    return [name for name in matches if name not in unsupported]


def _list_short_names(names: Iterable[str]) -> list[str]:
    """Return the last parts of dotted names, sorted and without duplicates."""
    return sorted({name.rsplit(".", 1)[-1] for name in names})
