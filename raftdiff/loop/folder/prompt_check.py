"""A run that resumes has the default prompt check if, and only if, it started with it."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace

from raftdiff.config.schema import PROMPT_CHECK
from raftdiff.core.errors import DataError, WeightsError
from raftdiff.loop.run import Run
from raftdiff.storage.metrics import read_metrics


def keep_prompt_check(run: Run) -> Run:
    """Drop the prompt check if the base model was evaluated without it, because no round could be compared.

    Raises:
        WeightsError: the run started with the check, which cannot be loaded now.
    """
    reports = []
    with suppress(DataError):  # resuming repairs the file, or reports it
        reports = read_metrics(run.config.paths.metrics)
    if not reports:
        return run
    had_check = PROMPT_CHECK in reports[0].evaluations[0].per_sample
    if had_check and run.lacks_prompt_check:
        raise WeightsError(
            f"{run.config.folder} was started with the reward {PROMPT_CHECK}, whose model cannot be loaded now: "
            "connect to the Hub, and resume again"
        )
    others = [weighted for weighted in run.held_out_rewards if weighted.reward.name != PROMPT_CHECK]
    if had_check or len(others) == len(run.held_out_rewards):
        return run
    return replace(run, held_out_rewards=others, lacks_prompt_check=True)
