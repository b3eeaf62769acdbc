"""Many seeds of one prompt, before and after training."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from raftdiff.core.types import PairedEvaluation, Sample
from raftdiff.verdict.health import Variety, compare_layouts

from .images import SampleView, pair_samples, view_sample

MIN_SHOWN_SEEDS = 8
MAX_SHOWN_SEEDS = 16


class SeedRows(NamedTuple):
    """The images of both models for one prompt, in the order of their seeds."""

    prompt: str
    before: list[SampleView]
    after: list[SampleView]
    layouts: Variety
    """The variety in layout, over all prompts."""


def view_seed_rows(pair: PairedEvaluation, *sources: tuple[Sequence[Sample], Sequence[Sample]]) -> SeedRows | None:
    """Show the first prompt of the first source with enough seeds. A source is the samples of both models."""
    for before, after in sources:
        of_first_prompt = [sample for sample in before if sample.prompt.id == before[0].prompt.id]
        pairs = pair_samples(of_first_prompt, after, MAX_SHOWN_SEEDS)
        if len(pairs) >= MIN_SHOWN_SEEDS and before[0].image is not None:
            return SeedRows(
                prompt=before[0].prompt.text,
                before=[view_sample(sample) for sample, _ in pairs],
                after=[view_sample(sample) for _, sample in pairs],
                layouts=compare_layouts(pair.aligned[0], pair.base[0]),
            )
    return None
