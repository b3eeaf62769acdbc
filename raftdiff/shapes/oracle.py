"""The oracle: a rule-based detector of the objects, background and style in an image of the shapes domain."""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from functools import cached_property, lru_cache

import numpy as np
from scipy import ndimage

from .captions import BACKGROUNDS, COLORS, SHAPES, STYLES, Caption
from .scenes import CANVAS, Scene, SceneObject, relative_offset, render, shape_depth

MIN_SHAPE_IOU = 0.66  # minimum intersection over union with the template of a shape
MIN_ASPECT_RATIO = 0.7  # of the bounding box of a shape
MAX_ASPECT_RATIO = 1.43
MAX_SMALL_DIAMETER = 0.345  # relative to the canvas
MIN_LARGE_DIAMETER = 0.39
SIDE = 0.42  # "on the left": x of the center is below this, relative to the canvas
CENTER = 0.13  # "in the center": the center is at most this far from the middle on each axis
MIN_CLEAN_FRACTION = 0.70  # see `ImageAnalysis.clean`
MIN_AREA = 0.013  # relative to the canvas; the smallest object, a small triangle, has .031
MIN_SIDE = 0.16  # relative to the canvas; the smallest object has .25

MIN_CHROMA = 45  # difference between the channels of an object's pixel, of 255; shadows have less
PALETTE_STEP = 68  # distance of the two most similar colors of the palette in RGB


def _build_palette() -> tuple[np.ndarray, np.ndarray]:
    """Return the reference colors, float32 [N, 3], and the index of each in `COLORS`, [N], or -1 for backgrounds."""
    shades = []
    color_indices = []
    for index, rgb in enumerate(COLORS.values()):
        for scale, offset in ((1, 0), (0.62, 0), (0.58, 103)):  # fill, outline, highlight
            shades.append(np.array(rgb) * scale + offset)
            color_indices.append(index)
    for rgb in BACKGROUNDS.values():
        shades.append(np.array(rgb))
        color_indices.append(-1)
    for name in ("pink", "cyan"):  # shadows on these would otherwise be detected as objects
        for scale in (0.8, 0.62):
            shades.append(np.array(BACKGROUNDS[name]) * scale)
            color_indices.append(-1)
    return np.array(shades, dtype=np.float32), np.array(color_indices)


_PALETTE, _COLOR_INDICES = _build_palette()


@dataclass(frozen=True, kw_only=True)
class DetectedObject:
    """A connected component of an object color. Lengths are relative to the canvas; y points down."""

    color: str
    shape: str | None  # None if no template fits
    x: float
    y: float
    diameter: float
    area: float


@dataclass(frozen=True, kw_only=True)
class ImageAnalysis:
    """Everything that the oracle sees in an image."""

    objects: tuple[DetectedObject, ...]  # largest first
    background: str
    clean: float  # fraction of the area outside objects that is within `PALETTE_STEP` of its median color
    contrast: float  # distance between objects and background in RGB, 0 to 1 (black to white)
    image: np.ndarray = field(compare=False, repr=False)  # uint8 [height, width, 3]

    @cached_property
    def style(self) -> str | None:
        """The style whose rendering of these objects is most similar to the image; None is shaded."""
        return min((None, *STYLES), key=lambda style: float(np.abs(self.redraw(style) - self.image).mean()))

    @cached_property
    def crispness(self) -> float:
        """Fraction of the pixels that differ from a rendering of these objects by at most `PALETTE_STEP`."""
        difference = self.redraw(self.style) - self.image
        return float((np.linalg.norm(difference, axis=-1) <= PALETTE_STEP).mean())

    def redraw(self, style: str | None) -> np.ndarray:
        """Render the detected objects.

        Args:
            style: one of `STYLES`, or None for shaded.

        Returns:
            An image of the same size, float32 [H, W, 3] in [0, 255].
        """
        objects = tuple(
            SceneObject(
                shape=obj.shape or "circle",
                rgb=COLORS[obj.color],
                x=obj.x * CANVAS,
                y=obj.y * CANVAS,
                radius=obj.diameter / 2 * CANVAS,
            )
            for obj in self.objects
        )
        scene = Scene(objects=objects, background_rgb=BACKGROUNDS[self.background], style=style)
        height, width = self.image.shape[:2]
        side = max(height, width)
        rows = np.arange(height) * side // height
        columns = np.arange(width) * side // width
        return render(scene, side)[np.ix_(rows, columns)].astype(np.float32)


@lru_cache(maxsize=4096)
def _draw_template(shape: str, height: int, width: int) -> np.ndarray:
    """Draw the shape that fills a box, as the covered fraction of each pixel, 0 to 1, [height, width]."""
    supersampling = 4
    u = (np.arange(width * supersampling) + 0.5) / (width * supersampling) * 2 - 1
    v = (np.arange(height * supersampling) + 0.5) / (height * supersampling) * 2 - 1
    mask = shape_depth(shape, u[None, :], v[:, None]) >= 0
    return mask.reshape(height, supersampling, width, supersampling).mean(axis=(1, 3))


def analyze_image(image: np.ndarray) -> ImageAnalysis:
    """Detect objects by segmenting an image by color and matching shape templates.

    Args:
        image: uint8 [H, W, 3], of any size.
    """
    height, width = image.shape[:2]
    pixels = image.astype(np.float32)
    # Squared distances to the palette, without the term that is constant for each pixel.
    distances = (_PALETTE**2).sum(-1) - 2 * pixels @ _PALETTE.T
    nearest = _COLOR_INDICES[distances.argmin(-1)]
    colorful = pixels.max(-1) - pixels.min(-1) > MIN_CHROMA
    objects = []
    covered = np.zeros((height, width), dtype=bool)
    kernel_size = max(2, round(height / 21))
    for index, color in enumerate(COLORS):
        mask = (nearest == index) & colorful
        if mask.sum() < MIN_AREA * height * width:
            continue
        labels, _ = ndimage.label(mask)
        # The edge between two colors can contain a third one. Such a halo is thin, so opening removes it, but not an
        # object.
        core = ndimage.binary_opening(mask, np.ones((kernel_size, kernel_size), dtype=bool))
        for label, box in enumerate(ndimage.find_objects(labels), start=1):
            patch = labels[box] == label
            detected = _fit_object(patch, box, color, height, width)
            if detected is None or (patch & core[box]).sum() < 0.4 * patch.sum():
                continue
            objects.append(detected)
            covered[box] |= patch
    outside = pixels[~covered] if not covered.all() else pixels.reshape(-1, 3)
    background_rgb = np.median(outside, axis=0)
    distance = np.linalg.norm(outside - background_rgb, axis=-1)
    contrast = np.linalg.norm(pixels[covered].mean(0) - background_rgb) if covered.any() else 0.0
    return ImageAnalysis(
        objects=tuple(sorted(objects, key=lambda obj: -obj.area)),
        background=min(BACKGROUNDS, key=lambda name: math.dist(BACKGROUNDS[name], background_rgb)),
        clean=float((distance <= PALETTE_STEP).mean()),
        contrast=float(contrast) / math.sqrt(3 * 255**2),
        image=image,
    )


def _fit_object(
    patch: np.ndarray, box: tuple[slice, ...], color: str, height: int, width: int
) -> DetectedObject | None:
    """Fit a shape to a connected component, given as a mask of its bounding box. Return None if it is too small."""
    rows, columns = patch.shape
    if patch.sum() < MIN_AREA * height * width or max(rows / height, columns / width) < MIN_SIDE:
        return None
    fits = {}
    for shape in SHAPES:
        template = _draw_template(shape, rows, columns)
        fits[shape] = np.minimum(patch, template).sum() / np.maximum(patch, template).sum()
    best = max(fits, key=lambda shape: fits[shape])
    is_match = fits[best] > MIN_SHAPE_IOU and MIN_ASPECT_RATIO <= columns / rows <= MAX_ASPECT_RATIO
    return DetectedObject(
        color=color,
        shape=best if is_match else None,
        x=(box[1].start + columns / 2) / width,
        y=(box[0].start + rows / 2) / height,
        diameter=(rows / height + columns / width) / 2,
        area=float(patch.sum() / (height * width)),
    )


def judge_caption(analysis: ImageAnalysis, caption: Caption) -> dict[str, bool]:
    """Check an image against a caption.

    Returns:
        Whether each attribute is correct: always `count`, `color`, `shape` and `clean`, and `size`, `position`,
        `relation`, `background` and `style` if the caption states them.
    """
    objects = analysis.objects
    expected_count = 2 if caption.relation else caption.count
    checks = {"count": len(objects) == expected_count}
    if caption.relation:
        first = next((obj for obj in objects if obj.color == caption.color), None)
        second = next((obj for obj in objects if obj.color == caption.other_color), None)
        if first is None or second is None:
            checks.update(color=False, shape=False, relation=False)
        else:
            checks["color"] = True
            checks["shape"] = first.shape == caption.shape and second.shape == caption.other_shape
            checks["relation"] = _is_related(first, second, caption.relation)
    else:
        largest = objects[:expected_count]
        checks["color"] = bool(largest) and all(obj.color == caption.color for obj in largest)
        checks["shape"] = bool(largest) and all(obj.shape == caption.shape for obj in largest)
    if caption.size:
        checks["size"] = bool(objects) and _has_size(objects[0], caption.size)
    if caption.position:
        checks["position"] = bool(objects) and _is_at(objects[0], caption.position)
    if caption.background:
        checks["background"] = analysis.background == caption.background
    if caption.style:
        checks["style"] = analysis.style == caption.style
    checks["clean"] = analysis.clean > MIN_CLEAN_FRACTION
    return checks


def _is_related(a: DetectedObject, b: DetectedObject, relation: str) -> bool:
    along, across = relative_offset(relation, b.x - a.x, b.y - a.y)
    return along > abs(across)


def _has_size(obj: DetectedObject, size: str) -> bool:
    return obj.diameter < MAX_SMALL_DIAMETER if size == "small" else obj.diameter > MIN_LARGE_DIAMETER


def _is_at(obj: DetectedObject, position: str) -> bool:
    return {
        "at the top": obj.y < SIDE,
        "at the bottom": obj.y > 1 - SIDE,
        "on the left": obj.x < SIDE,
        "on the right": obj.x > 1 - SIDE,
        "in the center": max(abs(obj.x - 0.5), abs(obj.y - 0.5)) < CENTER,
    }[position]


def rate_image(image: np.ndarray) -> float:
    """Compute the ground-truth aesthetic rating of an image.

    Args:
        image: uint8 [H, W, 3].

    Returns:
        1 to 10: one point, plus up to three each for the objects' contrast with the background, their coverage (up to
        20% of the canvas), and how central their centroid is. An image without objects gets 1.
    """
    analysis = analyze_image(image)
    area = sum(obj.area for obj in analysis.objects)
    if not area:
        return 1.0
    x = sum(obj.x * obj.area for obj in analysis.objects) / area
    y = sum(obj.y * obj.area for obj in analysis.objects) / area
    contrast = min(analysis.contrast / 0.6, 1.0)
    coverage = min(area / 0.20, 1.0)
    closeness = max(0.0, 1.0 - float(np.hypot(x - 0.5, y - 0.5)) / 0.3)
    return 1.0 + 3.0 * (contrast + coverage + closeness)
