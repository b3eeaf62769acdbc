"""Read the finished runs of a comparison, and average those of each method."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from statistics import fmean

from raftdiff.config.comparison import CompareConfig
from raftdiff.config.schema import RunConfig
from raftdiff.core.types import Evaluation, RoundReport, Sample
from raftdiff.runtime.cost_tracker import list_training_costs
from raftdiff.storage.metrics import read_metrics
from raftdiff.storage.sample_shards import read_tensors
from raftdiff.storage.samples import open_evaluation_store
from raftdiff.verdict.diversity import sample_distance

from .comparison import MethodResult
from .tables import get_metric_roles

REPORT_FILE = "compare.html"
DISTANCE = "sample_distance"  # the name of `RunOutcome.distance` among the metrics


@dataclass(frozen=True, kw_only=True)
class RunOutcome:
    """A finished run of a comparison."""

    method: str
    config: RunConfig
    reports: Sequence[RoundReport]
    before: Sequence[Sample]
    """Samples of the base model on the held-out prompts. They are ordered by prompt, then seed."""
    after: Sequence[Sample]
    """Samples of the trained model at the end of its budget."""

    @property
    def num_prompts(self) -> int:
        """The number of held-out prompts."""
        return len({sample.prompt.id for sample in self.after})

    @property
    def evaluated_reports(self) -> list[RoundReport]:
        """The reports of the rounds that were evaluated."""
        return [report for report in self.reports if report.evaluations]

    @property
    def base(self) -> Evaluation:
        """The evaluation of the base model, at the first guidance scale."""
        return self.reports[0].evaluations[0]

    @property
    def last(self) -> Evaluation:
        """The evaluation at the end of the budget, at the first guidance scale."""
        return self.evaluated_reports[-1].evaluations[0]

    def sum_costs(self, last_round: int | None = None) -> dict[str, float]:
        """Sum the cost of training, without evaluations.

        Args:
            last_round: the last round to count. Defaults to the last of the run.

        Returns:
            The denoiser `passes`, `seconds`, `seconds of scoring` and `rounds`.
        """
        if last_round is None:
            last_round = self.reports[-1].round
        costs = list_training_costs([report for report in self.reports if report.round <= last_round])
        return {
            "passes": sum(cost.passes for cost in costs),
            "seconds": sum(cost.seconds for cost in costs),
            "seconds of scoring": sum(cost.seconds for cost in costs if cost.stage == "score"),
            "rounds": last_round,
        }

    @cached_property
    def distance(self) -> list[float]:
        """The `sample_distance` of each held-out sample from the base model's for the same prompt and seed, 0 to 1."""
        return [sample_distance(*read_tensors(pair)) for pair in zip(self.before, self.after, strict=True)]


@dataclass(frozen=True, kw_only=True)
class Comparison:
    """The results of a comparison of methods."""

    config: CompareConfig
    """The settings."""
    methods: Sequence[MethodResult]
    """The gains and costs of each method, averaged over its training seeds."""
    outcomes: Sequence[RunOutcome]
    """The individual runs, ordered by method, then seed."""

    @property
    def report_path(self) -> Path:
        """The HTML report."""
        return self.config.folder / REPORT_FILE


def read_outcome(method: str, config: RunConfig) -> RunOutcome:
    """Read the reports and the evaluation samples of a finished run. The images stay on disk."""
    reports = read_metrics(config.paths.metrics)
    evaluated = [report for report in reports if report.evaluations]
    store = open_evaluation_store(config.folder, evaluated[0].evaluations[0].guidance_scale)
    return RunOutcome(
        method=method,
        config=config,
        reports=reports,
        before=store.list_samples(0),
        after=store.list_samples(evaluated[-1].round),
    )


def group_by_method(outcomes: Sequence[RunOutcome]) -> dict[str, list[RunOutcome]]:
    """Group runs by the name of their method, keeping their order."""
    groups: dict[str, list[RunOutcome]] = {}
    for outcome in outcomes:
        groups.setdefault(outcome.method, []).append(outcome)
    return groups


def summarize_methods(outcomes: Sequence[RunOutcome]) -> list[MethodResult]:
    """Average the gains at the end of the budget, and the costs, over the runs of each method."""
    return [_summarize_method(method, runs) for method, runs in group_by_method(outcomes).items()]


def get_paired_metrics(run: RunOutcome) -> dict[str, str]:
    """Return the role of each metric that has a value for every held-out sample, which intervals over seeds need."""
    roles = get_metric_roles(run.last, run.config.trained_rewards)
    return {name: role for name, role in roles.items() if name in run.last.per_sample}


def _summarize_method(method: str, runs: Sequence[RunOutcome]) -> MethodResult:
    metrics = get_paired_metrics(runs[0])
    before = []
    after = []
    for run in runs:
        final_values = {name: run.last.per_sample[name] for name in metrics}
        before.append({**run.base.per_sample, DISTANCE: [0.0] * len(run.before)})
        after.append({**final_values, DISTANCE: run.distance})

    curves = [_compute_learning_curve(run) for run in runs]
    mean_curve = [_average_rows(points) for points in zip(*curves, strict=False)]  # as long as the shortest run
    costs = _average_rows([run.sum_costs() for run in runs])
    unscored = {
        "base": sum(run.base.failed for run in runs),
        "aligned": sum(run.last.failed for run in runs),
        "of": sum(len(run.after) for run in runs),
    }
    return MethodResult.from_values(
        method, before, after, prompts=runs[0].num_prompts, costs=costs, curve=mean_curve, unscored=unscored
    )


def _compute_learning_curve(run: RunOutcome) -> list[dict[str, float]]:
    """List the denoiser passes so far and the mean of each metric, at each evaluation."""
    points = []
    for report in run.evaluated_reports:
        means = {name: interval.mean for name, interval in report.evaluations[0].metrics.items()}
        points.append({"passes": run.sum_costs(report.round)["passes"], **means})
    return points


def _average_rows(rows: Sequence[Mapping[str, float]]) -> dict[str, float]:
    return {name: fmean(row.get(name, math.nan) for row in rows) for name in rows[0]}
