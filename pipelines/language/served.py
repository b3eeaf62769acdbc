"""A client for the completions APIs of OpenAI-compatible servers, and a teacher model that uses it."""

from __future__ import annotations

import json
import logging
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, Literal

import torch

from raftdiff.config.schema import RunConfig, ServerConfig
from raftdiff.core.errors import ConfigError, DataError, EndpointError, escape_control_characters, truncate
from raftdiff.core.policy import Sampler
from raftdiff.core.types import Completion, Prompt, Sample
from raftdiff.data.chat_template import ChatTemplate
from raftdiff.runtime.network.chat_completions import Reply, read_chat_reply
from raftdiff.runtime.network.endpoint import RequestError
from raftdiff.runtime.network.model_endpoint import ModelEndpoint

from .policy import LanguagePolicy

logger = logging.getLogger(__name__)

SEED_RANGE = 2**31  # servers take 32-bit seeds
STOP_REASONS = ("stop", "eos_token", "stop_sequence")  # values of `finish_reason` for a text that was not truncated
NEUTRAL_SAMPLING_PARAMS = {"top_k": -1, "min_p": 0.0, "repetition_penalty": 1.0}
"""Values that leave the model's distribution unchanged. Without them, vLLM uses the model's `generation_config`, and
llama.cpp a `top_k` of 40 and a `min_p` of 0.05."""
TRANSFORMERS_SAMPLING_PARAMS = {
    "generation_config": json.dumps({"do_sample": True, "top_k": 0, "min_p": None, "repetition_penalty": 1.0})
}
"""The same for `transformers serve`, which also ignores the temperature without `do_sample`."""
PROBE_PROMPT = Prompt(text="Write ten random words, and nothing else:")
MAX_PROBE_SAMPLES = 8  # if all of them are equal, the server does not sample
MAX_PROBE_TOKENS = 24

CompletionFn = Callable[[Prompt, str, Mapping[str, Any]], Completion]
"""Builds a completion from a prompt, the text of the reply, and the first choice of the server's response."""


class CompletionClient:
    """A client that requests completions from an OpenAI-compatible server with the run's sampling settings.

    Args:
        config: the run's configuration.
        server: the model's name on the server, extra request fields, and the connection settings.
        base_url: the URL up to and including `/v1`.
        server_name: the name of the server in messages.
        setting: the setting that holds the URL, for messages.
        chat: whether to use the chat completions API, where the server applies its model's chat template.
        advice: see `Endpoint`.

    Raises:
        ConfigError: the API key would be sent unencrypted.
    """

    def __init__(
        self,
        config: RunConfig,
        server: ServerConfig,
        base_url: str,
        *,
        server_name: str,
        setting: str,
        chat: bool = False,
        advice: str = "",
    ) -> None:
        sampling = config.sampling
        self._max_failed = config.max_failed
        self._chat = chat
        self._has_warned_of_thinking = False
        path = "chat/completions" if chat else "completions"
        self._endpoint = ModelEndpoint(base_url, path, server, server_name=server_name, setting=setting, advice=advice)
        self._default_fields: dict[str, Any] = {
            "model": server.model,
            "max_tokens": sampling.max_new_tokens,
            "temperature": sampling.temperature,
            "top_p": sampling.top_p,
        }
        if sampling.stop:
            self._default_fields["stop"] = sampling.stop
        self._default_fields.update(server.extra)

    def adapt_to_server(self, request: dict[str, Any], fields: Mapping[str, Any]) -> None:
        """Find the form of requests that the server accepts, disable thinking, and add fields to all later requests.

        Raises:
            ConfigError: the server rejects the API key, or does not know the model or the URL.
            EndpointError: the server is unreachable, or gives no valid response.
        """
        payload = self._default_fields | request | {"max_tokens": 1, "seed": 0}
        self._endpoint.adapt_fields(payload)
        self._default_fields |= self._endpoint.select_accepted_fields(payload, fields)
        if self._chat:
            self._default_fields |= self._endpoint.select_fields_against_thinking(payload)

    def is_greedy(self, request: dict[str, Any]) -> bool:
        """Test whether the server ignores the temperature.

        Args:
            request: the prompt or the messages of a test request that has many likely completions.

        Returns:
            True if `MAX_PROBE_SAMPLES` seeds give the same text at temperature 1.

        Raises:
            ConfigError: the server rejects the request or the API key, or does not know the model or the URL.
            EndpointError: the server is unreachable, or gives no valid response.
        """
        # The run's own settings may leave little to chance.
        payload = self._default_fields | request | {"max_tokens": MAX_PROBE_TOKENS, "temperature": 1.0, "top_p": 1.0}
        payload.pop("stop", None)
        replies = set()
        for seed in range(MAX_PROBE_SAMPLES):
            reply, _ = self._endpoint.probe(payload | {"seed": seed}, partial(parse_completion, chat=self._chat))
            replies.add(reply)
            if len(replies) > 1:
                return False
        return replies != {Reply(text="")}  # a server that hides the thinking shows nothing to compare

    def sample(
        self,
        prompts: Sequence[Prompt],
        seeds: Sequence[int],
        requests: Sequence[dict[str, Any]],
        build_completion: CompletionFn,
    ) -> list[Sample]:
        """Request one completion for each prompt and seed.

        Args:
            prompts: the prompt of each sample.
            seeds: the seed of each sample.
            requests: the fields of each request in addition to the sampling settings, such as `prompt`.
            build_completion: builds a completion from a response. A ConfigError or DataError makes the sample invalid.

        Returns:
            One sample for each prompt. A sample without a usable completion has an `invalid_reason`.

        Raises:
            ConfigError: the server rejects the API key, or does not know the model or the URL.
            EndpointError: the server is unreachable, or more than the fraction `max_failed` of the requests failed.
        """
        payloads = [
            self._default_fields | request | {"seed": seed % SEED_RANGE}
            for request, seed in zip(requests, seeds, strict=True)
        ]
        responses = self._endpoint.post_batch(
            payloads, lambda _, choice: (*parse_completion(choice, chat=self._chat), choice)
        )
        self._warn_of_thinking([response[:2] for response in responses if not isinstance(response, RequestError)])
        self._check_failures(responses)
        return [
            _build_sample(prompt, seed, response, build_completion)
            for prompt, seed, response in zip(prompts, seeds, responses, strict=True)
        ]

    def _warn_of_thinking(self, replies: Sequence[tuple[Reply, str | None]]) -> None:
        thinks = self._endpoint.is_reasoning_model or any(_has_thought(*reply) for reply in replies)
        if thinks and not self._has_warned_of_thinking:
            self._has_warned_of_thinking = True
            logger.warning(
                "the model at %s thinks before it answers: only the answers are used, but the thinking counts towards "
                "sampling.max_new_tokens; if a teacher's answers are missing, give it more max_tokens in "
                "algorithm.server.extra",
                self._endpoint.base_url,
            )

    def _check_failures(self, responses: Sequence[Any]) -> None:
        """Raise EndpointError if too many requests failed, so that a round does not continue through an outage."""
        reasons = Counter(str(response) for response in responses if isinstance(response, RequestError))
        num_failed = reasons.total()
        if num_failed > self._max_failed * len(responses):
            top_reason, _ = reasons.most_common(1)[0]
            raise EndpointError(
                f"{num_failed} of {len(responses)} requests to {self._endpoint.url} failed ({top_reason}), more than "
                f"the fraction {self._max_failed:g} (max_failed): fix the server, and resume"
            )


def _has_thought(reply: Reply, finish_reason: str | None) -> bool:
    """Return whether a reply has thinking, or has reached its limit without text, because hosted models hide it."""
    return bool(reply.thinking) or (not reply.text and finish_reason == "length")


def _build_sample(
    prompt: Prompt,
    seed: int,
    response: tuple[Reply, str | None, Mapping[str, Any]] | RequestError,
    build_completion: CompletionFn,
) -> Sample:
    """Build a sample from a response: the reply, the finish reason and the whole choice, or an error."""
    empty = Completion(tokens_T=torch.zeros(0, dtype=torch.int64), log_prob_T=torch.zeros(0), finished=False)
    sample = Sample(id=f"{prompt.id}-{seed:016x}", prompt=prompt, seed=seed, text="", completion=empty)
    if isinstance(response, RequestError):
        return replace(sample, invalid_reason=f"no completion: {response}")
    reply, finish_reason, choice = response
    sample = replace(sample, text=reply.text)
    if not reply.text and _has_thought(reply, finish_reason):
        return replace(sample, invalid_reason="no answer after the thinking; raise sampling.max_new_tokens")
    if not reply.text.strip():
        return replace(sample, invalid_reason="empty completion")
    if finish_reason not in (*STOP_REASONS, "length"):
        printable_reason = truncate(escape_control_characters(str(finish_reason)), 40)
        return replace(sample, invalid_reason=f"the server ended the completion: {printable_reason}")
    try:
        return replace(sample, completion=build_completion(prompt, reply.text, choice))
    except (ConfigError, DataError) as error:  # too many tokens for the model, or none
        return replace(sample, invalid_reason=str(error))


def parse_completion(choice: Mapping[str, Any], *, chat: bool) -> tuple[Reply, str | None]:
    """Extract the reply and the finish reason, or None for that, from one of a response's `choices`.

    Raises:
        RequestError: a field is missing or is not valid text. The request may be retried.
    """
    try:
        reply = read_chat_reply(choice) if chat else Reply(text=choice["text"])
        finish_reason = choice["finish_reason"]
        # `encode` fails for other types than str, and for lone surrogates, which JSON allows.
        reply.text.encode()
        if finish_reason is not None:
            finish_reason.encode()
    except (KeyError, TypeError, AttributeError, UnicodeEncodeError):
        raise RequestError("the reply is not a completion", retryable=True) from None
    return reply, finish_reason


class ServedModel(Sampler):
    """A teacher model on the server at `config.algorithm.teacher`.

    The server gets each prompt as messages and applies the teacher's chat template. With `model.chat_template: false`
    it gets the text, and continues it.

    Its completions are encoded with the student's tokenizer. Their log-probabilities are unknown and set to NaN.

    Attributes:
        passes: the number of prompt and completion tokens so far, counted with the student's tokenizer.

    Raises:
        ConfigError: the API key would be sent unencrypted.
    """

    modality: Literal["text"] = "text"

    def __init__(self, config: RunConfig, student: LanguagePolicy) -> None:
        algorithm = config.algorithm
        assert algorithm.server is not None and algorithm.teacher is not None
        self.passes = 0
        self.tokenizer = student.tokenizer
        self._student = student
        self._chat = config.model.chat_template
        self._samples_per_prompt = config.sampling.samples_per_prompt
        self._is_probed = False
        advice = "; check algorithm.teacher and algorithm.server"
        if self._chat:
            advice += ", and set model.chat_template: false if the teacher has no chat template"
        self._client = CompletionClient(
            config,
            algorithm.server,
            algorithm.teacher,
            server_name="teacher",
            setting="algorithm.teacher",
            chat=self._chat,
            advice=advice,
        )

    def check_prompts(self, prompts: Sequence[Prompt]) -> None:
        """Check that the server would not apply a second chat template to a prompt.

        Raises:
            ConfigError: a prompt is already in the student's chat template.
        """
        if not self._chat or not self.tokenizer.chat_template:
            return
        template = ChatTemplate(self.tokenizer)
        for prompt in prompts:
            if template.is_applied(prompt):
                raise ConfigError(
                    f"the prompt {truncate(prompt.text, 60)!r} is already in a chat template, and the server at "
                    "algorithm.teacher applies its own: give the prompts as plain text or as lists of messages"
                )

    def probe_server(self) -> None:
        """Find out once which fields the server accepts, and check that it samples. See `Sampler.probe_server`."""
        if self._is_probed:
            return
        request = self._build_request(PROBE_PROMPT)
        self._client.adapt_to_server(request, {**NEUTRAL_SAMPLING_PARAMS, **TRANSFORMERS_SAMPLING_PARAMS})
        if self._samples_per_prompt > 1 and self._client.is_greedy(request):
            raise ConfigError(
                f"the server at algorithm.teacher ignores the temperature ({MAX_PROBE_SAMPLES} seeds gave the same "
                "text), so all samples of a prompt would be equal: enable sampling on the server or with "
                "algorithm.server.extra"
            )
        self._is_probed = True

    def sample(
        self,
        prompts: Sequence[Prompt],
        seeds: Sequence[int],
        *,
        guidance_scale: float | None = None,
        noise_level: float | None = None,
    ) -> list[Sample]:
        """Request one completion for each prompt and seed. See `CompletionClient.sample`.

        A server may return different texts for the same seed. `guidance_scale` and `noise_level` are ignored.
        """
        self.probe_server()
        requests = [self._build_request(prompt) for prompt in prompts]
        return self._client.sample(prompts, seeds, requests, self._build_completion)

    def _build_request(self, prompt: Prompt) -> dict[str, Any]:
        if self._chat:
            return {"messages": prompt.to_messages()}
        return {"prompt": prompt.text}

    def _build_completion(self, prompt: Prompt, text: str, choice: Mapping[str, Any]) -> Completion:
        finished = choice["finish_reason"] in STOP_REASONS
        completion = self._student.output_encoder.encode_completion(prompt, text, finished=finished)
        self.passes += len(self._student.sampler.prompt_tokens(prompt)) + len(completion.tokens_T)
        return completion
