"""Read the manifest of a preference model, without importing the libraries that load it."""

from __future__ import annotations

from pathlib import Path

from raftdiff.core.errors import WeightsError, short_repr
from raftdiff.core.types import Json
from raftdiff.storage.manifests import check_manifest, read_meta

PREFERENCE_FORMAT = 1  # the `format` in the manifest of a model, which is 1 if it has none


def read_preference_meta(folder: Path) -> dict[str, Json]:
    """Verify the files of a preference model and read its metadata.

    Raises:
        WeightsError: the folder has no preference model, or the model is corrupt or has a later format.
    """
    try:
        check_manifest(folder)
    except OSError as error:
        raise WeightsError(
            f"{folder} is not a preference model: {error}; `raftdiff preference train` creates one"
        ) from error
    meta = read_meta(folder)
    if "principle" not in meta or "scale" not in meta:
        raise WeightsError(f"{folder} is not a preference model: its manifest names no principle")
    if meta.get("format", 1) not in range(1, PREFERENCE_FORMAT + 1):
        raise WeightsError(
            f"{folder} has format {short_repr(meta['format'])}, and this version reads up to {PREFERENCE_FORMAT}; "
            "upgrade raftdiff"
        )
    return meta
