"""Recognize the spellings of one prompt, which must not be on both sides of a split."""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Sequence
from dataclasses import replace

from raftdiff.core.types import Prompt

# Other symbols can be the whole difference, as between 3-2 and 3*2.
_SEPARATORS = re.compile(r"""(?:[\s.,;:!?'"_‘’“”«»。、\u200b\ufeff]|(?<=[^\W\d])[-\u2010-\u2014](?=[^\W\d]))+""")  # noqa: RUF001


def get_spelling_key(prompt: Prompt) -> str:
    """Return an id that ignores letter case, spaces and punctuation.

    >>> get_spelling_key(Prompt(text="A red-haired  man.")) == get_spelling_key(Prompt(text="a red haired man"))
    True
    """
    messages = tuple({**message, "content": _normalize(message["content"])} for message in prompt.messages)
    return replace(prompt, text=_normalize(prompt.text), messages=messages).id


def label_spellings(prompts: Sequence[Prompt]) -> list[str]:
    """Return for each prompt the lowest id among its spellings in the list, which is its own if there is no other."""
    keys = [get_spelling_key(prompt) for prompt in prompts]
    lowest: dict[str, str] = {}
    for key, prompt in zip(keys, prompts, strict=True):
        lowest[key] = min(lowest.get(key, prompt.id), prompt.id)
    return [lowest[key] for key in keys]


def _normalize(text: str) -> str:
    return _SEPARATORS.sub(" ", unicodedata.normalize("NFKC", text).casefold()).strip()
