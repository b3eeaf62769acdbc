"""Start a run, or resume the one in its folder."""

from __future__ import annotations

import logging
import os
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path

from raftdiff.config.loading import (
    diff_configs,
    dump_saved_config,
    has_earlier_format,
    is_immutable,
    load_given_config,
    load_saved_config,
)
from raftdiff.config.open_settings import (
    BASE_MODEL_SETTINGS,
    fill_open_settings,
    is_open,
    list_default_options,
    list_open_gpu_settings,
    reopen_settings,
)
from raftdiff.config.paths import differs_only_in_paths, list_working_directories, make_paths_absolute
from raftdiff.config.recipes import fill_rounds
from raftdiff.config.run_commands import format_resume
from raftdiff.config.schema import RunConfig
from raftdiff.core.errors import (
    ChangedRunError,
    ConfigError,
    OutageError,
    PeerError,
    ResumeError,
    StorageError,
    mask_passwords,
)
from raftdiff.core.layout import RunPaths
from raftdiff.core.reward_history import RewardHistory
from raftdiff.core.types import StageCost
from raftdiff.runtime.checks import read_checks
from raftdiff.runtime.devices.gpu_memory import prevent_spilling
from raftdiff.runtime.devices.torch_state import use_tf32
from raftdiff.runtime.processes.distributed import broadcast
from raftdiff.runtime.processes.interrupts import Interrupted
from raftdiff.runtime.processes.shared_folders import check_shared_folder
from raftdiff.stages.context import Context, Display
from raftdiff.stages.generation import list_stored_jobs, make_round_jobs
from raftdiff.stages.sampling import choose_prompts
from raftdiff.storage.checkpoints import Checkpoint
from raftdiff.storage.file_errors import check_writable, wrap_os_errors
from raftdiff.storage.files import clean_staging, remove, restore_replaced_folders, write_file
from raftdiff.storage.lock import RunLock
from raftdiff.storage.metrics import discard_final_evaluations, parse_metrics
from raftdiff.storage.remote_copy import RemoteCopy
from raftdiff.storage.samples import SampleStore, open_baseline_store

from .blocks import count_rounds_per_checkpoint
from .early_stopping import compute_next_phase, decide
from .evaluation.references import set_baselines
from .folder.checkpointing import get_reward_sources, restore_learner
from .folder.fingerprints import check_fingerprints, compute_fingerprints, may_move, save_fingerprints
from .folder.initial_lora import keep_initial_lora
from .folder.kept_samples import discard_old_samples
from .folder.migration import is_recipe_setting
from .folder.prompt_check import require_prompt_check
from .folder.reward_check import check_rewards_unchanged
from .reevaluation import MigrationChanges, accept_changes, find_migration_changes, reevaluate_if_due
from .run import Run
from .trial import probe_servers, run_trial_step

logger = logging.getLogger(__name__)


def check_unused(folder: Path) -> None:
    """Check that a folder contains no run.

    Raises:
        ResumeError: it already contains one.
    """
    if RunPaths(folder).has_run:
        raise ResumeError(
            f"{folder} already contains a run: continue it with `{format_resume(folder)}`, or choose another --name "
            "(in Python, pass resume=True or overwrite=True to `align`)"
        )


def discard_run(folder: Path) -> None:
    """Delete everything in a run folder but its lock. Does nothing if it contains no run.

    Raises:
        RunLockedError: a process is writing to it.
        StorageError: it cannot be deleted.
    """
    paths = RunPaths(folder)
    if not paths.has_run:
        return
    with RunLock(folder), wrap_os_errors(folder):  # Windows cannot delete the lock while it is held
        # The settings go last: a new run must not find the samples of one that was half deleted.
        for path in [*(set(folder.iterdir()) - {paths.lock, paths.config}), paths.config]:
            remove(path)


def start_or_resume(run: Run, context: Context, *, resume: bool) -> int:
    """Take a trial step, prepare the run folder, and load the newest checkpoint. All processes must call this.

    Returns:
        The number of optimizer steps that the next round has already taken.

    Raises:
        ResumeError: the folder contains a run and `resume` is False, or no run that these settings, prompts,
            models and rewards can resume.
        RaftdiffError: the trial step failed, see `run_trial_step`.
    """
    prevent_spilling(run.policy.device)  # `build` has restored torch's flags
    if not run.has_user_objects:
        use_tf32(run.policy.device)
    folder = context.folder
    _check_folder(run, context, resume=resume)
    _warn_if_baseline_is_lost(run)
    started = context.paths.has_run
    if resume and not started:
        raise ResumeError(f"{folder} contains no run to resume: config.yaml is missing")
    checkpoint = _find_checkpoint_to_resume(run, context) if started else None
    fingerprints = compute_fingerprints(run)
    changes = find_migration_changes(run.config, fingerprints, [*run.rewards, *run.held_out_rewards])
    _check_inputs(run, context, checkpoint, fingerprints, changes, started=started)
    has_rounds_left = checkpoint is None or checkpoint.round < run.config.rounds
    if has_rounds_left and run.takes_trial_step:
        probe_servers(run)
        run_trial_step(run)  # before config.yaml exists, so that a corrected run can start in the same folder
    provisional = run.checkpoints.load_provisional()
    costs = [] if checkpoint is None else _read_unreported_costs(context, checkpoint, provisional)
    context.wait_for_everyone()  # no process writes before all have read

    if context.is_main:
        with wrap_os_errors(folder):
            _reset_folder(run, context, checkpoint, provisional)
            accept_changes(context, checkpoint, changes)
            _save_inputs(run, fingerprints, started=started)
    context.wait_for_everyone()

    if checkpoint is None:
        return 0
    _restore_checkpoint(run, context, checkpoint, costs)
    reevaluate_if_due(run, context, checkpoint)
    return checkpoint.step


def _check_folder(run: Run, context: Context, *, resume: bool) -> None:
    """Check that the run may write to its folder and its remote copy, and repair what a crash has left half renamed."""
    folder = context.folder
    paths = context.paths
    check_shared_folder(context.accelerator, folder.parent)  # a `Run` need not come from `build`
    check_writable(files=paths.files, folders=paths.folders)
    if not resume:
        run.remote_copy.check_new(_format_remote_resume(run))
        check_unused(folder)
    else:
        run.remote_copy.check_not_ahead(_format_remote_resume(run))
        if context.is_main:
            with wrap_os_errors(folder):
                restore_replaced_folders(folder)
    run.remote_copy.check_writable()
    context.wait_for_everyone()  # all processes must find the same checkpoints


def _warn_if_baseline_is_lost(run: Run) -> None:
    """Warn if the algorithm of a built run was replaced with one without its baseline, such as a bare `Raft()`."""
    if run.config.algorithm.options.get("baseline") is True and not run.algorithm.baseline:
        logger.warning(
            "algorithm.options.baseline is true, but the run's algorithm has no baseline: keep the algorithm that "
            "`raftdiff.build` returns for the default recipe, or build the run with `baseline: false`"
        )


def _check_inputs(
    run: Run,
    context: Context,
    checkpoint: Checkpoint | None,
    fingerprints: dict[str, str],
    changes: MigrationChanges,
    *,
    started: bool,
) -> None:
    """Check that the model, data and rewards are those that the run started with, apart from `changes`."""
    if checkpoint is not None:
        _check_checkpoint_inputs(run, checkpoint)
    unchanged = {name: value for name, value in fingerprints.items() if name not in changes.inputs}
    check_fingerprints(run, context, unchanged, started=started)
    if started:
        require_prompt_check(run)
    # Even a new run of `compare` has the base model's samples and scores, from an earlier one.
    has_baseline = started or bool(open_baseline_store(context.folder).rounds())
    if broadcast(run.accelerator, has_baseline):
        set_baselines(run, context, context.folder)
    if not changes.outdates_evaluations:
        check_rewards_unchanged(run, context)


def _save_inputs(run: Run, fingerprints: dict[str, str], *, started: bool) -> None:
    """Write what the run starts from. config.yaml comes last, because it marks the folder as a run."""
    paths = run.config.paths
    save_fingerprints(paths.folder, fingerprints)
    if not started:
        write_file(paths.working_directory, os.fsencode(Path.cwd()))
        remove(paths.initial_lora)  # of a start that was killed
    keep_initial_lora(run.config)
    if run.has_user_objects:
        write_file(paths.user_objects, b"This run needs the Python objects that it was started with.\n")
    else:
        remove(paths.user_objects)
    if run.scheduler_config:
        write_file(paths.scheduler / "scheduler_config.json", run.scheduler_config.encode())
    if run.vote_model and run.vote_model != paths.reward:
        for file in run.vote_model.iterdir():  # its manifest reveals an interrupted copy
            write_file(paths.reward / file.name, file.read_bytes())
    if run.given_config and not started:
        write_file(paths.given_config, dump_saved_config(run.given_config, exclude_defaults=True).encode())
    elif has_earlier_format(paths) and paths.given_config.is_file():
        write_file(paths.given_config, dump_saved_config(load_given_config(paths), exclude_defaults=True).encode())
    write_file(paths.config, dump_saved_config(_reopen_gpu_settings(run)).encode())


def _reopen_gpu_settings(run: Run) -> RunConfig:
    """Return a run's settings without what it has chosen for its GPU, so that it chooses again on another one."""
    if run.given_config is None or run.policy.device.type != "cuda":
        return run.config
    keys = list_open_gpu_settings(run.given_config)
    if run.config.model.quantization:
        keys -= BASE_MODEL_SETTINGS
    return reopen_settings(run.config, keys)


def _restore_checkpoint(run: Run, context: Context, checkpoint: Checkpoint, costs: list[StageCost]) -> None:
    """Load the trainer and the checks of a checkpoint, and add the costs that no report has yet."""
    restore_learner(run, context, checkpoint)
    run.checks.extend(read_checks(checkpoint.meta))
    for cost in costs:
        # The work is a sum over all processes. Each still needs every stage, because they are summed one by one.
        context.cost_tracker.add(cost if context.is_main else StageCost(stage=cost.stage, seconds=cost.seconds))
    position = f"round {checkpoint.round}"
    if checkpoint.step:
        position += f" and {checkpoint.step} steps"
    run.display.log(f"resumed after {position} from {checkpoint.folder}")


@contextmanager
def back_up_run(run: Run, context: Context) -> Iterator[None]:
    """Context manager that uploads the run folder to `remote_uri` before and after its block, even if that fails.

    Raises:
        OutageError: the block has finished, but the object store stayed unreachable.
    """
    run.remote_copy.update()
    try:
        with context.writer:
            yield
    except BaseException:
        with context.stop.deferred():
            run.remote_copy.update()  # an interrupted run has no time for retries
        raise
    try:
        run.remote_copy.update(required=True)  # no later update makes up for this one
    except OutageError as error:
        raise OutageError(f"the LoRA is in {context.paths.lora}, but its copy is incomplete: {error}") from error


@contextmanager
def explain_how_to_resume(run: Run) -> Iterator[None]:
    """Context manager that adds the command that continues the run to errors after which that helps."""
    paths = run.config.paths
    try:
        yield
    except Interrupted as interrupt:
        advice = f"continue with {run.resume_hint}" if paths.has_run else "nothing was written yet"
        raise Interrupted(interrupt.signum, advice) from None
    except (OutageError, PeerError) as error:
        raise type(error)(f"{error}; {_format_resume_advice(run)}") from error
    except StorageError as error:
        if error.retry_hint and paths.has_run:  # the same command would now fail, as the folder has a run
            error.retry_hint = f"continue with {run.resume_hint}"
        raise


def _format_resume_advice(run: Run) -> str:
    """Return how to resume a run that lost its object store or one of its processes."""
    config = run.config
    if not config.paths.has_run:
        return "run the same command again"
    advice = f"continue with {run.resume_hint}"
    if run.accelerator.num_processes > 1:
        advice += " under the same launcher"
    if config.remote_uri:
        advice += f", or on new machines with {_format_remote_resume(run)}"
    return advice


def _format_remote_resume(run: Run) -> str:
    """Return how to resume a run from its remote copy."""
    config = run.config
    uri = RemoteCopy(config.folder, config.remote_uri).remote_uri
    if run.has_user_objects:
        return f"{run.resume_hint} after downloading {uri} to {config.folder}"
    return f"`{config.format_command('resume', uri)}`"


# -- choosing the checkpoint ------------------------------------------------------------------------------------------


def _find_checkpoint_to_resume(run: Run, context: Context) -> Checkpoint | None:
    """Find the newest checkpoint that the run can resume from. None means to start from the base model."""
    checkpoint, skip_messages = run.checkpoints.load_latest(skip_provisional=True)
    _check_settings(run, checkpoint)
    for message in skip_messages:
        run.display.log(message)

    if checkpoint is not None and checkpoint.step:
        reason = _get_reason_to_repeat_round(run, context, checkpoint)
        if reason:
            run.display.log(f"round {checkpoint.round + 1} starts again: {reason}")
            start = checkpoint.round
            if start not in (saved_rounds := run.checkpoints.list_rounds()):  # small rounds are saved in blocks
                start = max((round for round in saved_rounds if round < start), default=start)
            checkpoint = run.checkpoints.load(start) if start else None
            skip_messages = []

    # The metrics of round 1 are written just before its checkpoint, so two lines do not imply that one existed.
    num_reports = _read_bytes_or_empty(context.paths.metrics).count(b"\n")
    is_past_first_round = num_reports > 2 or any(round > 1 for round in context.store.rounds())
    if checkpoint is None and (skip_messages or is_past_first_round):
        raise ResumeError(f"{context.folder}: no checkpoint can be read; start a new run with another --name")
    return checkpoint


def _check_settings(run: Run, checkpoint: Checkpoint | None) -> None:
    """Log the settings that have changed, and raise ResumeError if one of them is immutable."""
    folder = run.config.folder
    # The file in the run folder may have been edited; that of the checkpoint has the settings it was made with.
    original_paths = RunPaths(checkpoint.folder if checkpoint else folder)
    is_migrated = has_earlier_format(original_paths)
    differences = _diff_settings(run, original_paths.config)
    if checkpoint and run.config.rounds < checkpoint.round:
        raise ResumeError(f"{folder} has finished {checkpoint.round} rounds: resume it with at least as many --rounds")

    changes = {key: f"{key}: {old!r} -> {new!r}" for key, (old, new) in differences.items()}
    allowed = {key for key in changes if differs_only_in_paths(key, *differences[key]) and may_move(run.config, key)}
    if "sampling.samples_per_prompt" in changes:
        allowed.add("algorithm.options.keep")  # it counts among these samples
    if run.config.evaluation.other_prompts == []:
        allowed.add("evaluation.other_prompts")  # so that a run can finish if a reward cannot take them
    if is_migrated:
        allowed |= {key for key in changes if is_recipe_setting(key)}
    if forbidden := [key for key in changes if is_immutable(key) and key not in allowed]:
        named = "; ".join(changes[key] for key in _list_causes(run, forbidden, changes.keys()))
        raise ChangedRunError(f"{folder} was started with different settings ({named}): restore them")
    if is_migrated:
        run.display.log(
            f"{folder} is from an earlier version: it keeps its rounds and scores, and continues from its LoRA with "
            "the present recipe and a new optimizer"
        )
    for change in changes.values():
        run.display.log(mask_passwords(f"resuming with {change}"))


def _list_causes(run: Run, forbidden: list[str], changed: Iterable[str]) -> list[str]:
    """Return the changed settings that an error names: those that the user gave, and not those that follow them."""
    if "algorithm.name" in forbidden:  # each algorithm has its own options
        forbidden = [key for key in forbidden if not key.startswith("algorithm.options")]
    try:
        first_given = load_given_config(run.config.paths)
    except ConfigError:  # `prepare_resume` has reported that
        return forbidden
    derived = diff_configs(run.given_config or run.config, run.config).keys()
    given = [key for key in changed if key not in derived or not is_open(first_given, key)]
    # A setting that may change, such as the learning rate, can decide one that may not, such as the optimizer.
    recipe_inputs = [key for key in given if key.startswith(("sampling.", "training."))]
    return [key for key in forbidden if key in given] or recipe_inputs or forbidden


def _diff_settings(run: Run, original_path: Path) -> dict[str, tuple[object, object]]:
    """Call `diff_configs`, but ignore that the folder has moved, and paths that name the same file in another way."""
    defaults = list_default_options(type(run.algorithm))  # the algorithm may have gained options since the run began
    is_checkpoint = original_path != run.config.paths.config  # it records the choices for the GPU
    config = fill_open_settings(run.config if is_checkpoint else fill_rounds(_reopen_gpu_settings(run)), defaults)
    original = fill_open_settings(load_saved_config(original_path), defaults)
    directories = list_working_directories(config.folder, original)
    original = original.model_copy(update={"output": config.output, "name": config.name})
    changed = diff_configs(make_paths_absolute(original, directories), make_paths_absolute(config, [Path.cwd()]))
    return {key: change for key, change in diff_configs(original, config).items() if key in changed}


def _get_reason_to_repeat_round(run: Run, context: Context, checkpoint: Checkpoint) -> str | None:
    """Return why a round that was interrupted during training must start again, or None if it can resume.

    It must if it needs samples from the model before the round, which is no longer available.
    """
    if has_earlier_format(RunPaths(checkpoint.folder)):
        return "an earlier version has begun it"
    if "sampling.samples_per_prompt" in _diff_settings(run, RunPaths(checkpoint.folder).config):
        return "sampling.samples_per_prompt has changed"
    if checkpoint.round == run.config.rounds and checkpoint.round not in run.checkpoints.list_rounds():
        return "the run now ends before it, with a round that has no checkpoint"
    reports = parse_metrics(checkpoint.file(context.paths.metrics.name), context.paths.metrics)
    phase = compute_next_phase(run, reports, decide(run.config, reports, run.checkpoints.list_rounds()))
    if phase.improve:  # the samples are from an earlier round, so repeating this one would not bring them back
        return None

    round = phase.sampled_round
    history = RewardHistory.from_reports(reports)
    prompts = choose_prompts(run.prompts, run.config, round, history) if run.algorithm.samples else []
    jobs = make_round_jobs(run.config, prompts, round)
    if len(list_stored_jobs(context, jobs, context.store, round)) < len(jobs):
        return "some of its samples are corrupt or missing"
    return None


def _read_unreported_costs(context: Context, checkpoint: Checkpoint, provisional: Checkpoint | None) -> list[StageCost]:
    """Return the costs of the work on the next round that is not repeated after resuming from `checkpoint`."""
    if checkpoint.step:
        return [StageCost(**values) for values in checkpoint.meta.get("costs", ())]
    if provisional is None or provisional.round != checkpoint.round + 1:
        return []
    reports = parse_metrics(provisional.file(context.paths.metrics.name), context.paths.metrics)
    return [cost for cost in reports[-1].costs if cost.stage in ("sample", "score")]


def _check_checkpoint_inputs(run: Run, checkpoint: Checkpoint) -> None:
    """Raise ResumeError if the base model or the data changed, and warn if the source of a reward did."""
    fingerprint = run.policy.fingerprint()
    if checkpoint.meta["fingerprint"] != fingerprint:
        raise ChangedRunError(
            f"{checkpoint.folder} was made from another base model or adapter.init_from "
            f"({checkpoint.meta['fingerprint']}, here {fingerprint}); if the model has changed on the Hub, set "
            "model.revision in config.yaml to its earlier commit, which `hf cache ls --revisions` shows"
        )
    is_earlier = has_earlier_format(RunPaths(checkpoint.folder))  # see `find_migration_changes`
    if checkpoint.meta["data"] != run.data_fingerprint and not is_earlier:
        sections = (run.config.references, run.config.data)
        data_path = " or ".join(dict.fromkeys(section.path for section in sections if section and section.path))
        raise ChangedRunError(f"the data in {data_path} changed since {checkpoint.folder} was written: restore them")
    for name, source in get_reward_sources(run).items():
        saved_source = checkpoint.meta["rewards"].get(name, source)
        if saved_source != source and not _is_same_path(saved_source, source):
            logger.warning("the reward %s was %s and is now %s: its scores may differ", name, saved_source, source)


def _is_same_path(saved_source: str | None, source: str | None) -> bool:
    """Return whether two sources differ only in the working directory, which `make_paths_absolute` has prepended."""
    if saved_source is None or source is None:
        return False
    shorter, longer = sorted((Path(saved_source), Path(source)), key=lambda path: len(path.parts))
    return longer.is_absolute() and longer.parts[-len(shorter.parts) :] == shorter.parts


# -- resetting the run folder to the checkpoint -----------------------------------------------------------------------


def _reset_folder(run: Run, context: Context, checkpoint: Checkpoint | None, provisional: Checkpoint | None) -> None:
    """Discard the samples that are no longer kept, and the work after the checkpoint that must be repeated."""
    metrics_path = context.paths.metrics
    clean_staging(context.folder)
    if checkpoint:  # before anything is written: `keep_samples` may have changed because the disk is full
        discard_old_samples(run, context, parse_metrics(checkpoint.file(metrics_path.name), metrics_path))
    discard_final_evaluations(context.paths, after_round=checkpoint.round if checkpoint else 0)
    _discard_later_samples(run, context.store, checkpoint)
    if provisional is not None:
        remove(provisional.folder)
    _restore_metrics(metrics_path, checkpoint, context.display)


def _read_bytes_or_empty(path: Path) -> bytes:
    return path.read_bytes() if path.is_file() else b""


def _restore_metrics(metrics_path: Path, checkpoint: Checkpoint | None, display: Display) -> None:
    """Reset metrics.jsonl to its content at the checkpoint, because it decides which round is exported.

    Without a checkpoint, the file is emptied, and the base model is evaluated again from its stored samples.
    """
    current = _read_bytes_or_empty(metrics_path)
    saved = checkpoint.file(metrics_path.name) if checkpoint else b""
    if not current.startswith(saved):
        display.log(f"{metrics_path} was changed or truncated; it is restored from the newest checkpoint")
    if current != saved:
        write_file(metrics_path, saved)


def _discard_later_samples(run: Run, store: SampleStore, checkpoint: Checkpoint | None) -> None:
    """Discard the samples and evaluations of the rounds after a checkpoint, or after the base model.

    The training samples up to the next checkpoint stay, because training on them again leads to the same models. With
    other settings or another version it may not, so only those of the next round stay.
    """
    round = checkpoint.round if checkpoint else 0
    num_kept_rounds = 1
    if checkpoint is not None:
        saved = RunPaths(checkpoint.folder)
        if not has_earlier_format(saved) and not _diff_settings(run, saved.config):
            num_kept_rounds = count_rounds_per_checkpoint(run.config, run.algorithm)
    _discard_rounds_after(store, round + num_kept_rounds)
    paths = store.paths
    final_parts = [folder for part in paths.final.glob("*") for folder in RunPaths(part).list_evaluations()]
    for folder in (paths.without_trigger, paths.previews, *paths.list_evaluations(), *final_parts):
        _discard_rounds_after(SampleStore(folder), round)


def _discard_rounds_after(store: SampleStore, last_round: int) -> None:
    for round in store.rounds():
        if round > last_round:
            store.discard_round(round)
