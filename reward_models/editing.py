"""Rewards that compare an edited image with the picture that was edited.

`input-similarity` is how much stayed, as in InstructPix2Pix (Brooks et al. 2022, arXiv:2211.09800) and MagicBrush
(Zhang et al. 2023, arXiv:2306.10012). `clip-directional` is whether the image changed as its caption did (Gal et al.
2021, arXiv:2108.00946). `background-lpips` is whether it stayed the same outside a mask: both images are black inside
it, as in PIE-Bench (Ju et al. 2023, arXiv:2310.01506).
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import torch
import torch.nn.functional as F

from raftdiff.config.sections import Dtype, PositiveInt
from raftdiff.core.errors import DataError
from raftdiff.core.reward import Reward, SampleReward
from raftdiff.core.types import Modality, Sample

from . import outputs
from .encoders import load_clip_encoder, load_image_encoder
from .encoders.models import ImageEncoder
from .lpips import Lpips


class InputSimilarityReward(Reward):
    """How similar the image is to the picture that was edited: the cosine of their embeddings by DINO or CLIP."""

    name = "input-similarity"
    modality: Modality = "image"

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
            model, pretrained, revision: as in `load_image_encoder`.

        Raises:
            ConfigError: the model name or the dtype is unknown.
            WeightsError: weights are missing or do not fit the model. They are never replaced by random ones.
        """
        self._encoder = load_image_encoder(model, pretrained, revision=revision, device=device, dtype=dtype)
        self._batch_size = batch_size
        self.weights_from, self.models = self._encoder.weights_from, self._encoder.models

    def score(self, samples: Sequence[Sample]) -> torch.Tensor:
        """Score each sample, float32 [B], -1 to 1.

        Raises:
            DataError: a prompt has no picture `image`.
        """
        after_BD, before_BD = _embed(samples, self._encoder, self._batch_size)
        return (after_BD * before_BD).sum(dim=-1)


class ClipDirectionalReward(Reward):
    """Whether the image changed as its caption did: the cosine of the two changes in the embeddings of a CLIP."""

    name = "clip-directional"
    modality: Modality = "image"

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
        """Load the CLIP.

        Args:
            model, pretrained, processor, revision: as in `load_clip_encoder`.
            before, after: the columns of the prompt file with the captions of the picture before and after the edit.
                The defaults are those of the published data of InstructPix2Pix.

        Raises:
            ConfigError: the model name or the dtype is unknown.
            WeightsError: weights are missing or do not fit the model. They are never replaced by random ones.
        """
        self._encoder = load_clip_encoder(
            model, pretrained, processor=processor, revision=revision, device=device, dtype=dtype
        )
        self._columns, self._batch_size = (after, before), batch_size
        self.weights_from, self.models = self._encoder.weights_from, self._encoder.models

    def score(self, samples: Sequence[Sample]) -> torch.Tensor:
        """Score each sample, float32 [B], -1 to 1; 0 if the image or the caption has not changed.

        Raises:
            DataError: a prompt has no picture `image`, or a caption is missing.
        """
        captions = [_read_caption(s, column) for column in self._columns for s in samples]
        image_after_BD, image_before_BD = _embed(samples, self._encoder, self._batch_size)
        text_after_BD, text_before_BD = self._encoder.text_features(captions, batch_size=self._batch_size).chunk(2)
        return F.cosine_similarity(image_after_BD - image_before_BD, text_after_BD - text_before_BD)


def _embed(samples: Sequence[Sample], encoder: ImageEncoder, batch_size: int) -> tuple[torch.Tensor, ...]:
    """Embed the images and their input pictures, each float32 [B, D]."""
    pixels = [outputs.get_pixels(sample) for sample in samples] + [
        outputs.get_input_pixels(sample) for sample in samples
    ]
    return encoder.image_features(pixels, batch_size=batch_size).chunk(2)


def _read_caption(sample: Sample, column: str) -> str:
    caption = sample.prompt.metadata.get(column)
    if not isinstance(caption, str):
        raise DataError(
            f"the prompt {sample.prompt.text[:40]!r} has no {column!r}: clip-directional needs the captions of the"
            " picture before and after the edit as columns of the prompt file; see its options `before` and `after`"
        )
    return caption


class BackgroundLpipsReward(SampleReward):
    """How little the image differs from the picture that was edited outside the mask: minus their LPIPS."""

    name = "background-lpips"
    modality: Modality = "image"

    def __init__(self, weights: str | Path, *, mask: str = "mask_image", device: str = "cpu") -> None:
        """Load LPIPS.

        Args:
            weights: the folder of the published weights, as in `Lpips`.
            mask: the prompt's picture that is white where the image should change: the argument of the pipeline.

        Raises:
            WeightsError: one of the files is missing or is a different file.
        """
        self._mask = mask
        self._lpips = Lpips(weights, device=device)
        self.weights_from, self.models = self._lpips.weights_from, self._lpips.models

    def score_sample(self, sample: Sample) -> float:
        """0 or less. Raises DataError if the prompt has no picture or mask of the image's size."""
        after, before = outputs.get_pixels(sample), outputs.get_input_pixels(sample)
        mask = outputs.get_input_pixels(sample, self._mask)
        if not after.shape == before.shape == mask.shape:
            sizes = ", ".join(f"{image.shape[2]}x{image.shape[1]}" for image in (after, before, mask))
            raise DataError(f"image, picture and mask must have the same size, but they have {sizes}")
        keep = mask < 128
        both = [replace(sample, image=image * keep) for image in (after, before)]
        after_D, before_D = self._lpips(both)
        return -float((after_D - before_D).square().sum())
