"""Keep the forms for new LoRAs. They are on the server, because a browser cannot restore uploads.

Each page that a browser loads writes only a draft of its own, so no tab can overwrite the work of another.

runs/.drafts/BROWSER/
  DRAFT.json        the texts of the fields, and the files of each upload box
  HASH/photo.jpg    an upload, under the hash that Gradio has given its content. Drafts share it
"""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from threading import Lock

from pydantic import BaseModel, ValidationError

from raftdiff.app.runs import get_mtime
from raftdiff.data.image_folders import CAPTION_EXTENSIONS
from raftdiff.storage.file_errors import wrap_os_errors
from raftdiff.storage.files import remove, write_file

from .examples import link_or_copy

DRAFTS_DIR = ".drafts"  # next to the run folders
MAX_AGE_S = 30 * 24 * 3600  # since the last edit
CHOICES = ("goal", "model", "reward", "algorithm")  # fields that take only a click to fill in again


class Draft(BaseModel):
    """The values of a form, by the names of its fields."""

    texts: dict[str, str] = {}
    files: dict[str, list[Path]] = {}

    @property
    def work(self) -> set[tuple[str, str | Path]]:
        """What was typed or uploaded, with the name of its field."""
        typed = {(name, text) for name, text in self.texts.items() if name not in CHOICES}
        return {*typed, *((box, path) for box, paths in self.files.items() for path in paths)}

    @property
    def num_photos(self) -> int:
        """The number of uploads that are not captions."""
        return sum(path.suffix.lower() not in CAPTION_EXTENSIONS for paths in self.files.values() for path in paths)


def make_draft(texts: Mapping[str, str], uploads: Mapping[str, Sequence[str]]) -> Draft:
    """Return a draft as it is stored, with paths that do not depend on where Gradio has the uploads."""
    files = {box: [_get_relative_path(Path(path)) for path in paths] for box, paths in uploads.items()}
    return Draft(texts=dict(texts), files=files)


class DraftStore:
    """The drafts of all browsers. Those older than `MAX_AGE_S` are deleted on construction.

    Args:
        runs_folder: the folder that contains the runs.
        uploads_folder: where Gradio has its uploads. It serves no files from elsewhere.
    """

    def __init__(self, runs_folder: Path, uploads_folder: Path):
        self._folder = runs_folder / DRAFTS_DIR
        self._uploads = uploads_folder
        self._lock = Lock()
        with wrap_os_errors(self._folder):
            for file in self._folder.glob("*/*.json"):
                if time.time() - get_mtime(file) / 1e9 > MAX_AGE_S:
                    remove(file)
            for folder in self._folder.glob("*/"):
                _remove_unused_files(folder)
                if not any(folder.iterdir()):
                    remove(folder)

    def save(self, browser: str, draft_id: str, texts: Mapping[str, str], uploads: Mapping[str, Sequence[str]]) -> None:
        """Create or replace a draft. Raises StorageError if that fails."""
        folder = self._folder / browser
        with self._lock, wrap_os_errors(folder):
            for path in (Path(path) for paths in uploads.values() for path in paths):
                _add_file(path, folder)
            write_file(folder / f"{draft_id}.json", make_draft(texts, uploads).model_dump_json().encode())
            _remove_unused_files(folder)

    def load(self, browser: str, draft_ids: Sequence[str]) -> tuple[str, Draft]:
        """Return the first of some drafts that exists, or else the browser's latest, or else an empty one.

        Returns:
            Its id, and the draft with its files as uploads again.
        """
        folder = self._folder / browser
        with self._lock, wrap_os_errors(folder):
            drafts = _read_drafts(folder)
            draft_id = next((each for each in (*draft_ids, *drafts) if each in drafts), "")
            draft = drafts.get(draft_id, Draft())
            for box, paths in draft.files.items():
                kept = [folder / _get_relative_path(path) for path in paths]
                draft.files[box] = [_add_file(file, self._uploads) for file in kept if file.is_file()]
            return draft_id, draft

    def list_others(self, browser: str, draft_id: str) -> dict[str, Draft]:
        """Return the drafts with work that a draft and the later ones lack, by their ids and the latest first."""
        with self._lock:
            drafts = _read_drafts(self._folder / browser)
        seen = [drafts.get(draft_id, Draft()).work]
        others = {}
        for other_id, draft in drafts.items():
            if not any(draft.work <= work for work in seen):
                others[other_id] = draft
                seen.append(draft.work)
        return others


def _read_drafts(folder: Path) -> dict[str, Draft]:
    """Return the drafts of a browser by their ids, the latest first."""
    drafts = {}
    for file in sorted(folder.glob("*.json"), key=get_mtime, reverse=True):
        with suppress(ValidationError):
            drafts[file.stem] = Draft.model_validate_json(file.read_bytes())
    return drafts


def _remove_unused_files(folder: Path) -> None:
    drafts = _read_drafts(folder).values()
    used = {path.parent.name for draft in drafts for paths in draft.files.values() for path in paths}
    for subfolder in folder.glob("*/"):
        if subfolder.name not in used:
            remove(subfolder)


def _get_relative_path(upload: Path) -> Path:
    return Path(upload.parent.name, upload.name)


def _add_file(upload: Path, folder: Path) -> Path:
    target = folder / _get_relative_path(upload)
    if not target.exists():
        target.parent.mkdir(parents=True, exist_ok=True)
        link_or_copy(upload, target)
    return target
