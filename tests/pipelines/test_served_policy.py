"""Policies that a vLLM server samples. A small server speaks its protocol, with a tiny model and LoRAs from files."""

from __future__ import annotations

import json
import os
import signal
import socket
import threading
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file

from raftdiff.config.schema import AdapterConfig, RunConfig
from raftdiff.core.errors import ConfigError, EndpointError
from raftdiff.core.types import Prompt, Sample
from raftdiff.loop.rounds import run_rounds
from raftdiff.pipelines.language.model import LanguageModel
from raftdiff.pipelines.language.policy import LanguagePolicy
from raftdiff.pipelines.language.served_policy import ServedPolicy
from raftdiff.pipelines.lora.apply import load_lora
from raftdiff.runtime.processes.interrupts import Interrupted
from raftdiff.storage.samples import SampleStore
from support.rounding import assert_same
from support.server import serve_replies
from support.tiny_runs import RecordingDisplay
from support.tiny_text import PPO, PROMPTS, UNKNOWN, make_text_config, make_text_run, make_tiny_language_model

pytestmark = pytest.mark.integration


def make_error_response(status: int, message: str) -> tuple[int, dict[str, str], bytes]:
    return status, {}, json.dumps({"error": {"message": message}}).encode()


class FakeVllm:
    """Answers like vLLM: https://github.com/vllm-project/vllm, vllm/entrypoints/openai."""

    def __init__(self, base: LanguageModel | None = None, *, max_lora_rank: int = 16) -> None:
        self.models = {"base": LanguagePolicy(base or make_tiny_language_model(), max_new_tokens=6)}
        self.loaded: list[str] = []
        self._max_lora_rank, self._lock = max_lora_rank, threading.Lock()

    def __call__(self, request: dict[str, Any]) -> Any:
        with self._lock:
            if "lora_path" in request:
                return self._load(request["lora_name"], Path(request["lora_path"]))
            if "lora_name" in request:
                known = self.models.pop(request["lora_name"], None)
                return "Success" if known else make_error_response(404, "The lora adapter cannot be found.")
            if request["model"] not in self.models:
                return make_error_response(404, f"The model `{request['model']}` does not exist.")
            return self._complete(self.models[request["model"]], request)

    def _load(self, name: str, path: Path) -> Any:
        rank = json.loads((path / "adapter_config.json").read_text())["r"]
        if rank > self._max_lora_rank:
            return make_error_response(500, f"LoRA rank {rank} is greater than max_lora_rank {self._max_lora_rank}.")
        if name in self.models:
            return make_error_response(400, f"The lora adapter '{name}' has already been loaded.")
        model = make_tiny_language_model()
        load_lora(model, str(path))
        self.models[name] = LanguagePolicy(model, max_new_tokens=6)
        self.loaded.append(name)
        return f"Success: LoRA adapter '{name}' added successfully."

    @staticmethod
    def _complete(policy: LanguagePolicy, request: dict[str, Any]) -> dict[str, Any]:
        policy.sampler.temperature = request["temperature"]
        text = policy.tokenizer.decode(request["prompt"])
        [sample] = policy.sample([Prompt(text=text)], [request["seed"]])
        assert sample.completion is not None
        with torch.no_grad():
            [log_prob_T] = policy.token_log_prob([sample])
        choice = {
            "text": sample.text,
            "finish_reason": "stop" if sample.completion.finished else "length",
            "token_ids": sample.completion.tokens_T.tolist(),
            "logprobs": {"token_logprobs": log_prob_T.tolist()},
        }
        return {"choices": [choice]}


def make_served_config(output: Path, url: str, *, server: dict[str, Any] | None = None, **settings: Any) -> RunConfig:
    asked = {"model": "base", "base_url": url, "adapter_folder": str(output / "shared"), "backoff_s": 0.001}
    sampling = {"vllm": asked | (server or {}), "temperature": 0.8}
    return make_text_config(output, **{"sampling": sampling} | settings)


GRPO = {"algorithm": {"name": "policy-gradient"}, "training": {"steps": 4, "learning_rate": 0.05}}


@pytest.mark.parametrize("algorithm", [GRPO, pytest.param(PPO, marks=pytest.mark.slow)], ids=["grpo", "ppo"])
def test_each_round_is_sampled_with_its_lora_on_server(tmp_path, algorithm):
    vllm = FakeVllm()
    with serve_replies(vllm) as (server, url):
        result = run_rounds(make_text_run(make_served_config(tmp_path, url, **algorithm)))
    names = [request["model"] for request in server.requests if "model" in request]
    first, second, last = vllm.loaded  # before the first round, and after each
    assert list(dict.fromkeys(names)) == [first, "base", second, last]  # the trial step comes before the base model
    assert list(vllm.models) == ["base", last]  # the others are unloaded
    assert [path.name for path in (tmp_path / "shared" / "run").iterdir()] == [last]
    policy = LanguagePolicy(make_tiny_language_model(), AdapterConfig(rank=2, targets="attention"), max_new_tokens=6)
    samples = SampleStore(result.folder).read_samples(1)
    with torch.no_grad():
        log_prob_BT = policy.log_prob(samples, [None] * len(samples))  # a fresh LoRA is that of the first round
    for sample, log_prob_T in zip(samples, log_prob_BT, strict=True):
        own_T = sample.log_prob_T(None)
        torch.testing.assert_close(own_T, log_prob_T[: len(own_T)], atol=1e-5, rtol=0)


@pytest.mark.slow
def test_resume_with_same_server(tmp_path):
    def kill(round: int, stage: str) -> None:
        if (round, stage) == (2, "score"):
            os.kill(os.getpid(), signal.SIGTERM)

    vllm = FakeVllm()
    with serve_replies(vllm) as (_, url):
        whole = run_rounds(make_text_run(make_served_config(tmp_path / "whole", url, **GRPO)))
        config = make_served_config(tmp_path / "killed", url, **GRPO)
        with pytest.raises(Interrupted):
            run_rounds(make_text_run(config, display=RecordingDisplay(kill)))
        resumed = run_rounds(make_text_run(config), resume=True)
    assert len(vllm.models) == 1 + 2  # the last LoRA of each run
    one, other = (load_file(r.folder / "lora" / "adapter_model.safetensors") for r in (whole, resumed))
    for name, tensor in one.items():
        assert_same(tensor, other[name])


def sample(config: RunConfig) -> list[Sample]:
    policy = make_text_run(config).policy
    return policy.sample([Prompt(text=text) for text in PROMPTS], range(4))


def sample_base(config: RunConfig) -> list[Sample]:
    policy = make_text_run(config).policy
    with policy.reference():
        return policy.sample([Prompt(text=text) for text in PROMPTS], range(4))


@pytest.mark.slow
def test_incompatible_server_is_rejected(tmp_path):
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        nowhere = f"http://127.0.0.1:{free.getsockname()[1]}/v1"
    with pytest.raises(EndpointError, match=r"start the sampling server there .* or change sampling.vllm.base_url"):
        sample(make_served_config(tmp_path, nowhere))
    with serve_replies(FakeVllm(max_lora_rank=1)) as (server, url):
        with pytest.raises(ConfigError, match=r"cannot load the LoRA in .*: HTTP 500: .*greater than max_lora_rank 1"):
            sample(make_served_config(tmp_path, url))
        server.faults = [make_error_response(404, "Not Found")]
        with pytest.raises(ConfigError, match=r"load_lora_adapter .*HTTP 404.*RUNTIME_LORA_UPDATING"):
            sample(make_served_config(tmp_path, url))
    unknown = "or the model 'other'"
    with serve_replies(FakeVllm()) as (_, url), pytest.raises(ConfigError, match=unknown):
        sample_base(make_served_config(tmp_path, url, server={"model": "other"}))


def test_lora_is_loaded_again_after_restart_of_server(tmp_path):
    prompts = [Prompt(text=PROMPTS[0])]
    with serve_replies(FakeVllm()) as (server, url):
        policy = make_text_run(make_served_config(tmp_path, url)).policy
        [before] = policy.sample(prompts, [0])
        loaded = server.reply.loaded
        server.reply = FakeVllm()
        [after] = policy.sample(prompts, [0])
    assert server.reply.loaded == loaded
    assert after.text == before.text


def test_conversation_is_sent_as_tokens_of_its_template(tmp_path):
    model = make_tiny_language_model(template="{% for m in messages %}{{ m.content }} . {% endfor %}red")
    prompt = Prompt.from_messages([{"role": "system", "content": "one"}, {"role": "user", "content": "two"}])
    with serve_replies(FakeVllm()) as (server, url):
        ServedPolicy.from_config(make_served_config(tmp_path, url), model).sample([prompt], [0])
    assert server.requests[-1]["prompt"] == model.tokenizer.encode("one . two . red")


def test_empty_texts_are_invalid(tmp_path):
    vllm = FakeVllm()
    nothing = {"choices": [{"text": "", "finish_reason": "stop"}]}
    with serve_replies(lambda request: nothing if "prompt" in request else vllm(request)) as (_, url):
        assert [s.invalid_reason for s in sample(make_served_config(tmp_path, url))] == ["empty completion"] * 4


def test_another_base_or_server_without_tokens_is_rejected(tmp_path):
    other = make_tiny_language_model()
    other.transformer.lm_head.weight.data *= 1.5
    with (
        serve_replies(FakeVllm(other)) as (_, url),
        pytest.raises(ConfigError, match="different base model.*sampling.vllm.model"),
    ):
        sample_base(make_served_config(tmp_path, url))
    reply = {"choices": [{"text": " good", "finish_reason": "stop"}]}
    with (
        serve_replies(lambda request: reply) as (_, url),
        pytest.raises(EndpointError, match=r"must be vLLM 0\.10\.2"),
    ):
        sample(make_served_config(tmp_path, url))


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"model": {"modality": "image"}}, "sampling.vllm: not available for model.modality: image"),
        ({"algorithm": {"teacher": "some/model"}}, "sampling.vllm samples from the model being trained"),
    ],
)
def test_incompatible_settings_are_rejected(settings, message):
    server = {"model": "m", "base_url": "http://localhost:8000/v1", "adapter_folder": "shared"}
    plain = {"model": {"modality": "text"}, "rewards": [{"name": "length"}], "sampling": {"vllm": server}}
    with pytest.raises(ValueError, match=message):
        RunConfig.model_validate(plain | settings)


def test_server_stops_at_special_token(tmp_path):
    with serve_replies(FakeVllm()) as (server, url):
        config = make_served_config(tmp_path, url)
        config = config.model_copy(update={"sampling": config.sampling.model_copy(update={"stop": [UNKNOWN, "red"]})})
        make_text_run(config).policy.sample([Prompt(text="good")], [0])
    assert server.requests[-1]["stop_token_ids"] == [1, 2]
