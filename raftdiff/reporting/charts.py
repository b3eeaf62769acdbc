"""Line charts as SVG."""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass

from raftdiff.core.types import Interval, RoundReport

from .tables import MetricRole, format_guidance, format_number, get_metric_roles

NOT_CHARTED = ("learning_rate", "steps", "skipped_steps")  # training metrics without a chart


@dataclass(frozen=True, kw_only=True)
class Curve:
    """One line of a chart: values over rounds, passes or seconds, with their intervals if there are any."""

    label: str
    at: Sequence[float]
    values: Sequence[float]
    lows: Sequence[float] = ()
    highs: Sequence[float] = ()


@dataclass(frozen=True, kw_only=True)
class ScaledCurve:
    """A curve in the coordinates of its chart, and the outline of its intervals."""

    label: str
    points: list[tuple[float, float]]
    band: list[tuple[float, float]]


@dataclass(frozen=True, kw_only=True)
class Chart:
    """A small line chart in a box of `WIDTH` x `HEIGHT`, ready for the template."""

    title: str
    role: str
    drawings: list[ScaledCurve]
    x_ticks: list[tuple[float, str]]
    y_ticks: list[tuple[float, str]]

    WIDTH = 360
    HEIGHT = 190
    LEFT, RIGHT, TOP, BOTTOM = 46, 350, 12, 164


def draw_chart(
    title: str, role: str, curves: Sequence[Curve], *, quantity: bool = False, x_span: Sequence[float] = ()
) -> Chart:
    """Scale the curves to one chart. Values that are not finite are skipped.

    Args:
        quantity: whether the x-axis shows arbitrary numbers instead of rounds, passes or seconds.
        x_span: values that the x-axis includes besides those of the curves.
    """
    places = [at for curve in curves for at in curve.at] + list(x_span)
    heights = [v for curve in curves for v in (*curve.values, *curve.lows, *curve.highs) if math.isfinite(v)] or [0.0]
    ticks, digits = _choose_ticks(min(heights), max(heights))
    low, high = min(*heights, ticks[0]), max(*heights, ticks[-1])
    first, last = min(places), max(places)

    def x(r: float) -> float:
        share = (r - first) / (last - first) if last > first else 0.5
        return round(Chart.LEFT + 8 + share * (Chart.RIGHT - Chart.LEFT - 16), 1)

    def y(value: float) -> float:
        return round(Chart.BOTTOM - (value - low) / (high - low) * (Chart.BOTTOM - Chart.TOP), 1)

    drawings = []
    for curve in curves:
        points = [(x(r), y(v)) for r, v in zip(curve.at, curve.values, strict=True) if math.isfinite(v)]
        intervals = zip(curve.at, curve.lows, curve.highs, strict=bool(curve.lows))
        ends = [(x(r), y(a), y(b)) for r, a, b in intervals if math.isfinite(a) and math.isfinite(b)]
        band = [(at, a) for at, a, _ in ends] + [(at, b) for at, _, b in reversed(ends)]
        drawings.append(ScaledCurve(label=curve.label, points=points, band=band))
    places, decimals = _choose_ticks(first, last)
    x_ticks = [
        (x(at), format_number(at, decimals) if quantity else _format_position(at))
        for at in places
        if first <= at <= last and (quantity or at == int(at))
    ]
    y_ticks = [(y(tick), format_number(tick, digits)) for tick in ticks]
    return Chart(title=title, role=role, drawings=drawings, x_ticks=x_ticks, y_ticks=y_ticks)


def _format_position(at: float) -> str:
    return "base" if at == 0 else f"{at / 1000:g}k" if at >= 10_000 else f"{at:g}"


def _choose_ticks(low: float, high: float) -> tuple[list[float], int]:
    """Choose about four round numbers that span `low` to `high`, and the number of decimals they need."""
    if high - low <= 1e-9 * max(abs(low), abs(high), 1e-9):
        low, high = low - 0.5, high + 0.5
    rough = (high - low) / 3
    power = 10.0 ** math.floor(math.log10(rough))
    step = power * next(m for m in (1, 2, 5, 10) if m * power >= rough * 0.999)
    first, last = math.floor(low / step + 1e-9), math.ceil(high / step - 1e-9)
    return [i * step for i in range(first, last + 1)], max(0, -math.floor(math.log10(step) + 1e-9))


def build_held_out_curves(
    reports: Sequence[RoundReport], trained: Collection[str]
) -> list[tuple[str, str, Sequence[Curve]]]:
    """The title, the role and the curves of a chart for each metric on the held-out prompts, trained ones first. There
    is a curve for each guidance scale."""
    found: dict[tuple[str, MetricRole], dict[str, dict[float, Interval]]] = {}
    for report in reports:
        for evaluation in report.evaluations:
            label = format_guidance(evaluation.guidance_scale, evaluation.modality)
            for metric in get_metric_roles(evaluation, trained).items():
                found.setdefault(metric, {}).setdefault(label, {})[report.round] = evaluation.metrics[metric[0]]
    return [(name, role, [_curve(label, at) for label, at in of.items()]) for (name, role), of in found.items()]


def _curve(label: str, at: Mapping[float, Interval]) -> Curve:
    return Curve(
        label=label,
        at=[*at],
        values=[interval.mean for interval in at.values()],
        lows=[interval.low for interval in at.values()],
        highs=[interval.high for interval in at.values()],
    )


def draw_charts(reports: Sequence[RoundReport], trained: Collection[str]) -> list[Chart]:
    """Draw everything that the report shows over the rounds: evaluations, rewards and training metrics."""

    def curve(label: str, name: str, values: Callable[[RoundReport], Mapping[str, float]]) -> Curve:
        having = [report for report in reports if name in values(report)]
        return Curve(label=label, at=[r.round for r in having], values=[values(r)[name] for r in having])

    charts = [draw_chart(*chart) for chart in build_held_out_curves(reports, trained)]
    sampled = [
        curve(label, name, lambda report: report.rewards)
        for name, label in (("best_of_group", "best of each prompt"), ("reward", "mean of all"))
    ]
    if any(one.at for one in sampled):
        charts.append(draw_chart("samples generated for training", "", [one for one in sampled if one.at]))
    for name in dict.fromkeys(name for report in reports for name in report.training if name not in NOT_CHARTED):
        charts.append(draw_chart(f"training: {name}", "", [curve(name, name, lambda report: report.training)]))
    return charts


def draw_pruning_charts(reports: Sequence[RoundReport]) -> list[Chart]:
    """Draw the gain that pruning schedules keep against their cost.

    Args:
        reports: the reports of the run.

    Returns:
        A chart for each round that has calibrated.
    """
    charts = []
    for report in reports:
        alternatives = report.schedules[1:]
        if not alternatives:
            continue
        estimates_by_label = {
            "previews": [estimate for estimate in alternatives if not estimate.drafts],
            "drafts": [estimate for estimate in alternatives if estimate.drafts],
            "chosen": [report.schedules[0]],
        }
        curves = []
        for label, estimates in estimates_by_label.items():
            if estimates:
                curve = Curve(
                    label=label,
                    at=[100 * estimate.cost for estimate in estimates],
                    values=[100 * estimate.gain for estimate in estimates],
                    lows=[100 * estimate.low for estimate in estimates],
                    highs=[100 * estimate.high for estimate in estimates],
                )
                curves.append(curve)
        title = f"round {report.round}: % of gain against % of cost"
        charts.append(draw_chart(title, "", curves, quantity=True, x_span=(0, 100)))
    return charts
