"""Random scenes that match a caption, and their rendering."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from .captions import BACKGROUNDS, COLORS, Caption

CANVAS = 64.0  # world units; y points down
CROSS_ARM = 0.36  # half the width of a cross's arms, relative to half its width
JITTER = 8  # maximum change of each color channel, of 255

EDGE, _GAP = 2.0, 3.0  # minimum distance to the edge of the canvas, and between bounding boxes
_RADII = {"small": (8.0, 10.0), None: (10.0, 13.5), "large": (13.5, 19.0)}


@dataclass(frozen=True, kw_only=True)
class SceneObject:
    """An object. `x` and `y` are its center and `radius` is half the width of its bounding box, in world units."""

    shape: str
    rgb: tuple[int, int, int]
    x: float
    y: float
    radius: float


@dataclass(frozen=True, kw_only=True)
class Scene:
    objects: tuple[SceneObject, ...]
    background_rgb: tuple[int, int, int]
    style: str | None = None
    """One of `STYLES`; None is shaded."""


def random_scene(caption: Caption, rng: np.random.Generator) -> Scene:
    """Generate a scene that matches the caption. Everything else about it is random."""
    background = caption.background or list(BACKGROUNDS)[int(rng.integers(len(BACKGROUNDS)))]
    layout = {"single": _place_one, "count": _place_several, "relation": _place_pair}[caption.kind](caption, rng)
    colors = [caption.color, caption.other_color] if caption.relation else [caption.color] * caption.count
    shapes = [caption.shape, caption.other_shape] if caption.relation else [caption.shape] * caption.count
    objects = tuple(
        SceneObject(shape=str(shape), rgb=jitter(COLORS[str(color)], rng), x=x, y=y, radius=r)
        for (x, y, r), color, shape in zip(layout, colors, shapes, strict=True)
    )
    return Scene(objects=objects, background_rgb=jitter(BACKGROUNDS[background], rng), style=caption.style)


def jitter(rgb: tuple[int, int, int], rng: np.random.Generator) -> tuple[int, int, int]:
    """Change each channel by up to `JITTER`."""
    red, green, blue = (int(np.clip(c + rng.integers(-JITTER, JITTER + 1), 0, 255)) for c in rgb)
    return red, green, blue


def _random_center(r, rng):
    return rng.uniform(r + EDGE, CANVAS - r - EDGE, size=2)


def _place_one(caption, rng):
    size = caption.size or ("small", None, "large")[int(rng.integers(3))]
    r = rng.uniform(*_RADII[size])
    x, y = _random_center(r, rng)
    near, far = r + EDGE, 0.38 * CANVAS  # "at the top": the center is well above the middle
    aside = rng.uniform(near, max(near, far))
    if caption.position == "in the center":
        x, y = CANVAS / 2 + rng.uniform(-6, 6, size=2)
    places = {"at the top": (x, aside), "at the bottom": (x, CANVAS - aside)}
    places |= {"on the left": (aside, y), "on the right": (CANVAS - aside, y)}
    x, y = places.get(caption.position, (x, y))
    return [(x, y, r)]


def _place_several(caption, rng):
    smallest, largest = {2: (8.0, 12.0), 3: (8.0, 10.0), 4: (7.5, 9.0)}[caption.count]
    return _try_layouts(lambda: [_place_object(rng.uniform(smallest, largest), rng) for _ in range(caption.count)])


def _place_pair(caption, rng):
    def is_related(layout):
        (ax, ay, _), (bx, by, _) = layout
        along, across = relative_offset(caption.relation, bx - ax, by - ay)
        return along > 16 and abs(across) < 0.7 * along

    return _try_layouts(lambda: [_place_object(rng.uniform(8.0, 13.0), rng) for _ in range(2)], is_related)


def relative_offset(relation: str, dx: float, dy: float) -> tuple[float, float]:
    """Return how far a second object is away from the first one: in the direction of the relation, and across it."""
    return {"left of": (dx, dy), "right of": (-dx, dy), "above": (dy, dx), "below": (-dy, dx)}[relation]


def _place_object(r, rng):
    x, y = _random_center(r, rng)
    return x, y, r


def _try_layouts(propose, accept=lambda layout: True):
    for _ in range(10_000):
        layout = propose()
        if are_apart(layout) and accept(layout):
            return layout
    raise AssertionError("no layout found in 10,000 proposals")


def are_apart(layout: Sequence[tuple[float, float, float]]) -> bool:
    """Return whether objects, each with its center and radius as (x, y, r), keep the minimum distance."""
    return all(
        max(abs(ax - bx), abs(ay - by)) >= ar + br + _GAP
        for i, (ax, ay, ar) in enumerate(layout)
        for bx, by, br in layout[:i]
    )


def shape_depth(shape: str, u: np.ndarray, v: np.ndarray) -> np.ndarray:
    """Return how deep each point lies inside the shape whose bounding box is [-1, 1] x [-1, 1]; `v` points down.

    This is the distance to the edge, negative outside. Outside corners it is too short.
    """
    if shape == "circle":
        return 1 - np.hypot(u, v)
    if shape == "square":
        return 1 - np.maximum(np.abs(u), np.abs(v))
    if shape == "triangle":  # apex up, base at the bottom
        return np.minimum(1 - v, ((v + 1) / 2 - np.abs(u)) * (2 / math.sqrt(5)))
    if shape == "cross":
        near, far = np.minimum(np.abs(u), np.abs(v)), np.maximum(np.abs(u), np.abs(v))
        return np.minimum(CROSS_ARM - near, 1 - far)
    raise ValueError(f"unknown shape {shape!r}")


def render(scene: Scene, size: int = 64) -> np.ndarray:
    """Render the scene, uint8 [size, size, 3]."""
    paint = _PAINTERS[scene.style]
    at = (np.arange(size, dtype=np.float32) + 0.5) * np.float32(CANVAS / size)
    canvas = np.empty((size, size, 3), dtype=np.float32)
    canvas[:] = scene.background_rgb
    if scene.style is None:  # darker downward
        canvas *= 1.06 - 0.16 * at[:, None, None] / np.float32(CANVAS)
    for o in scene.objects:
        reach = o.radius + _REACH
        x0, x1 = np.searchsorted(at, (o.x - reach, o.x + reach))
        y0, y1 = np.searchsorted(at, (o.y - reach, o.y + reach))
        place = _Place(o, at[None, x0:x1], at[y0:y1, None], CANVAS / size)
        around, fill = paint(place, canvas[y0:y1, x0:x1])
        canvas[y0:y1, x0:x1] = _mix(around, fill, place.cover(place.depth))
    return canvas.clip(0, 255).round().astype(np.uint8)


_REACH = 6.0  # how far shadows and glows extend, in world units


class _Place:
    """An object, and the part of the canvas around it. `x` is [1, width] and `y` [height, 1], in world units."""

    def __init__(self, o: SceneObject, x: np.ndarray, y: np.ndarray, pixel: float) -> None:
        self.rgb = np.array(o.rgb, dtype=np.float32)
        self.x, self.y, self._object, self._pixel = x, y, o, pixel
        self.depth = self.depth_at(0, 0)

    def depth_at(self, right: float, down: float) -> np.ndarray:
        """Return the depth of the object moved by this much, in world units, [height, width, 1]."""
        u = (self.x - np.float32(self._object.x + right)) / np.float32(self._object.radius)
        v = (self.y - np.float32(self._object.y + down)) / np.float32(self._object.radius)
        return shape_depth(self._object.shape, u, v)[..., None] * np.float32(self._object.radius)

    def cover(self, depth: np.ndarray) -> np.ndarray:
        """Return the share of each pixel where the depth is positive, 0 to 1: smooth edges."""
        return (depth / self._pixel + 0.5).clip(0, 1)

    def light(self) -> np.ndarray:
        """Return the light from the top left, -1 to 1, [height, width, 1]."""
        u, v = self.x - self._object.x, self.y - self._object.y
        return (-(u + v)[..., None] / (1.6 * self._object.radius)).clip(-1, 1).astype(np.float32)


def _mix(a, b, share):
    return a + (b - a) * share


# Each painter returns the canvas around an object, with its shadow or glow, and the color inside the object.


def _paint_shaded(place: _Place, canvas: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    shadow = (place.depth_at(1.4, 2.2) / 4 + 0.55).clip(0, 1)
    light = place.light()
    fill = np.where(light > 0, _mix(place.rgb, 255, 0.3 * light), place.rgb * (1 + 0.22 * light))
    return canvas * (1 - 0.38 * shadow), _mix(fill, 0.72 * place.rgb, 0.8 * place.cover(1.4 - place.depth))


def _paint_flat(place: _Place, canvas: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    return canvas, place.rgb


def _paint_sketch(place: _Place, canvas: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    return canvas, _mix(_mix(place.rgb, 245, 0.34), 0.62 * place.rgb, place.cover(1.5 - place.depth))


def _paint_neon(place: _Place, canvas: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    glow = (1 + place.depth / _REACH).clip(0, 1) ** 2
    tube = (1 - np.abs(place.depth - 2.2) / 1.6).clip(0, 1)
    fill = _mix(0.62 * place.rgb, place.rgb, (1 - (place.depth - 2.2) / 4).clip(0, 1))
    return _mix(canvas, place.rgb, 0.36 * glow), _mix(fill, 255, 0.5 * tube)


_PAINTERS = {None: _paint_shaded, "flat": _paint_flat, "sketch": _paint_sketch, "neon": _paint_neon}
