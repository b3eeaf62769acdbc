"""The loop of `raftdiff.align` without its run folder. It calls the same functions, and ends with the same weights.

python examples/minimal_raft.py my-lora          # the toy image model, in about a minute
python examples/minimal_raft.py my-lora text     # the toy language model
"""

import sys
from pathlib import Path

import raftdiff

IMAGE = {
    "prompts": "shapes:open/144",
    "rewards": ["shapes-rating"],
    "sampling": {"samples_per_prompt": 4, "batch_size": 32, "num_inference_steps": 10, "guidance_scale": 5.0},
}
TEXT = {
    "model": {"modality": "text", "path": "shapes"},
    "prompts": "shapes-text:translation/400",
    "rewards": ["shapes-translation"],
    "sampling": {"max_new_tokens": 32, "batch_size": 128},
}


def train(config: raftdiff.RunConfig, output: Path) -> raftdiff.PolicyEvaluation:
    """Train a LoRA, export it, and compare it with the base model."""
    run = raftdiff.build(config, allow_code=True)  # loads the model and the rewards, and fills in the recipe
    policy, algorithm, config = run.policy, run.algorithm, run.config
    noise_level = algorithm.noise_level  # None, unless it trains on trajectories
    with run.offloading:
        base_samples = raftdiff.sample_held_out(policy, run.held_out, config)
        policy.verify(base_samples[0])
        learner = raftdiff.Learner(policy, algorithm, config, base_samples)
        history = raftdiff.RewardHistory()  # the scale of each reward, and the prompts that have tied
        for round in range(1, config.rounds + 1):
            with learner.use_ema():
                samples = raftdiff.sample_candidates(policy, run.prompts, config, round, noise_level, history=history)
            groups = raftdiff.score_groups(samples, run.rewards, config, history=history)
            metrics = learner.update(groups, history=history)  # penalize, select, compute the gradients, step
            print(f"round {round}:", ", ".join(f"{name} {value:.3g}" for name, value in metrics.items()))
        with learner.use_average():
            policy.export(output)
            return raftdiff.evaluate(policy, run.rewards, run.held_out, config)


if __name__ == "__main__":
    settings = TEXT if "text" in sys.argv[2:] else IMAGE
    print(train(raftdiff.RunConfig(rounds=3, **settings), Path(sys.argv[1])).verdict.summary)
