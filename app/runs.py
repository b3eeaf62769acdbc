"""Read run folders, including those of runs that are still training."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from functools import lru_cache
from pathlib import Path
from typing import TypeVar

from raftdiff.config.loading import load_given_config
from raftdiff.config.overrides import read_run_config
from raftdiff.config.paths import list_working_directories, relocate_paths
from raftdiff.config.schema import RunConfig
from raftdiff.core.errors import ConfigError, RaftdiffError
from raftdiff.core.layout import RELATIVE_PATHS, RunPaths
from raftdiff.core.suggestions import suggest_name
from raftdiff.core.types import Group, RoundReport, Sample, ScoredSample
from raftdiff.functional.verdict import Verdict, compute_run_verdict
from raftdiff.loop import stored_scores
from raftdiff.reporting.charts import (
    Chart,
    Curve,
    build_held_out_curves,
    build_round_curves,
    draw_chart,
    draw_charts,
    draw_round_chart,
)
from raftdiff.reporting.result import Result
from raftdiff.storage.lock import is_locked
from raftdiff.storage.metrics import is_finished, read_metrics
from raftdiff.storage.samples import SampleStore, open_evaluation_store

T = TypeVar("T")

MAX_PROMPTS = 8  # displayed per run
MAX_DEPTH = 2  # of the search for runs: `raftdiff compare` puts its runs in a subfolder


class RunIndex:
    """Lists and opens the runs in a folder.

    Args:
        folder: the folder to search. A run's name is its path relative to this folder.
    """

    def __init__(self, folder: Path):
        self.folder = folder

    def names(self) -> list[str]:
        """Return the names of all runs, most recently updated first. Symlinks that leave the folder are skipped."""
        root = self.folder.resolve()
        paths = [file.parent for file in self.list_config_files() if file.parent.resolve().is_relative_to(root)]
        paths.sort(key=lambda path: (-_get_mtime(RunPaths(path).metrics), str(path)))
        return [path.relative_to(self.folder).as_posix() for path in paths]

    def list_config_files(self) -> list[Path]:
        """Return the configuration files of all runs, including those that symlinks lead to."""
        patterns = ["*/" * depth + RELATIVE_PATHS.config.name for depth in range(1, MAX_DEPTH + 1)]
        return [file for pattern in patterns for file in self.folder.glob(pattern)]

    def open(self, name: str) -> RunFolder:
        """Open a run.

        Args:
            name: one of `names()`. Anything else is rejected before it is used as a path.

        Raises:
            ConfigError: there is no such run, or its config.yaml cannot be read.
        """
        get_by_name("run", name, dict.fromkeys(self.names()))
        return RunFolder(self.folder / name, name)

    def iter_readable(self, warnings: list[str]) -> Iterator[RunFolder]:
        """Open all runs, skipping the unreadable ones.

        Args:
            warnings: a list to which a message is appended for each skipped run.

        Yields:
            The runs, most recently updated first.
        """
        for name in self.names():
            try:
                yield RunFolder(self.folder / name, name)
            except RaftdiffError as error:
                warnings.append(f"Cannot read the run {name}: {error}")


def get_by_name(noun: str, name: str, choices: Mapping[str, T]) -> T:
    """Look up a user-supplied name.

    Args:
        noun: what is being looked up, such as `LoRA`, for the error message.
        name: the name.
        choices: the available values, by name.

    Raises:
        ConfigError: the name is unknown. The message suggests a similar one.
    """
    if name not in choices:
        raise ConfigError(f"there is no {noun} named {name!r}{suggest_name(name, choices)}")
    return choices[name]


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
    def signature(self) -> tuple:
        """A value that changes whenever the run must be rendered again."""
        return (self.name, _get_mtime(self.paths.metrics), tuple(self.rounds), self.state)

    @property
    def state(self) -> str:
        """The progress of the run, such as "training, 1 of 2 rounds done"."""
        done = self.reports[-1].round if self.reports else 0
        progress = f"{done} of {self.config.rounds} rounds"
        if self.is_training:
            return f"training, {progress} done"
        return f"finished, {progress}" if is_finished(self.path) else f"not finished, {progress} done"

    @property
    def is_training(self) -> bool:
        """Whether a process holds the run's lock."""
        return is_locked(self.paths.lock)

    @property
    def lora(self) -> Path | None:
        """The folder of the finished LoRA. None for a run without one, and for language models."""
        path = self.paths.lora
        is_image_lora = self.config.adapter.method != "full" and self.config.model.modality == "image"
        return path if is_image_lora and any(path.glob("*.safetensors")) else None

    # -- metrics --------------------------------------------------------------------------------------------------

    @property
    def evaluated(self) -> list[RoundReport]:
        """The reports of the rounds that were evaluated."""
        return [report for report in self.reports if report.evaluations]

    @property
    def verdict(self) -> Verdict | None:
        """The verdict on the run, or None before the base model is evaluated."""
        return compute_run_verdict(self.config, self.evaluated) if self.evaluated else None

    @property
    def warnings(self) -> list[str]:
        """See `Result.warnings`."""
        return Result.from_reports(self.config, self.evaluated).warnings if self.evaluated else []

    # -- samples --------------------------------------------------------------------------------------------------

    @property
    def rounds(self) -> list[int]:
        """The rounds with stored training samples."""
        return SampleStore(self.path).rounds()

    @property
    def latest_batch(self) -> tuple[str, list[Sample]]:
        """A caption and the samples of the most recent batch, even if its round is unfinished."""
        stores = {"training prompts": SampleStore(self.path), "held-out prompts": self._evaluation_store}
        for split, store in stores.items():
            for round in reversed(store.rounds()):
                batch = store.list_shard(round, store.shards(round)[-1])
                model = f"round {round}" if round else "base model"
                return f"{model}, {split}", batch or []
        return "", []

    @property
    def _evaluation_store(self) -> SampleStore:
        """The held-out samples at the first guidance scale."""
        if self.evaluated:
            return open_evaluation_store(self.path, self.evaluated[0].evaluations[0].guidance_scale)
        return SampleStore(next(iter(self.paths.list_evaluations()), self.paths.evaluation))

    def list_samples_by_round(
        self, prompts: Sequence[str] = ()
    ) -> tuple[list[int], list[tuple[str, list[Sample | None]]]]:
        """Follow one seed of each held-out prompt through the evaluated rounds.

        Args:
            prompts: the prompts to include, or empty for all. At most `MAX_PROMPTS` are returned.

        Returns:
            The round numbers, and for each prompt its text and one sample per round (None if it is not stored).
        """
        store = self._evaluation_store
        rounds = [report.round for report in self.evaluated]
        # Keyed by id, because prompts with the same text can have different input images.
        samples_by_prompt: dict[str, dict[int, Sample]] = {}
        for round in rounds:
            for sample in _list_samples(store, round):
                if not prompts or sample.prompt.text in prompts:
                    by_round = samples_by_prompt.setdefault(sample.prompt.id, {})
                    by_round.setdefault(round, sample)
        rows = []
        for by_round in list(samples_by_prompt.values())[:MAX_PROMPTS]:
            text = next(iter(by_round.values())).prompt.text
            rows.append((text, [by_round.get(round) for round in rounds]))
        return rounds, rows

    def prompts(self) -> list[str]:
        """Return the text of every prompt that has samples, held-out prompts first."""
        samples = _list_samples(self._evaluation_store, 0)
        for round in self.rounds:
            samples += _list_samples(SampleStore(self.path), round)
        return list(dict.fromkeys(sample.prompt.text for sample in samples))

    def find_best_and_worst(
        self, round: int, prompts: Sequence[str] = ()
    ) -> list[tuple[str, ScoredSample, ScoredSample]]:
        """Find each prompt's training samples with the highest and the lowest combined reward.

        Args:
            round: the round that generated the samples.
            prompts: the prompts to include, or empty for all. At most `MAX_PROMPTS` are returned.

        Returns:
            The text, the best sample and the worst sample of each prompt.
        """
        groups = [group for group in self._load_groups(round) if group.scored]
        if prompts:
            groups = [group for group in groups if group.prompt.text in prompts]
        rows = []
        for group in groups[:MAX_PROMPTS]:
            ranked = sorted(group.scored, key=lambda sample: sample.reward or 0.0)
            rows.append((group.prompt.text, ranked[-1], ranked[0]))
        return rows

    def _load_groups(self, round: int) -> list[Group]:
        combination = stored_scores.build_combination(self.config, self.reports, sampled_round=round)
        store = SampleStore(self.path)
        scores = store.read_scores(round)  # a round that is still being scored has only some of the rewards
        weights = {name: weight for name, weight in combination.weights.items() if name in scores}
        if not any(weights.values()):
            return []
        return stored_scores.load_scores(store, round, replace(combination, weights=weights))


def draw_run_charts(runs: Sequence[RunFolder]) -> list[Chart]:
    """Plot the evaluation and training metrics by round.

    Args:
        runs: a single run gets the charts of its report. Several runs share each chart, with one curve per run at its
            first guidance scale.
    """
    if len(runs) == 1:
        return draw_charts(runs[0].reports, runs[0].config.trained_rewards)
    trained = {name for run in runs for name in run.config.trained_rewards}
    held_out: dict[str, list[Curve]] = {}
    roles: dict[str, set[str]] = {}
    logged: dict[str, list[Curve]] = {}
    for run in runs:
        for name, role, curves in build_held_out_curves(run.reports, trained):
            held_out.setdefault(name, []).append(replace(curves[0], label=run.name))
            roles.setdefault(name, set()).add(role)
        for key, curve in build_round_curves(run.reports, trained).items():
            logged.setdefault(key, []).append(replace(curve, label=run.name))
    charts = [draw_chart(name, " or ".join(sorted(roles[name])), curves) for name, curves in held_out.items()]
    return charts + [draw_round_chart(key, curves) for key, curves in logged.items()]


def _list_samples(store: SampleStore, round: int) -> list[Sample]:
    folder = store.paths.samples / f"round-{round:04d}"
    return list(_list_samples_cached(store.paths.folder, round, _get_mtime(folder)))


@lru_cache(maxsize=64)
def _list_samples_cached(folder: Path, round: int, mtime: float) -> tuple[Sample, ...]:
    """List a round's samples. `mtime` is part of the cache key, so that a changed folder is read again."""
    return tuple(SampleStore(folder).list_samples(round))


def _get_mtime(path: Path) -> float:
    return path.stat().st_mtime if path.exists() else 0.0
