"""Merge LoRAs that were each trained on one reward, and evaluate the trade-off between the rewards.

This is the method of "Rewarded soups" (Rame et al., arXiv 2306.04488).
"""

from __future__ import annotations

import logging
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import combinations, combinations_with_replacement
from pathlib import Path
from typing import TYPE_CHECKING

from raftdiff.assembly.build import build_sampler, load_model
from raftdiff.assembly.devices import get_default_device
from raftdiff.assembly.prompts import build_prompts, load_model_prompts
from raftdiff.assembly.rewards import build_reward
from raftdiff.config.schema import REFERENCE_REWARD, AdapterConfig, RewardConfig, RunConfig
from raftdiff.core.errors import ConfigError, DataError, WeightsError
from raftdiff.core.reward import Reward
from raftdiff.core.types import Evaluation, Sample
from raftdiff.functional.diversity import compute_diversity, group_by_prompt
from raftdiff.functional.evaluation import summarize_evaluation
from raftdiff.loop.references import restore_baseline
from raftdiff.loop.sampling import make_held_out_jobs
from raftdiff.loop.scoring import score_in_batches
from raftdiff.reporting.charts import Chart, Curve, draw_chart
from raftdiff.reporting.pages import render_page
from raftdiff.reporting.tables import classify_gain, format_interval, get_metric_roles, write_csv
from raftdiff.runtime.batches import group_indices
from raftdiff.runtime.hub_kernels import block_hub_kernels
from raftdiff.runtime.torch_state import default_torch_state
from raftdiff.storage.files import write_file
from raftdiff.storage.metrics import is_finished

from .progress import ProgressCallback
from .runs import RunLike, expand_path, resolve_run_config

if TYPE_CHECKING:
    from diffusers import DiffusionPipeline

    from raftdiff.pipelines.sampler import PipelineSampler

logger = logging.getLogger(__name__)

REPORT_FILE = "merge.html"


@dataclass(frozen=True, kw_only=True)
class LoraMixture:
    """A weighted sum of LoRAs, and its evaluation."""

    name: str
    """The weights and the names of the runs, such as `0.25 clip + 0.75 aesthetic`."""
    weights: tuple[float, ...]
    """The weight of each LoRA. Empty for a baseline."""
    evaluation: Evaluation
    """The means of all rewards, and the gains over the base model."""


@dataclass(frozen=True, kw_only=True)
class MergeResults:
    """The evaluations of the base model and of all mixtures."""

    base: Evaluation
    """The evaluation of the base model."""
    mixtures: Sequence[LoraMixture]
    """The mixtures, followed by the baselines."""
    trained_rewards: tuple[str, ...]
    """The names of the rewards that the LoRAs were trained on."""
    penalties: tuple[str, ...] = ()
    """The trained rewards for which lower is better."""

    def is_pareto_optimal(self, mixture: LoraMixture) -> bool:
        """Return whether no other mixture is at least as good in every trained reward, and better in one."""
        objectives = self._get_objectives(mixture)
        for other in self.mixtures:
            other_objectives = self._get_objectives(other)
            is_no_worse = all(a >= b for a, b in zip(other_objectives, objectives, strict=True))
            if is_no_worse and other_objectives != objectives:
                return False
        return True

    def _get_objectives(self, mixture: LoraMixture) -> list[float]:
        """Return the mean of each trained reward, negated for penalties so that higher is better."""
        objectives = []
        for name in self.trained_rewards:
            mean = mixture.evaluation.metrics[name].mean
            objectives.append(-mean if name in self.penalties else mean)
        return objectives


@block_hub_kernels()
@default_torch_state()
def evaluate_mixtures(
    runs: Sequence[RunLike],
    *,
    baselines: Sequence[RunLike] = (),
    grid: int = 4,
    prompts: str | Path | Sequence[str] | None = None,
    seeds_per_prompt: int | None = None,
    output: str | Path | None = None,
    pipeline: DiffusionPipeline | None = None,
    rewards: Mapping[str, Reward] | None = None,
    allow_code: bool = False,
    on_progress: ProgressCallback = logger.info,
) -> MergeResults:
    """Evaluate weighted sums of the LoRAs of finished runs, like `raftdiff merge`.

    Args:
        runs: the folders or configurations of two or more runs of the same image model. The first one provides the
            sampling settings, and the defaults of `prompts` and `seeds_per_prompt`.
        baselines: runs whose LoRAs are evaluated on their own, such as one trained on all rewards at once.
        grid: number of steps from weight 0 to 1. The weights of each mixture sum to 1.
        prompts: a list, a file, or a source such as `shapes:bare/24`.
        seeds_per_prompt: number of samples for each prompt.
        output: a folder for merge.html and merge.csv. By default, nothing is written.
        pipeline: the base model, if it cannot be loaded from `model.path`. It is modified and keeps the LoRAs.
        rewards: Reward objects by name, for rewards of the runs that are not registered.
        allow_code: whether names like `module:Class` may be imported.
        on_progress: called with a line about each step.

    Returns:
        The evaluation of each mixture by the rewards of all runs.

    Raises:
        ConfigError: there are fewer than two runs, they are not image LoRAs of one base model, or they use one name
            for different rewards.
        DataError: a run is not finished.
        WeightsError: a LoRA does not match the model.

    Examples:
        >>> results = raftdiff.evaluate_mixtures(["runs/demo", "runs/jpeg"], grid=2, prompts=["a red circle"])
        >>> [mixture.name for mixture in results.mixtures]
        ['1 demo', '0.5 demo + 0.5 jpeg', '1 jpeg']
        >>> front = [mixture for mixture in results.mixtures if results.is_pareto_optimal(mixture)]
    """
    from raftdiff.pipelines.lora.apply import attach_lora

    if isinstance(runs, RunLike) or len(runs) < 2:
        raise ConfigError("merging needs at least two runs, each trained on its own reward")
    for argument, value in {"grid": grid, "seeds_per_prompt": seeds_per_prompt}.items():
        if value is not None and value < 1:
            raise ConfigError(f"{argument} is {value}; it must be 1 or more")
    configs = [_label_reference_rewards(resolve_run_config(run)) for run in runs]
    baseline_configs = [_label_reference_rewards(resolve_run_config(run)) for run in baselines]
    all_configs = configs + baseline_configs
    _check_mergeable(all_configs)
    first = configs[0]
    trained_rewards = tuple(dict.fromkeys(name for config in configs for name in config.trained_rewards))
    penalties = tuple(name for config in configs for name in config.penalties)

    on_progress(f"loading {first.model.path} and its rewards")
    device = get_default_device()
    scorers = []
    for reward, config in _list_rewards(all_configs):
        weighted = build_reward(reward, run_config=config, device=device, reward_objects=rewards, allow_code=allow_code)
        restore_baseline(weighted.reward, config.folder)
        scorers.append(weighted.reward)
    if pipeline is None:
        pipeline = load_model(first.model, device)
    # Prompt encodings cannot be cached if any of the LoRAs changes a text encoder.
    adapter = AdapterConfig(text_encoders=any(config.adapter.text_encoders for config in all_configs))
    sampler = build_sampler(first.model_copy(update={"adapter": adapter}), pipeline)
    if not hasattr(pipeline, "set_adapters"):
        raise WeightsError(f"{type(pipeline).__name__} cannot mix LoRAs: it has no set_adapters")
    if prompts is None:
        _, held_out = build_prompts(first, pipeline, trains=False)
    else:
        held_out = load_model_prompts(prompts, first.model, pipeline)
    jobs = make_held_out_jobs(first, held_out, seeds_per_prompt)
    evaluate = partial(_evaluate_sampler, sampler, first, jobs, scorers, trained_rewards)

    on_progress("evaluating the base model")
    base = evaluate(base=None)
    adapter_names = [f"merged_{index}" for index in range(len(configs))]
    baseline_names = [f"baseline_{index}" for index in range(len(baseline_configs))]
    for adapter_name, config in zip(adapter_names + baseline_names, all_configs, strict=True):
        attach_lora(pipeline, config.folder / "lora", adapter_name)

    mixtures = []
    for weights in make_weight_grid(len(configs), grid):
        terms = [f"{weight:g} {config.name}" for weight, config in zip(weights, configs, strict=True) if weight]
        name = " + ".join(terms)
        on_progress(f"evaluating {name}")
        pipeline.set_adapters(adapter_names, list(weights))
        mixtures.append(LoraMixture(name=name, weights=weights, evaluation=evaluate(base=base)))
    for adapter_name, config in zip(baseline_names, baseline_configs, strict=True):
        on_progress(f"evaluating {config.name}")
        pipeline.set_adapters([adapter_name], [1.0])
        mixtures.append(LoraMixture(name=config.name, weights=(), evaluation=evaluate(base=base)))

    results = MergeResults(base=base, mixtures=mixtures, trained_rewards=trained_rewards, penalties=penalties)
    if output is not None:
        write_merge_report(expand_path(output), results)
    return results


def make_weight_grid(num_loras: int, num_steps: int) -> list[tuple[float, ...]]:
    """List the weights of all mixtures on a grid.

    Args:
        num_loras: the number of weights in a mixture.
        num_steps: the weights are multiples of 1 / `num_steps`.

    Returns:
        Every combination of weights that sums to 1, in descending order.

    Examples:
        >>> make_weight_grid(2, 2)
        [(1.0, 0.0), (0.5, 0.5), (0.0, 1.0)]
    """
    grid = []
    # Each step of 1 / num_steps is assigned to one of the LoRAs.
    for assignment in combinations_with_replacement(range(num_loras), num_steps):
        grid.append(tuple(assignment.count(index) / num_steps for index in range(num_loras)))
    return grid


def _evaluate_sampler(
    sampler: PipelineSampler,
    config: RunConfig,
    jobs: Sequence[Sample],
    scorers: Sequence[Reward],
    trained_rewards: Sequence[str],
    base: Evaluation | None,
) -> Evaluation:
    """Generate and score the samples of `jobs` with the LoRAs that are currently active."""
    guidance_scales = config.evaluation.guidance_scales or [sampler.guidance_scale]
    samples = _generate_samples(sampler, jobs, guidance_scales[0])
    scores = {scorer.name: score_in_batches(samples, scorer, max_failed=config.max_failed) for scorer in scorers}
    diversity = {prompt: compute_diversity(group) for prompt, group in group_by_prompt(samples).items()}
    judges = [scorer.name for scorer in scorers if scorer.name not in trained_rewards and not scorer.is_statistic]
    return summarize_evaluation(
        samples, scores, guidance_scale=guidance_scales[0], diversity=diversity, judges=judges, base=base
    )


def _generate_samples(sampler: PipelineSampler, jobs: Sequence[Sample], guidance_scale: float) -> list[Sample]:
    """Generate the sample of each job, batching jobs of the same image size."""
    samples: dict[int, Sample] = {}
    for indices in group_indices(job.size for job in jobs):
        prompts = [jobs[index].prompt for index in indices]
        seeds = [jobs[index].seed for index in indices]
        with sampler.use_size(jobs[indices[0]].size):
            generated = sampler.sample(prompts, seeds, guidance_scale=guidance_scale)
        samples.update(zip(indices, generated, strict=True))
    return [samples[index] for index in range(len(jobs))]


def _check_mergeable(configs: Sequence[RunConfig]) -> None:
    for config in configs:
        if config.model.modality != "image" or config.adapter.method != "lora":
            raise ConfigError(f"{config.folder}: only LoRAs of text-to-image pipelines can be mixed")
        if config.model.base != configs[0].model.base:
            raise ConfigError(f"{config.folder} and {configs[0].folder} have different base models")
        if not is_finished(config.folder):
            raise DataError(f"{config.folder} is not finished: `raftdiff resume {config.folder}` writes its LoRA")


def _label_reference_rewards(config: RunConfig) -> RunConfig:
    """Add the run's name to the labels of rewards with example images, which differ from run to run."""

    def relabel(reward: RewardConfig) -> RewardConfig:
        if reward.name != REFERENCE_REWARD:
            return reward
        return reward.model_copy(update={"label": f"{reward.reported_name} ({config.name})"})

    rewards = [relabel(reward) for reward in config.rewards]
    judges = [relabel(reward) for reward in config.evaluation.held_out_rewards]
    evaluation = config.evaluation.model_copy(update={"held_out_rewards": judges})
    return config.model_copy(update={"rewards": rewards, "evaluation": evaluation})


def _list_rewards(configs: Sequence[RunConfig]) -> list[tuple[RewardConfig, RunConfig]]:
    """List the rewards of all runs without duplicates, each with the first run that has it."""
    rewards: dict[str, tuple[RewardConfig, RunConfig]] = {}
    for config in configs:
        for reward in (*config.rewards, *config.evaluation.held_out_rewards):
            first, _ = rewards.setdefault(reward.reported_name, (reward, config))
            if first.name != reward.name or first.options != reward.options:
                raise ConfigError(f"the runs have different rewards named {reward.reported_name!r}: give one a `label`")
    return list(rewards.values())


# ------------------------------------------------------------------------------------------------ merge.html


def write_merge_report(folder: Path, results: MergeResults) -> Path:
    """Write merge.csv and merge.html.

    Args:
        folder: the folder to write to.
        results: the evaluated mixtures.

    Returns:
        The path of merge.html.

    Raises:
        StorageError: the files cannot be written.
    """
    roles = get_metric_roles(results.base, results.trained_rewards)
    base_means = [results.base.metrics[name].mean for name in roles]
    rows: list[list[object]] = [["base", "", *base_means]]
    for mixture in results.mixtures:
        means = [mixture.evaluation.metrics[name].mean for name in roles]
        rows.append([mixture.name, int(results.is_pareto_optimal(mixture)), *means])
    write_csv(folder / "merge.csv", ["mixture", "front", *roles], rows)

    html = render_page(
        "merge.html.jinja",
        title=folder.name,
        metrics=list(roles.items()),
        mixtures=[(mixture, results.is_pareto_optimal(mixture)) for mixture in results.mixtures],
        interval=format_interval,
        classify_gain=classify_gain,
        penalties=results.penalties,
        charts=draw_tradeoff_charts(results),
    )
    write_file(folder / REPORT_FILE, html.encode())
    return folder / REPORT_FILE


def draw_tradeoff_charts(results: MergeResults) -> list[Chart]:
    """Draw the trained rewards against each other.

    Args:
        results: the evaluated mixtures.

    Returns:
        A chart for each pair of rewards. Mixtures of two LoRAs form a curve, and everything else is a point.
    """
    mixed = [mixture.evaluation for mixture in results.mixtures if mixture.weights]
    num_loras = len(results.mixtures[0].weights)
    series = [("mixtures", mixed)] if num_loras == 2 else [("", [evaluation]) for evaluation in mixed]
    series.append(("base", [results.base]))
    for mixture in results.mixtures:
        if not mixture.weights:
            series.append((mixture.name, [mixture.evaluation]))

    charts = []
    for x_name, y_name in combinations(results.trained_rewards, 2):
        curves = []
        for label, evaluations in series:
            x_values = [evaluation.metrics[x_name].mean for evaluation in evaluations]
            y_values = [evaluation.metrics[y_name].mean for evaluation in evaluations]
            if all(math.isfinite(value) for value in x_values + y_values):
                curves.append(Curve(label=label, xs=x_values, values=y_values))
        charts.append(draw_chart(f"{y_name} against {x_name}", "", curves, quantity=True))
    return charts
