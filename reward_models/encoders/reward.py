"""The base class of rewards that score the embeddings of an encoder."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Generic, TypeVar

from raftdiff.core.reward import ModelSize, Reward
from raftdiff.core.types import Modality

from .models import ImageEncoder
from .sizes import list_encoder_sizes

EncoderT = TypeVar("EncoderT", bound=ImageEncoder)


class EncoderReward(Reward, Generic[EncoderT]):
    """An image reward whose option `model` names an encoder."""

    modality: Modality | None = "image"

    def __init__(self, encoder: EncoderT) -> None:
        self.encoder = encoder
        self.weights_from = encoder.weights_from
        self.models = encoder.models

    @classmethod
    def list_model_sizes(cls, options: Mapping[str, Any]) -> list[ModelSize]:
        """Describe its encoder. See `Reward.list_model_sizes`."""
        return list_encoder_sizes(options["model"])
