"""The images that were generated in the app, with their settings: a SQLite file beside the runs."""

from __future__ import annotations

import hashlib
import json
import time
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path

from raftdiff.core.errors import ConfigError
from raftdiff.reporting.images import view_sample
from raftdiff.storage.database import Database

from .comparison import ComparisonSettings
from .models import GeneratedImage

KEPT = 2_000  # images that are not favorites; older ones are deleted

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
    """An image of the gallery.

    GalleryImage(id="9f2c51d07a3be846", prompt="a red circle", seed=0, model="demo", query="prompt=a+red...", ...)
    """

    id: str
    favorite: bool
    prompt: str
    seed: int
    model: str
    query: str
    """The settings as a link of the Compare tab has them."""
    scores: Mapping[str, float]
    small: str
    """A small version, as a data URL."""


class Gallery:
    """The images in a file, which is created if it does not exist.

    Raises:
        StorageError: the file cannot be opened or created.
    """

    def __init__(self, path: Path):
        self._database = Database(path, SCHEMA, "images")

    def add(self, images: Iterable[tuple[str, ComparisonSettings, GeneratedImage]]) -> None:
        """Add images, each with the name of its model and its own settings. An image that is there already moves to the
        front."""
        with self._database.transaction() as connection:
            for model, asked, image in images:
                sample, data, query = image.sample, image.png, asked.query()
                connection.execute(
                    "INSERT INTO images VALUES (?, ?, 0, ?, ?, ?, ?, ?, ?, ?) "
                    "ON CONFLICT (id) DO UPDATE SET drawn_at = excluded.drawn_at, scores = excluded.scores",
                    (
                        *(hashlib.sha256(query.encode() + data).hexdigest()[:16], time.time(), sample.prompt.text),
                        *(
                            sample.seed,
                            model,
                            query,
                            json.dumps(dict(image.scores)),
                            view_sample(sample).data_url,
                            data,
                        ),
                    ),
                )
            connection.execute(
                "DELETE FROM images WHERE id IN "
                "(SELECT id FROM images WHERE NOT favorite ORDER BY drawn_at DESC LIMIT -1 OFFSET ?)",
                (KEPT,),
            )

    def newest(self, most: int, *, favorites: bool = False) -> list[GalleryImage]:
        """List the newest images, or the newest favorites."""
        with self._database.transaction() as connection:
            rows = connection.execute(
                f"SELECT {COLUMNS} FROM images WHERE favorite >= ? ORDER BY drawn_at DESC, id LIMIT ?",
                (int(favorites), most),
            ).fetchall()
        return [_kept(row) for row in rows]

    def open(self, id: str) -> tuple[GalleryImage, bytes]:
        """Return an image and its PNG.

        Raises:
            ConfigError: it was deleted.
        """
        with self._database.transaction() as connection:
            row = connection.execute(f"SELECT png, {COLUMNS} FROM images WHERE id = ?", (id,)).fetchone()
        if row is None:
            raise ConfigError("this image was deleted; choose another one")
        return _kept(row[1:]), row[0]

    def toggle_favorite(self, id: str | None) -> None:
        """Make an image a favorite, which is never deleted to make room, or an ordinary one again."""
        with self._database.transaction() as connection:
            connection.execute("UPDATE images SET favorite = NOT favorite WHERE id = ?", (id,))

    def delete(self, id: str | None) -> None:
        with self._database.transaction() as connection:
            connection.execute("DELETE FROM images WHERE id = ?", (id,))


def _kept(row: tuple) -> GalleryImage:
    values = dict(zip(COLUMNS.split(", "), row, strict=True))
    values.update(favorite=bool(values["favorite"]), scores=json.loads(values["scores"]))
    return GalleryImage(**values)
