"""Rewards by the classes that images show: the probability of some classes, and an even share of all."""

from __future__ import annotations

import os
import re
from collections.abc import Mapping, Sequence
from pathlib import Path

import torch
from transformers import AutoImageProcessor, AutoModelForImageClassification

from raftdiff.config.sections import Dtype, OneOrMany, PositiveInt
from raftdiff.core.errors import ConfigError
from raftdiff.core.registry import suggest_name
from raftdiff.core.reward import Reward
from raftdiff.core.types import Modality, Sample
from raftdiff.reward_models import outputs
from raftdiff.reward_models.encoders import load_clip_encoder
from raftdiff.reward_models.encoders.preprocessing import read_processor
from raftdiff.reward_models.pretrained import describe_source, load_model, load_pretrained


class ClassifierReward(Reward):
    """The probability that the image shows one of some classes, by an image classifier of transformers or timm."""

    name = "classifier"
    modality: Modality = "image"

    def __init__(
        self,
        model: str | Path,
        labels: OneOrMany[str | int],
        *,
        revision: str | None = None,
        device: str = "cpu",
        dtype: Dtype = "fp32",
        batch_size: PositiveInt = 32,
    ) -> None:
        """Load the classifier.

        Args:
            labels: the classes, each by one of its names (`taxi` for `cab, hack, taxi`), by its number, or as a range
                of numbers with both ends, such as `0-397` for the animals of ImageNet.

        Raises:
            ConfigError: the model has no such class.
            WeightsError: the model is missing or has no trained head.
        """
        place = os.path.expanduser(str(model))
        self._preprocess = read_processor(load_pretrained(AutoImageProcessor, place, revision=revision), place)
        self.model = load_model(AutoModelForImageClassification, place, revision=revision, device=device, dtype=dtype)
        self.weights_from, self.models = describe_source(place, revision=revision), [self.model]
        self._labels = sorted({i for label in labels for i in _numbers(self.model.config.id2label, label, place)})
        self._device, self._batch_size = device, batch_size

    @torch.no_grad()
    def score(self, samples: Sequence[Sample]) -> torch.Tensor:
        """Score each sample, float32 [B], 0 to 1."""
        x = torch.stack([self._preprocess(outputs.get_pixels(sample)) for sample in samples])
        parts = [self.model(part.to(self._device, self.model.dtype)).logits for part in x.split(self._batch_size)]
        return torch.cat(parts).float().softmax(1)[:, self._labels].sum(1).cpu()


def _numbers(names: Mapping[int, str], label: str | int, place: str) -> Sequence[int]:
    """The numbers of the classes that a label means. Raises ConfigError if there are none."""
    synonyms = {i: [name, *map(str.strip, name.split(","))] for i, name in names.items()}
    if named := [i for i, known in synonyms.items() if label in known]:
        return named
    if found := re.fullmatch(r"(\d+)(?:-(\d+))?", str(label)):
        numbers = range(int(found[1]), int(found[2] or found[1]) + 1)
        if numbers and numbers[-1] in names:
            return numbers
    near = suggest_name(str(label), [name for known in synonyms.values() for name in known])
    raise ConfigError(f"{place} has no class {label!r}{near} (its classes have the numbers 0 to {len(names) - 1})")


class BalanceReward(Reward):
    """How rare the image's class is among the images of its prompt, which asks for an even share of all classes.

    A CLIP gives each image the probabilities p of the classes. With their mean s over the images of a prompt that are
    scored together (`sampling.batch_size`), the reward is -sum p log s. Its mean is the entropy of the shares, which is
    largest, log C, if they are even.
    """

    name = "balance"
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
        """Load the CLIP.

        Args:
            classes: a text for each class, such as `a photo of a woman`.
            model, pretrained, revision: as in `load_clip_encoder`.

        Raises:
            ConfigError: there are fewer than two classes, or one is given twice.
            WeightsError: weights are missing or do not fit the model.
        """
        if len(set(classes)) < max(2, len(classes)):
            raise ConfigError(f"classes of the balance reward are {list(classes)}; give two or more different ones")
        self.encoder = load_clip_encoder(model, pretrained, revision=revision, device=device, dtype=dtype)
        self.weights_from, self.models = self.encoder.weights_from, self.encoder.models
        self._classes = list(classes)

    def probabilities(self, samples: Sequence[Sample]) -> torch.Tensor:
        """The probability of each class, float32 [B, C]."""
        cosine_BC = self.encoder(samples) @ self.encoder.text_features(self._classes).T
        return (self.encoder.logit_scale * cosine_BC).softmax(1)

    def score(self, samples: Sequence[Sample]) -> torch.Tensor:
        """Score each sample, float32 [B], in nats."""
        prob_BC = self.probabilities(samples)
        same_BB = torch.tensor([[one.prompt.id == other.prompt.id for other in samples] for one in samples]).float()
        share_BC = same_BB @ prob_BC / same_BB.sum(1, keepdim=True)
        return -torch.special.xlogy(prob_BC, share_BC).sum(1)
