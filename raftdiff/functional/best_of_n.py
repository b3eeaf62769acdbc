"""The rules of best-of-N, which `raftdiff.best_of`, `raftdiff sample` and the app share.

The divergence from the model is bounded: KL(best of N || model) <= log N - (N - 1)/N (arXiv 2009.01325; proved to be
an upper bound in arXiv 2401.01879).
"""

from __future__ import annotations

import math
from collections.abc import Sequence

from raftdiff.core.errors import ConfigError


def check_num_candidates(n: int) -> None:
    """Check that best-of-n has candidates to choose from.

    Raises:
        ConfigError: `n` is less than 2.
    """
    if n < 2:
        raise ConfigError(f"the best of {n} leaves nothing to choose from; set 2 candidates or more")


def find_best_in_groups(rewards: Sequence[float | None], n: int) -> list[int]:
    """Find the best of each n consecutive candidates.

    >>> find_best_in_groups([1.0, 2.0, None, -5.0, math.nan, None, 3.0, 3.0], n=2)
    [1, 3, 4, 6]

    Args:
        rewards: the reward of each candidate. One that is None or not finite ranks last.
        n: the number of candidates in a group.

    Returns:
        An index into `rewards` for each group. Ties go to the first candidate.
    """
    keys = [reward if reward is not None and math.isfinite(reward) else -math.inf for reward in rewards]
    return [max(range(start, start + n), key=keys.__getitem__) for start in range(0, len(keys), n)]


def compute_kl_bound(n: int) -> float:
    """Compute the upper bound of KL(best of n || model), see arXiv 2401.01879.

    >>> round(compute_kl_bound(8), 3)
    1.204

    Returns:
        log n - (n - 1)/n, in nats.
    """
    return math.log(n) - (n - 1) / n
