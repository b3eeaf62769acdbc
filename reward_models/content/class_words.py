"""Find the prompts that name a class, such as "a woman at a desk" for the class "a photo of a woman"."""

from __future__ import annotations

import re
from collections.abc import Sequence

from raftdiff.core.reward import PromptRequirement

FILLER_WORDS = frozenset({"a", "an", "the", "of", "on", "in", "at", "with", "and", "or", "is"})
IRREGULAR_PLURALS = {"man": "men", "woman": "women", "person": "people", "child": "children"}


def list_class_words(classes: Sequence[str]) -> list[str]:
    """Return the words that tell the captions of classes apart.

    >>> list_class_words(["a photo of an animal", "a photo of a vehicle"])
    ['animal', 'vehicle']
    """
    captions = [_split_words(caption) for caption in classes]
    words = dict.fromkeys(word for caption in captions for word in caption)
    return [word for word in words if word not in FILLER_WORDS and not all(word in caption for caption in captions)]


def require_unnamed_class(classes: Sequence[str], skip_words: Sequence[str]) -> PromptRequirement:
    """Leave out the prompts with one of `list_class_words` or `skip_words`, in the singular or the plural."""
    words = list(dict.fromkeys([*list_class_words(classes), *(" ".join(_split_words(word)) for word in skip_words)]))
    forms = [f" {form} " for word in words for form in _list_forms(word)]

    def names_class(text: str) -> bool:
        padded = f" {' '.join(_split_words(text))} "
        return any(form in padded for form in forms)

    return PromptRequirement(
        description=f"a prompt that names no class ({', '.join(words)})",
        check=lambda prompts: [not names_class(prompt.text) for prompt in prompts],
        skips_prompts=True,
    )


def _split_words(text: str) -> list[str]:
    """Split at all but letters and digits, so that `red_hair` and `1girl` of tag lists have two words each."""
    return re.findall(r"[^\W\d_]+|\d+", text.casefold())


def _list_forms(word: str) -> list[str]:
    return [word, f"{word}s", f"{word}es", re.sub("y$", "ies", word), IRREGULAR_PLURALS.get(word, word)]
