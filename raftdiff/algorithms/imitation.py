"""The base class of RAFT and ReST, which fine-tune a model on its own best samples.

The papers minimize the negative log-likelihood of these samples, or for images the denoising loss. Guided or few-step
images do not follow the distribution that the denoiser models, so that loss has a gradient even without selection,
which degrades the model (docs/recipe.md#the-baseline). It cancels if each selected image is paired with a worse one of
its prompt, as a baseline.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from dataclasses import replace
from itertools import cycle
from typing import NamedTuple, cast

import torch
from pydantic.dataclasses import dataclass

from raftdiff.config.schema import NonNegativeFloat, RunConfig, UnitInterval
from raftdiff.core.algorithm import Algorithm
from raftdiff.core.policy import ImagePolicy, Policy
from raftdiff.core.types import Batch, Example, Group, Sample, ScoredSample, TrainingNoise
from raftdiff.functional.losses import signed_denoising_loss, weighted_loss
from raftdiff.functional.selection import Key, find_tied_for_last, pair_by_gap
from raftdiff.runtime.devices.memory import to_device

logger = logging.getLogger(__name__)


class Rows(NamedTuple):
    """The N samples of a batch of B examples: the winners, then their losers. The user's own examples have no loser."""

    samples: list[Sample]
    noise: TrainingNoise
    """A loser has the noise of its winner."""
    example_index_N: torch.Tensor

    @classmethod
    def from_batch(cls, batch: Batch) -> Rows:
        """List the samples of a batch."""
        paired = [index for index, example in enumerate(batch.examples) if example.others]
        samples = [*batch.samples, *(batch.examples[index].others[0].sample for index in paired)]
        indices = [*range(len(batch.examples)), *paired]
        return cls(samples, batch.noise.rows(indices), to_device(torch.tensor(indices), batch.weight_B.device))

    def sum_by_example(self, value_N: torch.Tensor, batch: Batch) -> torch.Tensor:
        """Add up the values of each winner and its loser, [B]."""
        return torch.zeros_like(batch.weight_B).index_add(0, self.example_index_N, value_N)


@dataclass(frozen=True, kw_only=True)
class Imitation(Algorithm):
    """Base class of algorithms whose rewards select and weight samples, and do not enter the loss.

    The defaults of the fields are the papers'. A run takes its own from raftdiff/config/recipes.py.
    """

    baseline: bool = False
    """Images only. Also train away from worse samples of the same prompt, so that selecting at random has no expected
    gradient. Runs on images turn it on unless they have a teacher or no sample to spare. `false` is the paper's."""
    kl_weight: NonNegativeFloat = 0.0
    """Weight of the KL penalty in the ranking. Double it for a milder LoRA, and halve it for a stronger one. For images
    it is relative to the spread of the rewards (docs/recipe.md#staying-near-the-base-model). For texts it is in units
    of the combined reward per nat, and RAFT takes 0.1 unless `combine` is `sum`."""
    reference_weight: UnitInterval = 0.0
    """With `baseline`, how strongly each round is drawn back towards the base model, from 0 to 1. What the rewards do
    not keep asking for then fades, instead of adding up. Costs a forward pass of each loser. Runs with another
    optimizer than `kfac` take 0.2."""
    keep_ties: bool = True
    """Also train on samples that are tied for the lowest reward, such as those of a prompt whose samples all score the
    same. Runs with a teacher turn it on. `true` is the paper's."""

    @classmethod
    def takes_small_rounds(cls, config: RunConfig) -> bool:
        """Return True with a baseline, without which a long run degrades. See `Algorithm.takes_small_rounds`."""
        return cls._uses_baseline(config)

    @classmethod
    def _uses_baseline(cls, config: RunConfig) -> bool:
        """Return whether a run trains an image model with a baseline."""
        # The difference between a teacher and the policy is not a bias, but what there is to learn.
        by_default = cls._leaves_losers(config) and not config.algorithm.teacher
        return config.model.modality == "image" and bool(config.algorithm.options.get("baseline", by_default))

    @classmethod
    def _leaves_losers(cls, config: RunConfig) -> bool:
        """Return whether a prompt has samples that are not selected."""
        return config.sampling.samples_per_prompt > 1

    @property
    def supported_policies(self) -> tuple[type[Policy], ...]:  # type: ignore[override]
        """Image policies with `baseline`, otherwise all policies."""
        return (ImagePolicy,) if self.baseline else ()

    @property
    def ranking_penalty(self) -> float:
        """`kl_weight`. See `Algorithm.ranking_penalty`."""
        return self.kl_weight

    @property
    def old_passes(self) -> float:
        """One for the loser of a pair. See `Algorithm.old_passes`."""
        return 1 / 2 if self.baseline else 0

    @property
    def reference_passes(self) -> float:
        """One for the loser of a pair. See `Algorithm.reference_passes`."""
        return 1 / 2 if self.baseline and self.reference_weight else 0

    def _drop_ties(self, selected: Sequence[ScoredSample], groups: Sequence[Group], round: int) -> list[ScoredSample]:
        """Drop the generated samples that were selected only because nothing was better, unless `keep_ties`."""
        tied_ids = set() if self.keep_ties else find_tied_for_last(groups)
        kept = [scored for scored in selected if scored.sample.is_user_data or scored.sample.id not in tied_ids]
        if selected and not kept:  # some ties are normal for a reward with few values
            logger.info("round %d: all selected samples are skipped, because they tie for the lowest reward", round)
        return kept

    def _add_losers(
        self, examples: Sequence[Example], rankings: Sequence[Sequence[ScoredSample]], round: int, key: Key | None
    ) -> list[Example]:
        """Pair the best sample of each prompt with its worst, the second best with the second worst, and so on.

        Args:
            examples: the selected samples. The user's own need no baseline, and are returned as they are.
            rankings: the samples of each prompt, best first.
            round: the number of the round.
            key: the value in which a winner must be better than its loser, or None if the rankings are random.
        """
        selected = {example.sample.id: example for example in examples}
        pairs = []
        for ranking in rankings:
            generated = [scored for scored in ranking if not scored.sample.is_user_data]
            winners = [scored for scored in generated if scored.sample.id in selected]
            losers = [scored for scored in reversed(generated) if scored.sample.id not in selected]
            if key is None:
                for winner, loser in zip(winners, cycle(losers)):
                    pairs.append(replace(selected[winner.sample.id], others=(Example(sample=loser.sample),)))
                continue
            for pair in pair_by_gap(winners, losers, generated, key):
                example = selected[pair.sample.id]
                pairs.append(replace(example, weight=pair.weight * example.weight, others=pair.others))
        kept = pairs + [example for example in examples if example.sample.is_user_data]
        if examples and not kept:
            logger.info("round %d: all selected samples are skipped, because no prompt has a worse one left", round)
        return kept

    def loss(self, policy: Policy, batch: Batch) -> tuple[torch.Tensor, dict[str, torch.Tensor]]:
        """Compute the weighted negative log-likelihood, or the loss with a baseline. See `Algorithm.loss`."""
        if not self.baseline:
            return weighted_loss(policy.per_sample_loss(batch.samples, batch.noise), batch.weight_B)
        return self._compute_loss_with_baseline(cast(ImagePolicy, policy), batch)

    def _compute_loss_with_baseline(
        self, policy: ImagePolicy, batch: Batch
    ) -> tuple[torch.Tensor, dict[str, torch.Tensor]]:
        """Draw the policy's predictions to the winners, and equally far from the losers."""
        rows = Rows.from_batch(batch)
        num_winners = len(batch.examples)
        # Only the losers' targets are mirrored. A batch without any takes one row, as sharded weights need the passes.
        start = min(num_winners, len(rows.samples) - 1)
        center_rows = (rows.samples[start:], rows.noise.rows(range(start, len(rows.samples))))
        with torch.no_grad():  # first, while no activations are held
            old = _predict(policy, batch.use_old_policy, *center_rows) if batch.updates else None
            reference = _predict(policy, policy.reference, *center_rows) if self.reference_weight else None
        output = policy.denoise(rows.samples, rows.noise)
        center = output.prediction[start:].detach() if old is None else old  # the first step has the old weights
        if reference is not None:
            center = center.lerp(reference, self.reference_weight)
        center = torch.cat([output.target[:start], center])
        sign_N = torch.ones_like(output.loss_B)
        sign_N[num_winners:] = -1
        error_N = signed_denoising_loss(output.prediction, center, output.target, sign_N)
        loss_B = batch.weight_B * rows.sum_by_example(output.loss_weight_B * error_N, batch)
        return loss_B, {"error": output.loss_B[:num_winners].detach()}


def _predict(
    policy: ImagePolicy,
    use_weights: Callable[[], AbstractContextManager[None]],
    samples: Sequence[Sample],
    noise: TrainingNoise,
) -> torch.Tensor:
    with use_weights():
        return policy.denoise(samples, noise).prediction
