"""Read what the manifest of the exported LoRA says about a run: whether it has finished, and what it has written."""

from __future__ import annotations

from pathlib import Path

from raftdiff.core.layout import RunPaths
from raftdiff.core.types import JsonObject

from .manifests import MANIFEST, read_meta
from .metrics import read_metrics


def read_export_meta(run_folder: Path) -> JsonObject:
    """Return the metadata in the manifest of a run's LoRA. Empty if that is missing or corrupt."""
    try:
        return read_meta(RunPaths(run_folder).lora)
    except OSError:
        return {}


def is_finished(run_folder: Path) -> bool:
    """Return True if a run has exported its LoRA and has not trained another round since.

    Raises:
        DataError: as in `read_metrics`.
    """
    rounds = read_export_meta(run_folder).get("rounds")
    if rounds is None:  # `check_manifest` reports a corrupt manifest when the LoRA is used
        return (RunPaths(run_folder).lora / MANIFEST).exists()
    return all(report.round <= rounds for report in read_metrics(RunPaths(run_folder).metrics))


def read_failed_stage(run_folder: Path) -> str | None:
    """Return `sample` or `evaluate` if a run exported its LoRA after an error in that stage, or else None."""
    return read_export_meta(run_folder).get("failed_stage")


def needs_resume(run_folder: Path) -> bool:
    """Return True if a run is not finished, or lacks its last evaluation. See `is_finished` for errors."""
    return not is_finished(run_folder) or read_failed_stage(run_folder) == "evaluate"


def find_comfyui_lora(run_folder: Path, round: int | None = None) -> Path | None:
    """Find the file for ComfyUI that a run wrote with its folder `lora`, even if the run has been renamed since.

    With `round`, a file of any other round is ignored.
    """
    meta = read_export_meta(run_folder)
    if round not in (None, meta.get("round")):
        return None
    # A run folder may come from someone else, so the name must not lead out of it.
    files = (file for file in run_folder.glob("*.safetensors") if file.is_file() and not file.is_symlink())
    return next((file for file in files if file.name == meta.get("comfyui_lora")), None)
