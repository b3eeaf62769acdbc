"""The judge `endpoint` on servers that differ in what they list, restrict and ignore, and with models that think."""

from __future__ import annotations

import math
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest
import torch

from raftdiff.assembly.rewards import build_reward
from raftdiff.config.schema import RewardConfig
from raftdiff.core.errors import ConfigError, EndpointError
from raftdiff.core.types import Prompt, Sample
from raftdiff.loop.rounds import run_rounds
from raftdiff.reward_models.judges.judge import Answer, Question, build_judge
from support.server import Reply, make_chat_completion, serve_replies
from support.tiny_runs import make_pipeline_run, make_tiny_config

IMAGE = Sample(id="0", prompt=Prompt(text="a fox"), seed=0, image=torch.zeros(3, 8, 8, dtype=torch.uint8))
REJECTION = (400, {}, b'{"error": "unsupported field"}')
# A model that rather begins a sentence than gives a grade. Only the grade 1 is among its top 20 tokens.
PROBS = {**{f"word{index}": 0.045 for index in range(19)}, "1": 0.04, "2": 0.03, "3": 0.02, "7": 0.01}


def get_options(url: str, folder: Path) -> dict[str, Any]:
    return {"model": "m", "base_url": url, "cache": str(folder / "cache.sqlite"), "retries": 0}


def ask(reply: Reply, folder: Path, answers: Sequence[str], **options: Any) -> Answer | None:
    with serve_replies(reply, answer_probes=False) as (_, url):
        judge = build_judge("endpoint", get_options(url, folder) | options)
        [answer] = judge.ask([Question(system_prompt="", content=("Which?",), answers=tuple(answers))])
    return answer


def list_top_tokens(probs: dict[str, float], *, limit: int = 20, restricts: bool = False) -> Reply:
    """Return a server for a model with these probabilities, which are in descending order."""

    def reply(request: dict[str, Any]) -> Any:
        count = request.get("top_logprobs", 1)
        if count > limit:
            return REJECTION
        allowed = probs
        if restricts and "structured_outputs" in request:
            choices = request["structured_outputs"]["choice"]
            total = sum(probs[token] for token in choices)
            allowed = {token: prob / total for token, prob in probs.items() if token in choices}
        top = list(allowed)[:count]
        return make_chat_completion(top[0], {token: math.log(allowed[token]) for token in top})

    return reply


def approx_log_probs(probs: dict[str, float]) -> Any:
    return pytest.approx({token: math.log(prob) for token, prob in probs.items()})


@pytest.mark.parametrize("features", [{"limit": 1000}, {"restricts": True}], ids=["llama.cpp", "vllm"])
def test_answers_outside_top_20_get_their_probabilities(features, tmp_path):
    assert ask(list_top_tokens(PROBS, **features), tmp_path, "123") == approx_log_probs(
        {"1": 0.04, "2": 0.03, "3": 0.02}
    )


def test_configured_number_of_top_tokens_is_never_sent_without_logprobs(tmp_path):
    server = list_top_tokens(PROBS, limit=30)

    def reply(request: dict[str, Any]) -> Any:
        return server(request) if request.get("logprobs") else REJECTION

    assert ask(reply, tmp_path, "12", extra={"top_logprobs": 30}) == approx_log_probs({"1": 0.04, "2": 0.03})


def test_restricted_reply_gives_odds_of_two_unlisted_answers(tmp_path):
    answer = ask(list_top_tokens(PROBS, restricts=True), tmp_path, "23")
    assert answer["2"] - answer["3"] == pytest.approx(math.log(1.5))


def test_answer_is_missing_if_unlisted_ones_could_change_it(tmp_path, caplog):
    assert ask(list_top_tokens({"1": 0.1, "The": 0.09}), tmp_path, "123") is None
    assert "lists too few tokens" in caplog.text


def test_unlikely_unlisted_answer_gets_its_upper_bound(tmp_path):
    assert ask(list_top_tokens({"A": 0.9, "The": 0.01}), tmp_path, "AB") == approx_log_probs({"A": 0.9, "B": 0.01})


def test_spellings_of_answer_are_added_up(tmp_path):
    probs = {"A": 0.4, " A": 0.3, " B": 0.2, "a": 0.1}
    assert ask(list_top_tokens(probs), tmp_path, "AB") == approx_log_probs({"A": 0.7, "B": 0.2})


def make_thinking_server(style: str, *, can_be_disabled: bool = False) -> Reply:
    """Return a server whose model considers B with certainty, and then answers B with probability 0.7."""

    def reply(request: dict[str, Any]) -> Any:
        answer = make_chat_completion("B", {"B": math.log(0.7), "A": math.log(0.2)})
        if can_be_disabled and request.get("chat_template_kwargs") == {"enable_thinking": False}:
            return answer
        thinking = ["B", "?", "</think>", "\n\n"]
        if style != "opened by the template":
            thinking = ["<", "think>", *thinking]
        entries = [{"token": token, "top_logprobs": [{"token": token, "logprob": 0.0}]} for token in thinking]
        entries += answer["choices"][0]["logprobs"]["content"]
        entries = entries[: request["max_tokens"]]
        is_finished = len(entries) > len(thinking)
        message = {"content": "".join(entry["token"] for entry in entries)}
        if style in ("reasoning", "reasoning_content"):
            message = {style: "B?", "content": "\n\nB" if is_finished else None}
        finish_reason = "stop" if is_finished else "length"
        return {"choices": [{"message": message, "finish_reason": finish_reason, "logprobs": {"content": entries}}]}

    return reply


@pytest.mark.parametrize("style", ["reasoning_content", "reasoning", "inline", "opened by the template"])
def test_answer_is_read_after_thinking(style, tmp_path):
    assert ask(make_thinking_server(style), tmp_path, "AB") == approx_log_probs({"A": 0.2, "B": 0.7})


def test_answer_without_log_probs_is_read_after_thinking(tmp_path):
    assert ask(make_thinking_server("inline"), tmp_path, "AB", logprobs=False) == {"A": -math.inf, "B": 0.0}


def test_thinking_is_disabled_where_possible(tmp_path):
    assert ask(make_thinking_server("inline", can_be_disabled=True), tmp_path, "AB", max_tokens=1) == approx_log_probs(
        {"A": 0.2, "B": 0.7}
    )


@pytest.mark.parametrize("style", ["reasoning_content", "inline", "opened by the template"])
def test_truncated_thinking_is_missing_answer(style, tmp_path, caplog):
    assert ask(make_thinking_server(style), tmp_path, "AB", max_tokens=2) is None
    assert "raise the option max_tokens" in caplog.text


@pytest.mark.parametrize(
    ("name", "options"),
    [
        ("vqa-score", {"judge": "endpoint"}),
        ("judge", {"principle": "image/overall", "judge": "yes-no", "by": "endpoint"}),
    ],
)
def test_server_without_log_probs_is_rejected_before_run(name, options, tmp_path):
    with serve_replies(lambda request: make_chat_completion("No"), answer_probes=False) as (_, url):
        reward = {"name": name, "options": get_options(url, tmp_path) | options}
        config = make_tiny_config(tmp_path, evaluation={"held_out_rewards": [reward]})
        with pytest.raises(ConfigError, match="logprobs: false"):
            run_rounds(make_pipeline_run(config))
    assert not (config.folder / "config.yaml").exists()


def test_single_reply_without_log_probs_is_missing(tmp_path):
    with serve_replies(lambda request: make_chat_completion("No")) as (_, url):
        reward = build_reward(RewardConfig(name="vqa-score", options=get_options(url, tmp_path))).reward
        assert reward.score([IMAGE]).isnan().all()


@pytest.mark.parametrize(("response", "error"), [(REJECTION, ConfigError), ({"choices": []}, EndpointError)])
def test_failed_probe_is_error(response, error, tmp_path):
    with pytest.raises(error, match="a test request .*base_url"):
        ask(lambda request: response, tmp_path, "AB")


@pytest.mark.parametrize(
    ("assessment", "expected"), [("Sharp. Final Score: 3.5", 3.5), ("<think>Final Score: 1? Or", math.nan)]
)
def test_written_score_from_server(assessment, expected, tmp_path):
    question = tmp_path / "question.txt"
    question.write_text("Rate this image of {prompt}.")
    with serve_replies(lambda request: make_chat_completion(assessment), answer_probes=False) as (server, url):
        options = get_options(url, tmp_path) | {"question": str(question), "max_new_tokens": 99}
        reward = build_reward(RewardConfig(name="written-score", options=options)).reward
        reward.probe_server()  # needs no log-probabilities
        assert reward.score([IMAGE]).item() == pytest.approx(expected, nan_ok=True)
    assert reward.is_remote
    assert server.requests[-1]["max_tokens"] == 99
    assert [part["type"] for part in server.requests[-1]["messages"][0]["content"]] == ["image_url", "text"]
