"""Rewards declare the sizes of their models, and plans count them."""

from __future__ import annotations

import pytest

from raftdiff.assembly.checks import build_algorithm
from raftdiff.assembly.resolve import resolve
from raftdiff.config.loading import load_preset
from raftdiff.config.schema import RewardConfig
from raftdiff.planning.estimate import estimate_resources


def estimate_reward_gb(*names: str) -> float:
    config = resolve(load_preset("sd15-aesthetic"))
    evaluation = config.evaluation.model_copy(update={"held_out_rewards": []})
    config = config.model_copy(
        update={"rewards": [RewardConfig(name=name) for name in names], "evaluation": evaluation}
    )
    return estimate_resources(config, build_algorithm(config)).weights["rewards"] / 1e9


@pytest.mark.integration
@pytest.mark.parametrize(
    ("names", "gb"),
    [
        (["hpsv3"], 16.6),
        (["image-reward"], 0.89),
        (["clip", "aesthetic"], 0.86),  # one CLIP
        (["hpsv2", "hpsv2.1", "pickscore"], 5.92),
        (["jpeg"], 0.0),
    ],
)
def test_plan_counts_the_weights_of_rewards(names, gb):
    assert estimate_reward_gb(*names) == pytest.approx(gb, abs=0.01)
