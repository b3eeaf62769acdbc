"""Find the prompts that name a class, such as "a woman at a desk" for the class "a photo of a woman"."""

from __future__ import annotations

import re
from collections.abc import Sequence
from itertools import dropwhile, takewhile

from raftdiff.core.reward import PromptRequirement

# Captions that differ in one of these are told apart by what it refers to.
RELATIONS = frozenset({"with", "without", "no", "not", "non", "on", "in", "at", "under", "above", "below", "behind"})
ARTICLES = frozenset({"a", "an", "the", "any"})
FILLER_WORDS = RELATIONS | ARTICLES | {"of", "and", "or", "is", "are", "has", "have", "who", "that", "which"}
IRREGULAR_PLURALS = {"man": "men", "woman": "women", "person": "people", "child": "children"}
IRREGULAR_SINGULARS = {plural: singular for singular, plural in IRREGULAR_PLURALS.items()}
MIN_COMPOUND_END = 5  # letters of a word that also counts in "businesswoman". "man" would in "human"
WITHOUT_SPACES = "\u3040-\u9fff"  # Chinese and Japanese, in which each character counts as a word


def list_class_words(classes: Sequence[str]) -> list[str]:
    """Return the words that tell the captions of classes apart, or else the captions themselves.

    >>> list_class_words(["a photo of an animal", "a photo of a vehicle"])
    ['animal', 'vehicle']
    >>> list_class_words(["a person with glasses", "a person without glasses"])
    ['glasses']
    """
    captions = [_split_words(caption) for caption in classes]
    words = []
    for caption in captions:
        for index, word in enumerate(caption):
            if all(word in other for other in captions):
                continue
            if word in RELATIONS:
                words.append(_find_referent(word, caption[index + 1 :]))
            elif word not in FILLER_WORDS:
                words.append(word)
    return list(dict.fromkeys(words or map(" ".join, captions)))


def _find_referent(relation: str, following: Sequence[str]) -> str:
    """Return the word that a relation refers to: `hat` in "without a red hat at noon", `smoking` in "non-smoking"."""
    without_articles = [word for word in following if word not in ARTICLES]
    from_first_word = dropwhile(FILLER_WORDS.__contains__, without_articles)
    phrase = list(takewhile(lambda word: word not in FILLER_WORDS, from_first_word)) or [relation]
    return phrase[0] if relation == "non" else phrase[-1]


def require_unnamed_class(
    classes: Sequence[str], skip_words: Sequence[str], keep_words: Sequence[str]
) -> PromptRequirement:
    """Leave out the prompts with one of `list_class_words` or `skip_words` outside of their `keep_words`."""
    words = list(dict.fromkeys([*list_class_words(classes), *map(_normalize, skip_words)]))
    naming = _compile_phrases(words)
    kept = _compile_phrases([_normalize(phrase) for phrase in keep_words])

    def names_class(text: str) -> bool:
        return bool(naming.search(kept.sub("|", _normalize(text))))

    return PromptRequirement(
        description=f"a prompt that names no class ({', '.join(words)}; see its options skip_words and keep_words)",
        check=lambda prompts: [not names_class(prompt.text) for prompt in prompts],
        skips_prompts=True,
    )


def _compile_phrases(phrases: Sequence[str]) -> re.Pattern[str]:
    """Return a pattern for the phrases, also inflected or ending a compound. Without phrases, it never matches."""
    patterns = []
    for phrase in sorted(filter(None, phrases), key=len, reverse=True):
        start = r"\w*" if len(phrase) >= MIN_COMPOUND_END else ""
        patterns += [start + re.escape(form) for form in _list_forms(phrase)]
    return re.compile(rf"\b(?:{'|'.join(patterns) or '(?!)'})\b")


def _normalize(text: str) -> str:
    return " ".join(_split_words(text))


def _split_words(text: str) -> list[str]:
    """Split at all but letters and digits, so that `red_hair` and `1girl` of tag lists have two words each."""
    return re.findall(rf"[{WITHOUT_SPACES}]|[^\W\d_{WITHOUT_SPACES}]+|\d+", text.casefold())


def _list_forms(word: str) -> list[str]:
    plurals = [f"{word}s", f"{word}es", re.sub("y$", "ies", word), IRREGULAR_PLURALS.get(word, word)]
    singulars = [re.sub(r"(?<=\w\w[^s])s$", "", word), re.sub("ies$", "y", word), IRREGULAR_SINGULARS.get(word, word)]
    adjectives = [word.removesuffix("e") + ending for ending in ("ed", "er", "est")]
    return [word, *plurals, *singulars, *adjectives]
