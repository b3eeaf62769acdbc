"""The evaluations of a LoRA at several strengths, or of several mixes: a table, plots, a grid and a recommendation."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from itertools import combinations
from pathlib import Path
from typing import Any, Generic, TypeVar

from raftdiff.config.schema import RunConfig
from raftdiff.core.commands import format_command
from raftdiff.core.types import FinalPart, Interval, PairedEvaluation, Sample
from raftdiff.runtime.processes.terminal import Table, to_literal_text
from raftdiff.storage.files import write_file
from raftdiff.verdict.history import History
from raftdiff.verdict.mixes import Mix, MixChoice, choose_mix, format_mix
from raftdiff.verdict.strength import describe_harm
from raftdiff.verdict.verdict import Verdict
from raftdiff.verdict.wording import join_names, list_losses

from .charts import Point, Scatter, draw_scatter
from .images import pair_samples, view_sample
from .pages import render_page
from .public_names import hide_local_paths, shorten_absolute_paths
from .tables import CHANGE_STYLES, MetricRow, build_metric_rows, split_tables

NUM_GRID_COLUMNS = 6  # prompts, or seeds of the only one
MAX_PLOTS = 15  # all pairs of six goals

Strength = TypeVar("Strength", bound=float | Mix)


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
class Sweep(ABC, Generic[Strength]):
    """Evaluations that differ only in the strengths of their LoRAs. Printed, it is a table and the recommendation."""

    config: RunConfig
    """The settings that were used."""
    results: Mapping[Strength, StrengthResult]
    """By the strength of the LoRA, in rising order, or by the strengths of a mix."""
    report_path: Path
    """The report, with plots, the table, and the same seeds at each strength."""
    strength_note: str = ""
    """Says what strength 1 is."""

    @property
    @abstractmethod
    def recommended(self) -> Strength | None:
        """The strength to use, if there is one."""

    @property
    @abstractmethod
    def summary(self) -> str:
        """The recommendation, or the reason why there is none."""

    @property
    @abstractmethod
    def goals(self) -> list[str]:
        """The metrics that should improve."""

    @property
    @abstractmethod
    def remarks(self) -> list[str]:
        """Sentences on single results."""

    @property
    def export_command(self) -> str | None:
        """The command that writes a recommended mix as one file."""
        return None

    @property
    def cautions(self) -> list[str]:
        """The cautions of all verdicts."""
        return list(dict.fromkeys(caution for result in self.results.values() for caution in result.verdict.cautions))

    @cached_property
    def rows(self) -> dict[Strength, list[MetricRow]]:
        """The goals, the other rewards and the diversity at each strength, at the first guidance scale."""
        trained, penalties = self.config.trained_rewards, self.config.penalties
        rows = {}
        for strength, result in self.results.items():
            main = split_tables(build_metric_rows(result.pair.base, result.pair.aligned, trained, penalties)).main
            rows[strength] = [row for row in main if row.metric != "reward" or "reward" in self.goals]
        return rows

    @cached_property
    def table(self) -> dict[str, list[MetricRow | None]]:
        """For each metric, its row at each strength. None if no sample has it there."""
        by_strength = [{row.metric: row for row in rows} for rows in self.rows.values()]
        names = dict.fromkeys(name for rows in by_strength for name in rows)
        return {name: [rows.get(name) for rows in by_strength] for name in names}

    def list_marks(self, strength: Strength) -> list[str]:
        """Return the words that set a result apart."""
        return ["recommended"] if strength == self.recommended else []

    def list_closing_lines(self) -> list[str]:
        """Return the lines below the table: the remarks, the recommendation, its export and the report."""
        lines = [self.strength_note, *self.remarks, self.summary, *self.cautions]
        if self.export_command:
            lines.append(f"export  {self.export_command}")
        return [*filter(None, lines), f"report  {self.report_path}"]

    def __repr__(self) -> str:
        cells = [["gain at strength", *self.table, ""]]
        for label, rows, marks in _list_lines(self):
            cells.append([label, *(row.gain if row else "" for row in rows), marks])
        widths = [max(map(len, column)) for column in zip(*cells, strict=True)]
        lines = ["  ".join(map(str.ljust, line, widths)).rstrip() for line in cells]
        return "\n".join([*lines, *self.list_closing_lines()]).replace("\N{MINUS SIGN}", "-")


class StrengthComparison(Sweep[float]):
    """The evaluations of a LoRA at several strengths, on the same prompts and seeds."""

    @cached_property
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
    def goals(self) -> list[str]:
        """The combined reward."""
        return ["reward"]

    @property
    def remarks(self) -> list[str]:
        """The verdict at each strength."""
        return [f"At {strength:g}: {result.verdict.summary}" for strength, result in self.results.items()]


@dataclass(frozen=True, kw_only=True, repr=False)
class MixComparison(Sweep[Mix]):
    """The evaluations of several mixes of LoRAs, on the same prompts and seeds."""

    export_arguments: Sequence[object]
    """What `raftdiff export` needs besides the strengths."""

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
    def summary(self) -> str:
        """The recommendation, or the reason why there is none."""
        return self._choice.summary

    @property
    def goals(self) -> list[str]:
        """The rewards that the mixes trade."""
        return list(self.config.trained_rewards)

    @property
    def remarks(self) -> list[str]:
        """The harm of each mix that does any, such as a fall in a held-out reward or in the diversity."""
        return [f"At the strengths {format_mix(mix)}, {clause}." for mix, clause in self._choice.harm.items()]

    @property
    def export_command(self) -> str | None:
        """The command that writes the recommended mix as one file."""
        if self.recommended is None:
            return None
        strengths = format_mix(self.recommended).split()
        return format_command("raftdiff", "export", *self.export_arguments, "--strength", *strengths)

    def list_marks(self, strength: Mix) -> list[str]:
        """Return `recommended`, or else whether a mix is `unbeaten` and does `harm`."""
        marked = {"unbeaten": self.frontier, "harm": self._choice.harm}
        return super().list_marks(strength) or [mark for mark, mixes in marked.items() if strength in mixes]


def _list_lines(sweep: Sweep[Any]) -> list[tuple[str, list[MetricRow | None], str]]:
    """Return the lines of the table: the strength, its row of each metric, and its marks."""
    lines = zip(sweep.results, *sweep.table.values(), strict=True)
    return [(format_mix(strength), rows, ", ".join(sweep.list_marks(strength))) for strength, *rows in lines]


def build_sweep_table(sweep: Sweep) -> Table:
    """Build the table for the terminal: the gain in each metric at each strength."""
    table = Table("gain at strength", header_style="bold")
    for name in (*sweep.table, ""):
        table.add_column(name, justify="right")
    for label, rows, marks in _list_lines(sweep):
        gains = [to_literal_text(row.gain, style=CHANGE_STYLES[row.verdict]) if row else "" for row in rows]
        table.add_row(label, *gains, marks)
    return table


def write_sweep_report(
    sweep: Sweep, samples: Sequence[tuple[Sequence[Sample], Sequence[Sample]]], *, title: str
) -> None:
    """Write the report atomically. `samples` are those of the base model and of the LoRA, at each strength."""
    pairs = [pair_samples(before, after, NUM_GRID_COLUMNS) for before, after in samples]
    base_samples = [sample for sample, _ in pairs[0]]
    grid = {"Base model": [view_sample(sample) for sample in base_samples]}
    for strength, row in zip(sweep.results, pairs, strict=True):
        grid[f"Strength {format_mix(strength)}"] = [view_sample(sample) for _, sample in row[: len(base_samples)]]
    if isinstance(sweep, MixComparison):
        sweep = replace(sweep, export_arguments=[shorten_absolute_paths(str(each)) for each in sweep.export_arguments])
    html = render_page(
        "strengths.html.jinja",
        title=title,
        sweep=sweep,
        cautions=[hide_local_paths(caution, sweep.config, keep_relative=True) for caution in sweep.cautions],
        is_mix=isinstance(sweep, MixComparison),
        lines=_list_lines(sweep),
        plots=_draw_trade_offs(sweep),
        captions=[sample.prompt.text for sample in base_samples],
        grid=grid,
    )
    write_file(sweep.report_path, html.encode())


def _draw_trade_offs(sweep: Sweep) -> list[Scatter]:
    """Plot the goals against each other, and a single goal against each metric that is not the same."""
    trained = sweep.config.trained_rewards
    measured = [name for name, rows in sweep.table.items() if all(rows)]
    goals = [name for name in sweep.goals if name in measured]
    others = [name for name in measured if name not in goals and [name] != list(trained)]
    axes = list(combinations(goals, 2)) or [(goal, name) for goal in goals for name in others]
    zero = Interval(mean=0.0, low=0.0, high=0.0, count=0)

    def name_axis(name: str) -> str:
        return f"change in {name}{' (lower is better)' if name in sweep.config.penalties else ''}"

    plots = []
    for x, y in axes[:MAX_PLOTS]:
        points = [Point(x=zero, y=zero, label="base", style="base")]
        for number, (strength, result) in enumerate(sweep.results.items(), start=1):
            gains = result.pair.aligned[0].gains
            label = str(number) if isinstance(sweep, MixComparison) else format_mix(strength)
            if {x, y} <= gains.keys():
                points.append(Point(x=gains[x], y=gains[y], label=label, style=" ".join(sweep.list_marks(strength))))
        plots.append(draw_scatter(name_axis(x), name_axis(y), points))
    return plots
