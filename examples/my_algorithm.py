"""A custom algorithm: pairs of a better and a worse image, weighted by their ranks.

Only the order of the rewards matters, so squaring them or adding an outlier does not change the weights.

    python examples/my_algorithm.py                      # aligns the toy model with it: runs/my-algorithm
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, Any

import torch
from pydantic import Field
from pydantic.dataclasses import dataclass

import raftdiff
from raftdiff import Algorithm, Batch, Example, Group, ImagePolicy, Phase, RunConfig


@dataclass(frozen=True, kw_only=True)
class RankWeighted(Algorithm):
    """Train towards the better images of each prompt and away from the worse ones, weighted by rank alone."""

    decay: Annotated[float, Field(gt=0, le=1)] = 0.5
    """The weight of each further pair of a prompt, relative to the one before."""

    supported_policies = (ImagePolicy,)
    min_samples_per_prompt = 2
    baseline = True  # each example is a pair, and the loss needs the weights from the start of the round

    @classmethod
    def recipe(cls, config: RunConfig) -> dict[str, Any]:
        """Take the defaults of losses that compare good and bad images."""
        return raftdiff.CONTRASTIVE | {"training.epochs": 2}

    def select(self, groups: Sequence[Group], *, round: int, seed: int, phase: Phase) -> list[Example]:
        """Pair the best image of each prompt with the worst, the second best with the second worst, and so on."""
        examples = []
        for group in groups:
            ranked = raftdiff.rank_group(group)
            for rank, (winner, loser) in enumerate(zip(ranked, reversed(ranked), strict=True)):
                if winner.reward > loser.reward:
                    others = (Example(sample=loser.sample),)
                    examples.append(Example(sample=winner.sample, weight=self.decay**rank, others=others))
        return examples

    def loss(self, policy: ImagePolicy, batch: Batch) -> tuple[torch.Tensor, dict[str, torch.Tensor]]:
        """Move the prediction towards the winner, and equally far away from the loser."""
        samples = [*batch.samples, *batch.losers]
        noise = batch.noise.rows(2 * list(range(len(batch.examples))))  # both images of a pair get the same noise
        with torch.no_grad(), batch.use_old_policy():
            old_prediction = policy.denoise(samples, noise).prediction
        output = policy.denoise(samples, noise)
        sign_N = torch.cat([torch.ones_like(batch.weight_B), -torch.ones_like(batch.weight_B)])
        loss_N = raftdiff.signed_denoising_loss(output.prediction, old_prediction, output.target, sign_N)
        winner_loss_B, loser_loss_B = loss_N.chunk(2)
        return batch.weight_B * (winner_loss_B + loser_loss_B), {"winner_loss": winner_loss_B.detach()}

    @property
    def old_passes(self) -> float:
        """Each image also takes a pass of the old weights."""
        return 1


SETTINGS = {
    "name": "my-algorithm",
    "rounds": 6,
    "algorithm": {"name": "my_algorithm:RankWeighted", "options": {"decay": 0.25}},
    "prompts": {"source": "shapes:single/256/1", "per_round": 8},
    "rewards": ["shapes-rating"],
    "sampling": {"samples_per_prompt": 4, "batch_size": 32, "num_inference_steps": 10, "guidance_scale": 5.0},
    "evaluation": {"prompts": "shapes:single/32/2", "seeds_per_prompt": 2, "every": 6, "other_prompts": []},
}


def main() -> None:
    """Align the toy model with the algorithm."""
    config = RunConfig.model_validate(SETTINGS)
    with raftdiff.create_display(config) as display:
        run = raftdiff.build(config, allow_code=True, display=display)
        result = raftdiff.run_rounds(run)
    print(result.verdict.message)
    print(result.report_path)


if __name__ == "__main__":
    main()
