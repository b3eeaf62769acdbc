"""Image editing in the shapes domain: instructions that change one of two objects, and the scenes before and after.

make the SHAPE COLOR
make the SHAPE bigger|smaller
move the SHAPE to the left|right|top|bottom
remove the SHAPE

`judge_edit` checks from the pixels whether an instruction was followed and everything else was preserved.
"""

from __future__ import annotations

import re
from dataclasses import dataclass, replace
from typing import Literal

import numpy as np

from .captions import COLORS, SHAPES, pick, random_caption
from .oracle import MIN_CLEAN_FRACTION, SIDE, DetectedObject, analyze_image
from .scenes import CANVAS, EDGE_MARGIN, Scene, are_apart, jitter, random_scene

RESIZE_FACTORS = {"bigger": 1.45, "smaller": 0.7}  # factor of the radius
SIDES = {"left": (-1, 0), "right": (1, 0), "top": (0, -1), "bottom": (0, 1)}
MIN_RADIUS = 7.5  # of an edited object, in world units
MAX_RADIUS = 19.0
MIN_MOVE = 10.0  # world units

# The tolerances of the oracle.
POSITION_TOLERANCE = 0.09  # of an unmoved object's center on each axis, relative to the canvas
SIZE_TOLERANCE = 1.28  # factor by which the diameter of an unchanged object may differ
MIN_RESIZE = 1.15  # factor by which "bigger" and "smaller" must change the diameter
MAX_BACKGROUND_ERROR = 0.06  # mean absolute error of the unedited pixels, on a scale of 0 to 1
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


def parse_edit(text: str) -> Edit | None:
    """Parse an edit instruction, in any case and with any whitespace. Return None for other texts."""
    match = _GRAMMAR.fullmatch(" ".join(text.lower().split()))
    if match is None:
        return None
    fields = match.groupdict()
    kind = next(kind for kind in EDIT_KINDS if fields[kind])
    shape = fields["made"] or fields["moved"] or fields["remove"]
    return Edit(kind=kind, shape=shape, to="" if kind == "remove" else fields[kind])


def random_edit(rng: np.random.Generator, kind: EditKind | None = None) -> tuple[Edit, Scene, Scene]:
    """Sample an edit, of a random kind by default, of a scene with two objects of different shapes and colors.

    Returns:
        The edit, the scene before it, and the scene after it.
    """
    kind = kind or pick(rng, EDIT_KINDS)
    while True:
        caption = random_caption(rng, "relation")
        if caption.shape == caption.other_shape:
            continue
        before = random_scene(caption, rng)
        colors = (caption.color, caption.other_color)
        to = pick(rng, [value for value in TARGETS[kind] if value not in colors])
        edit = Edit(kind=kind, shape=pick(rng, [obj.shape for obj in before.objects]), to=to)
        after = apply_edit(edit, before, rng)
        if after is not None:
            return edit, before, after


def apply_edit(edit: Edit, scene: Scene, rng: np.random.Generator) -> Scene | None:
    """Apply an edit to a scene.

    Returns:
        The edited scene, or None if the object would not fit or would barely move.
    """
    index = next(index for index, obj in enumerate(scene.objects) if obj.shape == edit.shape)
    old = scene.objects[index]
    others = scene.objects[:index] + scene.objects[index + 1 :]
    if edit.kind == "remove":
        return replace(scene, objects=others)
    if edit.kind == "color":
        new = replace(old, rgb=jitter(COLORS[edit.to], rng))
    elif edit.kind == "size":
        new = replace(old, radius=old.radius * RESIZE_FACTORS[edit.to])
    else:
        direction_x, direction_y = SIDES[edit.to]
        coordinate_by_direction = {-1: old.radius + EDGE_MARGIN, 1: CANVAS - old.radius - EDGE_MARGIN}
        x = coordinate_by_direction.get(direction_x, old.x)
        y = coordinate_by_direction.get(direction_y, old.y)
        new = replace(old, x=x, y=y)
        if max(abs(new.x - old.x), abs(new.y - old.y)) < MIN_MOVE:
            return None
    min_coordinate = new.radius + EDGE_MARGIN
    max_coordinate = CANVAS - new.radius - EDGE_MARGIN
    inside = all(min_coordinate <= coordinate <= max_coordinate for coordinate in (new.x, new.y))
    layout = [(obj.x, obj.y, obj.radius) for obj in (new, *others)]
    if not inside or not MIN_RADIUS <= new.radius <= MAX_RADIUS or not are_apart(layout):
        return None
    return replace(scene, objects=(*scene.objects[:index], new, *scene.objects[index + 1 :]))


def judge_edit(before: np.ndarray, after: np.ndarray, edit: Edit) -> dict[str, bool] | None:
    """Check an edited image against its instruction.

    Args:
        before: the input image, uint8 [H, W, 3].
        after: the edited image, of the same shape.
        edit: the instruction.

    Returns:
        Whether each check passes, or None unless `before` shows exactly one object with the edit's shape. `followed`:
        the edit was made. `object`: the object kept its other attributes (absent for removals). `others`: the other
        objects are unchanged, and none was added. `background`: the remaining pixels are unchanged.
    """
    original = analyze_image(before)
    edited = analyze_image(after)
    targets = [obj for obj in original.objects if obj.shape == edit.shape]
    if len(targets) != 1:
        return None
    [old] = targets

    # After the other objects are matched, only the edited object should remain.
    unmatched = list(edited.objects)
    others_preserved = True
    for other in original.objects:
        if other is old:
            continue
        match = next((obj for obj in unmatched if _is_same(other, obj)), None)
        if match is None:
            others_preserved = False
        else:
            unmatched.remove(match)
    same_shape = [obj for obj in unmatched if obj.shape == old.shape]
    candidates = same_shape or unmatched
    new = candidates[0] if candidates else None

    untouched = _find_untouched(before.shape[:2], [old, *unmatched])
    pixel_errors = np.abs(before.astype(np.float32) - after)[untouched]
    mean_error = pixel_errors.mean() / 255 if untouched.any() else 0.0
    background_preserved = edited.clean > MIN_CLEAN_FRACTION and bool(mean_error < MAX_BACKGROUND_ERROR)
    if edit.kind == "remove":
        return {"followed": new is None, "others": others_preserved, "background": background_preserved}
    return {
        "followed": new is not None and _is_followed(old, new, edit),
        "object": new is not None and _is_same(old, new, edit),
        "others": others_preserved and len(unmatched) <= 1,
        "background": background_preserved,
    }


def _is_followed(old: DetectedObject, new: DetectedObject, edit: Edit) -> bool:
    if edit.kind == "color":
        return new.color == edit.to
    if edit.kind == "size":
        factor = new.diameter / old.diameter
        return factor > MIN_RESIZE if edit.to == "bigger" else factor < 1 / MIN_RESIZE
    direction_x, direction_y = SIDES[edit.to]
    start = old.x if direction_x else old.y
    end = new.x if direction_x else new.y
    if direction_x + direction_y < 0:
        return start - end > POSITION_TOLERANCE and end < SIDE
    return end - start > POSITION_TOLERANCE and end > 1 - SIDE


def _is_same(old: DetectedObject, new: DetectedObject, edit: Edit | None = None) -> bool:
    """Return whether an object is unchanged, except for what the edit changes."""
    kind = edit.kind if edit else None
    moves_x, moves_y = SIDES[edit.to] if edit and kind == "position" else (0, 0)
    factor = new.diameter / old.diameter
    return (
        new.shape == old.shape
        and (kind == "color" or new.color == old.color)
        and (kind == "size" or 1 / SIZE_TOLERANCE < factor < SIZE_TOLERANCE)
        and (bool(moves_x) or abs(new.x - old.x) < POSITION_TOLERANCE)
        and (bool(moves_y) or abs(new.y - old.y) < POSITION_TOLERANCE)
    )


def _find_untouched(size: tuple[int, ...], edited: list[DetectedObject]) -> np.ndarray:
    """Return which pixels are away from the old and new positions of the edited object, [height, width]."""
    height, width = size
    y = (np.arange(height)[:, None] + 0.5) / height
    x = (np.arange(width)[None, :] + 0.5) / width
    untouched = np.ones((height, width), dtype=bool)
    for obj in edited:
        reach = obj.diameter / 2 + _MARGIN
        untouched &= np.maximum(np.abs(x - obj.x), np.abs(y - obj.y)) > reach
    return untouched
