"""Group small rounds into blocks, which decide when a run saves a LoRA and a checkpoint."""

from __future__ import annotations

from raftdiff.config.schema import RunConfig
from raftdiff.core.algorithm import Algorithm

SAMPLES_PER_BLOCK = 256  # see `count_block_rounds`


def count_block_rounds(config: RunConfig) -> int:
    """Count the rounds in a block: as many as have `SAMPLES_PER_BLOCK` images together, at least 1.

    A small round is too little work to save, and too little evidence to judge. So a run does both for blocks of rounds.
    """
    if config.model.modality == "text" or config.prompts.per_round is None:
        return 1
    samples_per_round = config.prompts.per_round * config.sampling.samples_per_prompt
    return max(1, min(SAMPLES_PER_BLOCK // samples_per_round, config.evaluation.every))


def ends_block(config: RunConfig, algorithm: Algorithm, round: int, is_evaluated: bool) -> bool:
    """Return whether a round ends a block, so that its LoRA is saved. The first one does, to show results early."""
    return not algorithm.samples or is_evaluated or round == 1 or round % count_block_rounds(config) == 0


def count_rounds_per_checkpoint(config: RunConfig, algorithm: Algorithm) -> int:
    """Count the rounds between checkpoints. Those in between can be trained again from their stored samples."""
    saves_within_rounds = config.minutes or config.training.save_every_steps
    if saves_within_rounds or not algorithm.samples or algorithm.trains_on_sampling_steps:
        return 1
    if config.budget:  # only a checkpoint records the passes that the stored samples took
        return 1
    return count_block_rounds(config)
