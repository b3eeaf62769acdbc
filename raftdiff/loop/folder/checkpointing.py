"""Save the training state of a run, and load it again."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import asdict
from functools import partial

import torch

from raftdiff.config.loading import dump_saved_config, has_earlier_format
from raftdiff.core.layout import RunPaths
from raftdiff.core.types import RoundReport
from raftdiff.loop.run import Run
from raftdiff.reporting.run_record import RunRecord, write_run_record
from raftdiff.reporting.usage import PATH_PLACEHOLDER
from raftdiff.runtime.processes.sharding import should_shard
from raftdiff.stages.context import Context
from raftdiff.storage.checkpoints import Checkpoint
from raftdiff.storage.learner_states import migrate_state
from raftdiff.verdict.faults import choose_export_round, choose_rollback_round
from raftdiff.verdict.history import History

from .earlier_result import find_recommended_ending


def save_checkpoint(
    run: Run, context: Context, round: int, step: int, reports: Sequence[RoundReport], *, wait: bool = True
) -> None:
    """Save a checkpoint after `round` finished rounds and `step` optimizer steps of the next one.

    All processes must call this, because sharded state has to be gathered. The main process writes the files.
    Without `wait`, a run on a single GPU goes on meanwhile.
    """
    costs = context.sum_costs() if step else ()  # those of finished rounds are in their reports
    if not context.is_main and not should_shard(run.accelerator):
        return
    context.writer.wait()  # so that host memory holds one state at a time
    state = run.get_learner(context).state()
    if not context.is_main:
        return

    context.check_lock()
    save_run_record(run)
    meta = {
        "fingerprint": run.policy.fingerprint(),
        "data": run.data_fingerprint,
        "parts": sorted(state),
        "costs": [asdict(cost) for cost in costs],
        "rewards": get_reward_sources(run),
        "checks": [asdict(check) for check in run.checks],
        "provisional": context.resume_step is not None,
    }
    rounds_to_keep = _list_needed_rounds(run, reports)
    if context.resume_step is not None:  # `resume` returns to the state before this round, with all that it needs
        rounds_to_keep.extend(range(round))
    extra_files = {
        context.paths.config.name: dump_saved_config(context.config).encode(),
        context.paths.metrics.name: context.paths.metrics.read_bytes(),
    }
    keep_step = context.resume_step or 0
    context.writer.submit(
        partial(run.checkpoints.save, round, step, state, meta, rounds_to_keep, extra_files, keep_step=keep_step)
    )
    is_read_next = run.accelerator.num_processes > 1 or run.config.remote_uri is not None
    if wait or is_read_next or context.stop or run.policy.device.type == "cpu":  # a CPU is not idle meanwhile
        context.writer.wait()


def save_run_record(run: Run) -> None:
    """Store what `Result.from_reports` needs besides the metrics. Only the main process may call this."""
    paths = run.config.paths
    load_snippet = run.load_snippet.replace(str(paths.lora), PATH_PLACEHOLDER)
    record = RunRecord(
        load_snippet=load_snippet,
        overlap_warning=run.overlap_warning,
        checks=tuple(run.checks),
        lacks_prompt_check=run.lacks_prompt_check,
        unread_warning=run.unread_warning,
    )
    write_run_record(paths, record)


def restore_learner(run: Run, context: Context, checkpoint: Checkpoint) -> None:
    """Restore the adapter and, unless the checkpoint has an earlier format, the rest of the training state."""
    state = {name: checkpoint.tensors(name) for name in checkpoint.meta["parts"]}
    is_earlier = has_earlier_format(RunPaths(checkpoint.folder))
    run.get_learner(context).load_state(migrate_state(state) if is_earlier else state)


def _list_needed_rounds(run: Run, reports: Sequence[RoundReport]) -> list[int]:
    """Return the rounds that may be exported, and the one that going back would return to."""
    history = History.from_reports(run.config, reports)
    rounds = [choose_export_round(history)]
    if run.config.evaluation.early_stopping:
        rounds.append(choose_rollback_round(history))
    if ending := find_recommended_ending(run.config, reports):
        rounds.append(ending.exported_round)
    return rounds


def get_reward_sources(run: Run) -> dict[str, str | None]:
    """Return `Reward.weights_from` of each training and held-out reward, by its name."""
    return {weighted.reward.name: weighted.reward.weights_from for weighted in (*run.rewards, *run.held_out_rewards)}


def load_round_into_policy(run: Run, round: int, strength: float) -> None:
    """Give the policy the adapter of a round as it is exported, at a strength."""
    state = load_export_adapter(run.checkpoints.load(round))
    run.policy.load_adapter(state if strength == 1 else run.policy.scale_adapter(state, strength))


def load_export_adapter(checkpoint: Checkpoint) -> Mapping[str, torch.Tensor]:
    """Load the adapter to export: the EMA weights if the checkpoint has them, otherwise the trained ones."""
    return checkpoint.tensors("ema" if "ema" in checkpoint.meta["parts"] else "adapter")
