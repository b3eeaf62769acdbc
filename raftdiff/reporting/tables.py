"""Tables that compare the base model with the aligned model."""

from __future__ import annotations

import math
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from itertools import groupby
from typing import Literal, NamedTuple

from raftdiff.core.types import Evaluation, Interval, Modality, RoundReport
from raftdiff.runtime.processes.terminal import Table, to_literal_text
from raftdiff.verdict.evaluation import HELD_OUT_PAIRS, PREDICTION_NORM, TRUNCATED

from .formatting import MISSING_VALUE, choose_decimals, format_interval, format_number

MetricRole = Literal["trained", "judged by", "not trained on", ""]
"""Whether a run optimizes a reward, only chooses its best round by it, or neither. Empty for statistics, which do not
measure quality."""


MAX_ROUND_ROWS = 24
CHANGE_STYLES = {"better": "green", "worse": "red", "unsure": ""}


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
    """Format a row for each guidance scale and metric, trained ones first. For `penalties`, lower is better."""
    base_by_scale = {evaluation.guidance_scale: evaluation for evaluation in base}
    rows = []
    for evaluation in aligned:
        before = base_by_scale.get(evaluation.guidance_scale)
        for name, role in get_metric_roles(evaluation, trained).items():
            after = evaluation.metrics[name]
            gain = evaluation.gains.get(name)
            base_mean = before.metrics[name].mean if before and name in before.metrics else math.nan
            decimals = choose_decimals(gain or after)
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
    """Decide the color of a gain in all tables. It is `unsure` for a statistic, and if its interval includes zero."""
    measures_quality = bool(role) or name in ("diversity", TRUNCATED)
    if not measures_quality or gain is None or not gain.excludes_zero:
        return "unsure"
    if name == TRUNCATED or name in penalties:
        return "worse" if gain.mean > 0 else "better"
    return "better" if gain.mean > 0 else "worse"


def group_by_guidance(rows: Sequence[MetricRow]) -> list[tuple[str, list[MetricRow]]]:
    """Split a table into the label and the rows of each guidance scale."""
    return [(guidance, list(group)) for guidance, group in groupby(rows, lambda row: row.guidance)]


class ReportTables(NamedTuple):
    """The rows of a report: those at its top, and those that stand further down."""

    main: list[MetricRow]
    """The rewards and the diversity, at the first guidance scale."""
    details: list[MetricRow]
    """The other statistics, and all other guidance scales."""


def split_tables(rows: Sequence[MetricRow]) -> ReportTables:
    """Split rows into those that tell whether a model is better, and the rest."""
    main = [row for row in rows if row.guidance == rows[0].guidance and (row.role or row.metric == "diversity")]
    return ReportTables(main, [row for row in rows if row not in main])


def format_guidance(scale: float, modality: Modality = "image") -> str:
    """Label an evaluation, as in `guidance scale 4`. Language models have no guidance."""
    if modality == "text":
        return "evaluation prompts"
    return "without guidance" if scale <= 1 else f"guidance scale {scale:g}"


def get_metric_roles(evaluation: Evaluation, trained: Collection[str]) -> dict[str, MetricRole]:
    """Return the role of each metric in display order: the combined reward, trained and held-out ones, statistics."""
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


def build_results_table(
    base: Sequence[Evaluation], aligned: Sequence[Evaluation], trained: Collection[str], penalties: Collection[str] = ()
) -> Table:
    """Build the table that is printed at the end of a run. The prediction norm is left to the report."""
    table = Table(header_style="bold")
    table.add_column("metric")
    table.add_column("", style="dim")
    for title in ("base", "aligned", "gain"):
        table.add_column(title, justify="right")
    table.add_column("95% interval")
    rows = [row for row in build_metric_rows(base, aligned, trained, penalties) if row.metric != PREDICTION_NORM]
    for guidance, section in group_by_guidance(rows):
        if len(aligned) > 1:
            table.add_row(to_literal_text(guidance, style="italic"))
        for row in section:
            gain = to_literal_text(row.gain, style=CHANGE_STYLES[row.verdict])
            table.add_row(row.metric, row.role, row.base, row.aligned, gain, row.interval)
    return table


def flatten_metrics(report: RoundReport) -> dict[str, float]:
    """Flatten the metrics of a round for an experiment tracker or a data frame.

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
