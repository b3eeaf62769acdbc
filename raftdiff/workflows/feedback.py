"""Label pairs of a run's samples with an AI judge, separately for each principle (MORLAIF, arXiv 2406.07295).

`feedback_store.py` stores the labels, and `preference_models.py` trains on them.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import combinations
from pathlib import Path

import numpy as np
from scipy.stats import binomtest

from raftdiff.assembly.devices import get_default_device
from raftdiff.core.errors import ConfigError, DataError, ScoringError
from raftdiff.core.layout import RunPaths
from raftdiff.core.types import Json, Sample
from raftdiff.functional.seeds import derive_sample_seed
from raftdiff.principles import Principle, load_principles
from raftdiff.reward_models.judges.judge import Judge, PairJudgment, Usage, build_judge
from raftdiff.runtime.devices.torch_state import default_torch_state
from raftdiff.runtime.network.hub_kernels import block_hub_kernels
from raftdiff.storage.file_errors import check_writable
from raftdiff.storage.lock import RunLock
from raftdiff.storage.sample_shards import read_tensors
from raftdiff.storage.samples import SampleStore
from raftdiff.verdict.diversity import group_by_prompt

from .feedback_store import FeedbackStore, Pair
from .progress import ProgressCallback
from .runs import RunLike, resolve_run_folder

logger = logging.getLogger(__name__)

MAX_MISSING_FRACTION = 0.25  # of the pairs may have no valid answer
PAIRS_PER_SHARD = 32
BIAS_TEST_PAIRS = 32  # the first pairs of a principle, on which the judge is tested for position bias
NO_ANSWER = PairJudgment(forward=math.nan, backward=math.nan)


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
    pairs = choose_pairs(SampleStore(run_folder), per_prompt=pairs_per_prompt, rounds=rounds, seed=seed)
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


def choose_pairs(
    store: SampleStore, *, per_prompt: int, rounds: Sequence[int] | None = None, seed: int = 0
) -> list[Pair]:
    """Choose random pairs of valid samples with the same prompt and round. A larger `per_prompt` gives a superset.

    Raises:
        DataError: no prompt has two samples.
    """
    chosen: list[Pair] = []
    for round in store.rounds() if rounds is None else rounds:
        valid = [sample for sample in store.list_samples(round) if sample.invalid_reason is None]
        for prompt_id, samples in group_by_prompt(valid).items():
            pairs = list(combinations(samples, 2))
            rng = np.random.default_rng(derive_sample_seed(seed, round, prompt_id, 0))
            chosen.extend(pairs[index] for index in rng.permutation(len(pairs))[:per_prompt])
    if not chosen:
        raise DataError(f"{store.paths.samples} has no prompt with two samples; `raftdiff train` generates them")
    return chosen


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
