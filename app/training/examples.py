"""Turn the example images that the browser uploads into folders for the setting `references`."""

from __future__ import annotations

import hashlib
import os
import shutil
import time
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from threading import Lock
from typing import NamedTuple

from raftdiff.config.schema import ReferencesConfig, RunConfig
from raftdiff.core.errors import ConfigError, DataError
from raftdiff.data.image_folders import CAPTION_EXTENSIONS, iter_image_rows
from raftdiff.data.images import decode_image
from raftdiff.data.references import load_references
from raftdiff.reporting.images import SampleView, embed_image
from raftdiff.storage.file_errors import wrap_os_errors
from raftdiff.storage.files import remove, write_file
from raftdiff.storage.manifests import publish_folder

EXAMPLES_DIR = ".examples"  # next to the run folders
THUMBNAIL_SIDE = 192  # pixels
MIN_AGE_S = 7 * 24 * 3600  # time to try a run again that failed before it saved its configuration


class ExampleUploads:
    """Folders of uploaded images: links while the form is edited, and copies once a run needs them.

    Args:
        temporary_folder: where to create the links. It is deleted with the uploads when the app stops.
        runs_folder: the folder that contains the runs.
    """

    def __init__(self, temporary_folder: Path, runs_folder: Path):
        self._links = temporary_folder / EXAMPLES_DIR
        self._copies = runs_folder.absolute() / EXAMPLES_DIR
        self._lock = Lock()

    def make_folders(
        self, liked: Sequence[str], disliked: Sequence[str], captions: Mapping[str, str]
    ) -> dict[str, str | None]:
        """Collect uploaded files into temporary folders, and check them.

        Args:
            liked: the paths of the uploaded examples and their captions.
            disliked: those of the disliked images.
            captions: edited captions by `ExampleView.key`, with one alternative in each line.

        Returns:
            The values of `path` and `disliked` in the section `references`, or nothing if there are no files.

        Raises:
            ConfigError: there are only disliked images.
            DataError: a caption fits several images, or the images cannot be used. See `load_references`.
            StorageError: a folder cannot be written.
        """
        if not liked:
            if disliked:
                raise ConfigError("disliked images are compared with example images: drop some of those too")
            return {}
        _check_captions_are_unambiguous(liked)
        with self._lock:
            folders = {"path": self._link(liked)}
            if disliked:
                folders["disliked"] = self._link(disliked)
            _check_folders(folders)
            if captions:
                folders["path"] = self._replace_captions(folders["path"], captions)
        return {"disliked": None} | {key: str(folder) for key, folder in folders.items()}

    def keep(self, config: RunConfig) -> RunConfig:
        """Copy the temporary folders of a run to where they outlast the app, and return the run with the copies."""
        references = config.references
        if references is None:
            return config
        folders = {"path": references.path, "disliked": references.disliked}
        uploaded = {key: Path(path) for key, path in folders.items() if path and Path(path).parent == self._links}
        with self._lock:
            copies = {key: str(self._copy(folder)) for key, folder in uploaded.items()}
        return config.model_copy(update={"references": references.model_copy(update=copies)})

    def remove_unused(self, config_files: Iterable[Path]) -> None:
        """Delete the copies that none of these configuration files names, except for recent ones.

        Raises:
            StorageError: a file cannot be read, or a folder cannot be deleted.
        """
        with wrap_os_errors(self._copies):
            configs = [file.read_text(encoding="utf-8", errors="replace") for file in config_files]
            for folder in self._copies.glob("*"):
                is_recent = time.time() - folder.stat().st_mtime < MIN_AGE_S
                if not is_recent and not any(folder.name in config for config in configs):
                    remove(folder)

    def _link(self, files: Sequence[str]) -> Path:
        """Return a folder of links to the files. Gradio's path of an upload contains a hash of its content."""
        files = sorted(files)
        folder = self._links / hashlib.sha256(repr(files).encode()).hexdigest()[:16]
        with wrap_os_errors(folder):
            folder.mkdir(parents=True, exist_ok=True)
            names: set[str] = set()
            for index, file in enumerate(files):
                name = Path(file).name
                while name in names:  # files from different folders
                    name = f"{index}-{name}"
                names.add(name)
                if not (folder / name).exists():
                    link_or_copy(Path(file), folder / name)
        return folder

    def _replace_captions(self, original: Path, edits: Mapping[str, str]) -> Path:
        """Return a folder with the images of another, and a caption file for each. The uploads stay as they are."""
        captions = {image: edits.get(_get_key(image), caption) for image, caption in _read_captions(original).items()}
        folder = self._links / hashlib.sha256(repr(captions).encode()).hexdigest()[:16]
        with wrap_os_errors(folder):
            for image, caption in captions.items():
                if not (folder / image.name).exists():
                    # With its extension, because a.jpg and a.png would share a.txt.
                    write_file(folder / f"{image.name}.txt", caption.encode(), durable=False)
                    link_or_copy(image, folder / image.name)
        return folder

    def _copy(self, links: Path) -> Path:
        folder = self._copies / links.name
        if not folder.exists():
            with publish_folder(folder, meta={}) as staging:
                shutil.copytree(links, staging, dirs_exist_ok=True)
        with wrap_os_errors(folder):
            os.utime(folder)  # for `MIN_AGE_S`
        return folder


class ExampleView(NamedTuple):
    """An uploaded image for the start page."""

    key: str
    """Identifies it while other images are added and removed."""
    name: str
    thumbnail: SampleView
    caption: str
    is_held_out: bool


def view_examples(references: ReferencesConfig) -> list[ExampleView]:
    """Return a thumbnail of each example image, with the caption that a run would read."""
    held_out = {image.path.name for image in load_references(references).held_out}
    views = []
    for path, caption in _read_captions(Path(references.path)).items():
        image = decode_image(path.name, path)
        image.thumbnail((THUMBNAIL_SIDE, THUMBNAIL_SIDE))
        views.append(ExampleView(_get_key(path), path.name, embed_image(image), caption, path.name in held_out))
    return views


def _read_captions(folder: Path) -> dict[Path, str]:
    """Return the caption of each image in a folder, with one alternative in each line."""
    captions = {}
    for row in iter_image_rows(folder, class_folders=False):
        captions[Path(str(row.values["file_name"]))] = "\n".join(" ".join(text.split()) for text in row.captions)
    return captions


def _get_key(image: Path) -> str:
    """Return the name of an image with its size, because another camera roll has the same names."""
    return f"{image.name}:{image.stat().st_size}"


def _check_captions_are_unambiguous(files: Sequence[str]) -> None:
    """Reject equal file names that have a caption, because uploads lose the folders that tell them apart."""
    paths = [Path(file) for file in files]
    captioned = {path.stem for path in paths if path.suffix.lower() in CAPTION_EXTENSIONS}
    for name, count in Counter(path.name for path in paths).items():
        if count > 1 and Path(name).stem in captioned:
            raise DataError(f"{count} files are called {name}, so captions cannot be matched with images; rename one")


def link_or_copy(source: Path, target: Path) -> None:
    """Give a file a second path, if possible without using more space."""
    try:
        target.hardlink_to(source)  # a symbolic link would need Developer Mode on Windows
    except OSError:  # the file system has none
        write_file(target, source.read_bytes(), durable=False)


def _check_folders(folders: dict[str, Path]) -> None:
    """Check the images. Errors name the files without the temporary folders, which the user has never seen."""
    try:
        load_references(ReferencesConfig.model_validate(folders))
    except DataError as error:
        message = str(error)
        for folder in folders.values():
            message = message.replace(f"{folder}{os.sep}", "").replace(str(folder), "the upload")
        raise DataError(message.removeprefix("references.path: ")) from None
