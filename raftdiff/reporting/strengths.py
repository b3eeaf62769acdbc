"""The evaluations of a LoRA at several strengths: a table, a plot, a grid of images and a recommended value."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from raftdiff.config.schema import RunConfig
from raftdiff.core.types import FinalPart, PairedEvaluation, Sample
from raftdiff.runtime.processes.terminal import Table, to_literal_text
from raftdiff.storage.files import write_file
from raftdiff.verdict.history import History
from raftdiff.verdict.strength import describe_harm
from raftdiff.verdict.verdict import Verdict
from raftdiff.verdict.wording import join_names, list_losses

from .charts import Chart, Curve, draw_chart
from .images import SampleView, pair_samples, view_sample
from .pages import render_page
from .tables import CHANGE_STYLES, MetricRow, build_metric_rows, split_tables

NUM_GRID_COLUMNS = 6  # prompts, or seeds of the only one


@dataclass(frozen=True, kw_only=True)
class StrengthResult:
    """The evaluation of a LoRA at one strength."""

    final: Mapping[FinalPart, PairedEvaluation]
    """The evaluations of both models: `held-out`, and `full-size` and `other-prompts` if it has them."""
    verdict: Verdict

    @property
    def pair(self) -> PairedEvaluation:
        """The evaluations on the main prompts. The `gains` are in `pair.aligned`."""
        return self.final["held-out"]


@dataclass(frozen=True, kw_only=True, repr=False)
class StrengthComparison:
    """The evaluations of a LoRA at several strengths, on the same prompts and seeds.

    Printed, it is a table and the recommendation.
    """

    config: RunConfig
    """The settings that were used."""
    results: Mapping[float, StrengthResult]
    """By strength, in rising order."""
    report_path: Path
    """The report, with the table, a plot, and the same seeds at each strength."""
    strength_note: str = ""
    """A sentence that says what strength 1 is."""

    @property
    def recommended(self) -> float | None:
        """The strength with the highest gain among those that are `healthy` and do no harm. None if there is none."""
        gains = {
            strength: result.pair.aligned[0].gains["reward"].mean
            for strength, result in self.results.items()
            if result.verdict.kind == "healthy" and not describe_harm(self.config, result.final)
        }
        return max(gains, key=gains.__getitem__, default=None)

    @property
    def summary(self) -> str:
        """One sentence with the recommended strength, and with its losses that do not count as harm."""
        strength = self.recommended
        if strength is None:
            return "None of these strengths has a clear gain without harm."
        pair = self.results[strength].pair
        losses = list_losses(History.from_pair(self.config, pair), pair.round)
        exception = f", except that {join_names(losses)}" if losses else ""
        return (
            f"Use strength {strength:g}, if its samples in the report look right: of these strengths, it has the "
            f"highest gain without measured harm{exception}."
        )

    @property
    def rows(self) -> dict[float, list[MetricRow]]:
        """The rewards and the diversity at each strength, at the first guidance scale."""
        return {strength: _list_rows(self.config, result) for strength, result in self.results.items()}

    @property
    def table(self) -> dict[str, list[MetricRow | None]]:
        """For each metric, its row at each strength. None if no sample has it there."""
        return tabulate_results(self.config, self.results.values())

    def list_closing_lines(self) -> list[str]:
        """Return the lines below the table: the verdict at each strength, the recommendation and the report."""
        lines = [f"At {strength:g}: {result.verdict.summary}" for strength, result in self.results.items()]
        return [
            *filter(None, [self.strength_note]),
            *lines,
            self.summary,
            *self.cautions,
            f"report  {self.report_path}",
        ]

    @property
    def cautions(self) -> list[str]:
        """The cautions of all verdicts."""
        return list(dict.fromkeys(caution for result in self.results.values() for caution in result.verdict.cautions))

    def __repr__(self) -> str:
        cells = [["gain at strength", *(f"{strength:g}" for strength in self.results)]]
        cells += [[name, *(row.gain if row else "" for row in rows)] for name, rows in self.table.items()]
        width = max(len(name) for name, *_ in cells)
        lines = [name.ljust(width) + "".join(value.rjust(10) for value in values) for name, *values in cells]
        return "\n".join([*lines, *self.list_closing_lines()]).replace("\N{MINUS SIGN}", "-")


def _list_rows(config: RunConfig, result: StrengthResult) -> list[MetricRow]:
    rows = build_metric_rows(result.pair.base, result.pair.aligned, config.trained_rewards, config.penalties)
    return split_tables(rows).main


def tabulate_results(config: RunConfig, results: Iterable[StrengthResult]) -> dict[str, list[MetricRow | None]]:
    """Return the row of each reward and of the diversity in each result. None if no sample has it there."""
    by_result = [{row.metric: row for row in _list_rows(config, result)} for result in results]
    names = dict.fromkeys(name for rows in by_result for name in rows)
    return {name: [rows.get(name) for rows in by_result] for name in names}


def build_strength_table(comparison: StrengthComparison) -> Table:
    """Build the table for the terminal: the gain in each metric at each strength."""
    table = Table(header_style="bold")
    table.add_column("gain at strength")
    for strength in comparison.results:
        table.add_column(f"{strength:g}", justify="right")
    for name, rows in comparison.table.items():
        table.add_row(
            name, *(to_literal_text(row.gain, style=CHANGE_STYLES[row.verdict]) if row else "" for row in rows)
        )
    return table


def write_strength_report(
    comparison: StrengthComparison, samples: Sequence[tuple[Sequence[Sample], Sequence[Sample]]], *, title: str
) -> None:
    """Write the report atomically. `samples` are those of the base model and of each strength."""
    labels = [f"Strength {strength:g}" for strength in comparison.results]
    captions, grid = view_grid(dict(zip(labels, samples, strict=True)))
    html = render_page(
        "strengths.html.jinja",
        title=title,
        comparison=comparison,
        charts=_draw_trade_offs(comparison),
        captions=captions,
        grid=grid,
    )
    write_file(comparison.report_path, html.encode())


def _draw_trade_offs(comparison: StrengthComparison) -> list[Chart]:
    """Plot the change in each other metric against the gain in the objective, from the base model on."""
    evaluations = [result.pair.aligned[0] for result in comparison.results.values()]
    trained = comparison.config.trained_rewards
    objective = ("reward", *trained) if len(trained) == 1 else ("reward",)
    charts = []
    for name in comparison.table:
        if name in objective or not all({name, "reward"} <= each.gains.keys() for each in evaluations):
            continue
        changes = [evaluation.gains[name] for evaluation in evaluations]
        curve = Curve(
            label=name,
            xs=[0.0, *(evaluation.gains["reward"].mean for evaluation in evaluations)],
            values=[0.0, *(change.mean for change in changes)],
            lows=[0.0, *(change.low for change in changes)],
            highs=[0.0, *(change.high for change in changes)],
            point_labels=["", *(f"{strength:g}" for strength in comparison.results)],
        )
        if all(map(math.isfinite, curve.xs)):
            charts.append(draw_chart(f"change in {name}", "", [curve], quantity=True))
    return charts


def view_grid(
    samples: Mapping[str, tuple[Sequence[Sample], Sequence[Sample]]],
) -> tuple[list[str], dict[str, Sequence[SampleView]]]:
    """Return the prompt of each column, and the rows by label. `samples` has those of the base model and of a row."""
    captions: list[str] = []
    grid: dict[str, Sequence[SampleView]] = {}
    for label, (before, after) in samples.items():
        pairs = pair_samples(before, after, NUM_GRID_COLUMNS)
        if not grid:
            captions = [sample.prompt.text for sample, _ in pairs]
            grid["Base model"] = [view_sample(sample) for sample, _ in pairs]
        grid[label] = [view_sample(sample) for _, sample in pairs[: len(captions)]]
    return captions, grid
