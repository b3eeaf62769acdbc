"""The two aesthetic predictors that LAION published, which rate CLIP embeddings.

Version 1 is linear: https://github.com/LAION-AI/aesthetic-predictor.
Version 2 is an MLP without activations: https://github.com/christophschuhmann/improved-aesthetic-predictor.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import torch

from raftdiff.config.sections import Dtype, PositiveInt
from raftdiff.core.errors import WeightsError
from raftdiff.core.registry import model_path
from raftdiff.core.reward import DifferentiableReward
from raftdiff.core.types import Sample

from .encoders import load_clip_encoder
from .pretrained import describe_source, find_weights_file, is_hub_id, read_tensors

_V1 = {"weight", "bias"}
_V2_LAYERS = (0, 2, 4, 6, 7)  # the published module has only dropout between them
_V2 = {f"layers.{layer}.{part}" for layer in _V2_LAYERS for part in ("weight", "bias")}


@dataclass(frozen=True, kw_only=True)
class AestheticHead:
    """A linear function from an L2-normalized CLIP embedding to a rating."""

    weight_D: torch.Tensor
    bias: torch.Tensor

    def __call__(self, embedding_BD: torch.Tensor) -> torch.Tensor:
        """Rate embeddings, float32 [B, D] to float32 [B]."""
        return embedding_BD @ self.weight_D.to(embedding_BD.device) + self.bias.to(embedding_BD.device)


def load_head(path: Path) -> AestheticHead:
    """Load a head from a .safetensors file or a published pickle (.pth, .pt, .bin).

    The layers of version 2 have no activations between them, so their product is a single linear function. It is
    computed in float64.

    Raises:
        WeightsError: the file is missing, unreadable, or has other tensors than either version.
    """
    if not path.is_file():
        raise WeightsError(f"no aesthetic head at {path}; download LAION's weights there, or set `head` to their path")
    state = read_tensors(path, "aesthetic head")
    if set(state) == _V1:
        layers = [(state["weight"], state["bias"])]
    elif set(state) == _V2:
        layers = [(state[f"layers.{layer}.weight"], state[f"layers.{layer}.bias"]) for layer in _V2_LAYERS]
    else:
        raise WeightsError(
            f"{path} is not an aesthetic head: it contains {', '.join(sorted(state)[:12]) or 'nothing'}; expected"
            " weight and bias (LAION v1) or layers.0 to layers.7 (v2)"
        )
    weight, bias = layers[0][0].double(), layers[0][1].double()
    try:
        for next_weight, next_bias in layers[1:]:
            weight, bias = next_weight.double() @ weight, next_weight.double() @ bias + next_bias.double()
        (weight_D,), (bias_one,) = weight, bias
    except (RuntimeError, ValueError, TypeError) as error:
        shapes = ", ".join(f"{list(w.shape)}+{list(b.shape)}" for w, b in layers)
        raise WeightsError(f"{path} is not an aesthetic head: layers {shapes} do not end in one number") from error
    return AestheticHead(weight_D=weight_D.float(), bias=bias_one.float())


class AestheticReward(DifferentiableReward):
    """How well people would rate the image, about 1 to 10: a LAION predictor on its CLIP embedding.

    The prompt is ignored. A head works only with the CLIP that it was trained on. For version 2, and for the ViT-L/14
    head of version 1, that is OpenAI's ViT-L/14.
    """

    name = "aesthetic"

    def __init__(
        self,
        head: str | Path = "trl-lib/ddpo-aesthetic-predictor",
        model: str | Path = "ViT-L-14-quickgelu",
        pretrained: str | Path | None = "openai",
        *,
        revision: str | None = None,
        device: str = "cpu",
        dtype: Dtype = "fp32",
        batch_size: PositiveInt = 32,
    ) -> None:
        """Load the head and the CLIP.

        Args:
            head: a file (see `load_head`), a hub id with the file `aesthetic-model.pth`, or `shapes` for the head of
                the embedded model. The default is a copy of version 2 for ViT-L/14.
            model, pretrained, revision, device, dtype, batch_size: as in `ClipReward`. Rewards with the same CLIP share
                it.

        Raises:
            ConfigError: the model name or the dtype is unknown.
            WeightsError: the head or the CLIP cannot be loaded, or they do not fit each other.
        """
        place = model_path(str(head), "aesthetic")
        path = find_weights_file(place, "aesthetic-model.pth") if is_hub_id(place) else Path(place)
        path = path / "aesthetic.safetensors" if path.is_dir() else path
        self._head = load_head(path)
        self.encoder = load_clip_encoder(model, pretrained, revision=revision, device=device, dtype=dtype)
        self.weights_from, self.models = (
            f"{describe_source(place, path)} on {self.encoder.weights_from}",
            self.encoder.models,
        )
        width = len(self._head.weight_D)
        if width != self.encoder.width:
            raise WeightsError(
                f"the aesthetic head {path} expects embeddings of size {width}, but {model} has size"
                f" {self.encoder.width}; use the CLIP that the head was trained on"
            )
        self._batch_size = batch_size

    def score(self, samples: Sequence[Sample]) -> torch.Tensor:
        """Rate each image, float32 [B]."""
        return self._head(self.encoder(samples, self._batch_size))

    def score_with_gradients(self, images: torch.Tensor, prompts: Sequence[str]) -> torch.Tensor:
        return self._head(self.encoder.embed(images))
