"""The judge `endpoint` on mocks of hosted APIs: fields, errors, limits, and models that change behind a URL."""

from __future__ import annotations

import asyncio
import json
import math
from pathlib import Path
from typing import Any

import pytest

from raftdiff.core.errors import ConfigError, EndpointError
from raftdiff.reward_models.judges.endpoint import EndpointJudge
from raftdiff.reward_models.judges.judge import Answer, Question
from support.hosted_models import HOSTED_MODELS, make_error, mock_gemini
from support.server import answer_probe, make_chat_completion, serve_replies

CERTAINLY_B = {"A": -math.inf, "B": 0.0}
LOG_PROBS = {"A": -2.0, "B": -0.2}


def ask(url: str, folder: Path, num_questions: int = 1, **options: Any) -> list[Answer | None]:
    judge = EndpointJudge("m", base_url=url, cache=folder / "cache.sqlite", concurrency=1, **options)
    texts = [f"Which? {index}" for index in range(num_questions)]
    return judge.ask([Question(system_prompt="", content=(text,), answers=("A", "B")) for text in texts])


def answer_b(request: dict[str, Any]) -> Any:
    return make_chat_completion("B", LOG_PROBS)


def make_gemini_limit(quota_id: str) -> tuple[int, dict[str, str], bytes]:
    details = [{"violations": [{"quotaId": quota_id}]}, {"retryDelay": "37.5s"}]
    return 429, {}, json.dumps([{"error": {"code": 429, "details": details}}]).encode()


@pytest.fixture
def waits(monkeypatch) -> list[float]:
    """The seconds that the client has waited before each retry. No time passes."""
    recorded = []
    sleep = asyncio.sleep

    async def record(seconds: float) -> None:
        if seconds:
            recorded.append(seconds)
        await sleep(0)

    monkeypatch.setattr(asyncio, "sleep", record)
    return recorded


@pytest.mark.parametrize("model", HOSTED_MODELS)
def test_hosted_model_needs_one_option_which_the_error_names(model, tmp_path):
    with serve_replies(HOSTED_MODELS[model](lambda request: "B"), answer_probes=False) as (server, url):
        with pytest.raises(ConfigError, match="logprobs: false"):
            ask(url, tmp_path)
        assert ask(url, tmp_path, logprobs=False) == [CERTAINLY_B]
    assert sum("Which?" in str(request) for request in server.requests) == 1


def test_model_that_thinks_only_about_the_question_gets_room(tmp_path):
    reply = mock_gemini(lambda request: "B", thinks=lambda request: "Which?" in str(request))
    with serve_replies(reply, answer_probes=False) as (_, url):
        assert ask(url, tmp_path, logprobs=False) == [CERTAINLY_B]


@pytest.mark.parametrize(
    ("extra", "effort"), [({}, "none"), ({"chat_template_kwargs": {"enable_thinking": True}}, None)]
)
def test_reasoning_effort_is_none_unless_thinking_is_configured(extra, effort, tmp_path):
    with serve_replies(answer_b, answer_probes=False) as (server, url):
        ask(url, tmp_path, extra=extra)
    assert server.requests[-1].get("reasoning_effort") == effort


@pytest.mark.parametrize("status", [403, 200])
def test_flagged_input_loses_one_answer_and_shows_the_reason(status, tmp_path, caplog):
    with serve_replies(answer_b) as (server, url):
        server.faults = [make_error(status, "Your input was flagged", code=403)]
        assert ask(url, tmp_path, 2) == [None, LOG_PROBS]
    assert "Your input was flagged" in caplog.text


@pytest.mark.parametrize("fault", [(408, {}), make_error(200, "Rate limit of the provider", code=429)])
def test_transient_error_is_retried(fault, tmp_path, waits):
    with serve_replies(answer_b) as (server, url):
        server.faults = [fault]
        assert ask(url, tmp_path) == [LOG_PROBS]


def test_retries_outlast_a_limit_per_minute(tmp_path, waits):
    with serve_replies(lambda request: answer_b(request) if sum(waits) > 60 else (429, {}, b"")) as (_, url):
        assert ask(url, tmp_path) == [LOG_PROBS]


def test_delay_in_the_body_is_waited_for(tmp_path, waits):
    with serve_replies(answer_b) as (server, url):
        server.faults = [make_gemini_limit("GenerateRequestsPerMinutePerProjectPerModel")]
        assert ask(url, tmp_path) == [LOG_PROBS]
    assert waits == [37.5]


@pytest.mark.integration
def test_lasting_rate_limit_stops_the_run(tmp_path):
    with (
        serve_replies(lambda request: (429, {"retry-after": "60"}, b""), answer_probes=False) as (_, url),
        pytest.raises(EndpointError, match="rate limit"),
    ):
        ask(url, tmp_path, deadline_s=5)


@pytest.mark.parametrize(
    "response",
    [
        make_error(429, "You exceeded your current quota", code="insufficient_quota"),
        make_error(429, "Your balance is empty", code="credit_balance_exhausted"),
        make_error(429, "Limit reached", code="project_spend_limit_exceeded"),
        make_error(429, "Limit reached", code=None, type="organization_usage_limit_exceeded"),
        make_error(429, "Limit reached", code="organization_spend_limit_exceeded"),
        make_error(429, "Limit reached", code="enforced_spend_limit_reached"),
        make_error(429, "No quota", code=None, type="insufficient_quota"),
        make_error(402, "Insufficient credits", code=402),
        make_gemini_limit("GenerateRequestsPerDayPerProjectPerModel"),
    ],
)
def test_exhausted_quota_stops_at_once(response, tmp_path):
    with serve_replies(lambda request: response) as (server, url), pytest.raises(EndpointError, match="no quota"):
        ask(url, tmp_path, 16)
    assert len(server.requests) <= 2  # the next one may have been on its way


def test_rate_limit_is_waited_for(tmp_path):
    replies = iter([make_error(429, "Slow down", code="rate_limit_exceeded", type="tokens"), answer_b({})])
    with serve_replies(lambda request: next(replies)) as (_, url):
        assert ask(url, tmp_path, backoff_s=0.01) == [LOG_PROBS]


def test_overloaded_service_works_when_it_is_asked_later(tmp_path):
    with serve_replies(lambda request: make_error(503, "The engine is overloaded")) as (server, url):
        with pytest.raises(EndpointError, match=r"stays unavailable .*: resume later$"):
            ask(url, tmp_path, retries=1, backoff_s=0.01)
        server.reply = answer_b
        assert ask(url, tmp_path) == [LOG_PROBS]


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        *((text, "Yes") for text in ("Yes.", "**Yes**", "YES!", '"yes"', "Yes, it is red.", "Yes\nIt is red.")),
        *((text, "No") for text in ("No.", "No - it is blue", "**Answer:** No", "The answer is no.")),
        *((text, None) for text in ("No doubt.", "Yes, or no.", "Yes/No", "Yes?", "Maybe.")),
    ],
)
def test_answer_without_log_probabilities_may_have_punctuation(text, expected, tmp_path):
    with serve_replies(lambda request: make_chat_completion(text)) as (_, url):
        judge = EndpointJudge("m", base_url=url, cache=tmp_path / "cache.sqlite", logprobs=False)
        [answer] = judge.ask([Question(system_prompt="", content=("Red?",), answers=("Yes", "No"))])
    assert (answer and max(answer, key=answer.__getitem__)) == expected


@pytest.mark.parametrize("value", [-9999.0, -math.inf])
def test_very_unlikely_answer_gives_a_margin_in_scale(value, tmp_path):
    with serve_replies(lambda request: make_chat_completion("B", {"B": -0.1, "The": -3.0, "A": value})) as (_, url):
        assert ask(url, tmp_path) == [{"A": -17.0, "B": -0.1}]


@pytest.mark.parametrize(
    ("name", "lyon", "is_same"), [("first", -6.05, True), ("first", -5.0, False), ("second", -6.0, False)]
)
def test_cache_answers_only_for_the_model_that_filled_it(name, lyon, is_same, tmp_path):
    def serve_model(name: str, lyon: float, log_probs: dict[str, float]) -> Any:
        def reply(request: dict[str, Any]) -> Any:
            if "Which?" in str(request):
                return make_chat_completion("B", log_probs)
            if isinstance(rejection := answer_probe(request), tuple):
                return rejection
            return make_chat_completion("Paris", {"Paris": -0.01, "Lyon": lyon}) | {"model": name}

        return reply

    other_log_probs = {"A": -1.0, "B": -0.5}
    with serve_replies(serve_model("first", -6.0, LOG_PROBS), answer_probes=False) as (server, url):
        ask(url, tmp_path)
        server.reply = serve_model(name, lyon, other_log_probs)
        assert ask(url, tmp_path) == [LOG_PROBS if is_same else other_log_probs]
        server.reply = serve_model("first", -6.0, other_log_probs)
        assert ask(url, tmp_path) == [LOG_PROBS]  # the answers of the first model were kept
