"""Write compare.html, the report of a comparison of methods."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from raftdiff.storage.files import write_file
from raftdiff.verdict.evaluation import KL

from .charts import Chart, Curve, draw_chart
from .comparison import format_interval_note
from .formatting import format_interval
from .images import SampleView, pair_samples, view_sample
from .outcomes import DISTANCE, Comparison, RunOutcome, get_paired_metrics, group_by_method
from .pages import render_page
from .report import dump_redacted_settings
from .tables import MetricRole, classify_gain, get_metric_roles

MAX_PROMPTS_SHOWN = 12  # with their samples, in the report


def write_comparison_report(comparison: Comparison) -> None:
    """Write the gains of each method, and the curves and samples of its first seed, to `comparison.report_path`."""
    config = comparison.config
    first_seed_runs = [runs[0] for runs in group_by_method(comparison.outcomes).values()]
    first_run = first_seed_runs[0]
    roles = get_metric_roles(first_run.last, first_run.config.trained_rewards)
    html = render_page(
        "compare.html.jinja",
        title=config.name,
        budget=config.budget,
        seeds=len(config.seeds),
        note=format_interval_note(comparison.methods),
        metrics=[*get_paired_metrics(first_run).items(), (DISTANCE, "")],
        lines=comparison.methods,
        interval=format_interval,
        classify_gain=classify_gain,
        penalties=first_run.config.penalties,
        charts=_draw_charts(first_seed_runs, roles),
        rows=_choose_samples(first_seed_runs),
        methods=[run.method for run in first_seed_runs],
        config_yaml=dump_redacted_settings(config),
    )
    write_file(comparison.report_path, html.encode())


def _draw_charts(runs: Sequence[RunOutcome], roles: Mapping[str, MetricRole]) -> list[tuple[str, Chart]]:
    """Draw each metric against denoiser passes, and the reward also against time and, for texts, the KL divergence."""
    charts = []
    for metric, role in roles.items():
        x_axes = ["passes"]
        if metric == "reward":
            x_axes.append("seconds")
            if KL in roles:
                x_axes.append(KL)
        for x_axis in x_axes:
            curves = [_build_curve(run, metric, x_axis) for run in runs]
            charts.append((x_axis, draw_chart(metric, role, curves)))
    return charts


def _build_curve(run: RunOutcome, metric: str, x_axis: str) -> Curve:
    x_values = []
    y_values = []
    for report in run.evaluated_reports:
        metrics = report.evaluations[0].metrics
        if metric in metrics:
            x_values.append(metrics[KL].mean if x_axis == KL else run.sum_costs(report.round)[x_axis])
            y_values.append(metrics[metric].mean)
    return Curve(label=run.method, xs=x_values, values=y_values)


def _choose_samples(runs: Sequence[RunOutcome]) -> list[tuple[str, list[SampleView]]]:
    """Return the first prompts, each with a sample of the base model and of every run."""
    columns = [pair_samples(runs[0].before, run.after, MAX_PROMPTS_SHOWN) for run in runs]
    rows = []
    for pairs in zip(*columns, strict=False):
        base_sample, _ = pairs[0]
        aligned_views = [view_sample(aligned) for _, aligned in pairs]
        rows.append((base_sample.prompt.text, [view_sample(base_sample), *aligned_views]))
    return rows
