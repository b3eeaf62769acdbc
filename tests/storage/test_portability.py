"""The promises of storage hold with the rules of Windows too, some of which only these tests enforce here."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import psutil
import pytest

from raftdiff.config.schema import check_folder_name
from raftdiff.core.errors import ConfigError, RunLockedError, StorageError
from raftdiff.storage import files
from raftdiff.storage.cache import Cache
from raftdiff.storage.files import restore_replaced_folders, write_file
from raftdiff.storage.lock import RunLock, is_locked
from raftdiff.storage.manifests import publish_folder

HOLD = """
import os, pathlib, sys, time
from raftdiff.storage.cache import Cache
from raftdiff.storage.lock import RunLock
folder = pathlib.Path(sys.argv[1])
Cache(folder).open("entry", "in use")
with RunLock(folder / "run"):
    print(os.getpid(), flush=True)
    time.sleep(120)
"""


@contextmanager
def hold_in_new_process(folder: Path) -> Iterator[int]:
    """Context manager in which another process has a run and a cache entry. It is killed at the end."""
    with subprocess.Popen([sys.executable, "-P", "-c", HOLD, folder], stdout=subprocess.PIPE) as process:
        holder = psutil.Process(int(process.stdout.readline()))
        try:
            yield holder.pid
        finally:
            holder.kill()


@pytest.mark.integration
def test_locks_of_a_process_hold_until_it_is_killed(tmp_path):
    with hold_in_new_process(tmp_path) as pid:
        assert is_locked(tmp_path / "run" / "lock")
        with pytest.raises(RunLockedError, match=f"in use by process {pid} on"), RunLock(tmp_path / "run"):
            pass
        assert Cache(tmp_path).trim(0) == []
    with RunLock(tmp_path / "run"):
        pass
    assert not is_locked(tmp_path / "run" / "lock")
    assert len(Cache(tmp_path).trim(0)) == 1


def deny_replace(monkeypatch, times: float) -> None:
    """Let `os.replace` fail as on Windows while another program has the file open."""
    replace = os.replace

    def replace_unless_open(source, target):
        nonlocal times
        times -= 1
        if times >= 0:
            error = PermissionError(13, "The process cannot access the file")
            error.winerror = 32
            raise error
        replace(source, target)

    monkeypatch.setattr(os, "replace", replace_unless_open)


def test_write_waits_for_a_reader(tmp_path, monkeypatch):
    deny_replace(monkeypatch, times=3)
    write_file(tmp_path / "report.html", b"new")
    assert (tmp_path / "report.html").read_bytes() == b"new"


def test_file_that_stays_open_gives_one_line_and_keeps_its_content(tmp_path, monkeypatch):
    write_file(tmp_path / "report.html", b"old")
    deny_replace(monkeypatch, times=float("inf"))
    monkeypatch.setattr(files, "MAX_IN_USE_S", 0.1)
    with pytest.raises(StorageError, match="close programs that use it"):
        write_file(tmp_path / "report.html", b"new")
    assert [path.read_bytes() for path in tmp_path.iterdir()] == [b"old"]


@pytest.mark.parametrize(("renames_before_crash", "content"), [(0, b"old"), (1, b"old"), (2, b"new")])
def test_crash_while_replacing_a_folder_in_two_steps_is_repaired(tmp_path, monkeypatch, renames_before_crash, content):
    with publish_folder(tmp_path / "lora") as staging:
        (staging / "weights").write_bytes(b"old")
    rename = os.replace
    remaining = iter(range(renames_before_crash))

    def rename_until_crash(source, target):
        if next(remaining, None) is None:
            raise SystemExit
        rename(source, target)

    with monkeypatch.context() as patch:
        patch.setattr("ctypes.CDLL", lambda name: object())  # a system without renameat2
        patch.setattr(os, "replace", rename_until_crash)
        with pytest.raises(SystemExit), publish_folder(tmp_path / "lora") as staging:
            (staging / "weights").write_bytes(b"new")
    restore_replaced_folders(tmp_path)
    assert [path.name for path in tmp_path.iterdir()] == ["lora"]
    assert (tmp_path / "lora" / "weights").read_bytes() == content


@pytest.mark.parametrize("name", ["con", "NUL.v2", "com1", "run."])
def test_names_that_windows_reserves_are_rejected(name):
    with pytest.raises(ConfigError, match="on Windows"):
        check_folder_name("name", name)
    check_folder_name("name", f"{name}-2".replace(".", "-"))
