"""Keep each evaluation with the runs that it is about, and find it again for the card of an export."""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from raftdiff.config.paths import find_unused_name
from raftdiff.config.schema import RunConfig
from raftdiff.core.errors import ConfigError
from raftdiff.core.layout import RunPaths
from raftdiff.core.types import PairedEvaluation
from raftdiff.reporting.evidence import (
    PICTURES_FOLDER,
    RECORD_FILE,
    Evidence,
    Part,
    Pictures,
    list_saved_evaluations,
    make_pictures,
)
from raftdiff.reporting.result import Result
from raftdiff.reporting.usage import get_public_name
from raftdiff.storage.blind_votes import hash_round
from raftdiff.storage.checksums import sha256
from raftdiff.storage.files import replace_atomically
from raftdiff.storage.manifests import MANIFEST, read_meta
from raftdiff.storage.samples import open_evaluation_store
from raftdiff.verdict.choice import correct_for_choice
from raftdiff.verdict.history import History
from raftdiff.verdict.verdict import judge_model

REPORTS_FOLDER = "runs/evaluations"


class Findings(NamedTuple):
    """What a model card and a LoRA browser show of some weights. Both are empty if those were not evaluated."""

    evidence: Evidence | None = None
    pictures: Pictures = Pictures()


def identify_round(config: RunConfig, lora: Path) -> Part:
    """Identify the weights in the folder `lora` of a run, or in that of a round."""
    meta = read_meta(lora)
    checksum = hash_round(config.paths, meta["round"]) or sha256(lora / MANIFEST)
    return Part(checksum, meta.get("strength", 1.0), config.name)


# ------------------------------------------------------------------------------------------------ saving


def choose_report_path(output: Path | None, name: str) -> Path:
    """Return the path of the report in `output`, or else in a new folder. Raises ConfigError for a run folder."""
    if output and RunPaths(output).has_run:
        raise ConfigError(f"{output} is a run folder, whose report would be replaced: choose another output")
    return RunPaths(output or Path(REPORTS_FOLDER, find_unused_name(REPORTS_FOLDER, name))).report


def can_keep(run: RunPaths) -> bool:
    """Return whether evaluations can be saved in a run folder. It may be another user's."""
    return os.access(run.folder, os.W_OK)


def choose_run_folder(run: RunPaths) -> Path:
    """Return the folder for the next evaluation of a run."""
    numbers = [int(path.name) for path in run.saved_evaluations.glob("*") if path.name.isdecimal()]
    return run.saved_evaluations / str(max(numbers, default=0) + 1)


def copy_to_run(folder: Path, run: RunPaths) -> None:
    """Give a run a copy of the evaluation in a folder, unless it is there already."""
    if folder.parent.resolve() == run.saved_evaluations.resolve():
        return
    with replace_atomically(choose_run_folder(run), size=0) as staging:
        staging.mkdir()
        for file in (RunPaths(folder).report, folder / RECORD_FILE):
            shutil.copy(file, staging)
        if (folder / PICTURES_FOLDER).is_dir():
            shutil.copytree(folder / PICTURES_FOLDER, staging / PICTURES_FOLDER)


# ------------------------------------------------------------------------------------------------ finding


def find_saved_findings(parts: Sequence[Part], model: str, runs: Iterable[RunPaths]) -> Findings:
    """Find the saved evaluation of some weights on a model: one on held-out prompts, and the one with most samples."""
    candidates = []
    for parent in (Path(REPORTS_FOLDER), *(run.saved_evaluations for run in runs)):
        for saved in list_saved_evaluations(parent):
            for index, evidence in enumerate(saved.record.results):
                if evidence.is_of(parts) and evidence.model == get_public_name(model):
                    candidates.append((evidence, saved, index))
    if not candidates:
        return Findings()
    evidence, saved, index = max(reversed(candidates), key=lambda each: _rank(each[0]))
    return Findings(evidence, saved.read_pictures(index))


def find_run_findings(result: Result, lora: Path, strength: float) -> Findings:
    """Find what has been measured of a run's LoRA at a strength, during the run or later.

    Args:
        result: the result of the run, as of the round in which it has written `lora`.
        lora: its folder `lora`, or that of a round.
        strength: the factor on these weights.
    """
    config = result.config
    round = read_meta(lora)["round"]
    part = identify_round(config, lora).scaled(strength)
    if (round, part.scale) == (result.verdict.round, result.strength):
        return Findings(result.evidence, make_pictures(*result.list_samples()))
    candidates = [find_saved_findings([part], config.model.path, [config.paths])]
    if part.scale == 1:
        candidates.append(_find_interim_findings(result, round))
    found = [(_rank(findings.evidence), findings) for findings in candidates if findings.evidence]
    return max(found, key=lambda each: each[0])[1] if found else Findings()


def _rank(evidence: Evidence) -> tuple[bool, int]:
    return evidence.is_held_out, evidence.num_samples


def _find_interim_findings(result: Result, round: int) -> Findings:
    config = result.config
    history = History.from_reports(config, result.reports)
    if round not in history.rounds:
        return Findings()
    pair = PairedEvaluation(
        round=round,
        seeds_per_prompt=history.seeds_per_prompt,
        base=result.reports[0].evaluations,
        aligned=result.reports[round].evaluations,
        num_candidates=len(history.rounds),
    )
    pair = correct_for_choice(history, pair)
    verdict = replace(judge_model(history, {"held-out": pair}), cautions=result.verdict.cautions)
    store = open_evaluation_store(config.folder, pair.base[0].guidance_scale)
    evidence = Evidence.from_config(config, pair, verdict, is_held_out=not result.overlap_warning)
    return Findings(evidence, make_pictures(store.list_samples(0), store.list_samples(round)))
