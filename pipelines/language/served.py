"""Language models on an OpenAI-compatible server: requests for completions, and a teacher that is served."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any, Literal

import torch

from raftdiff.config.schema import RunConfig
from raftdiff.config.sections import ServerConfig
from raftdiff.core.errors import ConfigError, DataError, EndpointError, escape_control_characters, truncate
from raftdiff.core.policy import Sampler
from raftdiff.core.types import Completion, NoiseLevel, Prompt, Sample
from raftdiff.runtime.endpoint import Endpoint, RequestError

from .policy import LanguagePolicy

SEED_RANGE = 1 << 31  # servers take 32-bit seeds
STOP_REASONS = ("stop", "eos_token", "stop_sequence")  # the reasons that servers give for a text that ended by itself


class CompletionClient:
    """Completions from an OpenAI-compatible server, as the settings of sampling ask for them.

    Args:
        address: the address up to and including `/v1`.
        what: what to call the server in messages.
        setting: the setting that has the address, for messages.

    Raises:
        ConfigError: the server's key would travel unencrypted.
    """

    def __init__(self, config: RunConfig, server: ServerConfig, address: str, *, what: str, setting: str) -> None:
        sampling = config.sampling
        self._max_failed = config.max_failed
        self._endpoint = Endpoint(address, "completions", server, what=what, setting=setting)
        self._request: dict[str, Any] = {
            "model": server.model,
            "max_tokens": sampling.max_new_tokens,
            "temperature": sampling.temperature,
            "top_p": sampling.top_p,
            **({"stop": sampling.stop} if sampling.stop else {}),
            **server.extra,
        }

    def sample(
        self,
        prompts: Sequence[Prompt],
        seeds: Sequence[int],
        requests: Sequence[dict[str, Any]],
        complete: Callable[[Prompt, Mapping[str, Any]], Completion],
    ) -> list[Sample]:
        """Request one completion for each prompt and seed. Samples without a text have a flaw.

        Args:
            requests: what each request has besides the settings of sampling, such as the prompt.
            complete: makes a completion of the first choice of a reply. A ConfigError or DataError is a flaw.

        Raises:
            ConfigError: the server refuses the key, or does not know the model or the address.
            EndpointError: the server does not answer, or failed for more than the share `max_failed` of the samples.
        """
        asked = [
            self._request | request | {"seed": seed % SEED_RANGE} for request, seed in zip(requests, seeds, strict=True)
        ]
        answers = self._endpoint.ask(asked, lambda _, choice: (*parse_completion(choice), choice))
        self._check(answers)
        return [_sample(*row, complete) for row in zip(prompts, seeds, answers, strict=True)]

    def _check(self, answers: Sequence[Any]) -> None:
        """Raise EndpointError if too many requests have no answer, so that an outage does not become a round."""
        reasons = Counter(str(answer) for answer in answers if isinstance(answer, RequestError))
        if reasons.total() > self._max_failed * len(answers):
            raise EndpointError(
                f"{reasons.total()} of {len(answers)} requests to {self._endpoint.url} have no answer "
                f"({reasons.most_common(1)[0][0]}); at most the share {self._max_failed:g} may fail (max_failed): fix "
                "the server, and resume"
            )


def _sample(
    prompt: Prompt,
    seed: int,
    answer: tuple[str, str | None, Mapping[str, Any]] | RequestError,
    complete: Callable[[Prompt, Mapping[str, Any]], Completion],
) -> Sample:
    nothing = Completion(tokens_T=torch.zeros(0, dtype=torch.int64), log_prob_T=torch.zeros(0), finished=False)
    sample = Sample(id=f"{prompt.id}-{seed:016x}", prompt=prompt, seed=seed, text="", completion=nothing)
    if isinstance(answer, RequestError):
        return replace(sample, invalid_reason=f"no completion: {answer}")
    text, reason, choice = answer
    sample = replace(sample, text=text)
    if not text.strip():
        return replace(sample, invalid_reason="empty completion")
    if reason not in (*STOP_REASONS, "length"):
        return replace(
            sample,
            invalid_reason=f"the server ended the completion: {truncate(escape_control_characters(str(reason)), 40)}",
        )
    try:
        return replace(sample, completion=complete(prompt, choice))
    except (ConfigError, DataError) as error:  # more tokens than the model can take, or none
        return replace(sample, invalid_reason=str(error))


def parse_completion(choice: Mapping[str, Any]) -> tuple[str, str | None]:
    """Read the text of a completion and the reason why it ended. Raises Fault if the reply has none."""
    try:
        text, reason = choice["text"], choice["finish_reason"]
        for said in (text, "" if reason is None else reason):
            said.encode()  # JSON can hold half of a surrogate pair, which is no text
    except (KeyError, TypeError, AttributeError, UnicodeEncodeError):
        raise RequestError("the reply is no completion", retryable=True) from None
    return text, reason


class ServedModel(Sampler):
    """A teacher on the server at `config.algorithm.teacher`.

    Its completions are encoded in the tokens of the model being trained. Their log-probabilities are unknown: NaN.
    """

    modality: Literal["text"] = "text"

    def __init__(self, config: RunConfig, student: LanguagePolicy) -> None:
        """Raises ConfigError if the server's key would travel unencrypted."""
        algorithm = config.algorithm
        assert algorithm.server is not None and algorithm.teacher is not None
        self.passes = 0
        """Tokens of prompts and completions, in the tokenizer of the model being trained."""
        self.tokenizer, self._student = student.tokenizer, student
        self._server = CompletionClient(
            config, algorithm.server, algorithm.teacher, what="teacher", setting="algorithm.teacher"
        )

    def sample(
        self,
        prompts: Sequence[Prompt],
        seeds: Sequence[int],
        *,
        guidance_scale: float | None = None,
        noise_level: NoiseLevel | None = None,
    ) -> list[Sample]:
        """Generate one completion for each prompt and seed, see `CompletionClient.sample`.

        Servers may write another text for the same seed. `guidance_scale` and `noise_level` have no effect.
        """
        requests = [{"prompt": self._text(prompt)} for prompt in prompts]
        return self._server.sample(prompts, seeds, requests, self._completion)

    def _text(self, prompt: Prompt) -> str:
        """The prompt as the student sees it, without the token at its beginning, which servers add themselves."""
        return self._student.prompt_tokens.apply_template(prompt.text).removeprefix(self.tokenizer.bos_token or "")

    def _completion(self, prompt: Prompt, choice: Mapping[str, Any]) -> Completion:
        finished = choice["finish_reason"] in STOP_REASONS
        completion = self._student.encode_completion(prompt, choice["text"], finished=finished)
        self.passes += len(self._student.prompt_tokens(prompt)) + len(completion.tokens_T)
        return completion
