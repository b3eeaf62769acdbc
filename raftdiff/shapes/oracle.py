"""The exact judge: reads from the pixels what an image of the embedded world shows. It is never trained on."""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from functools import cached_property, lru_cache

import numpy as np
from scipy import ndimage

from .captions import BACKGROUNDS, COLORS, SHAPES, STYLES, Caption
from .scenes import CANVAS, Scene, SceneObject, relative_offset, render, shape_depth

SHAPE_FIT = 0.66  # minimum intersection over union with the template of a shape
ASPECT = (0.7, 1.43)
SMALL, LARGE = 0.345, 0.39  # limits of the diameter, relative to the canvas
SIDE = 0.42  # "on the left": x of the center is below this, relative to the canvas
CENTER = 0.13  # "in the center": the center is at most this far from the middle on each axis
CLEAN = 0.70  # minimum share of the area outside objects that has the background color, see `ImageAnalysis.clean`
MIN_AREA = 0.013  # relative to the canvas; the smallest object, a small triangle, has .031
MIN_SIDE = 0.16  # relative to the canvas; the smallest object has .25

CHROMA = 45  # least difference between the channels of an object's pixel, of 255; shadows have less
PALETTE_STEP = 68  # distance of the two most similar colors of the palette in RGB

# Outlines are darker than an object's color, and lit areas are lighter. Shadows on pink and cyan have entries too, or
# they would look like objects.
_SHADES = [
    (i, np.array(rgb) * f + w) for i, rgb in enumerate(COLORS.values()) for f, w in ((1, 0), (0.62, 0), (0.58, 103))
]
_SHADES += [(-1, np.array(rgb)) for rgb in BACKGROUNDS.values()]
_SHADES += [(-1, np.array(BACKGROUNDS[name]) * f) for name in ("pink", "cyan") for f in (0.8, 0.62)]
_PALETTE = np.array([rgb for _, rgb in _SHADES], dtype=np.float32)
_COLOR = np.array([i for i, _ in _SHADES])  # index of the object color, -1 for backgrounds


@dataclass(frozen=True, kw_only=True)
class DetectedObject:
    """A connected patch of an object color. Lengths are relative to the canvas; y points down."""

    color: str
    shape: str | None  # None if no template fits
    fit: float  # intersection over union with the best template
    x: float
    y: float
    diameter: float
    area: float


@dataclass(frozen=True, kw_only=True)
class ImageAnalysis:
    """Everything that the oracle sees in an image."""

    objects: tuple[DetectedObject, ...]  # largest first
    background: str
    clean: float  # share of the area outside objects that is within `PALETTE_STEP` of its median color
    contrast: float  # distance between objects and background in RGB, 0 to 1 (black to white)
    image: np.ndarray = field(compare=False, repr=False)  # uint8 [height, width, 3]

    @cached_property
    def style(self) -> str | None:
        """The style whose rendering of these objects is most similar to the image; None is shaded."""
        return min((None, *STYLES), key=lambda style: float(np.abs(self.redraw(style) - self.image).mean()))

    @cached_property
    def crispness(self) -> float:
        """Share of the pixels that differ from a rendering of these objects by at most `PALETTE_STEP`."""
        difference = self.redraw(self.style) - self.image
        return float((np.linalg.norm(difference, axis=-1) <= PALETTE_STEP).mean())

    def redraw(self, style: str | None) -> np.ndarray:
        """Render the objects as they were read, float32 [height, width, 3]."""
        objects = tuple(
            SceneObject(
                shape=o.shape or "circle",
                rgb=COLORS[o.color],
                x=o.x * CANVAS,
                y=o.y * CANVAS,
                radius=o.diameter / 2 * CANVAS,
            )
            for o in self.objects
        )
        scene = Scene(objects=objects, background_rgb=BACKGROUNDS[self.background], style=style)
        height, width = self.image.shape[:2]
        side = max(height, width)
        rows, columns = np.arange(height) * side // height, np.arange(width) * side // width
        return render(scene, side)[np.ix_(rows, columns)].astype(np.float32)


@lru_cache(maxsize=4096)
def _draw_template(shape: str, height: int, width: int) -> np.ndarray:
    """Draw the shape that fills a box, as the covered share of each pixel, 0 to 1, [height, width]."""
    fine = 4
    u = (np.arange(width * fine) + 0.5) / (width * fine) * 2 - 1
    v = (np.arange(height * fine) + 0.5) / (height * fine) * 2 - 1
    mask = shape_depth(shape, u[None, :], v[:, None]) >= 0
    return mask.reshape(height, fine, width, fine).mean(axis=(1, 3))


def analyze_image(image: np.ndarray) -> ImageAnalysis:
    """Read an image of any size, uint8 [height, width, 3]."""
    height, width = image.shape[:2]
    pixels = image.astype(np.float32)
    nearest = _COLOR[((_PALETTE**2).sum(-1) - 2 * pixels @ _PALETTE.T).argmin(-1)]
    colorful = pixels.max(-1) - pixels.min(-1) > CHROMA
    objects, covered = [], np.zeros((height, width), dtype=bool)
    thin = max(2, round(height / 21))
    for index, color in enumerate(COLORS):
        mask = (nearest == index) & colorful
        if mask.sum() < MIN_AREA * height * width:
            continue
        labels, _ = ndimage.label(mask)
        # The edge between two colors can contain a third one. Such a halo is thin, so opening removes it, but not an
        # object.
        core = ndimage.binary_opening(mask, np.ones((thin, thin), dtype=bool))
        for label, box in enumerate(ndimage.find_objects(labels), start=1):
            patch = labels[box] == label
            object_ = _measure(patch, box, color, height, width)
            if object_ is None or (patch & core[box]).sum() < 0.4 * patch.sum():
                continue
            objects.append(object_)
            covered[box] |= patch
    outside = pixels[~covered] if not covered.all() else pixels.reshape(-1, 3)
    middle = np.median(outside, axis=0)
    distance = np.linalg.norm(outside - middle, axis=-1)
    contrast = np.linalg.norm(pixels[covered].mean(0) - middle) if covered.any() else 0.0
    return ImageAnalysis(
        objects=tuple(sorted(objects, key=lambda o: -o.area)),
        background=min(BACKGROUNDS, key=lambda name: math.dist(BACKGROUNDS[name], middle)),
        clean=float((distance <= PALETTE_STEP).mean()),
        contrast=float(contrast) / math.sqrt(3 * 255**2),
        image=image,
    )


def _measure(patch, box, color, height, width) -> DetectedObject | None:
    rows, columns = patch.shape
    if patch.sum() < MIN_AREA * height * width or max(rows / height, columns / width) < MIN_SIDE:
        return None
    fits = {}
    for shape in SHAPES:
        template = _draw_template(shape, rows, columns)
        fits[shape] = np.minimum(patch, template).sum() / np.maximum(patch, template).sum()
    best = max(fits, key=lambda shape: fits[shape])
    fitting = fits[best] > SHAPE_FIT and ASPECT[0] <= columns / rows <= ASPECT[1]
    return DetectedObject(
        color=color,
        shape=best if fitting else None,
        fit=float(fits[best]),
        x=(box[1].start + columns / 2) / width,
        y=(box[0].start + rows / 2) / height,
        diameter=(rows / height + columns / width) / 2,
        area=float(patch.sum() / (height * width)),
    )


def judge_caption(reading: ImageAnalysis, caption: Caption) -> dict[str, bool]:
    """Judge each attribute that the caption asks for.

    Always returns `count`, `color`, `shape` and `clean`; `size`, `position`, `relation`, `background` and `style` if
    the caption states them.
    """
    objects = reading.objects
    wanted = 2 if caption.relation else caption.count
    verdict = {"count": len(objects) == wanted}
    if caption.relation:
        first = next((o for o in objects if o.color == caption.color), None)
        second = next((o for o in objects if o.color == caption.other_color), None)
        both = first is not None and second is not None
        verdict["color"] = both
        shapes = (first and first.shape, second and second.shape)
        verdict["shape"] = both and shapes == (caption.shape, caption.other_shape)
        verdict["relation"] = first is not None and second is not None and _is_related(first, second, caption.relation)
    else:
        main = objects[:wanted]
        verdict["color"] = bool(main) and all(o.color == caption.color for o in main)
        verdict["shape"] = bool(main) and all(o.shape == caption.shape for o in main)
    if caption.size:
        diameter = objects[0].diameter if objects else None
        verdict["size"] = diameter is not None and (diameter < SMALL if caption.size == "small" else diameter > LARGE)
    if caption.position:
        verdict["position"] = bool(objects) and _is_at(objects[0], caption.position)
    if caption.background:
        verdict["background"] = reading.background == caption.background
    if caption.style:
        verdict["style"] = reading.style == caption.style
    verdict["clean"] = reading.clean > CLEAN
    return verdict


def _is_related(a: DetectedObject, b: DetectedObject, relation: str) -> bool:
    along, across = relative_offset(relation, b.x - a.x, b.y - a.y)
    return along > abs(across)


def _is_at(o: DetectedObject, position: str) -> bool:
    return {
        "at the top": o.y < SIDE,
        "at the bottom": o.y > 1 - SIDE,
        "on the left": o.x < SIDE,
        "on the right": o.x > 1 - SIDE,
        "in the center": max(abs(o.x - 0.5), abs(o.y - 0.5)) < CENTER,
    }[position]


def rate_image(image: np.ndarray) -> float:
    """Compute the true aesthetic rating of an image in the embedded world, 1 to 10, from its pixels.

    There are up to 3 points each for the contrast between objects and background, for coverage (up to 20% of the
    canvas), and for the closeness of the objects' common center to the middle. An image without objects has 1.
    """
    reading = analyze_image(image)
    area = sum(o.area for o in reading.objects)
    if not area:
        return 1.0
    x = sum(o.x * o.area for o in reading.objects) / area
    y = sum(o.y * o.area for o in reading.objects) / area
    contrast = min(reading.contrast / 0.6, 1.0)
    coverage = min(area / 0.20, 1.0)
    closeness = max(0.0, 1.0 - float(np.hypot(x - 0.5, y - 0.5)) / 0.3)
    return 1.0 + 3.0 * (contrast + coverage + closeness)
