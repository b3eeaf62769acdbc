"""A reward on a server gives the scores that it gives here, and every fault is one clear line."""

from __future__ import annotations

import socket
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from urllib.parse import urlsplit

import pytest
import torch
import uvicorn
from starlette.testclient import TestClient

from raftdiff.config.schema import ServerConfig
from raftdiff.core.errors import ConfigError, EndpointError
from raftdiff.core.reward import Reward, SampleReward
from raftdiff.core.types import Prompt, Sample
from raftdiff.data.input_images import store_input_image
from raftdiff.loop.rounds import run_rounds
from raftdiff.reward_models.image_stats import JpegReward
from raftdiff.reward_models.outputs import get_input_pixels
from raftdiff.reward_models.remote.reward import PROTOCOL_VERSION, RemoteReward, SamplePayload, from_payload, to_json
from raftdiff.reward_models.remote.server import create_app
from raftdiff.reward_models.requirements import find_inapplicable, require_input_images
from raftdiff.reward_models.text.rules import ExactMatchReward, LengthReward, RepetitionReward
from raftdiff.runtime.network.endpoint import Endpoint
from support.cli import run_cli, run_cli_failing
from support.server import needs_ipv6, serve_replies
from support.tiny_runs import make_pipeline_run, make_tiny_config


def find_free_port() -> int:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return probe.getsockname()[1]


@contextmanager
def serve_in_thread(rewards: Mapping[str, Reward], *, key: str = "") -> Iterator[str]:
    """The URL of a server, which runs in a thread."""
    port = find_free_port()
    server = uvicorn.Server(uvicorn.Config(create_app(rewards, key=key), port=port, log_level="error"))
    thread = threading.Thread(target=server.run, daemon=True)
    thread.start()
    while not server.started:
        time.sleep(0.01)
    try:
        yield f"http://127.0.0.1:{port}/v1"
    finally:
        server.should_exit = True
        thread.join()


def make_image_samples(count: int) -> list[Sample]:
    generator = torch.Generator().manual_seed(0)
    return [
        Sample(
            id=str(i),
            prompt=Prompt(text=f"é {i}", metadata={"n": [i]}),
            seed=i,
            image=torch.randint(0, 256, (3, 9 + i, 7), dtype=torch.uint8, generator=generator),
        )
        for i in range(count)
    ]


TEXTS = [Sample(id=str(i), prompt=Prompt(text="Q"), seed=i, text="one two three" * i) for i in range(3)]


def test_sample_serialization_is_lossless(tmp_path):
    for sample in (*make_image_samples(2), *TEXTS):
        arrived = from_payload(SamplePayload(**to_json(sample)), tmp_path)
        assert (arrived.id, arrived.prompt, arrived.text) == (sample.id, sample.prompt, sample.text)
        assert arrived.image is sample.image is None or torch.equal(arrived.image, sample.image)


@pytest.mark.integration
def test_scores_match_local_reward():
    with serve_in_thread({"jpeg": JpegReward(), "length": LengthReward(target=2)}) as url:
        jpeg = RemoteReward(base_url=url, reward="jpeg", batch_size=2)
        assert torch.equal(jpeg.score(make_image_samples(5)), JpegReward().score(make_image_samples(5)))
        assert (jpeg.name, jpeg.modality, jpeg.is_remote) == ("jpeg", "image", True)
        length = RemoteReward(base_url=url, reward="length")
        assert torch.equal(length.score(TEXTS), LengthReward(target=2).score(TEXTS)) and length.modality == "text"


@pytest.mark.integration
def test_run_matches_local_reward_run(tmp_path):
    here = make_tiny_config(tmp_path / "here", rewards=[{"name": "jpeg"}])
    with serve_in_thread({"jpeg": JpegReward()}) as url:
        remote = {"name": "remote", "label": "jpeg", "options": {"base_url": url, "reward": "jpeg"}}
        there = make_tiny_config(tmp_path / "there", rewards=[remote])
        one, other = (run_rounds(make_pipeline_run(config)).reports for config in (here, there))
    for a, b in zip(one, other, strict=True):
        assert (a.rewards, a.training, a.selected) == (b.rewards, b.training, b.selected)


class FailingReward(Reward):
    name = "failing"
    modality = "image"

    def score(self, samples: Sequence[Sample]) -> torch.Tensor:
        return torch.tensor([float("nan"), 1.0])


def test_missing_score_is_not_zero():
    with serve_in_thread({"failing": FailingReward()}) as url:
        first, second = RemoteReward(base_url=url, reward="failing").score(make_image_samples(2)).tolist()
    assert first != first and second == 1.0


@pytest.mark.parametrize(
    ("reply", "reason"),
    [
        ({"scores": [1.0]}, "does not have 2 scores"),
        ({"scores": [1.0, "high"]}, "a score is not a number"),
        ({}, "does not have 2 scores"),
    ],
)
def test_malformed_response_is_missing_score(reply, reason, caplog):
    about = {"version": PROTOCOL_VERSION, "modality": "image", "weights_from": None, "scores": []}
    with serve_replies(lambda request: {"choices": [about | reply if request["samples"] else about]}) as (_, url):
        reward = RemoteReward(base_url=url, reward="jpeg")
        assert reward.score(make_image_samples(2)).isnan().all()
    assert reason in caplog.text


@pytest.mark.parametrize("fault", ["closes", (502, {}), (503, {})], ids=str)
def test_outage_behind_proxy_is_not_sample_failure(fault):
    about = {"version": PROTOCOL_VERSION, "modality": "image", "weights_from": None, "scores": [1.0, 2.0]}
    with serve_replies(lambda request: {"choices": [about]}) as (server, url):
        reward = RemoteReward(base_url=url, reward="jpeg", retries=1, backoff_s=1e-6)
        server.faults = [fault] * 3
        with pytest.raises(EndpointError, match=r"cannot reach .*: start the reward server there"):
            reward.score(make_image_samples(2))
        assert reward.score(make_image_samples(2)).tolist() == [1.0, 2.0]  # after one retry


@pytest.mark.integration
@pytest.mark.parametrize("limit", ["timeout_s", "deadline_s"])
def test_hung_server_is_not_sample_failure(limit, monkeypatch):
    monkeypatch.setattr("raftdiff.runtime.network.endpoint.HEALTH_CHECK_TIMEOUT_S", 0.1)
    with serve_in_thread({"jpeg": JpegReward()}) as url:
        reward = RemoteReward(base_url=url, reward="jpeg", retries=0, **{limit: 2})
    # The system accepts connections for a process that has stopped.
    frozen = socket.create_server(("127.0.0.1", urlsplit(url).port))
    with frozen, pytest.raises(EndpointError, match=r"cannot reach .*within 2 s"):
        reward.score(make_image_samples(1))


@pytest.mark.integration
def test_outage_past_deadline_is_not_sample_failure():
    with serve_in_thread({"jpeg": JpegReward()}) as url:
        reward = RemoteReward(base_url=url, reward="jpeg", backoff_s=60, deadline_s=2)
    with pytest.raises(EndpointError, match="cannot reach"):
        reward.score(make_image_samples(1))


@pytest.mark.integration
def test_wrong_or_absent_server_is_reported(monkeypatch):
    with serve_in_thread({"jpeg": JpegReward()}, key="secret-key") as url:
        with pytest.raises(ConfigError, match=r"key .* set RAFTDIFF_KEY"):
            RemoteReward(base_url=url, reward="jpeg")
        monkeypatch.setenv("RAFTDIFF_KEY", "secret-key")
        with pytest.raises(ConfigError, match="RAFTDIFF_KEY_HOSTS"):
            RemoteReward(base_url=url, reward="jpeg")
        monkeypatch.setenv("RAFTDIFF_KEY_HOSTS", f"RAFTDIFF_KEY={url.split('/')[2]}")
        reward = RemoteReward(base_url=url, reward="jpeg", retries=0)
        with pytest.raises(ConfigError, match="the model 'jpg'"):
            RemoteReward(base_url=url, reward="jpg")
        monkeypatch.setattr("raftdiff.reward_models.remote.reward.PROTOCOL_VERSION", 99)
        with pytest.raises(ConfigError, match=f"server .* version {PROTOCOL_VERSION}"):
            RemoteReward(base_url=url, reward="jpeg")
    with pytest.raises(EndpointError, match="cannot reach"):
        reward.score(make_image_samples(1))
    with pytest.raises(EndpointError, match="start the reward server there"):
        RemoteReward(base_url=url, reward="jpeg", retries=0)


@pytest.mark.parametrize(
    ("content", "status"),
    [
        (b"{", 400),
        (b"[" * 100_000, 400),
        (b"[]", 400),
        (b'{"model": "jpeg", "version": 2, "samples": [{"id": 1}]}', 400),
        (b'{"model": "jpeg", "version": 2, "samples": [{"id": "1", "prompt": "a"}]}', 400),
        (b'{"model": "jpeg", "version": 2, "samples": [{"id": "1", "prompt": "a", "image": "AAAA"}]}', 400),
        (b'{"model": "jpeg", "version": 2, "samples": 5}', 400),
    ],
)
def test_malicious_request_is_rejected(content, status):
    client = TestClient(create_app({"jpeg": JpegReward()}))
    assert client.post("/v1/score", content=content).status_code == status


def test_public_host_requires_api_key(monkeypatch):
    monkeypatch.delenv("RAFTDIFF_KEY", raising=False)
    assert "set a key in RAFTDIFF_KEY" in run_cli_failing("serve-reward", "jpeg", "--host", "0.0.0.0")


@needs_ipv6
def test_server_prints_a_valid_url_for_an_ipv6_address(monkeypatch):
    monkeypatch.setattr(uvicorn.Server, "run", lambda self, sockets: sockets[0].close())
    port = find_free_port()
    assert f"'http://[::1]:{port}/v1'" in run_cli("serve-reward", "jpeg", "--host", "::1", "--port", str(port)).out


def test_port_in_use_is_reported():
    with socket.create_server(("127.0.0.1", 0)) as other:
        port = other.getsockname()[1]
        assert f"cannot listen on port {port} of 127.0.0.1" in run_cli_failing(
            "serve-reward", "jpeg", "--port", str(port)
        )


@pytest.mark.integration
def test_statistic_flag_is_preserved():
    with serve_in_thread({"jpeg": JpegReward(), "repetition": RepetitionReward()}) as url:
        assert RemoteReward(base_url=url, reward="jpeg").is_statistic
        assert not RemoteReward(base_url=url, reward="repetition").is_statistic


class InputBrightness(SampleReward):
    name = "input"

    def score_sample(self, sample: Sample) -> float:
        return float(get_input_pixels(sample).max())


def test_remote_reward_gets_input_images(tmp_path):
    brought = [store_input_image(torch.full((3, 4, 4), level, dtype=torch.uint8), tmp_path) for level in (10, 200)]
    samples = [
        replace(make_image_samples(1)[0], prompt=Prompt(text="edit", input_images={"image": (one,)})) for one in brought
    ]
    with serve_in_thread({"input": InputBrightness()}) as url:
        assert RemoteReward(base_url=url, reward="input").score(samples).tolist() == [10, 200]


class InverseReward(SampleReward):
    name = "inverse"

    def score_sample(self, sample: Sample) -> float:
        return 1 / int(sample.id)


def test_failing_sample_does_not_fail_request(caplog):
    with serve_in_thread({"inverse": InverseReward()}) as url:
        scores = RemoteReward(base_url=url, reward="inverse", retries=0).score(make_image_samples(3))
    assert scores[0].isnan() and scores[1:].tolist() == [1.0, 0.5] and "ZeroDivisionError" in caplog.text


def test_request_error_has_http_status():
    with serve_replies(lambda request: (400, {}, b"{}")) as (_, url):
        endpoint = Endpoint(url, "score", ServerConfig(model="a", retries=0), server_name="server", setting="base_url")
        [error] = endpoint.post_batch([{}], lambda index, reply: reply)
    assert error.status == 400


@pytest.mark.integration
def test_requirement_matches_local_reward(tmp_path):
    image = store_input_image(torch.zeros(3, 4, 4, dtype=torch.uint8), tmp_path)
    prompts = [Prompt(text="Q", metadata={"answer": "a"}), Prompt(text="Q", input_images={"image": (image,)})]
    edit = JpegReward()
    edit.requirement = require_input_images("image")
    with serve_in_thread({"match": ExactMatchReward(), "edit": edit, "jpeg": JpegReward()}) as url:
        for name, expected in (("match", [False, True]), ("edit", [True, False]), ("jpeg", [False, False])):
            requirement = RemoteReward.get_requirement({"base_url": url, "reward": name})
            assert find_inapplicable(requirement, prompts).tolist() == expected
