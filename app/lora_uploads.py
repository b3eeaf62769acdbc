"""Keep the LoRAs that were uploaded, so that they are still listed after a restart."""

from __future__ import annotations

import shutil
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from pydantic import TypeAdapter, ValidationError

from raftdiff.storage.file_errors import wrap_os_errors
from raftdiff.storage.files import remove, write_file
from raftdiff.storage.manifests import publish_folder

from .models import LoraFile
from .runs import get_mtime
from .state import is_same_path

LORAS_DIR = ".loras"  # next to the run folders
NAMES_FILE = "names.json"
NAMES = TypeAdapter(list[tuple[str, str]])  # for each upload of the weights: the path of the model, and the name
MIN_AGE_S = 7 * 24 * 3600


class LoraUploads:
    """A folder for each uploaded LoRA, named after the hash of its weights."""

    def __init__(self, runs_folder: Path):
        self._folder = runs_folder / LORAS_DIR

    def keep(self, file: Path, weights_hash: str, model: str) -> LoraFile:
        """List a file for a model, and copy it unless its weights are there. Raises StorageError if that fails."""
        folder = self._folder / weights_hash
        kept = self.find(weights_hash)
        if kept is None:
            kept = folder / f"{file.stem}.safetensors"
            with publish_folder(folder, meta={}) as staging:
                shutil.copyfile(file, staging / kept.name)
        names = list(dict.fromkeys([*_read_names(folder), (model, file.stem)]))
        write_file(folder / NAMES_FILE, NAMES.dump_json(names))
        return LoraFile(name=file.stem, path=kept)

    def list_loras(self, model: str) -> list[LoraFile]:
        """List the uploads for the model with this path, the oldest first. Equal weights can have several names."""
        loras = []
        for file in sorted(self._folder.glob("*/*.safetensors"), key=get_mtime):
            names = [name for path, name in _read_names(file.parent) if is_same_path(path, model)]
            loras += [LoraFile(name=name, path=file) for name in names]
        return loras

    def find(self, weights_hash: str) -> Path | None:
        """Return the file with these weights, or None."""
        return next((self._folder / weights_hash).glob("*.safetensors"), None)

    def remove_unused(self, is_used: Callable[[str], bool]) -> None:
        """Delete the LoRAs whose hash is not in use, except for recent ones."""
        with wrap_os_errors(self._folder):
            for folder in self._folder.glob("*"):
                if time.time() - folder.stat().st_mtime > MIN_AGE_S and not is_used(folder.name):
                    remove(folder)


def _read_names(folder: Path) -> list[tuple[str, str]]:
    with suppress(OSError, ValidationError):  # 0.9.0 has stored none
        return NAMES.validate_json((folder / NAMES_FILE).read_bytes())
    return []
