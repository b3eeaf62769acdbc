"""The copy of a run folder in an object store (`remote_uri`), which also connects machines that share no disk."""

from __future__ import annotations

import secrets
import socket
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

from accelerate import Accelerator

from raftdiff.config.schema import RunConfig
from raftdiff.core.errors import OutageError, ResumeError
from raftdiff.core.layout import RunPaths
from raftdiff.runtime.distributed import all_gather, broadcast
from raftdiff.runtime.interrupts import StopRequest
from raftdiff.storage import shared_files
from raftdiff.storage.checkpoints import Checkpoint
from raftdiff.storage.files import remove, write_file
from raftdiff.storage.remote_copy import RemoteCopy


class RemoteFolder:
    """One process's view of the remote copy of a run. Without `remote_uri`, its methods do nothing."""

    def __init__(self, config: RunConfig, accelerator: Accelerator):
        self._paths = config.paths
        self._accelerator = accelerator
        self._copy = RemoteCopy(config.folder, config.remote_uri)
        self._exchange = ExitStack()
        self._sees_main_folder = True

    @property
    def exchanges_files(self) -> bool:
        """Whether other machines read this run's files from the remote copy, because they share no disk."""
        return shared_files.is_exchanged(self._paths.folder)

    @property
    def maintains_folder(self) -> bool:
        """Whether this process keeps a run folder up to date: the main one, and those that do not see its folder."""
        return self._accelerator.is_main_process or not self._sees_main_folder

    # -- the copy -------------------------------------------------------------------------------------------------

    def check_unused(self) -> None:
        """Raise ResumeError in the main process if the copy of this new run would overwrite that of another."""
        if self._accelerator.is_main_process:
            self._copy.check_new()

    def update(self) -> None:
        """Upload what the main process has written. A failure is only logged, unless other machines wait for it."""
        self._upload(required=self.exchanges_files)

    @contextmanager
    def keep_updated(self, stop: StopRequest) -> Iterator[None]:
        """Context manager around the rounds and the export, which updates the copy before and after them.

        Raises:
            OutageError: the block has finished, but the object store stayed unreachable.
        """
        self._upload(required=False)  # warns of a URI that is not writable before the first round
        try:
            yield
        except OutageError:
            raise
        except BaseException:
            with stop.deferred():
                self._upload(required=False)  # an interrupted run has no time for retries
            raise
        try:
            self._upload(required=True)  # no later update makes up for this one
        except OutageError as error:
            raise OutageError(f"the LoRA is in {self._paths.lora}, but its copy is incomplete: {error}") from error

    def _upload(self, *, required: bool) -> None:
        if self._accelerator.is_main_process:
            self._copy.update(with_samples=not self.exchanges_files, required=required)

    # -- machines without a shared disk ---------------------------------------------------------------------------

    def connect(self, *, has_data: bool) -> None:
        """Exchange files through the copy until `close`, unless all processes see the main process's run folder.

        All processes must call this.

        Args:
            has_data: whether the run has user-supplied data, which cannot be exchanged.

        Raises:
            ResumeError: the files cannot be exchanged, or another machine has a different run in this folder.
        """
        accelerator = self._accelerator
        paths = self._paths
        if accelerator.num_processes == 1:
            return
        views = _gather_folder_views(paths.folder, accelerator)
        if all(view.sees_main_folder for view in views.values()):
            return
        self._check_can_exchange(views, has_data=has_data)
        self.check_unused()
        self._upload(required=True)
        self._sees_main_folder = views[accelerator.process_index].sees_main_folder
        if not self._sees_main_folder:
            for path in (*paths.files, *paths.folders):  # left over from an earlier start
                with suppress(FileNotFoundError):  # another process of this machine was faster
                    remove(path)
        accelerator.wait_for_everyone()
        self._exchange.enter_context(shared_files.exchange_files(paths.folder, self._copy.remote_uri))
        for path in (paths.config, paths.metrics, paths.checkpoints, paths.prompts):
            self.fetch(path)
        accelerator.wait_for_everyone()

    def close(self) -> None:
        """Stop exchanging files."""
        self._exchange.close()

    def _check_can_exchange(self, views: dict[int, _FolderView], *, has_data: bool) -> None:
        separate_views = [view for view in views.values() if not view.sees_main_folder]
        separate_hosts = sorted({view.host for view in separate_views})
        problem = f"{self._paths.folder} is not the same folder on {', '.join(separate_hosts)} as on {views[0].host}"
        if not self._copy.remote_uri:
            raise ResumeError(
                f"{problem}: set `output` to a disk that all machines share, or `remote_uri` to a URI that all can "
                "access"
            )
        if has_data:
            raise ResumeError(f"{problem}: your own data needs an `output` on a disk that all machines share")
        former_main_hosts = sorted({view.host for view in separate_views if view.has_lock_file})
        if former_main_hosts:
            raise ResumeError(
                f"{problem}, and {', '.join(former_main_hosts)} was the main machine of a run there: delete it, or "
                "choose another --name"
            )

    def fetch(self, path: Path) -> None:
        """Download a file or folder that the main process wrote to the run folder, unless this process sees it."""
        if not self._sees_main_folder:
            relative_path = path.relative_to(self._paths.folder).as_posix()
            shared_files.download_path(path, f"{self._copy.remote_uri}/{relative_path}")

    def check_same_checkpoint(self, checkpoint: Checkpoint | None) -> None:
        """Raise ResumeError if the machines found different checkpoints, which would deadlock them."""
        if not self.exchanges_files:
            return
        folder = self._paths.folder
        names = all_gather({self._accelerator.process_index: checkpoint.folder.name if checkpoint else "none"})
        other_names = sorted(set(names.values()) - {names[0]})
        if other_names:
            raise ResumeError(
                f"the newest checkpoint is {names[0]} in {folder}, but {other_names[0]} in its copy: delete "
                f"{folder} and continue with `raftdiff resume {self._copy.remote_uri}`"
            )


class _FolderView(NamedTuple):
    """What one process finds at the path of the run folder."""

    host: str
    sees_main_folder: bool
    has_lock_file: bool


def _gather_folder_views(folder: Path, accelerator: Accelerator) -> dict[int, _FolderView]:
    """Return each rank's view of the run folder. A marker file shows which ranks share that of the main process."""
    rank = accelerator.process_index
    marker = folder / f".seen.{secrets.token_hex(6)}.tmp"
    if accelerator.is_main_process:
        write_file(marker, b"")
    marker = folder / broadcast(accelerator, marker.name)
    view = _FolderView(
        socket.gethostname(), sees_main_folder=marker.exists(), has_lock_file=RunPaths(folder).lock.exists()
    )
    views = all_gather({rank: view})
    if accelerator.is_main_process:
        remove(marker)
    return views
