"""A custom reward: the colorfulness of an image.

The metric is from Hasler and Süsstrunk (2003), "Measuring colorfulness in natural images", eq. 2.

    python examples/my_reward.py          # aligns the toy model with it: runs/my-reward
    raftdiff train run.yaml --allow-code

where run.yaml contains

    rewards: [{name: "examples/my_reward.py:ColorfulnessReward", weight: 1.0, options: {scale: 0.5}}]
"""

from __future__ import annotations

import torch
from diffusers import DiffusionPipeline

import raftdiff
from raftdiff import Modality, Sample, SampleReward


class ColorfulnessReward(SampleReward):
    """How colorful the image is: 0 for gray, above 100 for extremely colorful."""

    name = "colorfulness"
    modality: Modality = "image"

    def __init__(self, *, scale: float = 1.0) -> None:
        """Initialize the reward.

        Args:
            scale: the factor to multiply the colorfulness by.
        """
        self._scale = scale

    def score_sample(self, sample: Sample) -> float:
        """Compute the colorfulness of one image.

        Args:
            sample: a sample whose image is uint8 [3, H, W].

        Returns:
            The colorfulness times `scale`.
        """
        assert sample.image is not None  # the modality is "image"
        red, green, blue = sample.image.double()
        red_green = red - green
        yellow_blue = (red + green) / 2 - blue
        opponents_CN = torch.stack([red_green, yellow_blue]).flatten(1)
        std_C = opponents_CN.std(dim=1, correction=0)
        mean_C = opponents_CN.mean(dim=1)
        return self._scale * float(std_C.norm() + 0.3 * mean_C.norm())


def main() -> None:
    """Align the toy model with the reward."""
    pipeline = DiffusionPipeline.from_pretrained(raftdiff.model_path("shapes", "pipeline"), use_safetensors=True)
    result = raftdiff.align(
        pipeline,
        prompts="shapes:single/256/1",
        held_out="shapes:single/64/2",
        reward=ColorfulnessReward(),
        held_out_rewards=["shapes-oracle"],  # measured, never trained on
        name="my-reward",
        rounds=4,
        prompts_per_round=8,
        evaluation={"every": 1, "num_interim_prompts": None},
        sampling={"samples_per_prompt": 8, "batch_size": 64, "num_inference_steps": 16, "guidance_scale": 1.0},
    )
    print(result.verdict.message)
    print(result.report_path)


if __name__ == "__main__":
    main()
