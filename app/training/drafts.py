"""Keep each browser's form for a new LoRA. It is on the server, because a browser cannot restore uploads.

runs/.drafts/BROWSER/
  form.json         the texts of the fields, and the files of each upload box
  HASH/photo.jpg    an upload, under the hash that Gradio has given its content
"""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from threading import Lock

from pydantic import BaseModel, ValidationError

from raftdiff.app.runs import get_mtime
from raftdiff.storage.file_errors import wrap_os_errors
from raftdiff.storage.files import remove, write_file

from .examples import link_or_copy

DRAFTS_DIR = ".drafts"  # next to the run folders
FORM_FILE = "form.json"
MAX_AGE_S = 30 * 24 * 3600  # since the last edit


class Draft(BaseModel):
    """The values of a form, by the names of its fields."""

    texts: dict[str, str] = {}
    files: dict[str, list[Path]] = {}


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
            for folder in self._folder.glob("*"):
                if time.time() - get_mtime(folder / FORM_FILE) / 1e9 > MAX_AGE_S:
                    remove(folder)

    def save(self, browser: str, texts: Mapping[str, str], uploads: Mapping[str, Sequence[str]]) -> None:
        """Replace the draft of a browser. Raises StorageError if that fails."""
        folder = self._folder / browser
        files = {box: [_get_relative_path(Path(path)) for path in paths] for box, paths in uploads.items()}
        with self._lock, wrap_os_errors(folder):
            for path in (Path(path) for paths in uploads.values() for path in paths):
                _add_file(path, folder)
            write_file(folder / FORM_FILE, Draft(texts=dict(texts), files=files).model_dump_json().encode())
            used = {path.parent.name for paths in files.values() for path in paths}
            for subfolder in folder.glob("*/"):
                if subfolder.name not in used:
                    remove(subfolder)

    def load(self, browser: str) -> Draft:
        """Return the draft of a browser, with its files as uploads again. It is empty if there is none."""
        folder = self._folder / browser
        with self._lock, suppress(OSError, ValidationError):
            draft = Draft.model_validate_json((folder / FORM_FILE).read_bytes())
            for box, paths in draft.files.items():
                kept = [folder / _get_relative_path(path) for path in paths]
                draft.files[box] = [_add_file(file, self._uploads) for file in kept if file.is_file()]
            return draft
        return Draft()


def _get_relative_path(upload: Path) -> Path:
    return Path(upload.parent.name, upload.name)


def _add_file(upload: Path, folder: Path) -> Path:
    target = folder / _get_relative_path(upload)
    if not target.exists():
        target.parent.mkdir(parents=True, exist_ok=True)
        link_or_copy(upload, target)
    return target
