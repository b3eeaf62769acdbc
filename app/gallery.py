"""Store the images generated in the app, with their settings, in a SQLite database."""

from __future__ import annotations

import hashlib
import json
import time
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from raftdiff.core.errors import ConfigError
from raftdiff.reporting.images import view_sample
from raftdiff.storage.database import Database

from .comparison import ComparisonSettings
from .models import GeneratedImage

MAX_IMAGES = 2_000  # not counting favorites; the oldest are deleted first

GALLERY_FORMAT = 1  # raise it with any change of the tables, and migrate the earlier ones
SCHEMA = """
CREATE TABLE IF NOT EXISTS images (
    id TEXT PRIMARY KEY, drawn_at REAL NOT NULL, favorite INTEGER NOT NULL DEFAULT 0, prompt TEXT NOT NULL,
    seed INTEGER NOT NULL, model TEXT NOT NULL, query TEXT NOT NULL, scores TEXT NOT NULL, small TEXT NOT NULL,
    png BLOB NOT NULL
);
CREATE INDEX IF NOT EXISTS newest ON images (drawn_at);
"""
COLUMNS = "id, favorite, prompt, seed, model, query, scores, small"


@dataclass(frozen=True, kw_only=True)
class GalleryImage:
    """The metadata and thumbnail of a stored image."""

    id: str
    favorite: bool
    prompt: str
    seed: int
    model: str
    query: str
    """The URL query string that restores the image's settings in the Compare tab."""
    scores: Mapping[str, float]
    thumbnail: str
    """A data URL."""


class Gallery:
    """The database of generated images.

    Args:
        path: the SQLite file. It is created if it does not exist.

    Raises:
        StorageError: the file cannot be opened or created.
    """

    def __init__(self, path: Path):
        self._database = Database(path, SCHEMA, "images", format_number=GALLERY_FORMAT)

    def add(self, images: Iterable[tuple[str, ComparisonSettings, GeneratedImage]]) -> None:
        """Store images, and delete the oldest beyond `MAX_IMAGES`. An image that is already stored moves to the front.

        Args:
            images: for each image, the name of its model, the settings that reproduce it, and the image.
        """
        with self._database.transaction() as connection:
            for model, settings, image in images:
                sample = image.sample
                png = image.png
                query = settings.to_query()
                image_id = hashlib.sha256(query.encode() + png).hexdigest()[:16]
                scores = json.dumps(dict(image.scores))
                thumbnail = view_sample(sample).data_url
                connection.execute(
                    "INSERT INTO images VALUES (?, ?, 0, ?, ?, ?, ?, ?, ?, ?) "
                    "ON CONFLICT (id) DO UPDATE SET drawn_at = excluded.drawn_at, scores = excluded.scores",
                    (image_id, time.time(), sample.prompt.text, sample.seed, model, query, scores, thumbnail, png),
                )
            connection.execute(
                "DELETE FROM images WHERE id IN "
                "(SELECT id FROM images WHERE NOT favorite ORDER BY drawn_at DESC LIMIT -1 OFFSET ?)",
                (MAX_IMAGES,),
            )

    def list_newest(self, limit: int, *, favorites_only: bool = False) -> list[GalleryImage]:
        """List up to `limit` images, newest first."""
        with self._database.transaction() as connection:
            rows = connection.execute(
                f"SELECT {COLUMNS} FROM images WHERE favorite >= ? ORDER BY drawn_at DESC, id LIMIT ?",
                (int(favorites_only), limit),
            ).fetchall()
        return [_parse_row(row) for row in rows]

    def open(self, image_id: str) -> tuple[GalleryImage, bytes]:
        """Load an image at full size.

        Returns:
            Its metadata and PNG bytes.

        Raises:
            ConfigError: the image was deleted.
        """
        with self._database.transaction() as connection:
            row = connection.execute(f"SELECT png, {COLUMNS} FROM images WHERE id = ?", (image_id,)).fetchone()
        if row is None:
            raise ConfigError("this image was deleted; choose another one")
        return _parse_row(row[1:]), row[0]

    def toggle_favorite(self, image_id: str | None) -> None:
        """Toggle whether `image_id` is a favorite. Favorites are never deleted automatically."""
        with self._database.transaction() as connection:
            connection.execute("UPDATE images SET favorite = NOT favorite WHERE id = ?", (image_id,))

    def delete(self, image_id: str | None) -> None:
        """Delete the image `image_id`, if it exists."""
        with self._database.transaction() as connection:
            connection.execute("DELETE FROM images WHERE id = ?", (image_id,))


def _parse_row(row: Sequence[Any]) -> GalleryImage:
    image_id, favorite, prompt, seed, model, query, scores, thumbnail = row
    return GalleryImage(
        id=image_id,
        favorite=bool(favorite),
        prompt=prompt,
        seed=seed,
        model=model,
        query=query,
        scores=json.loads(scores),
        thumbnail=thumbnail,
    )
