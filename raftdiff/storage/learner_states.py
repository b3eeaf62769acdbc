"""Read and write the files of `Learner.save`, and migrate the training states of earlier formats."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from pathlib import Path

import torch
from safetensors import SafetensorError, safe_open
from safetensors.torch import load_file

from raftdiff.config.formats import RUN_FORMAT
from raftdiff.core.errors import WeightsError, short_repr

from .safetensors_files import publish_safetensors, write_safetensors

logger = logging.getLogger(__name__)

State = Mapping[str, Mapping[str, torch.Tensor]]
"""The tensors by name of each part of `Learner.state`."""

FORMAT_KEY = "raftdiff.format"  # in the header, where `format` is taken. The files of 0.7.0 and 0.8.0 lack it


def migrate_state(state: State) -> State:
    """Reduce a state of an earlier format to its round and its LoRA, which is the average if there is one."""
    return {"adapter": state.get("ema", state["adapter"]), "counters": {"round": state["counters"]["round"]}}


def write_learner_state(path: Path, state: State, settings: Mapping[str, str]) -> None:
    """Write a state with the `settings` that its meaning depends on, atomically. Raises StorageError if that fails."""
    tensors = {f"{part}/{name}": tensor for part, values in state.items() for name, tensor in values.items()}
    with publish_safetensors(path) as staged:
        write_safetensors(staged, tensors, {"format": "pt", FORMAT_KEY: str(RUN_FORMAT), **settings})


def read_learner_state(path: Path, settings: Mapping[str, str]) -> State:
    """Read a file of `write_learner_state`, and migrate it if it has an earlier format.

    Raises:
        WeightsError: it is no such file, is from a later version, or was saved with other `settings`. The message
            names only the first of these, because later ones may follow from it, as alpha does from the rank.
    """
    header = _read_header(path)
    number = header.get(FORMAT_KEY, "0")
    if number not in map(str, range(RUN_FORMAT + 1)):
        raise WeightsError(
            f"{path} has format {short_repr(number)}, and this version reads up to {RUN_FORMAT}; upgrade raftdiff"
        )
    is_earlier = int(number) < RUN_FORMAT
    if is_earlier:  # its training starts anew
        settings = {name: value for name, value in settings.items() if not name.startswith("training.")}
    for name, value in settings.items():
        if header.get(name, value) != value:  # 0.7.0 saved none
            raise WeightsError(
                f"{path} was saved with other settings: {name} is {header[name]} in the file and {value} here"
            )

    state: dict[str, dict[str, torch.Tensor]] = {"optimizer": {}}  # which AdamW leaves empty before its first step
    for key, tensor in load_file(path, backend="pread").items():  # Windows cannot replace a file that is mapped
        part, _, name = key.partition("/")
        state.setdefault(part, {})[name] = tensor
    if not is_earlier:
        return state
    logger.warning("%s is from an earlier version: training continues from its LoRA, with a new optimizer", path)
    return migrate_state(state)


def _read_header(path: Path) -> dict[str, str]:
    advice = "to train an exported LoRA further, give it as adapter.init_from"
    try:
        with safe_open(path, framework="pt") as file:
            header = file.metadata() or {}
            keys = file.keys()
    except (OSError, SafetensorError) as error:
        reason = "is a folder" if path.is_dir() else f"cannot be read ({error})"
        raise WeightsError(f"{path} {reason}, and `Learner.load` takes a file of `Learner.save`; {advice}") from None
    if "counters/round" not in keys or not any(key.startswith("adapter/") for key in keys):
        is_lora = any("lora" in key.lower() for key in keys)
        content = "an exported LoRA, without a training state" if is_lora else "no file of `Learner.save`"
        raise WeightsError(f"{path} is {content}; {advice}")
    return header
