"""`raftdiff feedback`: a judge compares pairs of a run's samples by principles (MORLAIF, arXiv:2406.07295).

`models.py` trains a preference model on the labels of each principle, and measures how much each counts in overall
preferences.

    RUN/feedback/NAME/metadata.json            the judge, its options, and the principles
    RUN/feedback/NAME/<principle>-00000.parquet, and usage.jsonl if the judge counts its tokens
    RUN/preference/<principle>/             a preference model, for the reward `preference`
    RUN/preference/weights.yaml
"""

from __future__ import annotations

import json
import logging
import math
import time
from argparse import Namespace
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass
from datetime import datetime
from itertools import combinations
from pathlib import Path

import numpy as np
import pyarrow as pa
from pydantic import BaseModel
from scipy.stats import binomtest

from raftdiff.assembly.devices import get_default_device
from raftdiff.config.overrides import read_run_config
from raftdiff.config.schema import check_folder_name
from raftdiff.config.yaml_io import parse_yaml
from raftdiff.core.errors import ConfigError, DataError, ScoringError
from raftdiff.core.types import Json, Sample
from raftdiff.functional.diversity import group_by_prompt
from raftdiff.functional.preferences import Preference
from raftdiff.functional.seeds import derive_sample_seed
from raftdiff.principles import Principle, load_principles
from raftdiff.reward_models.judges.judge import Judge, PairJudgment, build_judge
from raftdiff.runtime.endpoint import strip_credentials
from raftdiff.runtime.terminal import Console, Table
from raftdiff.storage.files import check_writable, read_file, write_file
from raftdiff.storage.lock import RunLock
from raftdiff.storage.sample_shards import read_tensors
from raftdiff.storage.samples import SampleStore, read_shards, write_table

logger = logging.getLogger(__name__)
LABELS = pa.schema(
    {
        "sample_a": pa.string(),
        "sample_b": pa.string(),
        "preference": pa.float64(),  # 1: a is better, 0: b is, 0.5: a tie, null: no valid answer
        "margin": pa.float64(),  # nats; 0 if the judge gives no probabilities
        "forward": pa.float64(),  # log-odds that a is better, with a shown first
        "backward": pa.float64(),  # the same, with b shown first
    }
)
MAX_MISSING = 0.25
PART = 32  # pairs
UNKNOWN = PairJudgment(forward=math.nan, backward=math.nan)
Pair = tuple[Sample, Sample]
Progress = Callable[[str, int, int], None]
"""Called again and again with the principle, the number of pairs done, from 0, and the number of all pairs."""


def run(args: Namespace, console: Console) -> None:
    if args.pairs_per_prompt < 1:
        raise ConfigError(f"--pairs-per-prompt is {args.pairs_per_prompt}; it must be 1 or more")
    read_run_config(args.folder)  # refuses a folder that is not a run
    principles = load_principles(args.principles)
    judge_options = read_judge_options(args.option)
    judge = build_judge(args.judge, judge_options, device=get_default_device())
    with console.status("asking the judge") as status:
        tallies = label_run(
            args.folder,
            judge,
            principles,
            made_of=(args.judge, judge_options),
            name=args.name,
            per_prompt=args.pairs_per_prompt,
            rounds=args.rounds,
            seed=args.seed,
            progress=_progress(status.update),
        )
    console.print(build_label_counts_table(tallies))
    if usage := judge.usage:
        console.print(", ".join(f"{name} {value:g}" for name, value in asdict(usage).items()))
    console.print(f"labels  {args.folder / 'feedback' / args.name}")


def _progress(tell: Callable[[str], None]) -> Callable[[str, int, int], None]:
    """Tell how many pairs of a principle are done, and how long one takes."""
    began = 0.0

    def show(name: str, done: int, total: int) -> None:
        nonlocal began
        if not done:
            began = time.monotonic()
        pace = f", {(time.monotonic() - began) / done:.1f} s a pair" if done else ""
        tell(f"{name}: {done} of {total} pairs{pace}")

    return show


def read_judge_options(entries: Sequence[str]) -> dict:
    """Parse the options of a judge from entries such as `model=NAME`."""
    pairs = [entry.partition("=") for entry in entries]
    for entry, (name, equals, _) in zip(entries, pairs, strict=True):
        if not name or not equals:
            raise ConfigError(f"--option {entry!r}: write NAME=VALUE for an option of the judge")
    return {name: parse_yaml(value, where=f"--option {name}") for name, _, value in pairs}


class FeedbackMetadata(BaseModel):
    """Who made labels: the registered name of the judge, its options, and the principles."""

    judge: str
    options: dict[str, Json]
    principles: list[Principle]


@dataclass(frozen=True, kw_only=True)
class LabelCounts:
    """Counts of the labels of one principle.

    LabelCounts(principle="color", pairs=128, decided=80, ties=46, missing=2, consistency=0.9)
    """

    principle: str
    pairs: int
    decided: int
    ties: int
    missing: int
    consistency: float | None
    """How often the choice stays the same when the order is swapped, 0 to 1. None if no pair has a choice."""


def build_label_counts_table(tallies: Sequence[LabelCounts]) -> Table:
    table = Table("principle", "pairs", "decided", "ties", "no answer", "consistent (guess: 50%)")
    for tally in tallies:
        counts = map(str, (tally.pairs, tally.decided, tally.ties, tally.missing))
        table.add_row(tally.principle, *counts, "" if tally.consistency is None else f"{tally.consistency:.0%}")
    return table


class FeedbackStore:
    """A judge's labels on pairs of a run's samples, in RUN/feedback/NAME.

    Raises:
        ConfigError: NAME is not a folder name.
    """

    def __init__(self, run_folder: Path, name: str = "labels") -> None:
        check_folder_name("--name", name)
        self.folder = run_folder / "feedback" / name
        self.store = SampleStore(run_folder)

    @property
    def about(self) -> FeedbackMetadata:
        """Who made the labels.

        Raises:
            DataError: there are no labels, or metadata.json is damaged.
        """
        file = self.folder / "metadata.json"
        if not file.exists():
            run, name = self.folder.parents[1], self.folder.name
            raise DataError(f"{self.folder} has no labels; `raftdiff feedback {run} --name {name} ...` makes them")
        try:
            return FeedbackMetadata.model_validate_json(read_file(file))
        except (OSError, ValueError):
            raise DataError(
                f"{file} is damaged, and no other file says who made these labels; label again with another --name"
            ) from None

    def begin(self, judge: str, options: Mapping[str, Json], principles: Sequence[Principle]) -> None:
        """Store who makes the labels.

        Raises:
            ConfigError: the existing labels were made by a different judge, or with a different wording.
        """
        shown = {name: strip_credentials(value) if name == "base_url" else value for name, value in options.items()}
        now = FeedbackMetadata(judge=judge, options=json.loads(json.dumps(shown)), principles=[])
        about = self.about if (self.folder / "metadata.json").exists() else now
        known = {principle.name: principle for principle in about.principles}
        for what, old, new in (
            ("judge", about.judge, now.judge),
            ("options", about.options, now.options),
            *((p.name, known.setdefault(p.name, p), p) for p in principles),
        ):
            if old != new:
                raise ConfigError(
                    f"the labels in {self.folder} were made with a different {what} ({old}, now {new}); choose another "
                    "--name"
                )
        now.principles = [*known.values()]
        write_file(self.folder / "metadata.json", now.model_dump_json(indent=2).encode())

    def pairs(self, *, per_prompt: int, rounds: Sequence[int] | None = None, seed: int = 0) -> list[Pair]:
        """Choose up to `per_prompt` pairs of samples for each prompt of each round (of all rounds, if None).

        The same seed gives the same pairs; a larger `per_prompt` adds to them.

        Raises:
            DataError: no prompt has two samples.
        """
        chosen: list[Pair] = []
        for round in self.store.rounds() if rounds is None else rounds:
            for prompt, samples in group_by_prompt(self._samples(round)).items():
                pairs = list(combinations(samples, 2))
                order = np.random.default_rng(derive_sample_seed(seed, round, prompt, 0)).permutation(len(pairs))
                chosen += [pairs[i] for i in order[:per_prompt]]
        if not chosen:
            raise DataError(
                f"{self.store.samples_folder} has no prompt with two samples; `raftdiff train` generates them"
            )
        return chosen

    def label(
        self, judge: Judge, principle: Principle, pairs: Sequence[Pair], *, progress: Progress | None = None
    ) -> LabelCounts:
        """Ask the judge about the pairs that have no valid label yet, and store its answers part by part.

        Raises:
            ConfigError, ScoringError: the judge cannot be asked, chooses by place, or more than the share MAX_MISSING
                of its answers are invalid. Labels stored until then stay.
        """
        known = self.labels(principle.name)
        answers = [*known.values()]
        _check_choices(answers, principle.name)  # of a judge that was stopped before
        asked = [pair for pair in pairs if known.get(_key(pair), UNKNOWN).preference is None]
        first_part, missing = self._next_part(principle.name), 0
        for i, start in enumerate(range(0, len(asked), PART)):
            part, found = asked[start : start + PART], list[PairJudgment]()
            while len(found) < len(part):
                if progress is not None:
                    progress(principle.name, start + len(found), len(asked))
                batch = part[len(found) : len(found) + judge.pairs_per_call]
                found += judge.compare([(a, b) for a, b in map(read_tensors, batch)], principle)
            rows = [_row(pair, answer) for pair, answer in zip(part, found, strict=True)]
            path = self.folder / f"{principle.name}-{first_part + i:05d}.parquet"
            write_table(path, pa.Table.from_pylist(rows, schema=LABELS))
            missing += sum(answer.preference is None for answer in found)
            done = start + len(part)
            if missing > MAX_MISSING * done:
                raise ScoringError(
                    f"the judge gave no valid answer for {missing} of {done} pairs (principle {principle.name}), and "
                    f"at most {MAX_MISSING:.0%} may be missing: try another model or other options"
                )
            answers += found
            _check_choices(answers, principle.name)
        known = self.labels(principle.name)
        return _tally(principle.name, [known.get(_key(pair), UNKNOWN) for pair in pairs])

    def note(self, judge: Judge) -> None:
        """Add a line to usage.jsonl with the tokens and cost of the judge, if it counts them."""
        usage = judge.usage
        if usage is not None:
            path = self.folder / "usage.jsonl"
            before = path.read_bytes() if path.exists() else b""
            line = {"at": datetime.now().astimezone().isoformat(timespec="seconds")} | asdict(usage)
            write_file(path, before + json.dumps(line).encode() + b"\n")

    def preferences(self, principle: str) -> list[Preference]:
        """Return the labeled pairs in which one sample is preferred, without ties."""
        samples = {sample.id: sample for round in self.store.rounds() for sample in self._samples(round)}
        preferences, lost = [], 0
        for ids, answer in self.labels(principle).items():
            if answer.preference in (0.0, 1.0):
                winner, loser = map(samples.get, ids if answer.preference else reversed(ids))
                if winner and loser:
                    preferences.append(Preference(winner=winner, loser=loser, margin=answer.margin))
                else:
                    lost += 1
        if lost:
            total, folder = lost + len(preferences), self.store.samples_folder
            logger.warning("%d of %d preferences are lost: their samples in %s are missing", lost, total, folder)
        return preferences

    def labels(self, principle: str) -> dict[tuple[str, str], PairJudgment]:
        """Return the last valid answer for each pair, or an invalid one if there is no other. Keys are sample ids."""
        labels: dict[tuple[str, str], PairJudgment] = {}
        for name, table in read_shards(self.folder, f"{principle}-*.parquet"):
            for row in table.to_pylist() if name == principle else ():
                key = row["sample_a"], row["sample_b"]
                answer = PairJudgment(forward=row["forward"], backward=row["backward"])
                if answer.preference is not None or key not in labels:
                    labels[key] = answer
        return labels

    def _samples(self, round: int) -> list[Sample]:
        """List a round's samples, except flawed ones."""
        return [sample for sample in self.store.list_samples(round) if sample.invalid_reason is None]

    def _next_part(self, principle: str) -> int:
        """Return the first free number for a file of labels. Damaged files keep their numbers."""
        stems = [path.stem.rpartition("-") for path in self.folder.glob(f"{principle}-*.parquet")]
        taken = [int(number) for name, _, number in stems if name == principle and number.isdecimal()]
        return 1 + max(taken, default=-1)


def _row(pair: Pair, answer: PairJudgment) -> dict[str, str | float | None]:
    """A row of `LABELS`."""
    a, b = _key(pair)
    margin = None if answer.preference is None else answer.margin
    return {"sample_a": a, "sample_b": b, "preference": answer.preference, "margin": margin} | asdict(answer)


def _tally(principle: str, answers: Sequence[PairJudgment]) -> LabelCounts:
    preferences = [answer.preference for answer in answers]
    ties, missing, kept = preferences.count(0.5), preferences.count(None), _kept(answers)
    return LabelCounts(
        principle=principle,
        pairs=len(answers),
        decided=len(answers) - ties - missing,
        ties=ties,
        missing=missing,
        consistency=sum(kept) / len(kept) if kept else None,
    )


def _kept(answers: Sequence[PairJudgment]) -> list[bool]:
    """Whether the judge's choice stayed the same when the order was swapped, for each pair with a choice."""
    return [kept for answer in answers if (kept := answer.is_consistent) is not None]


def _check_choices(answers: Sequence[PairJudgment], principle: str) -> None:
    """Raise ScoringError if a judge chose by place in the first pairs.

    If each answer is a guess, half of the choices stay the same. With fewer, by the 95% interval of the binomial
    distribution, the place counts more than the samples.
    """
    first = _kept(answers)[:PART]
    if first and binomtest(sum(first), len(first)).proportion_ci().high < 0.5:
        raise ScoringError(
            f"the judge chooses by place and not by content (principle {principle}): after a swap it named the same "
            f"place again in {first.count(False)} of {len(first)} pairs; try a larger model, or leave the principle out"
        )


def _key(pair: Pair) -> tuple[str, str]:
    return pair[0].id, pair[1].id


def label_run(
    run_folder: Path,
    judge: Judge,
    principles: Sequence[Principle],
    *,
    made_of: tuple[str, Mapping[str, Json]],
    name: str = "labels",
    per_prompt: int = 4,
    rounds: Sequence[int] | None = None,
    seed: int = 0,
    progress: Progress | None = None,
) -> list[LabelCounts]:
    """Label pairs of a run's samples by each principle. Pairs with a label are not asked about again.

    Args:
        made_of: the registered name of the judge, and its options. They are stored with the labels.

    Raises:
        ConfigError, DataError, ScoringError: as `FeedbackStore.begin`, `pairs` and `label`.
        RunLockedError: another process is writing these labels.
        StorageError: the folder of labels is a link, or cannot be written.
    """
    feedback = FeedbackStore(run_folder, name)
    pairs = feedback.pairs(per_prompt=per_prompt, rounds=rounds, seed=seed)
    _check_modality(pairs[0][0], principles)
    check_writable(run_folder, folders=("feedback",))
    with RunLock(feedback.folder):
        feedback.begin(*made_of, principles)
        try:
            return [feedback.label(judge, principle, pairs, progress=progress) for principle in principles]
        finally:
            feedback.note(judge)


def _check_modality(sample: Sample, principles: Sequence[Principle]) -> None:
    made, other = ("text", "images") if sample.image is None else ("images", "text")
    modality = "text" if sample.image is None else "image"
    if wrong := [principle.name for principle in principles if principle.modality != modality]:
        raise ConfigError(
            f"this run generated {made}, but these principles are for {other}: {', '.join(wrong)}; choose other "
            "--principles"
        )
