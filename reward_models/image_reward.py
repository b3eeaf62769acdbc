"""ImageReward, a model of human preferences for images (Xu et al. 2023, arXiv:2304.05977).

The model is a BLIP. A vision transformer encodes the image, a BERT with cross-attention to the image encodes the
prompt, and a head computes the reward from the first token. This module builds it from transformers' BLIP modules and
loads the published checkpoint.
"""

from __future__ import annotations

import math
import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import torch
from torch import nn
from transformers import BlipTextConfig, BlipTextModel, BlipVisionConfig, BlipVisionModel
from transformers.image_utils import OPENAI_CLIP_MEAN, OPENAI_CLIP_STD

from raftdiff.config.schema import Dtype, PositiveInt
from raftdiff.core.errors import WeightsError
from raftdiff.core.reward import DifferentiableReward, ModelSize
from raftdiff.core.types import Prompt, Sample
from raftdiff.reward_models import text_range

from . import outputs
from .encoders.preprocessing import Preprocessing
from .pretrained import (
    describe_source,
    filter_by_prefix,
    find_weights_file,
    format_error,
    load_tokenizer,
    parse_dtype,
    read_tensors,
)

# Statistics of the raw rewards on the authors' data.
REWARD_MEAN = 0.16717362830052426
REWARD_STD = 1.0333394966054072

MAX_PROMPT_TOKENS = 35  # as in the authors' training; longer prompts are truncated
HEAD_DIM = 64  # of the attention heads in every published BLIP; the other sizes are inferred from the checkpoint

# Parts of the vision encoder's keys: from the published checkpoint to transformers.
_VISION_RENAMES = {
    "cls_token": "embeddings.class_embedding",
    "pos_embed": "embeddings.position_embedding",
    "patch_embed.proj": "embeddings.patch_embedding",
    "blocks": "encoder.layers",
    "norm1": "layer_norm1",
    "norm2": "layer_norm2",
    "attn.qkv": "self_attn.qkv",
    "attn.proj": "self_attn.projection",
    "norm": "post_layernorm",
}
_VISION_RENAME_PATTERN = re.compile(rf"\b({'|'.join(map(re.escape, _VISION_RENAMES))})\b")


class ImageRewardModel(nn.Module):
    """The network of ImageReward: BLIP's vision and text encoders, and a linear head."""

    def __init__(self, state: Mapping[str, torch.Tensor], source: str) -> None:
        """Build the model from a checkpoint.

        Args:
            state: the published state dict. The shapes of its tensors determine the size of the model.
            source: the name of the checkpoint, for error messages.

        Raises:
            WeightsError: tensors are missing or have inconsistent shapes.
        """
        super().__init__()
        vision_state = _convert_vision_keys(filter_by_prefix("blip.visual_encoder.", state))
        text_state = filter_by_prefix("blip.text_encoder.", state)
        text_state.pop("embeddings.position_ids", None)
        head_state = filter_by_prefix("mlp.layers.", state)
        try:
            self.vision = BlipVisionModel(_infer_vision_config(vision_state))
            self.text = BlipTextModel(_infer_text_config(text_state), add_pooling_layer=False)
            self.head = nn.ModuleDict()
            head_indices = _list_layer_indices(head_state)
            for index in head_indices:
                out_features, in_features = head_state[f"{index}.weight"].shape
                self.head[index] = nn.Linear(in_features, out_features)
            self.vision.load_state_dict(vision_state)
            self.text.load_state_dict(text_state)
            self.head.load_state_dict(head_state)
            first_weight = head_state["0.weight"]
            last_weight = head_state[f"{head_indices[-1]}.weight"]
        except (KeyError, RuntimeError, ValueError, TypeError) as error:
            reason = f"{error} is missing" if isinstance(error, KeyError) else format_error(error)
            raise WeightsError(f"{source} is not an ImageReward checkpoint: {reason}") from error
        hidden_size = self.text.config.hidden_size
        if first_weight.shape[1] != hidden_size or len(last_weight) != 1:
            raise WeightsError(
                f"{source} is not an ImageReward checkpoint: its head maps {first_weight.shape[1]} features to"
                f" {len(last_weight)}, but must map the {hidden_size} of its text encoder to 1"
            )

    def forward(self, pixels: torch.Tensor, input_ids: torch.Tensor, attention_mask: torch.Tensor) -> torch.Tensor:
        """Compute the raw rewards.

        Args:
            pixels: preprocessed images, [B, 3, size, size] in the model's dtype.
            input_ids: token IDs of the prompts, [B, T].
            attention_mask: 1 for tokens and 0 for padding, [B, T].

        Returns:
            The rewards before standardization, float32 [B].
        """
        hidden_BTD = self.text(
            input_ids,
            attention_mask=attention_mask,
            encoder_hidden_states=self.vision(pixels).last_hidden_state,
            is_decoder=False,
        ).last_hidden_state
        hidden_BD = hidden_BTD[:, 0].float()
        for layer in self.head.values():  # the published head has no activations, only dropout
            hidden_BD = layer(hidden_BD)
        return hidden_BD[:, 0]


def _convert_vision_keys(state: Mapping[str, torch.Tensor]) -> dict[str, torch.Tensor]:
    """Rename the keys of the published vision encoder to those of `BlipVisionModel`."""
    converted = {}
    for key, tensor in state.items():
        new_key = _VISION_RENAME_PATTERN.sub(lambda match: _VISION_RENAMES[match[0]], key)
        converted[new_key] = tensor
    return converted


def _list_layer_indices(state: Mapping[str, torch.Tensor], prefix: str = "") -> list[str]:
    """List the layer indices that follow `prefix` in the keys, in numeric order."""
    indices = {key.split(".")[0] for key in filter_by_prefix(prefix, state)}
    return sorted(indices, key=int)


def _infer_vision_config(state: Mapping[str, torch.Tensor]) -> BlipVisionConfig:
    hidden_size = state["embeddings.class_embedding"].shape[-1]
    patch_size = state["embeddings.patch_embedding.weight"].shape[-1]
    return BlipVisionConfig(
        hidden_size=hidden_size,
        intermediate_size=len(state["encoder.layers.0.mlp.fc1.weight"]),
        num_hidden_layers=len(_list_layer_indices(state, "encoder.layers.")),
        num_attention_heads=hidden_size // HEAD_DIM,
        # There is one position for each patch of a square grid, and one for the class token.
        image_size=patch_size * math.isqrt(state["embeddings.position_embedding"].shape[1] - 1),
        patch_size=patch_size,
        layer_norm_eps=1e-6,
    )


def _infer_text_config(state: Mapping[str, torch.Tensor]) -> BlipTextConfig:
    vocab_size, hidden_size = state["embeddings.word_embeddings.weight"].shape
    return BlipTextConfig(
        vocab_size=vocab_size,
        hidden_size=hidden_size,
        encoder_hidden_size=state["encoder.layer.0.crossattention.self.key.weight"].shape[1],
        intermediate_size=len(state["encoder.layer.0.intermediate.dense.weight"]),
        num_hidden_layers=len(_list_layer_indices(state, "encoder.layer.")),
        num_attention_heads=hidden_size // HEAD_DIM,
        max_position_embeddings=len(state["embeddings.position_embeddings.weight"]),
        is_decoder=True,  # adds the cross-attention layers
    )


class ImageReward(DifferentiableReward):
    """Human preference for the image given the prompt, predicted by ImageReward, a BLIP trained on rankings."""

    name = "image-reward"

    def __init__(
        self,
        checkpoint: str | Path = "THUDM/ImageReward",
        *,
        tokenizer: str | Path = "google-bert/bert-base-uncased",
        revision: str | None = None,
        device: str = "cpu",
        dtype: Dtype = "fp32",
        batch_size: PositiveInt = 32,
    ) -> None:
        """Load the checkpoint and the tokenizer.

        Args:
            checkpoint: the published file `ImageReward.pt`, a folder that contains it, or a Hub ID.
            tokenizer: folder or Hub ID of BERT's tokenizer, which the published repository does not include.
            revision: branch, tag or commit, if `checkpoint` is a Hub ID.
            device: device of the model.
            dtype: dtype of the model's weights. The head computes in float32.
            batch_size: maximum number of samples in a forward pass.

        Raises:
            ConfigError: the dtype is unknown.
            WeightsError: the checkpoint or the tokenizer is missing or belongs to another model.
        """
        self._device = torch.device(device)
        self._dtype = parse_dtype(dtype)
        path = find_weights_file(checkpoint, "ImageReward.pt", revision)
        self.weights_from = describe_source(checkpoint, path)
        self.model = ImageRewardModel(read_tensors(path), str(path)).to(self._device, self._dtype)
        self.model.eval().requires_grad_(False)
        self.model.head.float()
        self.models = [self.model]
        self._tokenizer = load_tokenizer(str(tokenizer), vocab_size=self.model.text.config.vocab_size)
        size = self.model.vision.config.image_size
        self.preprocess = Preprocessing(height=size, width=size, mean=OPENAI_CLIP_MEAN, std=OPENAI_CLIP_STD)
        self._batch_size = batch_size

    @classmethod
    def list_model_sizes(cls, options: Mapping[str, Any]) -> list[ModelSize]:
        """Describe its BLIP. See `Reward.list_model_sizes`."""
        return [ModelSize(name=str(options["checkpoint"]), parameters=447e6)]

    @torch.no_grad()
    def score(self, samples: Sequence[Sample]) -> torch.Tensor:
        """Score each sample, from about -2 to 2 (mean 0 and std 1 on the authors' data). See `Reward.score`."""
        batches = [samples[i : i + self._batch_size] for i in range(0, len(samples), self._batch_size)]
        return torch.cat([self._score_batch(batch) for batch in batches])

    def _score_batch(self, samples: Sequence[Sample]) -> torch.Tensor:
        pixels = self.preprocess.stack(map(outputs.get_pixels, samples), self._device)
        return self._score_pixels(pixels, [sample.prompt.text for sample in samples]).cpu()

    def score_with_gradients(self, images: torch.Tensor, prompts: Sequence[str]) -> torch.Tensor:
        """Score images with gradients. See `DifferentiableReward.score_with_gradients`."""
        return self._score_pixels(self.preprocess(images * 255), prompts)

    def can_read(self, prompts: Sequence[Prompt]) -> list[bool]:
        """Check the length and the script of each prompt. See `Reward.can_read`."""
        texts = [prompt.text for prompt in prompts]
        return text_range.can_read(texts, lambda texts: self._tokenize(texts).input_ids, len(self._tokenizer))

    def _tokenize(self, texts: list[str]) -> Any:
        return self._tokenizer(
            texts, padding="max_length", truncation=True, max_length=MAX_PROMPT_TOKENS, return_tensors="pt"
        )

    def _score_pixels(self, pixels: torch.Tensor, prompts: Sequence[str]) -> torch.Tensor:
        """Score preprocessed images, float32 [B] on the model's device."""
        tokens = self._tokenize(list(prompts)).to(self._device)
        raw_B = self.model(pixels.to(self._device, self._dtype), tokens.input_ids, tokens.attention_mask)
        return (raw_B - REWARD_MEAN) / REWARD_STD
