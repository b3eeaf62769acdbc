"""Tell which texts a scorer reads in full: those that fit into its context, in a script that it has learned."""

from __future__ import annotations

import unicodedata
from collections.abc import Callable, Sequence

import torch

MIN_MULTILINGUAL_VOCABULARY = 100_000  # tokens. English models have 30,000 to 50,000, and multilingual ones 250,000


def can_read(texts: Sequence[str], tokenize: Callable[[list[str]], torch.Tensor], vocab_size: int) -> list[bool]:
    """Return for each text whether a model reads all of it. Other languages in Latin letters pass for English.

    Args:
        texts: N texts.
        tokenize: returns the token ids of texts, [N, T], padded or truncated to the model's context.
        vocab_size: the number of the model's tokens.
    """
    if not texts:
        return []
    # A further word changes nothing once the context is full.
    has_room_N = (tokenize(list(texts)) != tokenize([f"{text} a" for text in texts])).any(dim=1)
    is_multilingual = vocab_size >= MIN_MULTILINGUAL_VOCABULARY
    return [
        bool(has_room) and (is_multilingual or _is_latin(text))
        for text, has_room in zip(texts, has_room_N, strict=True)
    ]


def _is_latin(text: str) -> bool:
    letters = filter(str.isalpha, unicodedata.normalize("NFKD", text))
    return all(unicodedata.name(letter, "").startswith(("LATIN", "MODIFIER")) for letter in letters)
