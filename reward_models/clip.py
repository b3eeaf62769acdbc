"""Rewards based on the cosine similarity of image and prompt embeddings.

CLIP score (Hessel et al. 2021, arXiv:2104.08718), PickScore (Kirstain et al. 2023, arXiv:2305.01569) and HPS v2 (Wu et
al. 2023, arXiv:2306.09341).
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import torch

from raftdiff.config.schema import Dtype, PositiveInt
from raftdiff.core.reward import FOLLOWS_PROMPTS, DifferentiableReward, ModelSize
from raftdiff.core.types import Prompt, Sample

from .encoders import load_clip_encoder
from .encoders.models import ClipEncoder
from .encoders.preprocessing import Resize
from .encoders.reward import EncoderReward
from .encoders.sizes import VIT_H_PARAMETERS
from .pretrained import describe_source, find_weights_file


class ClipReward(EncoderReward[ClipEncoder], DifferentiableReward):
    """CLIP score: 100 times the cosine similarity of the image and prompt embeddings, from any CLIP or SigLIP."""

    name = "clip"
    meaning: str | None = FOLLOWS_PROMPTS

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
        """Load the CLIP model.

        Args:
            model: name, Hub ID or folder of the CLIP model. See `load_clip_encoder`.
            pretrained: tag or weights file, if `model` is an open_clip name.
            processor: Hub ID or folder of the tokenizer and image processor, if they are not stored with the weights.
            revision: branch, tag or commit, if `model` is the Hub ID of a model in transformers format.
            device: device of the model.
            dtype: dtype of the model's weights.
            batch_size: maximum number of samples in a forward pass.
            scale: the factor to multiply the cosine by. If None, the reward is the model's logit: its logit scale times
                the cosine, plus its logit bias for SigLIP.
            diversity: whether evaluations measure diversity on the image embeddings instead of the pixels.
            resize: for an open_clip model, how to resize images. If None, as in the model's configuration.

        Raises:
            ConfigError: the model name or the dtype is unknown.
            WeightsError: weights are missing or do not match the model. They are never replaced by random ones.
        """
        encoder = load_clip_encoder(
            model, pretrained, processor=processor, revision=revision, device=device, dtype=dtype, resize=resize
        )
        super().__init__(encoder)
        self.features = self.encoder if diversity else None
        self._batch_size = batch_size
        if scale is None:
            self._scale = self.encoder.logit_scale
            self._bias = self.encoder.logit_bias
        else:
            self._scale = scale
            self._bias = 0.0

    def can_read(self, prompts: Sequence[Prompt]) -> list[bool]:
        """Check the length and the script of each prompt. See `Reward.can_read`."""
        return self.encoder.can_read([prompt.text for prompt in prompts])

    def score(self, samples: Sequence[Sample]) -> torch.Tensor:
        """Score each sample, from -`scale` to `scale` if `scale` is given. See `Reward.score`."""
        image_BD = self.encoder(samples, self._batch_size)
        return self._score_embeddings(image_BD, [sample.prompt.text for sample in samples])

    def score_with_gradients(self, images: torch.Tensor, prompts: Sequence[str]) -> torch.Tensor:
        """Score images with gradients. See `DifferentiableReward.score_with_gradients`."""
        return self._score_embeddings(self.encoder.embed(images), prompts)

    def _score_embeddings(self, image_BD: torch.Tensor, prompts: Sequence[str]) -> torch.Tensor:
        text_BD = self.encoder.text_features(prompts, batch_size=self._batch_size).to(image_BD.device)
        return self._scale * (image_BD * text_BD).sum(dim=-1) + self._bias


class PickScoreReward(ClipReward):
    """Human preference for the image given the prompt, predicted by PickScore, a CLIP fine-tuned on Pick-a-Pic."""

    name = "pickscore"
    meaning = None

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
            model: Hub ID or folder of the model in transformers format.
            processor: Hub ID or folder of the tokenizer and image processor, which the published repository does not
                include. None if they are stored with the weights.
            revision: branch, tag or commit, if `model` is a Hub ID.
            device: device of the model.
            dtype: dtype of the model's weights.
            batch_size: maximum number of samples in a forward pass.

        Raises:
            WeightsError: weights are missing or do not match the model.
        """
        super().__init__(
            model, processor=processor, revision=revision, device=device, dtype=dtype, batch_size=batch_size, scale=None
        )

    @classmethod
    def list_model_sizes(cls, options: Mapping[str, Any]) -> list[ModelSize]:
        """Describe its CLIP. See `Reward.list_model_sizes`."""
        return [ModelSize(name=str(options["model"]), parameters=VIT_H_PARAMETERS)]


class HpsV2Reward(ClipReward):
    """Human preference for the image given the prompt, predicted by HPS v2, a CLIP fine-tuned on rankings."""

    name = "hpsv2"
    meaning = None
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
            checkpoint: the published file, a folder that contains it, or a Hub ID.
            architecture: the open_clip name of the model that was fine-tuned.
            revision: branch, tag or commit, if `checkpoint` is a Hub ID.
            device: device of the model.
            dtype: dtype of the model's weights.
            batch_size: maximum number of samples in a forward pass.

        Raises:
            ConfigError: the architecture is unknown.
            WeightsError: the checkpoint is missing or does not match the architecture.
        """
        path = find_weights_file(checkpoint, self.file, revision)
        # The authors' img_score.py resizes the longest side.
        super().__init__(
            architecture, path, device=device, dtype=dtype, batch_size=batch_size, scale=1.0, resize="longest"
        )
        self.weights_from = describe_source(checkpoint, path)

    @classmethod
    def list_model_sizes(cls, options: Mapping[str, Any]) -> list[ModelSize]:
        """Describe its CLIP. See `Reward.list_model_sizes`."""
        return [ModelSize(name=f"{options['checkpoint']} {cls.name}", parameters=VIT_H_PARAMETERS, published_bytes=2)]


class HpsV21Reward(HpsV2Reward):
    """Human preference for the image given the prompt, predicted by HPS v2.1, a later checkpoint of HPS v2."""

    name = "hpsv2.1"
    file = "HPS_v2.1_compressed.pt"
