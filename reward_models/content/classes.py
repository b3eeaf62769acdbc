"""Rewards based on image classification: the probability of given classes, and the balance between classes."""

from __future__ import annotations

import os
import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import torch
from transformers import AutoImageProcessor, AutoModelForImageClassification

from raftdiff.config.schema import Dtype, OneOrMany, PositiveInt
from raftdiff.core.errors import ConfigError
from raftdiff.core.reward import ModelSize, Reward
from raftdiff.core.suggestions import suggest_name
from raftdiff.core.types import Modality, Sample
from raftdiff.reward_models import outputs
from raftdiff.reward_models.encoders import load_clip_encoder
from raftdiff.reward_models.encoders.preprocessing import read_processor
from raftdiff.reward_models.encoders.sizes import list_encoder_sizes
from raftdiff.reward_models.pretrained import describe_source, load_model, load_pretrained


class ClassifierReward(Reward):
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
        self._top1 = top1
        self._device = device
        self._batch_size = batch_size

    @classmethod
    def list_model_sizes(cls, options: Mapping[str, Any]) -> list[ModelSize]:
        """Describe its classifier. See `Reward.list_model_sizes`."""
        return list_encoder_sizes(options["model"])

    @torch.no_grad()
    def score(self, samples: Sequence[Sample]) -> torch.Tensor:
        """Sum the probabilities of the classes for each sample, from 0 to 1. See `Reward.score`."""
        pixels = torch.stack([self._preprocess(outputs.get_pixels(sample)) for sample in samples])
        logits = []
        for batch in pixels.split(self._batch_size):
            logits.append(self.model(batch.to(self._device, self.model.dtype)).logits)
        return _score_classes(torch.cat(logits).float().softmax(1).cpu(), self._class_ids, top1=self._top1)


def _score_classes(prob_BC: torch.Tensor, class_ids: Sequence[int], *, top1: bool) -> torch.Tensor:
    if top1:
        prob_BC = torch.nn.functional.one_hot(prob_BC.argmax(1), prob_BC.shape[1]).float()
    return prob_BC[:, class_ids].sum(1)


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


class ClipClassesReward(Reward):
    """Base class of rewards for which CLIP chooses among captions."""

    modality: Modality = "image"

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
        has_duplicates = len(set(classes)) < len(classes)
        if len(classes) < 2 or has_duplicates:
            raise ConfigError(f"classes of the {self.name} reward are {list(classes)}; give two or more different ones")
        self.encoder = load_clip_encoder(model, pretrained, revision=revision, device=device, dtype=dtype)
        self.weights_from = self.encoder.weights_from
        self.models = self.encoder.models
        self._classes = list(classes)

    @classmethod
    def list_model_sizes(cls, options: Mapping[str, Any]) -> list[ModelSize]:
        """Describe its encoder. See `Reward.list_model_sizes`."""
        return list_encoder_sizes(options["model"])

    def classify(self, samples: Sequence[Sample]) -> torch.Tensor:
        """Classify images zero-shot with CLIP.

        Returns:
            The probability of each class, float32 [B, C] on the CPU.
        """
        cosine_BC = self.encoder(samples) @ self.encoder.text_features(self._classes).T
        return (self.encoder.logit_scale * cosine_BC).softmax(1)


class ZeroShotReward(ClipClassesReward):
    """1 if CLIP assigns the image to the first of the given classes, and otherwise 0. The mean is its frequency."""

    name = "zero-shot"

    def score(self, samples: Sequence[Sample]) -> torch.Tensor:
        """Score each sample with 0 or 1. See `Reward.score`."""
        return _score_classes(self.classify(samples), [0], top1=True)


class BalanceReward(ClipClassesReward):
    """Rarity of the image's class among the images of its prompt, which rewards a uniform mix of classes.

    CLIP assigns class probabilities p to each image. Let s be their mean over the images of the same prompt that are
    scored together (`sampling.batch_size`). The reward is the cross-entropy -sum p log s. Its mean is the entropy of s,
    which reaches its maximum, log C, if the C classes are equally frequent.
    """

    name = "balance"
    compares_samples = True

    def score(self, samples: Sequence[Sample]) -> torch.Tensor:
        """Score each sample, in nats. See `Reward.score`."""
        prob_BC = self.classify(samples)
        same_prompt = []
        for sample in samples:
            same_prompt.append([other.prompt.id == sample.prompt.id for other in samples])
        same_prompt_BB = torch.tensor(same_prompt).float()
        group_mean_BC = same_prompt_BB @ prob_BC / same_prompt_BB.sum(1, keepdim=True)
        return -torch.special.xlogy(prob_BC, group_mean_BC).sum(1)
