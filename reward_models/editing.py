"""Rewards for image editing, which compare the edited image with the input image.

- `input-similarity` measures how much of the input is preserved, as in InstructPix2Pix (Brooks et al. 2022,
  arXiv:2211.09800) and MagicBrush (Zhang et al. 2023, arXiv:2306.10012).
- `clip-directional` measures whether the image changed in the same direction as its caption (Gal et al. 2021,
  arXiv:2108.00946).
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import torch
import torch.nn.functional as F

from raftdiff.config.schema import Dtype, PositiveInt
from raftdiff.core.reward import PromptRequirement
from raftdiff.core.types import Prompt, Sample

from . import outputs
from .encoders import load_clip_encoder, load_image_encoder
from .encoders.models import ClipEncoder, ImageEncoder
from .encoders.reward import EncoderReward
from .requirements import get_column, require, require_input_images


class InputSimilarityReward(EncoderReward[ImageEncoder]):
    """Cosine similarity of the DINO or CLIP embeddings of the edited image and the input image."""

    name = "input-similarity"
    requirement = require_input_images("image")

    def __init__(
        self,
        model: str | Path = "facebook/dinov2-small",
        pretrained: str | Path | None = None,
        *,
        revision: str | None = None,
        device: str = "cpu",
        dtype: Dtype = "fp32",
        batch_size: PositiveInt = 32,
    ) -> None:
        """Load the encoder.

        Args:
            model: name, Hub ID or folder of the encoder. See `load_image_encoder`.
            pretrained: tag or weights file, if `model` is an open_clip name.
            revision: branch, tag or commit, if `model` is the Hub ID of a model in transformers format.
            device: device of the model.
            dtype: dtype of the model's weights.
            batch_size: maximum number of images in a forward pass.

        Raises:
            ConfigError: the model name or the dtype is unknown.
            WeightsError: weights are missing or do not match the model. They are never replaced by random ones.
        """
        super().__init__(load_image_encoder(model, pretrained, revision=revision, device=device, dtype=dtype))
        self._batch_size = batch_size

    def score(self, samples: Sequence[Sample]) -> torch.Tensor:
        """Score each sample, from -1 to 1. See `Reward.score`."""
        after_BD, before_BD = _embed_edited_and_input(samples, self.encoder, self._batch_size)
        return (after_BD * before_BD).sum(dim=-1)  # the embeddings have unit length


class ClipDirectionalReward(EncoderReward[ClipEncoder]):
    """Directional CLIP similarity: the cosine between the change of the image and the change of its caption."""

    name = "clip-directional"

    def __init__(
        self,
        model: str | Path = "ViT-L-14-quickgelu",
        pretrained: str | Path | None = "openai",
        *,
        before: str = "original_prompt",
        after: str = "edited_prompt",
        processor: str | Path | None = None,
        revision: str | None = None,
        device: str = "cpu",
        dtype: Dtype = "fp32",
        batch_size: PositiveInt = 32,
    ) -> None:
        """Load the CLIP model.

        Args:
            model: name, Hub ID or folder of the CLIP model. See `load_clip_encoder`.
            pretrained: tag or weights file, if `model` is an open_clip name.
            before: the column of the prompt file with the caption of the input image. The default is the name in the
                InstructPix2Pix dataset.
            after: the column with the caption of the edited image. The default is from the same dataset.
            processor: Hub ID or folder of the tokenizer and image processor, if they are not stored with the weights.
            revision: branch, tag or commit, if `model` is the Hub ID of a model in transformers format.
            device: device of the model.
            dtype: dtype of the model's weights.
            batch_size: maximum number of images or captions in a forward pass.

        Raises:
            ConfigError: the model name or the dtype is unknown.
            WeightsError: weights are missing or do not match the model. They are never replaced by random ones.
        """
        encoder = load_clip_encoder(
            model, pretrained, processor=processor, revision=revision, device=device, dtype=dtype
        )
        super().__init__(encoder)
        self._before_column = before
        self._after_column = after
        self.requirement = self.get_requirement({"before": before, "after": after})
        self._batch_size = batch_size

    @classmethod
    def get_requirement(cls, options: Mapping[str, Any]) -> PromptRequirement | None:
        """Require the input image and both captions. See `Reward.get_requirement`."""
        before, after = options["before"], options["after"]

        def is_met(prompt: Prompt) -> bool:
            captions = [get_column(prompt, before), get_column(prompt, after)]
            has_captions = all(isinstance(caption, str) and caption for caption in captions)
            return has_captions and bool(prompt.input_images.get("image"))

        return require(f"the input image `image` and the columns `{before}` and `{after}`", is_met)

    def score(self, samples: Sequence[Sample]) -> torch.Tensor:
        """Score each sample, from -1 to 1, or 0 if the image or the caption is unchanged. See `Reward.score`."""
        captions_after = [get_column(sample.prompt, self._after_column) for sample in samples]
        captions_before = [get_column(sample.prompt, self._before_column) for sample in samples]
        image_after_BD, image_before_BD = _embed_edited_and_input(samples, self.encoder, self._batch_size)
        text_features = self.encoder.text_features(captions_after + captions_before, batch_size=self._batch_size)
        text_after_BD, text_before_BD = text_features.chunk(2)
        return F.cosine_similarity(image_after_BD - image_before_BD, text_after_BD - text_before_BD)


def _embed_edited_and_input(
    samples: Sequence[Sample], encoder: ImageEncoder, batch_size: int
) -> tuple[torch.Tensor, ...]:
    """Return the embeddings of the edited images and those of the input images, each float32 [B, D]."""
    edited_images = [outputs.get_pixels(sample) for sample in samples]
    input_images = [outputs.get_input_pixels(sample) for sample in samples]
    return encoder.image_features(edited_images + input_images, batch_size=batch_size).chunk(2)
