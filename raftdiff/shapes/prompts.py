"""The prompt sources `shapes`, `shapes-text` and `shapes-edit`."""

from __future__ import annotations

import re
from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import TypeVar

import numpy as np
import torch

from raftdiff.core.errors import ConfigError
from raftdiff.core.suggestions import suggest_name
from raftdiff.core.types import Prompt
from raftdiff.data.input_images import store_input_image
from raftdiff.storage.cache_paths import get_cache_path

from .captions import (
    BACKGROUNDS,
    COLORS,
    POSITIONS,
    RELATIONS,
    SHAPES,
    SIZES,
    Caption,
    parse_caption,
    random_caption,
    random_rich_caption,
    try_parse,
)
from .edits import EDIT_KINDS, judge_edit, random_edit
from .scenes import render
from .texts import TASKS, random_text

Item = TypeVar("Item", bound=Hashable)
_BARE = [Caption(color=color, shape=shape) for color in COLORS for shape in SHAPES]
_OPEN = [replace(caption, background=background) for caption in _BARE for background in (None, *BACKGROUNDS)]
_NUM_BACKGROUND_CHOICES = 1 + len(BACKGROUNDS)
_MAX_CAPTIONS = {
    "single": len(_BARE) * (1 + len(SIZES)) * (1 + len(POSITIONS)) * _NUM_BACKGROUND_CHOICES,
    "count": len(_BARE) * 2 * _NUM_BACKGROUND_CHOICES,  # two and three
    "relation": len(_BARE) * len(RELATIONS) * (len(COLORS) - 1) * len(SHAPES) * _NUM_BACKGROUND_CHOICES,
    "bare": len(_BARE),
    "open": len(_OPEN),
    "rich": 4000,  # there are more
}
_MAX_CAPTIONS["all"] = _MAX_CAPTIONS["single"] + _MAX_CAPTIONS["count"] + _MAX_CAPTIONS["relation"]
_MAX_EDITS = dict.fromkeys((*EDIT_KINDS, "all"), 4000)  # there are more, each with an input image
_MAX_TEXTS = dict.fromkeys(TASKS, 4000)  # there are more, but sampling all of them takes too long


def captions(source: str) -> Iterator[Prompt]:
    """Generate distinct captions.

    Args:
        source: `KIND[/COUNT[/SEED]]`. KIND is `single`, `count`, `relation`, `all` (a mix of these), `bare` ("a COLOR
            SHAPE"), `open` (bare, with an optional background) or `rich` (all, with up to four objects and styles).
            COUNT defaults to 64, or to all captions if there are fewer, and SEED to 0.

    Returns:
        The prompts. A larger COUNT starts with the same prompts as a smaller one.

    Raises:
        ConfigError: the source is malformed, or asks for more prompts than there are.
    """
    kind, count, rng = _parse_source("shapes", source, _MAX_CAPTIONS)
    chosen: Iterator[Caption]
    if kind in ("bare", "open"):
        pool = _BARE if kind == "bare" else _OPEN
        chosen = (pool[index] for index in rng.permutation(len(pool))[:count])
    elif kind == "rich":
        chosen = _sample_distinct(lambda: random_rich_caption(rng), count)
    else:
        chosen = _sample_distinct(lambda: random_caption(rng, None if kind == "all" else kind), count)
    return (Prompt(text=str(caption), metadata={"kind": caption.kind}) for caption in chosen)


def texts(source: str) -> Iterator[Prompt]:
    """Generate distinct prompts for a language task.

    Args:
        source: `TASK[/COUNT[/SEED]]`, as in `captions`. TASK is `translation`, `continuation` or `caption`.

    Raises:
        ConfigError: the source is malformed, or asks for more prompts than there are.
    """
    task, count, rng = _parse_source("shapes-text", source, _MAX_TEXTS)
    prompts = _sample_distinct(lambda: random_text(task, rng).prompt, count)
    return (Prompt(text=text, metadata={"task": task}) for text in prompts)


def edits(source: str) -> Iterator[Prompt]:
    """Generate edit instructions with their input images.

    Args:
        source: `KIND[/COUNT[/SEED]]`, as in `captions`. KIND is `color`, `size`, `position`, `remove` or `all`.

    Returns:
        The prompts. Their images are stored in the user's cache.

    Raises:
        ConfigError: the source is malformed, or asks for more prompts than there are.
        StorageError: an image cannot be written.
    """
    kind, count, rng = _parse_source("shapes-edit", source, _MAX_EDITS)
    return _generate_edits(kind, count, rng)


def list_other_kinds(prompts: Sequence[Prompt], modality: str, count: int) -> list[Prompt]:
    """Return about `count` captions, or prompts of language tasks, of the kinds that none of `prompts` has."""
    if modality == "text":
        generate = texts
        used = {prompt.metadata.get("task") for prompt in prompts}
        kinds = [task for task in TASKS if task not in used]
    else:
        generate = captions
        used = {caption.kind for prompt in prompts if (caption := try_parse(parse_caption, prompt.text))}
        kinds = [kind for kind in ("single", "count", "relation") if kind not in used]
    return [prompt for kind in kinds for prompt in generate(f"{kind}/{count // len(kinds)}")]


def _parse_source(name: str, source: str, limits: Mapping[str, int]) -> tuple[str, int, np.random.Generator]:
    kind, *numbers = source.split("/")
    where = f"{name}:{source}"
    if kind not in limits:
        raise ConfigError(f"{where}: unknown kind {kind!r}{suggest_name(kind, limits)} (there are {', '.join(limits)})")
    if len(numbers) > 2 or not all(re.fullmatch("[0-9]{1,18}", number) for number in numbers):
        raise ConfigError(f"{where}: write {name}:KIND/COUNT/SEED with whole numbers, such as {name}:{kind}/24/1")
    count = int(numbers[0]) if numbers else min(64, limits[kind])
    if not 1 <= count <= limits[kind]:
        raise ConfigError(f"{where}: there are 1 to {limits[kind]} prompts of the kind {kind}, not {count}")
    seed = int(numbers[1]) if len(numbers) == 2 else 0
    return kind, count, np.random.default_rng(seed)


def _sample_distinct(sample: Callable[[], Item], count: int) -> Iterator[Item]:
    """Yield the first `count` distinct results of `sample`."""
    seen: set[Item] = set()
    while len(seen) < count:
        item = sample()
        if item not in seen:
            seen.add(item)
            yield item


def _generate_edits(kind: str, count: int, rng: np.random.Generator) -> Iterator[Prompt]:
    folder = get_cache_path("shapes-edit")
    kinds = [name for name in EDIT_KINDS if kind in (name, "all")]
    for index in range(count):
        while True:
            edit, before, _ = random_edit(rng, kinds[index % len(kinds)])
            pixels = render(before)
            if judge_edit(pixels, pixels, edit) is not None:  # the judge can read nearly all images
                break
        input_image = store_input_image(torch.from_numpy(pixels).permute(2, 0, 1), folder)
        yield Prompt(text=str(edit), metadata={"kind": edit.kind}, input_images={"image": (input_image,)})
