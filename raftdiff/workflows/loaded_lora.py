"""Evaluate a loaded LoRA at one strength or several, and save the results."""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from raftdiff.core.layout import RunPaths
from raftdiff.core.types import FinalPart, PairedEvaluation
from raftdiff.loop.evaluation.final_evaluation import FinalEvaluation
from raftdiff.loop.folder.report import log_write_errors
from raftdiff.reporting.evidence import EvaluationRecord, Evidence, Part, make_pictures, write_record
from raftdiff.reporting.report import write_evaluation_report
from raftdiff.reporting.strengths import StrengthComparison, StrengthResult, write_strength_report
from raftdiff.storage.file_errors import wrap_os_errors
from raftdiff.verdict.verdict import Verdict
from raftdiff.verdict.wording import join_names

from .evidence import can_keep, copy_to_run
from .report import update_report

logger = logging.getLogger(__name__)


@dataclass(frozen=True, kw_only=True)
class LoadedLora:
    """A LoRA, or the LoRAs of a mix, whose model and rewards are loaded."""

    name: str
    subject: str
    """What the list of a run's evaluations calls it."""
    strength_note: str
    """Sentences that say what strength 1 is."""
    parts: Sequence[Part]
    """Each LoRA at strength 1. Empty if the caller has loaded it."""
    runs: Sequence[RunPaths]
    """The runs that have trained them."""
    is_held_out: bool
    """Whether the prompts are those that the runs have held out."""
    evaluation: FinalEvaluation
    set_strengths: Callable[[Sequence[float]], object]
    """Takes one strength for each LoRA."""
    judge: Callable[[Mapping[FinalPart, PairedEvaluation]], Verdict]
    """Returns the verdict on the results of `evaluation`, with its cautions."""
    report_path: Path

    def prepare_folder(self) -> None:
        """Create the folder of the report, to fail now and not after the evaluation."""
        if self.evaluation.context.is_main:
            with wrap_os_errors(self.report_path):
                self.report_path.parent.mkdir(parents=True, exist_ok=True)

    def save(
        self,
        subject: str,
        summary: str,
        results: Mapping[tuple[float, ...], StrengthResult],
        evaluations: Sequence[FinalEvaluation],
    ) -> None:
        """Save results beside their report, and give each run a copy. `evaluations` have the samples of each."""
        config = self.evaluation.context.config
        evidence = []
        pictures = []
        for (strengths, result), evaluation in zip(results.items(), evaluations, strict=True):
            parts = [part.scaled(strength) for part, strength in zip(self.parts, strengths, strict=False)]
            evidence.append(
                Evidence.from_config(config, result.pair, result.verdict, is_held_out=self.is_held_out, parts=parts)
            )
            pictures.append(make_pictures(*evaluation.list_samples("held-out")))
        folder = self.report_path.parent
        write_record(folder, EvaluationRecord(subject=subject, summary=summary, results=tuple(evidence)), pictures)
        for run in filter(can_keep, dict.fromkeys(self.runs)):
            with log_write_errors(f"the list of evaluations of {run.folder}", logger.warning):
                copy_to_run(folder, run)
                update_report(run)

    def save_one(self, evaluation: FinalEvaluation, strength: float, result: StrengthResult) -> None:
        """Write the report of an evaluation at one strength, and save it."""
        subject = f"{self.subject} at strength {strength:g}" if self.parts else self.subject
        write_evaluation_report(
            self.report_path,
            evaluation.context.config,
            result.pair,
            result.verdict,
            title=self.name,
            lora=subject,
            strength_note=self.strength_note,
            folder=evaluation.folder,
            list_samples=evaluation.list_samples,
        )
        self.save(subject, result.verdict.summary, {(strength,): result}, [evaluation])


def compare_strengths(lora: LoadedLora, strengths: Sequence[float]) -> StrengthComparison:
    """Give a LoRA the final evaluation at each strength, and write a report. The base model is sampled only once."""
    context = lora.evaluation.context
    lora.prepare_folder()
    evaluations = [replace(lora.evaluation, strength=strength) for strength in sorted(set(strengths))]
    results = {}
    for evaluation in evaluations:
        lora.set_strengths([evaluation.strength])
        final = dict(evaluation.take_remaining_looks({}))
        results[evaluation.strength] = StrengthResult(final=final, verdict=lora.judge(final))
    comparison = StrengthComparison(
        config=context.config, results=results, strength_note=lora.strength_note, report_path=lora.report_path
    )
    if context.is_main:
        write_strength_report(comparison, [each.list_samples("held-out") for each in evaluations], title=lora.name)
        subject = f"{lora.subject} at strength {join_names([f'{strength:g}' for strength in results])}"
        lora.save(subject, comparison.summary, {(key,): result for key, result in results.items()}, evaluations)
    return comparison
