"""The base class of RAFT and ReST, which fine-tune a model on its own best samples.

The papers minimize the negative log-likelihood of these samples, or for images the denoising loss. Guided or few-step
images do not follow the distribution that the denoiser models, so that loss has a gradient even without selection,
which degrades the model (docs/recipe.md#the-baseline). It cancels if each selected image is paired with a worse one of
its prompt, as a baseline.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable, Sequence
from contextlib import AbstractContextManager
from dataclasses import replace
from itertools import cycle
from typing import cast

import torch
from pydantic.dataclasses import dataclass

from raftdiff.config.schema import NonNegativeFloat, RunConfig, UnitInterval
from raftdiff.core.algorithm import Algorithm
from raftdiff.core.policy import ImagePolicy, Policy
from raftdiff.core.types import Batch, Example, Group, ScoredSample
from raftdiff.functional.losses import signed_denoising_loss, weighted_loss
from raftdiff.functional.selection import find_tied_for_last, reward_key
from raftdiff.runtime.devices.memory import to_device

logger = logging.getLogger(__name__)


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
        self, examples: Sequence[Example], rankings: Iterable[Sequence[ScoredSample]], round: int, *, by_gap: bool
    ) -> list[Example]:
        """Pair the best sample of each prompt with its worst, the second best with the second worst, and so on.

        Args:
            examples: the selected samples. The user's own need no baseline, and are returned as they are.
            rankings: the samples of each prompt, best first.
            round: the number of the round.
            by_gap: a close pair says little, so weight each by its gap, relative to that between the prompt's best
                and worst sample, and leave out ties. False if the rankings are random.
        """
        selected = {example.sample.id: example for example in examples}
        pairs = []
        for ranking in rankings:
            generated = [scored for scored in ranking if not scored.sample.is_user_data]
            winners = [scored for scored in generated if scored.sample.id in selected]
            losers = [scored for scored in reversed(generated) if scored.sample.id not in selected]
            for winner, loser in zip(winners, cycle(losers)):
                example = selected[winner.sample.id]
                weight = example.weight
                if by_gap:
                    gap = reward_key(winner) - reward_key(loser)
                    if gap <= 0:
                        continue
                    weight *= gap / (reward_key(generated[0]) - reward_key(generated[-1]))
                pairs.append(replace(example, weight=weight, others=(Example(sample=loser.sample),)))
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
        # The N rows are the winners, then their losers with the same noise. The user's own examples have no loser.
        num_winners = len(batch.examples)
        paired = [index for index, example in enumerate(batch.examples) if example.others]
        samples = [*batch.samples, *(batch.examples[index].others[0].sample for index in paired)]
        example_indices = [*range(num_winners), *paired]
        example_index_N = to_device(torch.tensor(example_indices), batch.weight_B.device)
        # Only the losers' targets are mirrored. A batch without any takes one row, as sharded weights need the passes.
        start = min(num_winners, len(samples) - 1)

        @torch.no_grad()
        def predict_losers(weights: AbstractContextManager[None]) -> torch.Tensor:
            with weights:
                return policy.denoise(samples[start:], batch.noise.rows(example_indices[start:])).prediction

        # These two come first, while no activations are held.
        old = predict_losers(batch.use_old_policy()) if batch.updates else None
        reference = predict_losers(policy.reference()) if self.reference_weight else None
        output = policy.denoise(samples, batch.noise.rows(example_indices))
        center = output.prediction[start:].detach() if old is None else old  # the first step has the old weights
        if reference is not None:
            center = center.lerp(reference, self.reference_weight)
        center = torch.cat([output.target[:start], center])
        sign_N = torch.ones_like(output.loss_B)
        sign_N[num_winners:] = -1
        error_N = signed_denoising_loss(output.prediction, center, output.target, sign_N)
        pair_loss_B = torch.zeros_like(batch.weight_B).index_add(0, example_index_N, output.loss_weight_B * error_N)
        return batch.weight_B * pair_loss_B, {"error": output.loss_B[:num_winners].detach()}
