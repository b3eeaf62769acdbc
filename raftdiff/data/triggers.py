"""Add and remove triggers: the words that call up a subject of a LoRA.

A LoRA has one trigger for each subject. A trigger with commas consists of several phrases, which are all needed.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Sequence
from itertools import groupby

from .webui_syntax import strip_webui_syntax

PLACEHOLDER = re.compile(r"\[(?:trigger|name)\]")  # as in ai-toolkit
# Chinese, Japanese and Korean put no space after a trigger, so their characters end a word.
_LETTER = r"[^\W\u3040-\u9fff\uac00-\ud7af]"
_WORD = re.compile(rf"{_LETTER}+")
_COMMA = re.compile(r"[,\uff0c\u3001]")  # also those of Chinese and Japanese


def split_tags(text: str) -> list[str]:
    """Return the parts of a text between its commas."""
    return [tag.strip() for tag in _COMMA.split(text) if tag.strip()]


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
    """Remove the triggers from a plain text.

    As in DreamBooth and kohya's folders, a phrase is an identifier followed by its class. Inside a sentence, which
    needs the noun, the class stays.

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
        class_name = phrase.partition(" ")[2]
        text = class_name.join(pattern.split(text))
        text = " ".join(text.split())
    return text


def match_folder_name(name: str, captions: Collection[str]) -> str | None:
    """Return the trigger that a folder such as `10_sks dog` states, as its captions spell it.

    kohya's trainers ignore the name if there are captions, so it may also be something like `10_images`.

    Args:
        name: the name of the folder after its number.
        captions: those of the images in the folder.

    Returns:
        The name, or the words before its class if only these are a tag. None if no caption has either.

    Example:
        >>> [match_folder_name(name, ["mirelle, 1girl"]) for name in ("mirelle", "mirelle woman", "images")]
        ['mirelle', 'mirelle', None]
    """
    if not captions or any(PLACEHOLDER.search(caption) for caption in captions):
        return name
    words = name.replace("_", " ").split()
    for spelling in (name, " ".join(words)):
        if any(has_trigger(caption, spelling) for caption in captions):
            return spelling or None
    tags = {tag.lower() for caption in captions for tag in split_tags(caption)}
    prefixes = [" ".join(words[:count]) for count in range(len(words) - 1, 0, -1)]
    return next((prefix for prefix in prefixes if prefix.lower() in tags), None)


def list_shared_tags(captions: Sequence[str]) -> list[str]:
    """Return the tags that all captions have, in any case. A single caption shares none.

    Example:
        >>> list_shared_tags(["1girl, Mirelle, hat", "mirelle, sea, 1girl"])
        ['1girl', 'Mirelle']
    """
    if len(captions) < 2:
        return []
    shared = {tag.lower(): tag for tag in split_tags(captions[0])}
    for caption in captions[1:]:
        tags = {tag.lower() for tag in split_tags(caption)}
        shared = {key: tag for key, tag in shared.items() if key in tags}
    return list(shared.values())


def list_shared_words(captions: Sequence[str]) -> list[str]:
    """Return the runs of words in the first caption that all others have too. A single caption shares none.

    Example:
        >>> list_shared_words(["ohwx man at sea", "photo of ohwx man"])
        ['ohwx man']
    """
    if len(captions) < 2:
        return []
    shared = set.intersection(*(set(_WORD.findall(caption.lower())) for caption in captions))
    runs = groupby(_WORD.findall(captions[0]), key=lambda word: word.lower() in shared)
    return list(dict.fromkeys(" ".join(words) for is_shared, words in runs if is_shared))
