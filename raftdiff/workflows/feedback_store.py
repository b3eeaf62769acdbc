"""Store a judge's labels on pairs of a run's samples, in the run folder.

feedback/NAME/metadata.json                the judge, its options, and the principles
feedback/NAME/<principle>-00000.parquet    the labels
feedback/NAME/usage.jsonl                  tokens and cost, if the judge counts them
"""

from __future__ import annotations

import json
import logging
import os
from collections.abc import Mapping, Sequence
from dataclasses import asdict
from datetime import datetime
from pathlib import Path

import pyarrow as pa
from pydantic import BaseModel

from raftdiff.config.schema import check_folder_name
from raftdiff.core.commands import format_command
from raftdiff.core.errors import ConfigError, DataError
from raftdiff.core.layout import RunPaths
from raftdiff.core.types import Json, Sample
from raftdiff.functional.preferences import Preference
from raftdiff.principles import Principle
from raftdiff.reward_models.judges.judge import PairJudgment, Usage
from raftdiff.runtime.network.credentials import strip_credentials
from raftdiff.storage.files import read_file, write_file
from raftdiff.storage.samples import SampleStore, read_shards, write_table

logger = logging.getLogger(__name__)

LABEL_SCHEMA = pa.schema(
    {
        "sample_a": pa.string(),
        "sample_b": pa.string(),
        "preference": pa.float64(),  # 1: a is better, 0: b is, 0.5: a tie, null: no valid answer
        "margin": pa.float64(),  # nats; 0 if the judge gives no probabilities
        "forward": pa.float64(),  # log-odds that a is better, with a shown first
        "backward": pa.float64(),  # the same, with b shown first
    }
)
Pair = tuple[Sample, Sample]


class FeedbackMetadata(BaseModel):
    """The origin of a set of labels: the name of the judge, its options, and the principles."""

    judge: str
    options: dict[str, Json]
    principles: list[Principle]


class FeedbackStore:
    """The labels in `feedback/NAME` of a run. Raises ConfigError if `name` is not a valid folder name."""

    def __init__(self, run_folder: Path, name: str = "labels") -> None:
        check_folder_name("name", name)
        self.folder = RunPaths(run_folder).feedback / name
        self._run_folder = run_folder
        self._metadata_path = self.folder / "metadata.json"
        self._sample_store = SampleStore(run_folder)

    def read_metadata(self) -> FeedbackMetadata:
        """Read which judge and principles the labels come from.

        Raises:
            DataError: there are no labels, or the file is corrupt.
        """
        if not self._metadata_path.exists():
            command = format_command("raftdiff", "feedback", self._run_folder, "--name", self.folder.name, "...")
            raise DataError(f"{self.folder} has no labels; `{command}` creates them")
        try:
            return FeedbackMetadata.model_validate_json(read_file(self._metadata_path))
        except (OSError, ValueError):
            raise DataError(
                f"{self._metadata_path} is corrupt, so the judge of these labels is unknown; label again with another "
                "`name`"
            ) from None

    def write_metadata(self, judge: str, options: Mapping[str, Json], principles: Sequence[Principle]) -> None:
        """Record the judge without its credentials, and add principles to those that are recorded.

        Raises:
            ConfigError: the existing labels have another judge, other options, or another wording of a principle.
        """
        stored_options = json.loads(json.dumps(dict(options), default=os.fspath))  # as they will be read back
        if "base_url" in stored_options:
            stored_options["base_url"] = strip_credentials(stored_options["base_url"])
        by_name = {}
        if self._metadata_path.exists():
            existing = self.read_metadata()
            self._check_unchanged("judge", existing.judge, judge)
            self._check_unchanged("set of options", existing.options, stored_options)
            by_name = {principle.name: principle for principle in existing.principles}
        for principle in principles:
            recorded = by_name.setdefault(principle.name, principle)
            self._check_unchanged(f"{principle.name} principle", recorded, principle)
        metadata = FeedbackMetadata(judge=judge, options=stored_options, principles=list(by_name.values()))
        write_file(self._metadata_path, metadata.model_dump_json(indent=2).encode())

    def _check_unchanged(self, description: str, old: object, new: object) -> None:
        if old != new:
            raise ConfigError(
                f"the labels in {self.folder} were made with a different {description} ({old}, now {new}); choose "
                "another `name`"
            )

    def append_labels(self, principle: str, pairs: Sequence[Pair], answers: Sequence[PairJudgment]) -> None:
        """Write labels to a new shard."""
        rows = []
        for (first, second), answer in zip(pairs, answers, strict=True):
            margin = None if answer.preference is None else answer.margin
            row = {"sample_a": first.id, "sample_b": second.id, "preference": answer.preference, "margin": margin}
            rows.append(row | asdict(answer))
        path = self.folder / f"{principle}-{self._find_next_shard_index(principle):05d}.parquet"
        write_table(path, pa.Table.from_pylist(rows, schema=LABEL_SCHEMA))

    def append_usage(self, usage: Usage) -> None:
        """Add a line with the current time and a judge's tokens and cost to usage.jsonl."""
        path = self.folder / "usage.jsonl"
        existing = path.read_bytes() if path.exists() else b""
        record = {"at": datetime.now().astimezone().isoformat(timespec="seconds"), **asdict(usage)}
        write_file(path, existing + json.dumps(record).encode() + b"\n")

    def read_labels(self, principle: str) -> dict[tuple[str, str], PairJudgment]:
        """Read the last valid answer for each pair of sample ids, or an invalid one if there is no other."""
        labels: dict[tuple[str, str], PairJudgment] = {}
        for name, table in read_shards(self.folder, f"{principle}-*.parquet"):
            if name != principle:  # the pattern for `color` also matches `color-contrast`
                continue
            for row in table.to_pylist():
                ids = (row["sample_a"], row["sample_b"])
                answer = PairJudgment(forward=row["forward"], backward=row["backward"])
                if answer.preference is not None or ids not in labels:
                    labels[ids] = answer
        return labels

    def read_preferences(self, principle: str) -> list[Preference]:
        """Read the pairs in which one sample is preferred. Those with a missing sample are skipped with a warning."""
        samples = {
            sample.id: sample
            for round in self._sample_store.rounds()
            for sample in self._sample_store.list_samples(round)
            if sample.invalid_reason is None
        }
        preferences = []
        num_lost = 0
        for ids, answer in self.read_labels(principle).items():
            if answer.preference not in (0.0, 1.0):
                continue
            winner_id, loser_id = ids if answer.preference == 1.0 else reversed(ids)
            if winner_id in samples and loser_id in samples:
                preferences.append(Preference(winner=samples[winner_id], loser=samples[loser_id], margin=answer.margin))
            else:
                num_lost += 1
        if num_lost:
            logger.warning(
                "%d of %d preferences are lost: their samples in %s are missing",
                num_lost,
                num_lost + len(preferences),
                self._sample_store.paths.samples,
            )
        return preferences

    def _find_next_shard_index(self, principle: str) -> int:
        """Return the index after the last shard of a principle. Corrupt shards keep their indices."""
        next_index = 0
        for path in self.folder.glob(f"{principle}-*.parquet"):
            name, _, index = path.stem.rpartition("-")
            if name == principle and index.isdecimal():
                next_index = max(next_index, int(index) + 1)
        return next_index
