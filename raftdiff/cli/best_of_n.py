"""What `raftdiff sample --best-of` prints about its search."""

from __future__ import annotations

import math
from collections.abc import Sequence
from statistics import fmean

from raftdiff.assembly.best_of_n import BestCandidate
from raftdiff.core.types import Group, ScoredSample
from raftdiff.functional.best_of_n import compute_kl_bound
from raftdiff.functional.intervals import two_way_interval
from raftdiff.functional.selection import reward_key
from raftdiff.runtime.processes.terminal import Table

COMBINED_LABEL = "(combined)"  # of the last row of the results table


def build_results_table(winners: Sequence[BestCandidate]) -> Table:
    """Compare the mean of all candidates with that of the best ones in each reward, and in their combination.

    The 95% interval is that of the gain, over prompts and seeds.
    """
    table = Table("reward", "mean of all", "mean of the best", "gain", "95% interval")
    names: list[str | None] = list(dict.fromkeys(name for winner in winners for name in winner.scored.scores))
    if len(names) > 1:
        names.append(None)
    for name in names:
        best_rewards = []
        group_means = []
        applicable = [winner for winner in winners if name is None or name in winner.scored.scores]
        prompt_ids = [winner.group.prompt.id for winner in applicable]
        for winner in applicable:
            best_rewards.append(_get_reward(winner.scored, name))
            group_means.append(fmean(_get_reward(scored, name) for scored in winner.group.scored))
        gains = [best - mean for best, mean in zip(best_rewards, group_means, strict=True)]
        first_seeds = [str(winner.group.samples[0].sample.seed) for winner in applicable]
        gain = two_way_interval(gains, prompt_ids, first_seeds)
        interval = "too few seeds" if math.isnan(gain.low) else f"{gain.low:.4g} to {gain.high:.4g}"
        # Standardized values have a mean of 0, up to rounding errors. Adding 0.0 turns -0.0 into 0.0.
        overall_mean = round(fmean(group_means), 9) + 0.0
        label = COMBINED_LABEL if name is None else name
        table.add_row(label, f"{overall_mean:.4g}", f"{fmean(best_rewards):.4g}", f"{gain.mean:+.4g}", interval)
    return table


def _get_reward(scored: ScoredSample, name: str | None) -> float:
    """Return the value of a reward, or the combined reward if `name` is None."""
    return reward_key(scored) if name is None else scored.scores.get(name, math.nan)


def format_summary(groups: Sequence[Group]) -> str:
    """Say in one line how many candidates there were, how many have no score, and what the KL bound is."""
    n = len(groups[0].samples)
    num_failed = sum(n - len(group.scored) for group in groups)
    num_empty_groups = sum(not group.scored for group in groups)
    clauses = [f"best of {n}, {len(groups)} times: {n * len(groups)} candidates"]
    if num_failed:
        clauses.append(f"{num_failed} without a score")
    if num_empty_groups:
        clauses.append(f"{num_empty_groups} of {len(groups)} images skipped because no candidate has a score")
    bound = f"KL(best of {n} || model) <= log {n} - {n - 1}/{n} = {compute_kl_bound(n):.3f} nats"
    return f"{', '.join(clauses)}; {bound}"
