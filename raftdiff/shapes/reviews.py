"""Short reviews of artworks, from a grammar in which every sentence can be positive or negative (`reviews.yaml`).

A review is an opening and a continuation. The opening is neutral and ends where a verb must follow. Positive and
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

_GRAMMAR = {
    part: {symbol: [" ".join(one.split()) for one in texts.split("|")] for symbol, texts in symbols.items()}
    for part, symbols in TypeAdapter(dict[str, dict[str, str]])
    .validate_python(read_yaml(Path(__file__).with_suffix(".yaml")))
    .items()
}
SENTENCES = _GRAMMAR["sentences"]
WORDS = {True: _GRAMMAR["positive"], False: _GRAMMAR["negative"]}

_SLOT = re.compile(r"\{(\w+)\}")
_SENTENCE = re.compile(r"(?<=\. )[a-z]")


def _expand(symbol: str, good: bool, rng: np.random.Generator) -> str:
    if symbol == "caption":
        return str(random_caption(rng))
    alternatives = WORDS[good].get(symbol) or SENTENCES[symbol]
    chosen = alternatives[int(rng.integers(len(alternatives)))]
    return _SLOT.sub(lambda slot: _expand(slot[1], good, rng), chosen)


def random_prefix(rng: np.random.Generator) -> str:
    """Generate the neutral beginning of a review, such as "This small etching of two boats"."""
    text = _expand("opening", True, rng)
    return text[0].upper() + text[1:]


def random_continuation(rng: np.random.Generator) -> str:
    """Generate the rest of a review after its opening: 40% are positive, 40% negative and 20% mixed."""
    good, mixed = rng.random() < 0.5, rng.random() < 0.2
    if mixed:
        return f"{_expand('verdict', good, rng)}, but {_expand('detail', not good, rng)}."
    return _SENTENCE.sub(lambda begin: begin[0].upper(), _expand("review", good, rng))


def polarity(text: str) -> float:
    """Measure how positive a continuation is, from -1 to 1, by the words of the grammar; 0 if it has none of them."""
    words = re.findall(r"[a-z]+", text.lower())
    good, bad = (sum(word in _telling_words(side) for word in words) for side in (True, False))
    return (good - bad) / max(1, good + bad)


@cache
def _telling_words(good: bool) -> frozenset[str]:
    """Return the words that occur only in positive continuations, or only in negative ones."""
    own, other, shared = (
        {word for texts in rules.values() for text in texts for word in re.findall(r"[a-z]+", text.lower())}
        for rules in (WORDS[good], WORDS[not good], SENTENCES)
    )
    return frozenset(own - other - shared)
