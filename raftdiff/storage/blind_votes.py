"""Read and write the result of the blind votes on a run's LoRA."""

from __future__ import annotations

import pydantic

from raftdiff.core.layout import RunPaths
from raftdiff.core.types import BlindTest

from .checksums import sha256
from .files import read_file, remove, write_file
from .manifests import MANIFEST


class _Record(pydantic.BaseModel):
    test: BlindTest
    checksum: str  # of the round's LoRA, because a round that is trained again keeps its number


def read_blind_test(paths: RunPaths) -> BlindTest | None:
    """Return the recorded result, or None if it is missing, corrupt, or of weights that have been replaced."""
    try:
        record = _Record.model_validate_json(read_file(paths.blind_test))
        return record.test if record.checksum == hash_round(paths, record.test.round) else None
    except (OSError, ValueError):
        return None


def write_blind_test(paths: RunPaths, test: BlindTest | None) -> None:
    """Replace the recorded result atomically, or remove it if `test` is None."""
    if test is None:
        remove(paths.blind_test)
        return
    record = _Record(test=test, checksum=hash_round(paths, test.round))
    write_file(paths.blind_test, record.model_dump_json().encode())


def hash_round(paths: RunPaths, round: int) -> str:
    """Return a checksum of the LoRA of a round, or an empty string if it was not saved."""
    manifest = paths.round_lora(round) / MANIFEST
    return sha256(manifest) if manifest.is_file() else ""
