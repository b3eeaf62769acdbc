"""Record which weights made an image, and find the same weights again."""

from __future__ import annotations

import re
from contextlib import suppress
from pathlib import Path

from raftdiff.core.errors import RaftdiffError
from raftdiff.core.layout import RunPaths
from raftdiff.storage.manifests import read_meta
from raftdiff.workflows.runs import find_enclosing_run

from .records import ImageRecord, LoraOrigin
from .runs import RunFolder
from .settings import ComparisonSettings
from .state import is_same_model
from .workspace import Workspace

ROUND_NAME = re.compile(r"(?P<run>.+)[ -]round[ -](?P<round>[0-9]{1,9})")  # all that a link without origins has


def make_record(workspace: Workspace, settings: ComparisonSettings, axes: tuple[str, ...] = ()) -> ImageRecord:
    """Return the record of images that the loaded model and its LoRAs make with these settings."""
    models = workspace.load()
    origins = {name: _read_origin(workspace, models.get_lora(name).path) for name in settings.lora_names}
    return ImageRecord(settings=settings, model=models.id, origins=origins, axes=axes)


def _read_origin(workspace: Workspace, path: Path) -> LoraOrigin:
    weights_hash = workspace.load().hash_lora(path)
    folder = find_enclosing_run(path)
    if not RunPaths(folder).is_run:
        return LoraOrigin(hash=weights_hash)
    names = {(workspace.runs.folder / name).resolve(): name for name in workspace.runs.names()}
    round = None
    with suppress(OSError):  # such as the run's file for ComfyUI
        round = read_meta(path if path.is_dir() else path.parent).get("round")
    return LoraOrigin(hash=weights_hash, run=names.get(folder.resolve(), folder.resolve().name), round=round or None)


def restore_record(workspace: Workspace, record: ImageRecord) -> tuple[ImageRecord, list[str]]:
    """Find the LoRAs of a record for the loaded model, also among the rounds of runs and earlier uploads.

    Returns:
        The record with the names that its LoRAs have now, and any sentences on why it would not give the same images.
    """
    models = workspace.load()
    if record.model and record.model_name != models.name:
        return record, [f"These images were made with the model {record.model_name}, but {models.name} is loaded."]
    problems = []
    if record.model and record.model != models.id:
        problems.append(f"The model {models.name} has changed since these images were made.")
    names = {}
    for name in record.settings.lora_names:
        found = _find_lora(workspace, name, record.origins.get(name))
        names[name] = found or name
        if not found:
            state = "has changed since these images were made" if name in models.loras else "is missing or has changed"
            problems.append(f"The LoRA {name} {state}.")
    return record.rename_loras(names), problems


def _find_lora(workspace: Workspace, name: str, origin: LoraOrigin | None) -> str | None:
    """Return the present name of a LoRA, which is registered if needed, or None if its weights are gone."""
    models = workspace.load()

    def is_same(path: Path) -> bool:
        return origin is None or models.hash_lora(path) == origin.hash

    with suppress(RaftdiffError):  # its file is gone
        if name in models.loras and is_same(models.loras[name].path):
            return name
    if origin and (upload := workspace.uploads.find(origin.hash)):
        return models.find_lora_name(upload) or workspace.add_upload(upload)
    run_name, round = (origin.run, origin.round) if origin else _split_round_name(name)
    with suppress(RaftdiffError):  # the run or its round is gone
        run = _open_run(workspace, run_name) if run_name else None
        if run and round and is_same_model(run.config.model, models.model) and is_same(run.find_round_lora(round)[1]):
            return workspace.add_round(run, round)
    return None


def _split_round_name(name: str) -> tuple[str | None, int | None]:
    match = ROUND_NAME.fullmatch(name)
    return (match["run"], int(match["round"])) if match else (None, None)


def _open_run(workspace: Workspace, name: str) -> RunFolder:
    """Open a run of `--lora`, or one in the app's folder."""
    for path in workspace.config.loras:
        folder = find_enclosing_run(path)
        if folder.resolve().name == name and RunPaths(folder).is_run:
            return RunFolder(folder, name)
    return workspace.runs.open(name)
