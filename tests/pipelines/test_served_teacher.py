"""Teachers behind an OpenAI-compatible server, over real HTTP: what is asked, what is taken, and runs on it."""

from __future__ import annotations

import os
import re
import signal
import socket
import threading
from collections.abc import Sequence
from itertools import cycle
from pathlib import Path
from typing import Any

import pytest

from raftdiff.assembly.build import build, load_model
from raftdiff.config.schema import ModelConfig, RunConfig
from raftdiff.core.errors import ConfigError, EndpointError
from raftdiff.core.reward import Reward
from raftdiff.core.types import Prompt
from raftdiff.loop.rounds import run_rounds
from raftdiff.pipelines.language.model import LanguageModel
from raftdiff.pipelines.language.policy import LanguagePolicy
from raftdiff.pipelines.language.served import SEED_RANGE, ServedModel
from raftdiff.runtime.processes.interrupts import Interrupted
from raftdiff.storage.samples import SampleStore
from support.hosted_models import HOSTED_MODELS
from support.server import answer_probe, permit_key, serve_replies
from support.timeouts import HANG_TIMEOUT_S
from support.tiny_runs import RecordingDisplay
from support.tiny_text import WORDS, make_text_config, make_text_run, make_tiny_language_model

UNSEEN = (0, 2)  # tokens that no text shows: padding, unknown
GOOD = 3 + WORDS.index("good")
TEMPLATE = "{% for m in messages %}<pad> {{ m.role }} {{ m.content }} </s> {% endfor %}<pad> assistant"
PROMPTS = [Prompt(text=text) for text in ("a b c", "one red", "two blue a b")]


def make_reply(text: Any, reason: Any = "stop") -> dict[str, Any]:
    return {
        "choices": [{"message": {"content": text}, "finish_reason": reason}],
        "usage": {"prompt_tokens": 9, "completion_tokens": 9},
    }


def get_prompt(request: dict[str, Any]) -> str:
    return request["messages"][-1]["content"]


def reply_good(request: dict[str, Any]) -> dict[str, Any]:
    return make_reply(" good red")


def make_served_config(output: Path, url: str, *, server: dict[str, Any] | None = None, **settings: Any) -> RunConfig:
    asked = {"model": "m", "backoff_s": 0.001} | (server or {})
    algorithm = {"name": "raft", "teacher": url, "server": asked}
    return make_text_config(output, **{"algorithm": algorithm} | settings)


def make_teacher(config: RunConfig, model: LanguageModel | None = None) -> ServedModel:
    return ServedModel(config, LanguagePolicy.from_config(config, model or make_tiny_language_model()))


def test_request_has_sampling_settings_and_reply_is_retokenized(tmp_path):
    sampling = {"temperature": 0.7, "top_p": 0.9, "max_new_tokens": 5, "stop": ["."]}
    with serve_replies(
        lambda request: make_reply(" good red", "length" if "one" in get_prompt(request) else "stop")
    ) as (
        server,
        url,
    ):
        config = make_served_config(tmp_path, url, server={"extra": {"logprobs": False}}, sampling=sampling)
        asked = make_teacher(config)
        samples = asked.sample(PROMPTS[:2], [3, SEED_RANGE + 4], guidance_scale=1.0, noise_level=None)
    assert sorted(server.requests, key=get_prompt) == [
        {
            "model": "m",
            "messages": [{"role": "user", "content": "a b c"}],
            "seed": 3,
            "max_tokens": 5,
            **get_sampling_settings(sampling),
            "logprobs": False,
        },
        {
            "model": "m",
            "messages": [{"role": "user", "content": "one red"}],
            "seed": 4,
            "max_tokens": 5,
            **get_sampling_settings(sampling),
            "logprobs": False,
        },
    ]
    red, end = 3 + WORDS.index("red"), 1
    ended, truncated = (s.completion for s in samples)
    assert ended is not None and ended.tokens_T.tolist() == [GOOD, red, end] and ended.finished
    assert truncated is not None and truncated.tokens_T.tolist() == [GOOD, red] and not truncated.finished
    assert ended.log_prob_T.isnan().all() and [s.text for s in samples] == [" good red"] * 2
    assert [(s.prompt, s.seed, s.invalid_reason) for s in samples] == [
        (PROMPTS[0], 3, None),
        (PROMPTS[1], SEED_RANGE + 4, None),
    ]
    assert asked.passes == (3 + 3) + (2 + 2)  # tokens of prompts and completions


def get_sampling_settings(settings: dict[str, Any]) -> dict[str, Any]:
    return {name: settings[name] for name in ("temperature", "top_p", "stop")}


@pytest.mark.parametrize(
    ("model", "expected"),
    [
        ("openai-reasoning", {"max_completion_tokens": 300, "seed": 3}),
        ("gemini", {"max_tokens": 300, "temperature": 0.7, "top_p": 0.9}),
        ("claude", {"max_tokens": 300, "temperature": 0.7, "seed": 3}),
    ],
)
def test_hosted_teacher_gets_the_fields_that_it_accepts(tmp_path, caplog, model, expected):
    texts = cycle([" good", " red"])
    with serve_replies(HOSTED_MODELS[model](lambda request: next(texts)), answer_probes=False) as (server, url):
        config = make_served_config(tmp_path, url, sampling={"temperature": 0.7, "top_p": 0.9})
        config = config.model_copy(update={"sampling": config.sampling.model_copy(update={"max_new_tokens": 300})})
        student = LanguagePolicy.from_config(make_served_config(tmp_path, url), make_tiny_language_model())
        [sample] = ServedModel(config, student).sample(PROMPTS[:1], [3])
    assert sample.invalid_reason is None
    assert server.requests[-1] == {"model": "m", "messages": PROMPTS[0].to_messages(), **expected}
    assert ("rejects top_p" in caplog.text) == ("top_p" not in expected)


def test_null_in_extra_leaves_a_field_out(tmp_path):
    extra = {"seed": None, "max_completion_tokens": 900}
    with serve_replies(HOSTED_MODELS["openai-reasoning"](lambda request: "good"), answer_probes=False) as (server, url):
        config = make_served_config(tmp_path, url, server={"extra": extra}, sampling={"samples_per_prompt": 1})
        make_teacher(config).sample(PROMPTS[:1], [3])
    assert all("seed" not in request and request["max_completion_tokens"] == 900 for request in server.requests)


def test_conversation_is_sent_without_template_of_student(tmp_path):
    messages = [{"role": "system", "content": "one"}, {"role": "user", "content": "two"}]
    student = make_tiny_language_model(template=TEMPLATE)
    with serve_replies(reply_good) as (server, url):
        [sample] = make_teacher(make_served_config(tmp_path, url), student).sample(
            [Prompt.from_messages(messages)], [0]
        )
    assert server.requests[0]["messages"] == messages
    assert sample.invalid_reason is None


def test_text_is_continued_without_chat_template(tmp_path):
    student = make_tiny_language_model()
    student.tokenizer.bos_token = "</s>"
    with serve_replies(lambda request: {"choices": [{"text": " good", "finish_reason": "stop"}]}) as (server, url):
        config = make_served_config(tmp_path, url, model={"chat_template": False})
        [sample] = make_teacher(config, student).sample([Prompt(text="</s> a b")], [0])
    assert server.requests[0]["prompt"] == "</s> a b"
    assert sample.text == " good"


def test_templated_prompt_is_rejected(tmp_path):
    prompts = {"source": ["<pad> user a </s> <pad> assistant"]}
    config = make_served_config(tmp_path, "http://127.0.0.1:9/v1", prompts=prompts)
    with pytest.raises(ConfigError, match="already in a chat template.*algorithm.teacher"):
        build(config, pipeline=make_tiny_language_model(template=TEMPLATE), rewards=LIVE)


def test_server_defaults_are_overridden_unless_configured(tmp_path):
    with serve_replies(lambda request: answer_probe({"seed": request.get("seed")}), answer_probes=False) as (
        server,
        url,
    ):
        sampler = make_teacher(make_served_config(tmp_path, url, server={"extra": {"min_p": 0.1}}))
        sampler.sample(PROMPTS[:1], [0])
        server.requests.clear()
        sampler.sample(PROMPTS[:1], [0])
    [request] = server.requests  # no second probe
    assert request["top_k"] == -1
    assert request["min_p"] == 0.1
    assert request["chat_template_kwargs"] == {"enable_thinking": False}
    assert request["reasoning_effort"] == "none"


@pytest.mark.integration
def test_server_that_ignores_temperature_is_rejected_before_run(tmp_path):
    with serve_replies(lambda request: answer_probe({}), answer_probes=False) as (_, url):
        config = make_served_config(tmp_path, url)
        with pytest.raises(ConfigError, match="algorithm.teacher ignores the temperature"):
            run_rounds(make_text_run(config))
    assert not (config.folder / "config.yaml").exists()


@pytest.mark.parametrize(
    "message", [{"content": "<think>bad</think>\n\ngood"}, {"reasoning_content": "bad", "content": "\n\ngood"}]
)
def test_thinking_is_not_trained_on(tmp_path, message, caplog):
    with serve_replies(lambda request: {"choices": [{"message": message, "finish_reason": "stop"}]}) as (_, url):
        [sample] = make_teacher(make_served_config(tmp_path, url)).sample(PROMPTS[:1], [0])
    assert sample.text == "good"
    assert sample.completion.tokens_T.tolist() == [GOOD, 1]
    assert "only the answers are used" in caplog.text


def test_hidden_thinking_that_leaves_no_answer_is_reported(tmp_path, caplog):
    with serve_replies(lambda request: make_reply(None, "length")) as (_, url):
        make_teacher(make_served_config(tmp_path, url)).sample(PROMPTS[:2], [0, 1])
    assert caplog.text.count("max_tokens in algorithm.server.extra") == 1


@pytest.mark.integration
@pytest.mark.parametrize(
    "fault",
    [
        (429, {"retry-after": "0"}),
        (500, {}),
        "truncated",
        "slow",
        b"<html>",
        b'{"choices": [{"message": null, "finish_reason": "stop"}]}',
        b'{"choices": [{"message": {"content": "\\ud800"}, "finish_reason": "stop"}]}',
        b"",
    ],
    ids=str,
)
def test_transient_fault_is_retried(tmp_path, fault):
    with serve_replies(reply_good) as (server, url):
        server.faults = [fault, fault]
        timeout_s = 3 if fault == "slow" else HANG_TIMEOUT_S
        config = make_served_config(tmp_path, url, server={"timeout_s": timeout_s, "concurrency": 1})
        (sample,) = make_teacher(config).sample(PROMPTS[:1], [0])
        assert sample.invalid_reason is None and sample.text == " good red" and len(server.requests) == 3


@pytest.mark.parametrize(
    ("reply", "invalid_reason"),
    [
        (make_reply(""), "empty completion"),
        (make_reply(" \n"), "empty completion"),
        (make_reply(" good", "content_filter"), "the server ended the completion: content_filter"),
        (make_reply("<think>bad", "length"), "raise sampling.max_new_tokens"),
        (make_reply(None, "length"), "raise sampling.max_new_tokens"),
        (make_reply(" good" * 60), "context of 48"),
    ],
)
def test_unusable_reply_is_invalid_sample(tmp_path, reply, invalid_reason):
    with serve_replies(lambda request: reply) as (_, url):
        (sample,) = make_teacher(make_served_config(tmp_path, url)).sample(PROMPTS[:1], [0])
    assert (
        sample.invalid_reason is not None
        and invalid_reason in sample.invalid_reason
        and "\n" not in sample.invalid_reason
    )


def test_server_message_is_redacted_and_sanitized(tmp_path, monkeypatch):
    monkeypatch.setenv("MY_KEY", "sk-secret")
    with (
        serve_replies(lambda request: make_reply(" good sk-secret", "\x1b[2J" + "x" * 500)) as (_, url),
        permit_key("MY_KEY", url),
    ):
        (sample,) = make_teacher(make_served_config(tmp_path, url, server={"api_key_env": "MY_KEY"})).sample(
            PROMPTS[:1], [0]
        )
    assert sample.text == " good [hidden]"
    assert sample.invalid_reason is not None and sample.invalid_reason.startswith(
        "the server ended the completion: \\x1b[2Jxxx"
    )
    assert len(sample.invalid_reason) < 100


@pytest.mark.parametrize("reason", [["stop"], {}, 7, True, "\ud800"], ids=str)
def test_nonstring_finish_reason_gives_invalid_sample(tmp_path, reason):
    with serve_replies(lambda request: make_reply(" good", reason)) as (_, url):
        config = make_served_config(tmp_path, url, server={"retries": 0}, max_failed=1.0)
        (sample,) = make_teacher(config).sample(PROMPTS[:1], [0])
    assert sample.invalid_reason == "no completion: the reply is not a completion"


@pytest.mark.integration
def test_missing_reply_is_invalid_sample_and_many_are_outage(tmp_path, caplog):
    with serve_replies(lambda request: reply_good(request) if "two" in get_prompt(request) else {"choices": []}) as (
        _,
        url,
    ):
        config = make_served_config(tmp_path, url, server={"retries": 1})
        samples = make_teacher(config).sample([PROMPTS[0], *[PROMPTS[2]] * 3], range(4))
        assert [s.invalid_reason for s in samples] == ["no completion: the reply is not a completion", None, None, None]
        assert "teacher: 1 of 4 answers are missing: the reply is not a completion" in caplog.text
        with pytest.raises(EndpointError, match=r"2 of 4 requests to .*/completions .*max_failed"):
            make_teacher(config).sample([*PROMPTS[:2], PROMPTS[2], PROMPTS[2]], range(4))


@pytest.mark.integration
def test_slow_server_hits_deadline(tmp_path):
    with serve_replies(reply_good) as (server, url):
        server.faults = ["slow"] * 9
        sampler = make_teacher(make_served_config(tmp_path, url, max_failed=1.0))
        sampler.probe_server()  # before the deadline is set, which a busy machine could miss
        endpoint = sampler._client._endpoint
        endpoint._server = endpoint._server.model_copy(update={"deadline_s": 0.3})
        (sample,) = sampler.sample(PROMPTS[:1], [0])
    assert sample.invalid_reason == "no completion: no answer within 0.3 s"


@pytest.mark.integration
def test_unreachable_or_rejecting_server_is_reported(tmp_path, monkeypatch):
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        nowhere = f"http://127.0.0.1:{free.getsockname()[1]}/v1"
    with pytest.raises(EndpointError, match="start the teacher there .* change algorithm.teacher"):
        make_teacher(make_served_config(tmp_path, nowhere)).sample(PROMPTS, range(3))
    with serve_replies(reply_good) as (server, url):
        server.faults = [(404, {})] * 9
        with pytest.raises(ConfigError, match="the teacher at .* the model 'm'"):
            make_teacher(make_served_config(tmp_path, url)).sample(PROMPTS, range(3))
    monkeypatch.setenv("MY_KEY", "sk-secret")
    # Another server, because requests to the first may still be on their way.
    with serve_replies(reply_good) as (server, url), permit_key("MY_KEY", url):
        server.faults = [(401, {})]
        with pytest.raises(ConfigError, match="the teacher at .* key .*: set MY_KEY"):
            make_teacher(make_served_config(tmp_path, url, server={"api_key_env": "MY_KEY"})).sample(PROMPTS[:1], [0])
    assert server.headers[-1]["authorization"] == "Bearer sk-secret"
    monkeypatch.setenv("RAFTDIFF_KEY_HOSTS", "MY_KEY=example.com")
    with pytest.raises(ConfigError, match="the key in MY_KEY would be sent unencrypted to http://example.com/v1"):
        make_teacher(make_served_config(tmp_path, "http://example.com/v1", server={"api_key_env": "MY_KEY"}))


# -- runs -------------------------------------------------------------------------------------------------------------


def make_better_model() -> LanguageModel:
    """A model that likes to generate `good`."""
    model = make_tiny_language_model()
    model.transformer.lm_head.weight.data[GOOD] *= 3
    return model


class ModelServer:
    """A language model that answers requests, as a server has it."""

    def __init__(self, model: LanguageModel, **sampling: Any) -> None:
        self.policy = LanguagePolicy(model, **sampling)
        self._lock = threading.Lock()

    def __call__(self, request: dict[str, Any]) -> dict[str, Any]:
        with self._lock:
            (sample,) = self.policy.sample([Prompt(text=get_prompt(request))], [request["seed"]])
        assert sample.completion is not None
        return make_reply(sample.text, "stop" if sample.completion.finished else "length")


@pytest.mark.slow
def test_student_learns_from_served_teacher(tmp_path):
    settings = {"training": {"steps": 8, "learning_rate": 0.05}, "evaluation": {"seeds_per_prompt": 8}}
    with serve_replies(ModelServer(make_better_model(), max_new_tokens=6)) as (server, url):
        config = make_served_config(tmp_path, url, **settings, rounds=3)
        result = run_rounds(make_text_run(config))
        assert len(server.requests) == 3 * 16
    assert result.aligned[0].gains["goodness"].mean > 0.1
    assert (tmp_path / "run" / "lora" / "adapter_model.safetensors").is_file()
    stored = SampleStore(result.folder).read_samples(1)
    local = LanguagePolicy(make_better_model(), max_new_tokens=6)
    again = local.sample([s.prompt for s in stored], [s.seed % SEED_RANGE for s in stored])
    assert [s.text for s in stored] == [s.text for s in again]
    for one, other in zip(stored, again, strict=True):
        if one.invalid_reason is None and one.completion is not None and other.completion is not None:
            shown = [token for token in other.completion.tokens_T.tolist() if token not in UNSEEN]
            assert one.completion.tokens_T.tolist() == shown
            assert one.completion.log_prob_T.isnan().all()
    invalid = [s for s in stored if s.invalid_reason]
    assert {s.invalid_reason for s in invalid} <= {"empty completion"} and result.reports[1].skipped == len(invalid)
    assert {cost.stage: cost.passes for cost in result.reports[1].costs}["sample"] > 0


@pytest.mark.slow
def test_resume_requests_only_missing_samples(tmp_path):
    asked: list[int] = []

    def other_each_time(request: dict[str, Any]) -> dict[str, Any]:
        asked.append(request["seed"])
        return make_reply(f" {WORDS[len(asked) % 10]}")

    def stop(round: int, stage: str) -> None:
        if (round, stage) == (1, "score"):
            os.kill(os.getpid(), signal.SIGTERM)

    with serve_replies(other_each_time) as (_, url):
        config = make_served_config(tmp_path, url, rounds=1)
        with pytest.raises(Interrupted):
            run_rounds(make_text_run(config, display=RecordingDisplay(stop)))
        before = [s.text for s in SampleStore(config.folder).read_samples(1)]
        resumed = run_rounds(make_text_run(config), resume=True)
    assert len(before) == len(asked) == 16
    assert [s.text for s in SampleStore(resumed.folder).read_samples(1)] == before


@pytest.mark.slow
def test_toy_model_learns_from_served_teacher(tmp_path):
    """The base of the student teaches it: what is best of K is kept."""
    teaching = ModelServer(load_model(ModelConfig(modality="text")), max_new_tokens=32)
    with serve_replies(teaching) as (server, url):
        config = make_served_config(
            tmp_path,
            url,
            rounds=1,
            model={"path": "shapes"},
            prompts={"source": "shapes-text:translation/8/1"},
            rewards=[{"name": "shapes-translation"}],
            sampling={"max_new_tokens": 32},
            training={"learning_rate": 1e-3, "steps": 2},
            evaluation={"prompts": "shapes-text:translation/4/2", "seeds_per_prompt": 1},
        )
        result = run_rounds(build(config))
    report = result.reports[1]
    assert (report.requested, report.scored, report.selected, len(server.requests)) == (32, 32, 8, 32)
    assert report.rewards["shapes-translation"] > 0.5
    assert all(get_prompt(request).startswith("French: ") for request in server.requests)


def test_algorithms_needing_log_probs_are_rejected(tmp_path):
    for name in ("policy-gradient", "ppo"):
        algorithm = {"name": name, "teacher": "http://localhost:9/v1", "server": {"model": "m"}}
        with pytest.raises(ConfigError, match=f"{name} trains only on own samples: remove algorithm.teacher"):
            make_text_run(make_text_config(tmp_path, algorithm=algorithm))


class UnusedReward(Reward):
    """A reward that is there, and is never asked."""

    name, modality = "goodness", "text"

    def score(self, samples: Sequence[Any]) -> Any:
        raise AssertionError


LIVE = {"goodness": UnusedReward()}


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"model": {"modality": "image"}}, "algorithm.teacher: a server can only teach a text model"),
        ({"algorithm": {"server": None}}, "algorithm.server: set it, with the name of the model"),
        ({"algorithm": {"teacher": "some/model"}}, "algorithm.server: set it, with the name of the model"),
        ({"algorithm": {"server": {"modell": "m"}}}, "modell"),
    ],
)
def test_invalid_server_settings_are_rejected(settings, message):
    algorithm = {"teacher": "https://example.com/v1", "server": {"model": "m"}} | settings.get("algorithm", {})
    plain = {"model": {"modality": "text"}, "rewards": [{"name": "length"}]} | settings | {"algorithm": algorithm}
    with pytest.raises(ValueError, match=re.escape(message)):
        RunConfig.model_validate(plain)
