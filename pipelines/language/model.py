"""Loading a language model with its tokenizer, and encoding its prompts."""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TypeVar

import torch
import transformers
from diffusers.utils.torch_utils import unwrap_module as uncompiled
from transformers import (
    AutoConfig,
    AutoModelForCausalLM,
    AutoModelForSeq2SeqLM,
    AutoTokenizer,
    PretrainedConfig,
    PreTrainedModel,
    PreTrainedTokenizerBase,
)

from raftdiff.config.schema import RunConfig
from raftdiff.config.sections import AdapterConfig, ModelConfig
from raftdiff.core.errors import ConfigError, MissingExtraError, WeightsError
from raftdiff.core.registry import model_path
from raftdiff.core.types import Prompt
from raftdiff.pipelines.diffusion.loading import check_model_path
from raftdiff.pipelines.lora.lora import list_adapters
from raftdiff.pipelines.lora.read import read_lora
from raftdiff.pipelines.pipeline_utils import check_weights_for_training
from raftdiff.pipelines.quantization import build_quantization_config, check_quantization, quantize_on_device
from raftdiff.runtime.architectures import check_architecture
from raftdiff.runtime.downloads import check_download
from raftdiff.runtime.precision import DTYPES, resolve_dtype

logger = logging.getLogger(__name__)

Loaded = TypeVar("Loaded")
KERNELS = {"sdpa": "sdpa", "flash": "flash_attention_2"}


@dataclass(frozen=True, kw_only=True)
class LanguageModel:
    """A language model, causal or an encoder-decoder, and its tokenizer. They have diffusers' names."""

    transformer: PreTrainedModel
    tokenizer: PreTrainedTokenizerBase

    def __post_init__(self) -> None:
        object.__setattr__(self, "transformer", uncompiled(self.transformer))

    def save_pretrained(self, folder: Path) -> None:
        """Write both to a folder that transformers loads."""
        self.transformer.save_pretrained(folder)
        self.tokenizer.save_pretrained(folder)


def load_language_model(model: ModelConfig, device: str = "cpu") -> LanguageModel:
    """Load the language model at `model.path` with its tokenizer, onto its device.

    Raises:
        WeightsError: it is missing, incomplete, not a language model, or not in safetensors.
        ConfigError, MissingExtraError: `model.quantization` is not possible here.
    """
    kind = model_class(_read_config(model))
    tokenizer, device = load_tokenizer(model), device if model.device == "auto" else model.device
    check_quantization(model, device)
    with quantize_on_device(model, device):
        loaded, found = _loaded(
            model,
            kind.from_pretrained,
            dtype=DTYPES[resolve_dtype(model.dtype, device)],
            quantization_config=build_quantization_config(model, device, transformers),
            use_safetensors=True,
            output_loading_info=True,
        )
    if found["missing_keys"]:
        raise WeightsError(
            f"the language model {model.path!r}: {len(found['missing_keys'])} weights are missing, such as "
            f"{min(found['missing_keys'])}; download or save it again"
        )
    return LanguageModel(transformer=loaded.to(device), tokenizer=tokenizer)


def _read_config(model: ModelConfig) -> PretrainedConfig:
    """Read the configuration of the model at `model.path`. Raises WeightsError unless it is a language model."""
    config = _loaded(model, AutoConfig.from_pretrained)
    check_architecture(model_class(config), config, f"the language model {model.path!r}")
    return config


def model_class(config: PretrainedConfig) -> type[PreTrainedModel]:
    """The class of transformers that loads a language model."""
    return AutoModelForSeq2SeqLM if config.is_encoder_decoder else AutoModelForCausalLM


def load_tokenizer(model: ModelConfig) -> PreTrainedTokenizerBase:
    """Load the tokenizer of the model at `model.path`. Raises WeightsError if that fails."""
    return _loaded(model, AutoTokenizer.from_pretrained)


def check_language_model(config: RunConfig, prompts: Sequence[Prompt], lora: str | None = None) -> None:
    """Check a language model without loading its weights.

    Raises:
        WeightsError: `config` names no language model, or the LoRA in the folder `lora` does not fit it.
        ConfigError: a prompt leaves no room for its completion.
    """
    settings, tokenizer = _read_config(config.model), load_tokenizer(config.model)
    with torch.device("meta"):
        empty = model_class(settings).from_config(settings)
    chat, most = config.model.chat_template, config.sampling.max_new_tokens
    tokens = PromptEncoder(tokenizer, settings, max_new_tokens=most, chat=chat)
    for prompt in prompts:
        tokens(prompt)
    if lora is not None:
        read_lora(Path(lora), LanguageModel(transformer=empty, tokenizer=tokenizer))


def _loaded(model: ModelConfig, load: Callable[..., Loaded], **options: object) -> Loaded:
    path = model_path(model.path, "text")
    check_model_path(path, "the language model")
    try:
        return load(path, revision=model.revision, trust_remote_code=False, **options)
    except Exception as error:  # the hub, safetensors and transformers each raise their own
        if "trust_remote_code" in str(error):
            raise WeightsError(
                f"the language model {model.path!r} comes with Python code of its own (auto_map), which raftdiff does "
                "not run; give a model whose architecture transformers has"
            ) from error
        check_download(error, path)
        raise WeightsError(
            f"the language model {model.path!r} cannot be loaded: {' '.join(str(error).split())[:300]}; give `shapes`, "
            "a folder with a language model and its tokenizer as transformers saves them, or a hub id"
        ) from error


class PromptEncoder:
    """Encodes prompts for a language model, in the chat template of its tokenizer if it has one.

    Args:
        config: that of the model, which may say how many tokens it takes at once.
        max_new_tokens: the most tokens of a completion.
        chat: whether to use the chat template.
    """

    def __init__(
        self, tokenizer: PreTrainedTokenizerBase, config: PretrainedConfig, *, max_new_tokens: int, chat: bool
    ):
        self._tokenizer, self._max_new_tokens = tokenizer, max_new_tokens
        self._context: int | None = getattr(config, "max_position_embeddings", None)
        self._apart = config.is_encoder_decoder  # then prompt and completion have a context each
        self._chat = chat and bool(getattr(tokenizer, "chat_template", None))
        self._known: dict[str, list[int]] = {}

    def __call__(self, prompt: Prompt) -> list[int]:
        """The tokens of a prompt. Raises ConfigError if it has none, or leaves no room for its completion."""
        if prompt.text not in self._known:
            self._known[prompt.text] = self._encode(prompt.text)
        return self._known[prompt.text]

    def apply_template(self, text: str) -> str:
        """Put the text into the chat template as the turn of a user. Without a template it stays as it is."""
        if not self._chat:
            return text
        turns = [{"role": "user", "content": text}]
        return self._tokenizer.apply_chat_template(turns, tokenize=False, add_generation_prompt=True)

    def _encode(self, text: str) -> list[int]:
        ids = self._tokenizer(self.apply_template(text), add_special_tokens=not self._chat).input_ids
        self.check_length(text, len(ids), self._max_new_tokens, "lower max_new_tokens or shorten the prompt")
        if not ids:
            raise ConfigError(f"the prompt {text!r} has no tokens, and this tokenizer adds none; give another one")
        return ids

    def check_length(self, text: str, prompt: int, completion: int, remedy: str) -> None:
        """Raise ConfigError unless the context has room for so many tokens of a prompt and its completion."""
        needed = max(prompt, completion + 1) if self._apart else prompt + completion
        if self._context is not None and needed > self._context:
            shown = text if len(text) <= 60 else f"{text[:60]}..."
            raise ConfigError(
                f"the prompt {shown!r} has {prompt} tokens, and with {completion} more it does not fit into the "
                f"{self._context} of this model; {remedy}"
            )


def check_generates(model: PreTrainedModel) -> None:
    """Raise ConfigError unless this model generates texts from texts."""
    if not hasattr(model, "generate") or model.main_input_name != "input_ids":
        raise ConfigError(
            f"{type(model).__name__} is no language model: a causal one or an encoder-decoder of texts is needed here"
        )


def check_trainable(model: PreTrainedModel, adapter: AdapterConfig) -> None:
    """Raise ConfigError unless a language model can get this adapter."""
    kind = type(model).__name__
    if carried := list_adapters(model):
        raise ConfigError(
            f"this {kind} already carries the LoRA {carried[0]!r}: load the model again, and to train that LoRA "
            "further set adapter.init_from to its folder; to train another one on top of it, use peft's "
            "merge_and_unload()"
        )
    if any(parameter.is_meta for parameter in model.parameters()):
        raise ConfigError(
            f"this {kind} is offloaded layer by layer (device_map), and cannot be trained so: load it without, "
            "onto one device"
        )
    check_weights_for_training(model)
    if adapter.method == "full":
        raise ConfigError("adapter.method: full is for images; language models are trained by a lora")


def check_weights_dtype(weights: torch.dtype, precision: torch.dtype, device: torch.device) -> None:
    """Warn if a GPU has to convert the frozen weights of a model in each pass."""
    if device.type == "cuda" and weights == torch.float32 != precision:
        name = str(precision).removeprefix("torch.")
        logger.warning(
            "the model's weights are in float32, but it computes in %s: load them in %s (model.dtype) to halve their "
            "memory and to save their conversion in each pass",
            name,
            name,
        )


def enable_gradient_checkpointing(model: PreTrainedModel) -> None:
    """Recompute activations in the backward pass. Raises ConfigError if the model cannot."""
    newer = getattr(model, "activation_checkpointing_enable", None)
    enable = newer or model.gradient_checkpointing_enable  # which newer transformers warn of
    try:
        enable({"use_reentrant": False})
    except ValueError as error:
        raise ConfigError(
            f"model.gradient_checkpointing: {type(model).__name__} does not have it; leave it out"
        ) from error
    for module in model.modules():  # checkpointing needs training mode, in which some would drop
        for name, value in vars(module).items():
            if isinstance(value, float) and (isinstance(module, torch.nn.Dropout) or "drop" in name):
                setattr(module, name, 0.0)


def set_attention(model: PreTrainedModel, kernels: str) -> None:
    """Choose the attention kernels of a model. Raises ConfigError or MissingExtraError if it cannot use them."""
    where = f"model.attention: {kernels}"
    if kernels not in KERNELS:
        raise ConfigError(f"{where} is for images; for a language model set it to sdpa or flash")
    if next(model.parameters()).device.type != "cuda" or model.dtype == torch.float32:
        raise ConfigError(f"{where} needs an NVIDIA GPU and model.dtype bf16 or fp16; set it to sdpa")
    try:
        model.set_attn_implementation(KERNELS[kernels])
    except Exception as error:  # import errors, missing kernels, models without it
        raise MissingExtraError(
            f"{where} cannot be used here ({' '.join(str(error).split())[:200]}); pip install flash-attn, or set it to "
            "sdpa"
        ) from error
