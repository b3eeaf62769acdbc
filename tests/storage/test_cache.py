"""The cache beside the runs: what is used stays, and the rest makes room."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from raftdiff.core.errors import StorageError
from raftdiff.storage.cache import Cache, CacheEntry
from support.cli import run_cli
from support.processes import hold_in_subprocess


def make_filled_entry(output: Path, name: str, size: int, used: int) -> Path:
    """An entry of an earlier run."""
    folder = output / ".cache" / name
    folder.mkdir(parents=True)
    (folder / "about").write_bytes(f"{name} of a run\n".encode())
    (folder / "content").write_bytes(b"x" * size)
    os.utime(folder / "about", (used, used))
    return folder


def list_names(entries: list[CacheEntry]) -> list[str]:
    return [entry.folder.name for entry in entries]


def test_eviction_is_least_recently_used(tmp_path):
    for name, used in (("b", 200), ("a", 100), ("c", 300)):
        make_filled_entry(tmp_path, name, 1000, used)
    cache = Cache(tmp_path)
    entries = cache.entries()
    assert list_names(entries) == ["c", "b", "a"] and entries[0].description == "c of a run"
    assert sum(entry.size_bytes for entry in entries) == 3000 + sum(len(entry.description) + 1 for entry in entries)
    assert list_names(cache.trim(5000)) == []
    assert list_names(cache.trim(2500)) == ["a"] and list_names(cache.entries()) == ["c", "b"]
    assert list_names(Cache(tmp_path / "none").entries()) == []


@pytest.mark.posix
def test_entry_in_use_is_not_evicted(tmp_path):
    with hold_in_subprocess(lambda: Cache(tmp_path).open("a", "in use")):
        assert Cache(tmp_path).trim(0) == []
    assert list_names(Cache(tmp_path).trim(0)) == ["a"]
    assert [path.name for path in (tmp_path / ".cache").iterdir()] == [".lock"]


def test_concurrently_removed_files_are_ignored(tmp_path, monkeypatch):
    (make_filled_entry(tmp_path, "a", 10, used=100) / ".b.tmp").write_bytes(b"half")
    is_file = Path.is_file

    def removed(path: Path) -> bool:
        found = is_file(path)
        if path.suffix == ".tmp":
            path.unlink()
        return found

    monkeypatch.setattr(Path, "is_file", removed)
    [entry] = Cache(tmp_path).entries()
    assert entry.size_bytes == 10 + len("a of a run\n")


def test_opening_entry_marks_it_as_used(tmp_path):
    make_filled_entry(tmp_path, "old", 10, used=100)
    make_filled_entry(tmp_path, "new", 10, used=200)
    assert Cache(tmp_path).open("old", "opened again") == tmp_path / ".cache" / "old"
    assert [entry.description for entry in Cache(tmp_path).entries()] == ["opened again", "new of a run"]


def test_unwritable_cache_raises(tmp_path):
    (tmp_path / ".cache").write_text("a file")
    with pytest.raises(StorageError, match=r"cannot write .*\.cache"):
        Cache(tmp_path).open("a", "")


def test_cache_command_shows_and_clears(tmp_path):
    assert "is empty" in run_cli("cache", "--output", tmp_path).out
    make_filled_entry(tmp_path, "prompts", 2_000_000, 0)
    shown = run_cli("cache", "--output", tmp_path).out
    assert "prompts of a run" in shown and "2.0" in shown and "--clear" in shown
    assert "deleted 1 entries, 2 MB" in run_cli("cache", "--output", tmp_path, "--clear").out
    assert Cache(tmp_path).entries() == []
