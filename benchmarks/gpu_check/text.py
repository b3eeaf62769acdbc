"""Time generation and training of a language model: raftdiff's, and the same with transformers and peft.

Weights are random, and the tokenizer, which ends no text, is the toy model's. Both sides have one model with one
LoRA and the same texts; plain code is `generate` on the whole batch, and the model's own loss on rows that were encoded
once.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch.nn.utils.rnn import pad_sequence
from transformers import AutoTokenizer, GenerationConfig, LlamaConfig, LlamaForCausalLM

from benchmarks.common import console
from benchmarks.measure import time_calls
from raftdiff.assembly.build import build_policy
from raftdiff.assembly.devices import get_default_device
from raftdiff.config.loading import parse_config
from raftdiff.config.schema import Dtype
from raftdiff.core.types import Prompt, Sample
from raftdiff.pipelines.language.model import LanguageModel
from raftdiff.pipelines.language.policy import LanguagePolicy
from raftdiff.runtime.devices.precision import DTYPES, resolve_dtype
from raftdiff.shapes import WEIGHTS_DIR
from raftdiff.shapes.captions import COLORS

from .architectures import init_on_device
from .part import Part

IGNORED = -100  # the label of what the loss leaves out


@dataclass(frozen=True, kw_only=True)
class Workload:
    """What one model is given to do."""

    shape: dict[str, Any]
    """Of LlamaConfig."""
    rows: int
    """Generation batch size."""
    prompt: int
    """Most words of a prompt, each a token; the shortest has half."""
    written: int
    """Tokens of a completion."""
    training_rows: int
    """Of one optimizer step."""


LLAMA_8B = Workload(
    shape={
        "vocab_size": 128256,
        "hidden_size": 4096,
        "intermediate_size": 14336,
        "num_hidden_layers": 32,
        "num_attention_heads": 32,
        "num_key_value_heads": 8,
        "max_position_embeddings": 8192,
        "rope_theta": 500000.0,
    },
    rows=64,
    prompt=256,
    written=64,
    training_rows=8,
)


def measure(part: Part, load: Workload = LLAMA_8B) -> None:
    policy = make_policy(load, resolve_dtype("auto", "cuda"))
    stages: dict[str, dict[str, dict[str, float]]] = {}

    def time_stage(stage: str, functions: dict[str, Callable[[], Any]]) -> None:
        for code, function in functions.items():
            torch.cuda.reset_peak_memory_stats()
            seconds = time_calls(function)
            peak_gb = torch.cuda.max_memory_allocated() / 1e9
            console.print(f"{stage}, {code}: {seconds:.2f} s, {peak_gb:.1f} GB")
            stages.setdefault(stage, {})[code] = {"seconds": seconds, "peak_gb": peak_gb}
            part.save(stages=stages)

    with policy.adapter.cast_for_sampling(policy.denoiser.dtype):  # also for plain code
        time_stage("sampling", make_samplers(policy, load))
    time_stage("training", make_training_steps(policy, load))


def make_policy(load: Workload, dtype: Dtype) -> LanguagePolicy:
    """The policy as a run would have it."""
    torch.manual_seed(0)
    with init_on_device(get_default_device(), DTYPES[dtype]):
        model = LlamaForCausalLM(LlamaConfig(**load.shape, bos_token_id=None, eos_token_id=None))
    config = parse_config(
        {
            "model": {"modality": "text", "dtype": dtype},
            "adapter": {"rank": 16, "targets": "linear"},
            "sampling": {"batch_size": load.rows, "max_new_tokens": load.written},
            "training": {"precision": dtype},
        },
        where="benchmark",
    )
    return build_policy(config, LanguageModel(transformer=model, tokenizer=endless_tokenizer()))


def endless_tokenizer() -> Any:
    """Without an end token: every text is as long as it may be."""
    tokenizer = AutoTokenizer.from_pretrained(WEIGHTS_DIR / "text", model_max_length=8192)
    tokenizer.eos_token = None
    return tokenizer


def make_prompts(load: Workload, rows: int) -> list[Prompt]:
    """Words by chance, from half as many as the longest prompt has to all of them."""
    rng = np.random.default_rng(0)
    lengths = np.linspace(load.prompt // 2, load.prompt, rows).astype(int)
    return [Prompt(text=" ".join(rng.choice(list(COLORS), length))) for length in lengths]


def make_samplers(policy: LanguagePolicy, load: Workload) -> dict[str, Callable[[], Any]]:
    """A batch of completions by the policy, and by `generate` itself."""
    asked = make_prompts(load, load.rows)
    settings = GenerationConfig(
        do_sample=True, top_k=0, max_new_tokens=load.written, pad_token_id=policy.tokenizer.pad_token_id
    )

    @torch.no_grad()
    def plain() -> None:
        texts = [prompt.text for prompt in asked]
        inputs = policy.tokenizer(texts, padding=True, return_tensors="pt").to(policy.device)
        with autocast(policy):
            output = policy.model.generate(**inputs, generation_config=settings)
        policy.tokenizer.batch_decode(output[:, inputs.input_ids.shape[1] :], skip_special_tokens=True)

    return {"ours": lambda: policy.sample(asked, range(load.rows)), "plain": plain}


def make_training_steps(policy: LanguagePolicy, load: Workload) -> dict[str, Callable[[], Any]]:
    """A step on the same completions by the policy, and by the model's own loss."""
    samples = make_completions(policy, make_prompts(load, load.training_rows), load.written)
    inputs = make_model_inputs(policy, samples)
    step = make_optimizer_step(policy.parameters())

    def ours() -> None:
        step(loss(policy, samples))

    def plain() -> None:
        step(plain_loss(policy, inputs))

    return {"ours": ours, "plain": plain}


def make_optimizer_step(parameters: Sequence[torch.nn.Parameter]) -> Callable[[torch.Tensor], None]:
    """Return a function that updates the parameters by the gradient of a loss."""
    optimizer = torch.optim.AdamW(parameters, lr=1e-5)

    def step(loss: torch.Tensor) -> None:
        loss.backward()
        optimizer.step()
        optimizer.zero_grad(set_to_none=True)

    return step


def make_completions(policy: LanguagePolicy, asked: list[Prompt], length: int) -> list[Sample]:
    """The prompts with completions of one length, of words by chance."""
    rng = np.random.default_rng(1)
    return policy.output_encoder.encode(asked, [" ".join(rng.choice(list(COLORS), length)) for _ in asked])


def loss(policy: LanguagePolicy, samples: list[Sample]) -> torch.Tensor:
    """Of a token, as a step of SFT or RAFT has it."""
    written = sum(len(sample.completion.tokens_T) for sample in samples if sample.completion)
    return policy.per_sample_loss(samples, policy.draw_noise(samples, torch.Generator())).sum() / written


def make_model_inputs(policy: LanguagePolicy, samples: list[Sample]) -> dict[str, torch.Tensor]:
    """What the model takes, int64 [B, T], padded on the right; labels are those of the completions."""
    asked = policy.tokenizer([sample.prompt.text for sample in samples]).input_ids
    written = [sample.completion.tokens_T.tolist() for sample in samples if sample.completion]
    pairs = list(zip(asked, written, strict=True))

    def together(of_pairs: list[list[int]], fill: int) -> torch.Tensor:
        return pad_sequence([torch.tensor(row) for row in of_pairs], batch_first=True, padding_value=fill)

    made = {
        "input_ids": together([prompt + text for prompt, text in pairs], policy.tokenizer.pad_token_id),
        "attention_mask": together([[1] * len(prompt + text) for prompt, text in pairs], 0),
        "labels": together([[IGNORED] * len(prompt) + text for prompt, text in pairs], IGNORED),
    }
    return {name: tensor.to(policy.device) for name, tensor in made.items()}


def plain_loss(policy: LanguagePolicy, inputs: dict[str, torch.Tensor]) -> torch.Tensor:
    """The model's own, of a token."""
    with autocast(policy):
        return policy.model(**inputs, use_cache=False).loss


def autocast(policy: LanguagePolicy) -> AbstractContextManager[Any]:
    """What transformers' Trainer has for LoRA, whose weights are in fp32."""
    bf16 = policy.sampler.precision != torch.float32
    return torch.autocast(policy.device.type, policy.sampler.precision) if bf16 else nullcontext()
