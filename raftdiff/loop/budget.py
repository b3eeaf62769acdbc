"""How much work a run does. The loop follows these rules, and `raftdiff plan` counts with them."""

from __future__ import annotations

import math
from collections.abc import Sequence

from raftdiff.config.schema import RunConfig
from raftdiff.core.algorithm import Algorithm
from raftdiff.core.types import RoundReport
from raftdiff.reporting.previews import NUM_PREVIEWS
from raftdiff.reporting.seed_rows import MIN_SHOWN_SEEDS
from raftdiff.training.round_size import compute_round_size
from raftdiff.verdict.sequential import list_full_size_looks, list_looks, list_other_looks

NUM_NOISE_DRAWS = 8  # of noise and timesteps for each held-out image, the same for every model
SAMPLES_PER_BLOCK = 256  # see `count_block_rounds`
MIN_EMPTY_ROUNDS = 2  # in a row that select nothing, before the run stops
MAX_PREVIEW_FRACTION = 0.03  # of the work of a run
HELD_OUT_LOSS = "held_out_loss"  # among the training metrics of a round, if supervised training holds out examples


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


def is_preview_due(
    config: RunConfig, algorithm: Algorithm, round: int, *, num_prompts: int, num_held_out: int, num_examples: int
) -> bool:
    """Return whether a round generates previews, unless it is evaluated: each one, or as often as their cost allows.

    The counts are those of the training prompts, the held-out prompts and the examples in `data.path`.
    """
    if config.model.modality != "image":
        return False
    sampling = config.sampling
    evaluation = config.evaluation
    # All work is counted for each round, in units of one evaluation image.
    if algorithm.trains_on == "data":
        num_passes = compute_round_size(config.training, num_examples, min_steps=1).num_rows * algorithm.passes(1)
        round_work = num_passes / (2 * sampling.num_inference_steps)  # guidance doubles the passes of an image
    else:
        num_samples = min(num_prompts, config.prompts.per_round or num_prompts) * sampling.samples_per_prompt
        round_work = num_samples * sampling.num_rollout_steps / sampling.num_inference_steps
    num_evaluated = min(num_held_out, evaluation.num_interim_prompts or num_held_out) * evaluation.seeds_per_prompt
    num_evaluations = 1 / evaluation.every + 3 / config.rounds  # with the base model's, and both models' at the end
    allowed_work = MAX_PREVIEW_FRACTION * (round_work + num_evaluations * num_evaluated)

    interval = math.ceil(NUM_PREVIEWS * (1 - 1 / evaluation.every) / allowed_work)
    if interval <= 1:
        return True
    block_rounds = count_block_rounds(config) if algorithm.samples else 1
    return round % (block_rounds * math.ceil(interval / block_rounds)) == 0  # so that its LoRA is saved


def get_stop_reason(config: RunConfig, reports: Sequence[RoundReport], spent: int) -> str | None:
    """Check the stopping conditions that do not depend on evaluations: empty rounds, overfitting and the budget.

    `spent` is the number of denoiser passes so far, without those of evaluations. Returns why the run stops, or None.
    """
    max_empty_rounds = max(MIN_EMPTY_ROUNDS, count_block_rounds(config))
    latest = reports[1:][-max_empty_rounds:]
    if len(latest) == max_empty_rounds and not any(report.selected for report in latest):
        return f"{max_empty_rounds} rounds in a row selected nothing to train on"
    losses = [report.training[HELD_OUT_LOSS] for report in reports[-2:] if HELD_OUT_LOSS in report.training]
    if config.evaluation.early_stopping and len(losses) == 2 and losses[1] > losses[0]:
        return (
            f"the loss on the held-out examples rose from {losses[0]:.4g} to {losses[1]:.4g}, so the model has begun "
            "to overfit (evaluation.early_stopping)"
        )
    if spent >= (config.budget or math.inf):
        return f"the budget of {config.budget} passes is used up ({spent} passes)"
    return None


def count_other_samples(config: RunConfig, num_prompts: int, look: int = 0) -> int:
    """Count the samples that both models generate for `evaluation.other_prompts`, up to the look with this index."""
    return 2 * num_prompts * list_other_looks(config, num_prompts)[look]


def count_full_size_samples(config: RunConfig, num_prompts: int, look: int = 0) -> int:
    """Count the same for `evaluation.full_size`. 0 if it is not set."""
    return 2 * num_prompts * list_full_size_looks(config, num_prompts)[look] if config.evaluation.full_size else 0


def count_look_samples(config: RunConfig, num_prompts: int, num_seeds: int) -> int:
    """Count the samples that both models generate for some seeds of the final evaluation, at all guidance scales."""
    return 2 * num_prompts * num_seeds * max(1, len(config.evaluation.guidance_scales))


def count_full_size_ratio(config: RunConfig) -> float:
    """Return the pixels of an image at `evaluation.full_size` over those in training, or 1 if either is not set."""
    size = config.evaluation.full_size
    trained = config.sampling.sizes[0] if config.sampling.sizes else config.model
    if size is None or trained.height is None or trained.width is None:
        return 1.0
    return size.height * size.width / (trained.height * trained.width)


def count_many_seed_images(config: RunConfig, num_prompts: int) -> int:
    """Count the images of both models that show many seeds of one prompt, if the final evaluation may have too few."""
    has_few_seeds = config.model.modality == "image" and config.evaluation.seeds_per_prompt < MIN_SHOWN_SEEDS
    return 2 * MIN_SHOWN_SEEDS if has_few_seeds and list_looks(config, num_prompts) else 0
