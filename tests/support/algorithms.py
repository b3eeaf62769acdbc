"""Algorithms that are constructed by hand: without a baseline, and with the papers' losses unless a test says so."""

from __future__ import annotations

from functools import partial
from typing import Any

from raftdiff.algorithms.dpo import Dpo
from raftdiff.algorithms.policy_gradient import PolicyGradient
from raftdiff.algorithms.raft import Raft
from raftdiff.algorithms.rest import Rest
from raftdiff.config.schema import RunConfig, TrainingConfig
from raftdiff.core.algorithm import Algorithm
from raftdiff.core.policy import Policy
from raftdiff.training.learner import Learner

IMITATION_OPTIONS = {"baseline": False, "keep_ties": False}
RAFT_OPTIONS = IMITATION_OPTIONS | {"keep": 1}

make_raft = partial(Raft, **RAFT_OPTIONS)
make_rest = partial(Rest, **IMITATION_OPTIONS)
make_dpo = partial(Dpo, source="online", pairing="best-worst", beta=0.1, relative=False, nll_weight=0.0)
make_policy_gradient = partial(PolicyGradient, clip=None, timestep_fraction=1.0)


def make_learner(policy: Policy, algorithm: Algorithm, training: TrainingConfig, **settings: Any) -> Learner:
    """Build a learner with exactly these training settings, for one round unless `settings` say otherwise."""
    return Learner(policy, algorithm, RunConfig(**{"rounds": 1} | settings).model_copy(update={"training": training}))
