"""Edits of the embedded world: instructions that change one of two objects, and the scenes before and after.

make the SHAPE COLOR
make the SHAPE bigger|smaller
move the SHAPE to the left|right|top|bottom
remove the SHAPE

`judge_edit` reads from the pixels whether an instruction was followed and everything else stayed.
"""

from __future__ import annotations

import re
from dataclasses import dataclass, replace
from typing import Literal

import numpy as np

from .captions import COLORS, SHAPES, pick, random_caption
from .oracle import CLEAN, SIDE, DetectedObject, analyze_image
from .scenes import CANVAS, EDGE, Scene, are_apart, jitter, random_scene

RESIZE_FACTORS = {"bigger": 1.45, "smaller": 0.7}  # factor of the radius
SIDES = {"left": (-1, 0), "right": (1, 0), "top": (0, -1), "bottom": (0, 1)}
MIN_RADIUS, MAX_RADIUS = 7.5, 19.0  # radius of an object after an edit, in world units
MIN_MOVE = 10.0  # world units

# What the exact judge accepts.
PLACE = 0.09  # an object stayed if its center moved by at most this on each axis, relative to the canvas
SAME_SIZE = 1.28  # and if its diameter changed by at most this factor
MIN_RESIZE = 1.15  # least factor of the diameter for "bigger" and "smaller"
DIFFERENCE = 0.06  # greatest mean difference of the pixels that an edit should not touch, of the range
_MARGIN = 0.05  # around an edited object, relative to the canvas; its edge belongs to the object

EditKind = Literal["color", "size", "position", "remove"]
EDIT_KINDS: tuple[EditKind, ...] = ("color", "size", "position", "remove")
TARGETS: dict[EditKind, tuple[str, ...]] = {
    "color": tuple(COLORS),
    "size": tuple(RESIZE_FACTORS),
    "position": tuple(SIDES),
    "remove": ("",),
}
_GRAMMAR = re.compile(
    rf"make the (?P<made>{'|'.join(SHAPES)}) (?:(?P<color>{'|'.join(COLORS)})|(?P<size>{'|'.join(RESIZE_FACTORS)}))"
    rf"|move the (?P<moved>{'|'.join(SHAPES)}) to the (?P<position>{'|'.join(SIDES)})"
    rf"|remove the (?P<remove>{'|'.join(SHAPES)})"
)


@dataclass(frozen=True, kw_only=True)
class Edit:
    """A change of the object with this shape. `str(edit)` is the instruction.

    >>> str(Edit(kind="position", shape="square", to="left"))
    'move the square to the left'
    """

    kind: EditKind
    shape: str
    to: str = ""

    def __str__(self) -> str:
        if self.kind == "remove":
            return f"remove the {self.shape}"
        if self.kind == "position":
            return f"move the {self.shape} to the {self.to}"
        return f"make the {self.shape} {self.to}"


def parse_edit(text: str) -> Edit:
    """Parse an instruction.

    Raises:
        ValueError: the grammar of edits does not allow `text`.
    """
    match = _GRAMMAR.fullmatch(" ".join(text.lower().split()))
    if match is None:
        raise ValueError(f"not an edit of the embedded world: {text!r} (an example: 'make the circle blue')")
    parts = match.groupdict()
    kind = next(kind for kind in EDIT_KINDS if parts[kind])
    shape = parts["made"] or parts["moved"] or parts["remove"]
    return Edit(kind=kind, shape=shape, to="" if kind == "remove" else parts[kind])


def random_edit(rng: np.random.Generator, kind: EditKind | None = None) -> tuple[Edit, Scene, Scene]:
    """Sample an edit with a scene of two objects, of different shapes and colors, before and after it."""
    kind = kind or pick(rng, EDIT_KINDS)
    while True:
        caption = random_caption(rng, "relation")
        if caption.shape == caption.other_shape:
            continue
        before = random_scene(caption, rng)
        colors = (caption.color, caption.other_color)
        to = pick(rng, [value for value in TARGETS[kind] if value not in colors])
        edit = Edit(kind=kind, shape=pick(rng, [o.shape for o in before.objects]), to=to)
        after = apply(edit, before, rng)
        if after is not None:
            return edit, before, after


def apply(edit: Edit, scene: Scene, rng: np.random.Generator) -> Scene | None:
    """Edit the scene. Returns None if there is no room for it, or if it would hardly change the image."""
    index = next(i for i, o in enumerate(scene.objects) if o.shape == edit.shape)
    old = scene.objects[index]
    others = scene.objects[:index] + scene.objects[index + 1 :]
    if edit.kind == "remove":
        return replace(scene, objects=others)
    if edit.kind == "color":
        new = replace(old, rgb=jitter(COLORS[edit.to], rng))
    elif edit.kind == "size":
        new = replace(old, radius=old.radius * RESIZE_FACTORS[edit.to])
    else:
        edges = {-1: old.radius + EDGE, 1: CANVAS - old.radius - EDGE}
        x, y = (edges.get(side, place) for side, place in zip(SIDES[edit.to], (old.x, old.y), strict=True))
        new = replace(old, x=x, y=y)
        if max(abs(new.x - old.x), abs(new.y - old.y)) < MIN_MOVE:
            return None
    nearest, farthest = new.radius + EDGE, CANVAS - new.radius - EDGE
    inside = all(nearest <= place <= farthest for place in (new.x, new.y))
    layout = [(o.x, o.y, o.radius) for o in (new, *others)]
    if not inside or not MIN_RADIUS <= new.radius <= MAX_RADIUS or not are_apart(layout):
        return None
    return replace(scene, objects=(*scene.objects[:index], new, *scene.objects[index + 1 :]))


def judge_edit(before: np.ndarray, after: np.ndarray, edit: Edit) -> dict[str, bool] | None:
    """Judge an edit of an image, both uint8 [height, width, 3].

    Returns:
        `followed`: the instruction was followed. `object`: the object has kept its other attributes; only if it should
        still be there. `others`: the other objects have stayed, and there are no new ones. `background`: the rest of
        the image has stayed. None if `before` does not show exactly one object with the shape of the instruction.
    """
    first, second = analyze_image(before), analyze_image(after)
    named = [o for o in first.objects if o.shape == edit.shape]
    if len(named) != 1:
        return None
    old, others = named[0], [o for o in first.objects if o is not named[0]]
    left = list(second.objects)
    stayed = True
    for other in others:
        same = next((o for o in left if _is_same(other, o)), None)
        stayed &= same is not None
        left = [o for o in left if o is not same]
    new = next((o for o in left if o.shape == old.shape), left[0] if left else None)
    untouched = _find_untouched(before.shape[:2], [old, *left])
    difference = np.abs(before.astype(np.float32) - after)[untouched].mean() / 255 if untouched.any() else 0.0
    background = {"background": second.clean > CLEAN and bool(difference < DIFFERENCE)}
    if edit.kind == "remove":
        return {"followed": new is None, "others": stayed} | background
    return {
        "followed": new is not None and _is_followed(old, new, edit),
        "object": new is not None and _is_same(old, new, edit),
        "others": stayed and len(left) <= 1,
    } | background


def _is_followed(old: DetectedObject, new: DetectedObject, edit: Edit) -> bool:
    if edit.kind == "color":
        return new.color == edit.to
    if edit.kind == "size":
        factor = new.diameter / old.diameter
        return factor > MIN_RESIZE if edit.to == "bigger" else factor < 1 / MIN_RESIZE
    to_x, to_y = SIDES[edit.to]
    place, moved = (new.x, new.x - old.x) if to_x else (new.y, new.y - old.y)
    side = to_x + to_y
    return side * moved > PLACE and (place < SIDE if side < 0 else place > 1 - SIDE)


def _is_same(old: DetectedObject, new: DetectedObject, edit: Edit | None = None) -> bool:
    """Return whether an object has stayed as it was, except for what the edit changes."""
    kind, to = (edit.kind, edit.to) if edit else (None, "")
    moves_x, moves_y = SIDES[to] if kind == "position" else (0, 0)
    factor = new.diameter / old.diameter
    return (
        new.shape == old.shape
        and (kind == "color" or new.color == old.color)
        and (kind == "size" or 1 / SAME_SIZE < factor < SAME_SIZE)
        and (bool(moves_x) or abs(new.x - old.x) < PLACE)
        and (bool(moves_y) or abs(new.y - old.y) < PLACE)
    )


def _find_untouched(size: tuple[int, ...], edited: list[DetectedObject]) -> np.ndarray:
    """Return which pixels are away from the old and the new places of the edited object, [height, width]."""
    height, width = size
    y, x = (np.arange(height)[:, None] + 0.5) / height, (np.arange(width)[None, :] + 0.5) / width
    untouched = np.ones((height, width), dtype=bool)
    for o in edited:
        reach = o.diameter / 2 + _MARGIN
        untouched &= np.maximum(np.abs(x - o.x), np.abs(y - o.y)) > reach
    return untouched
