"""The two files that LoRA browsers look for beside `NAME.safetensors`: `NAME.png` and `NAME.json`."""

from __future__ import annotations

import io
import json
import logging
from collections.abc import Sequence
from pathlib import Path

from PIL import Image
from PIL.PngImagePlugin import PngInfo

from raftdiff.config.schema import RunConfig
from raftdiff.core.types import Sample
from raftdiff.storage.files import read_file, remove, write_file

from .images import find_preview_sample, make_thumbnail

logger = logging.getLogger(__name__)

SUFFIXES = (".png", ".json")
SIGNATURE = {"Software": "raftdiff"}  # tells these files from others that happen to have the name


def write_sidecars(lora: Path, config: RunConfig, samples: Sequence[Sample]) -> None:
    """Write the first valid sample of a LoRA as its preview, and its triggers as Forge and InvokeAI read them.

    A file of that name from another source is kept, with a warning.
    """
    contents = {".json": json.dumps({"activation text": config.trigger or "", **SIGNATURE}, indent=2).encode()}
    if sample := find_preview_sample(samples):
        contents[".png"] = _encode_preview(sample)
    remove_sidecars(lora)
    for suffix, content in contents.items():
        path = lora.with_suffix(suffix)
        if path.exists():
            logger.warning("%s is kept, but LoRA browsers will take it for that of %s", path, lora.name)
        else:
            write_file(path, content)


def list_sidecars(lora: Path) -> list[Path]:
    """List the files that `write_sidecars` has written beside a LoRA."""
    paths = [lora.with_suffix(suffix) for suffix in SUFFIXES]
    return [path for path in paths if _is_signed(path)]


def remove_sidecars(lora: Path) -> None:
    """Remove the files of `list_sidecars`."""
    for path in list_sidecars(lora):
        remove(path)


def _encode_preview(sample: Sample) -> bytes:
    info = PngInfo()
    for key, value in SIGNATURE.items():
        info.add_text(key, value)
    png = io.BytesIO()
    make_thumbnail(sample).save(png, "png", pnginfo=info)
    return png.getvalue()


def _is_signed(path: Path) -> bool:
    try:
        content = read_file(path)
        metadata = (
            json.loads(content) if path.suffix == ".json" else Image.open(io.BytesIO(content), formats=["png"]).info
        )
    except (OSError, ValueError, RecursionError, Image.DecompressionBombError):
        return False
    return isinstance(metadata, dict) and SIGNATURE.items() <= metadata.items()
