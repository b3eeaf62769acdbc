"""Rewards that compare the embeddings of image and prompt by their cosine.

CLIP score (Hessel et al. 2021, arXiv:2104.08718), PickScore (Kirstain et al. 2023, arXiv:2305.01569) and HPS v2 (Wu et
al. 2023, arXiv:2306.09341).
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import torch

from raftdiff.config.sections import Dtype, PositiveInt
from raftdiff.core.reward import DifferentiableReward
from raftdiff.core.types import Sample

from .encoders import load_clip_encoder
from .encoders.preprocessing import Resize
from .pretrained import describe_source, find_weights_file


class ClipReward(DifferentiableReward):
    """How well the image fits its prompt: 100 times the cosine of their embeddings by any CLIP or SigLIP."""

    name = "clip"

    def __init__(
        self,
        model: str | Path = "ViT-L-14-quickgelu",
        pretrained: str | Path | None = "openai",
        *,
        processor: str | Path | None = None,
        revision: str | None = None,
        device: str = "cpu",
        dtype: Dtype = "fp32",
        batch_size: PositiveInt = 32,
        scale: float | None = 100.0,
        diversity: bool = False,
        resize: Resize | None = None,
    ) -> None:
        """Load the CLIP.

        Args:
            model, pretrained, processor, revision, resize: as in `load_clip_encoder`.
            scale: factor of the cosine; None for the model's own score, which is its factor times the cosine plus, for
                SigLIP, its bias.
            diversity: measure diversity in evaluations on the embeddings of images instead of their pixels.

        Raises:
            ConfigError: the model name or the dtype is unknown.
            WeightsError: weights are missing or do not fit the model. They are never replaced by random ones.
        """
        self.encoder = load_clip_encoder(
            model, pretrained, processor=processor, revision=revision, device=device, dtype=dtype, resize=resize
        )
        self.weights_from, self.models = self.encoder.weights_from, self.encoder.models
        self.features = self.encoder if diversity else None
        self._batch_size = batch_size
        own = self.encoder.logit_scale, self.encoder.logit_bias
        self._scale, self._bias = own if scale is None else (scale, 0.0)

    def score(self, samples: Sequence[Sample]) -> torch.Tensor:
        """Score each sample, float32 [B], from -`scale` to `scale` if `scale` is given."""
        return self._scale * self.encoder.cosine(samples, self._batch_size) + self._bias

    def score_with_gradients(self, images: torch.Tensor, prompts: Sequence[str]) -> torch.Tensor:
        text_BD = self.encoder.text_features(prompts, batch_size=self._batch_size).to(images.device)
        return self._scale * (self.encoder.embed(images) * text_BD).sum(dim=-1) + self._bias


class PickScoreReward(ClipReward):
    """Which image people would pick for the prompt: PickScore, a CLIP fine-tuned on Pick-a-Pic."""

    name = "pickscore"

    def __init__(
        self,
        model: str | Path = "yuvalkirstain/PickScore_v1",
        *,
        processor: str | Path | None = "laion/CLIP-ViT-H-14-laion2B-s32B-b79K",
        revision: str | None = None,
        device: str = "cpu",
        dtype: Dtype = "fp32",
        batch_size: PositiveInt = 32,
    ) -> None:
        """Load PickScore.

        Args:
            model: a hub id or a folder in transformers format.
            processor: hub id or folder of the tokenizer and image processor, which the published repository lacks; None
                if they are next to the weights.

        Raises:
            WeightsError: weights are missing or do not fit the model.
        """
        super().__init__(
            model, processor=processor, revision=revision, device=device, dtype=dtype, batch_size=batch_size, scale=None
        )


class HpsV2Reward(ClipReward):
    """How much people would prefer the image for the prompt: HPS v2, a CLIP fine-tuned on rankings."""

    name = "hpsv2"
    file = "HPS_v2_compressed.pt"

    def __init__(
        self,
        checkpoint: str | Path = "xswu/HPSv2",
        *,
        architecture: str = "ViT-H-14",
        revision: str | None = None,
        device: str = "cpu",
        dtype: Dtype = "fp32",
        batch_size: PositiveInt = 32,
    ) -> None:
        """Load HPS v2.

        Args:
            checkpoint: the published file, a folder that contains it, or a hub id.
            architecture: the open_clip name of the model that was trained.

        Raises:
            ConfigError: the architecture is unknown.
            WeightsError: the checkpoint is missing or does not fit the architecture.
        """
        path = find_weights_file(checkpoint, self.file, revision)
        # The authors' img_score.py resizes the longest side.
        super().__init__(
            architecture, path, device=device, dtype=dtype, batch_size=batch_size, scale=1.0, resize="longest"
        )
        self.weights_from = describe_source(checkpoint, path)


class HpsV21Reward(HpsV2Reward):
    """How much people would prefer the image for the prompt: HPS v2.1, the later checkpoint of HPS v2."""

    name = "hpsv2.1"
    file = "HPS_v2.1_compressed.pt"
