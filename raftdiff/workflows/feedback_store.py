"""Store a judge's labels on pairs of a run's samples, in the run folder.

feedback/NAME/metadata.json                the judge, its options, and the principles
feedback/NAME/<principle>-00000.parquet    the labels
feedback/NAME/usage.jsonl                  tokens and cost, if the judge counts them
feedback/NAME/scores-<principle>.json      what the preference model of a principle gives the held-out samples
"""

from __future__ import annotations

import json
import logging
import os
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict
from datetime import datetime
from itertools import combinations
from pathlib import Path

import numpy as np
import pyarrow as pa
from pydantic import BaseModel, TypeAdapter

from raftdiff.config.schema import check_folder_name
from raftdiff.core.commands import format_command
from raftdiff.core.errors import ConfigError, DataError
from raftdiff.core.layout import RunPaths
from raftdiff.core.types import Json, Sample
from raftdiff.functional.preferences import Preference
from raftdiff.functional.seeds import derive_sample_seed
from raftdiff.principles import Principle
from raftdiff.reward_models.judges.judge import PairJudgment, Usage
from raftdiff.runtime.network.credentials import strip_credentials
from raftdiff.storage.checksums import CHECKSUM_PLACEHOLDER, add_checksum, read_verified, sha256
from raftdiff.storage.files import read_file, write_file
from raftdiff.storage.manifests import MANIFEST
from raftdiff.storage.samples import SampleStore, read_shards, write_table
from raftdiff.verdict.diversity import group_by_prompt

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
    """A judge's labels on pairs of a run's samples.

    Args:
        run_folder: the run folder.
        name: the name of the set of labels, which is stored in `feedback/NAME`.

    Raises:
        ConfigError: `name` is not a valid folder name.
    """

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
        """Record the judge, and add principles to those that are recorded.

        Args:
            judge: the name of the judge.
            options: its options. Credentials are removed from `base_url`.
            principles: the principles that are about to be labeled.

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

    def choose_pairs(self, *, per_prompt: int, rounds: Sequence[int] | None = None, seed: int = 0) -> list[Pair]:
        """Choose random pairs of valid samples that have the same prompt and round.

        Args:
            per_prompt: maximum number of pairs for each prompt of each round.
            rounds: the rounds to take samples from. Defaults to all.
            seed: the random seed.

        Returns:
            The pairs. With the same seed, a larger `per_prompt` gives a superset.

        Raises:
            DataError: no prompt has two samples.
        """
        if rounds is None:
            rounds = self._sample_store.rounds()
        chosen: list[Pair] = []
        for round in rounds:
            for prompt_id, samples in group_by_prompt(self._list_valid_samples(round)).items():
                pairs = list(combinations(samples, 2))
                rng = np.random.default_rng(derive_sample_seed(seed, round, prompt_id, 0))
                indices = rng.permutation(len(pairs))[:per_prompt]
                chosen.extend(pairs[index] for index in indices)
        if not chosen:
            raise DataError(
                f"{self._sample_store.paths.samples} has no prompt with two samples; `raftdiff train` generates them"
            )
        return chosen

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
        """Read the judge's answers.

        Returns:
            For each pair of sample ids, the last valid answer, or an invalid one if there is no other.
        """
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
        """Read the pairs in which one sample is preferred.

        Returns:
            The preferences, without ties. Those whose samples are missing are skipped with a warning.
        """
        samples: dict[str, Sample] = {}
        for round in self._sample_store.rounds():
            samples.update((sample.id, sample) for sample in self._list_valid_samples(round))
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

    def write_scores(self, model: Path, scores: Mapping[str, float]) -> None:
        """Store the scores that the preference model in a folder gives to samples, by their ids."""
        path = self._get_scores_path(model)
        content = {"sha256": CHECKSUM_PLACEHOLDER.decode(), "model": sha256(model / MANIFEST), "scores": scores}
        write_file(path, add_checksum(path, json.dumps(content).encode()))

    def read_scores(self, model: Path) -> dict[str, float]:
        """Read what `write_scores` stored. Empty if the file is missing or corrupt, or the model has changed since."""
        with suppress(OSError, ValueError, KeyError, TypeError, RecursionError):
            content = json.loads(read_verified(self._get_scores_path(model)))
            if content["model"] == sha256(model / MANIFEST):  # which has the checksums of the weights
                return TypeAdapter(dict[str, float]).validate_python(content["scores"])
        return {}

    def _get_scores_path(self, model: Path) -> Path:
        return self.folder / f"scores-{model.name}.json"

    def _list_valid_samples(self, round: int) -> list[Sample]:
        return [sample for sample in self._sample_store.list_samples(round) if sample.invalid_reason is None]

    def _find_next_shard_index(self, principle: str) -> int:
        """Return the index after the last shard of a principle. Corrupt shards keep their indices."""
        next_index = 0
        for path in self.folder.glob(f"{principle}-*.parquet"):
            name, _, index = path.stem.rpartition("-")
            if name == principle and index.isdecimal():
                next_index = max(next_index, int(index) + 1)
        return next_index
