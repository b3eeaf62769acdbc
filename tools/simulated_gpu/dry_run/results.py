"""The file with the simulated figures, from which `tools.docs.make_plans` writes the tables of docs/gpu.md."""

from __future__ import annotations

import json
from threading import Lock
from typing import Any, Literal

from tools.simulated_gpu.environment import ROOT

RESULTS = ROOT / "docs" / "results" / "dry-run.json"
GPUS = ("RTX 3060", "RTX 4080", "RTX 4090", "L40S")  # with 12, 16, 24 and 48 GB

_lock = Lock()


def save_row(table: Literal["presets", "models"], name: str, figures: dict[str, Any]) -> None:
    """Replace the figures of a preset or a model. Several threads may call this."""
    with _lock:
        results = json.loads(RESULTS.read_text(encoding="utf-8"))
        results[table][name] = figures
        RESULTS.write_text(json.dumps(results, indent=1) + "\n", encoding="utf-8")
