"""Sample completions with transformers' `generate`, reusing its KV cache and stopping criteria.

`generate` runs greedy decoding, and a logits processor masks every token except the sampled one. The processor samples
by inverting the CDF at a uniform number from the row's own seed, so a prompt and a seed give the same text in any
batch. It also records the log-probabilities, which therefore come from the forward pass that sampled.
"""

from __future__ import annotations

import logging
from bisect import bisect_left
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import cached_property, partial
from typing import Literal, Self

import torch
from transformers import (
    GenerationConfig,
    LogitsProcessorList,
    PreTrainedModel,
    PreTrainedTokenizerBase,
    StoppingCriteriaList,
)

from raftdiff.config.schema import Dtype, RunConfig
from raftdiff.core.errors import ConfigError, DataError
from raftdiff.core.policy import Kwargs
from raftdiff.core.types import NON_FINITE_LOG_PROBS, Completion, Prompt, Sample, pad_rows
from raftdiff.pipelines.quantization import apply_autocast_to_quantized_layers
from raftdiff.pipelines.sampler import PipelineSampler, SamplingContext
from raftdiff.runtime.devices.memory import to_device
from raftdiff.runtime.devices.precision import DTYPES, resolve_dtype
from raftdiff.runtime.patching import patch_attribute
from raftdiff.runtime.processes.sharding import is_sharded

from .compiled_decoding import build_compile_settings, can_compile, pad_batch_indices
from .encoder_decoder import EncoderDecoderInputs
from .model import LanguageModel, PromptEncoder, check_generates, check_weights_dtype, set_attention
from .token_sampling import TokenSampler

logger = logging.getLogger(__name__)


class LanguageSampler(PipelineSampler):
    """A sampler of completions from a causal or encoder-decoder language model.

    Args:
        language_model: the model, on its device, and its tokenizer.
        temperature: the softmax temperature.
        top_p: the probability mass of nucleus sampling. 1 samples from the whole vocabulary.
        max_new_tokens: the maximum length of a completion, in tokens.
        stop: stop strings. The text ends before the first one; the tokens are kept through the end of that string.
            They may contain special tokens.
        batch_size: the number of completions generated at once.
        chat: whether to apply the tokenizer's chat template, if it has one.
        compile: whether to compile the decoding steps, if transformers supports that for this model.
        precision: the compute dtype. Anything but fp32 uses autocast.
        sampling_context: see `PipelineSampler`.

    Raises:
        ConfigError: the model does not generate text from text.
    """

    modality: Literal["text"] = "text"
    guidance_scale = 1.0
    batch_size_label = "texts at once (sampling.batch_size)"
    memory_advice = "set a 16-bit model.dtype or a smaller sampling.max_new_tokens"

    def __init__(
        self,
        language_model: LanguageModel,
        *,
        temperature: float = 1.0,
        top_p: float = 1.0,
        max_new_tokens: int = 64,
        stop: Sequence[str] = (),
        batch_size: int = 8,
        chat: bool = True,
        compile: bool = False,
        precision: Dtype = "fp32",
        sampling_context: SamplingContext | None = None,
    ):
        super().__init__(sampling_context)
        self.pipeline = language_model
        self.tokenizer = language_model.tokenizer
        self.model = self.denoiser = language_model.transformer
        check_generates(self.model)
        self.temperature = temperature
        self.top_p = top_p
        self.max_new_tokens = max_new_tokens
        self.stop = list(stop)
        self.batch_size = batch_size
        self._compile_requested = compile
        self.precision = DTYPES[precision]
        self.passes = 0
        self.prompt_tokens = PromptEncoder(self.tokenizer, self.model.config, max_new_tokens=max_new_tokens, chat=chat)
        self.eos_token_ids = get_eos_token_ids(self.model, self.tokenizer)
        template = self.prompt_tokens.template
        self.end_of_turn_ids = [] if template is None else template.find_end_of_turn(self.eos_token_ids)
        if self.end_of_turn_ids and self.end_of_turn_ids[-1] not in self.eos_token_ids:
            self.eos_token_ids.append(self.end_of_turn_ids[-1])  # some generation configs lack it
        special_tokens = {
            token_id: token.content for token_id, token in self.tokenizer.added_tokens_decoder.items() if token.special
        }
        self.stop_tokens = {
            token_id: content
            for token_id, content in special_tokens.items()
            if token_id not in self.eos_token_ids and any(content in stop for stop in self.stop)
        }
        self._hidden_token_ids = special_tokens.keys() - self.stop_tokens.keys()
        self.pad_token_id = get_pad_token_id(self.tokenizer, self.eos_token_ids)
        self.encoder_decoder = (
            EncoderDecoderInputs(self.model, self.pad_token_id) if self.model.config.is_encoder_decoder else None
        )
        self.model.eval()

    @classmethod
    def from_config(
        cls, config: RunConfig, language_model: LanguageModel, *, device: torch.device | None = None
    ) -> Self:
        """Wrap a language model with the settings of a run.

        Args:
            config: the run's configuration.
            language_model: the model, on its device, and its tokenizer.
            device: the device for which `training.precision` is resolved; by default that of the weights. The model is
                not moved.

        Raises:
            ConfigError: see `prepare_model`.
        """
        return cls(language_model, **prepare_model(config, language_model, device))

    def check_prompts(self, prompts: Sequence[Prompt]) -> None:
        """Raise ConfigError if a prompt leaves no room for its completion. See `PipelineSampler.check_prompts`."""
        for prompt in prompts:
            self.prompt_tokens(prompt)

    def length(self, prompt: Prompt) -> int:
        """Return the number of tokens of a prompt. See `Sampler.length`."""
        return len(self.prompt_tokens(prompt))

    @cached_property
    def _use_compile(self) -> bool:
        return self._compile_requested and can_compile(self.model)

    def _sample_batch(
        self, prompts: Sequence[Prompt], seeds: Sequence[int], guidance_scale: float, noise_level: float | None
    ) -> list[Sample]:
        """Generate completions. `guidance_scale` and `noise_level` do not apply to language models."""
        with self.autocast():
            completions = self._generate(prompts, seeds)
        samples = [
            Sample(
                id=f"{prompt.id}-{seed:016x}",
                prompt=prompt,
                seed=seed,
                text=text,
                completion=completion,
                invalid_reason=_get_invalid_reason(text, completion),
            )
            for prompt, seed, (text, completion) in zip(prompts, seeds, completions, strict=True)
        ]
        self.count_tokens(samples)
        return samples

    def _generate(self, prompts: Sequence[Prompt], seeds: Sequence[int]) -> list[tuple[str, Completion]]:
        """Return the text and the completion for each prompt and seed."""
        num_real_rows = len(seeds)
        if self._use_compile:
            indices = pad_batch_indices(num_real_rows, self.batch_size)
            prompts = [prompts[index] for index in indices]
            seeds = [seeds[index] for index in indices]
        inputs, config_overrides, prefix_length = self._prepare_generation_inputs(prompts)
        token_sampler = TokenSampler(seeds, self.max_new_tokens, self.temperature, self.top_p, self.device)
        stopping_criteria = StoppingCriteriaList()
        if self.stop:
            stopping_criteria.append(partial(self._find_stopped_rows, prefix_length))
        with self._use_generation_config(**config_overrides) as generation_config:
            output = self.model.generate(
                **inputs,
                generation_config=generation_config,
                logits_processor=LogitsProcessorList([token_sampler]),
                synced_gpus=is_sharded(self.model),  # all ranks keep generating until the last completion ends
                stopping_criteria=stopping_criteria,
            )
        tokens_BT = output[:, prefix_length:].cpu()
        log_prob_BT = torch.stack(token_sampler.log_probs, 1).cpu()
        return [self._trim_completion(tokens_BT[i], log_prob_BT[i]) for i in range(num_real_rows)]

    def _prepare_generation_inputs(self, prompts: Sequence[Prompt]) -> tuple[Kwargs, Kwargs, int]:
        """Return the inputs of `generate`, overrides of its config, and the number of tokens before the completions."""
        if self.encoder_decoder is not None:
            start_ids = self.encoder_decoder.start_token_ids
            inputs = self.encoder_decoder.prepare([self.prompt_tokens(prompt) for prompt in prompts])
            return inputs, {"decoder_start_token_id": start_ids[0]}, len(start_ids)
        input_ids, mask = self._left_pad(prompts)
        prompt_length = input_ids.shape[1]
        inputs = {"input_ids": input_ids, "attention_mask": mask}
        if self._use_compile:
            return inputs, build_compile_settings(prompt_length + self.max_new_tokens), prompt_length
        if not is_sharded(self.model):
            inputs |= self._prefill_shared_prompts(input_ids, mask)
        return inputs, {}, prompt_length

    def _prefill_shared_prompts(self, input_ids: torch.Tensor, mask: torch.Tensor) -> Kwargs:
        """Compute the KV cache of each distinct prompt once, without its last token.

        Returns:
            The cache of the whole batch as an argument of `generate`. Empty if there is nothing to share.
        """
        unique_rows, inverse_B = torch.cat([input_ids, mask], 1).unique(dim=0, return_inverse=True)
        # Without its last token, a prompt of one token is only padding, which `generate` warns about in every batch.
        if len(unique_rows) == len(input_ids) or mask.sum(1).min() == 1:
            return {}
        unique_ids, unique_mask = unique_rows.chunk(2, 1)
        with self._use_generation_config(max_new_tokens=1, return_dict_in_generate=True) as generation_config:
            output = self.model.generate(
                input_ids=unique_ids[:, :-1], attention_mask=unique_mask[:, :-1], generation_config=generation_config
            )
        cache = output.get("cache")
        if cache is None:  # a model without attention
            return {}
        cache.reorder_cache(inverse_B)
        return {"cache": cache}

    @contextmanager
    def _use_generation_config(self, **overrides: object) -> Iterator[GenerationConfig]:
        """Yield a greedy generation config. It temporarily replaces the model's, which `generate` would merge in."""
        defaults = {
            "max_new_tokens": self.max_new_tokens,
            "eos_token_id": self.eos_token_ids or None,
            "pad_token_id": self.pad_token_id,
        }
        generation_config = GenerationConfig(do_sample=False, **(defaults | overrides))
        with patch_attribute(self.model, "generation_config", generation_config):
            yield generation_config

    def _trim_completion(self, tokens_T: torch.Tensor, log_prob_T: torch.Tensor) -> tuple[str, Completion]:
        """Trim a row at its first EOS token or stop string: `generate` continues until all rows have ended."""
        tokens = tokens_T.tolist()
        length = len(tokens)
        finished = False
        for index, token in enumerate(tokens):
            if token in self.eos_token_ids:
                length = index + 1
                finished = True
                break
        text = self._decode_with_stop_tokens(tokens[:length])
        stop_positions = [text.find(stop) for stop in self.stop if stop in text]
        if stop_positions:
            finished = True
            text = text[: min(stop_positions)]
            # Binary search for the shortest prefix of the tokens that contains a stop string.
            length = bisect_left(range(1, length), True, key=lambda n: self._contains_stop(tokens[:n])) + 1
        for content in self.stop_tokens.values():  # it remains where the rest of its stop string did not follow
            text = text.replace(content, "")
        return text, Completion(
            tokens_T=tokens_T[:length].clone(),
            log_prob_T=log_prob_T[:length].clone(),
            temperature=self.temperature,
            finished=finished,
        )

    def decode(self, tokens: Sequence[int]) -> str:
        """Return the text of token ids, without special tokens."""
        return self.tokenizer.decode(tokens, skip_special_tokens=True)

    def _decode_with_stop_tokens(self, tokens: Sequence[int]) -> str:
        """Like `decode`, but keep the special tokens that occur in a stop string."""
        if not self.stop_tokens:
            return self.decode(tokens)
        visible = [token for token in tokens if token not in self._hidden_token_ids]
        return self.tokenizer.decode(visible, skip_special_tokens=False)

    def _find_stopped_rows(
        self, prefix_length: int, input_ids: torch.Tensor, scores: torch.Tensor, **_: object
    ) -> torch.Tensor:
        """Return whether the last tokens of each completion contain a stop string, bool [B].

        This is a stopping criterion of `generate`, so the result does not matter for rows that have already ended.
        """
        # A stop string has at most one token per byte. One more, because some tokenizers drop the leading space of the
        # first token.
        window = 1 + max(len(stop.encode()) for stop in self.stop)
        completion_ids = input_ids[:, prefix_length:]
        stopped = [self._contains_stop(row) for row in completion_ids[:, -window:].tolist()]
        return torch.tensor(stopped, device=input_ids.device)

    def _contains_stop(self, tokens: Sequence[int]) -> bool:
        text = self._decode_with_stop_tokens(tokens)
        return any(stop in text for stop in self.stop)

    def _left_pad(self, prompts: Sequence[Prompt]) -> tuple[torch.Tensor, torch.Tensor]:
        """Return the token ids of the prompts and their attention mask, both int64 [B, P], padded on the left."""
        reversed_rows = [torch.tensor(self.prompt_tokens(prompt)[::-1]) for prompt in prompts]
        reversed_ids, reversed_mask = pad_rows(reversed_rows)
        input_ids = to_device(reversed_ids.flip(1), self.device)
        mask = to_device(reversed_mask.flip(1), self.device)
        return input_ids.masked_fill(~mask, self.pad_token_id), mask.long()

    def count_tokens(self, samples: Sequence[Sample]) -> None:
        """Add the tokens of the prompts and completions to `passes`, for the cost tracker."""
        num_tokens = sum(
            len(self.prompt_tokens(sample.prompt)) + len(get_completion(sample).tokens_T) for sample in samples
        )
        # A backward pass costs about two forward passes.
        self.passes += num_tokens * (3 if torch.is_grad_enabled() else 1)

    def autocast(self) -> AbstractContextManager[object]:
        """Return a context manager that computes in `precision`."""
        if self.precision == torch.float32:
            return nullcontext()
        return torch.autocast(self.device.type, self.precision)


def prepare_model(config: RunConfig, language_model: LanguageModel, device: torch.device | None) -> Kwargs:
    """Give a language model the settings of a run, and return the keyword arguments of its `LanguageSampler`.

    Raises:
        ConfigError: the model is not a language model, or `model.attention` is not supported here.
    """
    if not isinstance(language_model, LanguageModel):
        raise ConfigError(f"{type(language_model).__name__} is not a language model: set model.modality to image")
    transformer = language_model.transformer
    device = device or next(transformer.parameters()).device
    if config.model.attention != "sdpa":
        set_attention(transformer, config.model.attention)
    apply_autocast_to_quantized_layers(transformer)
    precision = resolve_dtype(config.training.precision, device)
    check_weights_dtype(transformer.dtype, DTYPES[precision], device)
    return {
        "temperature": config.sampling.temperature,
        "top_p": config.sampling.top_p,
        "max_new_tokens": config.sampling.max_new_tokens,
        "stop": config.sampling.stop,
        "batch_size": config.sampling.batch_size,
        "chat": config.model.chat_template,
        "compile": config.model.compile,
        "precision": precision,
    }


def get_completion(sample: Sample) -> Completion:
    """Return the completion of a sample.

    Raises:
        DataError: the sample has no completion, for example because it is an image.
    """
    if sample.completion is None:
        raise DataError(f"sample {sample.id} has no tokens to train on")
    return sample.completion


def _get_invalid_reason(text: str, completion: Completion) -> str | None:
    if not completion.log_prob_T.isfinite().all():
        return NON_FINITE_LOG_PROBS
    return None if text.strip() else "empty completion"


def get_eos_token_ids(model: PreTrainedModel, tokenizer: PreTrainedTokenizerBase) -> list[int]:
    """Collect the tokens that end a completion, and warn if there are none.

    Returns:
        The tokenizer's EOS token, then those of the model's generation config, without duplicates.
    """
    model_eos = getattr(model.generation_config, "eos_token_id", None)
    if not isinstance(model_eos, list):
        model_eos = [model_eos]
    candidates = dict.fromkeys([tokenizer.eos_token_id, *model_eos])
    eos_token_ids = [token for token in candidates if token is not None]
    if not eos_token_ids:
        logger.warning("the tokenizer has no EOS token: every text is as long as sampling.max_new_tokens")
    return eos_token_ids


def get_pad_token_id(tokenizer: PreTrainedTokenizerBase, eos_token_ids: Sequence[int]) -> int:
    """Choose the padding token.

    Returns:
        The tokenizer's padding token, or else the first EOS token, or else 0.
    """
    if tokenizer.pad_token_id is not None:
        return tokenizer.pad_token_id
    logger.info("the tokenizer has no padding token: texts are padded with its EOS token, which is masked")
    return eos_token_ids[0] if eos_token_ids else 0
