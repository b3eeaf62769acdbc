"""Read the log-probabilities of a judge's answers from the most likely tokens that a server lists."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

import numpy as np

from raftdiff.core.types import Json
from raftdiff.runtime.network.endpoint import RequestError

from .judge import Answer, match_answer

VERY_UNLIKELY = -9999.0  # what OpenAI and vLLM report in place of a very low log-probability
VERY_UNLIKELY_GAP = 14.0  # such an answer counts as this many nats below all other tokens, to keep margins in scale
MIN_UNLISTED_PROB = 1e-6  # the listed probabilities may add up to 1 by rounding
MAX_UNLISTED_RATIO = 0.1  # of the probability that the unlisted answers may have, to that of the listed ones


@dataclass(frozen=True, kw_only=True)
class ListedAnswers:
    """What a list of the most likely tokens says about the valid answers. All values are in nats."""

    answers: Sequence[str]
    """The valid answers."""
    log_probs: Mapping[str, float]
    """The log-probability of each answer that is in the list."""
    cutoff: float
    """The lowest log-probability in the list, which no other token exceeds."""
    remainder: float
    """The log-probability of all other tokens together."""

    @property
    def unlisted(self) -> list[str]:
        """The answers that are not in the list."""
        return [answer for answer in self.answers if answer not in self.log_probs]

    def merge_restricted(self, restricted: ListedAnswers) -> ListedAnswers:
        """Add the unlisted answers from a reply that was restricted to the valid answers.

        Args:
            restricted: the answers in that reply. The server may have normalized them over the allowed tokens.

        Returns:
            The answers of both lists, on the scale of this one. If this one has none, the scale is an upper bound.
        """
        if not restricted.log_probs:
            return self
        best = max(restricted.log_probs, key=restricted.log_probs.__getitem__)
        shift = min(0.0, self.log_probs.get(best, self.cutoff) - restricted.log_probs[best])
        shifted = {answer: log_prob + shift for answer, log_prob in restricted.log_probs.items()}
        return replace(self, log_probs={**shifted, **self.log_probs})

    def to_answer(self) -> Answer:
        """Return the log-probability of every answer. The unlisted ones share the most that the list leaves them.

        Raises:
            RequestError: the unlisted answers may be likely enough to change the result.
        """
        unlisted = self.unlisted
        if not unlisted:
            return {answer: self.log_probs[answer] for answer in self.answers}
        bound = min(self.cutoff, self.remainder - math.log(len(unlisted)))
        listed_prob = sum(math.exp(log_prob) for log_prob in self.log_probs.values())
        if len(unlisted) * math.exp(bound) >= MAX_UNLISTED_RATIO * listed_prob:
            raise RequestError(
                f"the server lists too few tokens to weigh the answers {', '.join(self.answers)}; use a model that "
                "follows the instruction, a vLLM or llama.cpp server, or the judge `local`"
            )
        return {answer: self.log_probs.get(answer, bound) for answer in self.answers}


def has_log_probs(choice: Json) -> bool:
    """Return True if an element of a chat completion's `choices` lists the most likely tokens."""
    try:
        return bool(choice["logprobs"]["content"][0]["top_logprobs"])
    except (KeyError, IndexError, TypeError):
        return False


def read_first_top_tokens(choice: Json) -> dict[str, float]:
    """Return the log-probabilities of the likely first tokens of a reply. Empty if the server lists no valid ones."""
    try:
        listed = {top["token"]: _to_float(top["logprob"]) for top in choice["logprobs"]["content"][0]["top_logprobs"]}
    except (KeyError, IndexError, TypeError, OverflowError):
        return {}
    return {str(token): log_prob for token, log_prob in listed.items() if VERY_UNLIKELY < log_prob <= 0}


def read_listed_answers(choice: Json, text: str, answers: Sequence[str]) -> ListedAnswers:
    """Read the distribution of the first token of a reply's text, whichever token the model chose there.

    Args:
        choice: an element of a chat completion's `choices`.
        text: its text, without the thinking and the surrounding whitespace.
        answers: the valid answers. Their spellings (`list_spellings`), with and without whitespace, are added up.

    Returns:
        The answers among the most likely tokens.

    Raises:
        RequestError: the log-probabilities are missing, invalid, or not those of the text.
    """
    if not has_log_probs(choice):
        raise RequestError("the reply has no log-probabilities")
    try:
        entries = choice["logprobs"]["content"]
        entry = entries[_find_first_token([entry["token"] for entry in entries], text)]
        top_tokens = [(top["token"].strip(), _to_float(top["logprob"])) for top in entry["top_logprobs"]]
    except (KeyError, TypeError, AttributeError, OverflowError):
        raise RequestError("the reply is not a chat completion", retryable=True) from None
    if not all(log_prob <= 0 for _, log_prob in top_tokens):
        raise RequestError("a log-probability in the reply is above 0 or not a number")

    known = [log_prob for _, log_prob in top_tokens if log_prob > VERY_UNLIKELY]
    top_answers = [(answer, log_prob) for token, log_prob in top_tokens if (answer := match_answer(token, answers))]
    log_probs: dict[str, float] = {}
    for answer, log_prob in top_answers:
        if log_prob > VERY_UNLIKELY:
            log_probs[answer] = min(0.0, float(np.logaddexp(log_probs.get(answer, -math.inf), log_prob)))
    very_unlikely = {answer for answer, _ in top_answers} - log_probs.keys()
    if not known or (very_unlikely and not log_probs):
        raise RequestError("no answer has a log-probability above -9999")
    log_probs |= dict.fromkeys(sorted(very_unlikely), min(known) - VERY_UNLIKELY_GAP)
    unlisted_prob = max(1 - sum(math.exp(log_prob) for log_prob in known), MIN_UNLISTED_PROB)
    return ListedAnswers(answers=answers, log_probs=log_probs, cutoff=min(known), remainder=math.log(unlisted_prob))


def _find_first_token(tokens: Sequence[str], text: str) -> int:
    """Return the index of the token that begins the text. Search backwards, because the thinking may quote it."""
    generated = "".join(tokens)
    end = len(generated)
    for index in reversed(range(len(tokens))):
        stripped = tokens[index].lstrip()
        if stripped and generated.startswith(text, end - len(stripped)):
            return index
        end -= len(tokens[index])
    raise RequestError("the log-probabilities in the reply are not those of its text")


def _to_float(value: object) -> float:
    """Convert a JSON number to a float. Raise TypeError for other types, and OverflowError for huge integers."""
    if isinstance(value, bool) or not isinstance(value, int | float):
        raise TypeError(value)
    return float(value)
