"""Keep the LoRAs that were uploaded, so that their images can be made again after a restart."""

from __future__ import annotations

import shutil
import time
from collections.abc import Callable
from pathlib import Path

from raftdiff.storage.file_errors import wrap_os_errors
from raftdiff.storage.files import remove
from raftdiff.storage.manifests import publish_folder

LORAS_DIR = ".loras"  # next to the run folders
MIN_AGE_S = 7 * 24 * 3600


class LoraUploads:
    """A folder for each uploaded LoRA, named after the hash of its weights."""

    def __init__(self, runs_folder: Path):
        self._folder = runs_folder / LORAS_DIR

    def keep(self, file: Path, weights_hash: str) -> Path:
        """Copy a file unless its weights are there already, and return the copy. Raises StorageError if that fails."""
        if kept := self.find(weights_hash):
            return kept
        name = f"{file.stem}.safetensors"
        with publish_folder(self._folder / weights_hash, meta={}) as staging:
            shutil.copyfile(file, staging / name)
        return self._folder / weights_hash / name

    def find(self, weights_hash: str) -> Path | None:
        """Return the file with these weights, or None."""
        return next((self._folder / weights_hash).glob("*.safetensors"), None)

    def remove_unused(self, is_used: Callable[[str], bool]) -> None:
        """Delete the LoRAs whose hash is not in use, except for recent ones."""
        with wrap_os_errors(self._folder):
            for folder in self._folder.glob("*"):
                if time.time() - folder.stat().st_mtime > MIN_AGE_S and not is_used(folder.name):
                    remove(folder)
