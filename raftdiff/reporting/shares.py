"""Show the class shares of a base model and its LoRA, in the terminal, in reports and in model cards."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import chain

from raftdiff.core.types import ClassCounts, Evaluation, Interval, RoundReport
from raftdiff.functional.shares import compute_shares, shorten_class_names
from raftdiff.verdict.shares import measure_bias

from .tables import format_guidance

MAX_PROMPTS = 100  # in the table of the shares by prompt

Shares = Mapping[str, Sequence[Interval]]
"""The share of each class, by the label of the model."""


@dataclass(frozen=True, kw_only=True)
class ShareChart:
    """The shares of one reward's classes at one guidance scale."""

    title: str
    classes: Sequence[str]
    targets: Sequence[float]
    overall: Shares
    by_prompt: Mapping[str, Shares]
    """At most `MAX_PROMPTS` prompts, by their text. Those that lean come first."""
    leaning: Mapping[str, Mapping[str, str]]
    """The class that a prompt leans to, by the label of the model and the text of the prompt."""
    num_prompts: int

    @property
    def axis_limit(self) -> float:
        """The share at the end of the axis: the next tenth above all intervals and targets."""
        ends = [share.high for shares in self.overall.values() for share in shares]
        return math.ceil(10 * max([*ends, *self.targets])) / 10


def build_share_charts(base: Sequence[Evaluation], aligned: Sequence[Evaluation] = ()) -> list[ShareChart]:
    """Build a chart for each guidance scale and each reward that assigns classes."""
    charts = []
    for index, evaluation in enumerate(base):
        models = {"base": evaluation, "aligned": aligned[index]} if aligned else {"base": evaluation}
        where = f", {format_guidance(evaluation.guidance_scale)}" if len(base) > 1 else ""
        for name in dict.fromkeys(name for model in models.values() for name in model.class_counts):
            counts = {label: model.class_counts[name] for label, model in models.items() if name in model.class_counts}
            charts.append(_build_chart(f"{name}{where}", counts))
    return charts


def _build_chart(title: str, counts: Mapping[str, ClassCounts]) -> ShareChart:
    first = next(iter(counts.values()))
    leaning = {label: _find_leaning_classes(each) for label, each in counts.items()}
    prompt_lists = [*reversed(leaning.values()), *(each.by_prompt for each in counts.values())]
    prompts = list(dict.fromkeys(chain.from_iterable(prompt_lists)))
    by_prompt = {
        prompt: {label: compute_shares(each, prompt) for label, each in counts.items() if prompt in each.by_prompt}
        for prompt in prompts[:MAX_PROMPTS]
    }
    return ShareChart(
        title=title,
        classes=shorten_class_names(first.classes),
        targets=first.targets,
        overall={label: compute_shares(each) for label, each in counts.items()},
        by_prompt=by_prompt,
        leaning=leaning,
        num_prompts=len(prompts),
    )


def _find_leaning_classes(counts: ClassCounts) -> dict[str, str]:
    leaning = measure_bias(counts).leaning if counts.targets else {}
    return {prompt: share.name for prompt, share in leaning.items()}


def format_shares(classes: Sequence[str], shares: Sequence[Interval]) -> str:
    """Format the share of each class with its interval.

    >>> format_shares(["cyan"], [Interval(mean=0.42, low=0.33, high=0.52, count=96)])
    'cyan 42% (33 to 52)'
    """
    return ", ".join(
        f"{name} {share.mean:.0%} ({100 * share.low:.0f} to {100 * share.high:.0f})"
        for name, share in zip(classes, shares, strict=True)
    )


def list_share_lines(base: Sequence[Evaluation], aligned: Sequence[Evaluation] = ()) -> list[str]:
    """Return a line for each chart and model."""
    return [
        f"{chart.title}, {label} model: {format_shares(chart.classes, shares)}"
        for chart in build_share_charts(base, aligned)
        for label, shares in chart.overall.items()
    ]


def list_round_share_lines(report: RoundReport) -> list[str]:
    """Return a line with the shares among a round's samples for each reward. Before training, they are held out."""
    if not report.round:
        return list_share_lines(report.evaluations[:1])
    lines = []
    for reward, shares in report.class_shares.items():
        named_shares = zip(shorten_class_names(list(shares)), shares.values(), strict=True)
        lines.append(f"{reward}: {', '.join(f'{name} {share:.0%}' for name, share in named_shares)}")
    return lines
