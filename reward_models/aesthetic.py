"""LAION's two aesthetic predictors, which rate CLIP image embeddings.

Version 1 is linear: https://github.com/LAION-AI/aesthetic-predictor.
Version 2 is an MLP without activations: https://github.com/christophschuhmann/improved-aesthetic-predictor.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import torch

from raftdiff.config.schema import Dtype, PositiveInt
from raftdiff.core.errors import WeightsError
from raftdiff.core.registry import model_path
from raftdiff.core.reward import DifferentiableReward
from raftdiff.core.types import Sample

from .encoders import load_clip_encoder
from .encoders.models import ClipEncoder
from .encoders.reward import EncoderReward
from .pretrained import describe_source, find_weights_file, is_hub_id, read_tensors

_V1_KEYS = {"weight", "bias"}
_V2_LAYERS = (0, 2, 4, 6, 7)  # the published module has only dropout between them
_V2_KEYS = {f"layers.{layer}.{name}" for layer in _V2_LAYERS for name in ("weight", "bias")}


@dataclass(frozen=True, kw_only=True)
class AestheticHead:
    """A linear function from an L2-normalized CLIP embedding to a rating.

    Attributes:
        weight_D: float32 [D].
        bias: a float32 scalar.
    """

    weight_D: torch.Tensor
    bias: torch.Tensor

    def __call__(self, embedding_BD: torch.Tensor) -> torch.Tensor:
        """Rate embeddings.

        Args:
            embedding_BD: L2-normalized image embeddings, float32 [B, D].

        Returns:
            The ratings, float32 [B] on the same device.
        """
        device = embedding_BD.device
        return embedding_BD @ self.weight_D.to(device) + self.bias.to(device)


def load_head(path: Path) -> AestheticHead:
    """Load the head of either version.

    The layers of version 2 have no activations between them, so they are merged into one linear layer, in float64.

    Args:
        path: a .safetensors file or a published pickle (.pth, .pt, .bin).

    Returns:
        The head, in float32 on the CPU.

    Raises:
        WeightsError: the file is missing or unreadable, or its tensors match neither version.
    """
    if not path.is_file():
        raise WeightsError(f"no aesthetic head at {path}; download LAION's weights there, or set `head` to their path")
    state = read_tensors(path, "aesthetic head")
    if set(state) == _V1_KEYS:
        layers = [(state["weight"], state["bias"])]
    elif set(state) == _V2_KEYS:
        layers = [(state[f"layers.{layer}.weight"], state[f"layers.{layer}.bias"]) for layer in _V2_LAYERS]
    else:
        keys = ", ".join(sorted(state)[:12]) or "nothing"
        raise WeightsError(
            f"{path} is not an aesthetic head: it contains {keys}; expected weight and bias (LAION v1) or layers.0 to"
            " layers.7 (v2)"
        )
    first_weight, first_bias = layers[0]
    merged_weight = first_weight.double()
    merged_bias = first_bias.double()
    try:
        for weight, bias in layers[1:]:
            merged_weight = weight.double() @ merged_weight
            merged_bias = weight.double() @ merged_bias + bias.double()
        # Unpacking fails unless there is exactly one output.
        [weight_D] = merged_weight
        [scalar_bias] = merged_bias
    except (RuntimeError, ValueError, TypeError) as error:
        shapes = ", ".join(f"{list(weight.shape)}+{list(bias.shape)}" for weight, bias in layers)
        raise WeightsError(f"{path} is not an aesthetic head: layers {shapes} do not end in one number") from error
    return AestheticHead(weight_D=weight_D.float(), bias=scalar_bias.float())


class AestheticReward(EncoderReward[ClipEncoder], DifferentiableReward):
    """Aesthetic score of the image, about 1 to 10, from a LAION predictor on its CLIP embedding.

    The prompt is ignored. A head works only with the CLIP model that it was trained on. For version 2, and for the
    ViT-L/14 head of version 1, that is OpenAI's ViT-L/14.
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
        """Load the head and the CLIP model. Rewards that use the same CLIP model share it.

        Args:
            head: a file (see `load_head`), a folder with `aesthetic.safetensors`, a Hub ID with `aesthetic-model.pth`,
                or `shapes` for the head of the built-in toy model. The default is a copy of version 2 for ViT-L/14.
            model: name, Hub ID or folder of the CLIP model. See `load_clip_encoder`.
            pretrained: tag or weights file, if `model` is an open_clip name.
            revision: branch, tag or commit, if `model` is the Hub ID of a model in transformers format.
            device: device of the CLIP model.
            dtype: dtype of the CLIP model's weights.
            batch_size: maximum number of samples in a forward pass.

        Raises:
            ConfigError: the model name or the dtype is unknown.
            WeightsError: the head or the CLIP model cannot be loaded, or their embedding sizes differ.
        """
        source = model_path(str(head), "aesthetic")
        path = find_weights_file(source, "aesthetic-model.pth") if is_hub_id(source) else Path(source)
        if path.is_dir():
            path = path / "aesthetic.safetensors"
        self._head = load_head(path)
        super().__init__(load_clip_encoder(model, pretrained, revision=revision, device=device, dtype=dtype))
        self.weights_from = f"{describe_source(source, path)} on {self.encoder.weights_from}"
        head_width = len(self._head.weight_D)
        if head_width != self.encoder.width:
            raise WeightsError(
                f"the aesthetic head {path} expects embeddings of size {head_width}, but {model} has size"
                f" {self.encoder.width}; use the CLIP that the head was trained on"
            )
        self._batch_size = batch_size

    def score(self, samples: Sequence[Sample]) -> torch.Tensor:
        """Rate each image. See `Reward.score`."""
        return self._head(self.encoder(samples, self._batch_size))

    def score_with_gradients(self, images: torch.Tensor, prompts: Sequence[str]) -> torch.Tensor:
        """Rate images with gradients. See `DifferentiableReward.score_with_gradients`."""
        return self._head(self.encoder.embed(images))
