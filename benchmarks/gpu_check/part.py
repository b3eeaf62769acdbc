"""One part of the check, and its entry in the report."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from raftdiff.cli.main import parse_args
from raftdiff.config.schema import RunConfig

TARGETS = {
    "learning": ("unet", "transformer"),
    "gradients": ("sdxl-taste", "sd3-pickscore", "flux-pickscore"),
    "rounds": ("sd15-aesthetic", "sdxl-taste", "sd3-pickscore", "flux-pickscore"),
    "bare": ("sd15-aesthetic", "sdxl-taste", "sd3-pickscore", "flux-pickscore"),
    "text": ("llama8b",),
}
PRESET_KINDS = ("gradients", "rounds", "bare")


@dataclass(frozen=True, kw_only=True)
class Part:
    """What one process measures."""

    kind: str
    """The module that measures it."""
    target: str
    """A preset, or a model."""
    report_path: Path
    output: Path = Path("runs")
    """The folder for its runs."""
    settings: tuple[str, ...] = ()
    """Options of `raftdiff train` that change the preset, as `--name=value`."""
    cap_gb: float | None = None
    num_rounds: int = 2
    trace_folder: Path | None = None

    @property
    def name(self) -> str:
        """The key of the part in the report. Measuring it again replaces its figures."""
        cap = [] if self.cap_gb is None else [f"--cap-gb={self.cap_gb:g}"]
        return " ".join([f"{self.kind}:{self.target}", *cap, *self.settings])

    def build_command(self, defaults: Mapping[str, str]) -> list[str]:
        """Return the arguments of `raftdiff` that train the preset. The part's own settings win over `defaults`."""
        given = {setting.removeprefix("--").partition("=")[0] for setting in self.settings}
        options = [f"--{key}={value}" for key, value in defaults.items() if key not in given]
        return ["train", "--preset", self.target, *options, *self.settings]

    def load_config(self, defaults: Mapping[str, str] | None = None) -> RunConfig:
        """Return the settings of `build_command`."""
        return parse_args(self.build_command(defaults or {})).config

    def read_report(self) -> dict[str, dict[str, Any]]:
        """Return the figures of all parts so far, by name."""
        return json.loads(self.report_path.read_text(encoding="utf-8")) if self.report_path.exists() else {}

    def read(self) -> dict[str, Any]:
        """Return the figures of this part."""
        return self.read_report().get(self.name, {})

    def reset(self) -> None:
        """Forget the figures of an earlier measurement."""
        self._write({"finished": False})

    def save(self, **figures: Any) -> None:
        """Add figures to the report."""
        self._write(self.read() | figures)

    def _write(self, figures: Mapping[str, Any]) -> None:
        text = json.dumps(self.read_report() | {self.name: figures}, indent=1) + "\n"
        self.report_path.parent.mkdir(parents=True, exist_ok=True)
        staged = self.report_path.with_suffix(".partial")  # the time limit may kill the process here
        staged.write_text(text, encoding="utf-8")
        staged.replace(self.report_path)
