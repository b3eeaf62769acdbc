"""A run that resumes has the default prompt check only if all its evaluations have had it."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace

from raftdiff.config.schema import PROMPT_CHECK
from raftdiff.core.errors import DataError, WeightsError
from raftdiff.loop.run import Run
from raftdiff.storage.metrics import read_metrics


def keep_prompt_check(run: Run) -> Run:
    """Drop the prompt check if an evaluation lacks it, because the rounds could not be compared."""
    others = [weighted for weighted in run.held_out_rewards if weighted.reward.name != PROMPT_CHECK]
    if len(others) == len(run.held_out_rewards) or _has_had_check(run) is not False:
        return run
    return replace(run, held_out_rewards=others, lacks_prompt_check=True)


def require_prompt_check(run: Run) -> None:
    """Raise WeightsError if the run started with the prompt check, which cannot be loaded now.

    Without `evaluation.verify_rewards`, the run continues, and its verdict says that the prompts were not checked.
    Call it after the settings and prompts are known to be unchanged, because they decide which model is needed.
    """
    if run.lacks_prompt_check and run.config.evaluation.verify_rewards and _has_had_check(run):
        raise WeightsError(
            f"{run.config.folder} was started with the reward {PROMPT_CHECK}, whose model cannot be loaded now: "
            "connect to the Hub and resume again, or to continue without the check, set "
            "`evaluation.verify_rewards: false`"
        )


def _has_had_check(run: Run) -> bool | None:
    """Return whether every evaluation has had the prompt check, or None if there is no evaluation."""
    reports = []
    with suppress(DataError):  # resuming repairs the file, or reports it
        reports = read_metrics(run.config.paths.metrics)
    evaluations = [report.evaluations[0] for report in reports if report.evaluations]
    # A check that can read none of the prompts has a meaning, but no scores.
    return all(PROMPT_CHECK in (*each.per_sample, *each.meanings) for each in evaluations) if evaluations else None
