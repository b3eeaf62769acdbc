"""Load pretrained weights from the Hub or a folder. Missing weights raise an error and are never left random."""

from __future__ import annotations

import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import torch
from huggingface_hub import hf_hub_download, try_to_load_from_cache
from safetensors.torch import load_file
from transformers import AutoConfig, AutoTokenizer

from raftdiff.config.schema import Dtype
from raftdiff.core.errors import WeightsError, truncate
from raftdiff.core.suggestions import check_choice
from raftdiff.runtime.architectures import check_architecture
from raftdiff.runtime.devices.precision import DTYPES
from raftdiff.runtime.network.downloads import check_download

_HUB_ID = re.compile(r"\w[\w.-]*/\w[\w.-]*")


def parse_dtype(dtype: Dtype) -> torch.dtype:
    """Return the torch dtype for a `dtype` setting.

    Args:
        dtype: `fp32`, `bf16` or `fp16`.

    Raises:
        ConfigError: the dtype is unknown.
    """
    check_choice("dtype of a reward's model", dtype, Dtype)
    return DTYPES[dtype]


def is_hub_id(source: str) -> bool:
    """Return True if `source` has the form `owner/name` and is not an existing file or folder."""
    return bool(_HUB_ID.fullmatch(source)) and not Path(source).exists()


def load_model(
    model_class: Any,
    source: str,
    *,
    revision: str | None = None,
    device: str = "cpu",
    dtype: Dtype = "fp32",
    **kwargs: Any,
) -> Any:
    """Load a model in transformers format.

    Returns:
        The model, frozen and in eval mode.

    Raises:
        ConfigError: the dtype is unknown.
        WeightsError: the model is not found, has the wrong architecture, or lacks some of its weights.
    """
    config = load_pretrained(AutoConfig, source, revision=revision)
    check_architecture(model_class, config, source)
    # transformers only logs missing and mismatched weights, and initializes them randomly.
    model, loading_info = load_pretrained(
        model_class,
        source,
        revision=revision,
        dtype=parse_dtype(dtype),
        output_loading_info=True,
        ignore_mismatched_sizes=True,
        **kwargs,
    )
    missing_keys = sorted(loading_info["missing_keys"])
    mismatched_keys = sorted(str(key) for key, *_shapes in loading_info["mismatched_keys"])
    unloaded_keys = missing_keys + mismatched_keys
    if unloaded_keys:
        raise WeightsError(
            f"{source} is not a complete {type(model).__name__}: {len(unloaded_keys)} of its weights are missing or"
            f" have the wrong shape ({', '.join(unloaded_keys[:3])}); use a checkpoint that was trained for this task"
        )
    return model.to(device).eval().requires_grad_(False)


def load_tokenizer(source: str, *, vocab_size: int, revision: str | None = None, **kwargs: Any) -> Any:
    """Load a tokenizer and check that its size matches the model.

    Raises:
        WeightsError: the tokenizer is not found, or belongs to another model.
    """
    tokenizer = load_pretrained(AutoTokenizer, source, revision=revision, **kwargs)
    # If the files of a tokenizer are missing, transformers returns one with only a few special tokens.
    if not vocab_size / 2 <= len(tokenizer) <= vocab_size:
        raise WeightsError(
            f"the tokenizer of {source} has {len(tokenizer)} tokens, but the model has {vocab_size}: its files are"
            " missing or belong to another model"
        )
    return tokenizer


def load_pretrained(pretrained_class: Any, source: str, **kwargs: Any) -> Any:
    """Call `from_pretrained` without remote code, and convert its errors to one line that names `source`.

    Raises:
        WeightsError: loading fails for any reason.
    """
    if not (Path(source).is_dir() or is_hub_id(source)):
        raise WeightsError(f"no model at {source}: it is neither a folder nor a hub id (owner/name)")
    try:
        return pretrained_class.from_pretrained(source, trust_remote_code=False, **kwargs)
    except Exception as error:  # transformers, the Hub and safetensors all raise different errors
        if "trust_remote_code" in str(error):  # transformers has no exception class for this
            raise WeightsError(
                f"{source} needs its own Python code (auto_map), which raftdiff does not run; use a model whose "
                "architecture is part of transformers"
            ) from error
        check_download(error, source)
        raise WeightsError(f"cannot load {pretrained_class.__name__} from {source}: {format_error(error)}") from error


def find_weights_file(source: str | Path, filename: str, revision: str | None = None) -> Path:
    """Find a weights file, and download it if necessary.

    Args:
        source: the file itself, a folder that contains it, or a Hub ID.
        filename: name of the file in the folder or Hub repository.
        revision: branch, tag or commit, if `source` is a Hub ID.

    Raises:
        WeightsError: the file does not exist or cannot be downloaded.
    """
    path = Path(source).expanduser()
    for candidate in (path, path / filename):
        if candidate.is_file():
            return candidate
    if path.is_dir() or not is_hub_id(str(source)):
        raise WeightsError(f"there is no {filename} at {source}: give its path, a folder that contains it, or a hub id")
    try:
        return Path(hf_hub_download(str(source), filename, revision=revision))
    except Exception as error:  # the Hub and the network raise different errors
        check_download(error, str(source))
        raise WeightsError(f"cannot download {filename} from {source}: {format_error(error)}") from error


def describe_source(source: str | Path, file: Path | None = None, *, revision: str | None = None) -> str:
    """Describe where weights were loaded from, for `Reward.weights_from`.

    Args:
        source: the Hub ID or path that the weights were loaded from.
        file: the weights file; None for a model in transformers format.
        revision: the revision that was requested. Used only if `file` is None.

    Returns:
        `source@commit` for weights in the Hub cache, otherwise `source`.
    """
    if file is None and is_hub_id(str(source)):
        # transformers does not report which commit it loaded, but the path in the cache contains it.
        cached_config = try_to_load_from_cache(str(source), "config.json", revision=revision)
        file = Path(str(cached_config))
    if file is not None and file.parent.parent.name == "snapshots":  # .../snapshots/COMMIT/FILENAME
        return f"{source}@{file.parent.name}"
    return str(source)


def filter_by_prefix(prefix: str, state: Mapping[str, torch.Tensor]) -> dict[str, torch.Tensor]:
    """Return the entries of a state dict whose keys start with a prefix, with the prefix removed."""
    return {key.removeprefix(prefix): tensor for key, tensor in state.items() if key.startswith(prefix)}


def read_tensors(path: Path, description: str = "weights") -> Mapping[str, torch.Tensor]:
    """Read a state dict from a file.

    Args:
        path: a safetensors file, or a pickle, which is loaded with `weights_only=True`.
        description: what the file contains, for error messages.

    Raises:
        WeightsError: the file is unreadable or contains anything other than a dictionary of tensors.
    """
    try:
        if path.suffix == ".safetensors":
            return load_file(path)
        state = torch.load(path, weights_only=True, map_location="cpu")
    except Exception as error:  # a corrupt pickle can raise anything
        raise WeightsError(f"cannot read the {description} {path}: {format_error(error)}") from error
    if not isinstance(state, dict) or not all(isinstance(value, torch.Tensor) for value in state.values()):
        raise WeightsError(f"{path} is not a dictionary of tensors")
    return state


def format_error(error: Exception) -> str:
    """Return the truncated message of an exception, or its class name if it has no message."""
    return truncate(str(error), 300) or type(error).__name__
