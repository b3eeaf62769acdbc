"""Label pairs of a run's samples with an AI judge, separately for each principle (MORLAIF, arXiv 2406.07295).

`preference_models.py` trains on these labels, which are stored in the run folder:

    feedback/NAME/metadata.json                the judge, its options, and the principles
    feedback/NAME/<principle>-00000.parquet    the labels
    feedback/NAME/usage.jsonl                  tokens and cost, if the judge counts them
"""

from __future__ import annotations

import json
import logging
import math
import os
import time
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from datetime import datetime
from itertools import combinations
from pathlib import Path

import numpy as np
import pyarrow as pa
from pydantic import BaseModel
from scipy.stats import binomtest

from raftdiff.assembly.devices import get_default_device
from raftdiff.config.schema import check_folder_name
from raftdiff.core.commands import format_command
from raftdiff.core.errors import ConfigError, DataError, ScoringError
from raftdiff.core.layout import RunPaths
from raftdiff.core.types import Json, Sample
from raftdiff.functional.preferences import Preference
from raftdiff.functional.seeds import derive_sample_seed
from raftdiff.principles import Principle, load_principles
from raftdiff.reward_models.judges.judge import Judge, PairJudgment, Usage, build_judge
from raftdiff.runtime.devices.torch_state import default_torch_state
from raftdiff.runtime.network.credentials import strip_credentials
from raftdiff.runtime.network.hub_kernels import block_hub_kernels
from raftdiff.storage.file_errors import check_writable
from raftdiff.storage.files import read_file, write_file
from raftdiff.storage.lock import RunLock
from raftdiff.storage.sample_shards import read_tensors
from raftdiff.storage.samples import SampleStore, read_shards, write_table
from raftdiff.verdict.diversity import group_by_prompt

from .progress import ProgressCallback
from .runs import RunLike, resolve_run_folder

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
MAX_MISSING_FRACTION = 0.25  # of the pairs may have no valid answer
PAIRS_PER_SHARD = 32
BIAS_TEST_PAIRS = 32  # the first pairs of a principle, on which the judge is tested for position bias
NO_ANSWER = PairJudgment(forward=math.nan, backward=math.nan)

Pair = tuple[Sample, Sample]


class FeedbackMetadata(BaseModel):
    """The origin of a set of labels: the name of the judge, its options, and the principles."""

    judge: str
    options: dict[str, Json]
    principles: list[Principle]


@dataclass(frozen=True, kw_only=True)
class LabelCounts:
    """The number of labels of one principle, by outcome."""

    principle: str
    """The name of the principle."""
    pairs: int
    """All pairs."""
    decided: int
    """Pairs in which one sample is preferred."""
    ties: int
    """Pairs in which neither is."""
    missing: int
    """Pairs without a valid answer."""
    consistency: float | None
    """How often the choice stays the same when the order is swapped, 0 to 1. None if no pair has a choice."""


@dataclass(frozen=True, kw_only=True)
class LabelSummary:
    """The result of labeling a run."""

    folder: Path
    """The folder that contains the labels."""
    counts: Sequence[LabelCounts]
    """The counts for each principle, including the labels that were reused."""
    usage: Usage | None
    """The judge's requests, tokens and cost, if it counts them."""


@block_hub_kernels()
@default_torch_state()
def label_run(
    run: RunLike,
    judge: str | Judge,
    principles: str | Path | Sequence[str | Path | Principle],
    *,
    judge_options: Mapping[str, Json] | None = None,
    name: str = "labels",
    pairs_per_prompt: int = 4,
    rounds: Sequence[int] | None = None,
    seed: int = 0,
    on_progress: ProgressCallback = logger.debug,
) -> LabelSummary:
    """Label pairs of a run's samples with a judge, like `raftdiff feedback`.

    Pairs that already have a valid label are skipped, so the same call resumes after an interruption.

    Args:
        run: the run folder, or its configuration.
        judge: a registered name, such as `endpoint`, `local` or `oracle`, or a Judge.
        principles: one or more built-in sets (`image`), single principles (`image/detail`), YAML files or folders.
        judge_options: the options to build a registered judge with. They are stored with the labels, and later calls
            must use the same. For a Judge object they are only stored, together with the name of its class.
        name: the name of this set of labels. Each judge needs its own.
        pairs_per_prompt: maximum number of pairs for each prompt of each round.
        rounds: the rounds to take samples from. Defaults to all.
        seed: random seed for choosing pairs.
        on_progress: called with the number of finished pairs, as a line of text.

    Returns:
        The folder of the labels, and their counts for each principle.

    Raises:
        ConfigError: an argument is invalid, or the existing labels have another judge or wording.
        DataError: no prompt has two samples.
        ScoringError: the judge fails too often, or has a strong position bias. Earlier labels are kept.
        RunLockedError: another process is writing these labels.
        StorageError: the folder of the labels is a link, or cannot be written.

    Examples:
        >>> summary = raftdiff.label_run("runs/demo", "oracle", ["shapes/color", "shapes/aesthetic"])
        >>> ties = {counts.principle: counts.ties for counts in summary.counts}
        >>> print(summary.folder)
        runs/demo/feedback/labels
    """
    if pairs_per_prompt < 1:
        raise ConfigError(f"pairs_per_prompt is {pairs_per_prompt}; it must be 1 or more")
    run_folder = resolve_run_folder(run)
    loaded_principles = _resolve_principles(principles)
    store = FeedbackStore(run_folder, name)
    pairs = store.choose_pairs(per_prompt=pairs_per_prompt, rounds=rounds, seed=seed)
    _check_modality(pairs[0][0], loaded_principles)
    check_writable(folders=[RunPaths(run_folder).feedback])

    judge_options = judge_options or {}
    if isinstance(judge, str):
        judge_name = judge
        judge = build_judge(judge_name, judge_options, device=get_default_device())
    else:
        judge_name = type(judge).__name__
    with RunLock(store.folder):
        store.write_metadata(judge_name, judge_options, loaded_principles)
        try:
            counts = [_label_pairs(store, judge, principle, pairs, on_progress) for principle in loaded_principles]
        finally:
            if judge.usage is not None:
                store.append_usage(judge.usage)
    return LabelSummary(folder=store.folder, counts=counts, usage=judge.usage)


def _resolve_principles(sources: str | Path | Sequence[str | Path | Principle]) -> list[Principle]:
    if isinstance(sources, str | Path):
        sources = [sources]
    if not sources:
        raise ConfigError("principles is empty; give at least one, such as `image`")
    objects = [source for source in sources if isinstance(source, Principle)]
    names = [str(source) for source in sources if not isinstance(source, Principle)]
    return objects + load_principles(names)


def _check_modality(sample: Sample, principles: Sequence[Principle]) -> None:
    modality = "text" if sample.image is None else "image"
    mismatched = [principle for principle in principles if principle.modality != modality]
    if mismatched:
        names = ", ".join(principle.name for principle in mismatched)
        raise ConfigError(
            f"this run generated {modality}s, but these principles are for {mismatched[0].modality}s: {names}; choose "
            "other principles"
        )


def _label_pairs(
    store: FeedbackStore, judge: Judge, principle: Principle, pairs: Sequence[Pair], on_progress: ProgressCallback
) -> LabelCounts:
    """Judge the pairs that have no valid label yet, and store the answers shard by shard."""
    labels = store.read_labels(principle.name)
    all_answers = list(labels.values())
    _check_position_bias(all_answers, principle.name)  # a judge that was rejected before must not resume
    unlabeled = [pair for pair in pairs if labels.get(_get_ids(pair), NO_ANSWER).preference is None]
    num_done = 0
    num_missing = 0
    start_time = time.monotonic()
    for shard_start in range(0, len(unlabeled), PAIRS_PER_SHARD):
        shard = unlabeled[shard_start : shard_start + PAIRS_PER_SHARD]
        answers: list[PairJudgment] = []
        while len(answers) < len(shard):
            pace = f", {(time.monotonic() - start_time) / num_done:.1f} s per pair" if num_done else ""
            on_progress(f"{principle.name}: {num_done} of {len(unlabeled)} pairs{pace}")
            batch = shard[len(answers) : len(answers) + judge.pairs_per_call]
            loaded_pairs = [(first, second) for first, second in map(read_tensors, batch)]
            answers += judge.compare(loaded_pairs, principle)
            num_done += len(batch)
        store.append_labels(principle.name, shard, answers)

        num_missing += sum(answer.preference is None for answer in answers)
        num_judged = len(pairs) - len(unlabeled) + num_done  # with the valid labels of earlier calls
        if num_missing > MAX_MISSING_FRACTION * num_judged:
            raise ScoringError(
                f"the judge gave no valid answer for {num_missing} of {num_judged} pairs (principle {principle.name}),"
                f" and at most {MAX_MISSING_FRACTION:.0%} may be missing: try another model or other options"
            )
        all_answers += answers
        _check_position_bias(all_answers, principle.name)
    labels = store.read_labels(principle.name)
    return _count_labels(principle.name, [labels.get(_get_ids(pair), NO_ANSWER) for pair in pairs])


def _count_labels(principle: str, answers: Sequence[PairJudgment]) -> LabelCounts:
    preferences = [answer.preference for answer in answers]
    ties = preferences.count(0.5)
    missing = preferences.count(None)
    is_consistent = _list_consistency(answers)
    return LabelCounts(
        principle=principle,
        pairs=len(answers),
        decided=len(answers) - ties - missing,
        ties=ties,
        missing=missing,
        consistency=sum(is_consistent) / len(is_consistent) if is_consistent else None,
    )


def _list_consistency(answers: Sequence[PairJudgment]) -> list[bool]:
    """Return whether the judge chose the same sample in both orders, for each pair with a choice."""
    return [answer.is_consistent for answer in answers if answer.is_consistent is not None]


def _check_position_bias(answers: Sequence[PairJudgment], principle: str) -> None:
    """Raise ScoringError if the order of the samples decides more than their content.

    A judge that guesses is consistent in half of the pairs. It is rejected if its 95% binomial interval is below that.
    """
    is_consistent = _list_consistency(answers)[:BIAS_TEST_PAIRS]
    if not is_consistent:
        return
    interval = binomtest(sum(is_consistent), len(is_consistent)).proportion_ci()
    if interval.high < 0.5:
        raise ScoringError(
            f"the judge has a position bias (principle {principle}): with the samples swapped, it chose the same "
            f"position in {is_consistent.count(False)} of {len(is_consistent)} pairs; try a larger model, or leave the "
            "principle out"
        )


def _get_ids(pair: Pair) -> tuple[str, str]:
    return pair[0].id, pair[1].id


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
