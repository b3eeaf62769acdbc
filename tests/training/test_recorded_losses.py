"""A short run of each recipe repeats its recorded losses, so that no change of the training code goes unnoticed.

If a change is meant, record them again with `PYTHONPATH=tests python tests/training/test_recorded_losses.py`.
"""

from __future__ import annotations

import json
import tempfile
from pathlib import Path

import pytest

from raftdiff.loop.rounds import run_rounds
from support import tiny_runs, tiny_text

RECORD = Path(__file__).with_name("recorded_losses.json")
METRICS = ("loss", "gradient_norm", "learning_rate")

AUTO = {"learning_rate": "auto", "target_drift": 0.002, "timesteps": "balanced"}
KFAC = AUTO | {"optimizer": "kfac"}
ADAMW = AUTO | {"optimizer": "adamw"}
PAIRS = {"baseline": True}
IMAGE_RECIPES = {
    "raft": {"algorithm": {"options": PAIRS}, "training": KFAC},
    "dpo": {"algorithm": {"name": "dpo"}, "training": KFAC},
    "raft-without-penalty": {
        "algorithm": {"options": PAIRS | {"kl_weight": 0.0}},
        "training": KFAC | {"target_drift": 0.008},
    },
    "raft-adamw": {"algorithm": {"options": PAIRS}, "training": ADAMW},
    "raft-as-published": {"training": {"learning_rate": 1e-3}},
    "rest-adamw": {"algorithm": {"name": "rest", "options": PAIRS | {"gate": False}}, "training": ADAMW},
    "dpo-adamw": {"algorithm": {"name": "dpo"}, "training": ADAMW},
    "nft": {"algorithm": {"name": "nft"}, "training": ADAMW},
    "policy-gradient": tiny_runs.POLICY_GRADIENT,
    "reward-gradient": {"algorithm": {"name": "reward-gradient"}, "training": {"learning_rate": 1e-3}},
}
TEXT_RECIPES = {
    "text-raft": tiny_text.ALGORITHMS["raft-kl"],
    "text-dpo": tiny_text.ALGORITHMS["dpo"] | {"training": {"learning_rate": "auto"}},
    "text-ppo": tiny_text.PPO,
}
RECIPES = [*IMAGE_RECIPES, *TEXT_RECIPES]


def measure(recipe: str, output: Path) -> dict[str, list[float]]:
    settings = {"rounds": 3, "evaluation": {"every": 3}}
    if recipe in IMAGE_RECIPES:
        run = tiny_runs.make_pipeline_run(tiny_runs.make_tiny_config(output, **settings, **IMAGE_RECIPES[recipe]))
    else:
        run = tiny_text.make_text_run(tiny_text.make_text_config(output, **settings, **TEXT_RECIPES[recipe]))
    reports = [report for report in run_rounds(run).reports if report.training.get("steps")]
    return {name: [float(f"{report.training[name]:.6g}") for report in reports] for name in METRICS}


@pytest.mark.integration
@pytest.mark.processor
@pytest.mark.parametrize("recipe", RECIPES)
def test_recipe_repeats_its_losses(tmp_path, recipe):
    expected = json.loads(RECORD.read_text())[recipe]
    for name, values in measure(recipe, tmp_path).items():
        assert values == pytest.approx(expected[name], rel=0.01, abs=1e-6), name


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder:
        lines = [f'  "{name}": {json.dumps(measure(name, Path(folder, name)))}' for name in RECIPES]
    RECORD.write_text("{\n" + ",\n".join(lines) + "\n}\n")
