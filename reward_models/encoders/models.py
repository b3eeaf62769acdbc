"""The encoders: CLIP and SigLIP from open_clip and transformers, and vision models such as DINO from transformers."""

from __future__ import annotations

import hashlib
import os
from abc import abstractmethod
from collections.abc import Callable, Sequence
from functools import cached_property
from pathlib import Path
from typing import Any, cast, get_args

import open_clip
import torch
import torch.nn.functional as F
from torchvision.transforms.v2 import InterpolationMode
from transformers import AutoConfig, AutoImageProcessor, AutoModel

from raftdiff.config.sections import Dtype
from raftdiff.core.errors import ConfigError, WeightsError
from raftdiff.core.registry import suggest_name
from raftdiff.core.reward import Features
from raftdiff.core.types import Sample
from raftdiff.reward_models import outputs
from raftdiff.reward_models.pretrained import (
    describe_source,
    format_error,
    load_model,
    load_pretrained,
    load_tokenizer,
    parse_dtype,
)
from raftdiff.runtime.downloads import check_download

from .preprocessing import Preprocessing, Resize, read_processor

REMEMBERED = 65_536  # embeddings of prompts, and as many of images, that an encoder caches; it drops the oldest first
PAIRED = ("clip", "metaclip_2", "siglip")  # model types of transformers that embed images and texts

# Model types whose classifiers read the first token, [CLS]. Many checkpoints lack the weights of the pooler, so it is
# left out. Of other models, the pooled output embeds the image.
FIRST_TOKEN = {"vit": {"add_pooling_layer": False}, "deit": {"add_pooling_layer": False}, "vit_msn": {}}


class ImageEncoder(Features):
    """L2-normalized embeddings of images. Get one from `load_image_encoder`, which loads each only once."""

    model: Any
    """The torch module."""
    preprocess: Preprocessing

    def __init__(self, device: str, dtype: Dtype) -> None:
        self._device, self._dtype = torch.device(device), parse_dtype(dtype)
        self._image_embeddings: dict[bytes, torch.Tensor] = {}

    @abstractmethod
    def _encode_images(self, x: torch.Tensor) -> torch.Tensor:
        """Embed preprocessed images on the model's device and in its dtype, [B, D]."""

    @cached_property
    def width(self) -> int:
        """The size D of an embedding."""
        black = torch.zeros(3, self.preprocess.height, self.preprocess.width, dtype=torch.uint8)
        return self.image_features([black]).shape[1]

    @torch.no_grad()
    def image_features(self, images: Sequence[torch.Tensor] | torch.Tensor, *, batch_size: int = 32) -> torch.Tensor:
        """Embed images, float32 [B, D] on the CPU.

        Rewards that share the encoder also share its cache: an image that was just encoded is not encoded again.

        Args:
            images: uint8 [B, 3, height, width], or a list of images of any sizes.
        """

        def encode(index: Sequence[int]) -> torch.Tensor:
            x = torch.stack([self.preprocess(images[i]) for i in index])
            return _normalize(self._encode_images(x.to(self._device, self._dtype)))

        keys = [hashlib.blake2b(f"{p.shape}".encode() + p.cpu().numpy().tobytes()).digest() for p in images]
        return _embed(self._image_embeddings, keys, encode, batch_size)

    def __call__(self, samples: Sequence[Sample], batch_size: int = 32) -> torch.Tensor:
        """Embed the images of samples, float32 [B, D] on the CPU."""
        return self.image_features([outputs.get_pixels(sample) for sample in samples], batch_size=batch_size)

    def embed(self, images: torch.Tensor) -> torch.Tensor:
        """Embed images, float32 [B, 3, any, any] in [0, 1], with gradients. Returns float32 [B, D] on their device."""
        x = self.preprocess(images * 255).to(self._device, self._dtype)
        return F.normalize(self._encode_images(x).float(), dim=-1).to(images.device)


class ClipEncoder(ImageEncoder):
    """L2-normalized embeddings of images and prompts. Get one from `load_clip_encoder`, which loads each only once."""

    def __init__(self, device: str, dtype: Dtype) -> None:
        super().__init__(device, dtype)
        self._text_embeddings: dict[str, torch.Tensor] = {}

    @abstractmethod
    def _encode_texts(self, texts: list[str]) -> torch.Tensor:
        """Embed texts, [B, D]. Truncate those that exceed the model's context."""

    @property
    def logit_scale(self) -> float:
        """The factor by which the model multiplies cosines."""
        return self.model.logit_scale.exp().item()

    @property
    def logit_bias(self) -> float:
        """What the model adds to a scaled cosine: about -13 for SigLIP, 0 for CLIP."""
        bias = getattr(self.model, "logit_bias", None)
        return 0.0 if bias is None else bias.item()

    @torch.no_grad()
    def text_features(self, texts: Sequence[str], *, batch_size: int = 32) -> torch.Tensor:
        """Embed texts, float32 [B, D] on the CPU, with a cache. Truncate those that exceed the model's context."""

        def encode(index: Sequence[int]) -> torch.Tensor:
            return _normalize(self._encode_texts([texts[i] for i in index]))

        return _embed(self._text_embeddings, texts, encode, batch_size)

    def cosine(self, samples: Sequence[Sample], batch_size: int = 32) -> torch.Tensor:
        """The cosine of the embeddings of each image and its prompt, float32 [B] on the CPU."""
        text_BD = self.text_features([sample.prompt.text for sample in samples], batch_size=batch_size)
        return (self(samples, batch_size) * text_BD).sum(dim=-1)


def _normalize(features: torch.Tensor) -> torch.Tensor:
    return F.normalize(features.float(), dim=-1).cpu()


def _embed(
    memory: dict[Any, torch.Tensor], keys: Sequence[Any], encode: Callable[[Sequence[int]], torch.Tensor], size: int
) -> torch.Tensor:
    """Return the embedding of each key, [B, D], from `memory` if it is there.

    `encode` computes the others. It gets the positions of up to `size` new keys at a time.
    """
    first = {key: i for i, key in reversed(list(enumerate(keys)))}
    embeddings = {key: memory[key] for key in first if key in memory}
    new = [key for key in dict.fromkeys(keys) if key not in embeddings]
    for start in range(0, len(new), size):
        part = new[start : start + size]
        embeddings.update(zip(part, encode([first[key] for key in part]), strict=True))
    memory |= embeddings
    while len(memory) > REMEMBERED:
        del memory[next(iter(memory))]
    return torch.stack([embeddings[key] for key in keys])


class OpenClipEncoder(ClipEncoder):
    """A CLIP or SigLIP from open_clip, preprocessed as its own configuration says."""

    def __init__(self, model: str, pretrained: str | None, *, device: str, dtype: Dtype, resize: Resize | None) -> None:
        super().__init__(device, dtype)
        _check_open_clip(model, pretrained)
        self.weights_from = f"{model} ({pretrained})" if pretrained else model
        try:
            self.model = open_clip.create_model(
                model,
                pretrained,
                precision=dtype,
                device=device,
                force_preprocess_cfg=_preprocessing_of_file(model, pretrained),
                require_pretrained=True,
            ).eval()
            self._tokenizer = open_clip.get_tokenizer(model)
        except Exception as error:  # open_clip, the hub and torch all raise different errors
            check_download(error, model)
            weights = f"{model} with pretrained {pretrained!r}" if pretrained else model
            raise WeightsError(
                f"cannot load the CLIP model {weights}: {format_error(error)}; give a model and a `pretrained` tag of"
                " open_clip.list_pretrained(), a weights file made for this model, a folder in open_clip's or"
                " transformers' format, or a hub id"
            ) from error
        self.models = [self.model.requires_grad_(False)]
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

    def _encode_images(self, x: torch.Tensor) -> torch.Tensor:
        return self.model.encode_image(x)

    def _encode_texts(self, texts: list[str]) -> torch.Tensor:
        return self.model.encode_text(self._tokenizer(texts).to(self._device))


class TransformersClipEncoder(ClipEncoder):
    """A CLIP or SigLIP in transformers format, preprocessed as the configuration of its image processor says."""

    def __init__(self, model: str, *, processor: str | None, revision: str | None, device: str, dtype: Dtype) -> None:
        super().__init__(device, dtype)
        self._type = load_pretrained(AutoConfig, model, revision=revision).model_type
        if self._type == "siglip2":  # SigLIP 2 of a fixed resolution has the type siglip
            raise ConfigError(
                f"{model} is a SigLIP 2 for any proportions (NaFlex), which raftdiff cannot use; choose one of a fixed"
                " resolution, such as google/siglip2-base-patch16-224"
            )
        if self._type not in PAIRED:
            raise ConfigError(
                f"{model} is a {self._type} model, but this reward needs one of images and texts: a CLIP or SigLIP"
            )
        self.model = load_model(AutoModel, model, revision=revision, device=device, dtype=dtype)
        self.models = [self.model]
        self.weights_from = describe_source(model, revision=revision)
        place = processor or model
        processor_revision = None if processor else revision
        vocabulary = self.model.config.text_config.vocab_size
        self._tokenizer = load_tokenizer(place, embeddings=vocabulary, revision=processor_revision)
        self.preprocess = read_processor(load_pretrained(AutoImageProcessor, place, revision=processor_revision), place)
        size = self.model.config.vision_config.image_size
        if self.preprocess.height != size or self.preprocess.width != size:
            raise WeightsError(
                f"the image processor of {place} produces {self.preprocess.height}x{self.preprocess.width} pixels, but"
                f" {model} expects {size}x{size}; set `processor` to the one that belongs to the model"
            )

    def _encode_images(self, x: torch.Tensor) -> torch.Tensor:
        return self.model.get_image_features(x).pooler_output

    def _encode_texts(self, texts: list[str]) -> torch.Tensor:
        """Embed texts as SigLIP was trained: in lower case, padded on the right to its full length, without a mask.

        CLIP reads the end of a text and nothing after it, so its padding does not matter.
        """
        tokens = self._tokenizer(
            [text.lower() for text in texts] if self._type == "siglip" else texts,
            padding="max_length",
            padding_side="right",
            truncation=True,
            max_length=self.model.config.text_config.max_position_embeddings,
            return_tensors="pt",
        )
        return self.model.get_text_features(tokens["input_ids"].to(self._device)).pooler_output


class VisionEncoder(ImageEncoder):
    """A vision model of transformers or timm, such as DINOv2, without its classifier."""

    def __init__(self, model: str, *, revision: str | None, device: str, dtype: Dtype) -> None:
        super().__init__(device, dtype)
        self.preprocess = read_processor(load_pretrained(AutoImageProcessor, model, revision=revision), model)
        self._type = load_pretrained(AutoConfig, model, revision=revision).model_type
        options = FIRST_TOKEN.get(self._type, {})
        self.model = load_model(AutoModel, model, revision=revision, device=device, dtype=dtype, **options)
        self.models = [self.model]
        self.weights_from = describe_source(model, revision=revision)
        _ = self.width  # refuses a model that does not embed whole images

    def _encode_images(self, x: torch.Tensor) -> torch.Tensor:
        output = self.model(pixel_values=x)
        embedding = output.last_hidden_state[:, 0] if self._type in FIRST_TOKEN else output.get("pooler_output")
        if embedding is None:
            raise ConfigError(
                f"{self.weights_from} is a {self._type} model, which has no embedding of the whole image; choose"
                " another, such as facebook/dinov2-small"
            )
        return embedding.flatten(1)


def _preprocessing_of_file(model: str, pretrained: str | None) -> dict[str, Any] | None:
    """Return how the published weights of an open_clip model see images, for weights from a file.

    open_clip would preprocess these as for OpenAI's CLIP, whatever the model.
    """
    tags = open_clip.list_pretrained_tags_by_model(model)
    return None if pretrained in tags or not tags else open_clip.get_pretrained_cfg(model, tags[0])


def _check_open_clip(model: str, pretrained: str | None) -> None:
    """Raise a clear error for the mistakes that open_clip reports badly."""
    if model.startswith("hf-hub:"):
        return
    if os.sep in model:
        folder = model.removeprefix("local-dir:")
        if not Path(folder, "open_clip_config.json").is_file():
            raise WeightsError(f"no CLIP model at {folder}: the folder does not exist or has no open_clip_config.json")
        return
    names, tags = open_clip.list_models(), open_clip.list_pretrained_tags_by_model(model)
    if model not in names:
        raise ConfigError(f"open_clip has no model {model!r}{suggest_name(model, names)} (see open_clip.list_models())")
    if pretrained not in tags and not Path(pretrained or "").is_file():
        known = ", ".join(tags) or "none"
        raise WeightsError(f"{model} needs weights: `pretrained` is neither a file nor a tag (tags: {known})")
