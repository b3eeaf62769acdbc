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

from raftdiff.config.sections import Dtype, PositiveInt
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
    """Scores an image for its prompt from their normalized embeddings v and t.

    An MLP with one hidden layer on v and v * t. Each input is standardized over the images that the head was trained
    on.
    """

    mean: torch.Tensor
    deviation: torch.Tensor

    def __init__(self, width: int, hidden: int) -> None:
        """`width` is the size of an embedding."""
        super().__init__()
        self.register_buffer("mean", torch.zeros(2 * width))
        self.register_buffer("deviation", torch.ones(2 * width))
        self.hidden = torch.nn.Linear(2 * width, hidden)
        self.output = torch.nn.Linear(hidden, 1, bias=False)  # a constant cancels out in every pair

    def forward(self, feature_BD: torch.Tensor) -> torch.Tensor:
        """Score the output of `compute_features`, float32 [B, 2 D] to float32 [B]."""
        standardized_BD = (feature_BD - self.mean) / self.deviation
        return self.output(torch.nn.functional.gelu(self.hidden(standardized_BD)))[:, 0]


def compute_features(encoder: ClipEncoder, samples: Sequence[Sample], batch_size: int = 32) -> torch.Tensor:
    """Compute v and v * t of each sample, float32 [B, 2 D]. The images of stored samples are read batch by batch."""
    batches = [read_tensors(samples[start : start + batch_size]) for start in range(0, len(samples), batch_size)]
    v_BD = torch.cat([encoder(batch) for batch in batches])
    t_BD = encoder.text_features([sample.prompt.text for sample in samples], batch_size=batch_size)
    return torch.cat([v_BD, v_BD * t_BD], dim=1)


class PreferenceReward(DifferentiableReward):
    """How much a judge would prefer the sample under one principle, by a trained preference model.

    Scores are calibrated: the difference between two samples of a prompt is the log-odds, in nats, that the first is
    preferred. The mean over the samples that the model was trained on is 0.
    """

    def __init__(
        self, path: str | Path, *, device: str = "cpu", dtype: Dtype = "fp32", batch_size: PositiveInt = 32
    ) -> None:
        """Load a preference model from its folder, such as `runs/demo/preference/composition`.

        Raises:
            WeightsError: the folder has no preference model, or the model is damaged.
        """
        folder = Path(path).expanduser()
        self.meta = read_preference_meta(folder)
        self.modality: Modality = self.meta["principle"]["modality"]
        self.name = self.meta["principle"]["name"]
        self.weights_from = str(folder)
        if self.modality == "image":
            self._encoder = load_clip_encoder(**self.meta["encoder"], device=device, dtype=dtype)
            self._head = _load_head(folder, self._encoder.width)
            self._raw: ScoreFn = lambda samples: self._head(compute_features(self._encoder, samples, batch_size))
            self.models = self._encoder.models
        else:
            reward = RewardModel(folder, device=device, dtype=dtype, batch_size=batch_size)
            self._raw, self.models = reward.score, reward.models

    def score(self, samples: Sequence[Sample]) -> torch.Tensor:
        """Score each sample, float32 [B], in nats."""
        return self.meta["scale"] * (self._raw(samples) - self.meta["mean"])

    def score_with_gradients(self, images: torch.Tensor, prompts: Sequence[str]) -> torch.Tensor:
        v_BD = self._encoder.embed(images).cpu()  # where the head is
        raw_B = self._head(torch.cat([v_BD, v_BD * self._encoder.text_features(prompts)], dim=1))
        return self.meta["scale"] * (raw_B - self.meta["mean"])


def read_preference_meta(folder: Path) -> dict[str, Json]:
    """Read the manifest of a preference model.

    Raises:
        WeightsError: the folder has no preference model, or the model is damaged.
    """
    if reason := verify_manifest(folder):
        raise WeightsError(f"{folder} is not a preference model: {reason}; `raftdiff preference train` makes one")
    meta = read_meta(folder)
    if "principle" not in meta or "scale" not in meta:
        raise WeightsError(f"{folder} is not a preference model: its manifest names no principle")
    return meta


def _load_head(folder: Path, width: int) -> PreferenceHead:
    """Load the head for embeddings of this size. Raises WeightsError if it is damaged or expects another."""
    try:
        state = load_file(folder / HEAD_FILE)
        hidden, doubled = state["hidden.weight"].shape
        head = PreferenceHead(doubled // 2, hidden).requires_grad_(False)
        head.load_state_dict(state)
    except (OSError, SafetensorError, KeyError, ValueError, RuntimeError) as error:
        raise WeightsError(f"{folder / HEAD_FILE} is not a preference head: {error}") from error
    if doubled != 2 * width:
        raise WeightsError(
            f"{folder} expects embeddings of size {doubled // 2}, but its CLIP has size {width}; use the CLIP that it "
            "was trained on"
        )
    return head
