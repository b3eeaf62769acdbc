"""Cache a judge's answers, separately for each model that has answered at a URL.

A URL and a name do not identify a model: llama.cpp ignores the name, and a provider may replace what it stands for. So,
as in `raftdiff.storage.cache_probes`, answers are used only if the model replies to a probe as it did back then.
"""

from __future__ import annotations

import hashlib
import json
import logging
from contextlib import suppress
from pathlib import Path
from statistics import fmean

from pydantic import BaseModel

from raftdiff.core.errors import StorageError
from raftdiff.core.types import Json
from raftdiff.storage.database import Database

logger = logging.getLogger(__name__)

SCHEMA = """
create table if not exists answers (key text primary key, answer text not null);
create table if not exists probes (server text not null, probe text not null);
"""
NUM_COMPARED_TOKENS = 5
# Mean nats per token. Servers round differently from one batch to the next. A false alarm only costs requests.
MAX_LOG_PROB_GAP = 0.1


class Probe(BaseModel):
    """How a model has replied to a fixed question."""

    model: str
    """The name that the server has reported."""
    text: str
    log_probs: dict[str, float]
    """Those of the most likely first tokens. Empty if the server gives none."""

    def matches(self, other: Probe) -> bool:
        """Return True if the two replies differ by no more than rounding."""
        if self.model != other.model:
            return False
        if not self.log_probs or not other.log_probs:
            return self == other
        tokens = sorted(self.log_probs, key=self.log_probs.__getitem__, reverse=True)[:NUM_COMPARED_TOKENS]
        if not other.log_probs.keys() >= set(tokens):
            return False
        return fmean(abs(self.log_probs[token] - other.log_probs[token]) for token in tokens) <= MAX_LOG_PROB_GAP


class AnswerCache:
    """An SQLite cache of valid answers by the hash of their request, which processes can share.

    If the database fails while in use, the cache logs one warning and the judge keeps answering.
    """

    def __init__(self, path: Path) -> None:
        self._database = Database(path, SCHEMA, "a judge's answers")
        self._warned = False

    def identify_model(self, server: str, probe: Probe) -> str:
        """Return the id of the model that has replied like this before, or else a new one.

        Args:
            server: the hash of the URL and the fields that the probe was sent with.
            probe: the reply, requested now.
        """
        for (stored,) in self._execute("read", "select probe from probes where server = ? order by rowid", server):
            with suppress(ValueError, TypeError):  # the row is corrupt
                earlier = Probe.model_validate(json.loads(stored))
                if probe.matches(earlier):
                    probe = earlier
                    break
        else:
            self._execute("stored", "insert into probes values (?, ?)", server, json.dumps(probe.model_dump()))
        return hashlib.sha256(json.dumps([server, probe.model_dump()]).encode()).hexdigest()

    def get(self, key: str) -> Json:
        """Look up the answer to a request.

        Returns:
            The stored value, or None if it is missing or not JSON.
        """
        for (stored,) in self._execute("read", "select answer from answers where key = ?", key):
            with suppress(ValueError, TypeError, RecursionError):
                return json.loads(stored)
        return None

    def put(self, key: str, answer: Json) -> None:
        """Store the answer to a request.

        Args:
            key: the hash of the request.
            answer: the log-probability of each valid answer, or a free-form text.
        """
        self._execute("stored", "insert or replace into answers values (?, ?)", key, json.dumps(answer))

    def _execute(self, verb: str, statement: str, *values: str) -> list[Json]:
        """Run a statement and return its rows, or none if it fails. `verb` describes the action in the warning."""
        try:
            with self._database.transaction() as connection:
                return connection.execute(statement, values).fetchall()
        except StorageError as error:
            if not self._warned:
                logger.warning(
                    "judge: answers cannot be %s in %s: %s; set its option `cache` to another file",
                    verb,
                    self._database.path,
                    error.__cause__,
                )
            self._warned = True
            return []
