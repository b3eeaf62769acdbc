"""A run that resumes has the default prompt check if, and only if, it started with it."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace

from raftdiff.config.schema import PROMPT_CHECK
from raftdiff.core.errors import DataError, WeightsError
from raftdiff.loop.run import Run
from raftdiff.storage.metrics import read_metrics


def keep_prompt_check(run: Run) -> Run:
    """Drop the prompt check if the base model was evaluated without it, because no round could be compared."""
    others = [weighted for weighted in run.held_out_rewards if weighted.reward.name != PROMPT_CHECK]
    if len(others) == len(run.held_out_rewards) or _started_with_check(run) is not False:
        return run
    return replace(run, held_out_rewards=others, lacks_prompt_check=True)


def require_prompt_check(run: Run) -> None:
    """Raise WeightsError if the run started with the prompt check, which cannot be loaded now.

    Call it after the settings and prompts are known to be unchanged, because they decide which model is needed.
    """
    if run.lacks_prompt_check and _started_with_check(run):
        raise WeightsError(
            f"{run.config.folder} was started with the reward {PROMPT_CHECK}, whose model cannot be loaded now: "
            "connect to the Hub, and resume again"
        )


def _started_with_check(run: Run) -> bool | None:
    """Return whether the base model was evaluated with the prompt check, or None if it has no evaluation."""
    reports = []
    with suppress(DataError):  # resuming repairs the file, or reports it
        reports = read_metrics(run.config.paths.metrics)
    return PROMPT_CHECK in reports[0].evaluations[0].per_sample if reports else None
