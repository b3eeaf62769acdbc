"""Runs whose models come from a Hub that fails or changes."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import nullcontext
from pathlib import Path

import pytest
from huggingface_hub import hf_hub_download
from safetensors.torch import load_file, save_file
from transformers import ViTConfig, ViTForImageClassification, ViTImageProcessor

from raftdiff.config.loading import dump_config, dump_saved_config, load_config
from raftdiff.config.overrides import override_config
from raftdiff.runtime.network.downloads import warn_once_on_hub_outage
from support.cli import run_cli, run_cli_failing
from support.disk import limit_file_size
from support.hub import FakeHub, serve_hub
from support.tiny_runs import make_tiny_pipeline
from support.tiny_text import make_text_config, make_tiny_language_model

NAME = "me/model"


@pytest.fixture
def hub(request, tmp_path, write_run_config, monkeypatch) -> Iterator[FakeHub]:
    """A Hub with the pipeline, the language model or the reward that run.yaml names."""
    folder = tmp_path / "published"
    if request.param == "pipeline":
        make_tiny_pipeline().save_pretrained(folder)
        write_run_config(name="run", model={"path": NAME})
    elif request.param == "language model":
        make_tiny_language_model().save_pretrained(folder)
        config = make_text_config(tmp_path / "runs", rounds=1, model={"path": NAME}, rewards=[{"name": "length"}])
        (tmp_path / "run.yaml").write_text(dump_config(config), encoding="utf-8")
    else:
        sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 1}
        ViTForImageClassification(ViTConfig(image_size=8, patch_size=4, **sizes)).save_pretrained(folder)
        ViTImageProcessor(size={"height": 8, "width": 8}).save_pretrained(folder)
        write_run_config(
            name="run", rewards=[{"name": "classifier", "options": {"model": NAME, "labels": ["LABEL_0"]}}]
        )
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("time.sleep", lambda _: None)  # between retries
    with serve_hub(NAME, folder) as hub:
        yield hub


def publish_other_weights(hub: FakeHub) -> None:
    hub.commit = "1" * 40
    for file in hub.folder.rglob("*.safetensors"):
        save_file({name: 2 * tensor for name, tensor in load_file(file).items()}, file, {"format": "pt"})


def get_error_line(*arguments: object) -> str:
    """The error of a command that fails. Progress bars may come before it."""
    result = run_cli(*arguments)
    assert result.code == 1, result
    return result.err.splitlines()[-1]


@pytest.mark.parametrize("hub", ["pipeline", "language model", "reward"], indirect=True)
@pytest.mark.slow
def test_failed_download_is_reported_and_retry_succeeds(hub):
    hub.name = "someone/else"
    assert f"the model '{NAME}' is not a folder, and the Hub has no such model" in run_cli_failing(
        "train", "run.yaml", code=1
    )
    hub.name, hub.cuts_weights = NAME, True
    assert get_error_line("train", "run.yaml") == (
        f"raftdiff: the model '{NAME}' cannot be downloaded, the connection to the Hub failed: check the network and "
        "run the command again"
    )
    hub.cuts_weights = False
    with limit_file_size(200):
        assert "the disk is full: free up space, or set HF_HOME" in get_error_line("train", "run.yaml")
    assert run_cli("train", "run.yaml").code == 0
    hub.name, hub.former_name = "new/name", NAME
    assert "resumed after round 1" in run_cli("resume", "runs/run", "--rounds", 2).out


@pytest.mark.parametrize("hub", ["language model"], indirect=True)
@pytest.mark.slow
def test_hub_outage_suggests_offline_mode_once(hub, caplog):
    hub.is_down = True
    assert run_cli("train", "run.yaml").code == 1
    hub.is_down = False
    assert run_cli("train", "run.yaml").code == 0
    assert caplog.text.count("retries can take minutes; set HF_HUB_OFFLINE=1") == 1
    hub.is_down = True
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)
        assert "resumed after round 1" in run_cli("resume", "runs/run", "--rounds", 2).out


@pytest.mark.parametrize(
    ("state", "num_warnings"), [("up", 0), ("missing file", 0), ("offline mode", 0), ("down", 1), ("unreachable", 1)]
)
def test_only_hub_outage_warns(tmp_path, monkeypatch, caplog, state, num_warnings):
    (tmp_path / "published").mkdir()
    (tmp_path / "published" / "config.json").write_text("{}")
    monkeypatch.setattr("time.sleep", lambda _: None)  # between retries
    warn_once_on_hub_outage()
    with serve_hub(NAME, tmp_path / "published") as hub, pytest.MonkeyPatch.context() as patch:
        hub.is_down = state == "down"
        patch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", state == "offline mode")
        endpoint = "http://127.0.0.1:1" if state == "unreachable" else None
        with nullcontext() if state == "up" else pytest.raises(OSError):
            hf_hub_download(NAME, "other.json" if state == "missing file" else "config.json", endpoint=endpoint)
    assert caplog.text.count("HF_HUB_OFFLINE=1") == num_warnings


@pytest.mark.parametrize("hub", ["pipeline", "language model"], indirect=True)
@pytest.mark.slow
def test_resume_pins_model_revision(hub):
    earlier = hub.commit
    assert run_cli("train", "run.yaml").code == 0
    publish_other_weights(hub)
    assert "set model.revision in config.yaml to its earlier commit" in get_error_line(
        "resume", "runs/run", "--rounds", 2
    )
    file = Path("runs/run/config.yaml")
    file.write_text(
        dump_saved_config(override_config(load_config(file), model={"revision": earlier})), encoding="utf-8"
    )
    resumed = run_cli("resume", "runs/run", "--rounds", 2)
    assert resumed.code == 0 and "resumed after round 1" in resumed.out, resumed


@pytest.mark.parametrize("hub", ["reward"], indirect=True)
@pytest.mark.slow
def test_changed_hub_reward_is_rejected(hub, caplog):
    assert run_cli("train", "run.yaml").code == run_cli("resume", "runs/run", "--rounds", 2).code == 0
    assert "may differ" not in caplog.text
    publish_other_weights(hub)
    assert "reward 'classifier' now differs" in get_error_line("resume", "runs/run", "--rounds", 3)
    assert f"the reward classifier was {NAME}@{'0' * 40} and is now {NAME}@{'1' * 40}" in caplog.text
