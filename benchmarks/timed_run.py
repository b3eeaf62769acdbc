"""Train a run, and record the CPU time of its rounds. It runs with this version, and as a script with older ones.

python benchmarks/timed_run.py run.yaml
"""

from __future__ import annotations

import json
import sys
import time
from collections import Counter
from pathlib import Path
from typing import Any

import diffusers

from raftdiff.assembly.build import build
from raftdiff.config.loading import load_config
from raftdiff.config.schema import RunConfig
from raftdiff.loop.rounds import run_rounds
from raftdiff.reporting.display import TerminalDisplay

try:
    from raftdiff.runtime.devices.precision import DTYPES
    from raftdiff.runtime.processes.programs import configure_logging
    from raftdiff.runtime.processes.terminal import Console
except ModuleNotFoundError:  # up to 0.7.0
    from raftdiff.runtime.precision import DTYPES  # type: ignore[no-redef]
    from raftdiff.runtime.programs import configure_logging  # type: ignore[no-redef]
    from raftdiff.runtime.terminal import Console  # type: ignore[no-redef]

CPU_SECONDS_FILE = "cpu-seconds.json"


class TimingDisplay(TerminalDisplay):
    """A display that adds up the CPU time of each round, apart from evaluations, and saves it in the run."""

    def __init__(self, console: Console, config: RunConfig):
        super().__init__(console, config)
        self._path = config.folder / CPU_SECONDS_FILE
        self._seconds = Counter(read_round_seconds(config.folder))
        self._round = 0
        self._start: float | None = None

    def stage(self, round: int, name: str, total: int) -> None:
        super().stage(round, name, total)
        if self._start is not None:
            self._seconds[self._round] += time.process_time() - self._start
            self._path.write_text(json.dumps(self._seconds), encoding="utf-8")
        self._round = round
        self._start = time.process_time() if round and name not in ("evaluate", "score held-out") else None


def read_round_seconds(folder: Path) -> dict[int, float]:
    """Return the CPU time of each round of a run."""
    path = folder / CPU_SECONDS_FILE
    seconds = json.loads(path.read_text(encoding="utf-8")) if path.exists() else {}
    return {int(round): value for round, value in seconds.items()}


def read_cpu_seconds(folder: Path) -> float:
    """Return the CPU time that the rounds of a run have taken."""
    return sum(read_round_seconds(folder).values())


def load_without_t5(config: RunConfig) -> Any:
    """Load the toy transformer, which 0.4.0 cannot do itself. Return None for other models."""
    if not Path(config.model.path, "transformer").is_dir():
        return None
    absent = {"text_encoder_3": None, "tokenizer_3": None}
    return diffusers.DiffusionPipeline.from_pretrained(
        config.model.path, dtype=DTYPES.get(config.model.dtype), **absent
    )


def main() -> None:
    configure_logging()
    config = load_config(sys.argv[1])
    with TimingDisplay(Console(), config) as display:
        run_rounds(
            build(config, pipeline=load_without_t5(config), display=display, allow_code=True),
            resume=config.paths.has_run,
        )


if __name__ == "__main__":
    main()
