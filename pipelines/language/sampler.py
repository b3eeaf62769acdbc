"""Sampling of completions with transformers' own `generate`, its cache and its stopping.

`generate` is asked for the most likely token, and a logits processor leaves it only the sampled one: the token at which
the cumulative distribution passes a random number from the row's own seed. So a prompt and a seed give the same text in
any batch. The processor keeps the log-probabilities, which are therefore those of the pass that sampled.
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
    CompileConfig,
    GenerationConfig,
    LogitsProcessor,
    LogitsProcessorList,
    PreTrainedModel,
    PreTrainedTokenizerBase,
    StoppingCriteriaList,
)

from raftdiff.config.schema import RunConfig
from raftdiff.config.sections import Dtype
from raftdiff.core.errors import ConfigError, DataError
from raftdiff.core.policy import Kwargs
from raftdiff.core.types import NON_FINITE_LOG_PROBS, Completion, NoiseLevel, Prompt, Sample, pad_rows
from raftdiff.pipelines.optimization import raise_recompile_limit
from raftdiff.pipelines.quantization import apply_autocast_to_4bit_layers
from raftdiff.pipelines.sampler import PipelineSampler
from raftdiff.runtime.memory import to_device
from raftdiff.runtime.precision import DTYPES, resolve_dtype
from raftdiff.runtime.sharding import is_sharded

from .encoder_decoder import EncoderDecoderInputs
from .model import LanguageModel, PromptEncoder, check_generates, check_weights_dtype, set_attention

logger = logging.getLogger(__name__)

CACHE_STEP = 128  # tokens; the size of the cache of compiled decoding is a multiple of it, as each shape is compiled


class LanguageSampler(PipelineSampler):
    """Generates texts with a causal language model or an encoder-decoder.

    Args:
        language_model: the model, on its device, and its tokenizer. A chat template of the tokenizer is applied.
        stop: a text ends before the first of these strings; its tokens are kept up to the end of that string.
        batch_size: texts generated at once.
        chat: whether to put prompts into the tokenizer's chat template, if it has one.
        compile: compile the sampling of tokens, if transformers can do so for this model.
        precision: the arithmetic of sampling.

    Raises:
        ConfigError: it is neither.
    """

    modality: Literal["text"] = "text"
    guidance_scale = 1.0
    batch_setting = "texts at once (sampling.batch_size)"
    memory_advice = "set model.dtype: bf16 or a smaller sampling.max_new_tokens"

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
    ):
        self.pipeline, self.tokenizer = language_model, language_model.tokenizer
        self.model = self.denoiser = language_model.transformer
        check_generates(self.model)
        self.temperature, self.top_p, self.max_new_tokens, self.stop = temperature, top_p, max_new_tokens, list(stop)
        self.batch_size, self._compile = batch_size, compile
        self.precision = DTYPES[precision]
        self.passes = 0
        self.prompt_tokens = PromptEncoder(self.tokenizer, self.model.config, max_new_tokens=max_new_tokens, chat=chat)
        self._ends = end_tokens(self.model, self.tokenizer)
        self._pad = pad_token(self.tokenizer, self._ends)
        self._encoder_decoder = (
            EncoderDecoderInputs(self.model, self._pad) if self.model.config.is_encoder_decoder else None
        )
        self.model.eval()

    @classmethod
    def from_config(
        cls,
        config: RunConfig,
        language_model: LanguageModel,
        *,
        device: torch.device | None = None,
        encodings: object = None,
        **others: object,
    ) -> Self:
        """Wrap a language model with the settings of a run. It computes where its weights are, whatever `device` is.
        Its prompts are not encoded ahead, so it needs no folder for `encodings`.

        Args:
            others: further arguments of the class.

        Raises:
            ConfigError: the model or the device does not have the attention kernels, or layers are offloaded.
        """
        if not isinstance(language_model, LanguageModel):
            raise ConfigError(f"{type(language_model).__name__} is no language model: set model.modality to image")
        sampling, model = config.sampling, config.model
        device = device or next(language_model.transformer.parameters()).device
        if model.attention != "sdpa":
            set_attention(language_model.transformer, model.attention)
        apply_autocast_to_4bit_layers(language_model.transformer)
        precision = resolve_dtype(config.training.precision, device)
        check_weights_dtype(language_model.transformer.dtype, DTYPES[precision], device)
        return cls(
            language_model,
            temperature=sampling.temperature,
            top_p=sampling.top_p,
            max_new_tokens=sampling.max_new_tokens,
            stop=sampling.stop,
            batch_size=sampling.batch_size,
            chat=model.chat_template,
            compile=model.compile,
            precision=precision,
            **others,
        )

    def check_prompts(self, prompts: Sequence[Prompt]) -> None:
        """Raise ConfigError for a prompt that leaves no room for its completion."""
        for prompt in prompts:
            self.prompt_tokens(prompt)

    def length(self, prompt: Prompt) -> int:
        return len(self.prompt_tokens(prompt))

    @cached_property
    def _compiles(self) -> bool:
        return self._compile and can_compile(self.model)

    def _sample_batch(
        self, prompts: Sequence[Prompt], seeds: Sequence[int], guidance_scale: float, noise_level: NoiseLevel | None
    ) -> list[Sample]:
        """Generate completions. Language models have neither guidance nor noise levels, so these are ignored."""
        with self._autocast():
            completions = self._complete(prompts, seeds)
        samples = [
            Sample(
                id=f"{prompt.id}-{seed:016x}",
                prompt=prompt,
                seed=seed,
                text=text,
                completion=completion,
                invalid_reason=_flaw(text, completion),
            )
            for prompt, seed, (text, completion) in zip(prompts, seeds, completions, strict=True)
        ]
        self._count(samples)
        return samples

    def _complete(self, prompts: Sequence[Prompt], seeds: Sequence[int]) -> list[tuple[str, Completion]]:
        count = len(seeds)
        if self._compiles:
            rows = filled_rows(count, self.batch_size)
            prompts, seeds = [prompts[row] for row in rows], [seeds[row] for row in rows]
        inputs, more, before = self._inputs(prompts)
        sampler = _TokenSampler(seeds, self.max_new_tokens, self.temperature, self.top_p, self.device)
        with self._settings(**more) as settings:
            output = self.model.generate(
                **inputs,
                generation_config=settings,
                logits_processor=LogitsProcessorList([sampler]),
                synced_gpus=is_sharded(self.model),  # then all processes generate until the last text has ended
                stopping_criteria=StoppingCriteriaList([partial(self._has_stopped, before)] if self.stop else []),
            )
        tokens_BT, log_prob_BT = output[:, before:].cpu(), torch.stack(sampler.log_probs, 1).cpu()
        return [self._cut(tokens_BT[i], log_prob_BT[i]) for i in range(count)]

    def _inputs(self, prompts: Sequence[Prompt]) -> tuple[Kwargs, Kwargs, int]:
        """The inputs of `generate`, its further settings, and the number of tokens that precede the completions."""
        if self._encoder_decoder is not None:
            start, tokens = self._encoder_decoder.start, [*map(self.prompt_tokens, prompts)]
            return self._encoder_decoder.inputs(tokens), {"decoder_start_token_id": start[0]}, len(start)
        ids, mask = self._left_padded(prompts)
        compiled = compiled_settings(ids.shape[1] + self.max_new_tokens) if self._compiles else {}
        cache = {} if compiled or is_sharded(self.model) else self._prompt_cache(ids, mask)
        return {"input_ids": ids, "attention_mask": mask, **cache}, compiled, ids.shape[1]

    def _prompt_cache(self, ids: torch.Tensor, mask: torch.Tensor) -> Kwargs:
        """The cache of all tokens of the prompts but the last, computed once for equal prompts. Empty if all differ."""
        different, row_B = torch.cat([ids, mask], 1).unique(dim=0, return_inverse=True)
        length = ids.shape[1]
        if len(different) == len(ids) or length == 1:
            return {}
        with self._settings(max_new_tokens=1, return_dict_in_generate=True) as settings:
            output = self.model.generate(
                input_ids=different[:, : length - 1],
                attention_mask=different[:, length : 2 * length - 1],
                generation_config=settings,
            )
        cache = output.get("cache")
        if cache is None:  # of a model without attention
            return {}
        cache.reorder_cache(row_B)
        return {"cache": cache}

    @contextmanager
    def _settings(self, **more: object) -> Iterator[GenerationConfig]:
        """The settings for `generate`. While open, the model has none of its own, which would be mixed into them."""
        own = {"max_new_tokens": self.max_new_tokens, "eos_token_id": self._ends or None, "pad_token_id": self._pad}
        settings = GenerationConfig(do_sample=False, **own | more)
        before, self.model.generation_config = self.model.generation_config, settings
        try:
            yield settings
        finally:
            self.model.generation_config = before

    def _cut(self, tokens_T: torch.Tensor, log_prob_T: torch.Tensor) -> tuple[str, Completion]:
        """Cut a row of the batch where its text ends: the batch continues until its last row has ended."""
        tokens = tokens_T.tolist()
        length = next((i + 1 for i, token in enumerate(tokens) if token in self._ends), len(tokens))
        finished = length < len(tokens) or tokens[-1] in self._ends
        text = self._decode(tokens[:length])
        found = [place for place in map(text.find, self.stop) if place >= 0]
        if found:
            finished, text = True, text[: min(found)]
            length = bisect_left(range(1, length), True, key=lambda n: self._stops(tokens[:n])) + 1
        return text, Completion(
            tokens_T=tokens_T[:length].clone(),
            log_prob_T=log_prob_T[:length].clone(),
            temperature=self.temperature,
            finished=finished,
        )

    def _decode(self, tokens: Sequence[int]) -> str:
        return self.tokenizer.decode(tokens, skip_special_tokens=True)

    def _has_stopped(self, prompt: int, ids: torch.Tensor, scores: torch.Tensor, **_: object) -> torch.Tensor:
        """Whether the last tokens of each row have a stop string. The answer for rows that have ended does not matter.

        Args:
            prompt: number of tokens before the completions.
        """
        # Each token of a stop string has at least one byte of it. Some tokenizers drop the space of the first token.
        last = 1 + max(len(stop.encode()) for stop in self.stop)
        return torch.tensor([self._stops(row) for row in ids[:, prompt:][:, -last:].tolist()], device=ids.device)

    def _stops(self, tokens: Sequence[int]) -> bool:
        text = self._decode(tokens)
        return any(stop in text for stop in self.stop)

    def _left_padded(self, prompts: Sequence[Prompt]) -> tuple[torch.Tensor, torch.Tensor]:
        """Token ids of the prompts and their mask, int64 [B, P], padded on the left."""
        reversed_rows = [torch.tensor(self.prompt_tokens(prompt)[::-1]) for prompt in prompts]
        ids, mask = (to_device(tensor.flip(1), self.device) for tensor in pad_rows(reversed_rows))
        return ids.masked_fill(~mask, self._pad), mask.long()

    def _count(self, samples: Sequence[Sample]) -> None:
        tokens = sum(
            len(self.prompt_tokens(sample.prompt)) + len(get_completion(sample).tokens_T) for sample in samples
        )
        self.passes += tokens * (3 if torch.is_grad_enabled() else 1)  # a backward pass costs about two forward

    def _autocast(self) -> AbstractContextManager[object]:
        if self.precision == torch.float32:
            return nullcontext()
        return torch.autocast(self.device.type, self.precision)


def get_completion(sample: Sample) -> Completion:
    """The completion of a sample, which a picture has not."""
    if sample.completion is None:
        raise DataError(f"sample {sample.id} has no tokens to train on")
    return sample.completion


def _flaw(text: str, completion: Completion) -> str | None:
    if not completion.log_prob_T.isfinite().all():
        return NON_FINITE_LOG_PROBS
    return None if text.strip() else "empty completion"


def end_tokens(model: PreTrainedModel, tokenizer: PreTrainedTokenizerBase) -> list[int]:
    """The tokens that end a text, the tokenizer's own first."""
    of_model = getattr(model.generation_config, "eos_token_id", None)
    several = of_model if isinstance(of_model, list) else [of_model]
    ends = [token for token in dict.fromkeys([tokenizer.eos_token_id, *several]) if token is not None]
    if not ends:
        logger.warning("the tokenizer has no end token: every text is as long as sampling.max_new_tokens")
    return ends


def pad_token(tokenizer: PreTrainedTokenizerBase, ends: Sequence[int]) -> int:
    """The token that fills short rows: the tokenizer's own, or else an end token."""
    if tokenizer.pad_token_id is not None:
        return tokenizer.pad_token_id
    logger.info("the tokenizer has no padding token: texts are padded with its end token, which a mask hides")
    return next(iter(ends), 0)


class _TokenSampler(LogitsProcessor):
    """Leaves each row only the token that is sampled for it, and keeps its log-probability."""

    def __init__(self, seeds: Sequence[int], steps: int, temperature: float, top_p: float, device: torch.device):
        # From CPU generators: the same seed is the same text on every device, but for the rounding of its arithmetic.
        rows = [torch.rand(steps, generator=torch.Generator().manual_seed(s), dtype=torch.float64) for s in seeds]
        self._uniform_BT = to_device(torch.stack(rows).to(_finest(device)), device)
        self._temperature, self._top_p = temperature, top_p
        self.log_probs: list[torch.Tensor] = []

    def __call__(self, input_ids: torch.Tensor, scores: torch.Tensor) -> torch.Tensor:
        log_prob_BV = (scores.float() / self._temperature).log_softmax(-1)
        token_B1 = sample_tokens(log_prob_BV, self._uniform_BT[:, len(self.log_probs)], self._top_p)[:, None]
        self.log_probs.append(log_prob_BV.gather(1, token_B1)[:, 0])
        return torch.full_like(scores, -torch.inf).scatter(1, token_B1, 0.0)


def sample_tokens(log_prob_BV: torch.Tensor, uniform_B: torch.Tensor, top_p: float) -> torch.Tensor:
    """The tokens, int64 [B], at which the cumulative distribution passes `uniform_B`, in [0, 1).

    With `top_p` below 1 the distribution is that of the fewest most likely tokens which together have that probability
    (nucleus sampling, arXiv 1904.09751).
    """
    prob_BV = log_prob_BV.exp().to(_finest(log_prob_BV.device))
    order_BV = None
    if top_p < 1:
        prob_BV, order_BV = prob_BV.sort(dim=-1, descending=True)
        prob_BV = prob_BV.where(prob_BV.cumsum(-1) - prob_BV < top_p, 0.0)
    cumulative_BV = prob_BV.cumsum_(-1)  # in place: on a CPU, new memory takes longer than the sum
    wanted_B1 = uniform_B.to(cumulative_BV)[:, None] * cumulative_BV[:, -1:]
    place_B1 = torch.searchsorted(cumulative_BV, wanted_B1, right=True).clamp(max=prob_BV.shape[-1] - 1)
    return (place_B1 if order_BV is None else order_BV.gather(1, place_B1))[:, 0]


def _finest(device: torch.device) -> torch.dtype:
    return torch.float32 if device.type == "mps" else torch.float64


def can_compile(model: PreTrainedModel) -> bool:
    """Whether transformers can compile the decoding of a model. Warns if it cannot."""
    if is_sharded(model):
        reason = "its weights are split over processes"
    elif model.config.is_encoder_decoder:
        reason = "it is for causal language models"
    elif not getattr(model, "_can_compile_fullgraph", False):
        reason = f"transformers does not support it for {type(model).__name__}"
    else:
        raise_recompile_limit()
        return True
    logger.warning("model.compile has no effect: %s", reason)
    return False


def compiled_settings(tokens: int) -> Kwargs:
    """Settings of `generate` for a cache of a fixed size, which holds at least so many tokens, and compiled steps."""
    compile_config = CompileConfig(dynamic=False)
    compile_config._compile_all_devices = True  # by default only GPUs
    return {
        "cache_implementation": "static",
        "max_cache_len": -(-tokens // CACHE_STEP) * CACHE_STEP,
        "compile_config": compile_config,
    }


def filled_rows(rows: int, batch_size: int) -> torch.Tensor:
    """The indices of a batch whose last row is repeated until the batch has one of a few sizes.

    >>> filled_rows(3, batch_size=18).tolist()
    [0, 1, 2, 2]
    """
    size = batch_size
    while size // 2 >= rows:
        size //= 2
    return torch.arange(size).clamp(max=rows - 1)
