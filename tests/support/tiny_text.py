"""Causal language models with a few thousand weights, their tokenizer, and runs that take a moment."""

from __future__ import annotations

import copy
from collections.abc import Mapping, Sequence
from functools import cache
from pathlib import Path
from typing import Any

import torch
from tokenizers import Tokenizer, models, pre_tokenizers
from transformers import (
    AutoModelForSeq2SeqLM,
    BartConfig,
    GPT2Config,
    GPT2LMHeadModel,
    LlamaConfig,
    LlamaForCausalLM,
    PreTrainedTokenizerFast,
    Qwen2Config,
    Qwen2ForCausalLM,
    T5Config,
)

from raftdiff.assembly.build import build
from raftdiff.config.schema import RunConfig
from raftdiff.core import registry
from raftdiff.core.policy import TextPolicy
from raftdiff.loop.run import Run
from raftdiff.pipelines.language.model import LanguageModel
from raftdiff.reward_models.function import FunctionReward
from raftdiff.stages.context import Display

WORDS = ["a", "b", "c", "good", "bad", "red", "blue", "one", "two", "."]
PAD, END, UNKNOWN = "<pad>", "</s>", "<unk>"
PROMPTS = ["a b c", "one red", "two blue a b", "c"]
CONTEXT = 48


PPO: dict[str, Any] = {
    "algorithm": {"name": "ppo", "options": {"kl_weight": 0.01, "keep_ties": True}},
    "training": {"steps": None, "epochs": 2, "batch_size": 8, "learning_rate": 0.05},
}


ALGORITHMS: dict[str, dict[str, Any]] = {
    "raft": {"algorithm": {"name": "raft"}},
    "raft-kl": {"algorithm": {"name": "raft", "options": {"kl_weight": 0.05}}},
    "rest": {
        "algorithm": {
            "name": "rest",
            "options": {"rule": "interpolation", "thresholds": [0.8, 0.9], "learning_rate_decay": 1.0},
        }
    },
    "rest-gold": {"algorithm": {"name": "rest", "options": {"thresholds": [0.5, 0.75], "loss_type": "gold"}}},
    "dpo": {"algorithm": {"name": "dpo", "options": {"nll_weight": 0}}},
    "policy-gradient": {"algorithm": {"name": "policy-gradient", "options": {"kl_weight": 0.001}}},
}
TEXT_ONLY_ALGORITHMS = {
    name for name in registry.ALGORITHMS.names() if registry.ALGORITHMS.load(name).supported_policies == (TextPolicy,)
}
"""The algorithms that train no image model."""


def make_tiny_tokenizer(*, pad: str | None = PAD, template: str | None = None) -> PreTrainedTokenizerFast:
    """A tokenizer that splits texts at spaces."""
    vocabulary = {word: i for i, word in enumerate([PAD, END, UNKNOWN, *WORDS])}
    tokenizer = Tokenizer(models.WordLevel(vocabulary, unk_token=UNKNOWN))
    tokenizer.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    wrapped = PreTrainedTokenizerFast(tokenizer_object=tokenizer, pad_token=pad, eos_token=END, unk_token=UNKNOWN)
    wrapped.chat_template = template
    return wrapped


_COMMON: dict[str, Any] = {"vocab_size": 3 + len(WORDS), "eos_token_id": 1, "pad_token_id": 0, "bos_token_id": None}
_SIZES: dict[str, Any] = {
    "hidden_size": 16,
    "intermediate_size": 32,
    "num_hidden_layers": 2,
    "num_attention_heads": 2,
    "num_key_value_heads": 1,
    "max_position_embeddings": CONTEXT,
    "initializer_range": 0.3,
}


def _make_llama() -> Any:
    return LlamaForCausalLM(LlamaConfig(**_COMMON, **_SIZES))


def _make_qwen2() -> Any:
    return Qwen2ForCausalLM(Qwen2Config(**_COMMON, **_SIZES, tie_word_embeddings=True))


def _make_gpt2() -> Any:
    sizes = {"n_embd": 16, "n_layer": 2, "n_head": 2, "n_positions": CONTEXT, "initializer_range": 0.3}
    return GPT2LMHeadModel(GPT2Config(**_COMMON, **sizes))


FAMILIES = {"llama": _make_llama, "gpt2": _make_gpt2, "qwen2": _make_qwen2}


@cache
def _build_model(family: str) -> Any:
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(1)
        return FAMILIES[family]().eval()


def make_tiny_language_model(family: str = "llama", **tokenizer: Any) -> LanguageModel:
    """A new copy of a tiny language model, always with the same weights."""
    return LanguageModel(transformer=copy.deepcopy(_build_model(family)), tokenizer=make_tiny_tokenizer(**tokenizer))


TOKENS = {"vocab_size": 3 + len(WORDS), "eos_token_id": 1, "pad_token_id": 0}
STARTS = {"t5": [0], "bart": [1, 2]}  # BART has absolute positions, and here a token that names the language


def make_tiny_encoder_decoder(family: str) -> LanguageModel:
    """A tiny encoder-decoder of a family in `STARTS`, always with the same weights."""
    torch.manual_seed(0)
    if family == "t5":
        config: Any = T5Config(**TOKENS, d_model=16, d_kv=8, d_ff=32, num_layers=1, num_heads=2)
    else:
        sizes = {"layers": 1, "attention_heads": 2, "ffn_dim": 32}
        both = {f"{side}_{name}": size for side in ("encoder", "decoder") for name, size in sizes.items()}
        config = BartConfig(**TOKENS, **both, d_model=16, max_position_embeddings=20, init_std=0.3)
    config.decoder_start_token_id = STARTS[family][0]
    model = AutoModelForSeq2SeqLM.from_config(config).eval()
    model.generation_config.forced_bos_token_id = 2 if family == "bart" else None
    return LanguageModel(transformer=model, tokenizer=make_tiny_tokenizer())


def goodness(texts: Sequence[str], prompts: Sequence[str]) -> list[float]:
    """The fraction of the word `good` in each text."""
    return [text.split().count("good") / max(1, len(text.split())) for text in texts]


def make_text_config(output: Path, **settings: Any) -> RunConfig:
    """Configure two rounds of 4 prompts x 4 samples. `settings` are merged in."""
    plain: dict[str, Any] = {
        "name": "run",
        "output": str(output),
        "rounds": 2,
        "model": {"modality": "text", "path": "tiny"},
        "adapter": {"rank": 2},
        "prompts": {"source": PROMPTS, "per_round": 32},
        "rewards": [{"name": "goodness"}],
        "combine": "sum",
        "sampling": {"samples_per_prompt": 4, "batch_size": 8, "max_new_tokens": 6},
        "training": {"learning_rate": 0.05, "batch_size": 4, "steps": 3},
        "evaluation": {"every": 1, "num_interim_prompts": None, "seeds_per_prompt": 2, "other_prompts": []},
        "tracker": "none",
    }
    for name, value in settings.items():
        plain[name] = plain.get(name, {}) | value if isinstance(value, Mapping) else value
    return RunConfig.model_validate(plain)


def make_text_run(config: RunConfig, *, model: LanguageModel | None = None, display: Display | None = None) -> Run:
    """Build a run that trains a tiny language model to generate `good`."""
    live = {"goodness": FunctionReward(goodness, "goodness")}
    return build(config, pipeline=model or make_tiny_language_model(), rewards=live, display=display)
