"""Add, remove and detect triggers: the words that call up a subject of a LoRA.

A LoRA has one trigger for each subject. A trigger with commas consists of several phrases, which are all needed.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterator, Sequence
from itertools import takewhile

from .webui_syntax import strip_webui_syntax

PLACEHOLDER = re.compile(r"\[(?:trigger|name)\]")  # as in ai-toolkit
MIN_CAPTION_FRACTION = 0.8  # that have a made-up trigger; it may have been forgotten in the others
MAX_TRIGGER_WORDS = 4

_ARTICLE = re.compile(r"an?|the|ein(e[mnr]?)?|der|die|das|een|un[aeo]?|uma?|l[ae]|[ei]l", re.IGNORECASE)
# Captions share these words whatever they show.
_FILLER_WORD = re.compile(
    rf"{_ARTICLE.pattern}|this|that|there|it|its|his|her|their|is|are|has|and|or"
    r"|of|on|in|at|by|to|for|from|with|as|near|under"
    r"|photo|photograph|picture|image|portrait|shot|view|close-up|shows?|showing|background|wearing|sitting|standing"
    r"|\d+|\d(girl|boy)s?|solo|masterpiece|best|high|quality|score_\w+|\d+(k|d|mm)|hdr?|dslr|raw|tv|n?sfw"
    r"|foto|jpg|png|rgb|lcd|crt|vhs|dvd|rpg|mrs",
    re.IGNORECASE,
)
# Such as sks, p3rson, [V], <cat-toy>, and two customary ones with a vowel.
_MADE_UP_WORD = re.compile(r"[b-df-hj-np-tv-xz]{3,}|\w*[a-z]\d+[a-z]\w*|\[.+\]|<.+>|ohwx|tok", re.IGNORECASE)
# Chinese, Japanese and Korean put no space after a trigger, so their characters end a word.
_LETTER = r"[^\W\u3040-\u9fff\uac00-\ud7af]"
_TOKEN = re.compile(rf"\[\w+\]|<[\w-]+>|\([\w ]+\)|{_LETTER}+(?:[-']\w\w+)*|\S")


def split_tags(text: str) -> list[str]:
    """Return the parts of a text between its commas."""
    return [tag.strip() for tag in text.split(",") if tag.strip()]


def _list_phrases(trigger: str) -> list[str]:
    return split_tags(strip_webui_syntax(trigger))


def _compile_phrase(phrase: str) -> re.Pattern[str]:
    return re.compile(rf"(?<!{_LETTER}){re.escape(phrase)}(?!{_LETTER})", re.IGNORECASE)


def has_trigger(text: str, trigger: str) -> bool:
    """Return whether a plain text has all phrases of a trigger, as whole words in any case."""
    return all(_compile_phrase(phrase).search(text) for phrase in _list_phrases(trigger))


def add_trigger(text: str, triggers: Sequence[str], index: int = 0) -> str:
    """Put a trigger in place of `[trigger]`, or else in front of a plain text, unless the text has one already.

    Args:
        text: a prompt or caption.
        triggers: the trigger of each subject, if any.
        index: the position of the text in its list. Texts that name no subject get the triggers in turn.

    Example:
        >>> [add_trigger(text, ["sks"]) for text in ("a SKS dog", "two desks", "a [trigger] dog")]
        ['a SKS dog', 'sks, two desks', 'a sks dog']
    """
    if not triggers:
        return text
    start = index % len(triggers)
    candidates = [_list_phrases(trigger) for trigger in (*triggers[start:], *triggers[:start])]
    text = PLACEHOLDER.sub(lambda _: ", ".join(candidates[0]), text)
    if any(has_trigger(text, trigger) for trigger in triggers):
        return text
    phrases = max(candidates, key=lambda phrases: sum(has_trigger(text, phrase) for phrase in phrases))
    missing = [phrase for phrase in phrases if not has_trigger(text, phrase)]
    return ", ".join([*missing, text] if text else missing)


def remove_triggers(text: str, triggers: Sequence[str]) -> str:
    """Remove the triggers from a plain text. Where it needs a noun, the class that a trigger names stays.

    Example:
        >>> [remove_triggers(text, ["sks dog"]) for text in ("sks dog, a castle", "a sks dog at sea", "sks dog")]
        ['a castle', 'a dog at sea', 'dog']
    """
    phrases = [phrase for trigger in triggers for phrase in _list_phrases(trigger)]
    for phrase in sorted(phrases, key=len, reverse=True):
        pattern = _compile_phrase(phrase)
        if not pattern.search(text):
            continue
        text = ", ".join(tag for tag in split_tags(text) if not pattern.fullmatch(tag)) or text
        class_words = [word for word in phrase.split() if not is_made_up(word)] if is_made_up(phrase) else []
        text = " ".join(class_words).join(pattern.split(text))
        text = " ".join(text.split())
    return text


def is_made_up(phrase: str) -> bool:
    """Return whether a phrase has a word that looks invented for a subject, such as `sks`."""
    return any(_MADE_UP_WORD.fullmatch(word) and _is_content(word) for word in re.split(r"[\s_]", phrase))


def _is_content(token: str) -> bool:
    return len(token) > 1 and not _FILLER_WORD.fullmatch(token)


def find_shared_phrase(captions: Sequence[str]) -> str | None:
    """Find the phrase that stands for the subject of at least two captions.

    Returns:
        A phrase with a made-up word that nearly all captions have, or else a name that all have, or None.

    Example:
        >>> find_shared_phrase(["a woman in zwx style", "photo of a woman at sea, zwx style"])
        'zwx style'
    """
    if len(captions) < 2:
        return None
    counts: Counter[str] = Counter()
    spellings: dict[str, str] = {}
    for caption in captions:
        phrases = list(_iter_phrases(caption))
        counts.update({phrase.lower() for phrase in phrases})
        for phrase in phrases:
            spellings.setdefault(phrase.lower(), phrase)
    made_up = [key for key in spellings if counts[key] >= MIN_CAPTION_FRACTION * len(captions) and is_made_up(key)]
    if made_up:
        return spellings[max(made_up, key=lambda key: counts[key])]
    names = {_find_leading_name(caption) for caption in captions}
    if "" in names:
        names.clear()
    last_tags = {caption.rpartition(",")[2].strip().lower() for caption in captions}
    if len(last_tags) == 1:
        names |= last_tags
    return next((phrase for key, phrase in spellings.items() if key in names and counts[key] == len(captions)), None)


def _find_leading_name(caption: str) -> str:
    """Return the first phrase of a caption in lowercase, or "" if an article shows that it is no name."""
    tokens = _TOKEN.findall(caption.lower())
    fillers = list(takewhile(lambda token: not _is_content(token), tokens))
    if fillers and _ARTICLE.fullmatch(fillers[-1]):
        return ""
    return " ".join(takewhile(_is_content, tokens[len(fillers) :]))


def _iter_phrases(caption: str) -> Iterator[str]:
    """Yield the runs of words without fillers and punctuation, from left to right, the longest first."""
    tokens = list(_TOKEN.finditer(caption))
    is_content = [_is_content(token[0]) for token in tokens]
    for start, first in enumerate(tokens):
        for stop in range(min(start + MAX_TRIGGER_WORDS, len(tokens)), start, -1):
            if all(is_content[start:stop]):
                yield caption[first.start() : tokens[stop - 1].end()]
