"""GenEval, which checks objects, counts, colors and positions in an image (Ghosh et al. 2023, arXiv:2310.11513).

The requirements are columns of the prompt file, as in the benchmark's `evaluation_metadata.jsonl`:

    {"prompt": "a photo of a red cup left of a dog", "include": [{"class": "dog", "count": 1},
     {"class": "cup", "count": 1, "color": "red", "position": ["left of", 0]}]}

Departures from the published code: objects are found by an open-vocabulary detector from transformers instead of a
Mask2Former trained on COCO, so they can be of any class. The detector returns boxes, not masks, so the color of an
object is classified on its whole box.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from itertools import product
from pathlib import Path
from typing import Any, Literal

import torch
from pydantic import BaseModel, Field, NonNegativeInt, PositiveInt
from torchvision.ops import nms
from transformers import AutoModelForZeroShotObjectDetection, AutoProcessor

from raftdiff.config.schema import Dtype
from raftdiff.core.errors import ConfigError, DataError
from raftdiff.core.registry import validate_type
from raftdiff.core.reward import FOLLOWS_PROMPTS, ModelSize, SampleReward
from raftdiff.core.types import Modality, Prompt, Sample
from raftdiff.reward_models import outputs
from raftdiff.reward_models.encoders import load_clip_encoder
from raftdiff.reward_models.encoders.sizes import list_encoder_sizes
from raftdiff.reward_models.pretrained import describe_source, load_model, load_pretrained
from raftdiff.reward_models.requirements import get_column, require

COLORS = ("red", "orange", "yellow", "green", "blue", "purple", "pink", "brown", "black", "white")
COLOR_PROMPTS = ("a photo of a {color} {name}", "a photo of a {color}-colored {name}", "a photo of a {color} object")
POSITION_MARGIN = 0.1  # on each axis, offsets of two boxes up to this fraction of their summed sizes count as 0
NMS_IOU_THRESHOLD = 0.5  # of two boxes with a larger intersection over union, the less confident one is a duplicate

Relation = Literal["left of", "right of", "above", "below"]


class Requirement(BaseModel):
    """An object that the image must include or exclude."""

    name: str = Field(alias="class")
    count: PositiveInt = 1
    color: str | None = None
    position: tuple[Relation, NonNegativeInt] | None = None
    """The relation to another object, and the index of that object in `include`."""


ColorClassifier = Callable[[Sequence[torch.Tensor], str], list[str]]
"""A function from boxes and their class name to the color of the object in each box."""


class GenEvalReward(SampleReward):
    """Fraction of the prompt's objects, counts, colors and positions that the image gets right (GenEval)."""

    name = "geneval"
    meaning = FOLLOWS_PROMPTS
    modality: Modality = "image"
    requirement = require("the column `include` or `exclude`", lambda prompt: any(parse_requirements(prompt)))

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
        """Load the detector, and the CLIP model that classifies colors.

        Args:
            detector: Hub ID or folder of an OWL-ViT or OWLv2.
            threshold: confidence threshold for detections.
            strict: whether the reward is 1 if all requirements are met and 0 otherwise, as in the benchmark.
            model: name, Hub ID or folder of the CLIP model. See `load_clip_encoder`.
            pretrained: tag or weights file, if `model` is an open_clip name.
            revision: branch, tag or commit, if `detector` is a Hub ID.
            device: device of both models.
            dtype: dtype of the weights of both models.

        Raises:
            ConfigError: the dtype or the CLIP model is unknown.
            WeightsError: weights are missing.
        """
        source = str(detector)
        self._processor = load_pretrained(AutoProcessor, source, revision=revision)
        self._detector = load_model(
            AutoModelForZeroShotObjectDetection, source, revision=revision, device=device, dtype=dtype
        )
        self._clip = load_clip_encoder(model, pretrained, device=device, dtype=dtype)
        self.weights_from = f"{describe_source(source, revision=revision)}, {self._clip.weights_from}"
        self.models = [self._detector, self._clip.model]
        self._threshold = threshold
        self._strict = strict

    @classmethod
    def list_model_sizes(cls, options: Mapping[str, Any]) -> list[ModelSize]:
        """Describe its detector and its CLIP. See `Reward.list_model_sizes`."""
        return list_encoder_sizes(options["detector"], options["model"])

    def score_sample(self, sample: Sample) -> float:
        """Return the fraction of requirements met, or 0 or 1 with `strict`. See `SampleReward.score_sample`."""
        include, exclude = parse_requirements(sample.prompt)
        image = outputs.get_pixels(sample)
        class_names = sorted({requirement.name for requirement in include + exclude})
        detections = self._detect(image, class_names)
        results = list(check_requirements(include, exclude, detections, partial(self._classify_colors, image)))
        if self._strict:
            return float(all(results))
        return sum(results) / len(results)

    @torch.no_grad()
    def _detect(self, image: torch.Tensor, class_names: list[str]) -> dict[str, list[torch.Tensor]]:
        """Return the boxes of each class, (left, top, right, bottom) in pixels, by decreasing confidence."""
        # One image at a time: in a batch, the classes of the other prompts would compete for the same boxes.
        queries = [f"a photo of a {name}" for name in class_names]
        inputs = self._processor(text=[queries], images=image, truncation=True, return_tensors="pt")
        inputs["pixel_values"] = inputs["pixel_values"].to(self._detector.dtype)
        output = self._detector(**inputs.to(self._detector.device))
        [result] = self._processor.post_process_grounded_object_detection(
            output, threshold=self._threshold, target_sizes=[tuple(image.shape[-2:])]
        )
        boxes_N4 = result["boxes"].float().cpu()
        score_N = result["scores"].float().cpu()
        label_N = result["labels"].float().cpu()
        detections = {}
        for index, name in enumerate(class_names):
            in_class_N = label_N == index
            class_boxes_K4 = boxes_N4[in_class_N]
            keep = nms(class_boxes_K4, score_N[in_class_N], NMS_IOU_THRESHOLD)
            detections[name] = list(class_boxes_K4[keep])
        return detections

    def _classify_colors(self, image: torch.Tensor, boxes: Sequence[torch.Tensor], name: str) -> list[str]:
        """Classify the color of each non-empty box zero-shot with CLIP."""
        texts = []
        for color in COLORS:
            for template in COLOR_PROMPTS:
                texts.append(template.format(color=color, name=name))
        text_CPD = self._clip.text_features(texts).view(len(COLORS), len(COLOR_PROMPTS), -1)
        text_CD = torch.nn.functional.normalize(text_CPD.mean(dim=1), dim=-1)
        crops = [_crop(image, box) for box in boxes]
        crops = [crop for crop in crops if crop.numel()]
        if not crops:
            return []
        cosine_BC = self._clip.image_features(crops) @ text_CD.T
        return [COLORS[index] for index in cosine_BC.argmax(dim=1).tolist()]


def parse_requirements(prompt: Prompt) -> tuple[list[Requirement], list[Requirement]]:
    """Parse the requirements of a prompt.

    Raises:
        DataError: they are not in the benchmark's format.
    """
    where = f"the prompt {prompt.text[:40]!r}"
    try:
        include = validate_type(get_column(prompt, "include") or [], list[Requirement], where)
        exclude = validate_type(get_column(prompt, "exclude") or [], list[Requirement], where)
    except ConfigError as error:
        raise DataError(f"{error}; the format is that of GenEval's evaluation_metadata.jsonl") from None
    for index, requirement in enumerate(include):
        if requirement.position and requirement.position[1] >= index:
            raise DataError(f"{where}: the position of {requirement.name!r} must refer to an earlier object")
    return include, exclude


def check_requirements(
    include: Sequence[Requirement],
    exclude: Sequence[Requirement],
    detections: Mapping[str, Sequence[torch.Tensor]],
    classify_colors: ColorClassifier,
) -> Iterator[bool]:
    """Check the requirements against the detected objects.

    Args:
        include: the objects that the image must include.
        exclude: the objects that it must exclude: it must have fewer than `count` of each.
        detections: the boxes of each class, by decreasing confidence.
        classify_colors: a function from boxes and their class name to their colors.

    Yields:
        Whether each check passes: the count of each included object, followed by its color and its position if they
        are required, and then one result for each excluded object. As in the benchmark, only the `count` most confident
        boxes have their color and position checked.
    """
    best_boxes = [detections[requirement.name][: requirement.count] for requirement in include]
    for requirement, boxes in zip(include, best_boxes, strict=True):
        has_count = len(boxes) == requirement.count
        yield has_count
        if requirement.color:
            colors = classify_colors(boxes, requirement.name)
            yield colors.count(requirement.color) == requirement.count
        if requirement.position:
            relation, target_index = requirement.position
            target_boxes = best_boxes[target_index]
            if has_count and target_boxes:
                yield all(relation in find_relations(box, target) for box, target in product(boxes, target_boxes))
            else:
                yield False
    for requirement in exclude:
        yield len(detections[requirement.name]) < requirement.count


def find_relations(box: torch.Tensor, other: torch.Tensor) -> set[Relation]:
    """Find the position of a box relative to another one.

    Args:
        box: (left, top, right, bottom), float [4].
        other: the reference box, in the same format.

    Returns:
        The relations that hold. A diagonal position has two, unless one direction dominates.
    """
    offset = (box[:2] + box[2:] - other[:2] - other[2:]) / 2  # (x, y) between the centers
    summed_sizes = box[2:] - box[:2] + other[2:] - other[:2]
    reduced_offset = offset.sign() * (offset.abs() - POSITION_MARGIN * summed_sizes).clamp(min=0)
    distance = offset.norm().clamp(min=1e-6)
    x, y = (reduced_offset / distance).tolist()
    relations: dict[Relation, bool] = {"left of": x < -0.5, "right of": x > 0.5, "above": y < -0.5, "below": y > 0.5}
    return {relation for relation, holds in relations.items() if holds}


def _crop(image: torch.Tensor, box: torch.Tensor) -> torch.Tensor:
    left, top, right, bottom = (max(0, round(coordinate)) for coordinate in box.tolist())
    return image[:, top:bottom, left:right]
