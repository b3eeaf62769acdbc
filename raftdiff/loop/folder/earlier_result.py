"""An extended run keeps its recommended LoRA, unless the new one is as good (docs/verdicts.md#extending-a-run)."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import NamedTuple

from raftdiff.config.schema import RunConfig
from raftdiff.core.types import RoundReport
from raftdiff.loop.run import Run
from raftdiff.runtime.processes.distributed import broadcast
from raftdiff.stages.context import Context
from raftdiff.storage.blind_votes import read_blind_test
from raftdiff.storage.metrics import write_final_evaluation
from raftdiff.storage.run_status import read_export_meta
from raftdiff.verdict.strength import describe_harm
from raftdiff.verdict.verdict import collect_evidence, compute_run_verdict


class Ending(NamedTuple):
    """The result with which a run has ended, or would end, after some rounds."""

    last_round: int
    exported_round: int
    grade: int
    """2 if the LoRA is recommended, 1 if that is in spite of some harm, and otherwise 0."""


def _judge_ending(config: RunConfig, reports: Sequence[RoundReport]) -> Ending:
    verdict = compute_run_verdict(config, reports, read_blind_test(config.paths))
    grade = 0
    if verdict.kind == "healthy":
        grade = 1 if describe_harm(config, collect_evidence(config, reports)) else 2
    return Ending(reports[-1].round, verdict.round, grade)


def find_recommended_ending(config: RunConfig, reports: Sequence[RoundReport]) -> Ending | None:
    """Return the earlier ending whose LoRA is in the run folder, if that one was recommended."""
    meta = read_export_meta(config.folder)
    if meta.get("provisional") or not 0 < meta.get("rounds", 0) < len(reports):
        return None
    last_round = reports[meta["rounds"]].kept_ending or meta["rounds"]
    if last_round == reports[-1].round:
        return None
    ending = _judge_ending(config, reports[: last_round + 1])
    return ending if ending.grade and ending.exported_round == meta["round"] else None


def keep_recommended_result(
    run: Run, context: Context, reports: Sequence[RoundReport], *, has_failed: bool
) -> list[RoundReport]:
    """Record in the last report whether an earlier result stays. All processes must call this.

    A run that `has_failed` lacks the final evaluation that could recommend its new LoRA.
    """
    *earlier_reports, last = reports
    kept_ending = 0
    if context.is_main:
        earlier = find_recommended_ending(run.config, reports)
        if earlier and earlier.exported_round in run.checkpoints.list_rounds():
            latest = _judge_ending(run.config, [*earlier_reports, replace(last, kept_ending=0)])
            if has_failed or latest.grade < earlier.grade:
                kept_ending = earlier.last_round
        if kept_ending != last.kept_ending:
            context.check_lock()
            write_final_evaluation(context.paths, replace(last, kept_ending=kept_ending))
    return [*earlier_reports, replace(last, kept_ending=broadcast(context.accelerator, kept_ending))]
