"""Evaluate a loaded LoRA at one strength or several, or mixes of several LoRAs, and save the results."""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from raftdiff.core.layout import RunPaths
from raftdiff.core.reward import Reward
from raftdiff.core.types import FinalPart, PairedEvaluation
from raftdiff.data.prompts import PromptSource
from raftdiff.loop.evaluation.final_evaluation import FinalEvaluation
from raftdiff.loop.evaluation.many_seeds import draw_many_seeds
from raftdiff.loop.evaluation_size import count_many_seed_images
from raftdiff.loop.folder.report import log_write_errors
from raftdiff.reporting.evidence import EvaluationRecord, Evidence, Part, make_pictures, write_record
from raftdiff.reporting.report import write_evaluation_report
from raftdiff.reporting.strengths import MixComparison, StrengthComparison, StrengthResult, Sweep, write_sweep_report
from raftdiff.storage.file_errors import wrap_os_errors
from raftdiff.verdict.mixes import Mix, format_mix
from raftdiff.verdict.verdict import Verdict
from raftdiff.verdict.wording import join_names

from .evidence import can_keep, copy_to_run
from .progress import DisplayFactory
from .report import update_report

logger = logging.getLogger(__name__)

Final = Mapping[FinalPart, PairedEvaluation]


@dataclass(frozen=True, kw_only=True)
class EvaluationOptions:
    """The arguments of `evaluate_lora` that every kind of LoRA is loaded with."""

    prompts: PromptSource | None
    overrides: Mapping[str, Mapping[str, Any]]
    """Settings by section and name. None keeps one."""
    reward_objects: Mapping[str, Reward | Callable]
    use_trigger: bool
    output: Path | None
    allow_code: bool
    make_display: DisplayFactory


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
    judge: Callable[[Final], Verdict]
    """Returns the verdict on the results of `evaluation`, with its cautions."""
    report_path: Path
    overlap_warning: str | None

    def __post_init__(self) -> None:
        if self.evaluation.context.is_main:
            with wrap_os_errors(self.report_path):  # fail now, and not after the evaluation
                self.report_path.parent.mkdir(parents=True, exist_ok=True)

    def evaluate(self, strength: float) -> tuple[StrengthResult, str]:
        """Evaluate one strength, and save that. Returns the result, and what it means for the verdict of a run."""
        evaluation = self.evaluation
        self.set_strengths([strength])
        final = dict(evaluation.take_remaining_looks({}))
        if count_many_seed_images(evaluation.context.config, len(evaluation.prompts)):
            prompt = evaluation.prompts[0]
            draw_many_seeds(evaluation.policy, prompt, final["held-out"], evaluation.context, evaluation.folder)
        result = StrengthResult(final=final, verdict=self.judge(final))
        self._save_one(evaluation, strength, result)
        return result, ""

    def compare_strengths(self, strengths: Sequence[float]) -> StrengthComparison:
        """Evaluate each strength on the same seeds, and save that. The base model is sampled only once."""
        evaluations: dict[Mix, FinalEvaluation] = {
            (strength,): replace(self.evaluation, strength=strength) for strength in sorted(set(strengths))
        }
        comparison = StrengthComparison(
            config=self.evaluation.context.config,
            results={mix[0]: self._measure(mix, evaluation) for mix, evaluation in evaluations.items()},
            strength_note=self.strength_note,
            report_path=self.report_path,
        )
        subject = f"{self.subject} at strength {join_names([format_mix(mix) for mix in evaluations])}"
        self._save_sweep(comparison, evaluations, subject)
        return comparison

    def compare_mixes(self, mixes: Sequence[Mix], export_arguments: Sequence[object]) -> MixComparison:
        """Evaluate each mix like `compare_strengths`. Each is one more chance of a false gain."""
        evaluations = {
            mix: replace(self.evaluation, round=number, name=f"the mix {format_mix(mix)} ({number} of {len(mixes)})")
            for number, mix in enumerate(mixes, start=1)
        }
        comparison = MixComparison(
            config=self.evaluation.context.config,
            results={mix: self._measure(mix, evaluation, len(mixes)) for mix, evaluation in evaluations.items()},
            strength_note=f"The strengths are those of {self.subject}. {self.strength_note}",
            report_path=self.report_path,
            export_arguments=export_arguments,
        )
        self._save_sweep(comparison, evaluations, f"{'mixes' if len(mixes) > 1 else 'a mix'} of {self.subject}")
        return comparison

    def _measure(self, mix: Mix, evaluation: FinalEvaluation, num_tests: int = 1) -> StrengthResult:
        self.set_strengths(mix)
        final = {part: replace(pair, num_tests=num_tests) for part, pair in evaluation.take_remaining_looks({})}
        return StrengthResult(final=final, verdict=self.judge(final))

    def _save_sweep(self, sweep: Sweep, evaluations: Mapping[Mix, FinalEvaluation], subject: str) -> None:
        if self.evaluation.context.is_main:
            write_sweep_report(sweep, [each.list_samples("held-out") for each in evaluations.values()], title=self.name)
            self._save(subject, sweep.summary, evaluations, list(sweep.results.values()))

    def _save_one(self, evaluation: FinalEvaluation, strength: float, result: StrengthResult) -> None:
        if not evaluation.context.is_main:
            return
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
        self._save(subject, result.verdict.summary, {(strength,): evaluation}, [result])

    def _save(
        self, subject: str, summary: str, evaluations: Mapping[Mix, FinalEvaluation], results: Sequence[StrengthResult]
    ) -> None:
        """Save results beside their report, and give each run a copy."""
        config = self.evaluation.context.config
        evidence = []
        for mix, result in zip(evaluations, results, strict=True):
            parts = [part.scaled(strength) for part, strength in zip(self.parts, mix, strict=False)]
            evidence.append(
                Evidence.from_config(config, result.pair, result.verdict, is_held_out=self.is_held_out, parts=parts)
            )
        pictures = [make_pictures(*evaluation.list_samples("held-out")) for evaluation in evaluations.values()]
        folder = self.report_path.parent
        write_record(folder, EvaluationRecord(subject=subject, summary=summary, results=tuple(evidence)), pictures)
        for run in filter(can_keep, dict.fromkeys(self.runs)):
            with log_write_errors(f"the list of evaluations of {run.folder}", logger.warning):
                copy_to_run(folder, run)
                update_report(run)
