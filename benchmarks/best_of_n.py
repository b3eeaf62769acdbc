"""Best of N without training, on the toy model: how much better the best of N candidates by the demo's rewards is
than a single one, in these rewards and in held-out ones.

    python -m benchmarks.best_of_n
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

import numpy as np

from raftdiff.assembly.build import build_policy, load_model
from raftdiff.assembly.rewards import build_reward
from raftdiff.config.loading import load_preset
from raftdiff.config.schema import PruningStage, RewardConfig
from raftdiff.core.policy import Policy
from raftdiff.core.reward import WeightedReward
from raftdiff.core.types import Prompt, Sample
from raftdiff.data.prompts import load_prompts
from raftdiff.functional.intervals import paired_interval
from raftdiff.pipelines.diffusion.policy import DiffusionPolicy
from raftdiff.reward_models.scoring import score_samples

from .common import format_interval, parse_args, print_table

PRUNINGS = [[(2, 1)], [(3, 1)], [(4, 1)], [(5, 1)], [(2, 4), (4, 1)], [(2, 4), (3, 2), (5, 1)]]


def main() -> None:
    options = parse_args(__doc__ or "", most=16, repeats=3, preset="claims")
    config = load_preset(options.preset)
    policy = build_policy(config, load_model(config.model))
    prompts = load_prompts(config.evaluation.prompts or config.prompts.source)
    candidates = options.most * options.repeats
    seeds = list(range(candidates)) * len(prompts)
    samples = policy.sample([prompt for prompt in prompts for _ in range(candidates)], seeds)
    watched = [RewardConfig(name=r.name, weight=0.0, options=r.options) for r in config.evaluation.held_out_rewards]
    scored = score_samples(samples, [build_reward(r) for r in (*config.rewards, *watched)], combine=config.combine)
    columns = ["reward", *scored[0].scores]
    values = np.array([[s.reward, *s.scores.values()] for s in scored], dtype=np.float32)
    value_PRNM = values.reshape(len(prompts), options.repeats, options.most, len(columns))
    clusters = [prompt.id for prompt in prompts for _ in range(options.repeats)]
    rows = []
    for n in (2**power for power in range(1, options.most.bit_length())):
        best_PR = value_PRNM[:, :, :n, 0].argmax(-1)
        best_PRM = np.take_along_axis(value_PRNM, best_PR[..., None, None], 2)[:, :, 0]
        gain_BM = (best_PRM - value_PRNM[:, :, 0]).reshape(len(clusters), len(columns))
        rows.append([str(n), *(format_interval(paired_interval(gain_B, clusters)) for gain_B in gain_BM.T)])
    print_table("\nThe best of N over the first of them, mean (95% interval)", ["N", *columns], rows)
    show_pruning(policy, prompts, [build_reward(r) for r in config.rewards])


def show_pruning(policy: Policy, prompts: Sequence[Prompt], rewards: Sequence[WeightedReward]) -> None:
    """How much of the gain of the best of 8 is left if candidates are pruned after some of the steps."""
    assert isinstance(policy, DiffusionPolicy)
    jobs = [(prompt, seed) for prompt in prompts for seed in range(8)]
    every, seeds = [prompt for prompt, _ in jobs], [seed for _, seed in jobs]
    passes = policy.passes
    scored = score_samples(policy.sample(every, seeds), rewards)
    whole = policy.passes - passes
    reward_PN = np.array([s.reward for s in scored], dtype=np.float64).reshape(-1, 8)
    best, mean = reward_PN.max(1).mean(), reward_PN.mean()
    rows = []
    for stages in PRUNINGS:
        pruning = [PruningStage(after=after, keep=keep) for after, keep in stages]
        passes = policy.passes
        found = policy.sample_best(every, seeds, pruning=pruning, rank=partial(score_previews, rewards))
        kept_PN = np.array([sample.pruned is None for sample in found]).reshape(-1, 8)
        gain = (reward_PN[kept_PN].mean() - mean) / (best - mean)
        same = (reward_PN.argmax(1) == kept_PN.argmax(1)).mean()
        name = ", then ".join(f"{keep} after step {after}" for after, keep in stages)
        rows.append([name, f"{(policy.passes - passes) / whole:.0%}", f"{gain:.0%}", f"{same:.0%}"])
    columns = ["candidates left", "passes", "gain of the best of 8", "the same image"]
    print_table(f"\nRejecting candidates early, in {policy.sampler.num_inference_steps} steps", columns, rows)


def score_previews(rewards: Sequence[WeightedReward], previews: Sequence[Sample]) -> list[float | None]:
    return [scored.reward for scored in score_samples(previews, rewards)]


if __name__ == "__main__":
    main()
