"""Line charts and scatter plots as SVG."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace

from raftdiff.core.types import Interval, RoundReport

from .formatting import format_number
from .tables import MetricRole, format_guidance, get_metric_roles

NOT_CHARTED = ("steps", "skipped_steps")  # training metrics without a chart
X_PADDING = 8  # SVG units between the edges of the plot area and the outermost points


@dataclass(frozen=True, kw_only=True)
class Curve:
    """One line of a chart: values over rounds, passes or seconds, with their intervals if there are any."""

    label: str
    xs: Sequence[float]
    """The x-coordinate of each value."""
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
    key: str
    """Identifies a learning curve of a run, such as `held-out/diversity` or `training/loss`. Empty in other charts."""
    drawings: list[ScaledCurve]
    x_ticks: list[tuple[float, str]]
    y_ticks: list[tuple[float, str]]

    WIDTH = 360
    HEIGHT = 190
    # The edges of the plot area.
    LEFT = 46
    RIGHT = 350
    TOP = 12
    BOTTOM = 164


def draw_chart(title: str, role: str, curves: Sequence[Curve], *, key: str = "") -> Chart:
    """Scale curves with at least one point to the coordinates of a chart. Values that are not finite are skipped.

    The ticks of the x-axis are integers, and 0 is labeled "base". `role` is the badge beside the title.
    """
    xs = [x for curve in curves for x in curve.xs]
    ys = [y for curve in curves for y in (*curve.values, *curve.lows, *curve.highs) if math.isfinite(y)] or [0.0]
    x_values, _ = _choose_ticks(min(xs), max(xs))
    y_values, y_decimals = _choose_ticks(min(ys), max(ys))
    x_axis = _Axis(low=min(xs), high=max(xs), start=Chart.LEFT + X_PADDING, end=Chart.RIGHT - X_PADDING)
    y_axis = _Axis(low=min(ys + y_values), high=max(ys + y_values), start=Chart.BOTTOM, end=Chart.TOP)

    x_ticks = [(x_axis.scale(x), _format_count(x)) for x in x_values if x_axis.low <= x <= x_axis.high and x == int(x)]
    y_ticks = [(y_axis.scale(y), format_number(y, y_decimals)) for y in y_values]
    drawings = [_scale_curve(curve, x_axis, y_axis) for curve in curves]
    return Chart(title=title, role=role, key=key, drawings=drawings, x_ticks=x_ticks, y_ticks=y_ticks)


@dataclass(frozen=True, kw_only=True)
class Point:
    """A point of a scatter plot, with an interval in each direction."""

    x: Interval
    y: Interval
    label: str
    style: str
    """Its CSS class."""


@dataclass(frozen=True, kw_only=True)
class Scatter:
    """A scatter plot in a box of `WIDTH` x `HEIGHT`, with its points in these coordinates."""

    x_title: str
    y_title: str
    points: list[Point]
    x_ticks: list[tuple[float, str]]
    y_ticks: list[tuple[float, str]]

    WIDTH = 440
    HEIGHT = 340
    # The edges of the plot area.
    LEFT = 50
    RIGHT = 395  # leaves room for the label of a point
    TOP = 30
    BOTTOM = 300


def draw_scatter(x_title: str, y_title: str, points: Sequence[Point]) -> Scatter:
    """Scale points to the coordinates of one plot. Those without a finite mean are skipped."""
    points = [point for point in points if math.isfinite(point.x.mean) and math.isfinite(point.y.mean)]
    xs, x_ticks = _scale_intervals([point.x for point in points], Scatter.LEFT, Scatter.RIGHT)
    ys, y_ticks = _scale_intervals([point.y for point in points], Scatter.BOTTOM, Scatter.TOP)
    scaled = [replace(point, x=x, y=y) for point, x, y in zip(points, xs, ys, strict=True)]
    return Scatter(x_title=x_title, y_title=y_title, points=scaled, x_ticks=x_ticks, y_ticks=y_ticks)


def _scale_intervals(
    intervals: Sequence[Interval], start: float, end: float
) -> tuple[list[Interval], list[tuple[float, str]]]:
    """Return intervals in the coordinates of an axis, and its ticks. One without bounds shrinks to its mean."""
    intervals = [
        each if math.isfinite(each.low) else replace(each, low=each.mean, high=each.mean) for each in intervals
    ]
    low, high = min(each.low for each in intervals), max(each.high for each in intervals)
    ticks, decimals = _choose_ticks(low, high, num_steps=7)
    axis = _Axis(low=ticks[0], high=ticks[-1], start=start, end=end)
    scaled = [
        replace(each, mean=axis.scale(each.mean), low=axis.scale(each.low), high=axis.scale(each.high))
        for each in intervals
    ]
    return scaled, [(axis.scale(tick), format_number(tick, decimals)) for tick in ticks]


@dataclass(frozen=True, kw_only=True)
class _Axis:
    """A linear map from values between `low` and `high` to SVG coordinates between `start` and `end`."""

    low: float
    high: float
    start: float
    end: float

    def scale(self, value: float) -> float:
        fraction = (value - self.low) / (self.high - self.low) if self.high > self.low else 0.5
        return round(self.start + fraction * (self.end - self.start), 1)


def _scale_curve(curve: Curve, x_axis: _Axis, y_axis: _Axis) -> ScaledCurve:
    points = []
    for x, y in zip(curve.xs, curve.values, strict=True):
        if math.isfinite(y):
            points.append((x_axis.scale(x), y_axis.scale(y)))
    lower_edge = []
    upper_edge = []
    if curve.lows:
        for x, low, high in zip(curve.xs, curve.lows, curve.highs, strict=True):
            if math.isfinite(low) and math.isfinite(high):
                lower_edge.append((x_axis.scale(x), y_axis.scale(low)))
                upper_edge.append((x_axis.scale(x), y_axis.scale(high)))
    band = lower_edge + upper_edge[::-1]
    return ScaledCurve(label=curve.label, points=points, band=band)


def _format_count(count: float) -> str:
    if count == 0:
        return "base"
    if count >= 10_000:
        return f"{count / 1000:g}k"
    return f"{count:g}"


def _choose_ticks(low: float, high: float, num_steps: int = 3) -> tuple[list[float], int]:
    """Choose about `num_steps` + 1 round numbers that span `low` to `high`, and the number of decimals they need."""
    if high - low <= 1e-9 * max(abs(low), abs(high), 1e-9):
        margin = max(0.5, 0.01 * abs(high))  # a fixed one would be lost in the rounding of a huge value
        low -= margin
        high += margin
    min_step = (high - low) / num_steps
    magnitude = 10.0 ** math.floor(math.log10(min_step))
    step = magnitude * next(factor for factor in (1, 2, 5, 10) if factor * magnitude >= min_step * 0.999)
    # The offsets of 1e-9 keep rounding errors from adding a tick or a decimal.
    first = math.floor(low / step + 1e-9)
    last = math.ceil(high / step - 1e-9)
    decimals = max(0, -math.floor(math.log10(step) + 1e-9))
    return [index * step for index in range(first, last + 1)], decimals


def build_held_out_curves(
    reports: Sequence[RoundReport], trained: Collection[str]
) -> list[tuple[str, str, Sequence[Curve]]]:
    """Return the name, the role and a curve for each guidance scale of each evaluation metric, trained ones first."""
    intervals: dict[str, dict[str, dict[int, Interval]]] = defaultdict(lambda: defaultdict(dict))
    roles: dict[str, MetricRole] = {}
    for report in reports:
        for evaluation in report.evaluations:
            label = format_guidance(evaluation.guidance_scale, evaluation.modality)
            roles |= get_metric_roles(evaluation, trained)
            for name, interval in evaluation.metrics.items():
                intervals[name][label][report.round] = interval
    return [
        (name, role, [_build_interval_curve(label, by_round) for label, by_round in intervals[name].items()])
        for name, role in roles.items()
    ]


def _build_interval_curve(label: str, intervals_by_round: Mapping[int, Interval]) -> Curve:
    intervals = intervals_by_round.values()
    return Curve(
        label=label,
        xs=list(intervals_by_round),
        values=[interval.mean for interval in intervals],
        lows=[interval.low for interval in intervals],
        highs=[interval.high for interval in intervals],
    )


def build_round_curves(reports: Sequence[RoundReport], trained: Collection[str]) -> dict[str, Curve]:
    """Collect the means that every round records: `samples/<name>` for a trained reward, and `training/<name>`."""
    means_by_key: dict[str, dict[int, float]] = {}
    for report in reports:
        means = {f"samples/{name}": mean for name, mean in report.rewards.items() if name in trained}
        means |= {f"training/{name}": mean for name, mean in report.training.items() if name not in NOT_CHARTED}
        for key, mean in means.items():
            means_by_key.setdefault(key, {})[report.round] = mean
    return {
        key: Curve(label=key.partition("/")[2], xs=list(by_round), values=list(by_round.values()))
        for key, by_round in means_by_key.items()
    }


def draw_charts(reports: Sequence[RoundReport], trained: Collection[str]) -> list[Chart]:
    """Draw the learning curves of a run: the evaluation metrics, then the means that every round records."""
    charts = []
    for name, role, curves in build_held_out_curves(reports, trained):
        charts.append(draw_chart(name, role, curves, key=f"held-out/{name}"))
    for key, curve in build_round_curves(reports, trained).items():
        charts.append(draw_chart(key.replace("/", ": ", 1), "", [curve], key=key))
    return charts
