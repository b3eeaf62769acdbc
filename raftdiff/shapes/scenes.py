"""Random scenes that match a caption, and their rendering."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import combinations

import numpy as np

from .captions import BACKGROUNDS, COLORS, Caption, pick

CANVAS = 64.0  # world units; y points down
CROSS_ARM = 0.36  # half the width of a cross's arms, relative to half its width
JITTER = 8  # maximum change of each color channel, of 255

EDGE_MARGIN = 2.0  # minimum distance to the edge of the canvas
_GAP = 3.0  # minimum distance between bounding boxes
_RADII = {"small": (8.0, 10.0), None: (10.0, 13.5), "large": (13.5, 19.0)}

Placement = tuple[float, float, float]  # x, y and radius of an object
Layout = Sequence[Placement]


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
    """Objects on a background."""

    objects: tuple[SceneObject, ...]
    background_rgb: tuple[int, int, int]
    style: str | None = None
    """One of `STYLES`; None is shaded."""


def random_scene(caption: Caption, rng: np.random.Generator) -> Scene:
    """Sample a scene that matches a caption.

    Returns:
        The scene. Sizes, positions and the background are random unless the caption states them.
    """
    background = caption.background or pick(rng, BACKGROUNDS)
    if caption.relation:
        assert caption.other_color is not None
        assert caption.other_shape is not None
        layout = _place_several(caption, rng)
        appearances = [(caption.color, caption.shape), (caption.other_color, caption.other_shape)]
    else:
        layout = _place_one(caption, rng) if caption.count == 1 else _place_several(caption, rng)
        appearances = [(caption.color, caption.shape)] * caption.count
    objects = []
    for (x, y, radius), (color, shape) in zip(layout, appearances, strict=True):
        objects.append(SceneObject(shape=shape, rgb=jitter(COLORS[color], rng), x=x, y=y, radius=radius))
    return Scene(objects=tuple(objects), background_rgb=jitter(BACKGROUNDS[background], rng), style=caption.style)


def jitter(rgb: tuple[int, int, int], rng: np.random.Generator) -> tuple[int, int, int]:
    """Change each channel by up to `JITTER`."""
    red, green, blue = (int(np.clip(channel + rng.integers(-JITTER, JITTER + 1), 0, 255)) for channel in rgb)
    return red, green, blue


def _random_center(radius: float, rng: np.random.Generator) -> np.ndarray:
    return rng.uniform(radius + EDGE_MARGIN, CANVAS - radius - EDGE_MARGIN, size=2)


def _place_one(caption: Caption, rng: np.random.Generator) -> Layout:
    size = caption.size or ("small", None, "large")[int(rng.integers(3))]
    radius = rng.uniform(*_RADII[size])
    x, y = _random_center(radius, rng)
    min_offset = radius + EDGE_MARGIN
    max_offset = max(min_offset, 0.38 * CANVAS)  # "at the top": the center is well above the middle
    edge_offset = rng.uniform(min_offset, max_offset)
    if caption.position == "in the center":
        x, y = CANVAS / 2 + rng.uniform(-6, 6, size=2)
    elif caption.position == "at the top":
        y = edge_offset
    elif caption.position == "at the bottom":
        y = CANVAS - edge_offset
    elif caption.position == "on the left":
        x = edge_offset
    elif caption.position == "on the right":
        x = CANVAS - edge_offset
    return [(x, y, radius)]


def _place_several(caption: Caption, rng: np.random.Generator) -> Layout:
    """Find a layout without overlaps, in which the caption's relation holds, by rejection sampling."""
    count = 2 if caption.relation else caption.count
    smallest, largest = (8.0, 13.0) if caption.relation else {2: (8.0, 12.0), 3: (8.0, 10.0), 4: (7.5, 9.0)}[count]
    for _ in range(10_000):
        layout = [_place_object(rng.uniform(smallest, largest), rng) for _ in range(count)]
        if are_apart(layout) and (caption.relation is None or _is_related(layout, caption.relation)):
            return layout
    raise AssertionError("no layout found in 10,000 proposals")


def _is_related(layout: Layout, relation: str) -> bool:
    (ax, ay, _), (bx, by, _) = layout
    along, across = relative_offset(relation, bx - ax, by - ay)
    return along > 16 and abs(across) < 0.7 * along


def relative_offset(relation: str, dx: float, dy: float) -> tuple[float, float]:
    """Project the offset between two objects onto the axis of a relation.

    Args:
        relation: one of `RELATIONS`, as in "first left of second".
        dx: x of the second object minus x of the first.
        dy: the same for y.

    Returns:
        The offset along the axis, which is positive if the relation holds, and the offset across it.
    """
    return {"left of": (dx, dy), "right of": (-dx, dy), "above": (dy, dx), "below": (-dy, dx)}[relation]


def _place_object(radius: float, rng: np.random.Generator) -> Placement:
    x, y = _random_center(radius, rng)
    return x, y, radius


def are_apart(layout: Layout) -> bool:
    """Return whether the bounding boxes of all objects keep the minimum distance."""
    for (x1, y1, radius1), (x2, y2, radius2) in combinations(layout, 2):
        if max(abs(x1 - x2), abs(y1 - y2)) < radius1 + radius2 + _GAP:
            return False
    return True


def shape_depth(shape: str, u: np.ndarray, v: np.ndarray) -> np.ndarray:
    """Evaluate the signed distance field of a shape whose bounding box is [-1, 1] x [-1, 1].

    Args:
        shape: one of `SHAPES`.
        u: x-coordinates.
        v: y-coordinates, pointing down, broadcastable with `u`.

    Returns:
        The distance to the edge, positive inside. Its magnitude is underestimated outside corners.

    Raises:
        ValueError: the shape is unknown.
    """
    if shape == "circle":
        return 1 - np.hypot(u, v)
    if shape == "square":
        return 1 - np.maximum(np.abs(u), np.abs(v))
    if shape == "triangle":  # apex up, base at the bottom
        return np.minimum(1 - v, ((v + 1) / 2 - np.abs(u)) * (2 / math.sqrt(5)))
    if shape == "cross":
        near = np.minimum(np.abs(u), np.abs(v))
        far = np.maximum(np.abs(u), np.abs(v))
        return np.minimum(CROSS_ARM - near, 1 - far)
    raise ValueError(f"unknown shape {shape!r}")


def render(scene: Scene, size: int = 64) -> np.ndarray:
    """Render a scene with antialiasing, uint8 [size, size, 3]."""
    paint = _PAINTERS[scene.style]
    centers = (np.arange(size, dtype=np.float32) + 0.5) * np.float32(CANVAS / size)
    canvas = np.empty((size, size, 3), dtype=np.float32)
    canvas[:] = scene.background_rgb
    if scene.style is None:  # darker downward
        canvas *= 1.06 - 0.16 * centers[:, None, None] / np.float32(CANVAS)
    for obj in scene.objects:
        reach = obj.radius + _EFFECT_RADIUS
        x0, x1 = np.searchsorted(centers, (obj.x - reach, obj.x + reach))
        y0, y1 = np.searchsorted(centers, (obj.y - reach, obj.y + reach))
        region = _Region(obj, centers[None, x0:x1], centers[y0:y1, None], CANVAS / size)
        backdrop, fill = paint(region, canvas[y0:y1, x0:x1])
        canvas[y0:y1, x0:x1] = _lerp(backdrop, fill, region.coverage(region.depth))
    return canvas.clip(0, 255).round().astype(np.uint8)


_EFFECT_RADIUS = 6.0  # how far shadows and glows extend, in world units


class _Region:
    """An object, and the part of the canvas around it. `x` is [1, width] and `y` [height, 1], in world units."""

    def __init__(self, obj: SceneObject, x: np.ndarray, y: np.ndarray, pixel_size: float) -> None:
        self.rgb = np.array(obj.rgb, dtype=np.float32)
        self.x = x
        self.y = y
        self._object = obj
        self._pixel_size = pixel_size
        self.depth = self.depth_at(0, 0)

    def depth_at(self, right: float, down: float) -> np.ndarray:
        """Return the depth of the object moved by this much, in world units, [height, width, 1]."""
        u = (self.x - np.float32(self._object.x + right)) / np.float32(self._object.radius)
        v = (self.y - np.float32(self._object.y + down)) / np.float32(self._object.radius)
        return shape_depth(self._object.shape, u, v)[..., None] * np.float32(self._object.radius)

    def coverage(self, depth: np.ndarray) -> np.ndarray:
        """Return the fraction of each pixel where the depth is positive, 0 to 1, for antialiasing."""
        return (depth / self._pixel_size + 0.5).clip(0, 1)

    def light(self) -> np.ndarray:
        """Return the light from the top left, -1 to 1, [height, width, 1]."""
        u = self.x - self._object.x
        v = self.y - self._object.y
        return (-(u + v)[..., None] / (1.6 * self._object.radius)).clip(-1, 1).astype(np.float32)


def _lerp(start: np.ndarray, end: np.ndarray | float, weight: np.ndarray | float) -> np.ndarray:
    return start + (end - start) * weight


# Each painter returns the canvas around an object, with its shadow or glow, and the color inside the object.


def _paint_shaded(region: _Region, canvas: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    shadow = (region.depth_at(1.4, 2.2) / 4 + 0.55).clip(0, 1)
    light = region.light()
    fill = np.where(light > 0, _lerp(region.rgb, 255, 0.3 * light), region.rgb * (1 + 0.22 * light))
    outline = region.coverage(1.4 - region.depth)
    return canvas * (1 - 0.38 * shadow), _lerp(fill, 0.72 * region.rgb, 0.8 * outline)


def _paint_flat(region: _Region, canvas: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    return canvas, region.rgb


def _paint_sketch(region: _Region, canvas: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    fill = _lerp(region.rgb, 245, 0.34)
    outline = region.coverage(1.5 - region.depth)
    return canvas, _lerp(fill, 0.62 * region.rgb, outline)


def _paint_neon(region: _Region, canvas: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    glow = (1 + region.depth / _EFFECT_RADIUS).clip(0, 1) ** 2
    tube = (1 - np.abs(region.depth - 2.2) / 1.6).clip(0, 1)
    fill = _lerp(0.62 * region.rgb, region.rgb, (1 - (region.depth - 2.2) / 4).clip(0, 1))
    return _lerp(canvas, region.rgb, 0.36 * glow), _lerp(fill, 255, 0.5 * tube)


_PAINTERS = {None: _paint_shaded, "flat": _paint_flat, "sketch": _paint_sketch, "neon": _paint_neon}
