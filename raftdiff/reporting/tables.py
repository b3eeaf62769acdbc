"""Tables that compare the base model with the aligned model."""

from __future__ import annotations

import csv
import io
import math
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass
from itertools import groupby
from pathlib import Path
from typing import Literal

from raftdiff.core.types import Evaluation, Interval, Modality, RoundReport
from raftdiff.functional.evaluation import HELD_OUT_PAIRS, TRUNCATED
from raftdiff.runtime.terminal import Table, to_literal_text
from raftdiff.storage.files import write_file

MISSING_VALUE = "\N{EN DASH}"
MetricRole = Literal["trained", "judged by", "not trained on", ""]
"""Whether a run optimizes a reward, only chooses its best round by it, or neither. Empty for statistics, which do not
measure quality."""


MAX_ROUND_ROWS = 24


def count_rounds_per_row(num_rounds: int) -> int:
    """Count the rounds that share a row of a table or a line of the log, so that there are at most `MAX_ROUND_ROWS`."""
    return max(1, math.ceil(num_rounds / MAX_ROUND_ROWS))


@dataclass(frozen=True, kw_only=True)
class MetricRow:
    """One metric of the base and the aligned model, as text with matching precision."""

    guidance: str
    metric: str
    role: MetricRole
    base: str
    aligned: str
    gain: str
    interval: str
    interval_values: Interval | None
    verdict: Literal["better", "worse", "unsure"]


def build_metric_rows(
    base: Sequence[Evaluation], aligned: Sequence[Evaluation], trained: Collection[str], penalties: Collection[str] = ()
) -> list[MetricRow]:
    """Format the metrics of the base and the aligned model for a table.

    Args:
        base: the evaluations of the base model, one for each guidance scale.
        aligned: those of the aligned model.
        trained: the names of the rewards that the run trains on.
        penalties: the names of the rewards for which lower is better.

    Returns:
        A row for each guidance scale and metric of `aligned`, trained metrics first.
    """
    base_by_scale = {evaluation.guidance_scale: evaluation for evaluation in base}
    rows = []
    for evaluation in aligned:
        before = base_by_scale.get(evaluation.guidance_scale)
        for name, role in get_metric_roles(evaluation, trained).items():
            after = evaluation.metrics[name]
            gain = evaluation.gains.get(name)
            base_mean = before.metrics[name].mean if before and name in before.metrics else math.nan
            decimals = _choose_decimals(gain or after)
            gain_text, interval = format_interval(gain) if gain else (MISSING_VALUE, MISSING_VALUE)
            rows.append(
                MetricRow(
                    guidance=format_guidance(evaluation.guidance_scale, evaluation.modality),
                    metric=name,
                    role=role,
                    base=format_number(base_mean, decimals),
                    aligned=format_number(after.mean, decimals),
                    gain=gain_text,
                    interval=interval,
                    interval_values=gain if gain and not math.isnan(gain.low) else None,
                    verdict=classify_gain(name, role, gain, penalties),
                )
            )
    return rows


def classify_gain(
    name: str, role: MetricRole, gain: Interval | None, penalties: Collection[str]
) -> Literal["better", "worse", "unsure"]:
    """Decide whether a gain is an improvement, which determines its color in all tables.

    Returns:
        `unsure` for a statistic, and for an interval that includes zero.
    """
    measures_quality = bool(role) or name in ("diversity", TRUNCATED)
    if not measures_quality or gain is None or not gain.excludes_zero:
        return "unsure"
    if name == TRUNCATED or name in penalties:
        return "worse" if gain.mean > 0 else "better"
    return "better" if gain.mean > 0 else "worse"


def group_by_guidance(rows: Sequence[MetricRow]) -> list[tuple[str, list[MetricRow]]]:
    """Split a table into sections.

    Returns:
        The label and the rows of each guidance scale.
    """
    return [(guidance, list(group)) for guidance, group in groupby(rows, lambda row: row.guidance)]


def format_guidance(scale: float, modality: Modality = "image") -> str:
    """Label an evaluation.

    Args:
        scale: its guidance scale; 1 is no guidance.
        modality: what the model generates. Language models have no guidance.

    Returns:
        A label such as `guidance scale 4`.
    """
    if modality == "text":
        return "evaluation prompts"
    return "without guidance" if scale <= 1 else f"guidance scale {scale:g}"


def get_metric_roles(evaluation: Evaluation, trained: Collection[str]) -> dict[str, MetricRole]:
    """Classify the metrics of an evaluation.

    Returns:
        The role of each metric by name, in display order: the combined reward, trained rewards, held-out rewards,
        statistics.
    """
    names = sorted(evaluation.metrics, key=lambda name: (name not in ("reward", HELD_OUT_PAIRS), name))
    roles: dict[str, MetricRole] = {}
    for name in names:
        if name == "reward" or name in trained:
            roles[name] = "judged by" if evaluation.is_offline else "trained"
    for name in names:
        if name == HELD_OUT_PAIRS or name in evaluation.judges:
            roles[name] = "not trained on"
    for name in names:
        roles.setdefault(name, "")
    return roles


def _choose_decimals(interval: Interval) -> int:
    """Return the number of decimals that shows two digits of the uncertainty."""
    half_width = (interval.high - interval.low) / 2
    if not half_width > 0:
        return 3
    return min(max(1 - math.floor(math.log10(half_width)), 0), 4)


def format_number(value: float, decimals: int, *, signed: bool = False) -> str:
    """Format a number with thousands separators and a typographic minus sign.

    Returns:
        The text, or `MISSING_VALUE` if the number is not finite.
    """
    if not math.isfinite(value):
        return MISSING_VALUE
    rounded = round(value, decimals) + 0.0  # adding 0.0 turns -0.0 into 0.0
    sign = "+" if signed else ""
    return f"{rounded:{sign},.{decimals}f}".replace("-", "\N{MINUS SIGN}")


def build_results_table(
    base: Sequence[Evaluation], aligned: Sequence[Evaluation], trained: Collection[str], penalties: Collection[str] = ()
) -> Table:
    """Build the table that is printed at the end of a run.

    Args:
        base: the evaluations of the base model, one for each guidance scale.
        aligned: those of the aligned model.
        trained: the names of the rewards that the run trains on.
        penalties: the names of the rewards for which lower is better.

    Returns:
        A table with each metric's means, gain and 95% confidence interval.
    """
    table = Table(header_style="bold")
    table.add_column("metric")
    table.add_column("", style="dim")
    for title in ("base", "aligned", "gain"):
        table.add_column(title, justify="right")
    table.add_column("95% interval")
    styles = {"better": "green", "worse": "red", "unsure": ""}
    for guidance, rows in group_by_guidance(build_metric_rows(base, aligned, trained, penalties)):
        table.add_row(to_literal_text(guidance, style="italic"))
        for row in rows:
            gain = to_literal_text(row.gain, style=styles[row.verdict])
            table.add_row(row.metric, row.role, row.base, row.aligned, gain, row.interval)
    return table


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
    (120, "s", 1, 10),
    (20 * 60, "min", 60, 1),
    (120 * 60, "min", 60, 5),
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
    if seconds < 1:
        return "under 1 s"
    _, unit, unit_seconds, step = next(row for row in ESTIMATE_ROUNDING if seconds < row[0])
    return f"{round(seconds / unit_seconds / step) * step:g} {unit}"


def format_interval(interval: Interval) -> tuple[str, str]:
    """Format a gain with a precision that matches its uncertainty.

    Returns:
        The signed mean and the bounds, such as `("+2.55", "2.07 to 3.23")`. Unknown bounds are `MISSING_VALUE`.
    """
    decimals = _choose_decimals(interval)
    mean = format_number(interval.mean, decimals, signed=True)
    if math.isnan(interval.low):
        return mean, MISSING_VALUE
    return mean, f"{format_number(interval.low, decimals)} to {format_number(interval.high, decimals)}"


def flatten_metrics(report: RoundReport) -> dict[str, float]:
    """Flatten the metrics of a round for an experiment tracker.

    Returns:
        Scalars by names such as `train/loss` and `held-out/clip`. For all guidance scales but the first, names end in
        `/guidance-<scale>`.
    """
    values = {f"train/{name}": value for name, value in report.training.items()}
    values |= {f"samples/{name}": value for name, value in report.rewards.items()}
    for index, evaluation in enumerate(report.evaluations):
        suffix = f"/guidance-{evaluation.guidance_scale:g}" if index else ""
        values |= {f"held-out/{name}{suffix}": interval.mean for name, interval in evaluation.metrics.items()}
    return values | {f"seconds/{cost.stage}": cost.seconds for cost in report.costs}


def write_csv(path: Path, header: Iterable[str], rows: Iterable[Iterable[object]]) -> None:
    """Write a CSV file atomically.

    Args:
        path: the file.
        header: the column names.
        rows: the cells of each row. None becomes an empty cell.

    Raises:
        StorageError: the file cannot be written.
    """
    text = io.StringIO()
    csv.writer(text).writerows([header, *rows])
    write_file(path, text.getvalue().encode())
