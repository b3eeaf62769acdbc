"""Hash the weights of models and LoRAs, and identify the base model that a LoRA was trained on."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import torch
from peft.tuners.lora import LoraLayer

from raftdiff.pipelines.quantization import format_dtype, get_base_format

from .files import METADATA_PREFIX, list_weight_files, read_header

NUM_HASHED_VALUES = 16  # of each weight of a base model


def hash_base_weights(denoiser: torch.nn.Module, dtype: torch.dtype | None = None) -> str:
    """Hash the names, shapes and a few values of a model's weights without LoRAs, rounded to `dtype` if given.

    Reading all values of a large model would be slow.

    Returns:
        16 hexadecimal digits.
    """
    digest = hashlib.sha256()
    for name, parameter in denoiser.named_parameters():
        if "lora_" in name:
            continue
        name = name.replace(".base_layer.", ".")
        data = getattr(parameter, "qdata", parameter).detach()  # torchao keeps quantized values in `qdata`
        stride = max(1, data.numel() // NUM_HASHED_VALUES)
        values = data.flatten()[::stride][:NUM_HASHED_VALUES]
        values = values.to(dtype).float().cpu()
        digest.update(f"{name}{list(parameter.shape)}".encode() + values.numpy().tobytes())
    return digest.hexdigest()[:16]


def hash_model_state(model: torch.nn.Module) -> str:
    """Hash what the outputs of a frozen model are known to depend on, for the key of a cache.

    In addition to `hash_base_weights`, these are the dtypes, a VAE's tiling, and the LoRAs with their weights, their
    scales, and whether they are active or fused.

    Returns:
        16 hexadecimal digits.
    """
    dtypes = sorted({str(parameter.dtype) for parameter in model.parameters()})
    lora_weights = {name: parameter for name, parameter in model.named_parameters() if "lora_" in name}
    state = [hash_base_weights(model), dtypes, getattr(model, "use_tiling", False), hash_lora_weights(lora_weights)]
    for layer in model.modules():
        if isinstance(layer, LoraLayer):
            state.append([layer.scaling, layer.active_adapters, layer.merged_adapters, layer.disable_adapters])
    return hashlib.sha256(repr(state).encode()).hexdigest()[:16]


def get_added_embeddings(encoder: Any, tokenizer: object) -> torch.Tensor | None:
    """Return a text encoder's vectors for the added tokens, [N, D], or None if the tokenizer has added none.

    These include textual inversions, which `hash_base_weights` would miss, because it reads only some values.
    """
    added_ids = sorted(getattr(tokenizer, "added_tokens_decoder", ()))
    if not added_ids:
        return None
    embeddings = encoder.get_input_embeddings().weight
    return embeddings[[token_id for token_id in added_ids if token_id < len(embeddings)]]


def hash_lora_weights(state: Mapping[str, torch.Tensor]) -> str:
    """Hash the names and all values of a LoRA's weights.

    Returns:
        16 hexadecimal digits.
    """
    digest = hashlib.sha256()
    for name, tensor in sorted(state.items()):
        raw_bytes = tensor.detach().cpu().contiguous().view(torch.uint8).numpy().tobytes()
        digest.update(name.encode() + raw_bytes)
    return digest.hexdigest()[:16]


def base_differs(denoiser: torch.nn.Module, path: Path) -> bool:
    """Check whether a LoRA was trained on other base weights, according to its header.

    Returns:
        True if the fingerprints differ. False if they match, if the header has none, or if they cannot be compared:
        the weights are on `meta`, or their format is neither the one used in training nor a float32 upcast of it.
    """
    header: dict[str, str] = {}
    for file in list_weight_files(path):
        header.update(read_header(file))
    trained_fingerprint = header.get(f"{METADATA_PREFIX}base_fingerprint")
    trained_format = header.get(f"{METADATA_PREFIX}base_dtype", "")
    dtypes = {format_dtype(dtype): dtype for dtype in (torch.float32, torch.bfloat16, torch.float16)}
    loaded_format = get_base_format(denoiser)
    if any(parameter.is_meta for parameter in denoiser.parameters()):
        return False
    can_round_to_trained = loaded_format == "float32" and trained_format in dtypes
    is_comparable = loaded_format == trained_format or can_round_to_trained
    if trained_fingerprint is None or not is_comparable:
        return False
    return hash_base_weights(denoiser, dtypes.get(trained_format)) != trained_fingerprint
