"""Building a model patches torch for all threads, so the app builds one at a time, and none after it has closed."""

from __future__ import annotations

import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from threading import Event

import httpx
import pytest
import torch
from torch.nn.modules.module import register_module_parameter_registration_hook

from raftdiff.app.device import BUILD_LOCK, Cancelled
from raftdiff.app.downloads import Downloads, send_mix
from raftdiff.app.models import ImageSettings, ModelVariant
from raftdiff.app.origins import make_record
from raftdiff.app.settings import ComparisonSettings
from raftdiff.app.state import AppConfig, build_image_reward
from raftdiff.app.training.templates import ConfigTemplates
from raftdiff.app.training.votes import find_missing_download
from raftdiff.app.voting import Voting
from raftdiff.app.workspace import Workspace
from raftdiff.config.schema import RewardConfig
from raftdiff.reward_models.function import FunctionReward
from support.references import RED, save_tiny_dino, write_examples
from support.timeouts import HANG_TIMEOUT_S
from support.tiny_app import RestartableApp, make_run, save_model, wait_until_idle

pytestmark = pytest.mark.integration

SETTINGS = ImageSettings(steps=2, guidance=1.0)


@pytest.fixture(scope="module")
def runs(tmp_path_factory) -> Path:
    folder = tmp_path_factory.mktemp("threads")
    model = save_model(folder / "model")
    for seed, name in enumerate(("first", "second")):
        make_run(folder / "runs", name, model, seed=seed, rounds=1)
    return folder / "runs"


@pytest.fixture
def app(runs) -> Iterator[RestartableApp]:
    with RestartableApp(runs, base=str(runs.parent / "model")) as app:
        yield app


@pytest.mark.parametrize("built", ["pipeline", "lora", "reward", "lazy reward", "vote encoder", "round", "mix"])
def test_models_are_built_under_one_lock(runs, tmp_path, monkeypatch, built):
    def score_lazily(images, prompts) -> list[float]:
        torch.nn.Linear(1, 1)
        return [0.0] * len(images)

    workspace = Workspace(AppConfig(runs=runs, base=str(runs.parent / "model")), "cpu")
    voting = Voting(workspace, ConfigTemplates(workspace.config, workspace.model))
    arena = voting.open(voting.find_latest())
    models = arena.models
    mix = make_record(workspace, ComparisonSettings(prompts=["a"], mix={"first": 0.5, "second": 0.5}))
    dino = str(save_tiny_dino(tmp_path / "dino"))
    monkeypatch.setattr("raftdiff.app.training.votes.VOTE_ENCODER", dino)
    were_locked = []
    with register_module_parameter_registration_hook(lambda *_: were_locked.append(BUILD_LOCK.locked())):
        if built == "pipeline":
            workspace.unload()
            workspace.load()
        elif built == "lora":
            models.generate(models.variants()[1], "a", [0], SETTINGS)
        elif built == "reward":
            options = {"model": dino, "references": str(write_examples(tmp_path / "examples", 4, RED))}
            build_image_reward(RewardConfig(name="reference-similarity", options=options), "cpu")
        elif built == "lazy reward":
            models.add_reward(FunctionReward(score_lazily, "lazy"))
            models.generate(ModelVariant(name="base"), "a", [0], SETTINGS)
        elif built == "vote encoder":
            find_missing_download(arena, voting.templates, lambda text, fraction: None)
        elif built == "round":
            Downloads(workspace.runs, tmp_path).respond("first", round=1)
        else:
            send_mix(workspace, tmp_path, mix.to_query())
    assert set(were_locked) == {True}


def test_closing_waits_for_a_model_that_is_loading_and_loads_no_other(app, monkeypatch):
    monkeypatch.setattr("raftdiff.app.workspace.CLOSE_TIMEOUT_S", HANG_TIMEOUT_S)
    workspace = app.workspace
    workspace.unload()
    is_loading = Event()

    def wait_for_close(*_: object) -> None:
        is_loading.set()
        while not workspace.device_queue.closed:
            time.sleep(0.01)

    with register_module_parameter_registration_hook(wait_for_close), ThreadPoolExecutor(1) as executor:
        executor.submit(workspace.load)
        assert is_loading.wait(HANG_TIMEOUT_S)
        workspace.close()
        assert workspace._models is not None
    workspace.unload()
    with pytest.raises(Cancelled):
        workspace.load()
    with pytest.raises(Cancelled), workspace.device_queue.acquire():
        pass


def test_waiting_for_idle_apps_covers_a_request_whose_answer_nobody_reads(app):
    httpx.post(f"{app.url}gradio_api/call/pair", json={"data": []}, trust_env=False).raise_for_status()
    wait_until_idle()
    [arena] = app.workspace.arenas.values()
    assert len(arena.issued_tokens) == 1
