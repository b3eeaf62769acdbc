"""The evaluations of several mixes of LoRAs: a table, plots of goal against goal, a grid, and a recommendation."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import combinations, islice
from pathlib import Path

from raftdiff.config.schema import RunConfig
from raftdiff.core.commands import format_command
from raftdiff.core.types import Interval, Sample
from raftdiff.runtime.processes.terminal import Table, to_literal_text
from raftdiff.storage.files import write_file
from raftdiff.verdict.mixes import Mix, MixChoice, choose_mix, format_mix
from raftdiff.verdict.wording import join_names

from .charts import Point, Scatter, draw_scatter
from .pages import render_page
from .strengths import StrengthResult, tabulate_results, view_grid
from .tables import CHANGE_STYLES, MetricRow

MAX_PLOTS = 15  # all pairs of six goals


@dataclass(frozen=True, kw_only=True, repr=False)
class MixComparison:
    """The evaluations of several mixes of LoRAs, on the same prompts and seeds.

    Printed, it is a table and the recommendation.
    """

    config: RunConfig
    """The settings that were used. Its `rewards` are the goals."""
    names: Sequence[str]
    """The name of each LoRA, in the order of the strengths."""
    export_arguments: Sequence[object]
    """What `raftdiff export` needs besides the strengths."""
    results: Mapping[Mix, StrengthResult]
    """By the strength of each LoRA."""
    strength_note: str
    """Sentences that say what strength 1 is."""
    report_path: Path
    """The report, with the plots, the table, and the same seeds for each mix."""

    @cached_property
    def _choice(self) -> MixChoice:
        return choose_mix(self.config, {mix: result.pair for mix, result in self.results.items()})

    @property
    def recommended(self) -> Mix | None:
        """The strengths that improve every goal without harm, and the weakest goal most. None if there are none."""
        return self._choice.recommended

    @property
    def frontier(self) -> list[Mix]:
        """The mixes that no other beats in every goal, by their means. Broken and collapsed ones are left out."""
        return self._choice.frontier

    @property
    def harm(self) -> dict[Mix, str]:
        """A clause for each mix that does harm, such as a fall in a held-out reward or in the diversity."""
        return self._choice.harm

    @property
    def summary(self) -> str:
        """The recommendation, or the reason why there is none."""
        return self._choice.summary

    @property
    def cautions(self) -> list[str]:
        """The cautions of all verdicts."""
        return list(dict.fromkeys(caution for result in self.results.values() for caution in result.verdict.cautions))

    @cached_property
    def table(self) -> dict[str, list[MetricRow | None]]:
        """For each goal, held-out reward and the diversity, its row for each mix. None if no sample has it there."""
        table = tabulate_results(self.config, self.results.values())
        return {name: rows for name, rows in table.items() if name != "reward"}

    @property
    def export_command(self) -> str | None:
        """The command that writes the recommended mix as one file."""
        if self.recommended is None:
            return None
        strengths = format_mix(self.recommended).split()
        return format_command("raftdiff", "export", *self.export_arguments, "--strength", *strengths)

    def mark(self, mix: Mix) -> str:
        """Return what sets a mix apart: `recommended`, `harm`, `unbeaten`, or nothing."""
        if mix == self.recommended:
            return "recommended"
        if mix in self.harm:
            return "unbeaten, harm" if mix in self.frontier else "harm"
        return "unbeaten" if mix in self.frontier else ""

    def list_closing_lines(self) -> list[str]:
        """Return the lines below the table: the harm, the recommendation, its export and the report."""
        lines = [f"The strengths are those of {join_names(self.names)}. {self.strength_note}"]
        lines += [f"At {format_mix(mix)}, {clause}." for mix, clause in self.harm.items()]
        lines += [self.summary, *self.cautions]
        if self.export_command:
            lines.append(f"export  {self.export_command}")
        return [*lines, f"report  {self.report_path}"]

    def __repr__(self) -> str:
        cells = [["gain at strengths", *self.table, ""]]
        for mix, *rows in zip(self.results, *self.table.values(), strict=True):
            cells.append([format_mix(mix), *(row.gain if row else "" for row in rows), self.mark(mix)])
        widths = [max(map(len, column)) for column in zip(*cells, strict=True)]
        lines = ["  ".join(map(str.ljust, line, widths)).rstrip() for line in cells]
        return "\n".join([*lines, *self.list_closing_lines()]).replace("\N{MINUS SIGN}", "-")


def build_mix_table(comparison: MixComparison) -> Table:
    """Build the table for the terminal: the gain of each mix in each metric."""
    table = Table(header_style="bold")
    table.add_column("gain at strengths")
    for name in comparison.table:
        table.add_column(name, justify="right")
    table.add_column("")
    for mix, *rows in zip(comparison.results, *comparison.table.values(), strict=True):
        gains = [to_literal_text(row.gain, style=CHANGE_STYLES[row.verdict]) if row else "" for row in rows]
        table.add_row(format_mix(mix), *gains, comparison.mark(mix))
    return table


def write_mix_report(
    comparison: MixComparison, samples: Sequence[tuple[Sequence[Sample], Sequence[Sample]]], *, title: str
) -> None:
    """Write the report atomically. `samples` are those of the base model and of each mix."""
    labels = [
        f"Mix {number}: "
        + " + ".join(f"{value:g} {name}" for value, name in zip(mix, comparison.names, strict=True) if value)
        for number, mix in enumerate(comparison.results, start=1)
    ]
    captions, grid = view_grid(dict(zip(labels, samples, strict=True)))
    html = render_page(
        "mixes.html.jinja",
        title=title,
        comparison=comparison,
        plots=_draw_goals(comparison),
        captions=captions,
        grid=grid,
    )
    write_file(comparison.report_path, html.encode())


def _draw_goals(comparison: MixComparison) -> list[Scatter]:
    """Plot the goals against each other, and a single goal against each other metric."""
    config = comparison.config
    measured = [name for name, rows in comparison.table.items() if all(rows)]
    goals = [name for name in config.trained_rewards if name in measured]
    axes = list(combinations(goals, 2)) or [(goal, name) for goal in goals for name in measured if name != goal]
    zero = Interval(mean=0.0, low=0.0, high=0.0, count=0)

    def name_axis(name: str) -> str:
        return f"change in {name}{' (lower is better)' if name in config.penalties else ''}"

    plots = []
    for x, y in islice(axes, MAX_PLOTS):
        points = [Point(x=zero, y=zero, label="base", style="base")]
        for number, (mix, result) in enumerate(comparison.results.items(), start=1):
            gains = result.pair.aligned[0].gains
            style = "recommended" if mix == comparison.recommended else "unbeaten" if mix in comparison.frontier else ""
            if {x, y} <= gains.keys():
                points.append(Point(x=gains[x], y=gains[y], label=str(number), style=style))
        plots.append(draw_scatter(name_axis(x), name_axis(y), points))
    return plots
