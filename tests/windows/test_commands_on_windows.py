"""Whole commands in new processes, with nothing that only POSIX has. `make test-windows` runs them under Wine."""

from __future__ import annotations

import os
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

import httpx2
import psutil
import pytest
from diffusers import DiffusionPipeline

import raftdiff
from raftdiff.app.server import AppConfig, start
from raftdiff.app.training.queue import TrainingQueue
from raftdiff.cli.doctor.probes import probe_packages
from raftdiff.config.loading import dump_config, parse_config
from raftdiff.config.schema import RunConfig
from raftdiff.core.registry import model_path
from raftdiff.storage.lock import is_locked
from support.cli import run_cli

pytestmark = pytest.mark.windows

SHORT_DEMO = {
    "rounds": 3,
    "prompts": {"source": "shapes:bare/8", "per_round": 2},
    "sampling": {"samples_per_prompt": 4, "num_inference_steps": 3, "guidance_scale": 3},
    "training": {"steps": 2},
    # The tests wait for the LoRAs of single rounds, which rounds this small leave only if they are evaluated.
    "evaluation": {"prompts": "shapes:bare/2/9", "every": 1, "early_stopping": False},
}
WEIGHTS = "pytorch_lora_weights.safetensors"


def configure(output: Path, name: str, **settings: object) -> RunConfig:
    return parse_config(SHORT_DEMO | {"output": str(output), "name": name} | settings, where=name)


def wait_until(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + 600
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.05)


def test_killed_run_resumes_to_the_same_lora_and_exports_it(tmp_path):
    killed = configure(tmp_path, "killed")
    (tmp_path / "killed.yaml").write_text(dump_config(killed), encoding="utf-8")
    with (tmp_path / "output.txt").open("wb") as output:
        command = [sys.executable, "-P", "-m", "raftdiff", "train", tmp_path / "killed.yaml"]
        with subprocess.Popen(command, stdout=output, stderr=output) as process:
            wait_until(lambda: killed.paths.round_lora(2).exists() or process.poll() is not None)
            assert process.poll() is None, (tmp_path / "output.txt").read_text(encoding="utf-8")
            assert is_locked(killed.paths.lock)
            for child in psutil.Process(process.pid).children(recursive=True):  # a venv's python.exe is a launcher
                child.kill()
            process.kill()
    assert not killed.paths.lora.exists()
    assert "round 1/3" in (tmp_path / "output.txt").read_text(encoding="utf-8")

    assert run_cli("resume", killed.folder).code == 0
    whole = raftdiff.run_rounds(raftdiff.build(configure(tmp_path / "other", "killed")))
    assert (killed.paths.lora / WEIGHTS).read_bytes() == (whole.lora_path / WEIGHTS).read_bytes()
    assert run_cli("resume", killed.folder, "--rounds", "4").code == 0  # replaces the folder `lora`
    assert run_cli("export", killed.folder, "--format", "kohya", "--output", tmp_path / "kohya.safetensors").code == 0


def test_align_overwrites_its_run_and_prints_in_a_code_page(tmp_path):
    pipeline = DiffusionPipeline.from_pretrained(model_path("shapes", "pipeline"))
    settings = {key: SHORT_DEMO[key] for key in ("sampling", "training")}
    for _ in range(2):
        result = raftdiff.align(
            pipeline,
            ["a circle", "a star"],
            "jpeg",
            rounds=1,
            name="run",
            overwrite=True,
            output=str(tmp_path),
            **settings,
        )
    assert len(result.reports) == 2
    assert str(result).encode("cp1252")


def test_queue_stops_a_run_at_a_safe_point(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)  # `python -m` would find the checkout instead of the installed package
    config = configure(tmp_path, "queued", rounds=100)
    queue = TrainingQueue(tmp_path, ["cpu"])
    queue.add(config)
    queue.start_next()
    wait_until(lambda: config.paths.round_lora(1).exists() or not queue.list_active())
    assert list(queue.list_running().values()) == ["queued"], queue.read_output("queued")
    TrainingQueue(tmp_path, ["cpu"]).stop("queued")  # as a restarted app would
    wait_until(lambda: not queue.list_active())
    assert "stopped by SIGTERM; continue with" in queue.read_output("queued")


def test_app_serves_its_page_and_a_download(tmp_path):
    with ExitStack() as stack:
        _, url = start(AppConfig(runs=tmp_path), stack, log=lambda message: None)
        assert httpx2.get(url).status_code == 200
        download = Path(os.environ["GRADIO_TEMP_DIR"]) / "session" / "images.zip"
        download.parent.mkdir(parents=True)
        download.write_bytes(b"images")
        assert httpx2.get(f"{url}gradio_api/file={download}").content == b"images"


def test_plan_estimates_a_gpu_without_cuda():
    result = run_cli("plan", "--preset", "sd15-aesthetic", "--gpu", "RTX 4090")
    assert "On an RTX 4090: about" in result.out


def test_doctor_can_try_torch():
    assert "math" in probe_packages(["torch"])["torch"]["attention"]
