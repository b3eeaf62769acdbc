"""A policy for any causal or encoder-decoder language model of transformers, without code for single model families.

`LanguageSampler` generates the completions. Training runs each prompt with its completion in one forward pass.
Completions of the same prompt share one copy of it (see `packing`), and logits are computed only for completion tokens.
"""

from __future__ import annotations

import inspect
import logging
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import replace
from functools import cached_property, partial
from typing import TYPE_CHECKING, Any, Self

import torch
from torch.nn.utils.rnn import pad_sequence
from transformers import PreTrainedModel
from transformers.modeling_layers import GradientCheckpointingLayer

from raftdiff.config.schema import AdapterConfig, RunConfig
from raftdiff.core.errors import ConfigError
from raftdiff.core.policy import Kwargs, Sampler, TextPolicy
from raftdiff.core.types import Prompt, Sample, TrainingNoise, pad_rows
from raftdiff.functional.losses import kl_estimate
from raftdiff.pipelines.lora.companions import use_chat_template
from raftdiff.pipelines.lora.files import find_lora_file
from raftdiff.pipelines.lora.lora import Lora, check_state
from raftdiff.pipelines.policy import PipelinePolicy
from raftdiff.runtime.devices.batches import is_out_of_memory
from raftdiff.runtime.devices.memory import to_device
from raftdiff.runtime.patching import patch_attribute
from raftdiff.runtime.processes.sharding import gather_to_cpu, is_sharded

from .log_prob import token_log_prob
from .model import LanguageModel, check_trainable, enable_gradient_checkpointing, load_language_model
from .packing import PackingLimits, get_packing_limits, pack
from .sampler import LanguageSampler, get_completion, prepare_model
from .user_texts import PROBE_TEXT, UserTextEncoder

if TYPE_CHECKING:
    from raftdiff.core.algorithm import Algorithm

logger = logging.getLogger(__name__)

LM_ATTENTION_MODULES = [
    "q_proj",
    "k_proj",
    "v_proj",
    "o_proj",
    "out_proj",
    "qkv_proj",
    "in_proj",  # Mamba
    "x_proj",  # Mamba
    "c_attn",
    "attn.c_proj",
    "query_key_value",
    "attention.dense",
    "self_attention.dense",
    "Wqkv",
    "q",  # T5
    "k",  # T5
    "v",  # T5
    "o",  # T5
]
LARGE_LOGIT = 32  # logits of this magnitude are common, and rounding errors grow with the magnitude
VALUE_HEAD_PREFIX = "value_head."  # of its keys in the adapter state


class LanguagePolicy(PipelinePolicy, TextPolicy):
    """A language model with a trainable LoRA.

    Args:
        language_model: the model, on its device, and its tokenizer. The tokenizer's chat template is applied.
        adapter: the settings of the LoRA to train.
        gradient_checkpointing: whether to recompute activations in the backward pass.
        value_head: whether to add a value head, for algorithms that need `log_prob_and_value`.
        check_base: whether to measure that adding the LoRA leaves the model as it was, which takes two passes.
        **sampling: the arguments of `LanguageSampler`, such as `max_new_tokens`.

    Raises:
        ConfigError: the model cannot be trained, or does not support a setting.
    """

    modality = "text"
    sampler: LanguageSampler
    sampler_class = LanguageSampler
    output_encoder: UserTextEncoder
    load = staticmethod(load_language_model)
    shares_prompts = True

    def __init__(
        self,
        language_model: LanguageModel,
        adapter: AdapterConfig | None = None,
        *,
        gradient_checkpointing: bool = False,
        value_head: bool = False,
        check_base: bool = False,
        **sampling: Any,
    ):
        adapter = adapter or AdapterConfig()
        if adapter.init_from:
            use_chat_template(language_model.tokenizer, find_lora_file(adapter.init_from))
        super().__init__(LanguageSampler(language_model, sampling_context=self._speed_up_sampling, **sampling))
        self.model = language_model.transformer
        self.tokenizer = language_model.tokenizer
        self.output_encoder = UserTextEncoder(self.sampler)
        check_trainable(self.model, adapter)
        self.model.requires_grad_(False)
        self._forward_args = inspect.signature(self.model.forward).parameters.keys()
        if gradient_checkpointing:
            enable_gradient_checkpointing(self.model)
        task = "CAUSAL_LM" if self.sampler.encoder_decoder is None else "SEQ_2_SEQ_LM"
        self._in_reference = False
        self.cache_reference(())
        self._checkpointed_layers = [
            module
            for module in self.model.modules()
            if gradient_checkpointing and isinstance(module, GradientCheckpointingLayer)
        ]
        make_lora = partial(
            Lora, language_model, "transformer", adapter, attention=LM_ATTENTION_MODULES, task_type=task
        )
        self._attach_lora(make_lora, check_base=check_base)
        self._value_head = _build_value_head(self.model) if value_head else None

    @classmethod
    def from_config(
        cls, config: RunConfig, language_model: LanguageModel, *, device: torch.device | None = None, **options: Any
    ) -> Self:
        """Wrap a language model with the settings of a run. See `LanguageSampler.from_config`."""
        sampling = prepare_model(config, language_model, device)
        checkpointing = bool(config.model.gradient_checkpointing)
        return cls(language_model, config.adapter, gradient_checkpointing=checkpointing, **sampling, **options)

    # -- sampling -------------------------------------------------------------------------------------------------

    def _speed_up_sampling(self, *, records_log_probs: bool) -> AbstractContextManager[None]:
        """Speed up sampling, in fp32 by merging the LoRA. See `SamplingContext`."""
        # In fp32, merging changes log-probabilities by less than `log_prob_rounding`. But with a value head, sampling
        # also runs the base model, which needs the unmerged weights.
        is_fp32 = self.sampler.precision == torch.float32 and self.model.dtype == torch.float32
        can_merge = is_fp32 and self._value_head is None
        if records_log_probs and not can_merge:
            return self.adapter.cast_for_sampling(self.sampler.precision)
        return self.adapter.merge_for_sampling()

    @torch.no_grad()
    def sample(self, prompts: Sequence[Prompt], seeds: Sequence[int], **options: Any) -> list[Sample]:
        """Generate completions, with their values if there is a value head. See `Sampler.sample`."""
        self._update_training_mode()
        samples = super().sample(prompts, seeds, **options)
        if self._value_head is None:
            return samples
        with self._speed_up_sampling(records_log_probs=True):
            return self.sampler.run_batched(len(samples), lambda rows: self._add_values(samples[rows]))

    def _add_values(self, samples: Sequence[Sample]) -> list[Sample]:
        """Return the samples with value estimates and reference log-probabilities, each [T], in their completions."""
        value_BT = self.log_prob_and_value(samples)[1].cpu()
        with self.reference():
            reference_BT = self.log_prob(samples, [None] * len(samples)).cpu()
        return update_completions(samples, value_T=value_BT, reference_log_prob_T=reference_BT)

    # -- training -------------------------------------------------------------------------------------------------

    def draw_noise(self, samples: Sequence[Sample], generator: torch.Generator) -> TrainingNoise:
        """Return empty noise, because the likelihood of a text is deterministic. See `Policy.draw_noise`."""
        batch_size = len(samples)
        return TrainingNoise(
            eps=torch.zeros(batch_size, 0),
            quantile_B=torch.zeros(batch_size),
            dropped_B=torch.zeros(batch_size, dtype=torch.bool),
        )

    def per_sample_loss(self, samples: Sequence[Sample], noise: TrainingNoise) -> torch.Tensor:
        """Compute each completion's NLL at temperature 1, summed over its tokens. See `Policy.per_sample_loss`."""
        return -self.token_log_prob(samples).sum(1)

    def token_log_prob(self, samples: Sequence[Sample]) -> torch.Tensor:
        """Compute the log-probabilities of the completion tokens at temperature 1.

        They are normalized over the whole vocabulary, regardless of the `top_p` used for sampling.

        Returns:
            The log-probabilities, float32 [B, T], 0 beyond the end of a completion.
        """
        return self._log_prob(samples, tempered=False)

    def log_prob(self, samples: Sequence[Sample], steps: Sequence[int | None]) -> torch.Tensor:
        """Compute `token_log_prob` at each sample's sampling temperature. See `TextPolicy.log_prob`."""
        return self._log_prob(samples, tempered=True)

    def next_token_log_prob(self, sample: Sample, *, jitter: float = 0.0) -> torch.Tensor:
        """Compute the distribution of each token, [T, V]. See `TextPolicy.next_token_log_prob`."""
        generator = torch.Generator().manual_seed(0)

        def add_noise(module: torch.nn.Module, args: object, embeddings: torch.Tensor) -> torch.Tensor:
            factor = 1 + jitter * torch.randn(embeddings.shape, generator=generator)
            return embeddings * factor.to(embeddings)

        with ExitStack() as hooks:
            for module in self.model.modules():
                if jitter and isinstance(module, torch.nn.Embedding):
                    hooks.enter_context(module.register_forward_hook(add_noise))
            logits_TV, _ = self._forward([sample])
        return logits_TV.float().log_softmax(-1)

    def log_prob_and_kl(
        self, samples: Sequence[Sample], steps: Sequence[int | None]
    ) -> tuple[torch.Tensor, torch.Tensor]:
        """Compute `log_prob` and a per-token KL estimate against the reference. See `TextPolicy.log_prob_and_kl`."""
        with torch.no_grad(), self.reference():
            reference_BT = self.log_prob(samples, steps)
        log_prob_BT = self.log_prob(samples, steps)
        return log_prob_BT, kl_estimate(log_prob_BT, reference_BT)

    @property
    def log_prob_rounding(self) -> float:
        """The rounding error between sampling and training. See `TextPolicy.log_prob_rounding`."""
        # Sampling computes token by token, and training all tokens at once.
        return max(1e-4, LARGE_LOGIT * self.machine_epsilon)

    def log_prob_and_value(self, samples: Sequence[Sample]) -> tuple[torch.Tensor, torch.Tensor]:
        """Compute `log_prob` and the value before each token in one pass. See `TextPolicy.log_prob_and_value`."""
        assert self._value_head is not None
        logits_NV, hidden_ND = self._forward(samples)
        value_N = self._value_head(hidden_ND.float())[:, 0]
        log_prob_BT = self._log_prob_from_logits(logits_NV, samples, tempered=True)
        return log_prob_BT, self._unflatten(value_N, samples)

    def cache_reference(self, batches: Iterable[Sequence[Sample]]) -> None:
        """Reset the cache of reference log-probabilities to these batches. See `Policy.cache_reference`."""
        self._reference_batches: dict[str, Sequence[Sample]] = {}  # by sample id
        self._reference_cache: dict[tuple[str, bool], torch.Tensor] = {}  # by sample id and `tempered`
        if is_sharded(self.model):  # under FSDP all ranks must run every forward pass, so none may skip one
            return
        for batch in batches:
            for sample in batch:
                self._reference_batches[sample.id] = batch

    @contextmanager
    def reference(self) -> Iterator[None]:
        """Switch to the reference model and its cached log-probabilities. See `Policy.reference`."""
        with patch_attribute(self, "_in_reference", True), super().reference():
            yield

    def _log_prob(self, samples: Sequence[Sample], *, tempered: bool) -> torch.Tensor:
        """Return token log-probabilities, float32 [B, T]. Those of the reference come from its cache if possible."""
        use_cache = self._in_reference and all(sample.id in self._reference_batches for sample in samples)
        if not use_cache:
            return self._log_prob_from_logits(self._forward(samples)[0], samples, tempered=tempered)
        for sample in samples:
            if (sample.id, tempered) not in self._reference_cache:
                self._fill_reference_cache(self._reference_batches[sample.id], tempered=tempered)
        return pad_sequence([self._reference_cache[sample.id, tempered] for sample in samples], batch_first=True)

    def _fill_reference_cache(self, batch: Sequence[Sample], *, tempered: bool) -> None:
        log_prob_BT = self._log_prob_from_logits(self._forward(batch)[0], batch, tempered=tempered).detach()
        for sample, log_prob_T in zip(batch, log_prob_BT, strict=True):
            length = len(get_completion(sample).tokens_T)
            self._reference_cache[sample.id, tempered] = log_prob_T[:length]

    def _log_prob_from_logits(
        self, logits_NV: torch.Tensor, samples: Sequence[Sample], *, tempered: bool
    ) -> torch.Tensor:
        """Return the tokens' log-probabilities, float32 [B, T], at the temperature of sampling if `tempered`, or 1."""
        temperature_B = torch.tensor([get_completion(sample).temperature if tempered else 1.0 for sample in samples])
        completions = _get_completion_tokens(samples)
        length_B = torch.tensor([len(tokens_T) for tokens_T in completions])
        tokens_N = to_device(torch.cat(completions), self.device)
        temperature_N = to_device(temperature_B.repeat_interleave(length_B), self.device)
        return self._unflatten(token_log_prob(logits_NV, tokens_N, temperature_N), samples)

    def _unflatten(self, value_N: torch.Tensor, samples: Sequence[Sample]) -> torch.Tensor:
        """Scatter per-token values into one row for each completion, float32 [B, T], padded with 0."""
        _, mask_BT = pad_rows(_get_completion_tokens(samples))
        mask_BT = to_device(mask_BT, self.device)
        return value_N.new_zeros(mask_BT.shape).masked_scatter(mask_BT, value_N)

    def _forward(self, samples: Sequence[Sample]) -> tuple[torch.Tensor, torch.Tensor]:
        """Run the model on the samples' prompts and completions.

        Returns:
            The logits that predict the N completion tokens, [N, V], and the hidden states before the LM head, [N, D].
        """
        prompts = [self.sampler.prompt_tokens(sample.prompt) for sample in samples]
        has_repeated_prompts = len({sample.prompt.id for sample in samples}) < len(samples)
        # The first use of `_packing_limits` runs the model. Under FSDP all ranks must do so, whatever their samples.
        use_packing = is_sharded(self.model) or has_repeated_prompts
        completions = _get_completion_tokens(samples)
        limits = self._packing_limits if use_packing else PackingLimits()
        output = self._forward_tokens(prompts, completions, limits)
        self.sampler.count_tokens(samples)
        return output

    def _forward_tokens(
        self, prompts: Sequence[Sequence[int]], completions: Sequence[torch.Tensor], limits: PackingLimits
    ) -> tuple[torch.Tensor, torch.Tensor]:
        """Run the model on token ids, with the same result as `_forward`."""
        self._update_training_mode()
        with self.sampler.autocast():
            inputs, logit_indices_N = self._prepare_training_inputs(prompts, completions, limits)
        if "use_cache" in self._forward_args:
            inputs["use_cache"] = False
        hidden_states: list[torch.Tensor] = []

        def select_hidden_states(_: torch.nn.Module, args: tuple[torch.Tensor, ...]) -> tuple[torch.Tensor, ...]:
            # The LM head gets only the positions that predict completion tokens, as a contiguous copy. With a view,
            # matmul on the CPU would copy the head's weights for each row.
            hidden_states.append(args[0].flatten(0, 1)[logit_indices_N])
            return hidden_states[0][None], *args[1:]

        lm_head = self.model.get_output_embeddings()
        with self.sampler.autocast(), lm_head.register_forward_pre_hook(select_hidden_states):
            output = self.model(**inputs)
        return output.logits[0], hidden_states[0]

    def _prepare_training_inputs(
        self, prompts: Sequence[Sequence[int]], completions: Sequence[torch.Tensor], limits: PackingLimits
    ) -> tuple[Kwargs, torch.Tensor]:
        """Return the model's inputs, and the indices in their flattened rows that predict the completion tokens."""
        if self.sampler.encoder_decoder is not None:
            inputs = self.sampler.encoder_decoder.prepare(prompts, completions)
            logit_indices_N = self.sampler.encoder_decoder.get_logit_indices(completions)
            return inputs, to_device(logit_indices_N, self.device)
        packed = pack(prompts, completions, limits, pad_token_id=self.sampler.pad_token_id, device=self.device)
        inputs = {"input_ids": packed.input_ids, "attention_mask": packed.attention_mask(self.model.dtype)}
        if "position_ids" in self._forward_args:
            inputs["position_ids"] = packed.position_ids
        return inputs, packed.logit_indices_N

    @cached_property
    def _packing_limits(self) -> PackingLimits:
        """The model's packing limits. They disable packing if the model does not support it."""
        if self.sampler.encoder_decoder is not None:  # its completions share the encoder's output instead
            return PackingLimits()
        if "position_ids" in self._forward_args:
            limits = get_packing_limits(self.model)
            if limits.max_length and not self._packing_changes_logits():
                return limits
        logger.info(
            "%s computes a prompt again for each of its completions: it does not support sequence packing",
            type(self.model).__name__,
        )
        return PackingLimits()

    @torch.no_grad()
    def _packing_changes_logits(self) -> bool:
        """Return True if sequence packing changes the logits or fails (the model ignores or rejects the 4D mask)."""
        ids = self._encode_probe_text() * 16  # at least 16 tokens
        prompts = [ids[:4]] * 2
        completions = [torch.tensor(ids[4:12]), torch.tensor(ids[12:16])]

        def compute_second_logits(limits: PackingLimits) -> torch.Tensor:
            logits_NV, _ = self._forward_tokens(prompts, completions, limits)
            return logits_NV[len(completions[0]) :].float()

        try:
            unpacked = compute_second_logits(PackingLimits())
            packed = compute_second_logits(PackingLimits(max_length=16, token_cost=16))
        except Exception as error:  # models that reject the mask raise different types
            if is_out_of_memory(error):  # which says nothing about the model; the caller halves its batch
                raise
            return True
        tolerance = self.machine_epsilon**0.5 * (unpacked - unpacked.mean()).norm()
        return not (packed - unpacked).norm() <= tolerance  # True for NaN

    def _update_training_mode(self) -> None:
        """Put the checkpointed layers in training mode exactly when gradients are enabled."""
        # transformers checkpoints only layers in training mode. The rest of the model stays in eval mode.
        for module in self._checkpointed_layers:
            module.training = torch.is_grad_enabled()

    def check_run(self, algorithm: Algorithm, teacher: Sampler | None = None) -> None:
        """Raise ConfigError if the teacher has a different vocabulary. See `PipelinePolicy.check_run`."""
        if isinstance(teacher, LanguageSampler) and teacher.tokenizer.get_vocab() != self.tokenizer.get_vocab():
            raise ConfigError(
                "algorithm.teacher: its vocabulary differs from that of model.path; use a model of the same family"
            )

    # -- the model and its adapter --------------------------------------------------------------------------------

    def parameters(self) -> list[torch.nn.Parameter]:
        """Return the parameters of the LoRA, then those of the value head. See `Policy.parameters`."""
        head_parameters = [] if self._value_head is None else list(self._value_head.parameters())
        return super().parameters() + head_parameters

    def adapter_state(self) -> dict[str, torch.Tensor]:
        """Copy the tensors of the LoRA and of the value head to the CPU. See `Policy.adapter_state`."""
        head_state = {name: gather_to_cpu(tensor) for name, tensor in self._get_value_head_state().items()}
        return super().adapter_state() | head_state

    def _get_value_head_state(self) -> dict[str, torch.Tensor]:
        return {} if self._value_head is None else self._value_head.state_dict(prefix=VALUE_HEAD_PREFIX)

    def load_adapter(self, state: Mapping[str, torch.Tensor]) -> None:
        """Load the LoRA and the value head. See `Policy.load_adapter`."""
        check_state(self.adapter.state() | self._get_value_head_state(), state)
        lora_state = {}
        head_state = {}
        for name, tensor in state.items():
            if name.startswith(VALUE_HEAD_PREFIX):
                head_state[name.removeprefix(VALUE_HEAD_PREFIX)] = tensor
            else:
                lora_state[name] = tensor
        self.adapter.load_state(lora_state)
        if self._value_head is not None:
            self._value_head.load_state_dict(head_state)

    def load_snippet(self, path: str) -> str:
        """Return Python code that loads the exported LoRA into a transformers model named `model`."""
        return f"import peft; model = peft.PeftModel.from_pretrained(model, {path!r})"

    def _encode_probe_text(self) -> list[int]:
        """Return 1 to 16 token ids of an ordinary sentence."""
        return self.tokenizer(PROBE_TEXT).input_ids[:16] or [0]

    def probe(self) -> torch.Tensor:
        """Return the logits for the probe text, used as both prompt and completion."""
        ids = self._encode_probe_text()
        logits_NV, _ = self._forward_tokens([ids], [torch.tensor(ids)], PackingLimits())
        return logits_NV.float()


def _get_completion_tokens(samples: Sequence[Sample]) -> list[torch.Tensor]:
    """Return the token ids of each completion, int64 [T]."""
    return [get_completion(sample).tokens_T for sample in samples]


def update_completions(samples: Sequence[Sample], **values_BT: torch.Tensor) -> list[Sample]:
    """Return the samples with fields of their completions set to the rows of these values, without the padding."""
    updated = []
    for row, sample in enumerate(samples):
        completion = get_completion(sample)
        length = len(completion.tokens_T)
        fields: Kwargs = {name: value_BT[row, :length].clone() for name, value_BT in values_BT.items()}
        updated.append(replace(sample, completion=replace(completion, **fields)))
    return updated


def _build_value_head(model: PreTrainedModel) -> torch.nn.Linear:
    """Build a zero-initialized value head without drawing random numbers."""
    hidden_size = model.config.get_text_config().hidden_size
    device = next(model.parameters()).device
    head = torch.nn.utils.skip_init(torch.nn.Linear, hidden_size, 1, device=device)
    for parameter in head.parameters():
        torch.nn.init.zeros_(parameter)
    return head
