"""Commands under a launcher: the processes work together, or report why they do not."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys

import pytest
from accelerate import Accelerator
from accelerate.commands.launch import launch_command_parser
from accelerate.utils import patch_environment, prepare_simple_launcher_cmd_env

from raftdiff.config.loading import load_config
from raftdiff.runtime.processes.peers import detect_lost_peers
from raftdiff.storage.metrics import read_metrics
from raftdiff.storage.run_status import is_finished
from support.cli import run_cli
from support.processes import kill_on_open, run_on_nodes
from support.timeouts import HANG_TIMEOUT_S


def test_accelerate_launch_trains_with_options(write_run_config):
    path = write_run_config()
    launch = [sys.executable, "-m", "accelerate.commands.launch", "--num_processes", "1"]
    command = [*launch, "-m", "raftdiff.train", path, "--name", "launched"]
    finished = subprocess.run(command, capture_output=True, text=True, timeout=HANG_TIMEOUT_S)
    assert finished.returncode == 0, finished.stderr
    assert is_finished(load_config(path).folder.with_name("launched"))


def test_evaluate_in_two_processes_prints_numbers_of_one(finished_run, tmp_path):
    args = ("evaluate", finished_run, "--seeds", 8, "--steps", 2, "--output", tmp_path / "evaluation")
    main, other = run_on_nodes([tmp_path, tmp_path], *args)
    alone = run_cli(*args)
    assert (main.code, other.code) == (0, 0)
    assert "jpeg" in alone.out
    assert alone.out.endswith(main.out)  # the second call also logs that it reuses the base images
    assert "jpeg" in main.out
    assert not list(finished_run.parent.glob(".raftdiff-*"))


@pytest.mark.integration
def test_evaluate_rejects_nodes_without_shared_disk(finished_run, tmp_path):
    nodes = [tmp_path / "a", tmp_path / "b"]
    for node in nodes:
        shutil.copytree(finished_run, node / "runs/run")
    main, _ = run_on_nodes(nodes, "evaluate", "runs/run")
    assert main.code == 2
    assert "`output`" in main.err


@pytest.mark.integration
def test_train_rejects_nodes_without_shared_disk_before_loading(write_run_config, tmp_path):
    path = write_run_config(output="runs", remote_uri=(tmp_path / "store").as_uri())
    for node in run_on_nodes([tmp_path / "a", tmp_path / "b"], "train", path):
        assert node.code == 2
        [line] = node.err.splitlines()
        assert "`output`" in line
        assert "loading" not in node.out
    assert not list(tmp_path.glob("*/runs/*"))


@pytest.mark.integration
def test_resume_from_url_rejects_nodes_without_shared_disk(finished_run, tmp_path):
    for node in run_on_nodes([tmp_path / "a", tmp_path / "b"], "resume", finished_run.as_uri()):
        assert node.code == 2
        assert "`output`" in node.err
    assert not list(tmp_path.glob("*/runs/*"))


@pytest.mark.slow
def test_train_and_resume_from_url_connect_processes_on_cpus(write_run_config, tmp_path):
    def assert_connected(rank: int) -> None:
        """Processes that train alone would both write checkpoints."""

        def hook(event: str, args: tuple) -> None:
            if rank and event == "os.mkdir" and "checkpoints/." in str(args[0]):
                os._exit(99)

        sys.addaudithook(hook)

    store = (tmp_path / "store").as_uri()
    path = write_run_config(output="runs", remote_uri=store)
    trained = run_on_nodes([tmp_path / "old"] * 2, "train", path, setup=assert_connected)
    assert [node.code for node in trained] == [0, 0]
    args = ("resume", f"{store}/run", "--rounds", 2)
    resumed = run_on_nodes([tmp_path / "new"] * 2, *args, setup=assert_connected)
    assert [node.code for node in resumed] == [0, 0]
    assert len(read_metrics(tmp_path / "store/run/metrics.jsonl")) == 3


@pytest.mark.integration
def test_processes_that_accelerate_has_not_connected_are_rejected(write_run_config, tmp_path):
    path = write_run_config()
    for node in run_on_nodes([tmp_path, tmp_path], "train", path, setup=lambda rank: Accelerator()):
        assert node.code == 2
        assert "ACCELERATE_USE_CPU" in node.err
    assert not load_config(path).folder.exists()


@pytest.mark.parametrize(("num_processes", "warns"), [(1, False), (2, True)])
@pytest.mark.slow
def test_accelerate_launch_warns_if_it_starts_fewer_processes(write_run_config, caplog, num_processes, warns):
    options = f"--num_processes {num_processes} --num_machines 1 --mixed_precision no --dynamo_backend no train.py"
    args = launch_command_parser().parse_args(options.split())
    args.use_cpu = False  # comes from accelerate's configuration file
    args.num_cpu_threads_per_process = 1
    _, environment = prepare_simple_launcher_cmd_env(args)
    added = {name: value for name, value in environment.items() if name not in os.environ}
    with patch_environment(**added):
        assert run_cli("train", write_run_config()).code == 0
    assert ("torchrun" in caplog.text) == warns


@pytest.mark.parametrize("dead_rank", [pytest.param(0, marks=pytest.mark.slow), 1])
@pytest.mark.slow
def test_dead_peer_is_one_line_with_resume_command(write_run_config, tmp_path, dead_rank):
    def die_in_round_2(rank: int) -> None:
        if rank == dead_rank:
            kill_on_open("scores/round-0002", os.getpid())

    nodes = [tmp_path, tmp_path]
    path = write_run_config(
        rounds=2, output="runs", remote_uri=(tmp_path / "store").as_uri(), sampling={"batch_size": 2}
    )
    survivor = run_on_nodes(nodes, "train", path, setup=die_in_round_2)[1 - dead_rank]
    assert survivor.code == 1
    [line] = survivor.err.splitlines()
    assert "`raftdiff resume runs/run`" in line
    assert [node.code for node in run_on_nodes(nodes, "resume", "runs/run")] == [0, 0]
    assert is_finished(tmp_path / "runs/run")


def test_other_runtime_errors_are_not_taken_for_dead_peer():
    with pytest.raises(RuntimeError), detect_lost_peers():
        raise RuntimeError("Connection closed by peer")


@pytest.mark.slow
def test_torchrun_trains_on_cpus(write_run_config):
    path = write_run_config()
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--nproc-per-node", "2"]
    rendezvous = ["--rdzv-backend", "c10d", "--rdzv-endpoint", "127.0.0.1:0", "--local-addr", "127.0.0.1"]
    command = [*torchrun, *rendezvous, "-m", "raftdiff.train", path]
    finished = subprocess.run(command, capture_output=True, text=True, timeout=600)
    assert finished.returncode == 0, finished.stderr
    scores = load_config(path).folder / "scores" / "round-0001"
    assert len(list(scores.iterdir())) == 2  # one file from each process
