"""Store the nearest example of each evaluation sample, so that a report needs neither the examples nor an encoder."""

from __future__ import annotations

import io
import json
from collections.abc import Mapping
from dataclasses import asdict
from pathlib import Path

from PIL import Image

from raftdiff.core.layout import RunPaths
from raftdiff.core.references import ReferenceMatch

from .checksums import CHECKSUM_PLACEHOLDER, add_checksum, read_verified
from .files import write_file

THUMBNAIL_SIDE = 256


class MatchStore:
    """The matches of each evaluated round, and a thumbnail of each example."""

    def __init__(self, run_folder: Path):
        self.folder = RunPaths(run_folder).nearest_examples

    def write_matches(self, round: int, matches: Mapping[str, ReferenceMatch]) -> None:
        """Write the matches of a round atomically, with a checksum."""
        path = self._get_matches_path(round)
        rows = {sample_id: asdict(match) for sample_id, match in matches.items()}
        content = json.dumps({"sha256": CHECKSUM_PLACEHOLDER.decode(), "matches": rows})
        write_file(path, add_checksum(path, content.encode()))

    def read_matches(self, round: int) -> dict[str, ReferenceMatch]:
        """Read the matches of a round by sample id. Empty if the file is missing or corrupt."""
        try:
            rows = json.loads(read_verified(self._get_matches_path(round)))["matches"]
        except OSError:
            return {}
        return {sample_id: ReferenceMatch(**row) for sample_id, row in rows.items()}

    def write_thumbnail(self, digest: str, image: Image.Image) -> None:
        """Scale an example down in place to `THUMBNAIL_SIDE`, and write it under its `ReferenceImage.digest`."""
        image.thumbnail((THUMBNAIL_SIDE, THUMBNAIL_SIDE))
        buffer = io.BytesIO()
        image.save(buffer, "png")
        write_file(self.get_thumbnail_path(digest), buffer.getvalue())

    def get_thumbnail_path(self, digest: str) -> Path:
        """Return where the thumbnail of the example with this digest is stored."""
        return self.folder / f"{Path(digest).name}.png"  # the run folder, and so the digest, may be someone else's

    def _get_matches_path(self, round: int) -> Path:
        return self.folder / f"round-{round:04d}.json"
