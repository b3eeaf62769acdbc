"""A run folder is copied to a remote URI after each round, and the run resumes from there on another machine."""

from __future__ import annotations

import errno
import os
import signal
from pathlib import Path
from typing import ClassVar

import fsspec
import pytest
from botocore.exceptions import ClientError, EndpointConnectionError
from fsspec.implementations.ftp import FTPFileSystem
from fsspec.implementations.local import LocalFileSystem
from s3fs.errors import translate_boto_error

from raftdiff.assembly.checks import check_run
from raftdiff.config.overrides import read_run_config
from raftdiff.core.errors import ConfigError, OutageError, RaftdiffError, ResumeError, StorageError
from raftdiff.data.sources import describe_files
from raftdiff.loop.rounds import run_rounds
from raftdiff.runtime.processes.interrupts import Interrupted
from raftdiff.storage import object_store
from raftdiff.storage.remote_copy import RemoteCopy, fetch_run
from support.tiny_runs import RecordingDisplay, make_three_weights_run, make_tiny_config, read_exported_adapter


def read_contents(folder: Path) -> dict[str, bytes]:
    files = (path for path in folder.rglob("*") if path.is_file() and path.name not in ("lock", "copied.json"))
    return {str(path.relative_to(folder)): path.read_bytes() for path in files}


@pytest.mark.integration
def test_resume_on_other_machine_is_exact(tmp_path):
    whole = run_rounds(make_three_weights_run(make_tiny_config(tmp_path / "whole", rounds=3)))

    def stop(round: int, stage: str) -> None:
        if (round, stage) == (2, "train"):
            os.kill(os.getpid(), signal.SIGTERM)

    config = make_tiny_config(tmp_path / "here", rounds=3, remote_uri=(tmp_path / "store").as_uri())
    with pytest.raises(Interrupted):
        run_rounds(make_three_weights_run(config, display=RecordingDisplay(stop)))
    assert read_contents(tmp_path / "store" / config.name) == read_contents(config.folder)
    folder = tmp_path / "there" / config.name
    fetch_run(f"{config.remote_uri}/{config.name}/", folder)
    assert read_contents(folder) == read_contents(config.folder)
    result = run_rounds(make_three_weights_run(read_run_config(folder)), resume=True)
    assert read_exported_adapter(result.folder) == read_exported_adapter(whole.folder)
    assert read_contents(tmp_path / "store" / config.name) == read_contents(folder)

    with pytest.raises(ResumeError, match="more rounds"):  # the first machine's folder is now out of date
        run_rounds(make_three_weights_run(config), resume=True)
    assert read_contents(tmp_path / "store" / config.name) == read_contents(folder)


def test_sync_is_incremental_and_deletes_removed_files(tmp_path):
    folder, store = tmp_path / "run", tmp_path / "store"
    folder.mkdir()
    for name in ("a", "b", "c", "lock"):
        (folder / name).write_text(name)
    copy = RemoteCopy(folder, store.as_uri())
    copy.update()
    assert sorted(path.name for path in (store / "run").iterdir()) == ["a", "b", "c"]
    (store / "run" / "a").write_text("untouched")
    (folder / "b").write_text("new")
    (folder / "c").unlink()
    RemoteCopy(folder, store.as_uri()).update()
    assert read_contents(store / "run") == {"a": b"untouched", "b": b"new"}
    RemoteCopy(folder, f"{store.as_uri()}/other").update()
    assert read_contents(store / "other" / "run") == {"a": b"a", "b": b"new"}


@pytest.mark.integration
def test_new_run_does_not_overwrite_existing_copy(tmp_path):
    def config(folder: str):
        return make_tiny_config(tmp_path / folder, rounds=1, remote_uri=(tmp_path / "store").as_uri())

    run_rounds(make_three_weights_run(config("here")))
    before = read_contents(tmp_path / "store")
    with pytest.raises(ResumeError, match="already contains a run: continue it with `raftdiff resume file://"):
        run_rounds(make_three_weights_run(config("there")))
    assert read_contents(tmp_path / "store") == before and not config("there").folder.joinpath("config.yaml").exists()


@pytest.mark.integration
def test_run_whose_first_upload_fails_does_not_start(tmp_path):
    (tmp_path / "store").write_text("a file")
    config = make_tiny_config(tmp_path, rounds=1, remote_uri=(tmp_path / "store").as_uri())
    with pytest.raises(StorageError, match="remote_uri"):
        run_rounds(make_three_weights_run(config))
    assert not config.paths.has_run


@pytest.mark.integration
def test_later_failed_upload_does_not_stop_run(tmp_path, failures, caplog):
    def fail(round: int, stage: str) -> None:
        failures.append(PermissionError())

    config = make_tiny_config(tmp_path, rounds=1, remote_uri=f"flaky://{tmp_path}/store")
    assert run_rounds(make_three_weights_run(config, display=RecordingDisplay(fail))).lora_path.is_dir()
    assert "store/run is not up to date, and the run continues: " in caplog.text


def test_upload_to_bucket_needs_only_put_object(tmp_path, monkeypatch):
    calls = []

    async def record(self, method: str, *args, **kwargs) -> dict:
        calls.append(method)
        return {}

    monkeypatch.setattr("s3fs.S3FileSystem._call_s3", record)
    (tmp_path / "file").write_bytes(b"data")
    object_store.upload_file(tmp_path / "file", "s3://bucket/team/run/file", retry=False)
    assert calls == ["put_object"]


@pytest.mark.parametrize("uri", ["ftp://me@127.0.0.1:2121/runs", "simplecache::ftp://me@127.0.0.1:2121/runs"])
def test_password_of_fsspec_goes_only_to_its_host(tmp_path, monkeypatch, uri):
    logins = []
    monkeypatch.setattr(FTPFileSystem, "__init__", lambda self, **options: logins.append(options["password"]))
    monkeypatch.setitem(fsspec.config.conf, "ftp", {"password": "sesame"})
    monkeypatch.setenv("RAFTDIFF_KEY_HOSTS", "FSSPEC_FTP=127.0.0.1:21")
    advice = "RAFTDIFF_KEY_HOSTS=FSSPEC_FTP=127.0.0.1:2121"
    with pytest.raises(StorageError, match=advice):
        RemoteCopy(tmp_path, uri).check_writable()
    with pytest.raises(RaftdiffError, match=advice):
        describe_files(uri)
    assert not logins
    monkeypatch.setenv("RAFTDIFF_KEY_HOSTS", "FSSPEC_FTP=127.0.0.1:2121")
    object_store.check_credentials(uri)


def test_url_without_run_is_rejected(tmp_path):
    (tmp_path / "store" / "empty").mkdir(parents=True)
    for name, message in (("empty", "contains no run to resume"), ("nothing", "contains no run to resume")):
        with pytest.raises(ResumeError, match=message):
            fetch_run(f"{(tmp_path / 'store').as_uri()}/{name}", tmp_path / "runs" / name)
    with pytest.raises(StorageError, match=r"odd://runs/x cannot be used: Protocol not known: odd"):
        fetch_run("odd://runs/x", tmp_path / "runs" / "x")
    (tmp_path / "runs" / "x").mkdir(parents=True)
    with pytest.raises(ResumeError, match="x exists already: resume that, or delete it to continue from"):
        fetch_run(f"{tmp_path.as_uri()}/x", tmp_path / "runs" / "x")


@pytest.mark.integration
@pytest.mark.parametrize(
    "uri", ["odd://me:sesame@host", "odd://me:open/sesame@host", "simplecache::odd://me:sesame@host"]
)
def test_url_password_is_redacted(tmp_path, uri):
    with pytest.raises(StorageError) as upload_error:
        run_rounds(make_three_weights_run(make_tiny_config(tmp_path, rounds=1, remote_uri=uri)))
    with pytest.raises(StorageError) as download_error:
        fetch_run(f"{uri}/run", tmp_path / "fetched")
    for text in (str(upload_error.value), str(download_error.value)):
        assert "host" in text and "sesame" not in text
    RemoteCopy(tmp_path, uri).update()
    assert "sesame" not in (tmp_path / "copied.json").read_text()


@pytest.mark.parametrize(
    ("settings", "key"),
    [
        ({"remote_uri": "simplecache::odd://me:sesame@host"}, "remote_uri"),
        ({"data": {"path": "ftp://me:sesame@host/a.parquet"}}, "data.path"),
        ({"rewards": [{"name": "redness", "options": {"url": "https://me:sesame@host"}}]}, "rewards.0.options.url"),
    ],
)
def test_new_run_rejects_password_in_url(tmp_path, settings, key):
    with pytest.raises(ConfigError, match=f"^{key} has a password"):
        check_run(make_tiny_config(tmp_path, **settings))
    check_run(make_tiny_config(tmp_path, remote_uri="odd://me@host:22/runs", rewards=[{"name": "jpeg"}]))


class FlakyFileSystem(LocalFileSystem):
    """A local file system whose uploads raise the errors in `failures`, one for each attempt."""

    protocol = "flaky"
    failures: ClassVar[list[Exception]] = []

    @classmethod
    def _strip_protocol(cls, path):
        return super()._strip_protocol(str(path).removeprefix("flaky://"))

    def put_file(self, *args, **kwargs):
        if self.failures:
            raise self.failures.pop()
        return super().put_file(*args, **kwargs)


@pytest.fixture
def failures(monkeypatch) -> list[Exception]:
    fsspec.register_implementation("flaky", FlakyFileSystem, clobber=True)
    monkeypatch.setattr(object_store, "MIN_BACKOFF_S", 0.0)
    monkeypatch.setattr(FlakyFileSystem, "failures", [])
    return FlakyFileSystem.failures


def make_s3_error(code: str, status: int) -> Exception:
    response = {"Error": {"Code": code}, "ResponseMetadata": {"HTTPStatusCode": status}}
    return translate_boto_error(ClientError(response, "PutObject"))


@pytest.mark.parametrize(
    "error",
    [
        ConnectionResetError(),
        TimeoutError(),
        OSError(errno.ENETUNREACH, "unreachable"),
        EndpointConnectionError(endpoint_url="http://host"),
        make_s3_error("SlowDown", 503),
        make_s3_error("BadGateway", 502),
    ],
)
def test_transient_errors_are_retried(tmp_path, failures, error):
    failures += [error, error]
    (tmp_path / "file").write_bytes(b"data")
    object_store.upload_file(tmp_path / "file", f"flaky://{tmp_path}/there/file", retry=True)
    assert (tmp_path / "there" / "file").read_bytes() == b"data"


def test_permanent_errors_are_not_retried(tmp_path, failures):
    failures.append(make_s3_error("AccessDenied", 403))
    (tmp_path / "file").write_bytes(b"data")
    with pytest.raises(StorageError):
        object_store.upload_file(tmp_path / "file", f"flaky://{tmp_path}/there/file", retry=True)


@pytest.mark.integration
def test_single_machine_trains_through_lasting_outage_and_fails_at_last_copy(tmp_path, failures, monkeypatch):
    monkeypatch.setattr(object_store, "MAX_OUTAGE_S", 0.0)
    config = make_tiny_config(tmp_path / "here", remote_uri=f"flaky://{tmp_path}/store")
    display = RecordingDisplay(lambda round, stage: failures.extend([ConnectionResetError()] * 100))
    with pytest.raises(OutageError, match=f"{config.folder / 'lora'}.*`raftdiff resume {config.folder}`"):
        run_rounds(make_three_weights_run(config, display=display))
    assert read_exported_adapter(config.folder)
    failures.clear()
    run_rounds(make_three_weights_run(config), resume=True)
    assert read_contents(tmp_path / "store" / config.name) == read_contents(config.folder)
