"""A judge behind an OpenAI-compatible endpoint: a hosted model, or your own with vLLM, SGLang or llama.cpp."""

from __future__ import annotations

import base64
import hashlib
import json
import logging
import math
import os
from collections import Counter
from collections.abc import Sequence
from pathlib import Path

from PIL import Image

from raftdiff.config.loading import validate_settings
from raftdiff.config.schema import ServerConfig
from raftdiff.core.errors import ConfigError, StorageError
from raftdiff.core.types import Json
from raftdiff.data.images import to_png, to_tensor
from raftdiff.runtime.endpoint import Endpoint, RequestError
from raftdiff.storage.database import Database
from raftdiff.storage.files import get_cache_path

from .judge import MISSING_LOG_PROB, Answer, ModelJudge, Question, Usage

logger = logging.getLogger(__name__)

UNKNOWN_LOG_PROB = -9999.0  # some servers report this for a token whose log-probability they do not have


class EndpointOptions(ServerConfig):
    """The options of the judge `endpoint`."""

    base_url: str | None = None
    """The URL, including `/v1`. If None, the environment variable OPENAI_BASE_URL."""
    logprobs: bool = True
    """Whether to request log-probabilities. Without them an answer counts as certain."""
    max_tokens: int | None = 1
    """The `max_tokens` of each request. If None, it is left out."""
    price: tuple[float, float] = (0.0, 0.0)
    """The price per million prompt tokens and per million completion tokens, for cost tracking."""
    cache: Path | None = None
    """A file that stores answers by the hash of their request. If None, one in the user's cache folder."""


class EndpointJudge(ModelJudge):
    """A language or vision-language model behind an OpenAI-compatible endpoint."""

    is_remote = True

    def __init__(self, model: str, **options: Json) -> None:
        """Set up the client and open the answer cache.

        Args:
            model: the name of the model on the server.
            **options: the fields of `EndpointOptions`.

        Raises:
            ConfigError: an option is invalid, there is no URL, or an API key would be sent unencrypted.
        """
        self._options = validate_settings(EndpointOptions, {"model": model} | options, where="the judge 'endpoint'")
        base_url = self._options.base_url or os.environ.get("OPENAI_BASE_URL")
        if not base_url:
            raise ConfigError(
                "the judge `endpoint` needs a URL such as http://127.0.0.1:8000/v1: set its option base_url, or"
                " OPENAI_BASE_URL in the environment"
            )
        self._endpoint = Endpoint(
            base_url, "chat/completions", self._options, server_name="judge", setting="its base_url"
        )
        self._request_options: dict[str, Json] = {"model": model, "temperature": 0} | self._options.extra
        if self._options.max_tokens is not None:
            self._request_options["max_tokens"] = self._options.max_tokens
        if self._options.logprobs:
            self._request_options |= {"logprobs": True, "top_logprobs": 20}
        cache = self._options.cache
        self._cache = AnswerCache(cache.expanduser() if cache else get_cache_path("judge.sqlite"))
        self.weights_from = f"{model} at {self._endpoint.base_url}"
        self._counts: Counter[str] = Counter(asked=0, cached=0, missing=0)

    def ask(self, questions: Sequence[Question]) -> list[Answer | None]:
        """Send the questions whose answers are not cached to the endpoint. See `ModelJudge.ask`.

        Raises:
            ConfigError: the endpoint rejects the API key, or does not know the model or the path.
            EndpointError: the endpoint does not respond.
        """
        requests = [self._request_options | {"messages": _build_messages(question)} for question in questions]
        keys = [_hash_request(self._endpoint.url, request) for request in requests]
        answers = [self._cache.get(key, question.answers) for key, question in zip(keys, questions, strict=True)]
        uncached = [index for index, answer in enumerate(answers) if answer is None]

        def parse_and_cache(request_index: int, choice: Json) -> Answer:
            index = uncached[request_index]
            answer = read_answer(choice, questions[index].answers)
            self._cache.put(keys[index], choice)
            return answer

        replies = self._endpoint.ask([requests[index] for index in uncached], parse_and_cache)
        num_missing = 0
        for index, reply in zip(uncached, replies, strict=True):
            if isinstance(reply, RequestError):
                num_missing += 1
            else:
                answers[index] = reply
        self._counts.update(asked=len(questions), cached=len(questions) - len(uncached), missing=num_missing)
        return answers

    @property
    def usage(self) -> Usage:
        """Requests, tokens and cost of all answers so far."""
        endpoint = self._endpoint
        prompt_price, completion_price = self._options.price
        return Usage(
            **self._counts,
            requests=endpoint.requests,
            prompt_tokens=endpoint.prompt_tokens,
            completion_tokens=endpoint.completion_tokens,
            cost=(endpoint.prompt_tokens * prompt_price + endpoint.completion_tokens * completion_price) / 1e6,
        )


def _hash_request(url: str, request: Json) -> str:
    return hashlib.sha256(f"{url}\n{json.dumps(request, sort_keys=True)}".encode()).hexdigest()


def _build_messages(question: Question) -> list[dict[str, Json]]:
    content: Json = [_build_content_part(item) for item in question.content]
    if not question.images:
        content = "".join(part["text"] for part in content)  # some servers accept only strings
    messages: list[dict[str, Json]] = []
    if question.system_prompt:
        messages.append({"role": "system", "content": question.system_prompt})
    messages.append({"role": "user", "content": content})
    return messages


def _build_content_part(item: str | Image.Image) -> dict[str, Json]:
    if isinstance(item, str):
        return {"type": "text", "text": item}
    png = base64.b64encode(to_png(to_tensor(item))).decode()
    return {"type": "image_url", "image_url": {"url": f"data:image/png;base64,{png}"}}


def read_answer(choice: Json, answers: Sequence[str]) -> Answer:
    """Read the log-probability of each valid answer from a chat completion.

    Args:
        choice: an element of the completion's `choices`.
        answers: the valid answers.

    Returns:
        The log-probability of each answer as the first token, or `MISSING_LOG_PROB` if it is not among the top tokens.
        Without log-probabilities in the reply, 0 for the model's answer and minus infinity for the others.

    Raises:
        RequestError: the reply is malformed or not exactly one of the answers, or its log-probabilities are invalid or
            do not belong to the answers.
    """
    try:
        text = choice["message"]["content"]
        logprobs = choice.get("logprobs") or {}
        token_entries = logprobs.get("content") or [{}]
        first_token = token_entries[0].get("token", text)
        top_tokens = []
        for entry in token_entries[0].get("top_logprobs") or []:
            top_tokens.append((entry["token"].strip(), _to_float(entry["logprob"])))
    except (KeyError, IndexError, TypeError, ValueError, AttributeError, OverflowError):
        raise RequestError("the reply is not a chat completion", retryable=True) from None
    if not isinstance(text, str) or text.strip() not in answers:
        excerpt = repr(text[:40]) if isinstance(text, str) else "no text"
        raise RequestError(f"the judge returned {excerpt} instead of one of {', '.join(answers)}")
    chosen = text.strip()
    if not top_tokens:
        return {answer: 0.0 if answer == chosen else -math.inf for answer in answers}

    if not all(log_prob <= 0 for _, log_prob in top_tokens):
        raise RequestError("a log-probability in the reply is above 0 or not a number")
    starts_with_answer = isinstance(first_token, str) and first_token.strip() == chosen
    if not starts_with_answer or not any(token in answers for token, _ in top_tokens):
        raise RequestError("the first token of the reply, which has the log-probabilities, is not the answer")
    log_probs = {}
    for answer in answers:
        matches = [log_prob for token, log_prob in top_tokens if token == answer]  # with and without whitespace
        log_probs[answer] = max(matches, default=MISSING_LOG_PROB)
    all_known = all(UNKNOWN_LOG_PROB < log_prob <= 0 for log_prob in log_probs.values())
    if not all_known or max(log_probs.values()) <= MISSING_LOG_PROB:
        raise RequestError(
            "the log-probability of an answer is unknown (minus infinity or -9999), or all of them are too low"
        )
    return log_probs


def _to_float(value: object) -> float:
    """Convert a JSON number to a float. Raise TypeError for other types, and OverflowError for huge integers."""
    if isinstance(value, bool) or not isinstance(value, int | float):
        raise TypeError(value)
    return float(value)


class AnswerCache:
    """An SQLite cache of valid replies by the hash of their request, which processes can share.

    If the database fails while in use, the cache logs one warning and the judge keeps answering.

    Args:
        path: the database file.
    """

    def __init__(self, path: Path) -> None:
        schema = "create table if not exists answers (key text primary key, answer text not null)"
        self._database = Database(path, schema, "a judge's answers")
        self._warned = False

    def get(self, key: str, answers: Sequence[str]) -> Answer | None:
        """Look up the answer to a request.

        Args:
            key: the hash of the request.
            answers: the valid answers.

        Returns:
            The result of `read_answer` for the cached reply, or None if that is missing or corrupt.
        """
        row = self._execute("read", "select answer from answers where key = ?", key)
        if row is None:
            return None
        try:
            return read_answer(json.loads(row[0]), answers)
        except (RequestError, ValueError, TypeError, RecursionError):
            return None

    def put(self, key: str, choice: Json) -> None:
        """Store the reply to a request.

        Args:
            key: the hash of the request.
            choice: the element of the completion's `choices` that holds a valid answer.
        """
        self._execute("stored", "insert or replace into answers values (?, ?)", key, json.dumps(choice))

    def _execute(self, verb: str, statement: str, *values: str) -> Json:
        """Run a statement and return its first row, or None. `verb` describes the action in the warning."""
        try:
            with self._database.transaction() as connection:
                return connection.execute(statement, values).fetchone()
        except StorageError as error:
            if not self._warned:
                logger.warning(
                    "judge: answers cannot be %s in %s: %s; set its option `cache` to another file",
                    verb,
                    self._database.path,
                    error.__cause__,
                )
            self._warned = True
            return None
