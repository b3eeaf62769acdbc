"""A judge behind an OpenAI-compatible endpoint: a hosted model, or your own with vLLM, SGLang or llama.cpp."""

from __future__ import annotations

import base64
import hashlib
import json
import math
import os
import re
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Literal

from PIL import Image

from raftdiff.config.key_hosts import OPENAI_URL_ENV
from raftdiff.config.loading import validate_settings
from raftdiff.config.schema import PositiveInt, ServerConfig
from raftdiff.core.errors import ConfigError
from raftdiff.core.types import Json
from raftdiff.data.images import to_tensor
from raftdiff.runtime.network.chat_completions import read_chat_reply
from raftdiff.runtime.network.endpoint import RejectedProbeError, RequestError
from raftdiff.runtime.network.model_endpoint import MAX_PROBE_TOKENS, ModelEndpoint
from raftdiff.storage.cache_paths import get_cache_path
from raftdiff.storage.images import to_png

from .answer_cache import AnswerCache, Probe
from .judge import Answer, ModelJudge, Question, Usage, match_answer
from .log_probs import ListedAnswers, has_log_probs, read_first_top_tokens, read_listed_answers

NUM_TOP_TOKENS = 20  # the limit of OpenAI, ollama and, by default, vLLM
MAX_TOP_TOKENS = 1000  # for servers without that limit, such as llama.cpp
MAX_THINKING_TOKENS = 2048  # with their top tokens, about as many as fit into `MAX_RESPONSE_BYTES`
LOG_PROB_FIELDS: dict[str, Json] = {"logprobs": True, "top_logprobs": NUM_TOP_TOKENS}
LOG_PROB_ADVICE = (
    "use a server that has them, such as vLLM or llama.cpp, or set its option `logprobs: false` to count every answer "
    "as certain"
)
# A first word that stands alone, unlike those of "No doubt" and "1.5".
LEADING_ANSWER = re.compile(r"""[*_"'`(\[]*\w+(?:[*_"'`)\].,:;!。]+(?:\s|$)|\s*[\n\u2013\u2014]| - |$)""")
ANSWER_LABEL = re.compile(r"\A\W*(?:answer|the answer is)[*:\s]+", re.IGNORECASE)
PROBE_MESSAGES = [{"role": "user", "content": "What is the capital of France? Answer with one word."}]
PROBE_WRONG_ANSWER = "7"  # a model gives it only if the server enforces it


class EndpointOptions(ServerConfig):
    """The options of the judge `endpoint`."""

    base_url: str | None = None
    """The URL, including `/v1`. If None, the environment variable OPENAI_BASE_URL."""
    logprobs: bool = True
    """Whether to request log-probabilities. Without them an answer counts as certain."""
    max_tokens: PositiveInt | Literal["auto"] | None = "auto"
    """The `max_tokens` of a multiple-choice question. `auto` is 1, or 2048 for a model that cannot be kept from
    thinking. If None, the field is left out of all requests."""
    price: tuple[float, float] = (0.0, 0.0)
    """The price per million prompt tokens and per million completion tokens, for cost tracking."""
    cache: Path | None = None
    """A file that stores answers by the hash of their request. If None, one in the user's cache folder."""


@dataclass(frozen=True, kw_only=True)
class _ServerProfile:
    """How to ask a server multiple-choice questions, as its probe has shown."""

    fields: dict[str, Json]
    """The fields of each request, except for the messages."""
    thinks: bool = False
    """Whether the model thinks before it answers."""
    restricts_answers: bool = False
    """Whether the server can restrict a reply to the valid answers."""


@dataclass(kw_only=True)
class _PendingQuestion:
    """A question with its cache key, and its answer or text once there is one."""

    key: str
    messages: list[dict[str, Json]]
    answers: Sequence[str]
    result: Json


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
        base_url = self._options.base_url or os.environ.get(OPENAI_URL_ENV)
        if not base_url:
            raise ConfigError(
                "the judge `endpoint` needs a URL such as http://127.0.0.1:8000/v1: set its option base_url, or"
                " OPENAI_BASE_URL in the environment"
            )
        self._endpoint = ModelEndpoint(
            base_url,
            "chat/completions",
            self._options,
            server_name="judge",
            setting="its base_url",
            advice="; check its options base_url, model, logprobs, max_tokens and extra",
        )
        self._configured_fields: dict[str, Json] = {"model": model, "temperature": 0} | self._options.extra
        if self._configured_fields.get("top_logprobs"):  # servers reject it alone
            self._configured_fields.setdefault("logprobs", True)
        cache = self._options.cache
        self._cache = AnswerCache(cache.expanduser() if cache else get_cache_path("judge.sqlite"))
        self.weights_from = f"{model} at {self._endpoint.base_url}"
        self._counts: Counter[str] = Counter(asked=0, cached=0, missing=0)

    def probe_server(self, *, free_form: bool = False) -> None:
        """Find out once what the server supports, with a few short requests. See `ModelJudge.probe_server`."""
        _ = self._model_id
        if not free_form:
            _ = self._profile

    def ask(self, questions: Sequence[Question]) -> list[Answer | None]:
        """Send the questions whose answers are not cached to the endpoint. See `ModelJudge.ask`.

        Raises:
            ConfigError: the endpoint rejects the API key or an option, does not know the model or the path, or returns
                no log-probabilities.
            EndpointError: the endpoint does not respond.
        """
        settings = {"logprobs": self._options.logprobs, "max_tokens": self._options.max_tokens}
        return self._answer_with_cache(questions, settings, _is_valid_answer, self._request_answers)

    def write(self, questions: Sequence[Question], max_new_tokens: int) -> list[str | None]:
        """Request the free-form answers that are not cached. See `ModelJudge.write`.

        Raises:
            ConfigError: the endpoint rejects the API key, or does not know the model or the path.
            EndpointError: the endpoint does not respond.
        """
        limit = self._limit_length(max_new_tokens)

        def request_texts(pending: Sequence[_PendingQuestion]) -> None:
            def read(index: int, choice: Json) -> None:
                self._store(pending[index], _read_text(choice, length_option="max_new_tokens"))

            fields = self._common_fields | limit
            self._endpoint.post_batch([fields | {"messages": question.messages} for question in pending], read)

        return self._answer_with_cache(questions, limit, lambda text, _: isinstance(text, str), request_texts)

    def _answer_with_cache(
        self,
        questions: Sequence[Question],
        settings: dict[str, Json],
        is_valid: Callable[[Json, Sequence[str]], bool],
        request: Callable[[Sequence[_PendingQuestion]], None],
    ) -> list[Json]:
        """Return the valid cached results, and those that `request` stores for the other questions, or None."""
        all_questions = []
        for question in questions:
            messages = _build_messages(question)
            key = _hash_request(self._model_id, [settings, messages, question.answers])
            cached = self._cache.get(key)
            result = cached if is_valid(cached, question.answers) else None
            all_questions.append(_PendingQuestion(key=key, messages=messages, answers=question.answers, result=result))
        uncached = [question for question in all_questions if question.result is None]
        if uncached:
            request(uncached)
        results = [question.result for question in all_questions]
        self._counts.update(asked=len(questions), cached=len(questions) - len(uncached), missing=results.count(None))
        return results

    def _store(self, question: _PendingQuestion, result: Json) -> None:
        """Record a result as soon as it arrives, so that an outage loses nothing that was paid for."""
        question.result = result
        self._cache.put(question.key, result)

    def _request_answers(self, pending: Sequence[_PendingQuestion], profile: _ServerProfile | None = None) -> None:
        """Ask multiple-choice questions, and store their answers. By default, ask as the probe has shown."""
        profile = profile or self._profile
        can_raise_limit = self._options.max_tokens == "auto" and not profile.thinks
        unanswered: list[_PendingQuestion] = []
        incomplete: list[tuple[_PendingQuestion, ListedAnswers]] = []

        def read(index: int, choice: Json) -> None:
            question = pending[index]
            if can_raise_limit and not read_chat_reply(choice).text and choice.get("finish_reason") == "length":
                unanswered.append(question)
                return
            text = _read_text(choice, thinks=profile.thinks)
            if not self._options.logprobs:
                self._store(question, _to_certain_answer(text, question.answers))
                return
            listed = read_listed_answers(choice, text, question.answers)
            if listed.unlisted and profile.restricts_answers:
                incomplete.append((question, listed))
            else:
                self._store(question, listed.to_answer())

        # The first request is not restricted, which would normalize the probability that `vqa-score` returns.
        self._endpoint.post_batch([profile.fields | {"messages": question.messages} for question in pending], read)
        if incomplete:
            self._request_unlisted_answers(incomplete, profile.fields)
        if unanswered:  # a model may think about a hard question, although it has answered the probe at once
            fields = profile.fields | {"max_tokens": MAX_THINKING_TOKENS}
            if self._options.logprobs:
                fields["top_logprobs"] = NUM_TOP_TOKENS
            self._request_answers(unanswered, _ServerProfile(fields=fields, thinks=True))

    def _request_unlisted_answers(
        self, incomplete: Sequence[tuple[_PendingQuestion, ListedAnswers]], fields: dict[str, Json]
    ) -> None:
        """Ask questions again with replies restricted to the valid answers, so that the server lists all of them."""

        def read(index: int, choice: Json) -> None:
            question, listed = incomplete[index]
            restricted = read_listed_answers(choice, _read_text(choice), question.answers)
            self._store(question, listed.merge_restricted(restricted).to_answer())

        requests = []
        for question, _ in incomplete:
            requests.append(fields | {"messages": question.messages} | _restrict_to(question.answers))
        self._endpoint.post_batch(requests, read)

    def _limit_length(self, max_tokens: int) -> dict[str, Json]:
        return {} if self._options.max_tokens is None else {"max_tokens": max_tokens}

    @cached_property
    def _common_fields(self) -> dict[str, Json]:
        """The fields of every request. The first use finds the form that the server accepts, and disables thinking."""
        request = self._configured_fields | self._limit_length(1) | {"messages": PROBE_MESSAGES}
        self._endpoint.adapt_fields(request)
        return self._configured_fields | self._endpoint.select_fields_against_thinking(request)

    @cached_property
    def _probe(self) -> Probe:
        """The first token of the model's reply to a fixed question, with the likely others if the server lists them."""
        request = self._common_fields | self._limit_length(1) | {"messages": PROBE_MESSAGES}
        try:
            choice = self._endpoint.probe(LOG_PROB_FIELDS | request, _check_chat_reply)
        except RejectedProbeError:
            choice = self._endpoint.probe(request, _check_chat_reply)
        return Probe(
            model=self._endpoint.reported_model,
            text=read_chat_reply(choice).text,
            log_probs=read_first_top_tokens(choice),
        )

    @cached_property
    def _model_id(self) -> str:
        """Identifies the URL, the configured fields, and the model that answers there now."""
        return self._cache.identify_model(_hash_request(self._endpoint.url, self._configured_fields), self._probe)

    @cached_property
    def _profile(self) -> _ServerProfile:
        """Check that the server returns log-probabilities, and find out how to get those of all answers."""
        options = self._options
        fields = LOG_PROB_FIELDS | self._common_fields if options.logprobs else dict(self._common_fields)
        request = fields | self._limit_length(MAX_PROBE_TOKENS) | {"messages": PROBE_MESSAGES}
        try:
            choice = self._endpoint.probe(request, _check_chat_reply)
        except RejectedProbeError as error:
            if not options.logprobs:
                raise
            raise ConfigError(f"{error}. It accepts no request for log-probabilities: {LOG_PROB_ADVICE}") from error
        if options.logprobs and not has_log_probs(choice):
            raise ConfigError(f"the judge at {self._endpoint.url} returns no log-probabilities: {LOG_PROB_ADVICE}")

        # Some servers hide the thinking. It then shows only in a reply that is too short for it.
        reply = read_chat_reply(choice)
        thinks = bool(reply.thinking) or not reply.text or not self._probe.text or self._endpoint.is_reasoning_model
        if options.max_tokens == "auto":
            fields["max_tokens"] = MAX_THINKING_TOKENS if thinks else 1
        elif options.max_tokens is not None:
            fields["max_tokens"] = options.max_tokens
        if thinks or not options.logprobs or fields.get("max_tokens") != 1:
            return _ServerProfile(fields=fields, thinks=thinks)  # long replies have no room for more top tokens

        request = self._common_fields | {"messages": PROBE_MESSAGES, "max_tokens": 1, "logprobs": True}
        fields |= self._endpoint.select_accepted_fields(request, {"top_logprobs": MAX_TOP_TOKENS})
        try:
            reply = self._endpoint.probe(request | _restrict_to([PROBE_WRONG_ANSWER]), read_chat_reply)
        except RejectedProbeError:
            return _ServerProfile(fields=fields)
        return _ServerProfile(fields=fields, restricts_answers=reply.text == PROBE_WRONG_ANSWER)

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


def _hash_request(recipient: str, request: Json) -> str:
    return hashlib.sha256(f"{recipient}\n{json.dumps(request, sort_keys=True)}".encode()).hexdigest()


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


def _restrict_to(answers: Sequence[str]) -> dict[str, Json]:
    """Return the request field with which vLLM restricts a reply to one of the answers."""
    return {"structured_outputs": {"choice": list(answers)}}


def _check_chat_reply(choice: Json) -> Json:
    """Return a choice unchanged. Raise RequestError if it is not a chat completion."""
    read_chat_reply(choice)
    return choice


def _read_text(choice: Json, *, thinks: bool = False, length_option: str = "max_tokens") -> str:
    """Return the text of a reply without its thinking and surrounding whitespace. Raise RequestError if it is empty."""
    reply = read_chat_reply(choice)
    text = reply.text.strip()
    is_truncated = choice.get("finish_reason") == "length"
    # If the chat template has the opening tag, unfinished thinking looks like an answer.
    is_still_thinking = thinks and is_truncated and not reply.thinking
    if text and not is_still_thinking:
        return text
    if reply.thinking or is_truncated:
        raise RequestError(f"the reply ended before the answer began; raise the option {length_option}")
    raise RequestError("the judge returned no text")


def _to_certain_answer(text: str, answers: Sequence[str]) -> Answer:
    """Give all probability to the answer that a reply gives. Raise RequestError if there is none."""
    chosen = match_answer(text, answers) or _read_dressed_answer(text, answers)
    if chosen is None:
        raise RequestError(f"the judge returned {text[:40]!r} instead of one of {', '.join(answers)}")
    return {answer: 0.0 if answer == chosen else -math.inf for answer in answers}


def _read_dressed_answer(text: str, answers: Sequence[str]) -> str | None:
    """Return the answer of a reply such as `Yes.`, `**A**` or `No, it is blue`, unless it names another one too."""
    text = ANSWER_LABEL.sub("", text)
    if not LEADING_ANSWER.match(text):
        return None
    words = [word.lower() if len(word) > 1 else word for word in re.findall(r"\w+", text)]
    named = {match_answer(word, answers) for word in words} - {None}
    return match_answer(words[0], answers) if len(named) == 1 else None


def _is_valid_answer(cached: Json, answers: Sequence[str]) -> bool:
    """Return True if a value from the cache has a log-probability for each answer."""
    if not isinstance(cached, dict) or cached.keys() != set(answers):
        return False
    if not all(isinstance(log_prob, float) and log_prob <= 0 for log_prob in cached.values()):
        return False
    return math.isfinite(max(cached.values()))
