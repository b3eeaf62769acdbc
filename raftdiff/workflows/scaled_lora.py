"""Write a run's LoRA at another strength without its model, which would take minutes to load."""

from __future__ import annotations

import shutil
from collections.abc import Mapping
from pathlib import Path

from safetensors.torch import load_file

from raftdiff.loop.folder.migration import read_lora_meta
from raftdiff.pipelines.lora.files import build_header, read_header
from raftdiff.reporting.model_card import MODEL_CARD_FILE, PREVIEW_FILE
from raftdiff.storage.manifests import MANIFEST
from raftdiff.storage.safetensors_files import write_safetensors

from .saved_run import SavedRun

BASE_ENTRIES = ("raftdiff.base_fingerprint", "raftdiff.base_dtype")  # of a header; they need the model's weights
CONFIG_ENTRY = "lora_adapter_metadata"  # diffusers' name, whose import would take longer than the copy
VERIFICATION_KEYS = ("mismatch", "unverified")  # of a manifest. A verified LoRA has neither


def can_scale_without_model(saved: SavedRun) -> bool:
    """Return whether multiplying B is all that a strength takes. It is not for a DoRA, or if the file is unverified."""
    if saved.config.adapter.method != "lora":
        return False
    return read_lora_meta(saved.find_lora()).keys().isdisjoint(VERIFICATION_KEYS)


def copy_scaled(lora: Path, target: Path, strength: float, metadata: Mapping[str, str]) -> None:
    """Copy the files of a LoRA to an existing folder, with B and its bias scaled, and without its model card.

    `metadata` replaces what the header says about the run.
    """
    for file in lora.iterdir():
        if file.suffix == ".safetensors":
            state = {key: strength * value if ".lora_B." in key else value for key, value in load_file(file).items()}
            kept = {key: value for key, value in read_header(file).items() if key in (*BASE_ENTRIES, CONFIG_ENTRY)}
            write_safetensors(target / file.name, state, kept | build_header(metadata))
        elif file.is_file() and file.name not in (MANIFEST, MODEL_CARD_FILE, PREVIEW_FILE):
            shutil.copyfile(file, target / file.name)
