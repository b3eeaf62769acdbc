"""GenEval: whether an image has the objects, counts, colors and positions of its prompt (Ghosh et al. 2023,
arXiv:2310.11513).

The requirements are columns of the prompt file, as in the benchmark's `evaluation_metadata.jsonl`:

    {"prompt": "a photo of a red cup left of a dog", "include": [{"class": "dog", "count": 1},
     {"class": "cup", "count": 1, "color": "red", "position": ["left of", 0]}]}

There are two differences from the published code. Objects are found by an open-vocabulary detector from transformers
instead of a Mask2Former trained on COCO, so they can be of any class. It finds boxes, not masks, so the color of an
object is that of its whole box.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Literal

import torch
from pydantic import BaseModel, Field, NonNegativeInt, PositiveInt
from torchvision.ops import nms
from transformers import AutoModelForZeroShotObjectDetection, AutoProcessor

from raftdiff.config.sections import Dtype
from raftdiff.core.errors import ConfigError, DataError
from raftdiff.core.registry import validate_type
from raftdiff.core.reward import SampleReward
from raftdiff.core.types import Modality, Sample
from raftdiff.reward_models import outputs
from raftdiff.reward_models.encoders import load_clip_encoder
from raftdiff.reward_models.pretrained import describe_source, load_model, load_pretrained

COLORS = ("red", "orange", "yellow", "green", "blue", "purple", "pink", "brown", "black", "white")
COLOR_PROMPTS = ("a photo of a {color} {name}", "a photo of a {color}-colored {name}", "a photo of a {color} object")
CLEARANCE = 0.1  # boxes closer than this share of their summed sizes are neither left nor right of each other
OVERLAP = 0.5  # of two boxes with a larger intersection over union, the less certain one is a duplicate

Relation = Literal["left of", "right of", "above", "below"]


class Requirement(BaseModel):
    """An object that the image must include, or must not."""

    name: str = Field(alias="class")
    count: PositiveInt = 1
    color: str | None = None
    position: tuple[Relation, NonNegativeInt] | None = None
    """Relative to the required object with this number."""


Colors = Callable[[Sequence[torch.Tensor], str], list[str]]
"""Returns the color of the object in each box, given the name of its class."""


class GenEvalReward(SampleReward):
    """The share of the prompt's objects, counts, colors and positions that the image has (GenEval)."""

    name = "geneval"
    modality: Modality = "image"

    def __init__(
        self,
        detector: str | Path = "google/owlv2-base-patch16-ensemble",
        *,
        threshold: float = 0.3,
        strict: bool = False,
        model: str | Path = "ViT-L-14-quickgelu",
        pretrained: str | Path | None = "openai",
        revision: str | None = None,
        device: str = "cpu",
        dtype: Dtype = "fp32",
    ) -> None:
        """Load the detector, and the CLIP that tells colors.

        Args:
            detector: an OWL-ViT or OWLv2, by hub id or folder.
            threshold: the lowest score of an object that counts.
            strict: return 1 if all requirements are met, otherwise 0, as the benchmark does.
            model, pretrained: the CLIP, as in `load_clip_encoder`.
            revision: branch, tag or commit of the detector's hub id.

        Raises:
            ConfigError: the dtype or the CLIP is unknown.
            WeightsError: weights are missing.
        """
        place = str(detector)
        self._processor = load_pretrained(AutoProcessor, place, revision=revision)
        self._detector = load_model(
            AutoModelForZeroShotObjectDetection, place, revision=revision, device=device, dtype=dtype
        )
        self._clip = load_clip_encoder(model, pretrained, device=device, dtype=dtype)
        self.weights_from = f"{describe_source(place, revision=revision)}, {self._clip.weights_from}"
        self.models = [self._detector, self._clip.model]
        self._threshold, self._strict = threshold, strict

    def score_sample(self, sample: Sample) -> float:
        """0 to 1. Raises DataError if the prompt has no valid requirements."""
        wanted = parse_requirements(sample)
        found = self._find(outputs.get_pixels(sample), sorted({entry.name for part in wanted for entry in part}))
        met = [
            *check_requirements(
                *wanted, found, lambda boxes, name: self._colors(outputs.get_pixels(sample), boxes, name)
            )
        ]
        return float(all(met)) if self._strict else sum(met) / len(met)

    @torch.no_grad()
    def _find(self, image: torch.Tensor, names: list[str]) -> dict[str, list[torch.Tensor]]:
        """Find the boxes of each class, (left, top, right, bottom) in pixels, the most certain ones first."""
        # One image at a time: with others in the batch, the classes of their prompts would compete for the same boxes.
        texts = [[f"a photo of a {name}" for name in names]]
        inputs = self._processor(text=texts, images=image, truncation=True, return_tensors="pt")
        inputs["pixel_values"] = inputs["pixel_values"].to(self._detector.dtype)
        detected = self._detector(**inputs.to(self._detector.device))
        [result] = self._processor.post_process_grounded_object_detection(
            detected, threshold=self._threshold, target_sizes=[tuple(image.shape[-2:])]
        )
        boxes_N4, score_N, label_N = (result[key].float().cpu() for key in ("boxes", "scores", "labels"))
        found = {}
        for i, name in enumerate(names):
            own_N4, own_score_N = boxes_N4[label_N == i], score_N[label_N == i]
            found[name] = [*own_N4[nms(own_N4, own_score_N, OVERLAP)]]
        return found

    def _colors(self, image: torch.Tensor, boxes: Sequence[torch.Tensor], name: str) -> list[str]:
        texts = [prompt.format(color=color, name=name) for color in COLORS for prompt in COLOR_PROMPTS]
        text_CD = self._clip.text_features(texts).view(len(COLORS), len(COLOR_PROMPTS), -1).mean(dim=1)
        crops = [crop for box in boxes if (crop := _crop(image, box)).numel()]
        if not crops:
            return []
        cosine_BC = self._clip.image_features(crops) @ torch.nn.functional.normalize(text_CD, dim=-1).T
        return [COLORS[i] for i in cosine_BC.argmax(dim=1).tolist()]


def parse_requirements(sample: Sample) -> tuple[list[Requirement], list[Requirement]]:
    """Return what the image must include, and what it must not, from the columns of the prompt file.

    Raises:
        DataError: there are none, or they are not in the benchmark's format.
    """
    where = f"the prompt {sample.prompt.text[:40]!r}"
    columns = (sample.prompt.metadata.get(name) or [] for name in ("include", "exclude"))
    try:
        include, exclude = (validate_type(column, list[Requirement], where) for column in columns)
    except ConfigError as error:
        raise DataError(f"{error}; the format is that of GenEval's evaluation_metadata.jsonl") from None
    if not include and not exclude:
        raise DataError(
            f"{where} has no objects to look for: geneval needs a prompt file with the column `include`, as in the"
            " benchmark's evaluation_metadata.jsonl"
        )
    for i, entry in enumerate(include):
        if entry.position and entry.position[1] >= i:
            raise DataError(f"{where}: the position of {entry.name!r} must refer to an earlier object")
    return include, exclude


def check_requirements(
    include: Sequence[Requirement],
    exclude: Sequence[Requirement],
    found: Mapping[str, Sequence[torch.Tensor]],
    colors: Colors,
) -> Iterator[bool]:
    """Yield whether each requirement is met: the count of an object, its color, its position, what must be absent.

    Args:
        found: the boxes of each class, the most certain ones first.
    """
    groups = [found[entry.name][: entry.count] for entry in include]
    for entry, boxes in zip(include, groups, strict=True):
        complete = len(boxes) == entry.count
        yield complete
        if entry.color:
            yield colors(found[entry.name], entry.name).count(entry.color) >= entry.count
        if entry.position:
            relation, target = entry.position
            others = groups[target]
            yield complete and bool(others) and all(relation in find_relations(a, b) for a in boxes for b in others)
    for entry in exclude:
        yield len(found[entry.name]) < entry.count


def find_relations(box: torch.Tensor, other: torch.Tensor) -> set[Relation]:
    """Return where a box is relative to another one; both are (left, top, right, bottom).

    A diagonal position is two relations, unless one direction dominates.
    """
    offset = (box[:2] + box[2:] - other[:2] - other[2:]) / 2
    sizes = box[2:] - box[:2] + other[2:] - other[:2]
    x, y = (offset.sign() * (offset.abs() - CLEARANCE * sizes).clamp(min=0) / offset.norm().clamp(min=1e-6)).tolist()
    places: dict[Relation, bool] = {"left of": x < -0.5, "right of": x > 0.5, "above": y < -0.5, "below": y > 0.5}
    return {relation for relation, holds in places.items() if holds}


def _crop(image: torch.Tensor, box: torch.Tensor) -> torch.Tensor:
    left, top, right, bottom = (max(0, round(side)) for side in box.tolist())
    return image[:, top:bottom, left:right]
