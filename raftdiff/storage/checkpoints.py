"""The checkpoints of a run. Each has a manifest with the size and SHA-256 of its files.

A crash never leaves a partial checkpoint. The files are written to a staging folder next to the target and flushed to
disk, and the manifest follows last. Then the folder is renamed. Old checkpoints are deleted only after that.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import torch

from raftdiff.core.errors import ResumeError
from raftdiff.core.types import JsonObject

from .files import publish_folder, read_meta, remove, verify_manifest
from .tensor_files import TensorFile, compute_file_size, write_tensors

RESTORE_HINT = "restore it from a backup, or start a new run with another --name"  # for files that cannot be made again
_CHECKPOINT = re.compile(r"round-(\d{4,})-step-(\d{5,})")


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

    def tensors(self, name: str) -> Mapping[str, torch.Tensor]:
        """Return the tensors of one part. Each is read onto the CPU when it is accessed.

        Raises:
            ResumeError: the checkpoint has no such part, or it is not a safetensors file.
        """
        try:
            return TensorFile(self._find(f"{name}.safetensors"))
        except ValueError as error:
            raise ResumeError(f"{error}; {RESTORE_HINT}") from error

    def file(self, name: str) -> bytes:
        """Read a file of the checkpoint. Raises ResumeError if there is none."""
        return self._find(name).read_bytes()

    def _find(self, name: str) -> Path:
        path = self.folder / name
        if not path.is_file():
            found = ", ".join(sorted(file.name for file in self.folder.iterdir()))
            raise ResumeError(f"{self.folder} has no {name} (it has: {found}); start the run in a new folder")
        return path


class CheckpointManager:
    """The checkpoints of one run, in `folder`.

    `round-0003-step-00000` is the state at the end of round 3, `round-0003-step-00040` the state 40 optimizer steps
    later.
    """

    def __init__(self, folder: Path, keep: int = 3) -> None:
        assert keep >= 1, keep
        self.folder = folder
        self.keep = keep

    def save(
        self,
        round: int,
        step: int,
        parts: Mapping[str, Mapping[str, torch.Tensor]],
        meta: Mapping[str, object],
        keep_rounds: Collection[int] = (),
        beside: Mapping[str, bytes] | None = None,
        *,
        to_cpu: Callable[[torch.Tensor], torch.Tensor] = torch.Tensor.cpu,
    ) -> Checkpoint:
        """Save a checkpoint, then delete old ones.

        This keeps the new checkpoint, the newest `keep` from the end of a round, and those from the end of
        `keep_rounds`. Later checkpoints are left over from before the run resumed at an earlier state. They are deleted
        too, so that the next resume does not load them.

        Args:
            parts: the tensors of each part, which is written to `<name>.safetensors`.
            beside: the content of other files to save with the parts, by their names.
            to_cpu: as in `write_tensors`. The parts are written in their order.

        Raises:
            StorageError: the checkpoint cannot be written. Earlier ones are unchanged.
        """
        files = beside or {}
        size = sum(map(compute_file_size, parts.values())) + sum(map(len, files.values()))
        with publish_folder(self.path(round, step), meta=meta, size=size) as staging:
            for name, tensors in parts.items():
                write_tensors(staging / f"{name}.safetensors", tensors, to_cpu=to_cpu)
            for name, data in files.items():
                (staging / name).write_bytes(data)
        self._prune((round, step), keep_rounds)
        return self._open(round, step)

    def path(self, round: int, step: int = 0) -> Path:
        """The folder of a checkpoint."""
        return self.folder / f"round-{round:04d}-step-{step:05d}"

    def newest(self) -> tuple[Checkpoint | None, list[str]]:
        """Return the newest intact checkpoint, or None, and one line about each newer checkpoint that is damaged."""
        skipped: list[str] = []
        for round, step in reversed(self._saved()):
            if (reason := verify_manifest(self.path(round, step))) is None:
                return self._open(round, step), skipped
            skipped.append(f"{self.path(round, step)} is skipped: {reason}")
        return None, skipped

    def load(self, round: int) -> Checkpoint:
        """Return the checkpoint from the end of `round`. Raises ResumeError if it is missing or damaged."""
        if (round, 0) not in (saved := self._saved()):
            rounds = ", ".join(str(r) for r, step in saved if step == 0) or "none"
            raise ResumeError(f"{self.folder} has no checkpoint of round {round} (it has: {rounds}); {RESTORE_HINT}")
        if (reason := verify_manifest(self.path(round))) is not None:
            raise ResumeError(f"{self.path(round)} is needed and cannot be used: {reason}; {RESTORE_HINT}")
        return self._open(round, 0)

    def _open(self, round: int, step: int) -> Checkpoint:
        folder = self.path(round, step)
        return Checkpoint(folder=folder, round=round, step=step, meta=read_meta(folder))

    def _saved(self) -> list[tuple[int, int]]:
        """The round and step of all folders that are named like a checkpoint, in order. They may be damaged."""
        found = (_CHECKPOINT.fullmatch(path.name) for path in self.folder.glob("round-*") if path.is_dir())
        return sorted((int(match[1]), int(match[2])) for match in found if match)

    def _prune(self, new: tuple[int, int], keep_rounds: Collection[int]) -> None:
        saved = self._saved()
        ends = [key for key in saved if key <= new and key[1] == 0]
        kept = {new, *ends[-self.keep :], *(key for key in ends if key[0] in keep_rounds)}
        for key in set(saved) - kept:
            with suppress(OSError):  # the new checkpoint is safe; the next save tries to delete the old one again
                remove(self.path(*key))
