"""A custom algorithm: rank-weighted training.

It trains on the better half of each prompt's samples, weighted by rank as in CMA-ES (Hansen, arXiv 1604.00772). Only
the order of the rewards matters, so squaring them or adding an outlier does not change the weights.

    python examples/my_algorithm.py                      # aligns the toy model with it: runs/my-algorithm
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Annotated

import torch
from pydantic import Field
from pydantic.dataclasses import dataclass

import raftdiff
from raftdiff import Algorithm, Batch, Example, Group, Phase, Policy, RunConfig


@dataclass(frozen=True, kw_only=True)
class RankWeighted(Algorithm):
    """Fine-tune on the best half of the model's own samples, weighted by their rank within the prompt."""

    fraction: Annotated[float, Field(gt=0, le=1)] = 0.5
    """Fraction of each prompt's scored samples to train on."""

    min_samples_per_prompt = 2

    def select(self, groups: Sequence[Group], *, round: int, seed: int, phase: Phase) -> list[Example]:
        """Select the best `fraction` of each prompt's samples, but at least one.

        Args:
            groups: the scored samples, grouped by prompt.
            round: unused.
            seed: unused, because the selection is deterministic.
            phase: unused.

        Returns:
            The training examples. Their weights are positive, with a mean of 1 for each prompt.
        """
        examples = []
        for group in groups:
            examples.extend(self._weight_by_rank(group))
        return examples

    def _weight_by_rank(self, group: Group) -> list[Example]:
        num_selected = max(1, int(self.fraction * len(group.scored)))
        best = raftdiff.select_best_per_group([group], keep=num_selected)
        weights = [math.log(len(best) + 0.5) - math.log(rank) for rank in range(1, len(best) + 1)]
        total_weight = math.fsum(weights)
        return [
            Example(sample=scored.sample, weight=weight * len(weights) / total_weight)
            for scored, weight in zip(best, weights, strict=True)
        ]

    def loss(self, policy: Policy, batch: Batch) -> tuple[torch.Tensor, dict[str, torch.Tensor]]:
        """Compute the weighted loss of each sample.

        Args:
            policy: the model to train.
            batch: B of the selected examples, with their noise.

        Returns:
            The losses, [B], and the metrics to log.
        """
        loss_B = policy.per_sample_loss(batch.samples, batch.noise)
        return raftdiff.weighted_loss(loss_B, batch.weight_B)


def main() -> None:
    """Align the toy model with the algorithm."""
    config = RunConfig.model_validate(
        {
            "name": "my-algorithm",
            "rounds": 2,
            "algorithm": {"name": "my_algorithm:RankWeighted", "options": {"fraction": 0.25}},
            "prompts": {"source": "shapes:single/256/1", "per_round": 64},
            "rewards": [{"name": "clip", "options": {"model": "shapes"}}],
            "sampling": {"batch_size": 64, "num_inference_steps": 12, "guidance_scale": 1.0},
            "training": {"learning_rate": 1e-3, "batch_size": 32, "steps": 60},
            "adapter": {"targets": "all"},
            "evaluation": {"prompts": "shapes:single/64/2", "held_out_rewards": [{"name": "shapes-oracle"}]},
        }
    )
    with raftdiff.create_display(config) as display:
        run = raftdiff.build(config, allow_code=True, display=display)
        result = raftdiff.run_rounds(run)
    print(result.verdict.message)
    print(result.report_path)


if __name__ == "__main__":
    main()
