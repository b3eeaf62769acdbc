"""Store the images generated in the app, with their records, in a SQLite database."""

from __future__ import annotations

import hashlib
import json
import sqlite3
import time
from collections.abc import Hashable, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path
from typing import Any, Literal

from raftdiff.config.loading import validate_settings
from raftdiff.config.schema import ModelConfig
from raftdiff.core.errors import ConfigError, RaftdiffError
from raftdiff.core.types import Sample
from raftdiff.reporting.images import view_sample
from raftdiff.storage.database import Database

from .models import GeneratedImage
from .records import ImageRecord

MAX_IMAGES = 2_000  # not counting favorites; the oldest are deleted first
RESTORE_DAYS = 30  # for which a deleted image can be brought back

SCHEMA = """
CREATE TABLE IF NOT EXISTS images (
    id TEXT PRIMARY KEY, drawn_at REAL NOT NULL, favorite INTEGER NOT NULL DEFAULT 0, prompt TEXT NOT NULL,
    seed INTEGER NOT NULL, model TEXT NOT NULL, query TEXT NOT NULL, scores TEXT NOT NULL, small TEXT NOT NULL,
    png BLOB NOT NULL
);
CREATE INDEX IF NOT EXISTS newest ON images (drawn_at);
CREATE TABLE IF NOT EXISTS deleted (id TEXT PRIMARY KEY REFERENCES images (id) ON DELETE CASCADE, at REAL NOT NULL);
CREATE TABLE IF NOT EXISTS links (hash TEXT PRIMARY KEY, model TEXT NOT NULL);
"""
MIGRATIONS = (  # add one with any change of the tables
    # To format 2, which has two more tables, and in which the column `model` has the whole label.
    "UPDATE images SET model = model || ', seed ' || seed",
)
IS_DELETED = "id IN (SELECT id FROM deleted)"
COLUMNS = (  # under their names in `GalleryImage`
    f"id, drawn_at AS generated_at, favorite, {IS_DELETED} AS is_deleted, prompt, model AS label, query, scores, "
    "small AS thumbnail"
)

View = Literal["all", "favorites", "deleted"]
CONDITIONS: dict[View, str] = {
    "all": f"NOT {IS_DELETED}",
    "favorites": f"favorite AND NOT {IS_DELETED}",
    "deleted": IS_DELETED,
}


@dataclass(frozen=True, kw_only=True)
class GalleryImage:
    """The metadata and thumbnail of a stored image."""

    id: str
    generated_at: float
    favorite: bool
    is_deleted: bool
    prompt: str
    label: str
    """See `ImageRecord.label`."""
    query: str
    """Its record, as the query string of its link."""
    scores: Mapping[str, float]
    thumbnail: str
    """A data URL."""


class Gallery:
    """The SQLite file with the generated images and their links, which is created if it does not exist.

    Raises:
        StorageError: the file cannot be opened or created.
    """

    def __init__(self, path: Path):
        self._database = Database(path, SCHEMA, "images", migrations=MIGRATIONS)

    def add(
        self, images: Iterable[tuple[ImageRecord, GeneratedImage]], default_guidance: float | None = None
    ) -> list[GalleryImage]:
        """Store images, and delete the oldest beyond `MAX_IMAGES`.

        An image is its record, because the pixels vary with the batch and the device. One that is already stored keeps
        its pixels and its star, moves to the front, and is no longer deleted.

        Args:
            images: each image with its record.
            default_guidance: the guidance scale of their model for records that have none.
        """
        added = []
        with self._database.transaction() as connection:
            for record, image in images:
                sample = image.sample
                query = record.to_query()
                stored_id = _find_image(connection, record, sample, default_guidance)
                image_id = stored_id or hashlib.sha256(query.encode()).hexdigest()[:16]
                description = (sample.prompt.text, sample.seed, record.label, query, json.dumps(dict(image.scores)))
                connection.execute(
                    "INSERT INTO images VALUES (?, ?, 0, ?, ?, ?, ?, ?, ?, ?) "
                    "ON CONFLICT (id) DO UPDATE SET drawn_at = excluded.drawn_at, scores = excluded.scores",
                    (image_id, time.time(), *description, view_sample(sample).data_url, image.png),
                )
                connection.execute("DELETE FROM deleted WHERE id = ?", (image_id,))
                row = connection.execute(f"SELECT {COLUMNS} FROM images WHERE id = ?", (image_id,)).fetchone()
                added.append(_parse_row(row))
            connection.execute(
                "DELETE FROM images WHERE id IN "
                "(SELECT id FROM images WHERE NOT favorite ORDER BY drawn_at DESC LIMIT -1 OFFSET ?)",
                (MAX_IMAGES,),
            )
            expiry = time.time() - RESTORE_DAYS * 24 * 3600
            connection.execute("DELETE FROM images WHERE id IN (SELECT id FROM deleted WHERE at < ?)", (expiry,))
        return added

    def list_newest(self, limit: int, view: View = "all", including: str | None = None) -> list[GalleryImage]:
        """List up to `limit` images, newest first. The one with the id `including` need not fit the view."""
        with self._database.transaction() as connection:
            rows = connection.execute(
                f"SELECT {COLUMNS} FROM images WHERE {CONDITIONS[view]} OR id = ? ORDER BY drawn_at DESC, id LIMIT ?",
                (including, limit),
            ).fetchall()
        return [_parse_row(row) for row in rows]

    def read_png(self, image_id: str) -> bytes:
        """Load an image at full size. Raises ConfigError if it is gone."""
        with self._database.transaction() as connection:
            row = connection.execute("SELECT png FROM images WHERE id = ?", (image_id,)).fetchone()
        if row is None:
            raise ConfigError("this image is no longer in the gallery; choose another one")
        return bytes(row[0])

    def set_favorite(self, image_id: str, favorite: bool) -> None:
        """Make an image a favorite, which is never deleted automatically, or an ordinary image again."""
        if favorite:
            self.restore(image_id)
        with self._database.transaction() as connection:
            connection.execute("UPDATE images SET favorite = ? WHERE id = ?", (favorite, image_id))

    def has_star(self, image_id: str) -> bool:
        """Return whether an image is a favorite that is not deleted."""
        with self._database.transaction() as connection:
            query = f"SELECT 1 FROM images WHERE id = ? AND {CONDITIONS['favorites']}"
            return connection.execute(query, (image_id,)).fetchone() is not None

    def delete(self, image_id: str) -> None:
        """Move an image to the deleted ones, from where `restore` brings it back for `RESTORE_DAYS`."""
        with self._database.transaction() as connection:
            connection.execute("REPLACE INTO deleted SELECT id, ? FROM images WHERE id = ?", (time.time(), image_id))

    def restore(self, image_id: str) -> None:
        """Undo `delete`."""
        with self._database.transaction() as connection:
            connection.execute("DELETE FROM deleted WHERE id = ?", (image_id,))

    def uses_lora(self, weights_hash: str) -> bool:
        """Return whether the record of any image names the LoRA with this hash."""
        with self._database.transaction() as connection:
            row = connection.execute("SELECT 1 FROM images WHERE instr(query, ?)", (weights_hash,)).fetchone()
        return row is not None

    def add_links(self, records: Iterable[ImageRecord], model: ModelConfig) -> None:
        """Remember that the app has generated these records, and with which model. Links outlast their images."""
        rows = [(_hash_link(record), model.model_dump_json(exclude_defaults=True)) for record in records]
        with self._database.transaction() as connection:
            connection.executemany("REPLACE INTO links VALUES (?, ?)", rows)

    def find_model(self, record: ImageRecord) -> ModelConfig | None:
        """Return the model with which the app has generated a record, or None if it never has."""
        with self._database.transaction() as connection:
            row = connection.execute("SELECT model FROM links WHERE hash = ?", (_hash_link(record),)).fetchone()
        return validate_settings(ModelConfig, json.loads(row[0]), where="the model of this link") if row else None


def _find_image(
    connection: sqlite3.Connection, record: ImageRecord, sample: Sample, default_guidance: float | None
) -> str | None:
    """Return the id of the image with a record. Earlier versions may have stored several: a favorite comes first."""
    rows = connection.execute(
        f"SELECT id, query FROM images WHERE prompt = ? AND seed = ? ORDER BY {IS_DELETED}, favorite DESC",
        (sample.prompt.text, sample.seed),
    ).fetchall()
    identity = record.identify(default_guidance)
    return next((image_id for image_id, query in rows if _identify(query, default_guidance) == identity), None)


@lru_cache(maxsize=MAX_IMAGES)
def _identify(query: str, default_guidance: float | None) -> Hashable:
    with suppress(RaftdiffError):  # an earlier version has stored a record that it could not open
        record = ImageRecord.from_query(query)
        return record and record.identify(default_guidance)
    return None


def _hash_link(record: ImageRecord) -> str:
    return hashlib.sha256(record.to_query().encode()).hexdigest()[:32]


def _parse_row(row: sqlite3.Row) -> GalleryImage:
    flags: dict[str, Any] = {"favorite": bool(row["favorite"]), "is_deleted": bool(row["is_deleted"])}
    return GalleryImage(**dict(row, **flags, scores=json.loads(row["scores"])))
