"""Evaluate a loaded LoRA at several strengths."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from raftdiff.core.types import FinalPart, PairedEvaluation
from raftdiff.loop.evaluation.final_evaluation import FinalEvaluation
from raftdiff.reporting.strengths import StrengthComparison, StrengthResult, write_strength_report
from raftdiff.storage.file_errors import wrap_os_errors
from raftdiff.verdict.verdict import Verdict


@dataclass(frozen=True, kw_only=True)
class LoadedLora:
    """A LoRA whose model and rewards are loaded, ready to be evaluated."""

    name: str
    evaluation: FinalEvaluation
    set_strength: Callable[[float], object]
    judge: Callable[[Mapping[FinalPart, PairedEvaluation]], Verdict]
    """Returns the verdict on the results of `evaluation`, with its cautions."""


def compare_strengths(lora: LoadedLora, strengths: Sequence[float], report_path: Path) -> StrengthComparison:
    """Give a LoRA the final evaluation at each strength, and write a report. The base model is sampled only once."""
    context = lora.evaluation.context
    with wrap_os_errors(report_path):  # fail now, and not after the evaluation
        report_path.parent.mkdir(parents=True, exist_ok=True)
    results = {}
    for strength in sorted(set(map(float, strengths))):
        lora.set_strength(strength)
        final = dict(replace(lora.evaluation, strength=strength).take_remaining_looks({}))
        results[strength] = StrengthResult(final=final, verdict=lora.judge(final))
    comparison = StrengthComparison(config=context.config, results=results, report_path=report_path)
    if context.is_main:
        write_strength_report(comparison, title=lora.name, folder=lora.evaluation.folder)
    return comparison
