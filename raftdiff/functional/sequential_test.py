"""How many seeds the final evaluation takes (docs/troubleshooting.md#the-final-evaluation).

It is a group sequential test with the Haybittle-Peto boundary (Haybittle, 1971; Peto et al., 1976). An early look ends
it only on overwhelming evidence, so that the last look can use the usual 95% interval.
"""

from __future__ import annotations

import math

import numpy as np

from raftdiff.config.schema import RunConfig
from raftdiff.core.types import PairedEvaluation

from .faults import find_sample_fault
from .history import History
from .intervals import MIN_COUNT, gain_interval

EARLY_LEVEL = 0.998  # of the interval that ends the test before its last look
MAX_SEED_FACTOR = 3.5  # 7 seeds of 48 prompts find a useful gain in 4 of 5 runs (docs/results.md#error-rates)


def count_observations(num_prompts: int, seeds_per_prompt: int) -> int:
    """Count the independent observations of an evaluation: its prompts, or the seeds of the only one."""
    return seeds_per_prompt if num_prompts == 1 else num_prompts


def list_looks(config: RunConfig, num_prompts: int) -> list[int]:
    """Return the seeds for each prompt at each look, such as [2, 4, 7]. Empty if no seeds could show a gain."""
    num_seeds = config.evaluation.seeds_per_prompt
    max_seeds = config.evaluation.max_final_seeds
    if max_seeds == 0 or not config.trained_rewards or count_observations(num_prompts, num_seeds) < MIN_COUNT:
        return []
    max_seeds = max_seeds or math.ceil(MAX_SEED_FACTOR * num_seeds)
    looks = []
    while num_seeds < max_seeds:
        looks.append(num_seeds)
        num_seeds *= 2
    return [*looks, max_seeds]


def needs_fresh_seeds(config: RunConfig, num_prompts: int, num_candidates: int) -> bool:
    """Return whether the first look needs its own samples.

    An interim evaluation serves as that look if it took all `num_prompts`, and had no choice among several rounds.
    """
    is_partial = (config.evaluation.num_interim_prompts or num_prompts) < num_prompts
    return bool(list_looks(config, num_prompts)) and (num_candidates > 1 or is_partial)


def choose_next_look(config: RunConfig, num_prompts: int, latest: PairedEvaluation) -> int | None:
    """Return the seeds for each prompt at the look after `latest`, or None if the test has ended."""
    later_looks = [num_seeds for num_seeds in list_looks(config, num_prompts) if num_seeds > latest.seeds_per_prompt]
    evidence = History.from_pair(config, latest)
    if not later_looks or find_sample_fault(evidence, latest.round):
        return None
    gain_N = np.subtract(latest.aligned[0].per_sample["reward"], latest.base[0].per_sample["reward"])
    gain = gain_interval(gain_N, evidence.label_prompts(len(gain_N)), level=EARLY_LEVEL)
    is_open = gain.low <= 0 and gain.high >= evidence.useful_gain
    return later_looks[0] if is_open else None
