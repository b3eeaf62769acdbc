"""Train several methods with the same base model, prompts, rewards, seeds and compute budget, and compare them."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from statistics import fmean
from typing import Annotated

from pydantic import Field

from raftdiff.assembly.build import build
from raftdiff.assembly.checks import build_algorithm
from raftdiff.assembly.devices import build_accelerator, resolve_device, resolve_dtypes
from raftdiff.assembly.prompts import build_prompts
from raftdiff.assembly.resolve import create_algorithm, resolve
from raftdiff.assembly.triggers import resolve_triggers
from raftdiff.config.loading import (
    diff_configs,
    get_section_class,
    load_preset,
    load_saved_config,
    parse_config,
    validate_settings,
)
from raftdiff.config.open_settings import close_triggers, fill_open_settings
from raftdiff.config.schema import BaseConfig, PositiveInt, RunConfig, ShorthandConfig
from raftdiff.config.yaml_io import read_yaml
from raftdiff.core.errors import ConfigError, ResumeError
from raftdiff.core.reward import Reward
from raftdiff.core.types import Evaluation, Interval, RoundReport, Sample, StageCost
from raftdiff.functional.diversity import sample_distance
from raftdiff.functional.evaluation import KL
from raftdiff.loop.fingerprints import check_same_evaluation
from raftdiff.loop.rounds import run_rounds
from raftdiff.loop.run import Run
from raftdiff.reporting.charts import Chart, Curve, draw_chart
from raftdiff.reporting.comparison import MethodResult, format_interval_note, write_results
from raftdiff.reporting.images import SampleView, pair_samples, view_sample
from raftdiff.reporting.pages import render_page
from raftdiff.reporting.report import dump_redacted_settings
from raftdiff.reporting.tables import MetricRole, classify_gain, format_interval, get_metric_roles
from raftdiff.runtime.interrupts import Interrupted
from raftdiff.storage.files import write_file
from raftdiff.storage.metrics import is_finished, read_metrics
from raftdiff.storage.sample_shards import read_tensors
from raftdiff.storage.samples import open_baseline_store, open_evaluation_store

from .progress import DisplayFactory, create_logging_display
from .runs import expand_path

FolderName = Annotated[str, Field(pattern=r"^\w[\w.-]*$")]
MAX_ROUNDS = 10_000  # if a method does not set `rounds`; the budget ends it earlier
MAX_PROMPTS_SHOWN = 12  # with their samples, in the report
REPORT_FILE = "compare.html"
DRIFT = "drift"  # the name of `RunOutcome.drift` among the metrics


class _MethodOptions(BaseConfig):
    """The keys of a method that are not settings of a run."""

    seeds: PositiveInt | None


class CompareConfig(BaseConfig):
    """The settings of a comparison of methods."""

    name: str = "compare"
    """The comparison's folder inside `output`."""
    output: str = "runs"
    """The folder to create it in."""
    budget: PositiveInt | None
    """Denoiser passes (for a language model, tokens) for each method and seed. A row costs 1 forward, and 3 forward and
    backward. Evaluations do not count. The round that reaches the budget is finished. With `null`, each method
    takes its `rounds`."""
    seeds: Annotated[tuple[int, ...], Field(min_length=1)] = (0, 1, 2)
    """Training seeds; every method runs once with each. With one seed, the intervals do not show how much runs of the
    same method differ."""
    preset: str | None = None
    """The preset that `base` changes."""
    base: dict[str, object] = Field(default_factory=dict)
    """Settings that all methods share."""
    methods: Annotated[dict[FolderName, dict[str, object]], Field(min_length=1)]
    """The name of each method, and the settings in which it differs from `base`. With `seeds: N`, it takes only the
    first N seeds."""

    @property
    def folder(self) -> Path:
        """The folder that contains the runs and the report."""
        return expand_path(self.output) / self.name

    def runs(self) -> list[tuple[str, RunConfig]]:
        """Build the configuration of every run.

        Returns:
            The method's name and the configuration, for each method and seed.

        Raises:
            ConfigError: a setting is unknown or invalid.
        """
        defaults = load_preset(self.preset).model_dump(mode="json") if self.preset else {}
        if self.budget:
            defaults["rounds"] = MAX_ROUNDS
        configs: list[tuple[str, RunConfig]] = []
        for method, method_settings in self.methods.items():
            where = f"compare, method {method}"
            overrides = dict(method_settings)
            options = validate_settings(_MethodOptions, {"seeds": overrides.pop("seeds", None)}, where=where)
            for seed in self.seeds[: options.seeds]:
                fixed = {"name": f"{method}-{seed}", "output": str(self.folder), "budget": self.budget, "seed": seed}
                values = merge_settings(defaults, self.base, overrides, fixed)
                configs.append((method, parse_config(values, where=where)))
        return configs


def load_compare_config(path: Path | str) -> CompareConfig:
    """Read the settings of a comparison.

    Raises:
        ConfigError: the file cannot be read, or a key is unknown or invalid.
    """
    values = read_yaml(path, if_missing="docs/algorithms.md has an example")
    return validate_settings(CompareConfig, values, where=str(path))


def merge_settings(*settings: Mapping[str, object]) -> dict[str, object]:
    """Merge the nested settings of a run.

    Args:
        *settings: the mappings to merge. Later ones take precedence.

    Returns:
        The merged settings. The `options` of an algorithm are replaced as a whole.
    """
    merged: dict[str, object] = {}
    for values in settings:
        for key, value in values.items():
            previous = merged.get(key)
            field = RunConfig.model_fields.get(key)
            section = get_section_class(field.annotation) if field else None
            if isinstance(value, Mapping) and section and issubclass(section, ShorthandConfig):
                # Expand the shorthand, so that `prompts: [a cat]` keeps its source when merged with `{per_round: 2}`.
                previous = section.from_text(previous)  # type: ignore[operator]
            if isinstance(previous, Mapping) and isinstance(value, Mapping) and key != "options":
                value = merge_settings(previous, value)
            merged[key] = value
    return merged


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


def compare_methods(
    config: CompareConfig | str | Path,
    *,
    rewards: Mapping[str, Reward] | None = None,
    allow_code: bool = False,
    make_display: DisplayFactory = create_logging_display,
) -> Comparison:
    """Train several methods with the same budget and compare them, like `raftdiff compare`.

    Finished runs are reused and interrupted ones are resumed. The results are also written to compare.html and
    results.json in the comparison's folder.

    Args:
        config: the settings, or a YAML file with them.
        rewards: Reward objects by name, used instead of registered ones.
        allow_code: whether names like `module:Class` may be imported.
        make_display: creates the progress display of each run. Pass `raftdiff.create_display` for progress bars.

    Returns:
        The gains and costs of each method, and the individual runs.

    Raises:
        ConfigError: a setting is invalid, or the methods would be evaluated on different prompts.
        ResumeError: the folder has a run of the same name with other settings.

    Examples:
        >>> base = {
        ...     "prompts": ["a red circle", "a blue square"],
        ...     "rewards": "jpeg",
        ...     "sampling": {"samples_per_prompt": 2, "num_inference_steps": 2},
        ... }
        >>> methods = {"raft": {}, "dpo": {"algorithm": "dpo"}}
        >>> config = raftdiff.CompareConfig(base=base, methods=methods, budget=10, seeds=[0])
        >>> comparison = raftdiff.compare_methods(config)
        >>> gains = {result.method: result.gains["jpeg"].mean for result in comparison.methods}
        >>> print(comparison.report_path)
        runs/compare/compare.html
    """
    if not isinstance(config, CompareConfig):
        config = load_compare_config(expand_path(config))
    runs = config.runs()
    runs = _share_triggers(runs, allow_code=allow_code)
    _check_same_held_out([run_config for _, run_config in runs])

    outcomes: list[RunOutcome] = []
    for method, given_config in runs:
        device = resolve_device(given_config, build_accelerator(given_config))
        run_config = resolve_dtypes(resolve(given_config, allow_code=allow_code), device)  # as it is saved
        saved_path = run_config.paths.config
        is_started = saved_path.exists()
        # Earlier versions did not save the options that have their defaults.
        saved_config = resolve(load_saved_config(saved_path), allow_code=allow_code) if is_started else run_config
        if changes := diff_configs(saved_config, run_config):
            raise ResumeError(
                f"{run_config.folder} holds a run with other settings ({', '.join(changes)}); give the comparison a "
                "new name"
            )
        if not is_finished(run_config.folder):
            with make_display(run_config) as display:
                display.log(f"{run_config.name}:")
                try:
                    run = build(given_config, rewards=rewards, allow_code=allow_code, display=display)
                    if not is_started:
                        _reuse_base_samples(outcomes, run)
                    run_rounds(run, resume=is_started)
                except Interrupted as interrupted:
                    message = f"{run_config.folder} is not finished: the same command resumes it"
                    raise Interrupted(interrupted.signum, message) from None
        outcomes.append(read_outcome(method, run_config))

    comparison = Comparison(config=config, methods=summarize_methods(outcomes), outcomes=outcomes)
    write_results(config.folder, comparison.methods)
    _write_report(comparison)
    return comparison


def _share_triggers(runs: Sequence[tuple[str, RunConfig]], *, allow_code: bool) -> list[tuple[str, RunConfig]]:
    """Give all runs the triggers that any of them finds, so that they are evaluated on the same prompts."""
    found = []
    for _, config in runs:
        found += resolve_triggers(config, create_algorithm(config, allow_code=allow_code)).adapter.triggers or []
    shared = {"adapter.triggers": list(dict.fromkeys(found)) or None}
    return [(method, close_triggers(fill_open_settings(config, shared))) for method, config in runs]


def _check_same_held_out(configs: Sequence[RunConfig]) -> None:
    """Raise ConfigError if some runs hold out prompts by default, while those that train only on data do not."""
    data_only = []
    sampling = []
    for config in configs:
        if config.evaluation.prompts or not config.evaluation.hold_out:
            continue
        if build_algorithm(config).trains_on == "data":
            data_only.append(config)
        else:
            sampling.append(config)
    if not data_only or not sampling:
        return
    training, held_out = build_prompts(sampling[-1])
    if training != held_out:
        raise ConfigError(
            "methods that train only on data would be evaluated on all prompts, and the others on a held-out part: "
            "set evaluation.prompts"
        )


def _reuse_base_samples(finished: Sequence[RunOutcome], run: Run) -> None:
    """Copy the base model's evaluation samples and scores from a finished run with the same evaluation settings.

    Raises:
        ResumeError: that run has the same settings, but other evaluation prompts or other model components.
    """
    for outcome in finished:
        if _get_evaluation_settings(outcome.config) != _get_evaluation_settings(run.config):
            continue
        check_same_evaluation(outcome.config.folder, run)
        open_baseline_store(run.config.folder).copy_round(open_baseline_store(outcome.config.folder), 0)
        for evaluation in outcome.reports[0].evaluations:
            source = open_evaluation_store(outcome.config.folder, evaluation.guidance_scale)
            target = open_evaluation_store(run.config.folder, evaluation.guidance_scale)
            target.copy_round(source, 0)
        return


def _get_evaluation_settings(config: RunConfig) -> tuple[object, ...]:
    """Return the settings that the base model's evaluation samples and their scores depend on."""
    sampling = config.sampling.model_dump(exclude={"samples_per_prompt", "rollout_steps", "draft"})
    evaluation = config.evaluation.model_dump(exclude={"every", "held_out_rewards"})
    scorers = (*config.rewards, *config.evaluation.held_out_rewards)
    rewards = {reward.reported_name: reward.model_dump(exclude={"weight"}) for reward in scorers}
    initial_lora = config.adapter.init_from if config.adapter.reference == "start" else None
    model = (config.model, initial_lora, config.training.precision)
    return model, config.seed, config.prompts.source, config.references, sampling, evaluation, rewards


# ------------------------------------------------------------------------------------------------ outcomes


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
        costs: list[StageCost] = []
        for report in self.reports:
            if report.round <= last_round:
                costs.extend(cost for cost in report.costs if cost.stage != "evaluate")
        return {
            "passes": sum(cost.passes for cost in costs),
            "seconds": sum(cost.seconds for cost in costs),
            "seconds of scoring": sum(cost.seconds for cost in costs if cost.stage == "score"),
            "rounds": last_round,
        }

    @cached_property
    def drift(self) -> list[float]:
        """The `sample_distance` of each held-out sample from the base model's for the same prompt and seed, 0 to 1."""
        return [sample_distance(*read_tensors(pair)) for pair in zip(self.before, self.after, strict=True)]


def read_outcome(method: str, config: RunConfig) -> RunOutcome:
    """Read a finished run from its folder.

    Returns:
        Its reports and evaluation samples. The images stay on disk.
    """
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


def compute_gain(outcomes: Sequence[RunOutcome], metric: str, over: Sequence[RunOutcome] | None = None) -> Interval:
    """Compute the gain of a method, pairing samples by prompt and seed.

    Args:
        outcomes: the runs of the method, one for each training seed.
        metric: the name of the metric.
        over: the runs of another method with the same seeds. Defaults to the base model.

    Returns:
        The mean gain with its 95% interval over training seeds, then prompts (`seeds_interval`).
    """
    baselines = [run.last for run in over] if over else [run.base for run in outcomes]
    before = [evaluation.per_sample for evaluation in baselines]
    after = [{metric: run.last.per_sample[metric]} for run in outcomes]
    return MethodResult.from_values("", before, after, prompts=outcomes[0].num_prompts).gains[metric]


def group_by_method(outcomes: Sequence[RunOutcome]) -> dict[str, list[RunOutcome]]:
    """Group runs by the name of their method, keeping their order."""
    groups: dict[str, list[RunOutcome]] = {}
    for outcome in outcomes:
        groups.setdefault(outcome.method, []).append(outcome)
    return groups


def summarize_methods(outcomes: Sequence[RunOutcome]) -> list[MethodResult]:
    """Average the runs of each method.

    Returns:
        For each method, its gains over the base model at the end of the budget, and its mean cost.
    """
    return [_summarize_method(method, runs) for method, runs in group_by_method(outcomes).items()]


def _get_paired_metrics(run: RunOutcome) -> dict[str, str]:
    """Return the role of each metric that has a value for every held-out sample, which intervals over seeds need."""
    roles = get_metric_roles(run.last, run.config.trained_rewards)
    return {name: role for name, role in roles.items() if name in run.last.per_sample}


def _summarize_method(method: str, runs: Sequence[RunOutcome]) -> MethodResult:
    metrics = _get_paired_metrics(runs[0])
    before = []
    after = []
    for run in runs:
        final_values = {name: run.last.per_sample[name] for name in metrics}
        before.append({**run.base.per_sample, DRIFT: [0.0] * len(run.before)})
        after.append({**final_values, DRIFT: run.drift})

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


# ------------------------------------------------------------------------------------------------ compare.html


def _write_report(comparison: Comparison) -> None:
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
        metrics=[*_get_paired_metrics(first_run).items(), (DRIFT, "")],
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
