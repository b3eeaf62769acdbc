"""Short reviews of artworks, from a grammar in which every sentence can be positive or negative (`reviews.yaml`).

A review is a prefix and a continuation. The prefix is neutral and ends where a verb must follow. Positive and
negative continuations have the same sentences, but take their words from two lists, `WORDS[True]` and `WORDS[False]`.
So the words of a continuation determine exactly how positive it is.
"""

from __future__ import annotations

import re
from functools import cache
from pathlib import Path

import numpy as np
from pydantic import TypeAdapter

from raftdiff.config.yaml_io import read_yaml

from .captions import random_caption

Rules = dict[str, list[str]]  # the alternative expansions of each symbol


def _load_grammar() -> dict[str, Rules]:
    content = read_yaml(Path(__file__).with_suffix(".yaml"))
    sections = TypeAdapter(dict[str, dict[str, str]]).validate_python(content)
    grammar: dict[str, Rules] = {}
    for section, rules in sections.items():
        grammar[section] = {}
        for symbol, alternatives in rules.items():
            grammar[section][symbol] = [" ".join(text.split()) for text in alternatives.split("|")]
    return grammar


_GRAMMAR = _load_grammar()
SENTENCES = _GRAMMAR["sentences"]
WORDS = {True: _GRAMMAR["positive"], False: _GRAMMAR["negative"]}

_SLOT = re.compile(r"\{(\w+)\}")
_SENTENCE_START = re.compile(r"(?<=\. )[a-z]")


def _expand(symbol: str, positive: bool, rng: np.random.Generator) -> str:
    """Expand a symbol of the grammar recursively into random text with the given sentiment."""
    if symbol == "caption":
        return str(random_caption(rng))
    alternatives = WORDS[positive].get(symbol) or SENTENCES[symbol]
    chosen = alternatives[int(rng.integers(len(alternatives)))]
    return _SLOT.sub(lambda slot: _expand(slot[1], positive, rng), chosen)


def random_prefix(rng: np.random.Generator) -> str:
    """Generate the neutral beginning of a review, such as "This small etching of two boats"."""
    text = _expand("opening", positive=True, rng=rng)  # prefixes have no sentiment words
    return text[0].upper() + text[1:]


def random_continuation(rng: np.random.Generator) -> str:
    """Generate the rest of a review after its prefix: 40% are positive, 40% negative and 20% mixed."""
    positive = rng.random() < 0.5
    mixed = rng.random() < 0.2
    if mixed:
        return f"{_expand('verdict', positive, rng)}, but {_expand('detail', not positive, rng)}."
    review = _expand("review", positive, rng)
    return _SENTENCE_START.sub(lambda match: match[0].upper(), review)


def polarity(text: str) -> float:
    """Measure sentiment by counting the grammar's positive and negative words.

    Returns:
        -1 (all negative) to 1 (all positive), or 0 if it has no such word.
    """
    words = re.findall(r"[a-z]+", text.lower())
    num_positive = sum(word in _get_sentiment_words(positive=True) for word in words)
    num_negative = sum(word in _get_sentiment_words(positive=False) for word in words)
    return (num_positive - num_negative) / max(1, num_positive + num_negative)


@cache
def _get_sentiment_words(positive: bool) -> frozenset[str]:
    """Return the words that occur only in positive continuations, or only in negative ones."""
    return frozenset(_collect_words(WORDS[positive]) - _collect_words(WORDS[not positive]) - _collect_words(SENTENCES))


def _collect_words(rules: Rules) -> set[str]:
    words = set()
    for alternatives in rules.values():
        words.update(re.findall(r"[a-z]+", " ".join(alternatives).lower()))
    return words
