"""Count the samples of the final evaluation, for the loop, the estimate of the time left and `raftdiff plan`."""

from __future__ import annotations

from raftdiff.config.schema import RunConfig
from raftdiff.reporting.seed_rows import MIN_SHOWN_SEEDS
from raftdiff.verdict.sequential import list_full_size_looks, list_looks, list_other_looks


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
