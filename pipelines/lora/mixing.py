"""Add several LoRAs up to one, as diffusers' `set_adapters` applies them (rewarded soups, arXiv 2306.04488)."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from itertools import combinations
from pathlib import Path

import torch

from raftdiff.core.errors import WeightsError

from .files import METADATA_PREFIX, read_header, read_shapes
from .names import BIAS, LORA_A, LORA_B, MAGNITUDE, list_layer_names, to_peft_name


def mix_loras(loras: Sequence[Mapping[str, torch.Tensor]], strengths: Sequence[float]) -> dict[str, torch.Tensor]:
    """Return the LoRA whose update of each layer is the weighted sum of the others'.

    The sum of s_i B_i A_i is [s_1 B_1, s_2 B_2, ...] times the A_i stacked, so a layer's rank is the sum of its ranks.

    Args:
        loras: plain LoRAs in the format of `read_lora`. Their layers, ranks and components may differ.
        strengths: the factor on each.
    """
    pieces: dict[str, list[torch.Tensor]] = defaultdict(list)
    for weights, strength in zip(loras, strengths, strict=True):
        for name, tensor in weights.items():
            pieces[name].append(tensor if name.endswith(LORA_A) else strength * tensor)
    has_bias = any(name.endswith(BIAS) for name in pieces)
    mixed = {}
    for layer in list_layer_names(pieces):
        mixed[layer + LORA_A] = torch.cat(pieces[layer + LORA_A], dim=0)
        mixed[layer + LORA_B] = torch.cat(pieces[layer + LORA_B], dim=1)
        if has_bias:  # in peft, all layers have a bias or none has
            mixed[layer + BIAS] = sum(pieces.get(layer + BIAS, []), torch.zeros(len(mixed[layer + LORA_B])))
    return mixed


def check_mixable(files: Mapping[str, Path]) -> None:
    """Check LoRA files, by their names, without a model. `read_lora` rejects those of another architecture.

    Raises:
        WeightsError: one is a DoRA or a LoKr, or the headers of two state different base models.
    """
    for name, file in files.items():
        if any(".lokr_" in key or (to_peft_name(key) or "").endswith(MAGNITUDE) for key in read_shapes(file)):
            raise WeightsError(
                f"{name} is a DoRA or a LoKr, and only plain LoRAs add up to one: leave it out, or merge it into the "
                "model first (model.loras)"
            )
    headers = {name: read_header(file) for name, file in files.items()}
    for first, second in combinations(headers, 2):
        if _have_other_bases(headers[first], headers[second]):
            models = [headers[name].get(f"{METADATA_PREFIX}base_model", "an unnamed one") for name in (first, second)]
            detail = " and ".join(models) if models[0] != models[1] else f"two versions of {models[0]}"
            raise WeightsError(
                f"{first} and {second} were trained on different base models ({detail}): mix only LoRAs of one model"
            )


def _have_other_bases(first: Mapping[str, str], second: Mapping[str, str]) -> bool:
    """Compare the hashes of the base weights if those had one format, and otherwise the names of the models."""
    has_one_format = first.get(f"{METADATA_PREFIX}base_dtype") == second.get(f"{METADATA_PREFIX}base_dtype")
    key = METADATA_PREFIX + ("base_fingerprint" if has_one_format else "base_model")
    return key in first and key in second and first[key] != second[key]
