"""The choice among mixes that trade two goals."""

from __future__ import annotations

import numpy as np

from benchmarks.error_rates import evaluate
from raftdiff.config.schema import RunConfig
from raftdiff.core.types import PairedEvaluation
from raftdiff.verdict.mixes import Mix, MixChoice, choose_mix, list_default_mixes

CONFIG = RunConfig(
    rewards=[{"name": "clip"}, {"name": "jpeg", "weight": -1}],
    evaluation={"held_out_rewards": ["aesthetic"], "accepted_losses": ["clip", "jpeg"]},
)


def choose(changes: dict[Mix, tuple[float, float, float]]) -> MixChoice:
    """Choose among mixes with these changes in clip, jpeg and aesthetic."""
    rng = np.random.default_rng(0)
    scores = {name: rng.normal(size=(24, 1)) for name in ("clip", "jpeg", "aesthetic")}
    base = evaluate(CONFIG, scores, 1)
    pairs = {}
    for mix, change in changes.items():
        moved = {
            name: score_PK + value + 0.01 * rng.normal(size=score_PK.shape)
            for (name, score_PK), value in zip(scores.items(), change, strict=True)
        }
        aligned = evaluate(CONFIG, moved, 1, base)
        pairs[mix] = PairedEvaluation(round=1, seeds_per_prompt=1, base=(base,), aligned=(aligned,))
    return choose_mix(CONFIG, pairs)


def test_weakest_goal_decides_among_mixes_without_harm():
    choice = choose(
        {
            (1, 0): (2, 1, 0),
            (0.75, 0.25): (1.6, -0.3, 0),
            (0.5, 0.5): (1, -1, 0),
            (0.25, 0.25): (0.5, -0.5, 0),
            (1, 1): (1.5, -2, -1),
        }
    )
    assert choice.recommended == (0.5, 0.5)
    assert choice.frontier == [(1, 0), (0.75, 0.25), (1, 1)]
    assert list(choice.harm) == [(1, 1)]


def test_reason_is_given_if_no_mix_is_recommended():
    assert "all goals at once" in choose({(1, 0): (1, 1, 0), (0, 1): (-1, -1, 0)}).summary
    assert "none clearly improves jpeg" in choose({(1, 0): (1, 1, 0)}).summary
    assert "worse in aesthetic" in choose({(1, 1): (1, -1, -1)}).summary


def test_six_loras_take_fifteen_mixes():
    assert len(set(list_default_mixes(6))) == 15
