"""Read and write metrics.jsonl. Each line is the report of a round, apart from its final evaluation."""

from __future__ import annotations

import json
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cache
from pathlib import Path
from typing import Any

import pydantic

from raftdiff.config.run_commands import format_resume
from raftdiff.core.errors import DataError, truncate
from raftdiff.core.layout import RunPaths
from raftdiff.core.types import FinalPart, PairedEvaluation, RoundReport, StageCost

from .checkpoints import CheckpointManager
from .checksums import CHECKSUM_PLACEHOLDER, add_checksum, read_verified
from .files import read_file, remove, write_file


def append_metrics(path: Path, report: RoundReport) -> None:
    """Append the report of a round as a line of JSON, atomically.

    Args:
        path: the run's metrics.jsonl. It is created if it does not exist.
        report: the report. Values that are not finite are written as null.

    Raises:
        DataError: the file cannot be read.
        StorageError: it cannot be written. It is left unchanged.
    """
    line = _get_adapter(RoundReport).dump_json(report) + b"\n"
    write_file(path, _read_complete_lines(path) + line)


def write_metrics(path: Path, reports: Sequence[RoundReport]) -> None:
    """Replace the reports of all rounds, atomically. See `append_metrics`."""
    write_file(path, b"".join(_get_adapter(RoundReport).dump_json(report) + b"\n" for report in reports))


def read_metrics(path: Path) -> list[RoundReport]:
    """Read the round reports of a run.

    Args:
        path: the run's metrics.jsonl. A last line without a line ending is ignored.

    Returns:
        The reports in order, starting with the base model's (round 0). Empty if the file does not exist yet.

    Raises:
        DataError: the file cannot be read, `parse_metrics` fails, or the results of a final evaluation are corrupt.
    """
    return _add_final_evaluations(parse_metrics(_read_complete_lines(path), path), path)


@dataclass(frozen=True, kw_only=True)
class _FinalResults:
    checksum: str = CHECKSUM_PLACEHOLDER.decode()
    final: Mapping[FinalPart, PairedEvaluation]
    costs: tuple[StageCost, ...]
    kept_ending: int = 0


def write_final_evaluation(paths: RunPaths, report: RoundReport) -> None:
    """Write the final evaluation in a report, and the costs that include it, where `read_metrics` finds them."""
    path = paths.final_results(report.round)
    results = _FinalResults(final=report.final, costs=report.costs, kept_ending=report.kept_ending)
    content = _get_adapter(_FinalResults).dump_json(results)
    write_file(path, add_checksum(path, content))


def discard_final_evaluations(paths: RunPaths, *, after_round: int) -> None:
    """Delete the final evaluations of later rounds, and corrupt ones. A run computes them again from its samples."""
    kept = {paths.final_results(round) for round in range(after_round + 1)}
    for path in paths.final.glob("*.json"):
        if path not in kept or _read_final_results(path) is None:
            remove(path)


def _read_final_results(path: Path) -> _FinalResults | None:
    try:
        return _get_adapter(_FinalResults).validate_python(_null_to_nan(json.loads(read_verified(path))))
    except (OSError, ValueError, RecursionError):
        return None


def _add_final_evaluations(reports: list[RoundReport], metrics_path: Path) -> list[RoundReport]:
    for report in reports:
        path = RunPaths(metrics_path.parent).final_results(report.round)
        if not path.exists():
            continue
        results = _read_final_results(path)
        if results is None or not 0 <= results.kept_ending < max(1, report.round):
            raise DataError(f"{path} is corrupt; `{format_resume(metrics_path.parent)}` writes it again")
        reports[report.round] = replace(
            report, final=results.final, costs=results.costs, kept_ending=results.kept_ending
        )
    return reports


def parse_metrics(data: bytes, path: Path) -> list[RoundReport]:
    """Parse the content of a metrics.jsonl into one report per line, with NaN for null.

    Raises:
        DataError: a line is not a round report of this version, a round is missing, or round 0 has no evaluation.
    """
    reports = []
    for number, line in enumerate(data.splitlines(), start=1):
        try:
            values = json.loads(line)
            reports.append(_get_adapter(RoundReport).validate_python(_null_to_nan(values)))
        except (ValueError, RecursionError) as error:  # pydantic's errors are ValueErrors
            reason = truncate(str(error), 200)
            raise DataError(f"{path}, line {number}: not a round report ({reason}); {_restore_hint(path)}") from error
    for round, report in enumerate(reports):
        if report.round != round:
            raise DataError(f"{path}, line {round + 1}: not the report of round {round}; {_restore_hint(path)}")
    if reports and not reports[0].evaluations:
        raise DataError(f"{path}, line 1: the base model has no evaluation; {_restore_hint(path)}")
    return reports


def read_finished_reports(run_folder: Path) -> list[RoundReport]:
    """Read the round reports of a run, and verify them against the copy in its latest checkpoint.

    Returns:
        The reports in order, at least one.

    Raises:
        DataError: a report was changed or is missing, there is none yet, or `read_metrics` fails.
    """
    path = RunPaths(run_folder).metrics
    data = _read_complete_lines(path)
    checkpoint, _ = CheckpointManager(RunPaths(run_folder).checkpoints).load_latest()
    if checkpoint and not data.startswith(checkpoint.file(path.name)):
        raise DataError(f"{path} is not as it was when {checkpoint.folder} was written; {_restore_hint(path)}")
    reports = _add_final_evaluations(parse_metrics(data, path), path)
    if not reports:
        raise DataError(f"{path} has no round yet: the run was stopped before the base model was evaluated; resume it")
    return reports


def _read_complete_lines(path: Path) -> bytes:
    try:
        data = read_file(path) if path.exists() else b""
    except OSError as error:
        raise DataError(f"{path} cannot be read: {error.strerror}; delete it, then {_restore_hint(path)}") from error
    return data[: data.rfind(b"\n") + 1]


def _restore_hint(path: Path) -> str:
    return f"`{format_resume(path.parent)}` restores it from the newest checkpoint"


@cache
def _get_adapter(cls: type) -> pydantic.TypeAdapter[Any]:
    return pydantic.TypeAdapter(cls)


def _null_to_nan(value: object) -> object:
    """Replace null by NaN. Round reports have no optional fields, so null is always a value that was not finite."""
    if isinstance(value, dict):
        return {key: _null_to_nan(item) for key, item in value.items()}
    if isinstance(value, list):
        return [_null_to_nan(item) for item in value]
    return math.nan if value is None else value
