"""ImageReward: how well people would like an image for its prompt (Xu et al. 2023, arXiv:2304.05977).

The model is a BLIP. A vision transformer encodes the image, a BERT that attends to it encodes the prompt, and a head
computes the reward from the first token. This file builds it from the parts in transformers and loads the published
checkpoint.
"""

from __future__ import annotations

import math
import re
from collections.abc import Mapping, Sequence
from pathlib import Path

import torch
from torch import nn
from transformers import BlipTextConfig, BlipTextModel, BlipVisionConfig, BlipVisionModel
from transformers.image_utils import OPENAI_CLIP_MEAN, OPENAI_CLIP_STD

from raftdiff.config.sections import Dtype, PositiveInt
from raftdiff.core.errors import WeightsError
from raftdiff.core.reward import DifferentiableReward
from raftdiff.core.types import Sample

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

MEAN, STD = 0.16717362830052426, 1.0333394966054072  # of the raw rewards on the authors' data
MAX_PROMPT_TOKENS = 35  # tokens, as in the authors' training; longer prompts are truncated
HEAD_WIDTH = 64  # size of an attention head in every published BLIP; other sizes follow from the tensors
_VISION_NAMES = {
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
_VISION_NAME = re.compile(rf"\b({'|'.join(map(re.escape, _VISION_NAMES))})\b")


class ImageRewardModel(nn.Module):
    """Computes raw rewards, float32 [B], from images [B, 3, size, size], and token ids and mask [B, T]."""

    def __init__(self, state: Mapping[str, torch.Tensor], source: str) -> None:
        """Build the model from the published tensors. Their shapes determine its size.

        Args:
            source: the name of the checkpoint, for error messages.

        Raises:
            WeightsError: tensors are missing or do not fit each other.
        """
        super().__init__()
        published = filter_by_prefix("blip.visual_encoder.", state)
        vision = {_VISION_NAME.sub(lambda m: _VISION_NAMES[m[0]], name): v for name, v in published.items()}
        text = filter_by_prefix("blip.text_encoder.", state)
        text.pop("embeddings.position_ids", None)
        head = filter_by_prefix("mlp.layers.", state)
        try:
            self.vision = BlipVisionModel(_vision_config(vision))
            self.text = BlipTextModel(_text_config(text), add_pooling_layer=False)
            shapes = {i: head[f"{i}.weight"].shape for i in _layer_numbers(head)}
            self.head = nn.ModuleDict({i: nn.Linear(inputs, outputs) for i, (outputs, inputs) in shapes.items()})
            for part, tensors in ((self.vision, vision), (self.text, text), (self.head, head)):
                part.load_state_dict(tensors)
            first, last = head["0.weight"], head[f"{_layer_numbers(head)[-1]}.weight"]
        except (KeyError, RuntimeError, ValueError, TypeError) as error:
            reason = f"{error} is missing" if isinstance(error, KeyError) else format_error(error)
            raise WeightsError(f"{source} is not an ImageReward checkpoint: {reason}") from error
        width = self.text.config.hidden_size
        if first.shape[1] != width or len(last) != 1:
            raise WeightsError(
                f"{source} is not an ImageReward checkpoint: its head maps {first.shape[1]} numbers to {len(last)}, but"
                f" must map the {width} of its text encoder to 1"
            )

    def forward(self, pixels: torch.Tensor, input_ids: torch.Tensor, attention_mask: torch.Tensor) -> torch.Tensor:
        tokens = self.text(
            input_ids,
            attention_mask=attention_mask,
            encoder_hidden_states=self.vision(pixels).last_hidden_state,
            is_decoder=False,
        ).last_hidden_state
        reward = tokens[:, 0].float()
        for layer in self.head.values():  # the published head has no activations, only dropout
            reward = layer(reward)
        return reward[:, 0]


def _layer_numbers(state: Mapping[str, torch.Tensor], prefix: str = "") -> list[str]:
    """List the numbers that follow `prefix` in the names of tensors, in order."""
    return sorted({name.split(".")[0] for name in filter_by_prefix(prefix, state)}, key=int)


def _vision_config(state: Mapping[str, torch.Tensor]) -> BlipVisionConfig:
    width, patch = state["embeddings.class_embedding"].shape[-1], state["embeddings.patch_embedding.weight"].shape[-1]
    return BlipVisionConfig(
        hidden_size=width,
        intermediate_size=len(state["encoder.layers.0.mlp.fc1.weight"]),
        num_hidden_layers=len(_layer_numbers(state, "encoder.layers.")),
        num_attention_heads=width // HEAD_WIDTH,
        image_size=patch * math.isqrt(state["embeddings.position_embedding"].shape[1] - 1),
        patch_size=patch,
        layer_norm_eps=1e-6,
    )


def _text_config(state: Mapping[str, torch.Tensor]) -> BlipTextConfig:
    vocabulary, width = state["embeddings.word_embeddings.weight"].shape
    return BlipTextConfig(
        vocab_size=vocabulary,
        hidden_size=width,
        encoder_hidden_size=state["encoder.layer.0.crossattention.self.key.weight"].shape[1],
        intermediate_size=len(state["encoder.layer.0.intermediate.dense.weight"]),
        num_hidden_layers=len(_layer_numbers(state, "encoder.layer.")),
        num_attention_heads=width // HEAD_WIDTH,
        max_position_embeddings=len(state["embeddings.position_embeddings.weight"]),
        is_decoder=True,  # adds the layers that attend to the image
    )


class ImageReward(DifferentiableReward):
    """How well people would like the image for the prompt: ImageReward, trained on their rankings."""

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
            checkpoint: the published file `ImageReward.pt`, a folder that contains it, or a hub id.
            tokenizer: folder or hub id of BERT's tokenizer, which the published repository lacks.
            revision: branch, tag or commit of the checkpoint's hub id.

        Raises:
            ConfigError: the dtype is unknown.
            WeightsError: the checkpoint or the tokenizer is missing or belongs to another model.
        """
        self._device, self._dtype = torch.device(device), parse_dtype(dtype)
        path = find_weights_file(checkpoint, "ImageReward.pt", revision)
        self.weights_from = describe_source(checkpoint, path)
        self.model = ImageRewardModel(read_tensors(path), str(path)).to(self._device, self._dtype)
        self.model.eval().requires_grad_(False).head.float()
        self.models = [self.model]
        self._tokenizer = load_tokenizer(str(tokenizer), embeddings=self.model.text.config.vocab_size)
        size = self.model.vision.config.image_size
        self.preprocess = Preprocessing(height=size, width=size, mean=OPENAI_CLIP_MEAN, std=OPENAI_CLIP_STD)
        self._batch_size = batch_size

    @torch.no_grad()
    def score(self, samples: Sequence[Sample]) -> torch.Tensor:
        """Score each sample, float32 [B], about -2 to 2: mean 0 and std 1 on the authors' data."""
        batches = [samples[i : i + self._batch_size] for i in range(0, len(samples), self._batch_size)]
        return torch.cat([self._score(batch) for batch in batches])

    def _score(self, samples: Sequence[Sample]) -> torch.Tensor:
        pixels = torch.stack([self.preprocess(outputs.get_pixels(sample)) for sample in samples])
        return self._judge(pixels, [sample.prompt.text for sample in samples]).cpu()

    def score_with_gradients(self, images: torch.Tensor, prompts: Sequence[str]) -> torch.Tensor:
        return self._judge(self.preprocess(images * 255), prompts)

    def _judge(self, pixels: torch.Tensor, prompts: Sequence[str]) -> torch.Tensor:
        """Score preprocessed images, float32 [B] on the model's device."""
        tokens = self._tokenizer(
            list(prompts), padding="max_length", truncation=True, max_length=MAX_PROMPT_TOKENS, return_tensors="pt"
        ).to(self._device)
        raw = self.model(pixels.to(self._device, self._dtype), tokens.input_ids, tokens.attention_mask)
        return (raw - MEAN) / STD
