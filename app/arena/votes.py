"""Votes in a SQLite file. Each pair of images is issued with a token, and each token takes one vote of each rater.

A vote is on the disk when `record` returns, even if the process is killed then. Several processes may write.
"""

from __future__ import annotations

import json
import secrets
import time
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Literal, get_args

import pyarrow as pa
import pyarrow.parquet as pq

from raftdiff.core.errors import DataError, RaftdiffError
from raftdiff.storage.database import Database
from raftdiff.storage.files import write_file

Choice = Literal["left", "right", "tie", "bad"]
CHOICES: tuple[Choice, ...] = get_args(Choice)
LABELS = {"left": 1.0, "right": 0.0, "tie": 0.5, "bad": 0.5}  # as label_0 of Pick-a-Pic
MAX_OPEN_PAIRS = 500  # pairs to keep without a vote; older ones are deleted

UNKNOWN = "this pair is unknown or has expired; vote on the next one"

SCHEMA = """
CREATE TABLE IF NOT EXISTS pairs (
    token TEXT PRIMARY KEY, issued REAL NOT NULL, base TEXT NOT NULL, prompt TEXT NOT NULL, settings TEXT NOT NULL,
    left_model TEXT NOT NULL, left_seed INTEGER NOT NULL, left_scores TEXT NOT NULL, left_png BLOB NOT NULL,
    right_model TEXT NOT NULL, right_seed INTEGER NOT NULL, right_scores TEXT NOT NULL, right_png BLOB NOT NULL
);
CREATE TABLE IF NOT EXISTS votes (
    token TEXT NOT NULL REFERENCES pairs (token), rater TEXT NOT NULL,
    choice TEXT NOT NULL CHECK (choice IN ('left', 'right', 'tie', 'bad')), cast_at REAL NOT NULL,
    PRIMARY KEY (token, rater)
);
"""
PREFERENCES = pa.schema(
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
    """A vote, with the prompt, models and scores that it was about.

    Vote(prompt="a red circle", left="base@1f00fe3b", right="demo@92d5b0dc", choice="right", left_scores={"clip": 61.0},
         right_scores={"clip": 78.1})
    """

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
    def decided(self) -> bool:
        """Whether one of the two images won."""
        return self.choice in ("left", "right")


class VoteStore:
    """The issued pairs of images of one base model and its LoRAs, and the votes on them.

    Args:
        path: the SQLite file. It is created if it does not exist.
        base: the base model. Pairs of others in the same file do not appear here.

    Raises:
        StorageError: the file cannot be opened or created.
    """

    def __init__(self, path: Path, base: str):
        self.path, self.base = path, base
        self._database = Database(path, SCHEMA, "votes")
        self._read: tuple[int, tuple[Vote, ...]] = (0, ())  # the last row, and the votes up to it

    def count_for_other_models(self) -> dict[str, int]:
        """The number of votes on images of other base models in the same file."""
        with self._database.transaction() as connection:
            query = "SELECT base, count(*) FROM votes JOIN pairs USING (token) WHERE base != ? GROUP BY base"
            return dict(connection.execute(query, (self.base,)).fetchall())

    def issue(self, prompt: str, left: PairSide, right: PairSide, settings: Mapping[str, object]) -> Pair:
        """Store a pair, with a token that nobody can guess."""
        pair = Pair(token=secrets.token_urlsafe(18), prompt=prompt, left=left, right=right)
        with self._database.transaction() as connection:
            connection.execute(
                "DELETE FROM pairs WHERE token IN (SELECT token FROM pairs "
                "WHERE token NOT IN (SELECT token FROM votes) ORDER BY issued DESC LIMIT -1 OFFSET ?)",
                (MAX_OPEN_PAIRS - 1,),
            )
            connection.execute(
                "INSERT INTO pairs VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)",
                (
                    *(pair.token, time.time(), self.base, prompt, json.dumps(dict(settings))),
                    *(left.model, left.seed, json.dumps(dict(left.scores)), left.png),
                    *(right.model, right.seed, json.dumps(dict(right.scores)), right.png),
                ),
            )
        return pair

    def next_unrated_pair(self, rater: str) -> Pair | None:
        """Return a pair that others have voted on and this rater has not, the one with the fewest votes. None if there
        is none."""
        with self._database.transaction() as connection:
            row = connection.execute(
                "SELECT token, prompt, left_model, left_seed, left_scores, left_png, "
                "right_model, right_seed, right_scores, right_png "
                "FROM pairs JOIN votes USING (token) WHERE base = ? GROUP BY token HAVING sum(rater = ?) = 0 "
                "ORDER BY count(*), issued DESC LIMIT 1",
                (self.base, rater),
            ).fetchone()
        if row is None:
            return None
        token, prompt, *sides = row
        left, right = (
            PairSide(model=model, seed=seed, scores=json.loads(scores), png=png)
            for model, seed, scores, png in (sides[:4], sides[4:])
        )
        return Pair(token=token, prompt=prompt, left=left, right=right)

    def record(self, token: str, choice: str, rater: str = "") -> Vote:
        """Store a vote on the disk. Repeating the same vote changes nothing.

        Raises:
            InvalidVoteError: the token is unknown or already has a different vote of this rater, or there is no
                such choice.
        """
        if choice not in CHOICES:
            raise InvalidVoteError(f"a vote must be one of {', '.join(CHOICES)}")
        if not (isinstance(token, str) and token.isascii()):  # a client may send anything
            raise InvalidVoteError(UNKNOWN)
        with self._database.transaction() as connection:
            connection.execute("BEGIN IMMEDIATE")  # so that nobody deletes the pair before its vote is stored
            row = connection.execute(
                "SELECT prompt, left_model, right_model, left_scores, right_scores FROM pairs WHERE token = ?", (token,)
            ).fetchone()
            if row is None:
                raise InvalidVoteError(UNKNOWN)
            connection.execute("INSERT OR IGNORE INTO votes VALUES (?, ?, ?, ?)", (token, rater, choice, time.time()))
            (counted,) = connection.execute(
                "SELECT choice FROM votes WHERE token = ? AND rater = ?", (token, rater)
            ).fetchone()
        if counted != choice:
            raise InvalidVoteError("this pair already has a vote; vote on the next one")
        return _vote((*row, choice, token, rater))

    def all(self) -> list[Vote]:
        """Return all votes, the oldest first. Votes never change, so only new ones are read from the file."""
        last, votes = self._read
        with self._database.transaction() as connection:
            rows = connection.execute(
                "SELECT votes.rowid, prompt, left_model, right_model, left_scores, right_scores, choice, token, rater "
                "FROM votes JOIN pairs USING (token) WHERE base = ? AND votes.rowid > ? ORDER BY votes.rowid",
                (self.base, last),
            ).fetchall()
        if rows:
            votes += tuple(_vote(row[1:]) for row in rows)
            self._read = rows[-1][0], votes  # in one step, because threads share it
        return list(votes)

    def export(self, path: Path) -> int:
        """Write the votes as preferences for DPO, and return how many have a winner.

        The file is parquet with the columns of Pick-a-Pic. Images are PNG, and `label_0` is 0.5 for "tie" and "both
        bad".

        Raises:
            DataError: no vote has a winner.
        """
        sink, decided = pa.BufferOutputStream(), 0
        with self._database.transaction() as connection, pq.ParquetWriter(sink, PREFERENCES) as writer:
            rows = connection.execute(
                "SELECT prompt, left_png, right_png, choice, left_model, right_model, left_seed, right_seed FROM votes "
                "JOIN pairs USING (token) WHERE base = ? ORDER BY votes.rowid",
                (self.base,),
            )
            while batch := rows.fetchmany(64):
                decided += sum(row[3] in ("left", "right") for row in batch)
                labelled = [(*row[:3], LABELS[row[3]], *row[4:]) for row in batch]
                named = [dict(zip(PREFERENCES.names, row, strict=True)) for row in labelled]
                writer.write_batch(pa.RecordBatch.from_pylist(named, schema=PREFERENCES))
        if not decided:
            raise DataError("no vote has a winner yet, so there are no preferences to export")
        write_file(path, sink.getvalue().to_pybytes())
        return decided


def _vote(row: tuple) -> Vote:
    prompt, left, right, *scores, choice, token, rater = row
    left_scores, right_scores = map(json.loads, scores)
    sides = {"left": left, "right": right, "left_scores": left_scores, "right_scores": right_scores}
    return Vote(prompt=prompt, choice=choice, token=token, rater=rater, **sides)
