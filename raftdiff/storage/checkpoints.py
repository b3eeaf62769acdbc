"""The checkpoints of a run. Each has a manifest with the size and SHA-256 of its files.

A crash never leaves a partial checkpoint. The files are written to a staging folder next to the target and flushed to
disk, and the manifest follows last. Then the folder is renamed. Old checkpoints are deleted only after that.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import torch
from safetensors import SafetensorError
from safetensors.torch import load_file

from raftdiff.core.errors import ResumeError, truncate
from raftdiff.core.types import JsonObject

from .background import BackgroundWriter
from .file_errors import RESTORE_HINT
from .files import remove
from .manifests import check_manifest, is_intact, publish_folder, read_meta
from .safetensors_files import write_safetensors

_CHECKPOINT_NAME = re.compile(r"round-(\d{4,})-step-(\d{5,})")


@dataclass(frozen=True, kw_only=True)
class Checkpoint:
    """A verified checkpoint.

    Checkpoint(folder=Path("checkpoints/round-0003-step-00040"), round=3, step=40, meta={"adapter": "9f2c..."})
    """

    folder: Path
    round: int
    """Number of finished rounds."""
    step: int
    """Optimizer steps taken in the next round. 0 at the end of a round."""
    meta: JsonObject
    """The `meta` given to `save`, after a round trip through JSON, which turns tuples into lists."""

    @property
    def is_provisional(self) -> bool:
        """Whether it is from a round that a time limit has cut short. It can be exported, but not resumed."""
        return bool(self.meta.get("provisional"))

    def tensors(self, name: str) -> dict[str, torch.Tensor]:
        """Open a state dict of the checkpoint.

        Args:
            name: its name in `CheckpointManager.save`, such as "adapter" or "optimizer".

        Returns:
            The tensors by name. They are mapped from the file, so copy those that outlive the checkpoint.

        Raises:
            ResumeError: the checkpoint has no such state dict, or it is not a safetensors file.
        """
        path = self._find_file(f"{name}.safetensors")
        try:
            return load_file(path)
        except (SafetensorError, RuntimeError, TypeError) as error:  # torch raises the last two for impossible shapes
            raise ResumeError(f"{path} cannot be read ({truncate(str(error))}); {RESTORE_HINT}") from error

    def file(self, name: str) -> bytes:
        """Read a file of the checkpoint, such as "metrics.jsonl".

        Raises:
            ResumeError: the checkpoint has no such file.
        """
        return self._find_file(name).read_bytes()

    def _find_file(self, name: str) -> Path:
        path = self.folder / name
        if not path.is_file():
            found = ", ".join(sorted(file.name for file in self.folder.iterdir()))
            raise ResumeError(f"{self.folder} has no {name} (it has: {found}); start the run in a new folder")
        return path


class CheckpointManager:
    """Saves, loads and prunes the checkpoints of one run.

    `round-0003-step-00000` is the state at the end of round 3, `round-0003-step-00040` the state 40 optimizer steps
    later.

    Args:
        folder: the folder that contains the checkpoints.
        keep: the number of most recent end-of-round checkpoints to keep, at least 1.
        writer: one that may be calling `save` in the background. Loading waits for it.
    """

    def __init__(self, folder: Path, keep: int = 3, writer: BackgroundWriter | None = None) -> None:
        assert keep >= 1, keep
        self.folder = folder
        self.keep = keep
        self._writer = writer or BackgroundWriter()

    def save(
        self,
        round: int,
        step: int,
        state_dicts: Mapping[str, Mapping[str, torch.Tensor]],
        meta: Mapping[str, object],
        keep_rounds: Collection[int] = (),
        extra_files: Mapping[str, bytes] | None = None,
        *,
        keep_step: int = 0,
    ) -> Checkpoint:
        """Save a checkpoint, then delete old ones.

        This keeps the new checkpoint, the newest `keep` from the end of a round, and those from the end of
        `keep_rounds`. Later checkpoints are left over from before the run resumed at an earlier state. They are deleted
        too, so that the next resume does not load them.

        Args:
            round: the number of finished rounds.
            step: the number of optimizer steps taken in the next round.
            state_dicts: state dicts by name. Each is written to `<name>.safetensors`.
            meta: JSON values for the manifest.
            keep_rounds: older rounds whose checkpoints must not be deleted.
            extra_files: the content of other files to save, by file name.
            keep_step: the step of a checkpoint from within the last finished round that must not be deleted.

        Raises:
            StorageError: the checkpoint cannot be written. Earlier ones are unchanged.
        """
        files = extra_files or {}
        size = sum(map(len, files.values()))
        for tensors in state_dicts.values():
            size += sum(tensor.nbytes for tensor in tensors.values())
        with publish_folder(self.path(round, step), meta=meta, size=size) as staging:
            for name, tensors in state_dicts.items():
                write_safetensors(staging / f"{name}.safetensors", tensors)
            for name, data in files.items():
                (staging / name).write_bytes(data)
        self._prune(round, step, keep_rounds, keep_step)
        return self._open(round, step)

    def path(self, round: int, step: int = 0) -> Path:
        """Return the folder of a checkpoint, which may not exist. `round` and `step` are as in `save`."""
        return self.folder / f"round-{round:04d}-step-{step:05d}"

    def list_rounds(self) -> list[int]:
        """List the finished rounds that have a checkpoint, without verifying it or waiting for the newest."""
        return [round for round, step in self._list_saved() if step == 0]

    def load_latest(self, *, skip_provisional: bool = False) -> tuple[Checkpoint | None, list[str]]:
        """Load the latest checkpoint that matches its manifest.

        Returns:
            The checkpoint, or None if there is none, and a message for each later one that was skipped as corrupt.
        """
        self._writer.wait()
        skipped: list[str] = []
        for round, step in reversed(self._list_saved()):
            try:
                check_manifest(self.path(round, step))
            except OSError as error:
                skipped.append(f"{self.path(round, step)} is skipped: {error}")
                continue
            checkpoint = self._open(round, step)
            if not (skip_provisional and checkpoint.is_provisional):
                return checkpoint, skipped
        return None, skipped

    def read_latest_meta(self) -> JsonObject:
        """Return the `meta` of the latest checkpoint, without verifying its files. Empty if there is none.

        Raises:
            OSError: its manifest is corrupt.
        """
        saved = self._list_saved()
        return read_meta(self.path(*saved[-1])) if saved else {}

    def load_provisional(self) -> Checkpoint | None:
        """Load the latest checkpoint if it is provisional and matches its manifest. Others are not read in full."""
        self._writer.wait()
        for round, step in self._list_saved()[-1:]:
            with suppress(OSError):  # `load_latest` reports a corrupt manifest
                checkpoint = self._open(round, step)
                if checkpoint.is_provisional and is_intact(checkpoint.folder):
                    return checkpoint
        return None

    def load(self, round: int) -> Checkpoint:
        """Load the checkpoint from the end of a round.

        Raises:
            ResumeError: it is missing or corrupt.
        """
        self._writer.wait()
        saved_rounds = self.list_rounds()
        if round not in saved_rounds:
            rounds = ", ".join(map(str, saved_rounds)) or "none"
            raise ResumeError(f"{self.folder} has no checkpoint of round {round} (it has: {rounds}); {RESTORE_HINT}")
        try:
            check_manifest(self.path(round))
        except OSError as error:
            raise ResumeError(f"{self.path(round)} is needed and cannot be used: {error}; {RESTORE_HINT}") from error
        return self._open(round, 0)

    def _open(self, round: int, step: int) -> Checkpoint:
        folder = self.path(round, step)
        return Checkpoint(folder=folder, round=round, step=step, meta=read_meta(folder))

    def _list_saved(self) -> list[tuple[int, int]]:
        """List the round and step of each checkpoint folder, in order, without verifying it."""
        saved = []
        for path in self.folder.glob("round-*"):
            match = _CHECKPOINT_NAME.fullmatch(path.name)
            if match and path.is_dir():
                saved.append((int(match[1]), int(match[2])))

        return sorted(saved)

    def _prune(self, new_round: int, new_step: int, keep_rounds: Collection[int], keep_step: int) -> None:
        saved = self._list_saved()
        finished_rounds = [round for round, step in saved if step == 0 and round <= new_round]
        recent_rounds = finished_rounds[-self.keep :]
        kept = {(new_round, new_step)}
        if keep_step:
            kept.add((new_round - 1, keep_step))
        for round in finished_rounds:
            if round in recent_rounds or round in keep_rounds:
                kept.add((round, 0))
        for round, step in set(saved) - kept:
            with suppress(OSError):  # the new checkpoint is safe; the next save tries to delete the old one again
                remove(self.path(round, step))
