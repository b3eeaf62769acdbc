"""Encoder classes: CLIP and SigLIP from open_clip or transformers, and vision models such as DINO from transformers."""

from __future__ import annotations

import hashlib
import os
import sys
from abc import abstractmethod
from collections.abc import Callable, Hashable, Sequence
from dataclasses import replace
from functools import cached_property
from pathlib import Path
from typing import Any, cast, get_args

import open_clip
import torch
import torch.nn.functional as F
from torchvision.transforms.v2 import InterpolationMode
from transformers import AutoConfig, AutoImageProcessor, AutoModel
from transformers.initialization import no_init_weights

from raftdiff.config.schema import Dtype
from raftdiff.core.errors import ConfigError, WeightsError
from raftdiff.core.reward import Features
from raftdiff.core.suggestions import suggest_name
from raftdiff.core.types import Sample
from raftdiff.reward_models import outputs, text_range
from raftdiff.reward_models.pretrained import (
    describe_source,
    format_error,
    load_model,
    load_pretrained,
    load_tokenizer,
    parse_dtype,
)
from raftdiff.runtime.devices.batches import AdaptiveBatcher
from raftdiff.runtime.network.downloads import check_download

from .preprocessing import Preprocessing, Resize, read_processor

MAX_CACHED_EMBEDDINGS = 65_536  # per encoder, for prompts and for images separately; the oldest are evicted first
CLIP_MODEL_TYPES = ("clip", "metaclip_2", "siglip")  # model types of transformers that embed both images and texts

# Model types whose classifiers read the [CLS] token, with their arguments for `from_pretrained`. Many checkpoints lack
# the weights of the pooler, so it is disabled. For other model types, the embedding is the pooled output.
CLS_TOKEN_MODELS = {"vit": {"add_pooling_layer": False}, "deit": {"add_pooling_layer": False}, "vit_msn": {}}
STYLE_MODEL_TYPES = ("dinov2", "dinov2_with_registers")
STYLE_LAYER = 3  # blocks 2 to 4 of DINOv2 separate styles about equally well


class ImageEncoder(Features):
    """Base class of models that compute L2-normalized image embeddings. Use `load_image_encoder` to get one."""

    model: Any
    """The torch module."""
    preprocess: Preprocessing
    weights_from: str | None = None
    """See `Reward.weights_from`."""

    def __init__(self, device: str, dtype: Dtype) -> None:
        """Create an empty cache. Subclasses set `model` and `preprocess`."""
        self._device = torch.device(device)
        self._dtype = parse_dtype(dtype)
        self._image_cache = _EmbeddingCache("images")

    @property
    def models(self) -> Sequence[torch.nn.Module]:
        """See `Reward.models`."""
        return [self.model]

    @abstractmethod
    def _encode_images(self, pixels: torch.Tensor) -> torch.Tensor:
        """Return the embeddings, [B, D], of preprocessed images that are on the model's device and in its dtype."""

    @cached_property
    def width(self) -> int:
        """The size D of an embedding."""
        black_image = torch.zeros(3, self.preprocess.height, self.preprocess.width, dtype=torch.uint8)
        return self.image_features([black_image]).shape[1]

    @torch.no_grad()
    def image_features(self, images: Sequence[torch.Tensor] | torch.Tensor, *, batch_size: int = 32) -> torch.Tensor:
        """Embed images, with a cache.

        Rewards that share the encoder also share its cache, so an image is encoded only once for all of them.

        Args:
            images: uint8 [B, 3, height, width], or a list of images of any sizes.
            batch_size: maximum number of images in a forward pass.

        Returns:
            L2-normalized embeddings, float32 [B, D] on the CPU.
        """
        starts = range(0, len(images), batch_size)
        return torch.cat([self._embed_batch(images[start : start + batch_size]) for start in starts])

    def _embed_batch(self, images: Sequence[torch.Tensor] | torch.Tensor) -> torch.Tensor:
        inputs = self.preprocess.stack(images, self._device)

        def encode(rows: list[torch.Tensor]) -> torch.Tensor:
            return self._encode_images(torch.stack(rows).to(self._device, self._dtype))

        # Hashing a large image would take longer than resizing it.
        keys = [hashlib.blake2b(pixels.tobytes()).digest() for pixels in inputs.cpu().numpy()]
        return self._image_cache.embed(encode, list(inputs), keys, batch_size=len(inputs))

    def __call__(self, samples: Sequence[Sample], batch_size: int = 32) -> torch.Tensor:
        """Embed the images of samples. See `ImageEncoder.image_features`."""
        return self.image_features([outputs.get_pixels(sample) for sample in samples], batch_size=batch_size)

    def embed(self, images: torch.Tensor) -> torch.Tensor:
        """Embed images with gradients, without the cache.

        Args:
            images: float32 [B, 3, height, width] in [0, 1], of any size.

        Returns:
            L2-normalized embeddings, float32 [B, D] on the device of `images`.
        """
        pixels = self.preprocess(images * 255).to(self._device, self._dtype)
        embedding_BD = self._encode_images(pixels).float()
        return F.normalize(embedding_BD, dim=-1).to(images.device)


class ClipEncoder(ImageEncoder):
    """Base class of models that embed images and texts in the same space. Use `load_clip_encoder` to get one."""

    _vocab_size: int

    def __init__(self, device: str, dtype: Dtype) -> None:
        """Create empty caches for images and texts. See `ImageEncoder.__init__`."""
        super().__init__(device, dtype)
        self._text_cache = _EmbeddingCache("texts")

    @abstractmethod
    def _tokenize(self, texts: list[str]) -> torch.Tensor:
        """Return the token ids of texts, [B, T], padded or truncated to the model's context."""

    @abstractmethod
    def _encode_texts(self, texts: list[str]) -> torch.Tensor:
        """Return the embeddings of texts, [B, D]. Truncate texts that exceed the model's context."""

    def can_read(self, texts: Sequence[str]) -> list[bool]:
        """Return for each text whether the model reads all of it. See `text_range.can_read`."""
        return text_range.can_read(texts, self._tokenize, self._vocab_size)

    @property
    def logit_scale(self) -> float:
        """The factor by which the model multiplies cosine similarities."""
        return self.model.logit_scale.exp().item()

    @property
    def logit_bias(self) -> float:
        """The bias that the model adds to scaled cosine similarities: about -13 for SigLIP, 0 for CLIP."""
        bias = getattr(self.model, "logit_bias", None)
        return 0.0 if bias is None else bias.item()

    @torch.no_grad()
    def text_features(self, texts: Sequence[str], *, batch_size: int = 32) -> torch.Tensor:
        """Embed texts, with a cache.

        Args:
            texts: the texts. Those that exceed the model's context are truncated.
            batch_size: maximum number of texts in a forward pass.

        Returns:
            L2-normalized embeddings, float32 [B, D] on the CPU.
        """
        return self._text_cache.embed(self._encode_texts, texts, keys=texts, batch_size=batch_size)


class _EmbeddingCache:
    """The embeddings of an encoder's images or texts, which `noun` names. Batches shrink if memory runs out."""

    def __init__(self, noun: str) -> None:
        self._embeddings: dict[Hashable, torch.Tensor] = {}
        description = f"{noun} that a reward embeds at once (its option batch_size)"
        remedy = "set `device: cpu` or a 16-bit `dtype` for the reward"
        self._batcher = AdaptiveBatcher(sys.maxsize, description, remedy)

    def embed(
        self, encode: Callable[[list], torch.Tensor], inputs: Sequence, keys: Sequence[Hashable], batch_size: int
    ) -> torch.Tensor:
        """Return L2-normalized embeddings, float32 [B, D] on the CPU. `encode` gets the inputs with new keys."""
        inputs_by_key = dict(zip(keys, inputs, strict=True))

        def embed_batch(batch_keys: Sequence[Hashable]) -> list[torch.Tensor]:
            embedding_BD = encode([inputs_by_key[key] for key in batch_keys])
            return list(F.normalize(embedding_BD.float(), dim=-1).cpu())

        embeddings = {key: self._embeddings[key] for key in keys if key in self._embeddings}
        missing_keys = [key for key in inputs_by_key if key not in embeddings]
        for start in range(0, len(missing_keys), batch_size):
            batch_keys = missing_keys[start : start + batch_size]
            embeddings.update(zip(batch_keys, self._batcher.map(embed_batch, batch_keys), strict=True))

        self._embeddings.update(embeddings)
        while len(self._embeddings) > MAX_CACHED_EMBEDDINGS:
            oldest_key = next(iter(self._embeddings))
            del self._embeddings[oldest_key]
        return torch.stack([embeddings[key] for key in keys])


class OpenClipEncoder(ClipEncoder):
    """A CLIP or SigLIP model from open_clip, with the preprocessing of its configuration."""

    def __init__(self, model: str, pretrained: str | None, *, device: str, dtype: Dtype, resize: Resize | None) -> None:
        """Load an open_clip name, `hf-hub:owner/name` or `local-dir:folder`. See `load_clip_encoder`."""
        super().__init__(device, dtype)
        _check_open_clip(model, pretrained)
        self.weights_from = f"{model} ({pretrained})" if pretrained else model
        try:
            with no_init_weights():  # drawing them takes longer than loading the ones that replace them
                self.model = open_clip.create_model(
                    model,
                    pretrained,
                    precision=dtype,
                    device=device,
                    force_preprocess_cfg=_get_preprocess_override(model, pretrained),
                    require_pretrained=True,
                ).eval()
            self._tokenizer = open_clip.get_tokenizer(model)
        except Exception as error:  # open_clip, the Hub and torch all raise different errors
            check_download(error, model)
            description = f"{model} with pretrained {pretrained!r}" if pretrained else model
            raise WeightsError(
                f"cannot load the CLIP model {description}: {format_error(error)}; give a model and a `pretrained` tag"
                " of open_clip.list_pretrained(), a weights file made for this model, a folder in open_clip's or"
                " transformers' format, or a hub id"
            ) from error
        self.model.requires_grad_(False)
        self._vocab_size = self.model.vocab_size

        config = cast(dict[str, Any], open_clip.get_model_preprocess_cfg(self.model))
        if config["resize_mode"] not in get_args(Resize):
            raise ConfigError(
                f"{model} has resize_mode {config['resize_mode']!r}; raftdiff supports {', '.join(get_args(Resize))}"
            )
        size = config["size"]
        height, width = (size, size) if isinstance(size, int) else size
        self.preprocess = Preprocessing(
            height=height,
            width=width,
            mean=config["mean"],
            std=config["std"],
            interpolation=InterpolationMode(config["interpolation"]),
            resize=resize or config["resize_mode"],
        )

    def _encode_images(self, pixels: torch.Tensor) -> torch.Tensor:
        return self.model.encode_image(pixels)

    def _tokenize(self, texts: list[str]) -> torch.Tensor:
        return self._tokenizer(texts)

    def _encode_texts(self, texts: list[str]) -> torch.Tensor:
        return self.model.encode_text(self._tokenize(texts).to(self._device))


class TransformersClipEncoder(ClipEncoder):
    """A CLIP or SigLIP model in transformers format, with the preprocessing of its image processor."""

    def __init__(self, model: str, *, processor: str | None, revision: str | None, device: str, dtype: Dtype) -> None:
        """Load the model, its tokenizer and the settings of its image processor. See `load_clip_encoder`."""
        super().__init__(device, dtype)
        self._model_type = load_pretrained(AutoConfig, model, revision=revision).model_type
        if self._model_type == "siglip2":  # fixed-resolution SigLIP 2 models have the type siglip
            raise ConfigError(
                f"{model} is a SigLIP 2 with variable aspect ratios (NaFlex), which raftdiff does not support; choose"
                " one with a fixed resolution, such as google/siglip2-base-patch16-224"
            )
        if self._model_type not in CLIP_MODEL_TYPES:
            raise ConfigError(
                f"{model} is a {self._model_type} model, but this reward needs an image-text model: a CLIP or SigLIP"
            )
        self.model = load_model(AutoModel, model, revision=revision, device=device, dtype=dtype)
        self.weights_from = describe_source(model, revision=revision)

        processor_source = processor or model
        processor_revision = None if processor else revision
        self._vocab_size = self.model.config.text_config.vocab_size
        self._tokenizer = load_tokenizer(processor_source, vocab_size=self._vocab_size, revision=processor_revision)
        image_processor = load_pretrained(AutoImageProcessor, processor_source, revision=processor_revision)
        self.preprocess = read_processor(image_processor, processor_source)
        size = self.model.config.vision_config.image_size
        if self.preprocess.height != size or self.preprocess.width != size:
            raise WeightsError(
                f"the image processor of {processor_source} produces {self.preprocess.height}x{self.preprocess.width}"
                f" pixels, but {model} expects {size}x{size}; set `processor` to the one that belongs to the model"
            )

    def _encode_images(self, pixels: torch.Tensor) -> torch.Tensor:
        return self.model.get_image_features(pixels).pooler_output

    def _tokenize(self, texts: list[str]) -> torch.Tensor:
        # SigLIP was trained on lowercase texts, padded on the right to the full context, without an attention mask.
        # CLIP reads the end-of-text token and nothing after it, so padding does not affect it.
        if self._model_type == "siglip":
            texts = [text.lower() for text in texts]
        tokens = self._tokenizer(
            texts,
            padding="max_length",
            padding_side="right",
            truncation=True,
            max_length=self.model.config.text_config.max_position_embeddings,
            return_tensors="pt",
        )
        return tokens["input_ids"]

    def _encode_texts(self, texts: list[str]) -> torch.Tensor:
        return self.model.get_text_features(self._tokenize(texts).to(self._device)).pooler_output


class VisionEncoder(ImageEncoder):
    """A transformers or timm vision model, such as DINOv2, without its classification head."""

    def __init__(self, model: str, *, revision: str | None, device: str, dtype: Dtype) -> None:
        """Load the model and the settings of its image processor. See `load_image_encoder`."""
        super().__init__(device, dtype)
        image_processor = load_pretrained(AutoImageProcessor, model, revision=revision)
        self.preprocess = read_processor(image_processor, model)
        self._model_type = load_pretrained(AutoConfig, model, revision=revision).model_type
        model_kwargs = CLS_TOKEN_MODELS.get(self._model_type, {})
        self.model = load_model(AutoModel, model, revision=revision, device=device, dtype=dtype, **model_kwargs)
        self.weights_from = describe_source(model, revision=revision)
        _ = self.width  # runs a forward pass, which raises if the model has no embedding of the whole image

    def _encode_images(self, pixels: torch.Tensor) -> torch.Tensor:
        output = self.model(pixel_values=pixels)
        if self._model_type in CLS_TOKEN_MODELS:
            embedding = output.last_hidden_state[:, 0]
        else:
            embedding = output.get("pooler_output")
        if embedding is None:
            raise ConfigError(
                f"{self.weights_from} is a {self._model_type} model, which has no embedding of the whole image; choose"
                " another, such as facebook/dinov2-small"
            )
        return embedding.flatten(1)


def is_dinov2(encoder: ImageEncoder) -> bool:
    """Return whether an encoder's model is a DINOv2, which `StyleEncoder` needs."""
    return isinstance(encoder, VisionEncoder) and encoder.model.config.model_type in STYLE_MODEL_TYPES


class StyleEncoder(ImageEncoder):
    """The mean and standard deviation of each channel over the patches, in an early layer of a DINOv2.

    These statistics describe color and texture, wherever they are in the image (Huang and Belongie 2017,
    arXiv:1703.06868).
    """

    def __init__(self, encoder: ImageEncoder, *, device: str, dtype: Dtype) -> None:
        """Share the model of another encoder.

        Raises:
            ConfigError: the model is not a DINOv2.
        """
        super().__init__(device, dtype)
        if not is_dinov2(encoder):
            raise ConfigError(
                f"compare: style needs a DINOv2, and {encoder.weights_from} is none; set model: facebook/dinov2-small"
            )
        self.model = encoder.model
        self.preprocess = encoder.preprocess

    def _encode_images(self, pixels: torch.Tensor) -> torch.Tensor:
        return self._pool(self.model(pixel_values=pixels, output_hidden_states=True))

    def _pool(self, output: Any) -> torch.Tensor:
        token_BTC = output.hidden_states[STYLE_LAYER]
        num_special_tokens = 1 + getattr(self.model.config, "num_register_tokens", 0)
        std_BC, mean_BC = torch.std_mean(token_BTC[:, num_special_tokens:].float(), dim=1)
        return torch.cat([mean_BC, std_BC], dim=-1)


class ContentStyleEncoder(StyleEncoder):
    """The embedding of a DINOv2 beside its style statistics, for a taste that may concern either.

    Images have half the usual side, which takes a quarter of the time.
    """

    def __init__(self, encoder: ImageEncoder, *, device: str, dtype: Dtype) -> None:
        """Share the model of another encoder. See `StyleEncoder.__init__`."""
        super().__init__(encoder, device=device, dtype=dtype)
        full = encoder.preprocess
        # Without a crop, because a voter has seen the whole image.
        self.preprocess = replace(full, height=full.height // 2, width=full.width // 2, resize="squash", resize_to=None)

    def _pool(self, output: Any) -> torch.Tensor:
        content_BC = F.normalize(output.pooler_output.float(), dim=-1)
        style_BC = F.normalize(super()._pool(output), dim=-1)
        return torch.cat([content_BC, style_BC], dim=-1)


def _get_preprocess_override(model: str, pretrained: str | None) -> dict[str, Any] | None:
    """Return the configuration of the model's first published tag if the weights come from a file, otherwise None.

    For weights from a file, open_clip would use the preprocessing of OpenAI's CLIP, whatever the model.
    """
    tags = open_clip.list_pretrained_tags_by_model(model)
    if not tags or pretrained in tags:
        return None
    return open_clip.get_pretrained_cfg(model, tags[0])


def _check_open_clip(model: str, pretrained: str | None) -> None:
    """Check that the model and its weights exist, because open_clip's errors for these cases are unclear."""
    if model.startswith("hf-hub:"):
        return
    if "/" in model or os.sep in model:
        folder = model.removeprefix("local-dir:")
        if not Path(folder, "open_clip_config.json").is_file():
            raise WeightsError(f"no CLIP model at {folder}: the folder does not exist or has no open_clip_config.json")
        return
    names = open_clip.list_models()
    tags = open_clip.list_pretrained_tags_by_model(model)
    if model not in names:
        raise ConfigError(f"open_clip has no model {model!r}{suggest_name(model, names)} (see open_clip.list_models())")
    if pretrained not in tags and not Path(pretrained or "").is_file():
        available_tags = ", ".join(tags) or "none"
        raise WeightsError(f"{model} needs weights: `pretrained` is neither a file nor a tag (tags: {available_tags})")
