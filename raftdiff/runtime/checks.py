"""Numerical checks, whose tolerances may not hold on every device (docs/guarantees.md#tolerances).

A difference that could be rounding is a warning. A larger one is an error, unless `strict_checks` is off. Checks run
deep inside models and losses, so they report to the `CheckLog` that the run has activated, as warnings report to a
filter.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any, Literal, get_args

from raftdiff.core.errors import ConfigError, RaftdiffError

logger = logging.getLogger(__name__)

Outcome = Literal["passed", "warning", "failed"]
MIN_ROUNDING_LIMIT = 0.01  # libraries may compute fp32 in a coarser format without saying so


@dataclass(frozen=True, kw_only=True)
class Check:
    """The result of a numerical check."""

    name: str
    outcome: Outcome
    """`warning` if the check is inconclusive, as when rounding could explain the difference."""
    value: float | None = None
    """The measured figure, usually a relative difference."""
    message: str = ""
    """Unless it has passed: what was measured, with the figure, and what usually causes that."""

    @property
    def warning(self) -> str | None:
        """The line to show if the run continues, or None if the check has passed."""
        if self.outcome == "passed":
            return None
        reason = "is inconclusive" if self.outcome == "warning" else "failed, which strict_checks: false allows"
        return f"The check '{self.name}' {reason}: {self.message}"


class CheckLog:
    """The checks of a run. Of those with the same name, it keeps the first with the worst outcome."""

    def __init__(self) -> None:
        self._checks: dict[str, Check] = {}

    def __iter__(self) -> Iterator[Check]:
        return iter(self._checks.values())

    def add(self, check: Check) -> bool:
        """Add a check, and return whether it is kept."""
        severity = get_args(Outcome).index
        earlier = self._checks.get(check.name)
        is_worse = earlier is None or severity(check.outcome) > severity(earlier.outcome)
        if is_worse:
            self._checks[check.name] = check
        return is_worse

    def extend(self, checks: Iterable[Check]) -> None:
        """Add checks that have been reported before, such as those of a checkpoint."""
        for check in checks:
            self.add(check)

    @contextmanager
    def activate(self, *, strict: bool) -> Iterator[None]:
        """Context manager in which `report_check` adds to this log, and raises only if `strict`."""
        token = _ACTIVE.set((self, strict))
        try:
            yield
        finally:
            _ACTIVE.reset(token)


_ACTIVE: ContextVar[tuple[CheckLog, bool]] = ContextVar("active_check_log")


def report_check(check: Check, error_type: type[RaftdiffError] = ConfigError) -> None:
    """Record a check in the active log, and warn once if it has not passed.

    Raises:
        RaftdiffError: of `error_type`, if the check has failed and the log is strict, or none is active.
    """
    log, strict = _ACTIVE.get((CheckLog(), True))
    if check.outcome == "failed" and strict:
        raise error_type(f"{check.message}. To continue with a warning, set strict_checks: false")
    if log.add(check) and check.warning:
        logger.warning("%s", check.warning)


def grade_difference(name: str, difference: float, *, tolerance: float, limit: float, problem: str) -> Check:
    """Grade a difference that is 0 in exact arithmetic.

    >>> grade_difference("export", 0.03, tolerance=0.01, limit=0.1, problem="outputs differ by 3%").outcome
    'warning'

    Args:
        name: the name of the check.
        difference: the measured difference. NaN is inconclusive.
        tolerance: the largest difference that rounding is known to cause.
        limit: the largest difference that rounding might cause on an untried device.
        problem: what was measured, with the figure, and what usually causes that.
    """
    if difference <= tolerance:
        return Check(name=name, outcome="passed", value=difference)
    if math.isnan(difference):
        return Check(name=name, outcome="warning", message="the model's output is not finite")
    value = difference if math.isfinite(difference) else None
    if difference <= limit:
        return Check(name=name, outcome="warning", value=value, message=f"unless it is rounding, {problem}")
    return Check(name=name, outcome="failed", value=value, message=problem)


def compute_rounding_limit(machine_epsilon: float) -> float:
    """Return the largest relative difference of a model's output that might be rounding: 9% in bf16, 3% in fp16."""
    return max(math.sqrt(machine_epsilon), MIN_ROUNDING_LIMIT)


def read_checks(meta: Mapping[str, Any]) -> tuple[Check, ...]:
    """Return the checks that the `meta` of a checkpoint records, if any."""
    return tuple(Check(**values) for values in meta.get("checks", ()))
