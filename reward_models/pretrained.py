"""Published weights from the hub or a folder. A model with missing weights is an error, never partly random."""

from __future__ import annotations

import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import torch
from huggingface_hub import hf_hub_download, try_to_load_from_cache
from safetensors.torch import load_file
from transformers import AutoConfig, AutoTokenizer

from raftdiff.config.sections import Dtype
from raftdiff.core.errors import WeightsError, truncate
from raftdiff.core.registry import check_choice
from raftdiff.runtime.architectures import check_architecture
from raftdiff.runtime.downloads import check_download
from raftdiff.runtime.precision import DTYPES

_HUB_ID = re.compile(r"\w[\w.-]*/\w[\w.-]*")


def parse_dtype(dtype: Dtype) -> torch.dtype:
    """Return the torch dtype with this name in the settings. Raises ConfigError if there is none."""
    check_choice("dtype of a reward's model", dtype, Dtype)
    return DTYPES[dtype]


def is_hub_id(place: str) -> bool:
    """Return whether `place` has the form `owner/name` and is not the path of a file or folder."""
    return bool(_HUB_ID.fullmatch(place)) and not Path(place).exists()


def load_model(
    kind: Any, place: str, *, revision: str | None = None, device: str = "cpu", dtype: Dtype = "fp32", **arguments: Any
) -> Any:
    """Load a model in transformers format from the hub or a folder, in eval mode and without gradients.

    Args:
        kind: a class with `from_pretrained`, such as `transformers.AutoModel`.
        arguments: for its `from_pretrained`.

    Raises:
        ConfigError: the dtype is unknown.
        WeightsError: there is no model, it is of another kind, or some of its weights are missing.
    """
    check_architecture(kind, load_pretrained(AutoConfig, place, revision=revision), place)
    # transformers only logs which weights are missing or have another shape, and initializes them at random.
    model, report = load_pretrained(
        kind,
        place,
        revision=revision,
        dtype=parse_dtype(dtype),
        output_loading_info=True,
        ignore_mismatched_sizes=True,
        **arguments,
    )
    absent = sorted(report["missing_keys"]) + sorted(str(key[0]) for key in report["mismatched_keys"])
    if absent:
        raise WeightsError(
            f"{place} is not a complete {type(model).__name__}: {len(absent)} of its weights are missing or have"
            f" another shape ({', '.join(absent[:3])}); use a checkpoint that was trained as one"
        )
    return model.to(device).eval().requires_grad_(False)


def load_tokenizer(place: str, *, embeddings: int, revision: str | None = None, **arguments: Any) -> Any:
    """Load a tokenizer from the hub or a folder, for a model with this number of token embeddings.

    Raises:
        WeightsError: there is no tokenizer, or it belongs to another model.
    """
    tokenizer = load_pretrained(AutoTokenizer, place, revision=revision, **arguments)
    # If the files of a tokenizer are missing, transformers returns one that knows only a few special tokens.
    if not embeddings / 2 <= len(tokenizer) <= embeddings:
        raise WeightsError(
            f"the tokenizer of {place} knows {len(tokenizer)} tokens, but the model {embeddings}: its files are missing"
            " or belong to another model"
        )
    return tokenizer


def load_pretrained(kind: Any, place: str, **arguments: Any) -> Any:
    """Call `kind.from_pretrained`. Any error becomes a WeightsError of one line that names `place`."""
    if not (Path(place).is_dir() or is_hub_id(place)):
        raise WeightsError(f"no model at {place}: it is neither a folder nor a hub id (owner/name)")
    try:
        return kind.from_pretrained(place, trust_remote_code=False, **arguments)
    except Exception as error:  # transformers, the hub and safetensors all raise different errors
        if "trust_remote_code" in str(error):
            raise WeightsError(
                f"{place} needs its own Python code (auto_map), which raftdiff does not run; use a model whose "
                "architecture is part of transformers"
            ) from error
        check_download(error, place)
        raise WeightsError(f"cannot load {kind.__name__} from {place}: {format_error(error)}") from error


def find_weights_file(place: str | Path, name: str, revision: str | None = None) -> Path:
    """Find a weights file: `place` itself, or the file `name` in the folder or hub repository `place`.

    Raises:
        WeightsError: the file does not exist or cannot be downloaded.
    """
    path = Path(place).expanduser()
    if found := next((file for file in (path, path / name) if file.is_file()), None):
        return found
    if path.is_dir() or not is_hub_id(str(place)):
        raise WeightsError(f"there is no {name} at {place}: give its path, a folder that contains it, or a hub id")
    try:
        return Path(hf_hub_download(str(place), name, revision=revision))
    except Exception as error:  # the hub and the network raise different errors
        check_download(error, str(place))
        raise WeightsError(f"cannot download {name} from {place}: {format_error(error)}") from error


def describe_source(place: str | Path, file: Path | None = None, *, revision: str | None = None) -> str:
    """Describe where weights come from, for the records of a run: the hub id with its commit, or the local path.

    Args:
        file: the file of the weights; None for a model in transformers format.
    """
    if file is None and is_hub_id(str(place)):  # transformers does not say which commit it has loaded, the cache does
        file = Path(str(try_to_load_from_cache(str(place), "config.json", revision=revision)))
    cached = file is not None and file.parent.parent.name == "snapshots"  # as .../snapshots/COMMIT/NAME
    return f"{place}@{file.parent.name}" if file and cached else str(place)


def filter_by_prefix(part: str, state: Mapping[str, torch.Tensor]) -> dict[str, torch.Tensor]:
    """The tensors whose names begin with `part`, without it."""
    return {name.removeprefix(part): tensor for name, tensor in state.items() if name.startswith(part)}


def read_tensors(path: Path, what: str = "weights") -> Mapping[str, torch.Tensor]:
    """Read the tensors of a safetensors file or of a pickle, which is loaded restricted to tensors.

    Args:
        what: what the file contains, for error messages.

    Raises:
        WeightsError: the file is unreadable or contains anything else.
    """
    try:
        if path.suffix == ".safetensors":
            return load_file(path)
        state = torch.load(path, weights_only=True, map_location="cpu")
    except Exception as error:  # a damaged pickle can raise anything
        raise WeightsError(f"cannot read the {what} {path}: {format_error(error)}") from error
    if not isinstance(state, dict) or not all(isinstance(value, torch.Tensor) for value in state.values()):
        raise WeightsError(f"{path} is not a table of tensors")
    return state


def format_error(error: Exception) -> str:
    return truncate(str(error), 300) or type(error).__name__
