"""Record the CPU time of a run's rounds, which other processes change less than the time on the clock."""

from __future__ import annotations

import json
import time
from collections import Counter
from pathlib import Path

from raftdiff.config.schema import RunConfig
from raftdiff.reporting.display import TerminalDisplay
from raftdiff.runtime.processes.terminal import Console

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
