"""`raftdiff merge`: rewarded soups (Rame et al., arXiv 2306.04488).

Mix LoRAs that were each trained on one reward, and evaluate each
mixture on held-out prompts, next to runs that were trained on several rewards.
"""

from __future__ import annotations

import math
from argparse import Namespace
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import combinations
from pathlib import Path
from typing import TYPE_CHECKING

from raftdiff.assembly.build import build_sampler, load_model
from raftdiff.assembly.devices import get_default_device
from raftdiff.assembly.prompts import build_prompts, load_model_prompts
from raftdiff.assembly.rewards import build_reward
from raftdiff.config.overrides import read_run_config
from raftdiff.config.schema import AdapterConfig, RewardConfig, RunConfig
from raftdiff.core.errors import ConfigError, DataError, WeightsError
from raftdiff.core.policy import Sampler
from raftdiff.core.reward import Reward
from raftdiff.core.types import Evaluation, Sample
from raftdiff.functional.diversity import compute_diversity, group_by_prompt
from raftdiff.functional.evaluation import summarize_evaluation
from raftdiff.loop.sampling import make_held_out_jobs
from raftdiff.loop.scoring import score_in_batches
from raftdiff.reporting.charts import Chart, Curve, draw_chart
from raftdiff.reporting.pages import render_page
from raftdiff.reporting.tables import MetricRole, classify_gain, format_interval, get_metric_roles, write_csv
from raftdiff.runtime.batches import group_indices
from raftdiff.runtime.terminal import Console, Table
from raftdiff.storage.files import write_file
from raftdiff.storage.metrics import is_finished

if TYPE_CHECKING:
    from diffusers import DiffusionPipeline

Tell = Callable[[str], None]
"""Called with the next step, such as "loading shapes and its rewards"."""


def run(args: Namespace, console: Console) -> None:
    configs, baselines = ([read_run_config(folder) for folder in folders] for folders in (args.folders, args.baselines))
    with console.status("") as status:
        soup = evaluate_mixtures(
            configs,
            baselines=baselines,
            parts=args.grid,
            prompts=args.prompts,
            seeds_per_prompt=args.seeds,
            allow_code=args.allow_code,
            tell=status.update,
        )
    console.print(table(soup))
    console.print(f"chart and table  {write_merge_report(args.out, soup)}")


@dataclass(frozen=True, kw_only=True)
class LoraMixture:
    """LoRAs mixed by weight, and their evaluation on the held-out prompts.

    LoraMixture(name="0.25 clip + 0.75 aesthetic", weights=(0.25, 0.75), evaluation=<Evaluation>)
    """

    name: str
    weights: tuple[float, ...]
    """The weight of each LoRA; empty for a run that is only compared with."""
    evaluation: Evaluation


@dataclass(frozen=True, kw_only=True)
class MergeResults:
    """The base model and all mixtures.

    MergeResults(base=<Evaluation>, mixtures=[<LoraMixture>], axes=("clip", "aesthetic"))
    """

    base: Evaluation
    mixtures: Sequence[LoraMixture]
    axes: tuple[str, ...]
    """The rewards that the LoRAs were trained on."""
    penalties: tuple[str, ...] = ()
    """Those of them of which less is better."""

    def is_pareto_optimal(self, mixture: LoraMixture) -> bool:
        """Whether the mixture is Pareto-optimal: none is at least as good in every axis, and better in one."""
        own = self.means(mixture)
        others = [self.means(other) for other in self.mixtures]
        return not any(all(o >= v for o, v in zip(other, own, strict=True)) and other != own for other in others)

    def means(self, mixture: LoraMixture) -> tuple[float, ...]:
        """The mean in each axis, negated where less is better."""
        metrics = mixture.evaluation.metrics
        return tuple(-metrics[name].mean if name in self.penalties else metrics[name].mean for name in self.axes)


def make_weight_grid(count: int, parts: int) -> list[tuple[float, ...]]:
    """List every way to divide 1 among `count` LoRAs in steps of 1 / `parts`.

    >>> make_weight_grid(2, 2)
    [(1.0, 0.0), (0.5, 0.5), (0.0, 1.0)]
    """

    def counts(count: int, left: int) -> list[tuple[int, ...]]:
        if count == 1:
            return [(left,)]
        return [(first, *rest) for first in range(left, -1, -1) for rest in counts(count - 1, left - first)]

    return [tuple(n / parts for n in row) for row in counts(count, parts)]


def evaluate_mixtures(
    configs: Sequence[RunConfig],
    *,
    baselines: Sequence[RunConfig] = (),
    parts: int = 4,
    prompts: str | None = None,
    seeds_per_prompt: int | None = None,
    allow_code: bool = False,
    pipeline: DiffusionPipeline | None = None,
    rewards: Mapping[str, Reward] | None = None,
    tell: Tell = lambda line: None,
) -> MergeResults:
    """Evaluate mixtures of the LoRAs of finished runs. The first run sets the model, guidance, held-out prompts and
    seeds.

    Args:
        baselines: runs to compare with; their LoRAs are not mixed.
        parts: the weights have steps of 1 / `parts`.
        pipeline, rewards: objects to use instead of the ones in the settings.

    Raises:
        ConfigError: fewer than two runs, different base models, text runs, or one reward name with two settings.
        DataError: a run is not finished.
        WeightsError: a LoRA does not fit the model.
    """
    from raftdiff.pipelines.lora.apply import attach_lora

    check(configs, baselines, parts)
    first = configs[0]
    make = partial(build_reward, device=get_default_device(), reward_objects=rewards, allow_code=allow_code)
    wanted = _rewards([*configs, *baselines])
    tell(f"loading {first.model.path} and its rewards")
    scorers = [make(reward).reward for reward in wanted]
    axes = tuple(dict.fromkeys(name for config in configs for name in config.trained_rewards))
    judges = [scorer.name for scorer in scorers if not (scorer.name in axes or scorer.is_statistic)]
    pipeline = load_model(first.model, get_default_device()) if pipeline is None else pipeline
    new = AdapterConfig(text_encoders=any(config.adapter.text_encoders for config in (*configs, *baselines)))
    sampler = build_sampler(first.model_copy(update={"adapter": new}), pipeline)
    if not hasattr(pipeline, "set_adapters"):
        raise WeightsError(f"{type(pipeline).__name__} cannot mix LoRAs: it has no set_adapters")
    held_out = (
        load_model_prompts(prompts, first.model, pipeline)
        if prompts
        else build_prompts(first, pipeline, trains=False)[1]
    )
    scale = (first.evaluation.guidance_scales or [sampler.guidance_scale])[0]
    requests = make_held_out_jobs(first, held_out, seeds_per_prompt)

    def evaluate(base: Evaluation | None = None) -> Evaluation:
        samples = _sample(sampler, requests, scale)
        values = {scorer.name: score_in_batches(samples, scorer, max_failed=first.max_failed) for scorer in scorers}
        spread = {prompt: compute_diversity(group) for prompt, group in group_by_prompt(samples).items()}
        return summarize_evaluation(samples, values, guidance_scale=scale, diversity=spread, judges=judges, base=base)

    tell("evaluating the base model")
    base = evaluate()
    adapters = [f"soup_{i}" for i in range(len(configs) + len(baselines))]
    for name, config in zip(adapters, (*configs, *baselines), strict=True):
        attach_lora(pipeline, config.folder / "lora", name)
    mixtures = []
    for weights in make_weight_grid(len(configs), parts):
        name = " + ".join(f"{w:g} {c.name}" for w, c in zip(weights, configs, strict=True) if w)
        tell(f"evaluating {name}")
        pipeline.set_adapters(adapters[: len(configs)], list(weights))
        mixtures.append(LoraMixture(name=name, weights=weights, evaluation=evaluate(base)))
    for config, adapter in zip(baselines, adapters[len(configs) :], strict=True):
        tell(f"evaluating {config.name}")
        pipeline.set_adapters([adapter], [1.0])
        mixtures.append(LoraMixture(name=config.name, weights=(), evaluation=evaluate(base)))
    penalties = tuple(name for config in configs for name in config.penalties)
    return MergeResults(base=base, mixtures=mixtures, axes=axes, penalties=penalties)


def _sample(sampler: Sampler, jobs: Sequence[Sample], guidance_scale: float) -> list[Sample]:
    """Generate the sample of each job, in the size that it has."""
    samples: dict[int, Sample] = {}
    for rows in group_indices(job.size for job in jobs):
        prompts, seeds = [jobs[i].prompt for i in rows], [jobs[i].seed for i in rows]
        with sampler.use_size(jobs[rows[0]].size):
            samples |= zip(rows, sampler.sample(prompts, seeds, guidance_scale=guidance_scale), strict=True)
    return [samples[i] for i in range(len(jobs))]


def check(configs: Sequence[RunConfig], baselines: Sequence[RunConfig], parts: int) -> None:
    """Check that the runs can be mixed, before anything is loaded. Raises the errors of `evaluate_mixtures`."""
    if len(configs) < 2:
        raise ConfigError("a soup needs at least two runs, each trained on its own reward")
    if parts < 1:
        raise ConfigError(f"--grid is {parts}; it must be 1 or more")
    for config in (*configs, *baselines):
        if config.model.modality != "image" or config.adapter.method != "lora":
            raise ConfigError(f"{config.folder}: only LoRAs of text-to-image pipelines can be mixed")
        if config.model.base != configs[0].model.base:
            raise ConfigError(f"{config.folder} and {configs[0].folder} have different base models")
        if not is_finished(config.folder):
            raise DataError(f"{config.folder} is not finished: `raftdiff resume {config.folder}` writes its LoRA")


def _rewards(configs: Sequence[RunConfig]) -> list[RewardConfig]:
    """List the rewards of all runs, without duplicates."""
    rewards: dict[str, RewardConfig] = {}
    for config in configs:
        for reward in (*config.rewards, *config.evaluation.held_out_rewards):
            known = rewards.setdefault(reward.reported_name, reward)
            if (known.name, known.options) != (reward.name, reward.options):
                raise ConfigError(f"the runs have different rewards named {reward.reported_name!r}: give one a `label`")
    return list(rewards.values())


# ------------------------------------------------------------------------------------------------ output


def table(soup: MergeResults) -> Table:
    """Tabulate the gains of each mixture over the base model. A star marks the Pareto front of the trained rewards."""
    names = _metrics(soup)
    shown = Table(header_style="bold")
    for title in ("mixture", "front", *names):
        shown.add_column(title, overflow="fold")
    for mixture in soup.mixtures:
        gains = ["\n".join(format_interval(mixture.evaluation.gains[name])) for name in names]
        shown.add_row(mixture.name, "*" if soup.is_pareto_optimal(mixture) else "", *gains)
    return shown


def write_merge_report(folder: Path, soup: MergeResults) -> Path:
    """Write merge.csv and merge.html, and return the path of the page.

    Raises:
        StorageError: the files cannot be written.
    """
    names = _metrics(soup)
    rows: list[tuple[str, object, Evaluation]] = [("base", "", soup.base)]
    rows += [(m.name, int(soup.is_pareto_optimal(m)), m.evaluation) for m in soup.mixtures]
    means = ([name, front, *(found.metrics[metric].mean for metric in names)] for name, front, found in rows)
    write_csv(folder / "merge.csv", ["mixture", "front", *names], means)
    html = render_page(
        "merge.html.jinja",
        title=folder.name,
        metrics=list(names.items()),
        mixtures=[(mixture, soup.is_pareto_optimal(mixture)) for mixture in soup.mixtures],
        interval=format_interval,
        classify_gain=classify_gain,
        penalties=soup.penalties,
        charts=draw_tradeoff_charts(soup),
    )
    write_file(folder / "merge.html", html.encode())
    return folder / "merge.html"


def draw_tradeoff_charts(soup: MergeResults) -> list[Chart]:
    """Draw a chart for each pair of trained rewards. Mixtures of two LoRAs are a curve, everything else is a point."""
    result = []
    for x, y in combinations(soup.axes, 2):
        points = [("base", soup.base), *((m.name, m.evaluation) for m in soup.mixtures if not m.weights)]
        mixed = [m.evaluation for m in soup.mixtures if m.weights]
        groups = [("mixtures", mixed)] if len(soup.mixtures[0].weights) == 2 else [("", [e]) for e in mixed]
        curves = [
            Curve(label=label, at=[e.metrics[x].mean for e in es], values=[e.metrics[y].mean for e in es])
            for label, es in (*groups, *((label, [e]) for label, e in points))
            if all(math.isfinite(e.metrics[name].mean) for e in es for name in (x, y))
        ]
        result.append(draw_chart(f"{y} against {x}", "", curves, quantity=True))
    return result


def _metrics(soup: MergeResults) -> dict[str, MetricRole]:
    return get_metric_roles(soup.base, soup.axes)
