"""Write a run's LoRA at another strength without its model, which would take minutes to load."""

from __future__ import annotations

import shutil
from pathlib import Path

from safetensors import safe_open
from safetensors.torch import load_file

from raftdiff.core.registry import parse_file_target
from raftdiff.reporting.model_card import MODEL_CARD_FILE, PREVIEW_FILE
from raftdiff.storage.manifests import MANIFEST, read_meta
from raftdiff.storage.safetensors_files import write_safetensors

from .saved_run import SavedRun

SETTINGS_ENTRY = "raftdiff.config"  # in the headers of 0.8.0 and earlier
ALGORITHM_ENTRY = "raftdiff.algorithm"  # in 0.9.0, with the path of its file


def can_scale_without_model(saved: SavedRun) -> bool:
    """Return whether multiplying B is all that a strength takes.

    It is not for a DoRA, for a LoRA whose export is not verified, and for a header that has to be replaced.
    """
    if saved.config.adapter.method != "lora":
        return False
    lora = saved.find_lora()
    return not has_private_settings(lora) and not read_meta(lora).keys() & {"check", "unverified"}


def has_private_settings(lora: Path) -> bool:
    """Return whether the header and the model card in a folder hold local paths, as earlier versions wrote them."""
    headers = [_read_header(file) for file in lora.glob("*.safetensors")]
    return any(SETTINGS_ENTRY in header or parse_file_target(header.get(ALGORITHM_ENTRY, "")) for header in headers)


def copy_scaled(lora: Path, target: Path, strength: float) -> None:
    """Copy the files of a LoRA to an existing folder, with B and its bias scaled, and without its model card."""
    for file in lora.iterdir():
        if file.suffix == ".safetensors":
            state = {key: strength * value if ".lora_B." in key else value for key, value in load_file(file).items()}
            write_safetensors(target / file.name, state, _read_header(file))
        elif file.is_file() and file.name not in (MANIFEST, MODEL_CARD_FILE, PREVIEW_FILE):
            shutil.copyfile(file, target / file.name)


def _read_header(file: Path) -> dict[str, str]:
    with safe_open(file, framework="pt") as reader:
        return dict(reader.metadata() or {})
