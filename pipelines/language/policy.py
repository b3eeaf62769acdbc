"""Any causal language model or encoder-decoder of transformers as a policy, with no code per model family.

`LanguageSampler` generates the texts. Training runs prompts and completions through the model at once. Completions of
one prompt share a copy of it (see `packing`), and logits are computed of the completions alone.
"""

from __future__ import annotations

import hashlib
import inspect
import logging
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import replace
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Any, Self

import torch
from torch.nn.utils.rnn import pad_sequence
from transformers import PreTrainedModel
from transformers.modeling_layers import GradientCheckpointingLayer

from raftdiff.config.schema import RunConfig
from raftdiff.config.sections import AdapterConfig, DataConfig
from raftdiff.core.errors import ConfigError, DataError
from raftdiff.core.policy import Kwargs, Sampler, TextPolicy
from raftdiff.core.types import Completion, NoiseLevel, Prompt, Sample, TrainingNoise, pad_rows
from raftdiff.data.user_data import IndexFilter, load_texts
from raftdiff.functional.losses import kl_estimate
from raftdiff.pipelines.lora.lora import Lora, check_state
from raftdiff.pipelines.policy import PipelinePolicy
from raftdiff.runtime.memory import to_device
from raftdiff.runtime.sharding import is_sharded

from .log_prob import token_log_prob
from .model import LanguageModel, check_trainable, enable_gradient_checkpointing, load_language_model
from .packing import PackingLimits, get_packing_limits, pack
from .sampler import LanguageSampler, get_completion

if TYPE_CHECKING:
    from raftdiff.core.algorithm import Algorithm

logger = logging.getLogger(__name__)

ATTENTION = [
    *("q_proj", "k_proj", "v_proj", "o_proj", "out_proj", "qkv_proj"),
    *("in_proj", "x_proj"),  # of Mamba's mixers
    *("c_attn", "attn.c_proj", "query_key_value", "attention.dense", "self_attention.dense", "Wqkv"),
    *("q", "k", "v", "o"),  # of T5
]
LARGE_LOGIT = 32  # logits of some tens are common, and their rounding grows with them
SENTENCE = "The library will open again on Thursday, after a long summer in which nobody came to read."
VALUE = "value_head."  # before the names of its weights in the state

Temperatures = Callable[[Sequence[Sample]], torch.Tensor]


class LanguagePolicy(LanguageSampler, TextPolicy, PipelinePolicy):
    """A language model being aligned.

    Args:
        language_model: the model, on its device, and its tokenizer. A chat template of the tokenizer is applied.
        adapter: the LoRA to train.
        gradient_checkpointing: recompute activations in the backward pass.
        value_head: whether to add a value head, for algorithms that need `log_prob_and_value`.
        sampling: the settings of `LanguageSampler`, such as `max_new_tokens`.

    Raises:
        ConfigError: the model or a setting does not fit.
    """

    def __init__(
        self,
        language_model: LanguageModel,
        adapter: AdapterConfig | None = None,
        *,
        gradient_checkpointing: bool = False,
        value_head: bool = False,
        **sampling: Any,
    ):
        super().__init__(language_model, **sampling)
        adapter = adapter or AdapterConfig()
        check_trainable(self.model, adapter)
        self.model.requires_grad_(False)
        self._takes = inspect.signature(self.model.forward).parameters.keys()
        if gradient_checkpointing:
            enable_gradient_checkpointing(self.model)
        task = "CAUSAL_LM" if self._encoder_decoder is None else "SEQ_2_SEQ_LM"
        self.adapter = Lora(language_model, "transformer", adapter, attention=ATTENTION, task_type=task)
        self._value_head = _value_head(self.model) if value_head else None
        self._refers = False
        self.cache_reference(())
        self._checkpointed = [
            module
            for module in self.model.modules()
            if gradient_checkpointing and isinstance(module, GradientCheckpointingLayer)
        ]

    sampler, load = LanguageSampler, staticmethod(load_language_model)
    shares_prompts = True

    @classmethod
    def from_config(cls, config: RunConfig, language_model: LanguageModel, **options: Any) -> Self:
        """Wrap a language model with the settings of a run, see `LanguageSampler.from_config`."""
        checkpointing = config.model.gradient_checkpointing
        return super().from_config(
            config, language_model, adapter=config.adapter, gradient_checkpointing=checkpointing, **options
        )

    # -- sampling -------------------------------------------------------------------------------------------------

    def sampling(self, precision: torch.dtype | None) -> AbstractContextManager[None]:
        # In fp32, a folded LoRA moves log-probabilities less than `log_prob_rounding`. But a value head comes with
        # passes of the base model, whose weights a folded LoRA changes.
        folds = precision == self.model.dtype == torch.float32 and self._value_head is None
        return super().sampling(None if folds else precision)

    def _sample_batch(
        self, prompts: Sequence[Prompt], seeds: Sequence[int], guidance_scale: float, noise_level: NoiseLevel | None
    ) -> list[Sample]:
        self._set_training()
        samples = super()._sample_batch(prompts, seeds, guidance_scale, noise_level)
        return samples if self._value_head is None else self._with_values(samples)

    def _with_values(self, samples: Sequence[Sample]) -> list[Sample]:
        """Add the value head's estimates and the base model's log-probabilities to the completions, each [T]."""
        value_BT = self.log_prob_and_value(samples)[1].cpu()
        with self.reference():
            reference_BT = self.log_prob(samples, [None] * len(samples)).cpu()
        completed = []
        for sample, value_T, log_prob_T in zip(samples, value_BT, reference_BT, strict=True):
            completion = get_completion(sample)
            own = slice(len(completion.tokens_T))
            completion = replace(completion, value_T=value_T[own].clone(), reference_log_prob_T=log_prob_T[own].clone())
            completed.append(replace(sample, completion=completion))
        return completed

    # -- training -------------------------------------------------------------------------------------------------

    def draw_noise(self, samples: Sequence[Sample], generator: torch.Generator) -> TrainingNoise:
        """Draw nothing: the likelihood of a text has no randomness."""
        rows = len(samples)
        return TrainingNoise(
            eps=torch.zeros(rows, 0), quantile_B=torch.zeros(rows), dropped_B=torch.zeros(rows, dtype=torch.bool)
        )

    def per_sample_loss(self, samples: Sequence[Sample], noise: TrainingNoise) -> torch.Tensor:
        """Negative log-likelihood of each completion at temperature 1, summed over its tokens, float32 [B]."""
        return -self.token_log_prob(samples).sum(1)

    def token_log_prob(self, samples: Sequence[Sample]) -> torch.Tensor:
        """Log-probabilities of the tokens at temperature 1, float32 [B, T], 0 beyond the end of a completion.

        They are over the whole vocabulary, whatever `top_p` was in sampling.
        """
        return self._log_prob(samples, _untempered)

    def log_prob(self, samples: Sequence[Sample], steps: Sequence[int | None]) -> torch.Tensor:
        """As `token_log_prob`, at the temperature that each sample was drawn at."""
        return self._log_prob(samples, _temperatures)

    def log_prob_and_kl(
        self, samples: Sequence[Sample], steps: Sequence[int | None]
    ) -> tuple[torch.Tensor, torch.Tensor]:
        """`log_prob` and an estimate of each token's KL divergence from the base model, both float32 [B, T]."""
        with torch.no_grad(), self.reference():
            reference_BT = self.log_prob(samples, steps)
        log_prob_BT = self.log_prob(samples, steps)
        return log_prob_BT, kl_estimate(log_prob_BT, reference_BT)

    @property
    def log_prob_rounding(self) -> float:
        # Sampling computes token by token, and training all tokens at once.
        return max(1e-4, LARGE_LOGIT * self._rounding())

    def log_prob_and_value(self, samples: Sequence[Sample]) -> tuple[torch.Tensor, torch.Tensor]:
        """`log_prob` and the value head's estimate before each token, both float32 [B, T], from one forward pass."""
        assert self._value_head is not None
        logits_NV, states_ND = self._forward(samples)
        value_N = self._value_head(states_ND.float())[:, 0]
        return self._log_prob_from(logits_NV, samples, _temperatures(samples)), self._padded(value_N, samples)

    def cache_reference(self, batches: Iterable[Sequence[Sample]]) -> None:
        # With split weights, all processes compute each pass together, whatever they know.
        self._batch_of = {} if is_sharded(self.model) else {sample.id: batch for batch in batches for sample in batch}
        self._kept: dict[tuple[str, Temperatures], torch.Tensor] = {}

    @contextmanager
    def reference(self) -> Iterator[None]:
        before, self._refers = self._refers, True
        try:
            with super().reference():
                yield
        finally:
            self._refers = before

    def _log_prob(self, samples: Sequence[Sample], temperatures: Temperatures) -> torch.Tensor:
        def compute(some: Sequence[Sample]) -> torch.Tensor:
            return self._log_prob_from(self._forward(some)[0], some, temperatures(some))

        if not self._refers or any(sample.id not in self._batch_of for sample in samples):
            return compute(samples)
        for sample in samples:
            if (sample.id, temperatures) not in self._kept:
                batch = self._batch_of[sample.id]
                for one, row_T in zip(batch, compute(batch).detach(), strict=True):
                    self._kept[one.id, temperatures] = row_T[: len(get_completion(one).tokens_T)]
        return pad_sequence([self._kept[sample.id, temperatures] for sample in samples], batch_first=True)

    def _log_prob_from(
        self, logits_NV: torch.Tensor, samples: Sequence[Sample], temperature_B: torch.Tensor
    ) -> torch.Tensor:
        """Log-probabilities of completion tokens, float32 [B, T], 0 beyond the end of a completion."""
        completions = _completions(samples)
        temperature_N = temperature_B.repeat_interleave(torch.tensor([*map(len, completions)]))
        tokens_N, temperature_N = (to_device(t, self.device) for t in (torch.cat(completions), temperature_N))
        return self._padded(token_log_prob(logits_NV, tokens_N, temperature_N), samples)

    def _padded(self, value_N: torch.Tensor, samples: Sequence[Sample]) -> torch.Tensor:
        """The values of all tokens as rows, one for each completion, float32 [B, T], 0 beyond the end."""
        mask_BT = to_device(pad_rows(_completions(samples))[1], self.device)
        return value_N.new_zeros(mask_BT.shape).masked_scatter(mask_BT, value_N)

    def _forward(self, samples: Sequence[Sample]) -> tuple[torch.Tensor, torch.Tensor]:
        """Run the model on prompts and completions.

        Returns:
            The logits for the tokens of all completions, [N, V], and the hidden states that they are made of, [N, D].
        """
        prompts = [self.prompt_tokens(sample.prompt) for sample in samples]
        # With split weights, all processes try out the model together, whatever their samples are.
        shared = is_sharded(self.model) or len({sample.prompt.id for sample in samples}) < len(samples)
        output = self._run(prompts, _completions(samples), self._limits if shared else PackingLimits())
        self._count(samples)
        return output

    def _run(
        self, prompts: Sequence[Sequence[int]], completions: Sequence[torch.Tensor], limits: PackingLimits
    ) -> tuple[torch.Tensor, torch.Tensor]:
        self._set_training()
        with self._autocast():
            inputs, before_N = self._training_inputs(prompts, completions, limits)
        states: list[torch.Tensor] = []

        def choose(_: torch.nn.Module, inputs: tuple[torch.Tensor, ...]) -> tuple[torch.Tensor, ...]:
            """Give the output layer the states that it needs, which lie together: of a view, matrix products on CPUs
            copy the layer's weights for each row."""
            states.append(inputs[0].flatten(0, 1)[before_N])
            return states[0][None], *inputs[1:]

        with self._autocast(), self.model.get_output_embeddings().register_forward_pre_hook(choose):
            output = self.model(**inputs, **{"use_cache": False} if "use_cache" in self._takes else {})
        return output.logits[0], states[0]

    def _training_inputs(
        self, prompts: Sequence[Sequence[int]], completions: Sequence[torch.Tensor], limits: PackingLimits
    ) -> tuple[Kwargs, torch.Tensor]:
        """The model's inputs, and where the token before each token of the completions is in their flattened rows."""
        if (model := self._encoder_decoder) is not None:
            return model.inputs(prompts, completions), to_device(model.places(completions), self.device)
        packed = pack(prompts, completions, limits, padding=self._pad, device=self.device)
        inputs = {"input_ids": packed.ids, "attention_mask": packed.attention_mask(self.model.dtype)}
        return inputs | ({"position_ids": packed.positions} if "position_ids" in self._takes else {}), packed.before_N

    @cached_property
    def _limits(self) -> PackingLimits:
        """How many completions share a copy of their prompt: none if the model would mix them up."""
        if self._encoder_decoder is not None:  # which shares the encoder's pass instead
            return PackingLimits()
        limits = get_packing_limits(self.model) if "position_ids" in self._takes else PackingLimits()
        if limits.tokens and self._mixes_up():
            limits = PackingLimits()
        if not limits.tokens:
            logger.info("%s computes a prompt again for each of its completions", type(self.model).__name__)
        return limits

    @torch.no_grad()
    def _mixes_up(self) -> bool:
        """Whether a completion has other logits behind another one than alone."""
        ids = self._sentence() * 16
        prompts, completions = [ids[:4]] * 2, [torch.tensor(ids[4:12]), torch.tensor(ids[12:16])]
        try:
            alone, together = (
                self._run(prompts, completions, limits)[0][8:].float()
                for limits in (PackingLimits(), PackingLimits(tokens=16, token_cost=16))
            )
        except Exception:  # each model that takes no such mask refuses it in its own way
            return True
        return not (together - alone).norm() <= self._rounding() ** 0.5 * (alone - alone.mean()).norm()

    def _set_training(self) -> None:
        """Switch the checkpointed layers to training mode if there are gradients: transformers checkpoints no others.
        The model itself stays in evaluation mode."""
        for module in self._checkpointed:
            module.training = torch.is_grad_enabled()

    # -- prompts and texts ----------------------------------------------------------------------------------------

    def check_run(self, algorithm: Algorithm, teacher: Sampler | None = None) -> None:
        """Raise ConfigError for a teacher of other tokens."""
        if isinstance(teacher, LanguageSampler) and teacher.tokenizer.get_vocab() != self.tokenizer.get_vocab():
            raise ConfigError("algorithm.teacher: its tokens are not those of model.path; give one of the same family")

    def read_user_data(
        self, data: DataConfig, *, pairs: bool, wanted: IndexFilter, pictures: Path
    ) -> Iterator[tuple[Any, ...]]:
        """Read rows as `load_texts` does."""
        return load_texts(data, pairs=pairs, wanted=wanted)

    def output_encoder_hash(self) -> str:
        tokenizer = self.tokenizer
        key = f"{sorted(tokenizer.get_vocab().items())} {tokenizer.special_tokens_map} {tokenizer.chat_template}"
        return hashlib.sha256(key.encode(errors="surrogatepass")).hexdigest()

    def encode_outputs(self, prompts: Sequence[Prompt], texts: Sequence[str]) -> list[Sample]:
        """Encode the user's own completions as training samples, each followed by the end token.

        Raises:
            ConfigError: a completion with its prompt is longer than the model's context.
            DataError: a completion has no tokens.
        """
        return [self._encode_output(prompt, text) for prompt, text in zip(prompts, texts, strict=True)]

    def _encode_output(self, prompt: Prompt, text: str) -> Sample:
        digest = hashlib.sha256(f"{prompt.text}\0{text}".encode()).hexdigest()[:16]
        completion = self.encode_completion(prompt, text)
        return Sample(id=f"data-{digest}", prompt=prompt, seed=0, text=text, completion=completion)

    def encode_completion(self, prompt: Prompt, text: str, *, finished: bool = True) -> Completion:
        """Encode a text that this model has not sampled. Its log-probabilities are NaN.

        Args:
            finished: whether the text ended by itself; then the end token follows it.

        Raises:
            ConfigError: the text with its prompt is longer than the model's context.
            DataError: the text has no tokens.
        """
        tokens = self.tokenizer(text_target=text, add_special_tokens=False).input_ids
        if not tokens:
            raise DataError(f"the completion {text!r} of the prompt {prompt.text!r} has no tokens; leave it out")
        tokens = [*tokens, *(self._ends[:1] if finished else [])]
        length = len(self.prompt_tokens(prompt))
        self.prompt_tokens.check_length(prompt.text, length, len(tokens), "shorten the completion")
        unsampled_T = torch.full((len(tokens),), torch.nan)
        return Completion(tokens_T=torch.tensor(tokens), log_prob_T=unsampled_T, finished=finished)

    # -- the model and its adapter --------------------------------------------------------------------------------

    def parameters(self) -> list[torch.nn.Parameter]:
        head = [] if self._value_head is None else [*self._value_head.parameters()]
        return super().parameters() + head

    def adapter_tensors(self) -> dict[str, torch.Tensor]:
        return super().adapter_tensors() | self._head_state()

    def _head_state(self) -> dict[str, torch.Tensor]:
        return {} if self._value_head is None else self._value_head.state_dict(prefix=VALUE)

    def load_adapter(self, state: Mapping[str, torch.Tensor]) -> None:
        check_state(self.adapter.state() | self._head_state(), state)
        self.adapter.load_state({name: tensor for name, tensor in state.items() if not name.startswith(VALUE)})
        if self._value_head is not None:
            head = {name.removeprefix(VALUE): tensor for name, tensor in state.items() if name.startswith(VALUE)}
            self._value_head.load_state_dict(head)

    def load_snippet(self, path: str) -> str:
        return f"import peft; model = peft.PeftModel.from_pretrained(model, {path!r})"

    def _sentence(self) -> list[int]:
        """The tokens of an ordinary sentence, at most 16."""
        return self.tokenizer(SENTENCE).input_ids[:16] or [0]

    def _probe(self) -> torch.Tensor:
        """The logits of each token of an ordinary sentence that answers itself."""
        ids = self._sentence()
        return self._run([ids], [torch.tensor(ids)], PackingLimits())[0].float()


def _completions(samples: Sequence[Sample]) -> list[torch.Tensor]:
    """The tokens of each completion, int64 [T]."""
    return [get_completion(sample).tokens_T for sample in samples]


def _temperatures(samples: Sequence[Sample]) -> torch.Tensor:
    return torch.tensor([get_completion(sample).temperature for sample in samples])


def _untempered(samples: Sequence[Sample]) -> torch.Tensor:
    return torch.ones(len(samples))


def _value_head(model: PreTrainedModel) -> torch.nn.Linear:
    """A zero-initialized value head. Draws no random numbers."""
    width, device = model.config.get_text_config().hidden_size, next(model.parameters()).device
    head = torch.nn.utils.skip_init(torch.nn.Linear, width, 1, device=device)
    for parameter in head.parameters():
        torch.nn.init.zeros_(parameter)
    return head
