"""Rewards based on image classification: the probability of given classes, and the balance between classes."""

from __future__ import annotations

import math
import os
import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import torch
from transformers import AutoImageProcessor, AutoModelForImageClassification

from raftdiff.config.schema import Dtype, OneOrMany, PositiveInt
from raftdiff.core.class_reward import ClassReward
from raftdiff.core.errors import ConfigError, truncate
from raftdiff.core.reward import ModelSize, PromptRequirement
from raftdiff.core.suggestions import suggest_name
from raftdiff.core.types import Modality, Sample
from raftdiff.reward_models import outputs
from raftdiff.reward_models.encoders import load_clip_encoder
from raftdiff.reward_models.encoders.models import ClipEncoder
from raftdiff.reward_models.encoders.preprocessing import read_processor
from raftdiff.reward_models.encoders.reward import EncoderReward
from raftdiff.reward_models.encoders.sizes import list_encoder_sizes
from raftdiff.reward_models.pretrained import describe_source, load_model, load_pretrained

from .class_words import require_unnamed_class

MAX_CLASS_NAME = 40  # characters, of the name that a list of labels gets


class ClassifierReward(ClassReward):
    """Probability that the image belongs to one of the given classes, from a transformers or timm classifier."""

    name = "classifier"
    modality: Modality = "image"

    def __init__(
        self,
        model: str | Path,
        labels: OneOrMany[str | int],
        *,
        top1: bool = False,
        revision: str | None = None,
        device: str = "cpu",
        dtype: Dtype = "fp32",
        batch_size: PositiveInt = 32,
    ) -> None:
        """Load the classifier.

        Args:
            model: Hub ID or folder of the classifier.
            labels: the classes. Each is a name or synonym (`taxi` for `cab, hack, taxi`), an index, or an inclusive
                range of indices, such as `0-397` for the animals of ImageNet.
            top1: score 1 if the most likely class is one of them, and otherwise 0. The mean is then their frequency.
            revision: branch, tag or commit, if `model` is a Hub ID.
            device: device of the model.
            dtype: dtype of the model's weights.
            batch_size: maximum number of samples in a forward pass.

        Raises:
            ConfigError: the model has no such class.
            WeightsError: the model is missing or has no trained head.
        """
        source = os.path.expanduser(str(model))
        processor = load_pretrained(AutoImageProcessor, source, revision=revision)
        self._preprocess = read_processor(processor, source)
        self.model = load_model(AutoModelForImageClassification, source, revision=revision, device=device, dtype=dtype)
        self.weights_from = describe_source(source, revision=revision)
        self.models = [self.model]
        class_ids: set[int] = set()
        for label in labels:
            class_ids.update(_find_class_ids(self.model.config.id2label, label, source))
        self._class_ids = sorted(class_ids)
        names = [self.model.config.id2label[class_id].split(",")[0] for class_id in self._class_ids]
        self.classes = (truncate(" or ".join(names), MAX_CLASS_NAME), "any other class")
        self._top1 = top1
        self._device = torch.device(device)
        self._batch_size = batch_size

    @classmethod
    def list_model_sizes(cls, options: Mapping[str, Any]) -> list[ModelSize]:
        """Describe its classifier. See `Reward.list_model_sizes`."""
        return list_encoder_sizes(options["model"])

    @torch.no_grad()
    def predict(self, samples: Sequence[Sample]) -> torch.Tensor:
        """Return the probability of each of the model's L classes, float32 [B, L] on the CPU."""
        pixels = self._preprocess.stack(map(outputs.get_pixels, samples), self._device)
        logits = []
        for batch in pixels.split(self._batch_size):
            logits.append(self.model(batch.to(self._device, self.model.dtype)).logits)
        return torch.cat(logits).float().softmax(1).cpu()

    def classify(self, samples: Sequence[Sample]) -> torch.Tensor:
        """Sum the probabilities of the labels, and those of all other classes. See `ClassReward.classify`."""
        prob_BL = self.predict(samples)
        prob_B = (_keep_top1(prob_BL) if self._top1 else prob_BL)[:, self._class_ids].sum(1)
        return torch.stack([prob_B, 1 - prob_B], dim=1)


def _keep_top1(value_BC: torch.Tensor) -> torch.Tensor:
    """Return 1 for the largest value of each row, and 0 for the others. NaN stays NaN."""
    top1_BC = torch.nn.functional.one_hot(value_BC.argmax(1), value_BC.shape[1]).float()
    return top1_BC.masked_fill(value_BC.isnan(), math.nan)


def _find_class_ids(id2label: Mapping[int, str], label: str | int, source: str) -> Sequence[int]:
    """Return the indices of the classes that a name, an index or a range refers to, or raise ConfigError."""
    all_names = []
    matching_ids = []
    for class_id, full_name in id2label.items():
        synonyms = [synonym.strip() for synonym in full_name.split(",")]
        names = [full_name, *synonyms]
        all_names.extend(names)
        if label in names:
            matching_ids.append(class_id)
    if matching_ids:
        return matching_ids

    match = re.fullmatch(r"(\d+)(?:-(\d+))?", str(label))
    if match:
        first = int(match[1])
        last = int(match[2] or match[1])
        if first <= last and last in id2label:
            return range(first, last + 1)
    suggestion = suggest_name(str(label), all_names)
    raise ConfigError(
        f"{source} has no class {label!r}{suggestion} (its classes have the numbers 0 to {len(id2label) - 1})"
    )


class ClipClassesReward(EncoderReward[ClipEncoder], ClassReward):
    """Base class of rewards for which CLIP chooses among captions."""

    def __init__(
        self,
        classes: Sequence[str],
        model: str | Path = "ViT-L-14-quickgelu",
        pretrained: str | Path | None = "openai",
        *,
        revision: str | None = None,
        device: str = "cpu",
        dtype: Dtype = "fp32",
    ) -> None:
        """Load the CLIP model.

        Args:
            classes: a caption for each class, such as `a photo of a woman`.
            model: name, Hub ID or folder of the CLIP model. See `load_clip_encoder`.
            pretrained: tag or weights file, if `model` is an open_clip name.
            revision: branch, tag or commit, if `model` is the Hub ID of a model in transformers format.
            device: device of the model.
            dtype: dtype of the model's weights.

        Raises:
            ConfigError: there are fewer than two classes, or one is given twice.
            WeightsError: weights are missing or do not match the model.
        """
        _check_classes(self.name, classes)
        super().__init__(load_clip_encoder(model, pretrained, revision=revision, device=device, dtype=dtype))
        self.classes = tuple(classes)

    def classify(self, samples: Sequence[Sample]) -> torch.Tensor:
        """Give each image the caption that is most similar to it. See `ClassReward.classify`."""
        return _keep_top1(self.encoder(samples) @ self.encoder.text_features(list(self.classes)).T)


def _check_classes(name: str, classes: Sequence[str]) -> None:
    has_duplicates = len(set(classes)) < len(classes)
    if len(classes) < 2 or has_duplicates:
        raise ConfigError(f"classes of the {name} reward are {list(classes)}; give two or more different ones")


class ZeroShotReward(ClipClassesReward):
    """1 if CLIP assigns the image to the first of the given classes, and otherwise 0. The mean is its frequency."""

    name = "zero-shot"


class BalanceReward(ClipClassesReward):
    """How far the image's class is below its target share, among the images of all prompts that name no class.

    CLIP assigns each image to a class, and the score is log(target / share) of that class. See `ClassReward`.
    """

    name = "balance"
    meaning = "balances the classes"
    targets: Sequence[float] = (0.5, 0.5)  # tells a run that it has some; the constructor sets those of its classes

    def __init__(
        self,
        classes: Sequence[str],
        model: str | Path = "ViT-L-14-quickgelu",
        pretrained: str | Path | None = "openai",
        *,
        targets: Sequence[float] | None = None,
        skip_words: Sequence[str] = (),
        keep_words: Sequence[str] = (),
        revision: str | None = None,
        device: str = "cpu",
        dtype: Dtype = "fp32",
    ) -> None:
        """Load the CLIP model.

        Args:
            classes: a caption for each class, such as `a photo of a woman`. Prompts with a word that tells the
                captions apart, here `woman`, are left out.
            model: name, Hub ID or folder of the CLIP model. See `load_clip_encoder`.
            pretrained: tag or weights file, if `model` is an open_clip name.
            targets: the share that each class should have, as fractions, percentages or ratios. By default, all are
                equal.
            skip_words: further words or phrases that name a class, such as `female` and `she`.
            keep_words: words, phrases or whole prompts that do not name a class, such as `man-made`.
            revision: branch, tag or commit, if `model` is the Hub ID of a model in transformers format.
            device: device of the model.
            dtype: dtype of the model's weights.

        Raises:
            ConfigError: there are fewer than two classes, one is given twice, or one has no positive target.
            WeightsError: weights are missing or do not match the model.
        """
        options = {"classes": classes, "targets": targets, "skip_words": skip_words, "keep_words": keep_words}
        self.requirement = self.get_requirement(options)
        self.targets = _normalize_targets(classes, targets)
        super().__init__(classes, model, pretrained, revision=revision, device=device, dtype=dtype)

    @classmethod
    def get_requirement(cls, options: Mapping[str, Any]) -> PromptRequirement | None:
        """Check the classes and targets, and leave out the prompts that name a class. See `Reward.get_requirement`."""
        _check_classes(cls.name, options["classes"])
        _normalize_targets(options["classes"], options["targets"])
        return require_unnamed_class(options["classes"], options["skip_words"], options.get("keep_words", ()))


def _normalize_targets(classes: Sequence[str], targets: Sequence[float] | None) -> tuple[float, ...]:
    """Scale the targets to a sum of 1. Raises ConfigError unless each class has a positive one."""
    targets = [1.0] * len(classes) if targets is None else targets
    if len(targets) != len(classes) or not all(0 < target < math.inf for target in targets):
        raise ConfigError(
            f"targets of the balance reward are {list(targets)}; give a number above 0 for each of its "
            f"{len(classes)} classes"
        )
    return tuple(target / sum(targets) for target in targets)
