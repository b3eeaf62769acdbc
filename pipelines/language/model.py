"""Load a language model with its tokenizer, prepare it for training, and encode its prompts."""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import TypeVar

import torch
import transformers
from diffusers.utils.torch_utils import unwrap_module
from transformers import (
    AutoConfig,
    AutoModelForCausalLM,
    AutoModelForSeq2SeqLM,
    AutoTokenizer,
    PretrainedConfig,
    PreTrainedModel,
    PreTrainedTokenizerBase,
)

from raftdiff.config.schema import AdapterConfig, ModelConfig, RunConfig
from raftdiff.core.errors import ConfigError, MissingExtraError, WeightsError, truncate
from raftdiff.core.registry import model_path
from raftdiff.core.types import Prompt
from raftdiff.data.chat_template import ChatTemplate
from raftdiff.pipelines.diffusion.loading import check_model_path
from raftdiff.pipelines.lora.companions import use_chat_template
from raftdiff.pipelines.lora.files import find_lora_file
from raftdiff.pipelines.lora.lora import list_adapters
from raftdiff.pipelines.pipeline_utils import check_weights_for_training
from raftdiff.pipelines.quantization import build_quantization_config, check_quantization, quantize_on_device
from raftdiff.runtime.architectures import check_architecture
from raftdiff.runtime.devices.precision import DTYPES, resolve_dtype
from raftdiff.runtime.network.downloads import check_download

from .saving import save_tokenizer, save_transformer

logger = logging.getLogger(__name__)

T = TypeVar("T")
ATTENTION_IMPLEMENTATIONS = {"sdpa": "sdpa", "flash": "flash_attention_2"}  # `model.attention` -> transformers' name


@dataclass(frozen=True, kw_only=True)
class LanguageModel:
    """A causal or encoder-decoder language model with its tokenizer, named like the components of a diffusers pipeline.

    Attributes:
        transformer: the model. A `torch.compile` wrapper is removed.
        tokenizer: its tokenizer.
    """

    transformer: PreTrainedModel
    tokenizer: PreTrainedTokenizerBase

    def __post_init__(self) -> None:
        object.__setattr__(self, "transformer", unwrap_module(self.transformer))

    def save_pretrained(self, folder: str | Path, *, revision: str | None = None) -> None:
        """Save the model and the tokenizer for transformers, Ollama and llama.cpp's converter.

        Args:
            folder: the folder to write.
            revision: the Hub revision that the tokenizer was loaded from. Its SentencePiece model, if any, is copied.
        """
        save_transformer(self.transformer, Path(folder))
        save_tokenizer(self.tokenizer, Path(folder), revision)


def load_language_model(model: ModelConfig, device: str = "cpu") -> LanguageModel:
    """Load the language model at `model.path` with its tokenizer, onto `device` if `model.device` is `auto`.

    Raises:
        WeightsError: the model is missing, incomplete, not a language model, or not in safetensors.
        ConfigError: `model.quantization` is not supported here.
        MissingExtraError: `model.quantization` needs a package that is not installed.
    """
    auto_class = get_auto_class(_load_config(model))
    tokenizer = load_tokenizer(model)
    if model.device != "auto":
        device = model.device
    check_quantization(model, device)
    with quantize_on_device(model, device):
        transformer, loading_info = _load_pretrained(
            model,
            auto_class.from_pretrained,
            dtype=DTYPES[resolve_dtype(model.dtype, device)],
            quantization_config=build_quantization_config(model, device, transformers),
            use_safetensors=True,
            output_loading_info=True,
        )
    missing_keys = loading_info["missing_keys"]
    if missing_keys:
        raise WeightsError(
            f"the language model {model.path!r}: {len(missing_keys)} weights are missing, such as "
            f"{min(missing_keys)}; download or save it again"
        )
    return LanguageModel(transformer=transformer.to(device), tokenizer=tokenizer)


def _load_config(model: ModelConfig) -> PretrainedConfig:
    """Load the transformers config at `model.path`. Raises WeightsError unless it describes a language model."""
    config = _load_pretrained(model, AutoConfig.from_pretrained)
    check_architecture(get_auto_class(config), config, f"the language model {model.path!r}")
    return config


def get_auto_class(config: PretrainedConfig) -> type[PreTrainedModel]:
    """Return the transformers auto class that loads a language model."""
    return AutoModelForSeq2SeqLM if config.is_encoder_decoder else AutoModelForCausalLM


def load_tokenizer(model: ModelConfig) -> PreTrainedTokenizerBase:
    """Load the tokenizer of the model at `model.path`.

    Raises:
        WeightsError: it cannot be loaded.
    """
    return _load_pretrained(model, AutoTokenizer.from_pretrained)


def load_prompt_encoder(config: RunConfig) -> PromptEncoder:
    """Load the tokenizer and chat template that a run encodes its prompts with, without the model's weights.

    Raises:
        WeightsError: `config` does not name a language model.
    """
    model_config = _load_config(config.model)
    tokenizer = load_tokenizer(config.model)
    if config.adapter.init_from:
        use_chat_template(tokenizer, find_lora_file(config.adapter.init_from))
    return PromptEncoder(
        tokenizer, model_config, max_new_tokens=config.sampling.max_new_tokens, chat=config.model.chat_template
    )


def _load_pretrained(model: ModelConfig, from_pretrained: Callable[..., T], **kwargs: object) -> T:
    """Call `from_pretrained` on `model.path` without remote code, and turn its errors into one-line messages."""
    path = model_path(model.path, "text")
    check_model_path(path, "the language model")
    try:
        return from_pretrained(path, revision=model.revision, trust_remote_code=False, **kwargs)
    except Exception as error:  # the hub, safetensors and transformers raise different types
        if "trust_remote_code" in str(error):
            raise WeightsError(
                f"the language model {model.path!r} needs custom Python code (auto_map), which raftdiff does not run; "
                "use a model whose architecture is built into transformers"
            ) from error
        check_download(error, path)
        reason = truncate(str(error), 300)
        raise WeightsError(
            f"the language model {model.path!r} cannot be loaded: {reason}; use `shapes`, a folder with a language "
            "model and its tokenizer in transformers' format, or a hub id"
        ) from error


class PromptEncoder:
    """A caching tokenizer of prompts, which applies the chat template and checks the context length.

    Args:
        tokenizer: the model's tokenizer.
        config: the model's transformers config. Its `max_position_embeddings`, if any, is the context length.
        max_new_tokens: the maximum length of a completion, in tokens.
        chat: whether to apply the tokenizer's chat template, if it has one. It is never applied twice.

    Attributes:
        applies_template: whether plain texts are wrapped in the chat template.
        template: the tokenizer's chat template, or None.
    """

    def __init__(
        self, tokenizer: PreTrainedTokenizerBase, config: PretrainedConfig, *, max_new_tokens: int, chat: bool
    ):
        self._tokenizer = tokenizer
        self._max_new_tokens = max_new_tokens
        self._context_length: int | None = getattr(config, "max_position_embeddings", None)
        self._is_encoder_decoder = config.is_encoder_decoder
        self.template = ChatTemplate(tokenizer) if getattr(tokenizer, "chat_template", None) else None
        self.applies_template = chat and self.template is not None
        self._cache: dict[str, list[int]] = {}

    def __call__(self, prompt: Prompt) -> list[int]:
        """Return the token ids of a prompt.

        Raises:
            ConfigError: the prompt has no tokens, leaves no room for its completion, or is a conversation and no chat
                template is applied.
            DataError: the chat template rejects the messages.
        """
        prompt_id = prompt.id
        if prompt_id not in self._cache:
            self._cache[prompt_id] = self._encode(prompt)
        return self._cache[prompt_id]

    def is_chat(self, prompt: Prompt) -> bool:
        """Return whether the model gets a prompt in the chat template, applied either here or by the user."""
        return self.template is not None and (self.applies_template or self.template.is_applied(prompt))

    def apply_template(self, prompt: Prompt) -> str:
        """Format a prompt in the chat template.

        Returns:
            The formatted text, which ends in the generation prompt. Without a template, the text of the prompt.

        Raises:
            ConfigError: the prompt is a conversation, and no chat template is applied.
            DataError: the chat template rejects the messages.
        """
        if self.template is not None and self.is_chat(prompt):
            return self.template.format_prompt(prompt)
        if prompt.messages:
            raise ConfigError(
                f"the prompt {truncate(prompt.text, 60)!r} is a list of messages, which needs model.chat_template: "
                "true and a tokenizer with a chat template; otherwise give texts"
            )
        return prompt.text

    def _encode(self, prompt: Prompt) -> list[int]:
        text = prompt.text
        is_chat = self.is_chat(prompt)
        ids = self._tokenizer(self.apply_template(prompt), add_special_tokens=not is_chat).input_ids
        bos_token = self._tokenizer.bos_token
        if bos_token and text.startswith(bos_token) and ids[:2] == [self._tokenizer.bos_token_id] * 2:
            ids = ids[1:]  # the tokenizer has added a second one
        self.check_length(text, len(ids), self._max_new_tokens, "lower max_new_tokens or shorten the prompt")
        if not ids:
            raise ConfigError(f"the prompt {text!r} has no tokens, and this tokenizer adds none; use another prompt")
        return ids

    def check_length(self, text: str, prompt_length: int, completion_length: int, remedy: str) -> None:
        """Check that a prompt and its completion, whose lengths are in tokens, fit into the model's context.

        Raises:
            ConfigError: they do not fit.
        """
        if self._is_encoder_decoder:  # the encoder and the decoder each have a context
            required = max(prompt_length, completion_length + 1)
        else:
            required = prompt_length + completion_length
        if self._context_length is not None and required > self._context_length:
            preview = text if len(text) <= 60 else f"{text[:60]}..."
            raise ConfigError(
                f"the prompt {preview!r} has {prompt_length} tokens, and with {completion_length} more it does not fit "
                f"into the model's context of {self._context_length}; {remedy}"
            )


def check_generates(model: PreTrainedModel) -> None:
    """Check that a model generates text from text.

    Raises:
        ConfigError: it has no `generate`, or its main input is not `input_ids`.
    """
    if not hasattr(model, "generate") or model.main_input_name != "input_ids":
        raise ConfigError(
            f"{type(model).__name__} is not a language model: use a causal language model or a text encoder-decoder"
        )


def check_trainable(model: PreTrainedModel, adapter: AdapterConfig) -> None:
    """Check that an adapter can be trained on a language model.

    Raises:
        ConfigError: the model already has a LoRA, is offloaded, is on several devices or has 8-bit float weights; or
            `adapter.method` is `full`.
    """
    class_name = type(model).__name__
    existing_adapters = list_adapters(model)
    if existing_adapters:
        raise ConfigError(
            f"this {class_name} already carries the LoRA {existing_adapters[0]!r}: load the model again, and set "
            "adapter.init_from to that LoRA's folder to continue training it; to train another one on top of it, use "
            "peft's merge_and_unload()"
        )
    if any(parameter.is_meta for parameter in model.parameters()):
        raise ConfigError(
            f"this {class_name} is offloaded layer by layer (device_map) and cannot be trained: load it onto one device"
        )
    check_weights_for_training(model)
    if adapter.method == "full":
        raise ConfigError("adapter.method: full is for images; set it to lora for a language model")


def check_weights_dtype(weights: torch.dtype, precision: torch.dtype, device: torch.device) -> None:
    """Warn if a GPU has to cast float32 weights to the compute dtype in each forward pass."""
    if device.type == "cuda" and weights == torch.float32 and precision != torch.float32:
        name = str(precision).removeprefix("torch.")
        logger.warning(
            "the model's weights are in float32, but it computes in %s: load them in %s (model.dtype) to halve their "
            "memory and avoid a cast in each forward pass",
            name,
            name,
        )


def enable_gradient_checkpointing(model: PreTrainedModel) -> None:
    """Enable gradient checkpointing, and set the model's dropout probabilities to 0.

    Checkpointing needs training mode, which would otherwise turn on dropout.

    Raises:
        ConfigError: the model does not support gradient checkpointing.
    """
    try:
        model.activation_checkpointing_enable({"use_reentrant": False})
    except ValueError as error:
        raise ConfigError(
            f"model.gradient_checkpointing: {type(model).__name__} does not support it; remove the setting"
        ) from error
    for module in model.modules():
        for name, value in vars(module).items():
            if isinstance(value, float) and (isinstance(module, torch.nn.Dropout) or "drop" in name):
                setattr(module, name, 0.0)


def set_attention(model: PreTrainedModel, backend: str) -> None:
    """Set the attention backend of a model.

    Raises:
        ConfigError: the backend is for image models, or the model is not on an NVIDIA GPU in 16 bits.
        MissingExtraError: the backend is not installed, or the model does not support it.
    """
    setting = f"model.attention: {backend}"
    if backend not in ATTENTION_IMPLEMENTATIONS:
        raise ConfigError(f"{setting} is for images; for a language model set it to sdpa or flash")
    if next(model.parameters()).device.type != "cuda" or model.dtype == torch.float32:
        raise ConfigError(f"{setting} needs an NVIDIA GPU and model.dtype bf16 or fp16; set it to sdpa")
    try:
        model.set_attn_implementation(ATTENTION_IMPLEMENTATIONS[backend])
    except Exception as error:  # import errors, missing kernels, unsupported models
        reason = truncate(str(error), 200)
        raise MissingExtraError(
            f"{setting} cannot be used here ({reason}); pip install flash-attn, or set it to sdpa"
        ) from error
