"""Read run folders, including those of runs that are still training."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from functools import cached_property
from itertools import count
from pathlib import Path
from typing import TypeVar

from raftdiff.config.loading import load_given_config
from raftdiff.config.overrides import read_run_config
from raftdiff.config.paths import list_working_directories, relocate_paths
from raftdiff.config.schema import RunConfig
from raftdiff.core.errors import ConfigError, RaftdiffError
from raftdiff.core.layout import RELATIVE_PATHS, RunPaths
from raftdiff.core.suggestions import suggest_name
from raftdiff.core.types import RoundReport
from raftdiff.reporting.evidence import SavedEvaluation, list_saved_evaluations
from raftdiff.reporting.result import Result
from raftdiff.reporting.sidecars import list_sidecars
from raftdiff.storage.metrics import read_metrics
from raftdiff.storage.run_status import find_comfyui_lora
from raftdiff.workflows.saved_run import SavedRun

T = TypeVar("T")

MAX_DEPTH = 2  # of the search for runs: `raftdiff compare` puts its runs in a subfolder


class RunIndex:
    """Lists and opens the runs in a folder. A run's name is its path relative to that folder."""

    def __init__(self, folder: Path):
        self.folder = folder

    def names(self) -> list[str]:
        """Return the names of all runs, most recently updated first. Symlinks that leave the folder are skipped."""
        root = self.folder.resolve()
        paths = [file.parent for file in self.list_config_files() if file.parent.resolve().is_relative_to(root)]
        paths.sort(key=lambda path: (-get_mtime(RunPaths(path).metrics), str(path)))
        return [path.relative_to(self.folder).as_posix() for path in paths]

    def list_config_files(self) -> list[Path]:
        """Return the configuration files of all runs, including those that symlinks lead to."""
        patterns = ["*/" * depth + RELATIVE_PATHS.config.name for depth in range(1, MAX_DEPTH + 1)]
        return [file for pattern in patterns for file in self.folder.glob(pattern)]

    def open(self, name: str) -> RunFolder:
        """Open one of `names()`. Anything else is rejected before it is used as a path.

        Raises:
            ConfigError: there is no such run, or its config.yaml cannot be read.
        """
        get_by_name("run", name, dict.fromkeys(self.names()))
        return RunFolder(self.folder / name, name)

    def get_preview_version(self, name: str) -> int:
        """Return a number that changes with the preview image of a run, or 0 if it has none."""
        preview = find_sidecars(self.folder / name).get(".png")
        return get_mtime(preview) if preview else 0

    def iter_readable(self, warnings: list[str]) -> Iterator[RunFolder]:
        """Open all runs, the newest first. For one that cannot be read, append a message to `warnings` instead."""
        for name in self.names():
            try:
                yield RunFolder(self.folder / name, name)
            except RaftdiffError as error:
                warnings.append(f"Cannot read the run {name}: {error}")


def find_sidecars(run_folder: Path) -> dict[str, Path]:
    """Return the preview and the triggers of the LoRA that a run has exported, by their suffixes."""
    lora = find_comfyui_lora(run_folder)
    return {path.suffix: path for path in list_sidecars(lora)} if lora else {}


def get_by_name(noun: str, name: str, choices: Mapping[str, T]) -> T:
    """Look up the name of a `noun`, such as `LoRA`. Raises ConfigError, with a similar name, if it is unknown."""
    if name not in choices:
        raise ConfigError(f"there is no {noun} named {name!r}{suggest_name(name, choices)}")
    return choices[name]


def find_free_name(name: str, is_taken: Callable[[str], bool]) -> str:
    """Return `name`, with a suffix such as `-2` if it is taken."""
    candidates = (name if number == 1 else f"{name}-{number}" for number in count(1))
    return next(candidate for candidate in candidates if not is_taken(candidate))


class RunFolder:
    """A read-only view of a run. The configuration and the metrics are read once, on construction.

    Raises:
        ConfigError: config.yaml cannot be read.
        DataError: metrics.jsonl cannot be read.
    """

    def __init__(self, path: Path, name: str):
        self.path = path
        self.paths = RunPaths(path)
        self.name = name
        if not self.paths.has_run:  # opening a pipe could block forever
            raise ConfigError(f"{self.paths.config} is not a regular file; remove it")
        self.config: RunConfig = read_run_config(path)
        given_config = load_given_config(self.paths)
        self.given_config: RunConfig = relocate_paths(given_config, list_working_directories(path, given_config))
        self.reports: list[RoundReport] = read_metrics(self.paths.metrics)

    @property
    def lora(self) -> Path | None:
        """The folder of the finished LoRA. None for a run without one, and for language models."""
        path = self.paths.lora
        return path if self.trains_image_lora and any(path.glob("*.safetensors")) else None

    @property
    def trains_image_lora(self) -> bool:
        """False for a full fine-tune, and for a language model."""
        return self.config.adapter.method != "full" and self.config.model.modality == "image"

    # -- metrics --------------------------------------------------------------------------------------------------

    @property
    def evaluated(self) -> list[RoundReport]:
        """The reports of the rounds that were evaluated."""
        return [report for report in self.reports if report.evaluations]

    @property
    def rounds_done(self) -> int:
        """The number of finished rounds."""
        return self.reports[-1].round if self.reports else 0

    @cached_property
    def result(self) -> Result | None:
        """The verdict and the exported round, or None before a trained round is evaluated."""
        return Result.from_reports(self.config, self.reports) if len(self.evaluated) > 1 else None

    @property
    def evaluations(self) -> list[SavedEvaluation]:
        """What `raftdiff evaluate` has saved in the run folder."""
        return list_saved_evaluations(self.paths.saved_evaluations)

    def read_result_after(self, round: int) -> Result:
        """Return the result as it was when the run ended with an earlier round."""
        return Result.from_reports(self.config, self.reports[: round + 1])

    @property
    def offered_round(self) -> int | None:
        """The round whose LoRA the run offers: the best evaluated one, or else the last saved one, if there is any."""
        if not self.trains_image_lora:
            return None
        if self.result:
            return self.result.verdict.round
        return max((round for round in self.paths.list_saved_rounds() if round <= self.rounds_done), default=None)

    def find_round_lora(self, round: int) -> tuple[str, Path]:
        """Return a name for the LoRA of a round, and its folder. See `SavedRun.find_lora` for errors."""
        return f"{self.path.resolve().name}-round-{round}", SavedRun(config=self.config, round=round).find_lora()


def get_mtime(path: Path) -> int:
    """Return the modification time of a path in nanoseconds, or 0 if it does not exist."""
    try:
        return path.stat().st_mtime_ns
    except FileNotFoundError:
        return 0
