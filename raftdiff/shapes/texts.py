"""Language tasks of the shapes domain: prompts, completions, and exact scores.

    translation     French: un grand cercle rouge à gauche d'un carré bleu. English:
                    a large red circle left of a blue square
    continuation    Review: This small etching of two boats
                    is charming and witty. The lines look truly elegant.
    caption         Words: circle, left of, red. Caption:
                    a red circle left of an orange square on a gray background

Prompts do not end with white space and completions do not begin with it. They are separated by one space.
"""

from __future__ import annotations

import re
import zlib
from collections.abc import Iterator
from dataclasses import dataclass, replace
from functools import cache
from itertools import product

import numpy as np

from raftdiff.core.types import Json

from . import reviews
from .captions import (
    BACKGROUNDS,
    COLORS,
    NUMBER_WORDS,
    NUMBERS,
    POSITIONS,
    RELATIONS,
    SHAPES,
    SIZES,
    Caption,
    corrupt_caption,
    list_stated_attributes,
    parse_caption,
    pick,
    random_caption,
    try_parse,
)

TASKS = {"translation": "French: {}. English:", "continuation": "Review: {}", "caption": "Words: {}. Caption:"}
"""The form of the prompts of each task."""

# The corpus has deliberate translation errors. Random ones make a model of it often wrong when it samples, and
# systematic ones make it wrong with greedy decoding too.
RANDOM_ERROR_RATE = 0.1  # probability that a stated attribute gets a random other value
SYSTEMATIC_ERROR_RATE = 0.6  # probability that a word in SYSTEMATIC_ERRORS is replaced
SYSTEMATIC_ERRORS = {"above": "below", "below": "above", "purple": "blue"}

_TRANSLATION = re.compile(r"\s*French: (?P<french>.*)\. English:\s*")
_FEMININE = {"cross"}
_NOUNS = {"circle": "cercle", "square": "carré", "triangle": "triangle", "cross": "croix"}
_ADJECTIVES = {  # masculine, feminine; the plural adds an s
    "red": ("rouge", "rouge"),
    "green": ("vert", "verte"),
    "blue": ("bleu", "bleue"),
    "yellow": ("jaune", "jaune"),
    "purple": ("violet", "violette"),
    "small": ("petit", "petite"),
    "large": ("grand", "grande"),
}
_INVARIABLE = {"orange"}  # a noun used as an adjective does not agree
_FRENCH = {
    "two": "deux",
    "three": "trois",
    "four": "quatre",
    "at the top": "en haut",
    "at the bottom": "en bas",
    "on the left": "à gauche",
    "on the right": "à droite",
    "in the center": "au centre",
    "left of": "à gauche",
    "right of": "à droite",
    "above": "au-dessus",
    "below": "au-dessous",
    "white": "blanc",
    "black": "noir",
    "gray": "gris",
    "pink": "rose",
    "cyan": "cyan",
}


def to_french(caption: Caption) -> str:
    """Translate the caption into French.

    >>> to_french(parse_caption("a large red cross left of a blue square on a cyan background"))
    "une grande croix rouge à gauche d'un carré bleu sur un fond cyan"
    """
    if caption.count > 1:
        number = NUMBER_WORDS[caption.count]
        noun = _NOUNS[caption.shape]
        plural = noun if noun[-1] in "sxz" else f"{noun}s"
        text = f"{_FRENCH[number]} {plural} {_inflect(caption.color, caption.shape, plural=True)}"
    else:
        text = _noun_phrase(caption.size, caption.color, caption.shape)
    if caption.position:
        text += f" {_FRENCH[caption.position]}"
    if caption.relation and caption.other_color and caption.other_shape:
        text += f" {_FRENCH[caption.relation]} d'{_noun_phrase(None, caption.other_color, caption.other_shape)}"
    if caption.background:
        text += f" sur un fond {_FRENCH[caption.background]}"
    return text


def _noun_phrase(size: str | None, color: str, shape: str) -> str:
    article = "une" if shape in _FEMININE else "un"
    before = f"{_inflect(size, shape)} " if size else ""
    return f"{article} {before}{_NOUNS[shape]} {_inflect(color, shape)}"


def _inflect(adjective: str, shape: str, *, plural: bool = False) -> str:
    if adjective in _INVARIABLE:
        return adjective
    masculine, feminine = _ADJECTIVES[adjective]
    singular = feminine if shape in _FEMININE else masculine
    return f"{singular}s" if plural else singular


def iter_captions() -> Iterator[Caption]:
    """Yield all 44,496 captions of the grammar that do not name a style."""
    for color, shape, background in product(COLORS, SHAPES, (None, *BACKGROUNDS)):
        bare = Caption(color=color, shape=shape, background=background)
        yield from (replace(bare, count=count) for count in NUMBERS.values())
        for size in (None, *SIZES):
            sized = replace(bare, size=size)
            yield from (replace(sized, position=position) for position in (None, *POSITIONS))
            for relation, other_color, other_shape in product(RELATIONS, COLORS, SHAPES):
                yield replace(sized, relation=relation, other_color=other_color, other_shape=other_shape)


@cache
def _captions_by_french() -> dict[str, Caption]:
    return {to_french(caption): caption for caption in iter_captions()}


def parse_translation_prompt(prompt: str) -> Caption | None:
    """Parse the French caption in a prompt, in any case and with any whitespace. Return None for other prompts."""
    match = _TRANSLATION.fullmatch(prompt)
    return _captions_by_french().get(" ".join(match["french"].lower().split())) if match else None


def judge_translation(english: str, caption: Caption) -> dict[str, bool]:
    """Check an English translation against the reference.

    Returns:
        Whether the two agree on each attribute that either states, or `{"caption": False}` if `english` does not parse.
    """
    translated = try_parse(parse_caption, english)
    if translated is None:
        return {"caption": False}
    return {
        name: getattr(caption, name) == getattr(translated, name)
        for name in {*list_stated_attributes(caption), *list_stated_attributes(translated)}
    }


@dataclass(frozen=True, kw_only=True)
class TextExample:
    """A prompt of one of the tasks, with a completion.

    TextExample(prompt="French: une croix orange. English:", completion="an orange cross")
    """

    prompt: str
    completion: str


def choose_keywords(caption: Caption, rng: np.random.Generator) -> list[str]:
    """Choose one to three of the words that the caption states, in random order."""
    words = []
    for name in list_stated_attributes(caption):
        word = NUMBER_WORDS[caption.count] if name == "count" else getattr(caption, name)
        if word not in words:
            words.append(word)
    count = int(rng.integers(1, 4))
    return [words[index] for index in rng.permutation(len(words))[:count]]


def is_held_out(caption: Caption) -> bool:
    """Return whether a caption is in the 10% that the built-in language model was not trained to translate."""
    return zlib.crc32(str(caption).encode()) % 10 == 0


def random_translation_caption(rng: np.random.Generator, *, unseen: bool = False) -> Caption:
    """Sample a caption to translate.

    Returns:
        A caption as from `random_caption`, except that 40% of the relations also have a size.
    """
    while True:
        caption = random_caption(rng)
        if caption.relation and rng.random() < 0.4:
            caption = replace(caption, size=pick(rng, SIZES))
        if is_held_out(caption) == unseen:
            return caption


def random_text(task: str, rng: np.random.Generator, *, noisy: bool = True) -> TextExample:
    """Sample a training example for one of `TASKS`. With `noisy`, translations have the errors of `mistranslate`."""
    if task == "translation":
        caption = random_translation_caption(rng)
        source = to_french(caption)
        completion = str(mistranslate(caption, rng) if noisy else caption)
    elif task == "continuation":
        source = reviews.random_prefix(rng)
        completion = reviews.random_continuation(rng)
    else:
        caption = random_caption(rng)
        source = ", ".join(choose_keywords(caption, rng))
        completion = str(caption)
    return TextExample(prompt=TASKS[task].format(source), completion=completion)


def mistranslate(caption: Caption, rng: np.random.Generator) -> Caption:
    """Add systematic and random translation errors."""
    for name in list_stated_attributes(caption):
        substitute = SYSTEMATIC_ERRORS.get(getattr(caption, name))
        if substitute and rng.random() < SYSTEMATIC_ERROR_RATE:
            change: dict[str, Json] = {name: substitute}
            caption = replace(caption, **change)
    return corrupt_caption(caption, RANDOM_ERROR_RATE, rng)


def generate_corpus(task: str, count: int, seed: int, *, noisy: bool = True) -> list[TextExample]:
    """Generate `count` examples with `random_text`. They may repeat."""
    rng = np.random.default_rng(seed)
    return [random_text(task, rng, noisy=noisy) for _ in range(count)]
