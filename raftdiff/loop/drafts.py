"""Choose the seeds of a round by drafts, which are their images in fewer steps (Sol-RL, arXiv 2604.06916)."""

from __future__ import annotations

from raftdiff.config.schema import DraftConfig
from raftdiff.core.policy import Sampler
from raftdiff.core.types import Prompt
from raftdiff.functional.seeds import derive_sample_seed
from raftdiff.functional.selection import select_drafts
from raftdiff.reward_models.scoring import score_samples

from .run import Run


def choose_seeds(run: Run, sampler: Sampler, draft: DraftConfig, prompt: Prompt, round: int) -> list[int]:
    """Score a draft for each of a prompt's K seeds, and return the `draft.keep` seeds to sample again.

    The drafts are discarded, because a model that is trained on them learns their blur.
    """
    config = run.config
    settings = config.sampling
    seeds = [derive_sample_seed(config.seed, round, prompt.id, index) for index in range(settings.samples_per_prompt)]
    drafts = sampler.sample_drafts([prompt] * len(seeds), seeds, draft.steps)

    rewards = [weighted for weighted in run.rewards if weighted.weight]
    scored = score_samples(drafts, rewards, combine=config.combine, batch_size=settings.batch_size, max_failed=1.0)
    reward_K = [candidate.reward for candidate in scored]
    chosen = select_drafts(reward_K, draft.keep, with_losers=run.algorithm.pairs or run.algorithm.baseline)
    return [seeds[index] for index in chosen]
