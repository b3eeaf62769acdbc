"""Tiny runs for the app to show, and the app itself on a free port."""

from __future__ import annotations

import io
import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from PIL import Image
from safetensors.torch import save_file

from raftdiff.app.arena.projects import ProjectStore
from raftdiff.app.arena.votes import PairSide, Vote, VoteStore
from raftdiff.assembly.build import build
from raftdiff.config.schema import AdapterConfig, RunConfig
from raftdiff.loop.rounds import run_rounds
from raftdiff.pipelines.diffusion.policy import DiffusionPolicy
from support.timeouts import HANG_TIMEOUT_S
from support.tiny_runs import make_tiny_config, make_tiny_pipeline

REWARDS: list[dict[str, Any]] = [{"name": "jpeg"}]
HELD_OUT: list[dict[str, Any]] = [{"name": "shapes-rating"}]
WAIT_FOR_STOP = (
    "import time; from raftdiff.runtime.processes import interrupts; interrupts.watch_stop_file(); "
    f"time.sleep({2 * HANG_TIMEOUT_S})"
)
"""A script for `replace_processes`."""

_running_pages: list[Any] = []


def wait_until_idle() -> None:
    """Wait until no app in this process has a request, such as one that a test has sent without reading its answer.

    Call it before building a model beside an app, because that patches torch for all threads.
    """
    deadline = time.monotonic() + HANG_TIMEOUT_S
    for page in _running_pages:
        num_idle = 0
        while num_idle < 2:  # for an instant, a request is neither waiting nor active
            assert time.monotonic() < deadline, "an app is still working"
            num_idle = 0 if len(page._queue) or page._queue.get_active_worker_count() else num_idle + 1
            time.sleep(0.01)


def save_model(folder: Path) -> Path:
    """Save the tiny pipeline as a folder that diffusers can load."""
    wait_until_idle()
    make_tiny_pipeline().save_pretrained(folder)
    return folder


def run_config(runs: Path, name: str, model: Path, **settings: Any) -> RunConfig:
    """Configure two rounds on the model at a path. Each is evaluated, also with a reward that is not trained on."""
    return make_tiny_config(
        runs,
        name=name,
        model={"path": str(model)},
        **{"rewards": REWARDS, "evaluation": {"seeds_per_prompt": 1, "held_out_rewards": HELD_OUT}} | settings,
    )


def make_run(runs: Path, name: str, model: Path, **settings: Any) -> Path:
    """Train a run to the end, and return its folder."""
    config = run_config(runs, name, model, **settings)
    wait_until_idle()
    run_rounds(build(config))
    return config.folder


def vote_for_red(votes: VoteStore, count: int, model: str = "base@0") -> None:
    """Vote for the red one of two images, on random sides, with a prompt of its own for each pair."""
    sides = [PairSide(model=model, seed=0, scores={}, png=make_png(color)) for color in ("red", "blue")]
    for i in range(count):
        left, right = sides if i % 2 else sides[::-1]
        votes.record(votes.issue(f"picture {i}", left, right, {}).token, "left" if i % 2 else "right")


def make_png(color: str) -> bytes:
    data = io.BytesIO()
    Image.new("RGB", (16, 16), color).save(data, "PNG")
    return data.getvalue()


def write_lora(folder: Path, seed: int, header: dict[str, str] | None = None) -> Path:
    """Export a random LoRA for the tiny pipeline, as a run does."""
    wait_until_idle()
    policy = DiffusionPolicy(make_tiny_pipeline(), AdapterConfig(rank=2, targets="attention"), num_inference_steps=2)
    generator = torch.Generator().manual_seed(seed)
    state = policy.adapter_state()
    policy.load_adapter({name: torch.randn(t.shape, generator=generator) for name, t in state.items()})
    folder.mkdir(parents=True)
    policy.export(folder, header or {})
    return folder


def write_lokr(file: Path) -> Path:
    """Write a random LoKr for the tiny pipeline, as LyCORIS does."""
    generator = torch.Generator().manual_seed(0)
    state = {}
    wait_until_idle()
    for name, layer in make_tiny_pipeline().unet.named_modules():
        if name.endswith("to_v"):
            key = f"lora_unet_{name.replace('.', '_')}"
            state[f"{key}.lokr_w1"] = torch.randn(2, 2, generator=generator)
            state[f"{key}.lokr_w2"] = torch.randn([size // 2 for size in layer.weight.shape], generator=generator)
            state[f"{key}.alpha"] = torch.tensor(1.0)
    save_file(state, file)
    return file


def open_votes(runs: Path, name: str) -> VoteStore:
    """The votes of the project with a name, in a folder of runs."""
    projects = ProjectStore(runs / "votes.sqlite")
    [project] = [project for project in projects.all() if project.name == name]
    return VoteStore(projects.path, project.id)


def read_votes(runs: Path, model: Path) -> list[Vote]:
    """The votes of all projects on a model, in a folder of runs."""
    projects = ProjectStore(runs / "votes.sqlite")
    stores = [VoteStore(projects.path, project.id) for project in projects.all() if project.base == str(model)]
    return [vote for store in stores for vote in store.all()]


def find_free_port() -> int:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return probe.getsockname()[1]


def _start_app(stack: ExitStack, **settings: Any) -> tuple[Any, str]:
    from raftdiff.app.server import AppConfig, start

    page, url = start(AppConfig(**settings), stack, log=lambda text: None)
    _running_pages.append(page)
    stack.callback(_running_pages.remove, page)
    return page, url


@contextmanager
def serve_app(runs: Path, **settings: Any) -> Iterator[str]:
    """Run the app while the context is open, and yield its URL."""
    with ExitStack() as stack:
        _, url = _start_app(stack, runs=runs, port=find_free_port(), **settings)
        yield url


class RestartableApp(ExitStack):
    """The app on a port that it keeps. Use it as a context manager."""

    def __init__(self, runs: Path, **settings: Any):
        super().__init__()
        self._settings = {"runs": runs, "port": find_free_port(), **settings}
        self._start()

    def _start(self, **changes: Any) -> None:
        blocks, self.url = _start_app(self, **self._settings | changes)
        self.workspace = next(each.fn.__self__.workspace for each in blocks.fns.values() if each.name == "_vote")

    def restart(self, page: Any, **changes: Any) -> None:
        """Start the app again, possibly with other options, and open the URL of a browser's page again."""
        url = page.url
        page.goto("about:blank")
        self.close()
        self._start(**changes)
        page.goto(url)
        page.wait_for_selector("body[data-tab]")


def serve_process(runs: Path, base: Path, port: int, **environment: str) -> subprocess.Popen:
    """Start the app in another process, and wait until it can be opened."""
    options = ["--runs", str(runs), "--base", str(base), "--port", str(port)]
    command = [sys.executable, "-m", "raftdiff", "app", *options]
    # Background jobs of a shell ignore Ctrl-C, and their children inherit that.
    accept_interrupts = partial(signal.signal, signal.SIGINT, signal.SIG_DFL)
    process = subprocess.Popen(
        command, stdout=subprocess.PIPE, text=True, preexec_fn=accept_interrupts, env=os.environ | environment
    )
    assert process.stdout is not None
    for line in process.stdout:
        if line.startswith("open http"):
            return process
    raise AssertionError(f"the app ended with exit code {process.wait()}")


def replace_processes(monkeypatch: pytest.MonkeyPatch, script: str) -> None:
    """Run a Python script in place of each process that is started, such as those of the training queue."""

    class ScriptProcess(subprocess.Popen):
        def __init__(self, command: list[str], **options: Any):
            super().__init__([sys.executable, "-c", script], **options)

    monkeypatch.setattr(subprocess, "Popen", ScriptProcess)
