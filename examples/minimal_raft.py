"""RAFT with a baseline from public parts, without a run folder or a configuration file.

    python examples/minimal_raft.py my-lora

It aligns the built-in toy model with its aesthetic reward, in about a minute on a laptop. `raftdiff.align` has the
same kind of loss, and also finds the learning rate, evaluates each round, and resumes.
"""

import sys
from itertools import product
from pathlib import Path

import torch
from diffusers import DiffusionPipeline

import raftdiff

SHAPES = [f"a {color} {shape}" for color, shape in product(("red", "green", "blue"), ("circle", "square", "cross"))]
PROMPTS = [raftdiff.Prompt(text=text) for text in SHAPES]
HELD_OUT = [raftdiff.Prompt(text=text) for text in ("a yellow triangle", "a purple circle", "a red triangle")]
NUM_ROUNDS = 2
NUM_CANDIDATES = 8  # for each prompt
NUM_EPOCHS = 24  # each is one step here, because all pairs fit into a batch


def select_pairs(policy: raftdiff.DiffusionPolicy, reward: raftdiff.Reward, round: int) -> list[raftdiff.Sample]:
    """Return the best candidate of each prompt, followed by the worst of each."""
    winners = []
    losers = []
    for index, prompt in enumerate(PROMPTS):
        first_seed = (round * len(PROMPTS) + index) * NUM_CANDIDATES
        candidates = policy.sample([prompt] * NUM_CANDIDATES, range(first_seed, first_seed + NUM_CANDIDATES))
        reward_K = reward.score(candidates)
        winners.append(candidates[int(reward_K.argmax())])
        losers.append(candidates[int(reward_K.argmin())])
    return winners + losers


def train(
    policy: raftdiff.DiffusionPolicy, optimizer: torch.optim.Optimizer, samples: list[raftdiff.Sample], round: int
) -> None:
    """Train towards the winners and away from the losers. Both samples of a pair get the same noise."""
    num_pairs = len(samples) // 2
    sign_B = torch.tensor([1.0] * num_pairs + [-1.0] * num_pairs, device=policy.device)
    generator = torch.Generator().manual_seed(round)
    pair_indices = 2 * list(range(num_pairs))
    noises = [policy.draw_noise(samples[:num_pairs], generator).rows(pair_indices) for _ in range(NUM_EPOCHS)]
    with torch.no_grad():
        old_predictions = [policy.denoise(samples, noise).prediction for noise in noises]

    for noise, old_prediction in zip(noises, old_predictions, strict=True):
        output = policy.denoise(samples, noise)
        loss_B = raftdiff.signed_denoising_loss(output.prediction, old_prediction, output.target, sign_B)
        loss_B.mean().backward()
        optimizer.step()
        optimizer.zero_grad()


def evaluate(policy: raftdiff.DiffusionPolicy, reward: raftdiff.Reward) -> float:
    """Return the mean reward on the held-out prompts, always with the same seeds."""
    prompts = HELD_OUT * 8
    return float(reward.score(policy.sample(prompts, range(len(prompts)))).mean())


def main(output: Path) -> list[float]:
    """Train and export a LoRA. Return the held-out reward before the first round and after each."""
    pipeline = DiffusionPipeline.from_pretrained(raftdiff.model_path("shapes", "pipeline"))
    policy = raftdiff.DiffusionPolicy(
        pipeline,
        raftdiff.AdapterConfig(targets="linear"),
        num_inference_steps=10,
        guidance_scale=3.0,
        timesteps="high-noise",
        caption_dropout=0.0,
    )
    reward = raftdiff.AestheticReward(head="shapes", model="shapes")
    optimizer = torch.optim.AdamW(policy.parameters(), lr=5e-4)

    rewards = [evaluate(policy, reward)]
    for round in range(1, NUM_ROUNDS + 1):
        train(policy, optimizer, select_pairs(policy, reward, round), round)
        rewards.append(evaluate(policy, reward))
        print(f"round {round}: held-out reward {rewards[0]:.2f} -> {rewards[-1]:.2f}")
    policy.export(output)
    return rewards


if __name__ == "__main__":
    main(Path(sys.argv[1]))
