"""Mocks of hosted models, built from their docs and from their users' reports. Each wraps a function for the text."""

from __future__ import annotations

import json
from collections.abc import Callable
from typing import Any

from .server import OPENAI_FIELDS, Reply, make_chat_completion

Write = Callable[[dict[str, Any]], str]
NUM_THINKING_TOKENS = 100


def make_error(status: int, message: str, **fields: Any) -> tuple[int, dict[str, str], bytes]:
    return status, {}, json.dumps({"error": {"message": message, **fields}}).encode()


def mock_openai_reasoning_model(write: Write) -> Reply:
    def reply(request: dict[str, Any]) -> Any:
        if request.get("logprobs"):
            return make_error(403, "You are not allowed to request logprobs from this model")
        if request.keys() - {"model", "messages", "max_completion_tokens", "seed", "temperature"}:
            return make_error(400, "Unsupported parameter")
        if request.get("temperature", 1) != 1:
            return make_error(400, "Only the default temperature is supported")
        if request["max_completion_tokens"] <= NUM_THINKING_TOKENS:
            return make_error(400, "Could not finish the message because the output limit was reached")
        return make_chat_completion(write(request))

    return reply


def mock_gemini(write: Write, *, thinks: Callable[[dict[str, Any]], bool] = lambda request: True) -> Reply:
    def reply(request: dict[str, Any]) -> Any:
        if request.keys() - (OPENAI_FIELDS - {"seed", "logprobs", "top_logprobs"}):
            return make_error(400, "Invalid JSON payload received. Unknown name")
        if thinks(request) and request["max_tokens"] <= NUM_THINKING_TOKENS:
            return {"choices": [{"message": {"role": "assistant"}, "finish_reason": "length"}]}
        return make_chat_completion(write(request))

    return reply


def mock_claude(write: Write) -> Reply:
    def reply(request: dict[str, Any]) -> Any:
        if request.keys() - OPENAI_FIELDS or request.keys() >= {"temperature", "top_p"}:
            return make_error(400, "`temperature` and `top_p` cannot both be specified")
        return make_chat_completion(write(request))

    return reply


HOSTED_MODELS = {"openai-reasoning": mock_openai_reasoning_model, "gemini": mock_gemini, "claude": mock_claude}
