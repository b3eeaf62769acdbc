"""Format numbers, intervals, sizes and durations."""

from __future__ import annotations

import math
from collections.abc import Iterable

from raftdiff.core.types import Evaluation, Interval

MISSING_VALUE = "\N{EN DASH}"


def choose_decimals(interval: Interval) -> int:
    """Return the number of decimals that shows two digits of the uncertainty."""
    half_width = (interval.high - interval.low) / 2
    if not half_width > 0:
        return 3
    return min(max(1 - math.floor(math.log10(half_width)), 0), 4)


def format_number(value: float, decimals: int, *, signed: bool = False) -> str:
    """Format a number with thousands separators and a typographic minus, or as `MISSING_VALUE` if not finite."""
    if not math.isfinite(value):
        return MISSING_VALUE
    rounded = round(value, decimals) + 0.0  # adding 0.0 turns -0.0 into 0.0
    sign = "+" if signed else ""
    return f"{rounded:{sign},.{decimals}f}".replace("-", "\N{MINUS SIGN}")


def format_bytes(count: float) -> str:
    """Format a number of bytes as `43 MB` or `1.2 GB`."""
    return f"{count / 1e9:.1f} GB" if count >= 1e9 else f"{count / 1e6:.0f} MB"


def format_duration(seconds: float | None) -> str:
    """Format a duration with its two largest units: `42 s`, `3 min 20 s`, `5 h 10 min`, `2 d 3 h`."""
    if seconds is None or math.isnan(seconds):
        return "?"
    if seconds < 10:
        return f"{seconds:.1f} s"
    minutes, seconds = divmod(round(seconds), 60)
    hours, minutes = divmod(minutes, 60)
    days, hours = divmod(hours, 24)
    if days:
        return f"{days} d {hours} h"
    if hours:
        return f"{hours} h {minutes} min"
    if minutes:
        return f"{minutes} min {seconds} s"
    return f"{seconds} s"


# Below each limit in seconds: the unit, its length in seconds, and the step to round to.
ESTIMATE_ROUNDING: list[tuple[float, str, int, float]] = [
    (20, "s", 1, 1),
    (115, "s", 1, 10),
    (20 * 60, "min", 60, 1),
    (177.5 * 60, "min", 60, 5),
    (10 * 3600, "h", 3600, 0.5),
    (48 * 3600, "h", 3600, 1),
    (math.inf, "days", 86400, 0.5),
]


def format_estimate(seconds: float) -> str:
    """Format an estimated duration with coarse rounding: `40 s`, `45 min`, `3.5 h`, `2.5 days`.

    >>> format_estimate(43 * 60 + 29), format_estimate(3 * 3600 + 43 * 60)
    ('45 min', '3.5 h')
    """
    if math.isnan(seconds):
        return "?"
    seconds = max(seconds, 1)
    _, unit, unit_seconds, step = next(row for row in ESTIMATE_ROUNDING if seconds < row[0])
    return f"{round(seconds / unit_seconds / step) * step:g} {unit}"


def format_estimate_range(min_seconds: float, max_seconds: float) -> str:
    """Format the bounds of an estimated duration.

    >>> format_estimate_range(120, 240), format_estimate_range(40, 240), format_estimate_range(230, 240)
    ('2 to 4 min', '40 s to 4 min', '4 min')
    """
    shortest, longest = format_estimate(min_seconds), format_estimate(max_seconds)
    if shortest == longest:
        return longest
    unit = longest.split()[-1]
    return f"{shortest.removesuffix(f' {unit}')} to {longest}"


def format_interval(interval: Interval) -> tuple[str, str]:
    """Format a gain with a precision that matches its uncertainty.

    Returns:
        The signed mean and the bounds, such as `("+2.55", "2.07 to 3.23")`. Unknown bounds are `MISSING_VALUE`.
    """
    decimals = choose_decimals(interval)
    mean = format_number(interval.mean, decimals, signed=True)
    if math.isnan(interval.low):
        return mean, MISSING_VALUE
    return mean, f"{format_number(interval.low, decimals)} to {format_number(interval.high, decimals)}"


def format_gains(evaluation: Evaluation, names: Iterable[str]) -> list[str]:
    """Format the gain in each of these metrics that has one, as in `clip +2.55 (2.07 to 3.23)`."""
    gains = {name: format_interval(evaluation.gains[name]) for name in names if name in evaluation.gains}
    return [f"{name} {mean} ({bounds})" for name, (mean, bounds) in gains.items()]
