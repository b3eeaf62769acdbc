"""A client for the completions API of OpenAI-compatible servers, and a teacher model that uses it."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any, Literal

import torch

from raftdiff.config.schema import RunConfig, ServerConfig
from raftdiff.core.errors import ConfigError, DataError, EndpointError, escape_control_characters, truncate
from raftdiff.core.policy import Sampler
from raftdiff.core.types import Completion, NoiseLevel, Prompt, Sample
from raftdiff.runtime.endpoint import Endpoint, RequestError

from .policy import LanguagePolicy

SEED_RANGE = 2**31  # servers take 32-bit seeds
STOP_REASONS = ("stop", "eos_token", "stop_sequence")  # values of `finish_reason` for a text that was not truncated

CompletionFn = Callable[[Prompt, Mapping[str, Any]], Completion]
"""Builds a completion from a prompt and the first choice of the server's response."""


class CompletionClient:
    """A client that requests completions from an OpenAI-compatible server with the run's sampling settings.

    Args:
        config: the run's configuration.
        server: the model's name on the server, extra request fields, and the connection settings.
        base_url: the URL up to and including `/v1`.
        server_name: the name of the server in messages.
        setting: the setting that holds the URL, for messages.

    Raises:
        ConfigError: the API key would be sent unencrypted.
    """

    def __init__(
        self, config: RunConfig, server: ServerConfig, base_url: str, *, server_name: str, setting: str
    ) -> None:
        sampling = config.sampling
        self._max_failed = config.max_failed
        self._endpoint = Endpoint(base_url, "completions", server, server_name=server_name, setting=setting)
        self._default_fields: dict[str, Any] = {
            "model": server.model,
            "max_tokens": sampling.max_new_tokens,
            "temperature": sampling.temperature,
            "top_p": sampling.top_p,
        }
        if sampling.stop:
            self._default_fields["stop"] = sampling.stop
        self._default_fields.update(server.extra)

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
        responses = self._endpoint.ask(payloads, lambda _, choice: (*parse_completion(choice), choice))
        self._check_failures(responses)
        return [
            _build_sample(prompt, seed, response, build_completion)
            for prompt, seed, response in zip(prompts, seeds, responses, strict=True)
        ]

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


def _build_sample(
    prompt: Prompt,
    seed: int,
    response: tuple[str, str | None, Mapping[str, Any]] | RequestError,
    build_completion: CompletionFn,
) -> Sample:
    """Build a sample from a response: the text, the finish reason and the whole choice, or an error."""
    empty = Completion(tokens_T=torch.zeros(0, dtype=torch.int64), log_prob_T=torch.zeros(0), finished=False)
    sample = Sample(id=f"{prompt.id}-{seed:016x}", prompt=prompt, seed=seed, text="", completion=empty)
    if isinstance(response, RequestError):
        return replace(sample, invalid_reason=f"no completion: {response}")
    text, finish_reason, choice = response
    sample = replace(sample, text=text)
    if not text.strip():
        return replace(sample, invalid_reason="empty completion")
    if finish_reason not in (*STOP_REASONS, "length"):
        printable_reason = truncate(escape_control_characters(str(finish_reason)), 40)
        return replace(sample, invalid_reason=f"the server ended the completion: {printable_reason}")
    try:
        return replace(sample, completion=build_completion(prompt, choice))
    except (ConfigError, DataError) as error:  # too many tokens for the model, or none
        return replace(sample, invalid_reason=str(error))


def parse_completion(choice: Mapping[str, Any]) -> tuple[str, str | None]:
    """Extract the text and the finish reason from a response.

    Args:
        choice: an element of the response's `choices`.

    Returns:
        The text, and the finish reason or None.

    Raises:
        RequestError: a field is missing or is not valid text. The request may be retried.
    """
    try:
        text = choice["text"]
        finish_reason = choice["finish_reason"]
        # `encode` fails for other types than str, and for lone surrogates, which JSON allows.
        text.encode()
        if finish_reason is not None:
            finish_reason.encode()
    except (KeyError, TypeError, AttributeError, UnicodeEncodeError):
        raise RequestError("the reply is not a completion", retryable=True) from None
    return text, finish_reason


class ServedModel(Sampler):
    """A teacher model on the server at `config.algorithm.teacher`.

    Its completions are encoded with the student's tokenizer. Their log-probabilities are unknown and set to NaN.

    Args:
        config: the run's configuration.
        student: the model being trained.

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
        self._client = CompletionClient(
            config, algorithm.server, algorithm.teacher, server_name="teacher", setting="algorithm.teacher"
        )

    def sample(
        self,
        prompts: Sequence[Prompt],
        seeds: Sequence[int],
        *,
        guidance_scale: float | None = None,
        noise_level: NoiseLevel | None = None,
    ) -> list[Sample]:
        """Request one completion for each prompt and seed. See `CompletionClient.sample`.

        A server may return different texts for the same seed. `guidance_scale` and `noise_level` are ignored.
        """
        requests = [{"prompt": self._format_prompt(prompt)} for prompt in prompts]
        return self._client.sample(prompts, seeds, requests, self._build_completion)

    def _format_prompt(self, prompt: Prompt) -> str:
        """Apply the student's chat template, and remove the BOS token, which servers add themselves."""
        text = self._student.prompt_tokens.apply_template(prompt)
        return text.removeprefix(self.tokenizer.bos_token or "")

    def _build_completion(self, prompt: Prompt, choice: Mapping[str, Any]) -> Completion:
        finished = choice["finish_reason"] in STOP_REASONS
        completion = self._student.encode_completion(prompt, choice["text"], finished=finished)
        self.passes += len(self._student.prompt_tokens(prompt)) + len(completion.tokens_T)
        return completion
