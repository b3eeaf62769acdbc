"""Preference models: rewards learned from the labels for one principle (MORLAIF, arXiv:2406.07295).

For images, the model is a small head on frozen CLIP embeddings of image and prompt. For texts, it is a language model
with one output. `raftdiff preference train` writes it to a folder with the weights (safetensors) and a manifest.
A model of votes (`votes.py`) has the same format, with a linear head on the embedding of the image alone.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import lru_cache
from pathlib import Path
from typing import Any

import torch
from safetensors import SafetensorError
from safetensors.torch import load_file

from raftdiff.config.schema import Dtype, PositiveInt
from raftdiff.core.errors import ConfigError, WeightsError
from raftdiff.core.reward import DifferentiableReward, ModelSize
from raftdiff.core.types import Modality, Sample
from raftdiff.reward_models.encoders import load_clip_encoder, load_image_encoder
from raftdiff.reward_models.encoders.models import ClipEncoder, ContentStyleEncoder, ImageEncoder, is_dinov2
from raftdiff.reward_models.encoders.sizes import list_encoder_sizes
from raftdiff.reward_models.text.reward_model import RewardModel
from raftdiff.storage.sample_shards import read_tensors

from .manifest import read_preference_meta

HEAD_FILE = "head.safetensors"
VOTE_ENCODER = "facebook/dinov2-small"
ScoreFn = Callable[[Sequence[Sample]], torch.Tensor]


class PreferenceHead(torch.nn.Module):
    """A linear function, or an MLP with one hidden layer, that scores the standardized features of an image.

    Attributes:
        mean: what is subtracted from each input feature, [D].
        deviation: what each input feature is then divided by, [D].
    """

    mean: torch.Tensor
    deviation: torch.Tensor

    def __init__(self, num_features: int, hidden: int) -> None:
        """Initialize the head with random weights."""
        super().__init__()
        self.register_buffer("mean", torch.zeros(num_features))
        self.register_buffer("deviation", torch.ones(num_features))
        self.hidden = torch.nn.Linear(num_features, hidden) if hidden else None
        self.output = torch.nn.Linear(hidden or num_features, 1, bias=False)  # a bias would cancel out in every pair

    def fit_statistics(self, feature_ND: torch.Tensor) -> None:
        """Set `mean` and `deviation` to those of the training images."""
        self.mean = feature_ND.mean(dim=0)
        self.deviation = feature_ND.std(dim=0).clamp(min=1e-6)

    def forward(self, feature_BD: torch.Tensor) -> torch.Tensor:
        """Compute uncalibrated scores.

        Args:
            feature_BD: float32 [B, D].

        Returns:
            float32 [B].
        """
        standardized_BD = (feature_BD - self.mean) / self.deviation
        if self.hidden is None:
            return self.output(standardized_BD)[:, 0]
        hidden_BH = torch.nn.functional.gelu(self.hidden(standardized_BD))
        return self.output(hidden_BH)[:, 0]


def compute_features(encoder: ClipEncoder, samples: Sequence[Sample], batch_size: int = 32) -> torch.Tensor:
    """Compute the input of a `PreferenceHead` that scores an image given its prompt.

    Args:
        encoder: the CLIP model.
        samples: samples with images. The images of stored samples are read from disk.
        batch_size: number of samples that are read and passed to the encoder at a time.

    Returns:
        The image embedding, concatenated with its elementwise product with the prompt embedding, float32 [B, 2 D].
    """
    embeddings = []
    for start in range(0, len(samples), batch_size):
        batch = read_tensors(samples[start : start + batch_size])
        embeddings.append(encoder(batch))
    image_BD = torch.cat(embeddings)
    text_BD = encoder.text_features([sample.prompt.text for sample in samples], batch_size=batch_size)
    return _combine_embeddings(image_BD, text_BD)


def _combine_embeddings(image_BD: torch.Tensor, text_BD: torch.Tensor) -> torch.Tensor:
    return torch.cat([image_BD, image_BD * text_BD], dim=1)


def load_vote_encoder(model: str, *, device: str, dtype: Dtype) -> ImageEncoder:
    """Load the encoder whose embeddings a model of votes scores. See `load_image_encoder`."""
    encoder = load_image_encoder(model, device=device, dtype=dtype)
    return _add_style(encoder, device, dtype) if is_dinov2(encoder) else encoder


@lru_cache(maxsize=1)  # so that rewards share the embeddings too
def _add_style(encoder: ImageEncoder, device: str, dtype: Dtype) -> ImageEncoder:
    return ContentStyleEncoder(encoder, device=device, dtype=dtype)


class _VoteModel:
    """A head on the embedding of the image alone. The head stays on the CPU."""

    def __init__(self, folder: Path, encoder: ImageEncoder, batch_size: int) -> None:
        self.models = encoder.models
        self._encoder = encoder
        self._head = _load_head(folder, encoder.width)
        self._batch_size = batch_size

    def score(self, samples: Sequence[Sample]) -> torch.Tensor:
        return self._head(self._encoder(samples, self._batch_size))

    def score_with_gradients(self, images: torch.Tensor, prompts: Sequence[str]) -> torch.Tensor:
        return self._head(self._encoder.embed(images).cpu())


class _ClipModel:
    """A head on the CLIP embeddings of the image and its prompt. The head stays on the CPU."""

    def __init__(self, folder: Path, encoder: ClipEncoder, batch_size: int) -> None:
        self.models = encoder.models
        self._encoder = encoder
        self._head = _load_head(folder, 2 * encoder.width)
        self._batch_size = batch_size

    def score(self, samples: Sequence[Sample]) -> torch.Tensor:
        return self._head(compute_features(self._encoder, samples, self._batch_size))

    def score_with_gradients(self, images: torch.Tensor, prompts: Sequence[str]) -> torch.Tensor:
        image_BD = self._encoder.embed(images).cpu()
        return self._head(_combine_embeddings(image_BD, self._encoder.text_features(prompts)))


class PreferenceReward(DifferentiableReward):
    """Your votes, or a judge's preference under one principle, as predicted by a trained preference model.

    Scores are calibrated: the difference between two samples of a prompt is the log-odds, in nats, that the first is
    preferred. The mean over the training samples is 0.
    """

    def __init__(
        self,
        path: str | Path,
        *,
        model: str | Path | None = None,
        device: str = "cpu",
        dtype: Dtype = "fp32",
        batch_size: PositiveInt = 32,
    ) -> None:
        """Load a preference model.

        Args:
            path: the folder of the model, such as `runs/demo/preference/composition` or `runs/votes/reward`.
                Without it, a run fits a model to the preferences in its `data.path` (docs/sdxl-votes.md).
            model: the encoder of a model of votes, see `load_image_encoder`. By default, a new model takes
                `facebook/dinov2-small`, and a saved one the encoder that it was fitted on.
            device: device of the encoder or language model.
            dtype: dtype of the weights of the encoder or language model.
            batch_size: maximum number of samples in a forward pass.

        Raises:
            WeightsError: the folder has no preference model, or the model is corrupt.
            ConfigError: `model` is given, but the folder has no model of votes.
        """
        folder = Path(path).expanduser()
        self.meta = read_preference_meta(folder)
        self.modality: Modality = self.meta["principle"]["modality"]
        self.name = self.meta["principle"]["name"]
        self.weights_from = str(folder)
        self._model: _VoteModel | _ClipModel | RewardModel
        if "votes" in self.meta:
            encoder = load_vote_encoder(str(model or self.meta["encoder"]["model"]), device=device, dtype=dtype)
            self._model = _VoteModel(folder, encoder, batch_size)
            self.weights_from = f"{self.meta['votes']} votes ({self.meta['fingerprint']})"  # the same for its copies
        elif model is not None:
            raise ConfigError(f"the option `model` is for models of votes, and {folder} is none; remove it")
        elif self.modality == "image":
            clip = load_clip_encoder(**self.meta["encoder"], device=device, dtype=dtype)
            self._model = _ClipModel(folder, clip, batch_size)
        else:
            self._model = RewardModel(folder, device=device, dtype=dtype, batch_size=batch_size)
        self.models = self._model.models

    @classmethod
    def list_model_sizes(cls, options: Mapping[str, Any]) -> list[ModelSize]:
        """Describe the encoder of a model that a run has yet to fit. See `Reward.list_model_sizes`."""
        is_saved = "path" in options
        return [] if is_saved else list_encoder_sizes(options["model"] or VOTE_ENCODER)

    def score(self, samples: Sequence[Sample]) -> torch.Tensor:
        """Score each sample, in nats. See `Reward.score`."""
        return self._calibrate(self._model.score(samples))

    def score_with_gradients(self, images: torch.Tensor, prompts: Sequence[str]) -> torch.Tensor:
        """Score images with gradients. See `DifferentiableReward.score_with_gradients`."""
        if isinstance(self._model, RewardModel):
            raise ConfigError(f"the preference model {self.name} scores texts, so it has no gradients for images")
        return self._calibrate(self._model.score_with_gradients(images, prompts))

    def _calibrate(self, raw_B: torch.Tensor) -> torch.Tensor:
        return self.meta["scale"] * (raw_B - self.meta["mean"])


def _load_head(folder: Path, num_features: int) -> PreferenceHead:
    """Load the head, or raise WeightsError if it is corrupt or its input size is not `num_features`."""
    try:
        state = load_file(folder / HEAD_FILE)
        hidden_size = len(state["hidden.weight"]) if "hidden.weight" in state else 0
        head = PreferenceHead(len(state["mean"]), hidden_size).requires_grad_(False)
        head.load_state_dict(state)
    except (OSError, SafetensorError, KeyError, ValueError, RuntimeError) as error:
        raise WeightsError(f"{folder / HEAD_FILE} is not a preference head: {error}") from error
    if len(head.mean) != num_features:
        raise WeightsError(
            f"{folder} expects {len(head.mean)} features, but its encoder gives {num_features}; use the encoder that"
            " it was trained on"
        )
    return head
