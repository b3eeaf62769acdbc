"""A run on two nodes is backed up to a real S3 server (SeaweedFS). The server or the run is killed in round 2."""

from __future__ import annotations

import json
import os
import shutil
import signal
import subprocess
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import psutil
import pytest
from safetensors.torch import load

from raftdiff.storage import object_store
from support.cli import run_cli
from support.processes import find_free_port, kill_on_open, run_on_nodes
from support.rounding import assert_all_same
from support.timeouts import HANG_TIMEOUT_S
from support.tiny_runs import read_exported_adapter

pytestmark = pytest.mark.s3

ACCESS_KEY = "test-access-key"
LIMITED_ACCESS_KEY = "limited-access-key"
SECRET_KEY = "test-secret-key"
BUCKET = "bucket"
URL = f"s3://{BUCKET}/runs"
OUTAGE_S = 20
MAX_STARTUP_S = 90


class SeaweedServer:
    """An S3 server on 127.0.0.1 that keeps its data and ports when it is restarted."""

    def __init__(self, directory: Path):
        self.directory = directory
        ports: set[int] = set()
        while len(ports) < 8:
            ports.add(find_free_port())
        self.port_options = {}
        for service in ("master", "volume", "filer", "s3"):
            self.port_options[f"-{service}.port"] = ports.pop()
            self.port_options[f"-{service}.port.grpc"] = ports.pop()
        self.endpoint = f"http://127.0.0.1:{self.port_options['-s3.port']}"
        credentials = [{"accessKey": ACCESS_KEY, "secretKey": SECRET_KEY}]
        identity = {"name": "test", "credentials": credentials, "actions": ["Admin", "Read", "Write", "List"]}
        limited = {
            "name": "limited",
            "credentials": [{"accessKey": LIMITED_ACCESS_KEY, "secretKey": SECRET_KEY}],
            "actions": [f"{action}:{BUCKET}/runs/*" for action in ("Read", "Write", "List")],
        }
        (directory / "s3.json").write_text(json.dumps({"identities": [identity, limited]}))

    def start(self) -> None:
        options = [
            "-dir=.",
            "-ip=127.0.0.1",
            "-ip.bind=127.0.0.1",
            "-master.peers=none",  # no leader election
            "-master.telemetry=false",
            "-master.volumeSizeLimitMB=16",
            "-volume.max=32",
            "-volume.minFreeSpace=0",
            "-filer.localSocket=filer.sock",
            "-s3",
            "-s3.config=s3.json",
            "-s3.ip.bind=127.0.0.1",
            "-s3.localSocket=s3.sock",
            "-s3.port.iceberg=0",
        ]
        options += [f"{name}={port}" for name, port in self.port_options.items()]
        with open(self.directory / "weed.log", "ab") as log:
            self.process = subprocess.Popen(["weed", "server", *options], cwd=self.directory, stdout=log, stderr=log)

    def wait_until_writable(self) -> None:
        from botocore.exceptions import BotoCoreError, ClientError
        from botocore.session import get_session

        client = get_session().create_client("s3")
        deadline = time.monotonic() + MAX_STARTUP_S
        while self.process.poll() is None and time.monotonic() < deadline:
            with suppress(BotoCoreError, ClientError):
                if not client.list_buckets()["Buckets"]:
                    client.create_bucket(Bucket=BUCKET)
                client.put_object(Bucket=BUCKET, Key="ready", Body=b"ready")
                client.close()
                return
            time.sleep(0.2)
        pytest.fail(f"weed did not start:\n{(self.directory / 'weed.log').read_text()[-2000:]}")

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()


@pytest.fixture(scope="module")
def server(tmp_path_factory) -> Iterator[SeaweedServer]:
    assert shutil.which("weed"), "weed is not on PATH: run `make test-s3`"
    server = SeaweedServer(tmp_path_factory.mktemp("seaweedfs"))
    with pytest.MonkeyPatch.context() as patch:
        for name in [name for name in os.environ if name.startswith("AWS_")]:
            patch.delenv(name)
        patch.setenv("AWS_ENDPOINT_URL", server.endpoint)
        patch.setenv("AWS_ACCESS_KEY_ID", ACCESS_KEY)
        patch.setenv("AWS_SECRET_ACCESS_KEY", SECRET_KEY)
        patch.setenv("AWS_DEFAULT_REGION", "us-east-1")
        patch.setenv("AWS_MAX_ATTEMPTS", "1")  # botocore's own retries take a random time of up to 15 s
        patch.setenv("no_proxy", "127.0.0.1")
        server.start()
        try:
            server.wait_until_writable()
            yield server
        finally:
            server.kill()


def assert_resumes_on_new_nodes(uri: str, config_file: Path, tmp_path: Path, *, after_round: int) -> None:
    """Resume in `tmp_path / "new"`, and compare the LoRA with that of one uninterrupted process."""
    nodes = run_on_nodes([tmp_path / "new"] * 2, "resume", uri)
    assert [node.code for node in nodes] == [0, 0], nodes
    assert f"resumed after round {after_round}" in nodes[0].out

    assert run_cli("train", config_file, "--output", tmp_path / "alone").code == 0
    expected = load(read_exported_adapter(tmp_path / "alone/run"))
    actual = load(read_exported_adapter(tmp_path / "new/runs/run"))
    assert_all_same([actual[name] for name in expected], expected.values())


def kill_server_in_round_2(server: SeaweedServer, rank: int) -> None:
    if rank == 0:
        kill_on_open("samples/round-0002", server.process.pid)


def test_server_listens_on_loopback_only(server):
    connections = psutil.Process(server.process.pid).net_connections("tcp")
    hosts = {connection.laddr.ip for connection in connections if connection.status == psutil.CONN_LISTEN}
    assert hosts == {"127.0.0.1"}


def test_wrong_credentials_are_not_retried(server, tmp_path, monkeypatch):
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "wrong")
    [node] = run_on_nodes([tmp_path], "resume", f"{URL}/run")
    assert node.code == 1
    assert "cannot be used" in node.err


def test_backup_works_with_credentials_for_a_prefix(server, write_run_config, tmp_path, monkeypatch):
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", LIMITED_ACCESS_KEY)
    path = write_run_config(rounds=1, output="runs")
    [outside] = run_on_nodes([tmp_path], "train", path, f"--remote-uri=s3://{BUCKET}/other")
    assert "cannot be backed up" in outside.err
    [inside] = run_on_nodes([tmp_path], "train", path, f"--remote-uri={URL}/limited")
    assert inside.code == 0, inside
    [resumed] = run_on_nodes([tmp_path / "new"], "resume", f"{URL}/limited/run")
    assert resumed.code == 0, resumed
    assert read_exported_adapter(tmp_path / "runs/run") == read_exported_adapter(tmp_path / "new/runs/run")


def test_training_continues_through_outage(server, write_run_config, tmp_path):
    def restart_after_outage() -> None:
        server.process.wait(timeout=HANG_TIMEOUT_S)
        time.sleep(OUTAGE_S)
        server.start()

    path = write_run_config(rounds=2, output="runs", sampling={"batch_size": 2})
    args = ("train", path, f"--remote-uri={URL}/short")
    with ThreadPoolExecutor(1) as pool:
        restart = pool.submit(restart_after_outage)
        nodes = run_on_nodes([tmp_path] * 2, *args, setup=lambda rank: kill_server_in_round_2(server, rank))
        restart.result()
    server.wait_until_writable()
    assert [node.code for node in nodes] == [0, 0], nodes

    assert_resumes_on_new_nodes(f"{URL}/short/run", path, tmp_path, after_round=2)
    assert read_exported_adapter(tmp_path / "runs/run") == read_exported_adapter(tmp_path / "new/runs/run")


def test_lasting_outage_is_one_line_whose_command_finishes_run(server, write_run_config, tmp_path, monkeypatch):
    path = write_run_config(rounds=2, output="runs", sampling={"batch_size": 2})
    args = ("train", path, f"--remote-uri={URL}/long")
    with monkeypatch.context() as patch:
        patch.setattr(object_store, "MAX_OUTAGE_S", 1.0)
        main, _ = run_on_nodes([tmp_path] * 2, *args, setup=lambda rank: kill_server_in_round_2(server, rank))
    server.kill()
    server.start()
    server.wait_until_writable()
    assert main.code == 1
    [line] = main.err.splitlines()
    assert "`raftdiff resume runs/run`" in line
    assert f"`raftdiff resume {URL}/long/run`" in line

    assert_resumes_on_new_nodes(f"{URL}/long/run", path, tmp_path, after_round=1)


def test_killed_run_resumes_on_new_nodes(server, write_run_config, tmp_path):
    path = write_run_config(rounds=2, output="runs", sampling={"batch_size": 2})
    args = ("train", path, f"--remote-uri={URL}/killed")
    nodes = run_on_nodes([tmp_path] * 2, *args, setup=lambda rank: kill_on_open("scores/round-0002", os.getpid()))
    assert [node.code for node in nodes] == [-signal.SIGKILL] * 2

    assert_resumes_on_new_nodes(f"{URL}/killed/run", path, tmp_path, after_round=1)
