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
from raftdiff.config.sections import ServerConfig
from raftdiff.core.errors import ConfigError, StorageError
from raftdiff.core.types import Json
from raftdiff.data.images import to_png, to_tensor
from raftdiff.runtime.endpoint import Endpoint, RequestError
from raftdiff.storage.database import Database
from raftdiff.storage.files import get_cache_path

from .judge import MISSING_LOG_PROB, Answer, ModelJudge, Question, Usage

logger = logging.getLogger(__name__)

UNKNOWN = -9999.0  # some servers report this as the log-probability of a token if they have none


class EndpointOptions(ServerConfig):
    """The options of the judge `endpoint`."""

    base_url: str | None = None
    """The address, including `/v1`. If None, the environment variable OPENAI_BASE_URL."""
    logprobs: bool = True
    """Whether to request log-probabilities. Without them an answer counts as certain."""
    max_tokens: int | None = 1
    """The limit in the request; None sends none."""
    price: tuple[float, float] = (0.0, 0.0)
    """Price of a million prompt tokens and of a million answer tokens, for the ledger."""
    cache: Path | None = None
    """A file that stores answers by the hash of their request. If None, one in the user's cache folder."""


class EndpointJudge(ModelJudge):
    """A language or vision-language model behind an OpenAI-compatible endpoint."""

    is_remote = True

    def __init__(self, model: str, **options: Json) -> None:
        """Connect to the endpoint, with the options of `EndpointOptions`.

        Raises:
            ConfigError: an option is invalid, there is no address, or a key would be sent unencrypted.
        """
        self._options = validate_settings(EndpointOptions, {"model": model} | options, where="the judge 'endpoint'")
        address = self._options.base_url or os.environ.get("OPENAI_BASE_URL")
        if not address:
            raise ConfigError(
                "the judge `endpoint` needs an address such as http://127.0.0.1:8000/v1: set its option base_url, or"
                " OPENAI_BASE_URL in the environment"
            )
        self._endpoint = Endpoint(address, "chat/completions", self._options, what="judge", setting="its base_url")
        self._request: dict[str, Json] = {"model": model, "temperature": 0} | self._options.extra
        if self._options.max_tokens is not None:
            self._request["max_tokens"] = self._options.max_tokens
        if self._options.logprobs:
            self._request |= {"logprobs": True, "top_logprobs": 20}
        cache = self._options.cache
        self._cache = AnswerCache(cache.expanduser() if cache else get_cache_path("judge.sqlite"))
        self.weights_from = f"{model} at {self._endpoint.address}"
        self._counts: Counter[str] = Counter(asked=0, cached=0, missing=0)

    def ask(self, questions: Sequence[Question]) -> list[Answer | None]:
        """Ask the questions. An answer is None if it is missing or invalid.

        Raises:
            ConfigError: the endpoint rejects the key, or does not know the model or the path.
            EndpointError: nothing answers at the address.
        """
        requests = [self._request | {"messages": _build_messages(question)} for question in questions]
        url = self._endpoint.url
        keys = [hashlib.sha256(f"{url}\n{json.dumps(r, sort_keys=True)}".encode()).hexdigest() for r in requests]
        answers = [self._cache.get(key, question.answers) for key, question in zip(keys, questions, strict=True)]
        unknown = [i for i, answer in enumerate(answers) if answer is None]

        def read(place: int, choice: Json) -> Answer:
            i = unknown[place]
            answer = read_answer(choice, questions[i].answers)
            self._cache.put(keys[i], choice)
            return answer

        missing = 0
        for i, reply in zip(unknown, self._endpoint.ask([requests[i] for i in unknown], read), strict=True):
            if isinstance(reply, RequestError):
                missing += 1
            else:
                answers[i] = reply
        self._counts.update(asked=len(questions), cached=len(questions) - len(unknown), missing=missing)
        return answers

    @property
    def usage(self) -> Usage:
        """Requests, tokens and cost of all answers so far."""
        endpoint, (of_prompts, of_answers) = self._endpoint, self._options.price
        return Usage(
            **self._counts,
            requests=endpoint.requests,
            prompt_tokens=endpoint.prompt_tokens,
            completion_tokens=endpoint.completion_tokens,
            cost=(endpoint.prompt_tokens * of_prompts + endpoint.completion_tokens * of_answers) / 1e6,
        )


def _build_messages(question: Question) -> list[dict[str, Json]]:
    content: Json = [_build_part(part) for part in question.content]
    if not question.pictures:
        content = "".join(part["text"] for part in content)  # some servers accept only strings
    user = {"role": "user", "content": content}
    return [{"role": "system", "content": question.rule}, user] if question.rule else [user]


def _build_part(part: str | Image.Image) -> dict[str, Json]:
    if isinstance(part, str):
        return {"type": "text", "text": part}
    png = base64.b64encode(to_png(to_tensor(part))).decode()
    return {"type": "image_url", "image_url": {"url": f"data:image/png;base64,{png}"}}


def read_answer(choice: Json, answers: Sequence[str]) -> Answer:
    """Read the log-probability of each valid answer from a choice of a chat completion.

    Raises:
        Fault: the reply is not exactly one of the answers, or its log-probabilities do not belong to them.
    """
    try:
        text = choice["message"]["content"]
        first = ((choice.get("logprobs") or {}).get("content") or [{}])[0]
        first_token = first.get("token", text)
        tokens = [(entry["token"].strip(), _to_float(entry["logprob"])) for entry in first.get("top_logprobs") or []]
    except (KeyError, IndexError, TypeError, ValueError, AttributeError, OverflowError):
        raise RequestError("the reply is not a chat completion", retryable=True) from None
    if not isinstance(text, str) or text.strip() not in answers:
        shown = repr(text[:40]) if isinstance(text, str) else "no text"
        raise RequestError(f"it says {shown} instead of one of {', '.join(answers)}")
    if not tokens:
        return {answer: 0.0 if answer == text.strip() else -math.inf for answer in answers}
    if not all(p <= 0 for _, p in tokens):
        raise RequestError("a log-probability in the reply is above 0 or not a number")
    is_first = isinstance(first_token, str) and first_token.strip() == text.strip()
    if not is_first or not any(token in answers for token, _ in tokens):
        raise RequestError("the first token of the reply, which has the log-probabilities, is not the answer")
    answer = {
        answer: max((p for token, p in tokens if token == answer), default=MISSING_LOG_PROB) for answer in answers
    }
    if not all(UNKNOWN < value <= 0 for value in answer.values()) or max(answer.values()) <= MISSING_LOG_PROB:
        raise RequestError(
            "the log-probability of an answer is unknown (minus infinity or -9999), or all of them are too low"
        )
    return answer


def _to_float(value: object) -> float:
    """Convert a number of a reply. Raises TypeError for other types, OverflowError for integers too large for a
    float."""
    if isinstance(value, bool) or not isinstance(value, int | float):
        raise TypeError(value)
    return float(value)


class AnswerCache:
    """Stores choices with a valid answer by the hash of their request, in an sqlite file that processes can share."""

    def __init__(self, path: Path) -> None:
        schema = "create table if not exists answers (key text primary key, answer text not null)"
        self._database, self._warned = Database(path, schema, "a judge's answers"), False

    def get(self, key: str, answers: Sequence[str]) -> Answer | None:
        """Return the answer to the request with this hash, or None if it is missing or damaged."""
        row = self._execute("read", "select answer from answers where key = ?", key)
        try:
            return None if row is None else read_answer(json.loads(row[0]), answers)
        except (RequestError, ValueError, TypeError, RecursionError):
            return None

    def put(self, key: str, choice: Json) -> None:
        self._execute("stored", "insert or replace into answers values (?, ?)", key, json.dumps(choice))

    def _execute(self, verb: str, statement: str, *values: str) -> Json:
        """Return the row that a statement finds, or None. A cache that does not work is a warning: the judge still
        answers."""
        try:
            with self._database.transaction() as connection:
                return connection.execute(statement, values).fetchone()
        except StorageError as error:
            if not self._warned:
                place, why = self._database.path, error.__cause__
                logger.warning(
                    "judge: answers cannot be %s in %s: %s; set its option `cache` to another file", verb, place, why
                )
            self._warned = True
            return None
