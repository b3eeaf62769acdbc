"""The reports of a run, built from given outputs and scores without a model."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cache, lru_cache
from typing import Any

import numpy as np
import torch

from raftdiff.config.recipes import fill_rounds
from raftdiff.config.schema import RunConfig
from raftdiff.core.types import (
    Completion,
    Evaluation,
    FinalPart,
    Interval,
    PairedEvaluation,
    Prompt,
    RoundReport,
    Sample,
)
from raftdiff.functional.preferences import pairwise_accuracy
from raftdiff.verdict.diversity import Signature, compute_diversity, compute_signature, group_by_prompt
from raftdiff.verdict.evaluation import HELD_OUT_PAIRS, compute_statistics, summarize_evaluation
from raftdiff.verdict.history import History
from raftdiff.verdict.verdict import Verdict, collect_evidence, compute_run_verdict


@dataclass(frozen=True)
class _Outputs:
    """Samples that can be the key of a cache: `contents` has all that `_measure` reads of them."""

    samples: Sequence[Sample] = field(default=(), compare=False)
    contents: tuple[object, ...] = ()


@lru_cache(maxsize=2)  # the base model's and the latest: signatures are much larger than these images
def _compute_signatures(outputs: _Outputs) -> list[Signature]:
    return [compute_signature(sample) for sample in outputs.samples]


@cache  # most tests draw the same images, and differ only in the scores
def _measure(outputs: _Outputs, base: _Outputs) -> tuple[dict[str, float], dict[str, float]]:
    """Return the diversity of each prompt, and the statistics."""
    diversity = {prompt: compute_diversity(group) for prompt, group in group_by_prompt(outputs.samples).items()}
    base_signatures = _compute_signatures(base)
    signatures = _compute_signatures(outputs)
    return diversity, compute_statistics(outputs.samples, signatures, base_signatures)


class SimulatedRun:
    """Builds the reports of a run from the outputs and scores of each model, starting with the base model's."""

    def __init__(
        self, weights: Mapping[str, float] | None = None, *, prompts: int = 24, seeds: int = 2, **settings: Any
    ):
        self.weights = {"clip": 1.0} if weights is None else weights
        rewards = [{"name": name, "weight": weight} for name, weight in self.weights.items()]
        evaluation = {"seeds_per_prompt": seeds, **settings}
        self.config = fill_rounds(RunConfig(rewards=rewards, data="pairs", evaluation=evaluation))
        self.size = prompts * seeds
        self.prompts = [Prompt(text=str(index // seeds)) for index in range(self.size)]
        self.rng = np.random.default_rng(0)
        self.reports: list[RoundReport] = []
        self.base_outputs = _Outputs()
        self.meanings: dict[str, str] = {}

    def draw_images(self, contrast: float = 1.0) -> list[torch.Tensor]:
        return list(torch.tensor(128 + contrast * self.rng.uniform(-100, 100, (self.size, 3, 4, 4))).to(torch.uint8))

    def draw_scores(self, mean: float, std: float = 1.0) -> np.ndarray:
        noise_N = self.rng.normal(size=self.size)
        return mean + std * (noise_N - noise_N.mean()) / noise_N.std()

    def add(
        self,
        outputs: Sequence[Any] | None = None,
        *,
        right_pairs: tuple[int, int] | None = None,
        truncated: int = 0,
        norm: float = 1.0,
        entropy: float = 1.0,
        **scores: Any,
    ) -> SimulatedRun:
        """Evaluate a model. A score is an array, or the mean of values with a std of 1. Empty texts are invalid."""
        samples = []
        for index, output in enumerate(outputs or self.draw_images()):
            sample = Sample(id=str(index), prompt=self.prompts[index], seed=index)
            if isinstance(output, str):
                log_prob_T = torch.tensor([-entropy])
                completion = Completion(tokens_T=torch.ones(1), log_prob_T=log_prob_T, finished=index >= truncated)
                samples.append(
                    replace(sample, text=output, completion=completion, invalid_reason=None if output else "empty")
                )
            else:
                samples.append(replace(sample, image=output, prediction_norm=norm))
        values = {
            name: torch.tensor(self.draw_scores(value) if np.isscalar(value) else value)
            for name, value in scores.items()
        }
        contents = [(sample.prompt.id, sample.text, np.asarray(sample.image).dumps()) for sample in samples]
        current = _Outputs(samples, (entropy, *contents))
        diversity, statistics = _measure(current, self.base_outputs)
        evaluation = summarize_evaluation(
            samples,
            values,
            guidance_scale=1.0,
            diversity=dict(diversity),
            weights=self.weights,
            statistics=dict(statistics),
            judges=[name for name in scores if name not in self.weights],
            penalties=self.config.penalties,
            meanings=self.meanings,
            base=self.reports[0].evaluations[0] if self.reports else None,
        )
        if right_pairs:
            evaluation = replace(
                evaluation, metrics={HELD_OUT_PAIRS: self._get_accuracy(*right_pairs), **evaluation.metrics}
            )
        if not self.reports:
            self.base_outputs = current
        counts = {"requested": 0, "scored": 0, "failed": 0, "skipped": 0, "selected": 0}
        report = RoundReport(round=len(self.reports), rewards={}, training={}, evaluations=(evaluation,), **counts)
        self.reports.append(report)
        return self

    def _get_accuracy(self, right: int, count: int) -> Interval:
        if not self.reports:
            return Interval(mean=0.5, low=0.5, high=0.5, count=count)
        return pairwise_accuracy(np.where(np.arange(count) < right, 1.0, -1.0), [str(index) for index in range(count)])

    def write_texts(self, prefix: str = "") -> list[str]:
        """Return a different text for each sample."""
        return [f"{prefix} one {index} two {index}" for index in range(self.size)]

    @property
    def verdict(self) -> Verdict:
        return compute_run_verdict(self.config, self.reports)

    @property
    def pair(self) -> PairedEvaluation:
        """The base model and round 1, as a part of another run's final evaluation."""
        base, aligned = (report.evaluations for report in self.reports)
        return PairedEvaluation(round=1, seeds_per_prompt=self.history.seeds_per_prompt, base=base, aligned=aligned)

    def finish(self, part: FinalPart, other: SimulatedRun) -> SimulatedRun:
        """Take the two evaluations of `other` as a part of the final evaluation."""
        self.reports[-1] = replace(self.reports[-1], final={part: other.pair})
        return self

    @property
    def history(self) -> History:
        return History.from_reports(self.config, self.reports)

    @property
    def exported(self) -> Evaluation:
        return collect_evidence(self.config, self.reports)["held-out"].aligned[0]
