"""Repeat the final evaluation of a run. One with more samples becomes its verdict."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

from raftdiff.assembly.prompts import build_prompts
from raftdiff.config.formats import MIN_RESUMABLE_FORMAT
from raftdiff.config.loading import has_earlier_format
from raftdiff.config.overrides import GENERATION_SETTINGS, override_config, read_run_config
from raftdiff.config.schema import RunConfig
from raftdiff.core.errors import ConfigError, DataError
from raftdiff.core.layout import RunPaths
from raftdiff.core.types import RoundReport
from raftdiff.data.prompts import serialize_source
from raftdiff.loop.evaluation.final_evaluation import open_final_evaluation, repeat_final_evaluation
from raftdiff.loop.evaluation.references import restore_baseline
from raftdiff.loop.folder.checkpointing import load_export_adapter
from raftdiff.loop.folder.fingerprints import check_same_examples, check_same_initial_lora, is_evaluated_on
from raftdiff.loop.folder.initial_lora import restore_initial_lora
from raftdiff.loop.run import Run
from raftdiff.planning.build import build
from raftdiff.reporting.cautions import add_cautions
from raftdiff.reporting.run_record import read_run_record
from raftdiff.reporting.strengths import StrengthResult
from raftdiff.runtime.processes.sharding import is_sharded
from raftdiff.storage.blind_votes import read_blind_test
from raftdiff.storage.checkpoints import CheckpointManager
from raftdiff.storage.lock import RunLock, is_locked
from raftdiff.storage.manifests import is_intact
from raftdiff.storage.metrics import read_finished_reports, write_final_evaluation
from raftdiff.storage.reference_matches import MatchStore
from raftdiff.storage.run_status import is_finished
from raftdiff.verdict.choice import correct_for_choice
from raftdiff.verdict.history import History
from raftdiff.verdict.repetition import combine_evaluations, has_more_samples
from raftdiff.verdict.verdict import Verdict, collect_evidence, compute_run_verdict, judge_model, list_standing_reports

from .evidence import can_keep, identify_round
from .loaded_lora import EvaluationOptions, Final, LoadedLora
from .report import update_report
from .saved_run import SavedRun, describe_base_strength

if TYPE_CHECKING:
    from raftdiff.pipelines.policy import PipelinePolicy

IS_VERDICT = "This is now the verdict of the run. Its report and its model card have these figures."
HAS_LARGER_EVALUATION = "The run keeps its own verdict, which rests on more samples."


@dataclass(frozen=True, kw_only=True)
class LoadedRun(LoadedLora):
    """A run that is built for its evaluation."""

    saved: SavedRun
    run: Run
    reports: Sequence[RoundReport]
    """Those that have chosen the round to evaluate."""
    has_own_prompts: bool
    is_export: bool
    """Whether its LoRA is the one that the run's verdict is about."""
    is_as_trained: bool
    """Whether the model, the prompts, the rewards and the sampling are the run's."""

    def evaluate(self, strength: float) -> tuple[StrengthResult, str]:
        """Take the seeds of the run's final evaluation. With more of them, the result becomes its verdict."""
        config = self.saved.config
        history = History.from_reports(config, self.reports)
        earlier = collect_evidence(config, self.reports)
        exported = earlier["held-out"]
        # A LoRA that is exported at a lower strength has its verdict from the seeds of the confirmation.
        evaluation = replace(self.evaluation, is_confirmation=self.is_export and exported.strength != 1)
        self.set_strengths([strength])
        num_candidates = max(1, len(history.rounds)) if self.has_own_prompts else 1
        final = repeat_final_evaluation(self.run, evaluation, num_candidates)
        if strength != 1:
            final["held-out"] = replace(final["held-out"], strength=strength)
        elif self.is_export:  # the verdict says how the run has chosen the strength of its file
            final["held-out"] = replace(
                final["held-out"],
                strength=exported.strength,
                tried_strengths=exported.tried_strengths,
                full_strength_harm=exported.full_strength_harm,
            )

        note = ""
        is_repetition = self.is_export and self.is_as_trained and is_finished(config.folder) and can_keep(config.paths)
        if is_repetition and has_more_samples(final["held-out"], exported):
            was_healthy = compute_run_verdict(config, self.reports).kind == "healthy"
            final = combine_evaluations(earlier, final, was_healthy=was_healthy)
            if evaluation.context.is_main and _replace_final_evaluation(config.paths, self.reports, final):
                note = IS_VERDICT
        elif is_repetition and has_more_samples(exported, final["held-out"]):
            note = HAS_LARGER_EVALUATION
        elif is_repetition:  # it has the samples of the run's verdict
            final["held-out"] = replace(
                final["held-out"], num_tests=exported.num_tests, replaced_seeds=exported.replaced_seeds
            )

        verdict = self.judge(final)
        if self.has_own_prompts:
            final["held-out"] = correct_for_choice(history, final["held-out"])
        result = StrengthResult(final=final, verdict=verdict)
        self._save_one(evaluation, strength, result)
        return result, note


@contextmanager
def load_run(
    saved: SavedRun, strengths: Sequence[float], options: EvaluationOptions, report_path: Path
) -> Iterator[LoadedRun]:
    """Context manager that builds a run with its LoRA."""
    prompts, overrides = options.prompts, options.overrides
    round = saved.find_round()
    paths = saved.config.paths
    lora = _find_lora(saved, round)
    targets = _list_earlier_targets(saved, lora) if lora else None
    config = override_config(restore_initial_lora(saved.config), "evaluate", adapter={"targets": targets})
    config = override_config(config, "evaluate", **overrides)
    if prompts is not None:
        evaluation = {"prompts": serialize_source(prompts), "other_prompts": []}
        config = _unset(override_config(config, "evaluate", evaluation=evaluation), "num_interim_prompts")
    if overrides["model"]["height"] or overrides["model"]["width"]:
        config = _unset(config, "full_size")
    reports = read_finished_reports(paths.folder)
    exported = collect_evidence(saved.config, list_standing_reports(reports))["held-out"]
    part = identify_round(saved.config, lora) if lora else None
    is_export = (round, part.scale if part else 1) == (exported.round, exported.strength)
    if is_export:
        reports = list(list_standing_reports(reports))
    history = History.from_reports(saved.config, reports)
    record = read_run_record(paths)
    # Votes say nothing about another use of the LoRA.
    changes = (prompts, overrides["evaluation"]["guidance_scales"], *overrides["sampling"].values())
    is_as_voted = strengths == [1] and not saved.is_other_model and all(value is None for value in changes)
    blind_test = read_blind_test(paths) if is_as_voted else None

    def judge(final: Final) -> Verdict:
        held_out = correct_for_choice(history, final["held-out"]) if prompts is None else final["held-out"]
        return add_cautions(
            judge_model(replace(history, config=config), {**final, "held-out": held_out}, blind_test),
            checks=run.checks,
            lacks_prompt_check=run.lacks_prompt_check,
            unread_warning=run.unread_warning,
            overlap_warning=run.overlap_warning,
            matches=MatchStore(paths.folder) if is_as_voted else None,
        )

    with options.make_display(config) as display:
        run = build(
            config,
            pipeline=saved.pipeline,
            rewards=options.reward_objects,
            allow_code=options.allow_code,
            trains=False,
            display=display,
        )
        run.checks.extend(record.checks if record else ())
        if prompts is not None:
            with suppress(DataError):  # the run's training prompts may not be on this machine
                training_prompts, _ = build_prompts(saved.config)
                run = replace(run, prompts=training_prompts)
        set_strengths = _prepare_adapter(saved, run, round, lora, strengths)
        is_on_held_out = is_evaluated_on(paths.folder, run.held_out)
        with open_final_evaluation(run, round) as final_evaluation:
            yield LoadedRun(
                name=config.name,
                subject=f"round {round}",
                strength_note=describe_base_strength(lora) if lora else "",
                parts=[part] if part else [],
                runs=[paths],
                is_held_out=is_on_held_out and not run.overlap_warning,
                evaluation=final_evaluation,
                set_strengths=set_strengths,
                judge=judge,
                report_path=report_path,
                overlap_warning=run.overlap_warning,
                saved=saved,
                run=run,
                reports=reports,
                has_own_prompts=prompts is None,
                is_export=is_export,
                is_as_trained=is_as_voted and is_on_held_out and _has_stored_settings(saved.config),
            )


def _replace_final_evaluation(paths: RunPaths, reports: Sequence[RoundReport], final: Final) -> bool:
    """Store an evaluation as the final one of a run, and return True, unless the run has trained further."""
    if is_locked(paths.lock):
        return False
    with RunLock(paths.folder):
        stored = list_standing_reports(read_finished_reports(paths.folder))[-1]
        if _count_seeds(stored) != _count_seeds(reports[-1]):
            return False  # another process has added rounds or seeds meanwhile
        write_final_evaluation(paths, replace(stored, final=final))
    update_report(paths, with_card=True)
    return True


def _count_seeds(report: RoundReport) -> tuple[int, list[int]]:
    return report.round, [pair.seeds_per_prompt for pair in report.final.values()]


def _has_stored_settings(config: RunConfig) -> bool:
    """Return whether a run's settings, which the caller may have passed, evaluate as those in its folder do."""
    names: dict[str, Any] = dict.fromkeys(["seed", "rewards", "combine", "sampling", "evaluation"], True)
    names["model"] = set(GENERATION_SETTINGS["model"]) - {"scheduler"}
    return config.model_dump(include=names) == read_run_config(config.folder).model_dump(include=names)


def _find_lora(saved: SavedRun, round: int) -> Path | None:
    """Return the folder of a round's LoRA, or None for a full fine-tune."""
    if saved.config.adapter.method == "full":
        return None
    has_export = is_finished(saved.config.folder)  # otherwise, the run has not exported its best round yet
    return (saved if has_export else replace(saved, round=round)).find_lora()


def _list_earlier_targets(saved: SavedRun, lora: Path) -> list[str] | None:
    """Return the denoiser's trained layers if the run is of 0.6.0 or earlier, where `all` and `linear` had more."""
    from raftdiff.pipelines.lora.files import find_lora_file, read_shapes
    from raftdiff.pipelines.lora.names import PEFT_PREFIX, list_layer_names

    config = saved.config
    if config.model.modality != "image" or not has_earlier_format(config.paths, than=MIN_RESUMABLE_FORMAT):
        return None
    layers = list_layer_names(read_shapes(find_lora_file(lora)))
    prefixes = ("unet.", "transformer.", PEFT_PREFIX)
    return [layer.removeprefix(prefix) for layer in layers for prefix in prefixes if layer.startswith(prefix)]


def _unset(config: RunConfig, evaluation_setting: str) -> RunConfig:
    return config.model_copy(update={"evaluation": config.evaluation.model_copy(update={evaluation_setting: None})})


def _prepare_adapter(
    saved: SavedRun, run: Run, round: int, lora: Path | None, strengths: Sequence[float]
) -> Callable[[Sequence[float]], object]:
    """Verify the model of a run, and restore its rewards. Returns a function that loads its adapter at a strength."""
    from raftdiff.pipelines.lora.apply import scale_lora
    from raftdiff.pipelines.lora.lora import Lora
    from raftdiff.pipelines.lora.read import read_lora

    policy = cast("PipelinePolicy", run.policy)
    check_same_examples(run)
    if not is_intact(run.config.paths.initial_lora):  # the copy is corrupt, or the run is from 0.5.0
        check_same_initial_lora(run)
    if not is_sharded(policy.denoiser):
        with run.offloading, policy.adapter.disabled():
            saved.verify(policy.pipeline)
    for reward in run.reference_rewards:
        restore_baseline(reward, saved.config.folder)
    adapter = policy.adapter
    if lora is None:
        if strengths != [1] or saved.is_other_model:
            raise ConfigError("adapter.method: full trains no LoRA, so it has no strength and fits no other model")
        policy.load_adapter(load_export_adapter(CheckpointManager(saved.config.paths.checkpoints).load(round)))
        return lambda strengths: None

    assert isinstance(adapter, Lora)
    weights = read_lora(lora, policy.pipeline)
    return lambda strengths: adapter.load_weights(scale_lora(policy.pipeline, weights, *strengths))
