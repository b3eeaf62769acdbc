"""A folder of example images as the reward.

    reward = mean cosine to the examples - contrast * mean cosine to the negatives

The first term is the DINO or CLIP-I score of DreamBooth (Ruiz et al. 2022, arXiv:2208.12242). It is a mean, because the
largest cosine would be maximized by a copy. The second term removes what all images have in common. The negatives are
the disliked images, or else samples of the base model, which only a training run provides.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from functools import cached_property
from pathlib import Path
from typing import Literal

import torch

from raftdiff.config.schema import REFERENCE_REWARD, Dtype, ReferencesConfig
from raftdiff.core.errors import ConfigError
from raftdiff.core.fields import NonNegativeFloat, PositiveInt
from raftdiff.core.references import ReferenceImage, ReferenceMatch, ReferenceReward
from raftdiff.core.types import Sample
from raftdiff.data.images import to_tensor
from raftdiff.data.references import load_references, open_reference

from .encoders import load_image_encoder
from .encoders.models import ImageEncoder, StyleEncoder
from .encoders.reward import EncoderReward

logger = logging.getLogger(__name__)

# For content, subtracting all of the negatives' similarity promotes gray, blur and noise, which resemble nothing.
DEFAULT_CONTRAST = {"content": 0.5, "style": 1.0}
NEAR_COPY_RATIO = 0.25
"""The cosine distance of a near copy, relative to the mean distance between examples. A fixed threshold would not do:
encoders have different scales, and photographs of one subject are much closer than unrelated ones."""


class ReferenceSimilarityReward(EncoderReward[ImageEncoder], ReferenceReward):
    """Similarity to a folder of example images in content or style, by DINOv2, SigLIP or CLIP features."""

    name = REFERENCE_REWARD
    meaning = "matches your examples"

    def __init__(
        self,
        references: ReferencesConfig | str | Path,
        model: str | Path = "facebook/dinov2-small",
        pretrained: str | Path | None = None,
        *,
        compare: Literal["content", "style"] = "content",
        contrast: NonNegativeFloat | None = None,
        split: Literal["all", "train", "held-out"] = "all",
        diversity: bool = False,
        revision: str | None = None,
        device: str = "cpu",
        dtype: Dtype = "fp32",
        batch_size: PositiveInt = 32,
    ) -> None:
        """Read the examples, load the encoder, and embed them.

        Args:
            references: the folder of examples, or the settings of the section `references`. In a run, it defaults to
                that section.
            model: name, Hub ID or folder of the encoder. See `load_image_encoder`.
            pretrained: tag or weights file, if `model` is an open_clip name.
            compare: `content` compares the embeddings of whole images. `style` compares the channel statistics of an
                early layer, and needs a DINOv2.
            contrast: the weight of the negatives. If None, 0.5 for content and 1 for style.
            split: the examples to compare with. With a run's `references`, it defaults to `train` under `rewards`, and
                to `held-out` under `evaluation.held_out_rewards`.
            diversity: whether evaluations measure diversity on the image embeddings instead of the pixels.
            revision: branch, tag or commit, if `model` is the Hub ID of a model in transformers format.
            device: device of the model.
            dtype: dtype of the model's weights.
            batch_size: maximum number of images in a forward pass.

        Raises:
            DataError: the examples cannot be used. See `load_references`.
            ConfigError: the split is empty, the model name is unknown, or the model has no style features.
            WeightsError: weights are missing or do not match the model. They are never replaced by random ones.
        """
        if not isinstance(references, ReferencesConfig):
            references = ReferencesConfig(path=str(references))
        self.references = load_references(references)
        splits = {"all": self.references.liked, "train": self.references.train, "held-out": self.references.held_out}
        if not splits[split]:
            raise ConfigError(f"{self.name}: no example is held out; raise references.eval_fraction, or set split: all")

        super().__init__(load_image_encoder(model, pretrained, revision=revision, device=device, dtype=dtype))
        self._score_encoder = self.encoder
        if compare == "style":
            self._score_encoder = StyleEncoder(self.encoder, device=device, dtype=dtype)
        self._batch_size = batch_size
        self._contrast = DEFAULT_CONTRAST[compare] if contrast is None else contrast
        self.features = self.encoder if diversity else None
        self.needs_baseline = bool(self._contrast) and not self.references.disliked

        # Embeddings have unit length, so a mean cosine is the dot product with the mean embedding.
        self._positive_D = self._embed(splits[split], self._score_encoder).mean(dim=0)
        self._negative_D = torch.zeros_like(self._positive_D)
        if self._contrast and self.references.disliked:
            self._negative_D = self._embed(self.references.disliked, self._score_encoder).mean(dim=0)
        if split == "held-out":
            self._warn_if_held_out_are_copies()

    def score(self, samples: Sequence[Sample]) -> torch.Tensor:
        """Score each sample, within ±(1 + `contrast`). See `Reward.score`."""
        return self._score_embeddings(self._score_encoder(samples, self._batch_size))

    def score_with_gradients(self, images: torch.Tensor, prompts: Sequence[str]) -> torch.Tensor:
        """Score images with gradients. See `DifferentiableReward.score_with_gradients`."""
        return self._score_embeddings(self._score_encoder.embed(images))

    def set_baseline(self, samples: Sequence[Sample]) -> None:
        """Use samples of the base model as the negatives. See `ReferenceReward.set_baseline`."""
        self._negative_D = self._score_encoder(samples, self._batch_size).mean(dim=0)
        self.needs_baseline = False

    def find_nearest(self, samples: Sequence[Sample]) -> list[ReferenceMatch]:
        """Find the nearest examples by content, even in a style reward. See `ReferenceReward.find_nearest`."""
        cosine_BN = self.encoder(samples, self._batch_size) @ self._liked_ND.T
        cosine_B, index_B = cosine_BN.max(dim=1)
        matches = []
        for cosine, index in zip(cosine_B.tolist(), index_B.tolist(), strict=True):
            example = self.references.liked[index]
            match = ReferenceMatch(
                name=example.path.name,
                digest=example.digest,
                similarity=cosine,
                is_near_copy=cosine >= self._near_copy_cosine,
            )
            matches.append(match)
        return matches

    def _score_embeddings(self, embedding_BD: torch.Tensor) -> torch.Tensor:
        direction_D = self._positive_D - self._contrast * self._negative_D
        return (embedding_BD * direction_D.to(embedding_BD.device)).sum(dim=-1)

    def _embed(self, images: Sequence[ReferenceImage], encoder: ImageEncoder) -> torch.Tensor:
        """Return the embeddings of example images, [N, D], decoding one batch at a time."""
        embeddings = []
        for start in range(0, len(images), self._batch_size):
            pixels = [to_tensor(open_reference(image.path)) for image in images[start : start + self._batch_size]]
            embeddings.append(encoder.image_features(pixels, batch_size=self._batch_size))
        return torch.cat(embeddings)

    @cached_property
    def _liked_ND(self) -> torch.Tensor:
        return self._embed(self.references.liked, self.encoder)

    @cached_property
    def _near_copy_cosine(self) -> float:
        mean_distance = torch.pdist(self._liked_ND).square().mean() / 2  # 1 - cosine, for unit vectors
        return 1 - NEAR_COPY_RATIO * float(mean_distance)

    def _warn_if_held_out_are_copies(self) -> None:
        """Warn if a held-out example is near a training example in the embedding, although their thumbnails differ."""
        train = self.references.train
        cosine_HT = self._liked_ND[len(train) :] @ self._liked_ND[: len(train)].T
        if cosine_HT.max() >= self._near_copy_cosine:
            held_out_index, train_index = divmod(int(cosine_HT.argmax()), len(train))
            logger.warning(
                "the held-out example %s is nearly the same as %s, so it is no independent judge: remove one of them",
                self.references.held_out[held_out_index].path.name,
                train[train_index].path.name,
            )
