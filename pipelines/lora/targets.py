"""Find the target modules of a LoRA."""

from __future__ import annotations

import logging
from collections.abc import Iterable, Iterator, Mapping, Sequence

import torch
from transformers.pytorch_utils import Conv1D

from raftdiff.core.errors import ConfigError, truncate
from raftdiff.pipelines.diffusion.families import ATTENTION_MODULES, NON_PORTABLE_MODULES

logger = logging.getLogger(__name__)

ENCODER_ATTENTION_MODULES = ["q_proj", "k_proj", "v_proj", "out_proj"]
LINEAR_CLASSES = (torch.nn.Linear, Conv1D)  # Conv1D is GPT-2's linear layer, whose weight is transposed
MAMBA_MODEL_TYPES = ("mamba", "mamba2", "falcon_mamba", "falcon_h1", "nemotron_h")
"""Language models whose `out_proj` and `conv1d` peft rejects (`_check_lora_target_modules_mamba`)."""


def find_target_modules(
    denoiser: torch.nn.Module, targets: str | Sequence[str], attention: Sequence[str] = ATTENTION_MODULES
) -> list[str]:
    """Find the layers of a model that get a LoRA, and warn if whole blocks get none.

    Args:
        denoiser: a denoiser, text encoder or language model.
        targets: `attention`, `linear`, `all` (linear and 2D convolution layers), or a list of name suffixes. `linear`
            and `all` exclude the LM head, the layers that peft cannot adapt, and those that other programs cannot load.
        attention: the name suffixes that `attention` stands for.

    Returns:
        The full names of the layers, in the order of `named_modules`.

    Raises:
        ConfigError: no layer matches, or peft cannot adapt a layer that was named explicitly.
    """
    classes = LINEAR_CLASSES if targets == "linear" else (*LINEAR_CLASSES, torch.nn.Conv2d)
    layers = {name: module for name, module in denoiser.named_modules() if isinstance(module, classes)}
    unsupported = _find_unsupported_layers(denoiser, layers)

    if targets in ("linear", "all"):
        # The weight of the LM head may be tied to the embeddings.
        get_lm_head = getattr(denoiser, "get_output_embeddings", None)
        lm_head = get_lm_head() if get_lm_head else None
        excluded = {*unsupported, *_list_ip_adapter_layers(denoiser)}
        for base in type(denoiser).__mro__:
            for module_name in NON_PORTABLE_MODULES.get(base.__name__, ()):
                excluded.update(name for name in layers if f".{module_name}." in f".{name}.")
        return [name for name, module in layers.items() if module is not lm_head and name not in excluded]

    suffixes = list(attention if targets == "attention" else targets)
    matches = _match_suffixes(layers, suffixes)
    if not matches:
        linear_layers = [name for name, module in layers.items() if isinstance(module, LINEAR_CLASSES)]
        available = ", ".join(_list_short_names(linear_layers))
        raise ConfigError(f"adapter.targets: no layer is called {suffixes}; linear layers here: {available}")
    rejected = [name for name in matches if name in unsupported]
    if rejected and targets != "attention":
        raise ConfigError(
            f"adapter.targets: peft cannot adapt {' and '.join(_list_short_names(rejected))} of "
            f"{type(denoiser).__name__}, {unsupported[rejected[0]]}; use other layers, or `attention`"
        )
    matches = [name for name in matches if name not in unsupported]
    _warn_missed_blocks(denoiser, matches)
    return matches


def _match_suffixes(names: Iterable[str], suffixes: Sequence[str]) -> list[str]:
    dotted_suffixes = tuple(f".{suffix}" for suffix in suffixes)
    return [name for name in names if f".{name}".endswith(dotted_suffixes)]


def _list_ip_adapter_layers(denoiser: torch.nn.Module) -> list[str]:
    """List the layers that an IP-Adapter has added. The base model lacks them, so ComfyUI has no place for them."""
    names: list[str] = []
    for prefix, module in denoiser.named_modules():
        if "IPAdapter" in type(module).__name__:  # its projections and attention processors have no common base class
            names.extend(name for name, _ in module.named_modules(prefix=prefix))
    return names


def _find_unsupported_layers(model: torch.nn.Module, layers: Mapping[str, torch.nn.Module]) -> dict[str, str]:
    """Return the names of the layers that peft cannot adapt, each with the reason."""
    config = getattr(model, "config", None)
    is_mamba = getattr(config, "model_type", None) in MAMBA_MODEL_TYPES
    reasons = {}
    for name, layer in layers.items():
        if is_mamba and name.endswith((".out_proj", ".conv1d")):
            reasons[name] = "whose kernels read those weights directly"
        elif isinstance(layer, torch.nn.Conv2d) and layer.groups > 1:  # Sana
            reasons[name] = "because it cannot merge a LoRA into a grouped convolution"
    return reasons


def _warn_missed_blocks(model: torch.nn.Module, targets: Sequence[str]) -> None:
    """Warn about the blocks that have attention but none of the target layers."""
    blocks = list(_find_attention_blocks(model))
    missed = [block for block in blocks if not any(name.startswith(f"{block}.") for name in targets)]
    if missed:
        modules = model.get_submodule(missed[0]).named_modules()
        linear_layers = [name for name, module in modules if isinstance(module, LINEAR_CLASSES)]
        logger.warning(
            "adapter.targets matches no layer in %d of the %d blocks of %s, such as %s; to train them too, set it to "
            "`linear`, or to a list with some of their layers: %s",
            len(missed),
            len(blocks),
            type(model).__name__,
            missed[0],
            truncate(", ".join(linear_layers), 200),
        )


def _find_attention_blocks(module: torch.nn.Module, prefix: str = "") -> Iterator[str]:
    """Yield the names of the entries of the outermost `ModuleList`s that contain an attention module."""
    for name, child in module.named_children():
        if not isinstance(module, torch.nn.ModuleList):
            yield from _find_attention_blocks(child, f"{prefix}{name}.")
        elif any("Attention" in type(layer).__name__ for layer in child.modules()):  # they have no common base class
            yield f"{prefix}{name}"


def _list_short_names(names: Iterable[str]) -> list[str]:
    """Return the last parts of dotted names, sorted and without duplicates."""
    return sorted({name.rsplit(".", 1)[-1] for name in names})
