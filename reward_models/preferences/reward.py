"""Preference models: rewards learned from the labels for one principle (MORLAIF, arXiv:2406.07295).

For images, the model is a small head on frozen CLIP embeddings of image and prompt. For texts, it is a language model
with one output. `raftdiff preference train` writes it to a folder with the weights (safetensors) and a manifest.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path

import torch
from safetensors import SafetensorError
from safetensors.torch import load_file

from raftdiff.config.schema import Dtype, PositiveInt
from raftdiff.core.errors import WeightsError
from raftdiff.core.reward import DifferentiableReward
from raftdiff.core.types import Json, Modality, Sample
from raftdiff.reward_models.encoders import load_clip_encoder
from raftdiff.reward_models.encoders.models import ClipEncoder
from raftdiff.reward_models.text.reward_model import RewardModel
from raftdiff.storage.files import read_meta, verify_manifest
from raftdiff.storage.sample_shards import read_tensors

HEAD_FILE = "head.safetensors"
ScoreFn = Callable[[Sequence[Sample]], torch.Tensor]


class PreferenceHead(torch.nn.Module):
    """An MLP with one hidden layer that scores an image given its prompt.

    Its input is the concatenation of v and v * t, where v and t are the L2-normalized embeddings of the image and the
    prompt. Each input feature is standardized with the statistics of the training images.

    Attributes:
        mean: the mean of each input feature, [2 D].
        deviation: the standard deviation of each input feature, [2 D].
    """

    mean: torch.Tensor
    deviation: torch.Tensor

    def __init__(self, width: int, hidden: int) -> None:
        """Initialize the head with random weights.

        Args:
            width: the size D of a CLIP embedding.
            hidden: the size of the hidden layer.
        """
        super().__init__()
        self.register_buffer("mean", torch.zeros(2 * width))
        self.register_buffer("deviation", torch.ones(2 * width))
        self.hidden = torch.nn.Linear(2 * width, hidden)
        self.output = torch.nn.Linear(hidden, 1, bias=False)  # a bias would cancel out in every pair

    def forward(self, feature_BD: torch.Tensor) -> torch.Tensor:
        """Compute uncalibrated scores.

        Args:
            feature_BD: the output of `compute_features`, float32 [B, 2 D].

        Returns:
            float32 [B].
        """
        standardized_BD = (feature_BD - self.mean) / self.deviation
        hidden_BH = torch.nn.functional.gelu(self.hidden(standardized_BD))
        return self.output(hidden_BH)[:, 0]


def compute_features(encoder: ClipEncoder, samples: Sequence[Sample], batch_size: int = 32) -> torch.Tensor:
    """Compute the input of a `PreferenceHead`.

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


class PreferenceReward(DifferentiableReward):
    """A judge's preference for the sample under one principle, predicted by a trained preference model.

    Scores are calibrated: the difference between two samples of a prompt is the log-odds, in nats, that the first is
    preferred. The mean over the training samples is 0.
    """

    def __init__(
        self, path: str | Path, *, device: str = "cpu", dtype: Dtype = "fp32", batch_size: PositiveInt = 32
    ) -> None:
        """Load a preference model.

        Args:
            path: the folder of the model, such as `runs/demo/preference/composition`.
            device: device of the CLIP or language model.
            dtype: dtype of the weights of the CLIP or language model.
            batch_size: maximum number of samples in a forward pass.

        Raises:
            WeightsError: the folder has no preference model, or the model is corrupt.
        """
        folder = Path(path).expanduser()
        self.meta = read_preference_meta(folder)
        self.modality: Modality = self.meta["principle"]["modality"]
        self.name = self.meta["principle"]["name"]
        self.weights_from = str(folder)
        self._batch_size = batch_size
        if self.modality == "image":
            self._encoder = load_clip_encoder(**self.meta["encoder"], device=device, dtype=dtype)
            self._head = _load_head(folder, self._encoder.width)
            self.models = self._encoder.models
        else:
            self._text_model = RewardModel(folder, device=device, dtype=dtype, batch_size=batch_size)
            self.models = self._text_model.models

    def score(self, samples: Sequence[Sample]) -> torch.Tensor:
        """Score each sample, in nats. See `Reward.score`."""
        if self.modality == "image":
            raw_B = self._head(compute_features(self._encoder, samples, self._batch_size))
        else:
            raw_B = self._text_model.score(samples)
        return self._calibrate(raw_B)

    def score_with_gradients(self, images: torch.Tensor, prompts: Sequence[str]) -> torch.Tensor:
        """Score images with gradients. See `DifferentiableReward.score_with_gradients`."""
        image_BD = self._encoder.embed(images).cpu()  # the head is on the CPU
        text_BD = self._encoder.text_features(prompts)
        raw_B = self._head(_combine_embeddings(image_BD, text_BD))
        return self._calibrate(raw_B)

    def _calibrate(self, raw_B: torch.Tensor) -> torch.Tensor:
        return self.meta["scale"] * (raw_B - self.meta["mean"])


def read_preference_meta(folder: Path) -> dict[str, Json]:
    """Verify the files of a preference model and read its metadata.

    Raises:
        WeightsError: the folder has no preference model, or the model is corrupt.
    """
    invalid_reason = verify_manifest(folder)
    if invalid_reason:
        raise WeightsError(
            f"{folder} is not a preference model: {invalid_reason}; `raftdiff preference train` creates one"
        )
    meta = read_meta(folder)
    if "principle" not in meta or "scale" not in meta:
        raise WeightsError(f"{folder} is not a preference model: its manifest names no principle")
    return meta


def _load_head(folder: Path, width: int) -> PreferenceHead:
    """Load the head, or raise WeightsError if it is corrupt or its embedding size is not `width`."""
    try:
        state = load_file(folder / HEAD_FILE)
        hidden_size, num_features = state["hidden.weight"].shape
        head = PreferenceHead(num_features // 2, hidden_size).requires_grad_(False)
        head.load_state_dict(state)
    except (OSError, SafetensorError, KeyError, ValueError, RuntimeError) as error:
        raise WeightsError(f"{folder / HEAD_FILE} is not a preference head: {error}") from error
    if num_features != 2 * width:
        raise WeightsError(
            f"{folder} expects embeddings of size {num_features // 2}, but its CLIP has size {width}; use the CLIP that"
            " it was trained on"
        )
    return head
