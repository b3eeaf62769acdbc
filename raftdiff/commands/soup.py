"""`raftdiff soup`: rewarded soups (Rame et al., arXiv 2306.04488).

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
from raftdiff.assembly.devices import default_device
from raftdiff.assembly.prompts import build_prompts, prompts_for
from raftdiff.assembly.rewards import build_reward
from raftdiff.core.config import RunConfig
from raftdiff.core.errors import ConfigError, DataError, WeightsError
from raftdiff.core.policy import Sampler
from raftdiff.core.reward import Reward
from raftdiff.core.sections import AdapterConfig, RewardConfig
from raftdiff.core.types import Evaluation, Sample
from raftdiff.functional.diversity import diversity, samples_by_prompt
from raftdiff.functional.evaluation import measure
from raftdiff.loop.sampling import held_out_jobs
from raftdiff.loop.scoring import score_parts
from raftdiff.reporting.charts import Chart, Curve, draw_chart
from raftdiff.reporting.pages import page
from raftdiff.reporting.tables import Role, format_interval, roles, write_csv
from raftdiff.runtime.batches import alike
from raftdiff.runtime.terminal import Console, Table
from raftdiff.storage.files import write_file
from raftdiff.storage.metrics import is_finished

from .settings import read_run_config

if TYPE_CHECKING:
    from diffusers import DiffusionPipeline

Tell = Callable[[str], None]
"""Called with the next step, such as "loading shapes and its rewards"."""


def run(known: Namespace, console: Console) -> None:
    configs, beside = ([read_run_config(folder) for folder in folders] for folders in (known.folders, known.beside))
    with console.status("") as status:
        soup = mix(
            configs,
            beside=beside,
            parts=known.grid,
            prompts=known.prompts,
            seeds_per_prompt=known.seeds,
            allow_code=known.allow_code,
            tell=status.update,
        )
    console.print(table(soup))
    console.print(f"chart and table  {write_soup(known.out, soup)}")


@dataclass(frozen=True, kw_only=True)
class Mixture:
    """LoRAs mixed by weight, and their evaluation on the held-out prompts.

    Mixture(name="0.25 clip + 0.75 aesthetic", weights=(0.25, 0.75), evaluation=<Evaluation>)
    """

    name: str
    weights: tuple[float, ...]
    """The weight of each LoRA; empty for a run that is only compared with."""
    evaluation: Evaluation


@dataclass(frozen=True, kw_only=True)
class Soup:
    """The base model and all mixtures.

    Soup(base=<Evaluation>, mixtures=[<Mixture>], axes=("clip", "aesthetic"))
    """

    base: Evaluation
    mixtures: Sequence[Mixture]
    axes: tuple[str, ...]
    """The rewards that the LoRAs were trained on."""
    penalties: tuple[str, ...] = ()
    """Those of them of which less is better."""

    def on_front(self, mixture: Mixture) -> bool:
        """Whether the mixture is Pareto-optimal: none is at least as good in every axis, and better in one."""
        own = self.means(mixture)
        others = [self.means(other) for other in self.mixtures]
        return not any(all(o >= v for o, v in zip(other, own, strict=True)) and other != own for other in others)

    def means(self, mixture: Mixture) -> tuple[float, ...]:
        """The mean in each axis, negated where less is better."""
        metrics = mixture.evaluation.metrics
        return tuple(-metrics[name].mean if name in self.penalties else metrics[name].mean for name in self.axes)


def shares(count: int, parts: int) -> list[tuple[float, ...]]:
    """List every way to divide 1 among `count` LoRAs in steps of 1 / `parts`.

    >>> shares(2, 2)
    [(1.0, 0.0), (0.5, 0.5), (0.0, 1.0)]
    """

    def counts(count: int, left: int) -> list[tuple[int, ...]]:
        if count == 1:
            return [(left,)]
        return [(first, *rest) for first in range(left, -1, -1) for rest in counts(count - 1, left - first)]

    return [tuple(n / parts for n in row) for row in counts(count, parts)]


def mix(
    configs: Sequence[RunConfig],
    *,
    beside: Sequence[RunConfig] = (),
    parts: int = 4,
    prompts: str | None = None,
    seeds_per_prompt: int | None = None,
    allow_code: bool = False,
    pipeline: DiffusionPipeline | None = None,
    rewards: Mapping[str, Reward] | None = None,
    tell: Tell = lambda line: None,
) -> Soup:
    """Evaluate mixtures of the LoRAs of finished runs. The first run sets the model, guidance, held-out prompts and
    seeds.

    Args:
        beside: runs to compare with; their LoRAs are not mixed.
        parts: the weights have steps of 1 / `parts`.
        pipeline, rewards: objects to use instead of the ones in the settings.

    Raises:
        ConfigError: fewer than two runs, different base models, text runs, or one reward name with two settings.
        DataError: a run is not finished.
        WeightsError: a LoRA does not fit the model.
    """
    from raftdiff.pipelines.lora.apply import attach_lora

    check(configs, beside, parts)
    first = configs[0]
    make = partial(build_reward, device=default_device(), live=rewards, allow_code=allow_code)
    wanted = _rewards([*configs, *beside])
    tell(f"loading {first.model.path} and its rewards")
    scorers = [make(reward).reward for reward in wanted]
    axes = tuple(dict.fromkeys(name for config in configs for name in config.trained_rewards))
    judges = [scorer.name for scorer in scorers if not (scorer.name in axes or scorer.is_statistic)]
    pipeline = load_model(first.model, default_device()) if pipeline is None else pipeline
    new = AdapterConfig(text_encoders=any(config.adapter.text_encoders for config in (*configs, *beside)))
    sampler = build_sampler(first.model_copy(update={"adapter": new}), pipeline)
    if not hasattr(pipeline, "set_adapters"):
        raise WeightsError(f"{type(pipeline).__name__} cannot mix LoRAs: it has no set_adapters")
    held_out = (
        prompts_for(prompts, first.model, pipeline) if prompts else build_prompts(first, pipeline, trains=False)[1]
    )
    scale = (first.evaluation.guidance_scales or [sampler.guidance_scale])[0]
    requests = held_out_jobs(first, held_out, seeds_per_prompt)

    def evaluate(base: Evaluation | None = None) -> Evaluation:
        samples = _sample(sampler, requests, scale)
        values = {scorer.name: score_parts(samples, scorer, max_failed=first.max_failed) for scorer in scorers}
        spread = {prompt: diversity(group) for prompt, group in samples_by_prompt(samples).items()}
        return measure(samples, values, guidance_scale=scale, diversity=spread, judges=judges, base=base)

    tell("evaluating the base model")
    base = evaluate()
    adapters = [f"soup_{i}" for i in range(len(configs) + len(beside))]
    for name, config in zip(adapters, (*configs, *beside), strict=True):
        attach_lora(pipeline, config.folder / "lora", name)
    mixtures = []
    for weights in shares(len(configs), parts):
        name = " + ".join(f"{w:g} {c.name}" for w, c in zip(weights, configs, strict=True) if w)
        tell(f"evaluating {name}")
        pipeline.set_adapters(adapters[: len(configs)], list(weights))
        mixtures.append(Mixture(name=name, weights=weights, evaluation=evaluate(base)))
    for config, adapter in zip(beside, adapters[len(configs) :], strict=True):
        tell(f"evaluating {config.name}")
        pipeline.set_adapters([adapter], [1.0])
        mixtures.append(Mixture(name=config.name, weights=(), evaluation=evaluate(base)))
    penalties = tuple(name for config in configs for name in config.penalties)
    return Soup(base=base, mixtures=mixtures, axes=axes, penalties=penalties)


def _sample(sampler: Sampler, jobs: Sequence[Sample], guidance_scale: float) -> list[Sample]:
    """Generate the sample of each job, in the size that it has."""
    samples: dict[int, Sample] = {}
    for rows in alike(job.size for job in jobs):
        prompts, seeds = [jobs[i].prompt for i in rows], [jobs[i].seed for i in rows]
        with sampler.at_size(jobs[rows[0]].size):
            samples |= zip(rows, sampler.sample(prompts, seeds, guidance_scale=guidance_scale), strict=True)
    return [samples[i] for i in range(len(jobs))]


def check(configs: Sequence[RunConfig], beside: Sequence[RunConfig], parts: int) -> None:
    """Check that the runs can be mixed, before anything is loaded. Raises the errors of `mix`."""
    if len(configs) < 2:
        raise ConfigError("a soup needs at least two runs, each trained on its own reward")
    if parts < 1:
        raise ConfigError(f"--grid is {parts}; it must be 1 or more")
    for config in (*configs, *beside):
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


def table(soup: Soup) -> Table:
    """Tabulate the gains of each mixture over the base model. A star marks the Pareto front of the trained rewards."""
    names = _metrics(soup)
    shown = Table(header_style="bold")
    for title in ("mixture", "front", *names):
        shown.add_column(title, overflow="fold")
    for mixture in soup.mixtures:
        gains = ["\n".join(format_interval(mixture.evaluation.gains[name])) for name in names]
        shown.add_row(mixture.name, "*" if soup.on_front(mixture) else "", *gains)
    return shown


def write_soup(folder: Path, soup: Soup) -> Path:
    """Write soup.csv and soup.html, and return the path of the page.

    Raises:
        StorageError: the files cannot be written.
    """
    names = _metrics(soup)
    rows: list[tuple[str, object, Evaluation]] = [("base", "", soup.base)]
    rows += [(m.name, int(soup.on_front(m)), m.evaluation) for m in soup.mixtures]
    means = ([name, front, *(found.metrics[metric].mean for metric in names)] for name, front, found in rows)
    write_csv(folder / "soup.csv", ["mixture", "front", *names], means)
    html = page(
        "soup.html.jinja",
        title=folder.name,
        metrics=list(names.items()),
        mixtures=[(mixture, soup.on_front(mixture)) for mixture in soup.mixtures],
        interval=format_interval,
        charts=charts(soup),
    )
    write_file(folder / "soup.html", html.encode())
    return folder / "soup.html"


def charts(soup: Soup) -> list[Chart]:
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


def _metrics(soup: Soup) -> dict[str, Role]:
    return roles(soup.base, soup.axes)
