"""The settings of a tiny run with enough prompts and seeds for a final evaluation."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from raftdiff.config.schema import RunConfig
from support.tiny_runs import make_tiny_config

PROMPTS = [f"prompt {index}" for index in range(8)]


def configure(output: Path, rounds: int = 2, **evaluation: Any) -> RunConfig:
    """Configure a run on `PROMPTS` with 2 evaluation seeds each. `evaluation` is merged into that section."""
    return make_tiny_config(
        output,
        rounds=rounds,
        prompts={"source": PROMPTS},
        sampling={"samples_per_prompt": 4, "batch_size": 16},
        evaluation={"seeds_per_prompt": 2, **evaluation},
    )
