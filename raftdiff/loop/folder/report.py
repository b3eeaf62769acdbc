"""Collect the stored samples that the report of a run shows."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager

from raftdiff.core.errors import truncate
from raftdiff.core.types import RoundReport, Sample
from raftdiff.reporting.report import write_report
from raftdiff.reporting.result import Result
from raftdiff.stages.stored_scores import build_combination, describe_missing_data, load_scores
from raftdiff.storage.reference_matches import MatchStore
from raftdiff.storage.samples import SampleStore


def write_run_report(
    result: Result, store: SampleStore, evaluation_store: SampleStore, *, warn: Callable[[str], None]
) -> None:
    """Write report.html from the stored samples and scores.

    Args:
        result: the result of the run so far.
        store: the store of the run's training samples.
        evaluation_store: the store of its held-out samples, at the first guidance scale.
        warn: called with one line for each round or evaluation whose samples or scores are incomplete.

    Raises:
        StorageError: the report cannot be written.
    """
    base_samples = evaluation_store.list_samples(0)
    aligned_samples = evaluation_store.list_samples(result.exported.round)

    last_report = result.reports[-1]
    sampled_round = last_report.phase.sampled_round
    combination = build_combination(result.config, result.reports, sampled_round=sampled_round)
    groups = load_scores(store, sampled_round, combination)

    problems = [
        describe_missing_data(store, last_report, groups, combination.weights),
        _describe_missing_samples(result.reports[0], base_samples),
        _describe_missing_samples(result.exported, aligned_samples),
    ]
    match_store = MatchStore(result.folder)
    if result.config.references and not match_store.read_matches(result.exported.round):
        warn(f"{match_store.folder} is missing or corrupt, so the report cannot show near copies of the examples")
    for problem in problems:
        if problem:
            warn(f"{problem}; the report shows the others")
    write_report(result, groups, *result.list_samples())


def _describe_missing_samples(report: RoundReport, samples: Sequence[Sample]) -> str | None:
    """Describe in one line how many samples of an evaluation are missing, or return None if none are."""
    columns = report.evaluations[0].per_sample.values()
    num_evaluated = max((len(column) for column in columns), default=len(samples))
    if len(samples) == num_evaluated:
        return None
    return (
        f"evaluation of round {report.round}: the store has only {len(samples)} of {num_evaluated} samples (files are "
        "corrupt or missing)"
    )


@contextmanager
def log_write_errors(description: str, log: Callable[[str], None]) -> Iterator[None]:
    """Log and suppress exceptions, so that a failed report or model card does not fail the run."""
    try:
        yield
    except Exception as error:
        log(f"{description} could not be written: {type(error).__name__}: {truncate(str(error))}")
