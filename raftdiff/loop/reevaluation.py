"""Evaluate a run of an earlier format again, if this version reads its files or scores its samples in another way.

A gain compares two evaluations, so both need the same prompts and rewards. The earlier evaluations are kept in a folder
of their own. That folder and a checkpoint of an earlier format mean that the new ones are due, also after a crash.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

from raftdiff.config.formats import FORMAT_OF_0_9, RUN_FORMAT
from raftdiff.config.loading import has_earlier_format
from raftdiff.config.schema import RewardConfig, RunConfig
from raftdiff.core.class_reward import has_targets
from raftdiff.core.layout import RunPaths
from raftdiff.core.reward import WeightedReward
from raftdiff.core.types import RoundReport
from raftdiff.stages.context import Context
from raftdiff.storage.checkpoints import Checkpoint
from raftdiff.storage.files import make_folder, rename, write_file
from raftdiff.storage.metrics import read_metrics, write_metrics

from .evaluation.held_out_loss import compute_held_out_loss
from .evaluation.interim import evaluate_base, evaluate_round
from .folder.checkpointing import restore_learner, save_checkpoint
from .folder.fingerprints import DATA, EVALUATION_METADATA, EVALUATION_PROMPTS, TRAINING_PROMPTS, list_changed_inputs
from .run import Run
from .stop_conditions import HELD_OUT_LOSS

logger = logging.getLogger(__name__)

READ_INPUTS = (TRAINING_PROMPTS, EVALUATION_PROMPTS, EVALUATION_METADATA, DATA)
"""The fingerprints that depend on the rules for reading the user's files."""


@dataclass(frozen=True)
class MigrationChanges:
    """What differs for a run of an earlier format, although its settings do not."""

    inputs: tuple[str, ...] = ()
    """Those of `READ_INPUTS` that have changed."""
    rewards: tuple[str, ...] = ()
    """The names of the rewards that this version has corrected."""

    @property
    def outdates_evaluations(self) -> bool:
        """Whether new evaluations could not be compared with the stored ones."""
        return bool(self.rewards or set(self.inputs) - {TRAINING_PROMPTS})


def find_migration_changes(
    config: RunConfig, fingerprints: Mapping[str, str], rewards: Sequence[WeightedReward] = ()
) -> MigrationChanges:
    """Compare a run and its built `rewards` with its folder. There are no changes unless that has an earlier format."""
    if not has_earlier_format(config.paths):
        return MigrationChanges()
    inputs = [name for name in list_changed_inputs(config.folder, fingerprints) if name in READ_INPUTS]
    corrected = {weighted.reward.name for weighted in rewards if has_targets(weighted.reward)}  # they counted in total
    if has_earlier_format(config.paths, than=FORMAT_OF_0_9):
        configs = (*config.rewards, *config.evaluation.held_out_rewards)
        corrected |= {reward.reported_name for reward in configs if _is_corrected(reward)}
    return MigrationChanges(tuple(inputs), tuple(sorted(corrected)))


def _is_corrected(reward: RewardConfig) -> bool:
    """Return whether a reward gave other scores in 0.8.0."""
    if reward.name == "ocr":
        return reward.options.get("rule") == "flow-grpo"
    return reward.name in ("balance", "geneval", "vqa-score") or reward.options.get("judge") == "yes-no"


def accept_changes(context: Context, checkpoint: Checkpoint | None, changes: MigrationChanges) -> None:
    """Report the changes, and set aside what they outdate. Call it before the run's settings are migrated."""
    paths = context.paths
    for name in changes.inputs:
        logger.warning(
            "%s continues with %s as they are read now, which differ from those that it started with (docs/data.md)",
            paths.folder,
            name,
        )
    for name in changes.rewards:
        logger.warning("%s continues with the reward %s as it scores now, after a correction", paths.folder, name)
    if not changes.outdates_evaluations:
        return
    earlier = paths.earlier_evaluations(RUN_FORMAT)
    make_folder(earlier)
    if checkpoint:
        write_file(earlier / paths.metrics.name, checkpoint.file(paths.metrics.name))
    stores = (*paths.list_evaluations(), paths.final, paths.without_trigger, paths.previews, paths.nearest_examples)
    for path in (paths.report, *stores):
        if path.exists():
            rename(path, earlier / path.name)
    context.store.discard_round(checkpoint.round + 1 if checkpoint else 1)  # it may have scores already


def reevaluate_if_due(run: Run, context: Context, checkpoint: Checkpoint) -> None:
    """Replace the evaluations that `accept_changes` has set aside, and the checkpoint. All processes must call this.

    Only rounds with a checkpoint are evaluated, because no others can be exported or returned to.
    """
    earlier = context.paths.earlier_evaluations(RUN_FORMAT)
    if not earlier.is_dir() or not has_earlier_format(RunPaths(checkpoint.folder)):
        return
    run.display.log(f"the base model and the saved rounds are evaluated again; the earlier results are in {earlier}")
    base, *rounds = read_metrics(context.paths.metrics)
    base = replace(base, evaluations=evaluate_base(run, context))
    reports = [base, *(_reevaluate(run, context, report, base) for report in rounds)]
    restore_learner(run, context, checkpoint)
    context.wait_for_everyone()  # the others may still be reading the checkpoint
    with context.stop.deferred():
        if context.is_main:
            context.check_lock()
            write_metrics(context.paths.metrics, reports)
        save_checkpoint(run, context, checkpoint.round, 0, reports)
    context.wait_for_everyone()


def _reevaluate(run: Run, context: Context, report: RoundReport, base: RoundReport) -> RoundReport:
    training = {name: value for name, value in report.training.items() if name != HELD_OUT_LOSS}
    if report.round not in run.checkpoints.list_rounds():
        return replace(report, evaluations=(), training=training)
    restore_learner(run, context, run.checkpoints.load(report.round))
    if HELD_OUT_LOSS in report.training and run.held_out_data:
        training[HELD_OUT_LOSS] = compute_held_out_loss(run, context, report.round)
    if not report.evaluations:
        return replace(report, training=training)
    with run.get_learner(context).use_average():
        evaluations = evaluate_round(run, context, report.round, base.evaluations)
    return replace(report, evaluations=evaluations, training=training)
