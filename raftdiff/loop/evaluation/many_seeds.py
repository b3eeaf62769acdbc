"""Generate many seeds of one prompt, with which the report shows whether all images look alike."""

from __future__ import annotations

from pathlib import Path

from raftdiff.core.policy import AdaptedSampler
from raftdiff.core.types import PairedEvaluation, Prompt
from raftdiff.reporting.seed_rows import MIN_SHOWN_SEEDS
from raftdiff.stages.context import Context
from raftdiff.stages.generation import make_evaluation_jobs, run_jobs
from raftdiff.storage.samples import open_seeds_store


def draw_many_seeds(
    policy: AdaptedSampler, prompt: Prompt, pair: PairedEvaluation, context: Context, folder: Path
) -> None:
    """Generate the images of the base model and of the one that `pair` evaluates. All processes must call this."""
    config = context.config
    jobs = make_evaluation_jobs([prompt], MIN_SHOWN_SEEDS, seed=config.seed, sizes=config.sampling.sizes)
    scale = pair.base[0].guidance_scale
    store = open_seeds_store(folder, scale, pair.strength)
    with context.stage(pair.round, "preview", 2 * len(jobs)):
        with policy.reference():
            run_jobs(context, policy, jobs, store, 0, guidance_scale=scale)
        run_jobs(context, policy, jobs, store, pair.round, guidance_scale=scale)
