"""Start a run, or continue the one in its folder."""

from __future__ import annotations

import logging
import secrets
import socket
from contextlib import suppress
from pathlib import Path

from raftdiff.config.loading import diff_configs, dump_config, is_immutable, load_saved_config
from raftdiff.core.errors import ResumeError, mask_passwords
from raftdiff.runtime.distributed import all_gather
from raftdiff.storage.checkpoints import Checkpoint
from raftdiff.storage.files import check_writable, clean_staging, remove, wrap_os_errors, write_file
from raftdiff.storage.lock import RunLock
from raftdiff.storage.metrics import parse_metrics
from raftdiff.storage.samples import SampleStore

from .fingerprints import (
    FINGERPRINTS_FILE,
    check_fingerprints,
    check_rewards_unchanged,
    compute_fingerprints,
    save_fingerprints,
)
from .run import Session
from .sampling import choose_prompts, count_stored, get_round_prompts_path, make_round_jobs

logger = logging.getLogger(__name__)

# In a run folder, with `lock`.
FILES = ("config.yaml", "copied.json", FINGERPRINTS_FILE, "pruning.json", "metrics.jsonl", "report.html")
FOLDERS = (
    "checkpoints",
    "evaluation",
    "lora",
    "input_images",
    "prompts",
    "samples",
    "scores",
    "selections",
    "tensorboard",
)


def check_unused(folder: Path) -> None:
    """Raise ResumeError if the folder contains a run."""
    if (folder / "config.yaml").exists():
        raise ResumeError(
            f"{folder} already contains a run: continue it with `raftdiff resume {folder}`, or choose another --name "
            "(in Python, pass resume=True or overwrite=True to `align`)"
        )


def start_or_resume(session: Session, *, resume: bool) -> int:
    """Prepare the run folder and load the newest checkpoint.

    Returns:
        Number of optimizer steps that the next round has already taken.

    Raises:
        ResumeError: the folder contains a run and `resume` is False, or no run that these settings, prompts,
            models and rewards can resume.
    """
    folder, config_file = session.folder, session.folder / "config.yaml"
    check_writable(folder, files=FILES, folders=FOLDERS)
    if not resume:
        check_unused(folder)
    _connect_machines(session)
    started = config_file.exists()
    if resume and not started:
        raise ResumeError(f"{folder} contains no run to resume: config.yaml is missing")
    checkpoint = _checkpoint_to_resume(session) if started else None
    if checkpoint is not None:
        _check_base(session, checkpoint)
    fingerprints = compute_fingerprints(session.run)
    check_fingerprints(session, fingerprints, started=started)
    check_rewards_unchanged(session)  # a new run of `compare` has the base model's scores from an earlier one
    session.wait()  # no process writes before all have read
    with wrap_os_errors(folder):
        if session.is_main:
            clean_staging(folder)
            save_fingerprints(folder, fingerprints)
            _discard_later_samples(session, checkpoint.round if checkpoint else 0)
        if session.has_folder:
            _restore_metrics(session, checkpoint)
            write_file(config_file, dump_config(session.config).encode())
    session.wait()
    if checkpoint is None:
        return 0
    session.load(checkpoint)
    where = f"round {checkpoint.round}" + (f" and {checkpoint.step} steps" if checkpoint.step else "")
    session.run.display.log(f"resumed after {where} from {checkpoint.folder}")
    return checkpoint.step


def _connect_machines(session: Session) -> None:
    """Let the processes exchange files through `remote_uri` if they do not all see the main process's run folder.

    Raises:
        ResumeError: they do not, and there is no `remote_uri`, or another machine has a run of its own in this folder.
    """
    accelerator, folder = session.run.accelerator, session.folder
    if accelerator.num_processes == 1:
        return
    me, mark = accelerator.process_index, folder / f".seen.{secrets.token_hex(6)}.tmp"
    if session.is_main:
        write_file(mark, b"")
    mark = folder / all_gather({me: mark.name})[0]
    found = all_gather({me: (socket.gethostname(), mark.exists(), (folder / "lock").exists())})
    if session.is_main:
        remove(mark)
    apart = sorted({host for host, sees, _ in found.values() if not sees})
    if not apart:
        return
    where = f"{folder} is not the same folder on {', '.join(apart)} as on {found[0][0]}"
    if session.config.remote_uri is None:
        raise ResumeError(
            f"{where}: set `output` to a disk that all machines share, or `remote_uri` to an address that all can open"
        )
    if session.run.data:
        raise ResumeError(f"{where}: your own data needs an `output` on a disk that all machines share")
    if led := sorted({host for host, sees, locked in found.values() if locked and not sees}):
        raise ResumeError(
            f"{where}, and {', '.join(led)} was the first machine of a run there: delete it, or choose another --name"
        )
    session.check_copy()
    session.copy(required=True)
    if not found[me][1]:
        for name in (*FILES, *FOLDERS):  # what an earlier start has left
            with suppress(FileNotFoundError):  # another process of this machine was faster
                remove(folder / name)
    session.wait()
    session.connect(sees_main=found[me][1])
    for name in ("config.yaml", "metrics.jsonl", "checkpoints", "prompts"):
        session.fetch(folder / name)
    session.wait()


def discard_run(folder: Path) -> None:
    """Delete a run folder with everything in it. Does nothing if it contains no run.

    Raises:
        RunLockedError: a process is writing to it.
        StorageError: it cannot be deleted.
    """
    if (folder / "config.yaml").exists():
        with RunLock(folder), wrap_os_errors(folder):
            remove(folder)


def _checkpoint_to_resume(session: Session) -> Checkpoint | None:
    """Find the newest checkpoint that the run can continue from. None means to start from the base model."""
    folder, log = session.folder, session.run.display.log
    checkpoint, skipped = session.checkpoints.newest()
    _check_same_checkpoint(session, checkpoint)
    _check_settings(session, checkpoint)
    for line in skipped:
        log(line)
    if checkpoint is not None and checkpoint.step and (reason := _reason_to_repeat_round(session, checkpoint)):
        log(f"round {checkpoint.round + 1} starts again: {reason}")
        checkpoint = session.checkpoints.load(checkpoint.round) if checkpoint.round else None
        skipped = []
    # The metrics of the first round are written just before its checkpoint.
    further = _metrics_bytes(session).count(b"\n") > 2 or any(later > 1 for later in session.store.rounds())
    if checkpoint is None and (skipped or further):
        raise ResumeError(f"{folder}: no checkpoint can be read; start a new run with another --name")
    return checkpoint


def _check_same_checkpoint(session: Session, checkpoint: Checkpoint | None) -> None:
    """Raise ResumeError if the processes found different checkpoints. They would wait for each other forever."""
    if not session.exchanges_files:
        return
    name = checkpoint.folder.name if checkpoint else "none"
    names = all_gather({session.run.accelerator.process_index: name})
    others = sorted(set(names.values()) - {names[0]})
    if others:
        raise ResumeError(
            f"the newest checkpoint is {names[0]} in {session.folder}, but {others[0]} in its copy: delete "
            f"{session.folder} and continue with `raftdiff resume {session.store.remote_uri}`"
        )


def _check_settings(session: Session, checkpoint: Checkpoint | None) -> None:
    """Announce settings that have changed. Raises ResumeError for one that identifies the run."""
    folder, config = session.folder, session.config
    # The one in the run folder may have been edited; that of the checkpoint has the settings it was made with.
    original = load_saved_config((checkpoint.folder if checkpoint else folder) / "config.yaml")
    if checkpoint and config.rounds < checkpoint.round:
        raise ResumeError(f"{folder} has finished {checkpoint.round} rounds: resume it with at least as many --rounds")
    changed = diff_configs(original.model_copy(update={"output": config.output, "name": config.name}), config)
    fixed = {key: values for key, values in changed.items() if is_immutable(key)}
    if fixed:
        lines = "; ".join(f"{key}: {old!r} -> {new!r}" for key, (old, new) in fixed.items())
        raise ResumeError(
            f"{folder} was started with different settings ({lines}): choose another --name for the new ones"
        )
    for key, (old, new) in changed.items():
        session.run.display.log(mask_passwords(f"resuming with {key}: {old!r} -> {new!r}"))


def _reason_to_repeat_round(session: Session, checkpoint: Checkpoint) -> str | None:
    """Why a round that was interrupted in training must start again, or None.

    It must if it needs samples or measurements of the model from before the round, which is no longer available.
    """
    algorithm = session.run.algorithm
    if algorithm.needs_log_ratio:
        return "its log-ratios must be measured before its first step"
    reports = parse_metrics(checkpoint.file(session.metrics.name), session.metrics)
    phase = algorithm.phase(checkpoint.round + 1, reports)
    if not phase.improve:
        if session.run.writer is not None and not get_round_prompts_path(session, phase.sampled_round).exists():
            return "its prompts are missing"
        prompts = choose_prompts(session, phase.sampled_round) if algorithm.samples else []
        jobs = make_round_jobs(session, prompts, phase.sampled_round)
        if count_stored(session, jobs, session.store, phase.sampled_round) < len(jobs):
            return "some of its samples are damaged or missing"
    return None


def _metrics_bytes(session: Session) -> bytes:
    return session.metrics.read_bytes() if session.metrics.is_file() else b""


def _restore_metrics(session: Session, checkpoint: Checkpoint | None) -> None:
    """Reset metrics.jsonl to its content at the checkpoint, because it decides which round is exported. Without a
    checkpoint, the base model is evaluated again, from its stored samples."""
    present = _metrics_bytes(session)
    wanted = checkpoint.file(session.metrics.name) if checkpoint else b""
    if not present.startswith(wanted):
        session.run.display.log(
            f"{session.metrics} was changed or truncated; it is restored from the newest checkpoint"
        )
    if present != wanted:
        write_file(session.metrics, wanted)


def _discard_later_samples(session: Session, round: int) -> None:
    """Discard the samples and evaluations of rounds after `round`. Only the samples of the next round stay: they are
    still valid, because the checkpoint's model generated them."""
    remote_uri, stores = session.store.remote_uri, {session.store: round + 1}
    for folder in (session.folder / "evaluation").glob("guidance-*"):
        stores[SampleStore(folder, remote_uri and f"{remote_uri}/evaluation/{folder.name}")] = round
    for store, last in stores.items():
        for later in store.rounds():
            if later > last:
                store.discard_round(later)


def _check_base(session: Session, checkpoint: Checkpoint) -> None:
    """Raise ResumeError if the checkpoint was trained from another base model or on other data."""
    fingerprint = session.run.policy.fingerprint()
    if checkpoint.meta["fingerprint"] != fingerprint:
        raise ResumeError(
            f"{checkpoint.folder} was made from another base model or adapter.init_from "
            f"({checkpoint.meta['fingerprint']}, here {fingerprint}); if the model has changed on the Hub, set "
            "model.revision in config.yaml to its earlier commit, which `hf cache ls --revisions` shows"
        )
    if checkpoint.meta["data"] != session.run.data_fingerprint:
        raise ResumeError(
            f"the data in {session.config.data and session.config.data.path} changed since {checkpoint.folder} was "
            "written: restore them, or start a new run with another --name"
        )
    for name, now in session.reward_weights().items():
        if (before := checkpoint.meta["rewards"].get(name, now)) != now:
            logger.warning("the reward %s was %s and is now %s: its scores may differ", name, before, now)
