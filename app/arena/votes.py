"""Store votes in SQLite. Each pair of images has a token, which accepts one vote per rater.

A vote is durable once `record` returns. Several processes can write to the same file.
"""

from __future__ import annotations

import json
import secrets
import sqlite3
import time
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Literal, cast, get_args

import pyarrow as pa
import pyarrow.parquet as pq

from raftdiff.core.errors import DataError, RaftdiffError

from .database import open_database

Choice = Literal["left", "right", "tie", "bad"]
CHOICES: tuple[Choice, ...] = get_args(Choice)
LABELS = {"left": 1.0, "right": 0.0, "tie": 0.5, "bad": 0.5}  # as label_0 of Pick-a-Pic
MAX_OPEN_PAIRS = 500  # pairs to keep without a vote; older ones are deleted

UNKNOWN_PAIR_MESSAGE = "this pair is unknown or has expired; vote on the next one"

PAIR_COLUMNS = "prompt, left_model, right_model, left_scores, right_scores"
PAIR_QUERY = f"SELECT {PAIR_COLUMNS} FROM pairs WHERE token = ?"
EXPORT_SCHEMA = pa.schema(
    {
        "caption": pa.string(),
        "jpg_0": pa.binary(),
        "jpg_1": pa.binary(),
        "label_0": pa.float64(),
        "model_0": pa.string(),
        "model_1": pa.string(),
        "seed_0": pa.int64(),
        "seed_1": pa.int64(),
    }
)


class InvalidVoteError(RaftdiffError):
    """A vote that was not counted. The message says why."""


@dataclass(frozen=True, kw_only=True)
class PairSide:
    """One image of a pair: its model (the name and a hash of the weights), seed, scores, and the PNG."""

    model: str
    seed: int
    scores: Mapping[str, float]
    png: bytes = field(repr=False)


@dataclass(frozen=True, kw_only=True)
class Pair:
    """Two images for the same prompt: of one model from two seeds, or of two models from one seed."""

    token: str
    prompt: str
    left: PairSide
    right: PairSide


@dataclass(frozen=True, kw_only=True)
class Vote:
    """A vote, with the prompt, the model ids (`left`, `right`) and the reward scores of its pair."""

    prompt: str
    left: str
    right: str
    choice: Choice
    left_scores: Mapping[str, float]
    right_scores: Mapping[str, float]
    token: str = ""
    """Identifies the pair."""
    rater: str = ""
    """Who voted; empty if they gave no name."""

    @property
    def has_winner(self) -> bool:
        """Whether one of the two images won."""
        return self.choice in ("left", "right")


class VoteStore:
    """The pairs and votes of one project.

    Args:
        path: the SQLite file. It is created if it does not exist.
        project: the id of the project. Pairs of other projects in the same file are ignored.

    Raises:
        StorageError: the file cannot be opened or created.
    """

    def __init__(self, path: Path, project: str):
        self.path = path
        self.project = project
        self._database = open_database(path)
        self._cache: dict[tuple[str, str, str], Vote | None] = {}  # None for votes on other projects

    def issue(self, prompt: str, left: PairSide, right: PairSide, settings: Mapping[str, object]) -> Pair:
        """Store a pair under an unguessable token, and delete the oldest without a vote beyond `MAX_OPEN_PAIRS`."""
        pair = Pair(token=secrets.token_urlsafe(18), prompt=prompt, left=left, right=right)
        row: dict[str, object] = {"token": pair.token, "issued": time.time(), "project": self.project}
        row |= {"prompt": prompt, "settings": json.dumps(dict(settings))}
        row |= _serialize_side(left, "left") | _serialize_side(right, "right")
        with self._database.transaction() as connection:
            connection.execute(
                "DELETE FROM pairs WHERE token IN (SELECT token FROM pairs "
                "WHERE token NOT IN (SELECT token FROM votes) ORDER BY issued DESC LIMIT -1 OFFSET ?)",
                (MAX_OPEN_PAIRS - 1,),
            )
            placeholders = ", ".join(f":{column}" for column in row)
            connection.execute(f"INSERT INTO pairs ({', '.join(row)}) VALUES ({placeholders})", row)
        return pair

    def next_unrated_pair(self, rater: str, browser: str | None = None) -> Pair | None:
        """Find a pair that only other named raters have voted on, in other browsers. Anonymous votes may be this one's.

        Returns:
            The pair with the fewest votes, or None if there is none.
        """
        with self._database.transaction() as connection:
            row = connection.execute(
                "SELECT token FROM pairs JOIN votes USING (token) WHERE project = ? GROUP BY token "
                "HAVING total(rater IN (?, '') OR browser = ?) = 0 ORDER BY count(*), issued DESC LIMIT 1",
                (self.project, rater, browser),
            ).fetchone()
        return self.find_open_pair(row["token"], rater) if row else None

    def find_open_pair(self, token: str, rater: str = "", browser: str | None = None) -> Pair | None:
        """Return the pair with this token, or None if it is unknown, or has a vote of this rater or browser."""
        with self._database.transaction() as connection:
            row = connection.execute(
                "SELECT * FROM pairs WHERE token = ? AND project = ? "
                "AND token NOT IN (SELECT token FROM votes WHERE rater = ? OR browser = ?)",
                (token, self.project, rater, browser),
            ).fetchone()
        if row is None:
            return None
        return Pair(token=token, prompt=row["prompt"], left=_parse_side(row, "left"), right=_parse_side(row, "right"))

    def find_settings(self) -> dict[str, Any] | None:
        """Return the sampling settings of the last pair with a vote, or None if there is none."""
        with self._database.transaction() as connection:
            row = connection.execute(
                "SELECT settings FROM votes CROSS JOIN pairs USING (token) WHERE project = ? "
                "ORDER BY votes.rowid DESC LIMIT 1",
                (self.project,),
            ).fetchone()
        return json.loads(row["settings"]) if row else None

    def find_last_vote(self, browser: str) -> Vote | None:
        """Return the last vote that was cast in a browser, under any name."""
        with self._database.transaction() as connection:
            row = connection.execute(
                f"SELECT token, rater, choice, {PAIR_COLUMNS} FROM votes CROSS JOIN pairs USING (token) "
                "WHERE browser = ? AND project = ? ORDER BY votes.rowid DESC LIMIT 1",
                (browser, self.project),
            ).fetchone()
        return _parse_vote(row, row["choice"], row["token"], row["rater"]) if row else None

    def delete(self, vote: Vote) -> None:
        """Delete a vote. Its pair is then open to its rater again."""
        with self._database.transaction() as connection:
            connection.execute("DELETE FROM votes WHERE token = ? AND rater = ?", (vote.token, vote.rater))

    def record(self, token: str, choice: str, rater: str = "", browser: str | None = None) -> Vote:
        """Store a vote, which `browser` can undo, and return it with its models. Repeating it has no effect.

        Raises:
            InvalidVoteError: the token or the choice is unknown, or this rater already voted differently.
        """
        if choice not in CHOICES:
            raise InvalidVoteError(f"a vote must be one of {', '.join(CHOICES)}")
        if not (isinstance(token, str) and token.isascii()):  # a client may send anything
            raise InvalidVoteError(UNKNOWN_PAIR_MESSAGE)
        with self._database.transaction() as connection:
            connection.execute("BEGIN IMMEDIATE")  # so that nobody deletes the pair before its vote is stored
            row = connection.execute(PAIR_QUERY, (token,)).fetchone()
            if row is None:
                raise InvalidVoteError(UNKNOWN_PAIR_MESSAGE)
            values = (token, rater, choice, time.time(), browser)
            connection.execute("INSERT OR IGNORE INTO votes VALUES (?, ?, ?, ?, ?)", values)
            (stored_choice,) = connection.execute(
                "SELECT choice FROM votes WHERE token = ? AND rater = ?", (token, rater)
            ).fetchone()
        if stored_choice != choice:
            raise InvalidVoteError("this pair already has a vote; vote on the next one")
        return _parse_vote(row, choice, token, rater)

    def all(self) -> list[Vote]:
        """Return all votes, the oldest first. The rows of pairs are large, so each is read only once."""
        with self._database.transaction() as connection:
            votes = connection.execute("SELECT choice, token, rater FROM votes ORDER BY rowid")
            keys = [(vote["choice"], vote["token"], vote["rater"]) for vote in votes]
            for choice, token, rater in set(keys) - self._cache.keys():
                row = connection.execute(f"{PAIR_QUERY} AND project = ?", (token, self.project)).fetchone()
                self._cache[choice, token, rater] = _parse_vote(row, choice, token, rater) if row else None
        return [vote for key in keys if (vote := self._cache[key])]

    def export(self, *, with_ties: bool = True) -> bytes:
        """Return the votes as a preference dataset: a Parquet file with the columns of Pick-a-Pic.

        Images are PNG, and `label_0` is 0.5 for "tie" and "both bad", which are only included `with_ties`.

        Raises:
            DataError: no vote has a winner.
        """
        sink = pa.BufferOutputStream()
        num_with_winner = 0
        with self._database.transaction() as connection, pq.ParquetWriter(sink, EXPORT_SCHEMA) as writer:
            rows = connection.execute(
                "SELECT prompt AS caption, left_png AS jpg_0, right_png AS jpg_1, choice, left_model AS model_0, "
                "right_model AS model_1, left_seed AS seed_0, right_seed AS seed_1 FROM votes "
                "JOIN pairs USING (token) WHERE project = ? AND (? OR choice IN ('left', 'right')) "
                "ORDER BY votes.rowid",
                (self.project, with_ties),
            )
            while batch := rows.fetchmany(64):
                num_with_winner += sum(row["choice"] in ("left", "right") for row in batch)
                records = [dict(row, label_0=LABELS[row["choice"]]) for row in batch]
                writer.write_batch(pa.RecordBatch.from_pylist(records, schema=EXPORT_SCHEMA))
        if not num_with_winner:
            raise DataError("no vote has a winner yet, so there are no preferences to export")
        return bytes(sink.getvalue())


def _serialize_side(side: PairSide, name: str) -> dict[str, object]:
    values = {"model": side.model, "seed": side.seed, "scores": json.dumps(dict(side.scores)), "png": side.png}
    return {f"{name}_{column}": value for column, value in values.items()}


def _parse_side(row: sqlite3.Row, name: str) -> PairSide:
    scores = json.loads(row[f"{name}_scores"])
    return PairSide(model=row[f"{name}_model"], seed=row[f"{name}_seed"], scores=scores, png=row[f"{name}_png"])


def _parse_vote(pair: sqlite3.Row, choice: str, token: str, rater: str) -> Vote:
    return Vote(
        prompt=pair["prompt"],
        left=pair["left_model"],
        right=pair["right_model"],
        choice=cast(Choice, choice),
        left_scores=json.loads(pair["left_scores"]),
        right_scores=json.loads(pair["right_scores"]),
        token=token,
        rater=rater,
    )
