"""The prompts of the embedded world."""

from __future__ import annotations

import re
from collections.abc import Callable, Hashable, Iterator, Mapping
from dataclasses import replace
from typing import TypeVar

import numpy as np
import torch

from raftdiff.core.errors import ConfigError
from raftdiff.core.registry import suggest_name
from raftdiff.core.types import Prompt
from raftdiff.data.input_images import store_input_image
from raftdiff.storage.files import get_cache_path

from .captions import (
    BACKGROUNDS,
    COLORS,
    POSITIONS,
    RELATIONS,
    SHAPES,
    SIZES,
    Caption,
    random_caption,
    random_rich_caption,
)
from .edits import EDIT_KINDS, judge_edit, random_edit
from .scenes import render
from .texts import TASKS, random_text

Item = TypeVar("Item", bound=Hashable)
_BARE = [Caption(color=color, shape=shape) for color in COLORS for shape in SHAPES]
_OPEN = [replace(caption, background=background) for caption in _BARE for background in (None, *BACKGROUNDS)]
_WITH_BACKGROUND = 1 + len(BACKGROUNDS)
_DISTINCT = {
    "single": len(_BARE) * (1 + len(SIZES)) * (1 + len(POSITIONS)) * _WITH_BACKGROUND,
    "count": len(_BARE) * 2 * _WITH_BACKGROUND,  # two and three
    "relation": len(_BARE) * len(RELATIONS) * (len(COLORS) - 1) * len(SHAPES) * _WITH_BACKGROUND,
    "bare": len(_BARE),
    "open": len(_OPEN),
    "rich": 4000,  # there are more
}
_DISTINCT["all"] = _DISTINCT["single"] + _DISTINCT["count"] + _DISTINCT["relation"]
_DISTINCT_EDITS = dict.fromkeys((*EDIT_KINDS, "all"), 4000)  # there are more, each with a picture
_DISTINCT_TEXTS = dict.fromkeys(TASKS, 4000)  # there are more, but sampling all of them takes too long


def captions(source: str) -> Iterator[Prompt]:
    """Generate distinct captions from a source `KIND[/COUNT[/SEED]]`.

    KIND is single, count, relation, all, bare, open or rich:

    - `bare` is "a COLOR SHAPE"; `open` is the same with or without a background, without size and position.
    - `rich` is like `all`, with up to four objects and with styles.

    COUNT is 64 by default, or all captions if there are fewer. SEED is 0 by default. A larger COUNT starts with the
    same prompts as a smaller one.

    Raises:
        ConfigError: the kind is unknown, or it does not have that many captions.
    """
    kind, wanted, rng = _parse_source("shapes", source, _DISTINCT)
    chosen: Iterator[Caption]
    if kind in ("bare", "open"):
        listed = _BARE if kind == "bare" else _OPEN
        chosen = (listed[i] for i in rng.permutation(len(listed))[:wanted])
    elif kind == "rich":
        chosen = _distinct(lambda: random_rich_caption(rng), wanted)
    else:
        chosen = _distinct(lambda: random_caption(rng, None if kind == "all" else kind), wanted)
    return (Prompt(text=str(caption), metadata={"kind": caption.kind}) for caption in chosen)


def texts(source: str) -> Iterator[Prompt]:
    """Generate distinct prompts of a language task from a source `TASK[/COUNT[/SEED]]`, as in `captions`.

    TASK is translation, continuation or caption. Raises ConfigError like `captions`.
    """
    task, wanted, rng = _parse_source("shapes-text", source, _DISTINCT_TEXTS)
    asked = _distinct(lambda: random_text(task, rng).prompt, wanted)
    return (Prompt(text=text, metadata={"task": task}) for text in asked)


def edits(source: str) -> Iterator[Prompt]:
    """Generate instructions, each with a picture to edit, from a source `KIND[/COUNT[/SEED]]`, as in `captions`.

    KIND is color, size, position, remove or all. The pictures are kept in the user's cache.

    Raises:
        ConfigError: like `captions`.
        StorageError: a picture cannot be written.
    """
    kind, wanted, rng = _parse_source("shapes-edit", source, _DISTINCT_EDITS)
    return _generate_edits(kind, wanted, rng)


def _parse_source(name: str, source: str, limits: Mapping[str, int]) -> tuple[str, int, np.random.Generator]:
    kind, *numbers = source.split("/")
    where = f"{name}:{source}"
    if kind not in limits:
        raise ConfigError(f"{where}: unknown kind {kind!r}{suggest_name(kind, limits)} (there are {', '.join(limits)})")
    if len(numbers) > 2 or not all(re.fullmatch("[0-9]{1,18}", number) for number in numbers):
        raise ConfigError(f"{where}: write {name}:KIND/COUNT/SEED with whole numbers, such as {name}:{kind}/24/1")
    wanted = int(numbers[0]) if numbers else min(64, limits[kind])
    if not 1 <= wanted <= limits[kind]:
        raise ConfigError(f"{where}: there are 1 to {limits[kind]} prompts of the kind {kind}, not {wanted}")
    return kind, wanted, np.random.default_rng(int(numbers[1]) if len(numbers) == 2 else 0)


def _distinct(sample: Callable[[], Item], wanted: int) -> Iterator[Item]:
    """Sample until there are as many different items."""
    seen: set[Item] = set()
    while len(seen) < wanted:
        item = sample()
        if item not in seen:
            seen.add(item)
            yield item


def _generate_edits(kind: str, wanted: int, rng: np.random.Generator) -> Iterator[Prompt]:
    folder = get_cache_path("shapes-edit")
    kinds = [one for one in EDIT_KINDS if kind in (one, "all")]
    for index in range(wanted):
        while True:
            edit, before, _ = random_edit(rng, kinds[index % len(kinds)])
            pixels = render(before)
            if judge_edit(pixels, pixels, edit) is not None:  # the judge can read nearly all pictures
                break
        picture = store_input_image(torch.from_numpy(pixels).permute(2, 0, 1), folder)
        yield Prompt(text=str(edit), metadata={"kind": edit.kind}, input_images={"image": (picture,)})
