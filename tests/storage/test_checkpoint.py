"""What a run leaves on disk is whole or absent, whatever ends it, and reports which."""

from __future__ import annotations

import errno
import json
import multiprocessing
import os
import re
import signal
import stat
import sys
from concurrent.futures import ProcessPoolExecutor
from itertools import count
from pathlib import Path
from unittest.mock import Mock

import pytest
import torch
from safetensors import safe_open
from safetensors.torch import save_file

from raftdiff.core.errors import ConfigError, ResumeError, RunLockedError, StorageError, WeightsError
from raftdiff.runtime.devices.optimizer import get_optimizer_tensors, load_optimizer_tensors
from raftdiff.storage.checkpoints import CheckpointManager
from raftdiff.storage.file_errors import check_writable
from raftdiff.storage.files import clean_staging, remove, write_file
from raftdiff.storage.lock import RunLock
from raftdiff.storage.manifests import check_manifest, is_intact, publish_folder, read_meta
from raftdiff.storage.safetensors_files import sort_header, write_safetensors
from support.disk import limit_file_size
from support.processes import hold_in_subprocess
from support.tiny_runs import run_forked


def save(checkpoints: CheckpointManager, round: int, step: int = 0, **options):
    parts = {"adapter": {"a": torch.full((4,), float(round)), "b": torch.arange(step + 1)}}
    return checkpoints.save(round, step, parts, {"rounds": round}, **options)


def list_names(folder: Path) -> list[str]:
    return sorted(path.name for path in folder.iterdir())


def fail_at(monkeypatch, module, name: str, call: int) -> None:
    """Make the `call`-th call of a function of the system fail as on a full disk."""
    real, calls = getattr(module, name), iter(range(1, 1000))

    def function(*arguments, **options):
        if next(calls) == call:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        return real(*arguments, **options)

    monkeypatch.setattr(module, name, function)


# One file


def test_write_file_replaces_old_content_and_makes_folders(tmp_path):
    path = tmp_path / "a" / "b" / "report.html"
    write_file(path, b"one")
    write_file(path, b"two")
    assert path.read_bytes() == b"two"
    assert list_names(path.parent) == ["report.html"]


@pytest.mark.parametrize(("name", "call"), [("fsync", 1), ("replace", 1)])
def test_full_disk_leaves_old_file_and_names_path_and_bytes(tmp_path, monkeypatch, name, call):
    path = tmp_path / "report.html"
    path.write_bytes(b"old")
    fail_at(monkeypatch, os, name, call)
    with pytest.raises(StorageError, match=r"report\.html: No space left on device.* 12345 bytes, and \d+ are free"):
        write_file(path, b"x" * 12345)
    assert path.read_bytes() == b"old"
    assert list_names(tmp_path) == ["report.html"]


@pytest.mark.posix
def test_invalid_path_raises(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for path in (Path("."), tmp_path / ("x" * 300)):
        with pytest.raises(StorageError, match="choose another folder"):
            write_file(path, b"data")
    with pytest.raises(StorageError, match="File name too long; choose another run folder"):
        RunLock(tmp_path / ("x" * 300)).__enter__()
    assert list_names(tmp_path) == []


# One folder


def test_published_folder_verifies_and_keeps_its_meta(tmp_path):
    target = tmp_path / "lora"
    with publish_folder(target, meta={"step": 7, "name": "r\u00e9"}) as staging:
        (staging / "sub").mkdir()
        (staging / "sub" / "x.bin").write_bytes(b"123")
        assert not target.exists()
    assert is_intact(target)
    assert read_meta(target) == {"step": 7, "name": "r\u00e9"}
    manifest = json.loads((target / "manifest.json").read_text())
    assert manifest["files"] == {"sub/x.bin": "a665a45920422f9d417e4867efdc4fb8a04a1f3fff1fa07e998e86f7f7a27ae3"}


@pytest.mark.posix
def test_publish_fsyncs_before_and_after_rename(tmp_path, monkeypatch):
    events, fsync, rename = [], os.fsync, os.replace
    monkeypatch.setattr(os, "fsync", lambda d: (events.append(os.fstat(d).st_ino), fsync(d)))
    monkeypatch.setattr(os, "replace", lambda a, b: (events.append("rename"), rename(a, b)))
    target = tmp_path / "lora"
    with publish_folder(target) as staging:
        (staging / "sub").mkdir()
        (staging / "sub" / "x").write_bytes(b"1")
    paths = [target / "sub" / "x", target / "manifest.json", target / "sub", target, tmp_path]
    x, manifest, sub, folder, parent = (path.stat().st_ino for path in paths)
    assert {*events[:4]} == {x, manifest, sub, folder} and events[4:] == ["rename", parent]


@pytest.mark.parametrize("exchange", [True, False])
def test_publish_replaces_existing_folder(tmp_path, monkeypatch, exchange):
    if not exchange:  # as on a system without renameat2
        monkeypatch.setattr("ctypes.CDLL", lambda name: object())
    target = tmp_path / "lora"
    for content in (b"old", b"new"):
        with publish_folder(target) as staging:
            (staging / "x").write_bytes(content)
    assert is_intact(target)
    assert (target / "x").read_bytes() == b"new"
    assert list_names(tmp_path) == ["lora"]


def test_publish_is_aborted_by_exception(tmp_path):
    with pytest.raises(KeyboardInterrupt), publish_folder(tmp_path / "lora") as staging:
        (staging / "x").write_bytes(b"1")
        raise KeyboardInterrupt
    assert list_names(tmp_path) == []


def test_verify_ignores_unrelated_files(tmp_path):
    with publish_folder(tmp_path / "lora") as staging:
        (staging / "x").write_bytes(b"1")
    (tmp_path / "lora" / ".DS_Store").write_bytes(b"?")
    assert is_intact(tmp_path / "lora")


def test_checksum_detects_any_corrupt_bit(tmp_path):
    with publish_folder(tmp_path / "f", meta={"loss": 0.5, "n": [1, -2]}) as staging:
        (staging / "x").write_bytes(b"ab")
    for path in (tmp_path / "f" / "x", tmp_path / "f" / "manifest.json"):
        whole = path.read_bytes()
        for bit in range(0, 8 * len(whole), 5):  # each byte, and in turn each of its bits
            corrupted = bytearray(whole)
            corrupted[bit // 8] ^= 1 << bit % 8
            path.write_bytes(corrupted)
            with pytest.raises(OSError, match=f"{path.name} is corrupt"):
                check_manifest(tmp_path / "f")
        path.write_bytes(whole)
    assert is_intact(tmp_path / "f")


@pytest.mark.parametrize(
    ("corrupt", "reason"),
    [
        (lambda f: (f / "x").write_bytes(b"12"), "x is corrupt"),
        (lambda f: (f / "x").write_bytes(b""), "x is corrupt"),
        (lambda f: (f / "x").unlink(), "x is missing"),
        (lambda f: (f / "manifest.json").unlink(), "manifest.json is missing"),
        (lambda f: (f / "manifest.json").write_bytes(b""), "manifest.json is corrupt"),
        (lambda f: (f / "manifest.json").write_bytes(b"[]"), "manifest.json is corrupt"),
        (lambda f: (f / "manifest.json").write_bytes(b"\xff\xfe"), "manifest.json is corrupt"),
        (lambda f: (f / "manifest.json").write_bytes(b"[" * 100_000), "manifest.json is corrupt"),
    ],
)
def test_verify_gives_reason(tmp_path, corrupt, reason):
    with publish_folder(tmp_path / "f") as staging:
        (staging / "x").write_bytes(b"123")
    corrupt(tmp_path / "f")
    with pytest.raises(OSError, match=reason):
        check_manifest(tmp_path / "f")


def test_clean_staging_removes_only_stale_entries(tmp_path):
    (tmp_path / "samples").mkdir()
    (tmp_path / "samples" / ".part-00000.arrow.0123456789ab.tmp").write_bytes(b"half")
    (tmp_path / ".lora.0123456789ab.tmp").mkdir()
    (tmp_path / ".notes.tmp").write_bytes(b"mine")
    (tmp_path / "kept.tmp").write_bytes(b"mine")
    clean_staging(tmp_path)
    assert sorted(p.name for p in tmp_path.rglob("*")) == [".notes.tmp", "kept.tmp", "samples"]


def test_remove_handles_files_folders_and_missing_paths(tmp_path):
    (tmp_path / "folder").mkdir()
    (tmp_path / "folder" / "x").write_bytes(b"1")
    (tmp_path / "file").write_bytes(b"1")
    for name in ("folder", "file", "absent"):
        remove(tmp_path / name)
    assert list_names(tmp_path) == []


# Checkpoints


def test_checkpoint_round_trip_is_exact(tmp_path):
    checkpoints = CheckpointManager(tmp_path / "checkpoints")
    conv = torch.randn(2, 3, 4, 4).to(memory_format=torch.channels_last)
    tensors = {"half": torch.randn(3).bfloat16(), "count": torch.tensor(5), "conv": conv, "empty": torch.zeros(0, 2)}
    saved = checkpoints.save(3, 40, {"adapter": tensors, "rng": {}}, {"fingerprint": "f", "shape": (1, 2)})
    assert saved.folder == tmp_path / "checkpoints" / "round-0003-step-00040"
    newest, skipped = checkpoints.load_latest()
    assert newest == saved
    assert skipped == []
    assert (newest.round, newest.step, newest.meta) == (3, 40, {"fingerprint": "f", "shape": [1, 2]})
    assert newest.tensors("rng") == {}
    loaded = newest.tensors("adapter")
    assert loaded.keys() == tensors.keys()
    for name, tensor in tensors.items():
        assert loaded[name].dtype == tensor.dtype
        assert torch.equal(loaded[name], tensor)
    with pytest.raises(ResumeError, match=r"no optimizer.safetensors \(it has: adapter\.safetensors, "):
        newest.tensors("optimizer")


def encode_safetensors(entry: dict[str, object], data: bytes) -> bytes:
    header = json.dumps({"a": {"dtype": "F32", "shape": [1], "data_offsets": [0, len(data)]} | entry}).encode()
    return len(header).to_bytes(8, "little") + header + data


@pytest.mark.parametrize(
    "content",
    [
        b"",
        b"\xff" * 16,
        encode_safetensors({}, bytes(4))[:-1],
        encode_safetensors({"dtype": "pickle"}, bytes(4)),
        encode_safetensors({"shape": [2**40]}, bytes(4)),
    ],
    ids=["empty", "header length", "truncated", "dtype", "shape"],
)
def test_invalid_tensor_file_with_valid_checksum_is_rejected(tmp_path, content):
    saved = CheckpointManager(tmp_path).save(1, 0, {}, {}, extra_files={"adapter.safetensors": content})
    with pytest.raises(ResumeError, match=r"adapter\.safetensors cannot be read"):
        saved.tensors("adapter")


@pytest.mark.parametrize("error", [RuntimeError, TypeError])
def test_tensor_file_that_torch_refuses_is_rejected(tmp_path, monkeypatch, error):
    saved = save(CheckpointManager(tmp_path), 1)
    monkeypatch.setattr("safetensors.torch.safe_open", Mock(side_effect=error("refused")))
    with pytest.raises(ResumeError, match=r"adapter\.safetensors cannot be read \(refused\)"):
        saved.tensors("adapter")


@pytest.mark.posix
def test_tensor_files_have_default_permissions(tmp_path):
    previous_umask = os.umask(0o027)
    try:
        saved = save(CheckpointManager(tmp_path), 1)
    finally:
        os.umask(previous_umask)
    assert stat.S_IMODE((saved.folder / "adapter.safetensors").stat().st_mode) == 0o640


@pytest.mark.posix
def test_published_weights_of_other_libraries_have_default_permissions(tmp_path):
    previous_umask = os.umask(0o027)
    try:
        with publish_folder(tmp_path / "model") as staging:
            (staging / "unet").mkdir()
            save_file({"weight": torch.zeros(1)}, staging / "unet" / "model.safetensors")
    finally:
        os.umask(previous_umask)
    assert stat.S_IMODE((tmp_path / "model" / "unet" / "model.safetensors").stat().st_mode) == 0o640


def test_sorting_header_keeps_metadata_and_tensors(tmp_path):
    path = tmp_path / "a.safetensors"
    metadata = {"prompt": 'un café "noir"\n', "base": "猫"}
    write_safetensors(path, {"weight": torch.arange(3.0)}, metadata)
    sort_header(path)
    with safe_open(path, "pt") as file:
        assert file.metadata() == metadata
        assert file.get_tensor("weight").tolist() == [0.0, 1.0, 2.0]


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
def test_saving_full_fine_tune_takes_one_copy_of_its_state(tmp_path):
    from benchmarks.checkpoint_memory import measure

    # In a new process, because the peak depends on how earlier tests have left the heap.
    with ProcessPoolExecutor(1, mp_context=multiprocessing.get_context("spawn")) as pool:
        sizes = pool.submit(measure, 256, tmp_path).result()
    assert sizes["save"] == pytest.approx(4 * sizes["weights"], rel=0.1)  # the weights, two moments and the EMA


def test_empty_folder_has_no_newest_checkpoint(tmp_path):
    assert CheckpointManager(tmp_path / "absent").load_latest() == (None, [])


def test_unrelated_and_staging_folders_are_not_checkpoints(tmp_path):
    checkpoints = CheckpointManager(tmp_path)
    saved = save(checkpoints, 1)
    (tmp_path / "round-0009-step-00000").write_bytes(b"a file")
    (tmp_path / "round-0009-step-00000-backup").mkdir()
    (tmp_path / "notes.txt").write_bytes(b"mine")
    (tmp_path / ".round-0002-step-00000.0123456789ab.tmp").mkdir()
    assert checkpoints.load_latest() == (saved, [])
    clean_staging(checkpoints.folder)
    save(checkpoints, 2)
    assert "notes.txt" in list_names(tmp_path)
    assert "round-0009-step-00000-backup" in list_names(tmp_path)
    assert not any(name.endswith(".tmp") for name in list_names(tmp_path))


@pytest.mark.parametrize("corrupt", [lambda data: data[:-1], lambda data: b"", lambda data: data[:-1] + b"?"])
def test_corrupt_checkpoint_falls_back_to_previous(tmp_path, corrupt):
    checkpoints = CheckpointManager(tmp_path)
    save(checkpoints, 1)
    save(checkpoints, 2)
    path = tmp_path / "round-0002-step-00000" / "adapter.safetensors"
    path.write_bytes(corrupt(path.read_bytes()))
    newest, (line,) = checkpoints.load_latest()
    assert newest.round == 1
    assert torch.equal(newest.tensors("adapter")["a"], torch.full((4,), 1.0))
    with pytest.raises(ResumeError, match=r"adapter\.safetensors is corrupt"):
        checkpoints.load(2)
    assert line.startswith(f"{path.parent} is skipped: adapter.safetensors ")
    save(checkpoints, 2)  # the repeated round takes the corrupt one's place
    assert checkpoints.load_latest()[0].round == 2
    assert checkpoints.load_latest()[1] == []


def test_load_finds_round_or_lists_available(tmp_path):
    checkpoints = CheckpointManager(tmp_path)
    for round, step in ((1, 0), (2, 0), (2, 40)):
        save(checkpoints, round, step)
    assert (checkpoints.load(2).round, checkpoints.load(2).step) == (2, 0)
    with pytest.raises(ResumeError, match=r"has no checkpoint of round 7 \(it has: 1, 2\); restore it from a backup"):
        checkpoints.load(7)


def test_retention_keeps_newest_best_and_current_mid_round(tmp_path):
    checkpoints = CheckpointManager(tmp_path, keep=2)
    for round in range(6):
        save(checkpoints, round, keep_rounds={1})
        if round < 5:
            save(checkpoints, round, 40, keep_rounds={1})
            save(checkpoints, round, 80, keep_rounds={1})
            assert [name for name in list_names(tmp_path) if not name.endswith("00000")] == [
                f"round-{round:04d}-step-00080"
            ]
    assert list_names(tmp_path) == [f"round-{round:04d}-step-00000" for round in (1, 4, 5)]


def test_mid_round_checkpoint_keeps_last_round_checkpoint(tmp_path):
    checkpoints = CheckpointManager(tmp_path, keep=1)
    save(checkpoints, 1)
    save(checkpoints, 1, 40)
    assert list_names(tmp_path) == ["round-0001-step-00000", "round-0001-step-00040"]


def test_save_after_fallback_drops_later_checkpoints(tmp_path):
    checkpoints = CheckpointManager(tmp_path)
    for round in (1, 2, 3):
        save(checkpoints, round)
    (tmp_path / "round-0003-step-00000" / "adapter.safetensors").write_bytes(b"")
    saved = save(checkpoints, 2, 40)
    assert checkpoints.load_latest() == (saved, [])
    assert list_names(tmp_path) == ["round-0001-step-00000", "round-0002-step-00000", "round-0002-step-00040"]


@pytest.mark.parametrize(
    ("module", "name", "call"),
    [
        (os, "fsync", 1),
        (os, "fsync", 2),
        pytest.param(os, "fsync", 3, marks=pytest.mark.posix),  # of the folder
        (os, "replace", 1),
        (Path, "mkdir", 1),
        (Path, "write_bytes", 1),
    ],
)
def test_full_disk_at_any_write_leaves_previous_checkpoint(tmp_path, monkeypatch, module, name, call):
    checkpoints = CheckpointManager(tmp_path, keep=1)
    previous = save(checkpoints, 1)
    size = sum(tensor.nbytes for tensor in previous.tensors("adapter").values())
    fail_at(monkeypatch, module, name, call)
    with pytest.raises(StorageError, match=r"round-0002-step-00000: No space left on device") as caught:
        save(checkpoints, 2)
    needed = int(str(caught.value).split("It needs ")[1].split(" ")[0])
    assert needed >= size
    assert list_names(tmp_path) == ["round-0001-step-00000"]
    assert checkpoints.load_latest() == (previous, [])


# Real deaths, in forked processes, at the operations on files that Python audits

OPERATIONS = {
    "open",
    "os.mkdir",
    "os.rename",
    "os.remove",
    "os.rmdir",
    "os.scandir",
    "os.listdir",
}  # that Python audits


def save_large(checkpoints: CheckpointManager, round: int) -> None:
    checkpoints.save(round, 0, {"adapter": {"a": torch.full((5000,), float(round))}}, {"rounds": round})


def save_until(instant: int, folder: Path) -> None:
    """Save a second checkpoint, and die just before an operation on files, by its number."""
    save_large(checkpoints := CheckpointManager(folder, keep=1), 1)
    operations = count(1)

    def begin_operation() -> None:
        if next(operations) == instant:
            os.kill(os.getpid(), signal.SIGKILL)

    os.fsync = lambda descriptor: begin_operation()
    sys.addaudithook(
        lambda event, arguments: begin_operation() if event in OPERATIONS and str(folder) in str(arguments) else None
    )
    save_large(checkpoints, 2)


@pytest.mark.integration
@pytest.mark.posix
def test_sigkill_during_save_leaves_valid_checkpoint(tmp_path):
    rounds, lived = [], False
    while not lived:
        instant = len(rounds) + 1
        checkpoints = CheckpointManager(tmp_path / str(instant), keep=1)
        lived = run_forked(lambda n=instant, folder=checkpoints.folder: save_until(n, folder)) == 0
        newest, skipped = checkpoints.load_latest()
        assert skipped == [], instant
        assert torch.equal(newest.tensors("adapter")["a"], torch.full((5000,), float(newest.round)))
        rounds.append(newest.round)
        clean_staging(checkpoints.folder)
        save(checkpoints, 2)  # and the run resumes
        assert list_names(checkpoints.folder) == ["round-0002-step-00000"]
    assert len(rounds) > 15
    assert rounds == sorted(rounds)
    assert set(rounds) == {1, 2}


@pytest.mark.parametrize("kilobytes", [1, 5, 19])
@pytest.mark.posix
def test_short_write_is_reported(tmp_path, kilobytes):
    import resource

    checkpoints = CheckpointManager(tmp_path)

    def fill() -> None:
        save_large(checkpoints, 1)
        resource.setrlimit(resource.RLIMIT_FSIZE, (1000 * kilobytes, 1000 * kilobytes))
        message = f"cannot write {tmp_path / 'round-0002-step-00000'}: "
        with pytest.raises(StorageError, match=re.escape(message) + ".*File too large") as caught:
            save_large(checkpoints, 2)
        assert int(str(caught.value).split("It needs ")[1].split(" ")[0]) >= 4 * 5000

    assert run_forked(fill) == 0
    newest, skipped = checkpoints.load_latest()
    assert (newest.round, skipped) == (1, [])
    assert list_names(tmp_path) == ["round-0001-step-00000"]


# The optimizer


def train(module, optimizer, steps: range) -> None:
    for step in steps:
        inputs = torch.randn(2, 4, 8, 8, generator=torch.Generator().manual_seed(step))
        module(inputs).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()


def build(kind: str):
    torch.manual_seed(0)
    module = torch.nn.Sequential(torch.nn.Conv2d(4, 6, 3), torch.nn.Conv2d(6, 2, 3)).to(
        memory_format=torch.channels_last
    )
    groups = [{"params": module[0].parameters(), "lr": 0.01}, {"params": module[1].parameters()}]
    optimizer = {
        "adamw": lambda: torch.optim.AdamW(groups, lr=0.1),
        "adamw_fused": lambda: torch.optim.AdamW(groups, lr=0.1, fused=True),
        "sgd": lambda: torch.optim.SGD(groups, lr=0.1, momentum=0.9),
        "adafactor": lambda: torch.optim.Adafactor(groups, lr=0.1),
    }[kind]()
    return module, optimizer


@pytest.mark.parametrize("kind", ["adamw", "adamw_fused", "sgd", "adafactor"])
def test_optimizer_resume_is_exact(tmp_path, kind):
    module, optimizer = build(kind)
    train(module, optimizer, range(3))
    parts = {"adapter": module.state_dict(), "optimizer": get_optimizer_tensors(optimizer)}
    saved = CheckpointManager(tmp_path).save(1, 0, parts, {})
    train(module, optimizer, range(3, 6))

    other, other_optimizer = build(kind)
    train(other, other_optimizer, range(1))  # state that loading must replace
    other.load_state_dict(saved.tensors("adapter"))
    load_optimizer_tensors(other_optimizer, saved.tensors("optimizer"))
    train(other, other_optimizer, range(3, 6))
    for name, tensor in module.state_dict().items():
        assert torch.equal(other.state_dict()[name], tensor), name
    before, after = get_optimizer_tensors(optimizer), get_optimizer_tensors(other_optimizer)
    assert before.keys() == after.keys()
    assert all(before[name].dtype == after[name].dtype and torch.equal(before[name], after[name]) for name in before)


def test_optimizer_tensors_are_named_by_parameter_and_not_copied():
    module, optimizer = build("adamw")
    train(module, optimizer, range(1))
    tensors = get_optimizer_tensors(optimizer)
    assert sorted(tensors) == sorted(f"{key}.{i}" for key in ("exp_avg", "exp_avg_sq", "step") for i in range(4))
    parameter = [parameter for group in optimizer.param_groups for parameter in group["params"]][2]
    assert tensors["exp_avg.2"] is optimizer.state[parameter]["exp_avg"]
    assert tensors["step.0"].item() == 1


def test_loading_initial_state_resets_optimizer():
    module, optimizer = build("adamw")
    train(module, optimizer, range(1))
    load_optimizer_tensors(optimizer, {})
    assert get_optimizer_tensors(optimizer) == {}


class SingleStateOptimizer(torch.optim.Optimizer):
    """Keeps one thing in its state: the value it is made with."""

    def __init__(self, parameters, value) -> None:
        super().__init__(parameters, {})
        for group in self.param_groups:
            for parameter in group["params"]:
                self.state[parameter]["count"] = value


@pytest.mark.parametrize("value", [7, 2**40, 0.1, True])
def test_python_scalars_in_state_round_trip(value):
    parameter = torch.nn.Parameter(torch.zeros(2))
    tensors = get_optimizer_tensors(SingleStateOptimizer([parameter], value))
    assert list(tensors) == ["count.0.number"]
    other = SingleStateOptimizer([parameter], None)
    load_optimizer_tensors(other, tensors)
    assert other.state[parameter]["count"] == value
    assert type(other.state[parameter]["count"]) is type(value)


def test_unserializable_state_is_rejected():
    with pytest.raises(ConfigError, match="SingleStateOptimizer keeps 'count' as a list"):
        get_optimizer_tensors(SingleStateOptimizer([torch.nn.Parameter(torch.zeros(2))], [1, 2]))


@pytest.mark.parametrize("name", ["exp_avg.4", "exp_avg.x", "exp_avg"])
def test_mismatched_state_is_rejected_without_changes(name):
    module, optimizer = build("adamw")
    train(module, optimizer, range(1))
    with pytest.raises(WeightsError, match=f"'{name}'.* 4 trained parameters"):
        load_optimizer_tensors(optimizer, {name: torch.zeros(2)})
    assert len(optimizer.state) == 4


# The lock


@pytest.mark.integration
def test_lock_is_released_on_error(tmp_path):
    with pytest.raises(ZeroDivisionError), RunLock(tmp_path / "run"):
        raise ZeroDivisionError
    with RunLock(tmp_path / "run"), pytest.raises(RunLockedError), RunLock(tmp_path / "run"):
        pass


@pytest.mark.integration
@pytest.mark.posix
def test_lock_names_owner_until_owner_dies(tmp_path):
    def hold() -> RunLock:
        lock = RunLock(tmp_path)
        lock.__enter__()
        return lock

    with hold_in_subprocess(hold) as owner:
        message = f"in use by process {owner} on .* since 2.*; wait for it"
        with pytest.raises(RunLockedError, match=message):
            RunLock(tmp_path).__enter__()
    with RunLock(tmp_path):
        assert json.loads((tmp_path / "lock").read_text())["pid"] == os.getpid()


@pytest.mark.integration
@pytest.mark.parametrize("content", [b"", b"[" * 4096])
@pytest.mark.posix
def test_lock_without_owner_name_still_blocks(tmp_path, content):
    with RunLock(tmp_path):
        (tmp_path / "lock").write_bytes(content)
        with pytest.raises(RunLockedError, match="in use by another process"):
            RunLock(tmp_path).__enter__()


@pytest.mark.parametrize("hard", [False, True])
@pytest.mark.posix
def test_symlinked_lock_is_rejected_and_target_kept(tmp_path, hard):
    victim = tmp_path / "victim"
    victim.write_bytes(b"precious")
    run = tmp_path / "run"
    run.mkdir()
    (os.link if hard else os.symlink)(victim, run / "lock")
    with pytest.raises(
        StorageError, match="lock (is a symbolic link|has hard links or is not a regular file): remove it"
    ):
        RunLock(run).__enter__()
    assert victim.read_bytes() == b"precious"


@pytest.mark.posix
def test_removed_or_replaced_lock_is_detected(tmp_path):
    with RunLock(tmp_path) as lock:
        lock.check()
        (tmp_path / "lock").unlink()
        with pytest.raises(RunLockedError, match="lock was removed or replaced during this run"):
            lock.check()
        with pytest.raises(RunLockedError, match="in use by another process, though its lock was removed"):
            RunLock(tmp_path).__enter__()
    with RunLock(tmp_path) as lock:
        lock.check()


@pytest.mark.posix
def test_removed_lock_is_detected_without_folder_locking(tmp_path, monkeypatch):
    import fcntl

    flock = fcntl.flock

    def files_alone(descriptor: int, operation: int) -> None:
        if stat.S_ISDIR(os.fstat(descriptor).st_mode):
            raise OSError(errno.EBADF, os.strerror(errno.EBADF))
        flock(descriptor, operation)

    monkeypatch.setattr(fcntl, "flock", files_alone)
    with RunLock(tmp_path) as lock:
        (tmp_path / "lock").unlink()
        with RunLock(tmp_path) as second, pytest.raises(RunLockedError, match="removed or replaced"):
            second.check()
            lock.check()


@pytest.mark.parametrize("call", ["write", "publish"])
def test_read_only_disk_raises_one_error(tmp_path, monkeypatch, call):
    def assert_rejected(*arguments, **options):
        raise OSError(errno.EROFS, os.strerror(errno.EROFS))

    monkeypatch.setattr(os, "replace", assert_rejected)
    monkeypatch.setattr(os, "unlink", assert_rejected)
    with pytest.raises(StorageError, match="Read-only file system; choose another folder"):
        if call == "write":
            write_file(tmp_path / "file", b"data")
        else:
            with publish_folder(tmp_path / "folder"):
                pass


@pytest.mark.posix
def test_symlinks_and_wrong_file_types_are_rejected(tmp_path):
    (tmp_path / "samples").mkdir()
    (tmp_path / "config.yaml").write_bytes(b"")
    (tmp_path / "notes").symlink_to("/")  # no part of a run
    parts = {
        "files": (tmp_path / "config.yaml", tmp_path / "metrics.jsonl"),
        "folders": (tmp_path / "samples", tmp_path / "evaluation"),
    }
    check_writable(**parts)
    for name, reason in (("evaluation", "symbolic link"), ("samples/round-0001", "symbolic link")):
        (tmp_path / name).symlink_to(tmp_path / "elsewhere")
        with pytest.raises(StorageError, match=f"{name} is a {reason}"):
            check_writable(**parts)
        (tmp_path / name).unlink()
    os.mkfifo(tmp_path / "samples" / "part")
    with pytest.raises(StorageError, match="samples/part is neither a file nor a folder"):
        check_writable(**parts)
    (tmp_path / "samples" / "part").unlink()
    (tmp_path / "evaluation").write_bytes(b"")
    with pytest.raises(StorageError, match="evaluation is a file, but a run needs a folder there"):
        check_writable(**parts)
    (tmp_path / "evaluation").unlink()
    (tmp_path / "metrics.jsonl").mkdir()
    with pytest.raises(StorageError, match=r"metrics\.jsonl is a folder, but a run needs a file there"):
        check_writable(**parts)


@pytest.mark.posix
def test_lock_on_full_disk_error_omits_unknown_size(tmp_path):
    message = r"cannot write .*lock: File too large\. \d+ bytes are free there; make room, then run the same command"
    with limit_file_size(0), pytest.raises(StorageError, match=message), RunLock(tmp_path):
        pass
    with RunLock(tmp_path) as lock:
        lock.check()
