"""A custom algorithm: rank-weighted training.

It trains on the better half of each prompt's samples, weighted by rank as in CMA-ES (Hansen, arXiv 1604.00772). Only
the order of the rewards matters, so squaring them or adding an outlier does not change the weights.

    python examples/my_algorithm.py                      # aligns the embedded model with it: runs/my-algorithm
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

    share: Annotated[float, Field(gt=0, le=1)] = 0.5
    """Share of each prompt's scored samples to train on."""

    min_samples_per_prompt = 2

    def select(self, groups: Sequence[Group], *, round: int, seed: int, phase: Phase) -> list[Example]:
        """The best `share` of each prompt's samples, but at least one, with weights whose mean is 1."""
        return [example for group in groups for example in self._weight_by_rank(group)]

    def _weight_by_rank(self, group: Group) -> list[Example]:
        best = raftdiff.select_best_per_group([group], keep=max(1, int(self.share * len(group.scored))))
        raw = [math.log(len(best) + 0.5) - math.log(rank) for rank in range(1, len(best) + 1)]
        return [
            Example(sample=scored.sample, weight=weight * len(raw) / math.fsum(raw))
            for scored, weight in zip(best, raw, strict=True)
        ]

    def loss(self, policy: Policy, batch: Batch) -> tuple[torch.Tensor, dict[str, torch.Tensor]]:
        """The weighted error of each sample."""
        return raftdiff.weighted_loss(policy.per_sample_loss(batch.samples, batch.noise), batch.weight_B)


def main() -> None:
    config = RunConfig.model_validate(
        {
            "name": "my-algorithm",
            "rounds": 2,
            "algorithm": {"name": "my_algorithm:RankWeighted", "options": {"share": 0.25}},
            "prompts": {"source": "shapes:single/256/1", "per_round": 64},
            "rewards": [{"name": "clip", "options": {"model": "shapes"}}],
            "sampling": {"batch_size": 64, "num_inference_steps": 12, "guidance_scale": 1.0},
            "training": {"learning_rate": 1e-3, "batch_size": 32, "steps": 60},
            "adapter": {"targets": "all"},
            "evaluation": {"prompts": "shapes:single/64/2", "held_out_rewards": [{"name": "shapes-oracle"}]},
        }
    )
    result = raftdiff.run_rounds(raftdiff.build(config, allow_code=True))
    print(result.verdict.message)
    print(result.report_path)


if __name__ == "__main__":
    main()
