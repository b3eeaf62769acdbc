"""The app from start to finish, without a browser."""

from __future__ import annotations

import httpx
from gradio_client import Client

from support.server import needs_ipv6
from support.tiny_app import make_run, read_votes, save_model, serve_app


def test_app_compares_a_run_with_its_base_and_stores_a_vote(tmp_path):
    model = save_model(tmp_path / "model")
    runs = tmp_path / "runs"
    make_run(runs, "aligned", model)

    with serve_app(runs, base=str(model)) as url:
        client = Client(url, verbose=False)
        settings = {"prompts": ["a red circle"], "seeds": [0], "loras": ["aligned"]}
        base, aligned = client.predict(settings, api_name="/compare")
        pair = client.predict(api_name="/pair")
        client.predict(pair["token"], "left", api_name="/vote")
        client.close()

    assert (base["model"], aligned["model"]) == ("base", "aligned")
    assert base["image"] != aligned["image"]
    assert [vote.prompt for vote in read_votes(runs, model)] == [pair["prompt"]]


@needs_ipv6
def test_app_listens_on_an_ipv6_address(tmp_path):
    with serve_app(tmp_path / "runs", base=str(save_model(tmp_path / "model")), host="::1") as url:
        assert url.startswith("http://[::1]:")
        assert httpx.get(f"{url}config", trust_env=False).status_code == 200


@needs_ipv6
def test_app_listens_on_all_ipv6_interfaces(tmp_path, monkeypatch):
    monkeypatch.setenv("RAFTDIFF_APP_LOGIN", "user:long-password")
    model = str(save_model(tmp_path / "model"))
    with serve_app(tmp_path / "runs", base=model, host="::", allow_hosts=["gpu.example.org"]) as url:
        assert url.startswith("http://[::1]:")
        assert httpx.get(f"{url}config", trust_env=False).status_code == 401
