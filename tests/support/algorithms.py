"""Algorithms that are constructed by hand: without a baseline, and with the papers' losses unless a test says so."""

from __future__ import annotations

from functools import partial

from raftdiff.algorithms.dpo import Dpo
from raftdiff.algorithms.policy_gradient import PolicyGradient
from raftdiff.algorithms.raft import Raft
from raftdiff.algorithms.rest import Rest
from raftdiff.algorithms.rwr import Rwr

IMITATION_OPTIONS = {"baseline": False, "keep_ties": False}
RAFT_OPTIONS = IMITATION_OPTIONS | {"keep": 1}

make_raft = partial(Raft, **RAFT_OPTIONS)
make_rest = partial(Rest, **IMITATION_OPTIONS)
make_rwr = partial(Rwr, **IMITATION_OPTIONS)
make_dpo = partial(Dpo, source="online", beta=0.1, relative=False, nll_weight=0.0)
make_policy_gradient = partial(PolicyGradient, clip=None, timestep_fraction=1.0)
