"""Time passes with the LoRA of a finished run and without. It runs as a script, with this version and older ones.

python benchmarks/timed_passes.py run.yaml
"""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Callable
from statistics import median

import torch

from raftdiff.assembly.build import build
from raftdiff.config.loading import load_config
from raftdiff.storage.checkpoints import CheckpointManager

RATIOS_FILE = "pass-ratios.json"
NUM_REPEATS = 3


def measure_seconds(function: Callable[[], object]) -> float:
    start = time.process_time()
    function()
    return time.process_time() - start


def main() -> None:
    config = load_config(sys.argv[1])
    run = build(config)
    policy = run.policy
    policy.load_adapter(CheckpointManager(config.paths.checkpoints).load(config.rounds).tensors("ema"))
    seeds = range(config.sampling.batch_size)
    prompts = [run.prompts[0]] * len(seeds)
    samples = policy.sample(prompts, seeds)
    noise = policy.draw_noise(samples, torch.Generator())

    def sample() -> None:
        policy.sample(prompts, seeds)

    @torch.no_grad()
    def predict() -> None:
        policy.denoise(samples, noise)

    def train() -> None:
        policy.backward(policy.per_sample_loss(samples, noise).sum())

    def compare(with_lora: Callable[[], None], plain: Callable[[], None], repeats: int) -> float:
        ratios = []
        for _ in range(repeats):
            seconds = measure_seconds(with_lora)
            with policy.reference():
                ratios.append(seconds / measure_seconds(plain))
        return median(ratios)

    ratios = {
        "sampling": compare(sample, sample, NUM_REPEATS),
        "prediction without gradients": compare(predict, predict, 3 * NUM_REPEATS),
        "forward and backward": compare(train, predict, NUM_REPEATS),
    }
    (config.folder / RATIOS_FILE).write_text(json.dumps(ratios), encoding="utf-8")


if __name__ == "__main__":
    main()
