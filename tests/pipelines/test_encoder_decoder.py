"""Encoder-decoders as policies, against what transformers computes for one text at a time."""

from __future__ import annotations

from typing import Any

import peft
import pytest
import torch

from raftdiff.assembly.build import build
from raftdiff.config.schema import ModelConfig
from raftdiff.core.errors import ConfigError
from raftdiff.core.types import Prompt
from raftdiff.loop.rounds import run_rounds
from raftdiff.pipelines.language.model import load_language_model
from raftdiff.pipelines.language.policy import LanguagePolicy
from raftdiff.reward_models.function import FunctionReward
from raftdiff.storage.samples import open_evaluation_store
from support.tiny_text import (
    ALGORITHMS,
    PPO,
    PROMPTS,
    STARTS,
    goodness,
    make_text_config,
    make_tiny_encoder_decoder,
    make_tiny_tokenizer,
)


@torch.no_grad()
def compute_reference_log_probs(model: Any, family: str, prompt: str, tokens_T: torch.Tensor) -> torch.Tensor:
    """The log-probability of each token, [T]."""
    ids, start = torch.tensor([make_tiny_tokenizer()(prompt).input_ids]), torch.tensor(STARTS[family])
    logits = model(input_ids=ids, decoder_input_ids=torch.cat([start, tokens_T[:-1]])[None]).logits
    return logits[0, len(start) - 1 :].log_softmax(1).gather(1, tokens_T[:, None])[:, 0]


@pytest.mark.parametrize("family", STARTS)
def test_log_probs_match_unbatched_reference(family):
    policy = LanguagePolicy(make_tiny_encoder_decoder(family), max_new_tokens=6, stop=["a", "red"])
    base = make_tiny_encoder_decoder(family).transformer
    rows = []
    policy.model.get_encoder().register_forward_hook(lambda _, __, output: rows.append(len(output[0])))
    samples = policy.sample([Prompt(text=text) for text in PROMPTS * 2], range(8))
    trained_BT = policy.token_log_prob(samples).detach()
    assert rows == [len(PROMPTS)] * 2  # each prompt is encoded once
    assert len({len(sample.completion.tokens_T) for sample in samples}) > 1
    for sample, trained_T in zip(samples, trained_BT, strict=True):
        expected_T = compute_reference_log_probs(base, family, sample.prompt.text, sample.completion.tokens_T)
        torch.testing.assert_close(sample.completion.log_prob_T, expected_T, atol=1e-4, rtol=0)
        torch.testing.assert_close(trained_T[: len(expected_T)], expected_T, atol=1e-4, rtol=0)


def run_of(family: str, output: Any, **settings: Any) -> Any:
    rewards = {"goodness": FunctionReward(goodness, "goodness")}
    return run_rounds(
        build(make_text_config(output, **settings), pipeline=make_tiny_encoder_decoder(family), rewards=rewards)
    )


@pytest.mark.integration
@pytest.mark.parametrize(("family", "settings"), [("t5", {}), ("bart", PPO)])
def test_evaluation_kl_matches_exported_lora_in_peft(family, settings, tmp_path):
    result = run_of(family, tmp_path, rounds=1, **settings)
    base = make_tiny_encoder_decoder(family).transformer
    aligned = peft.PeftModel.from_pretrained(make_tiny_encoder_decoder(family).transformer, result.lora_path)
    assert result.notes == () and isinstance(aligned, peft.PeftModelForSeq2SeqLM)
    samples = sorted(
        open_evaluation_store(result.folder, 1.0).read_samples(1), key=lambda s: PROMPTS.index(s.prompt.text)
    )
    texts = [(sample.prompt.text, sample.completion.tokens_T) for sample in samples]
    expected = [
        float(
            (
                compute_reference_log_probs(aligned, family, *text) - compute_reference_log_probs(base, family, *text)
            ).sum()
        )
        for text in texts
    ]
    assert result.aligned[0].per_sample["kl"] == pytest.approx(expected, abs=1e-3)
    assert max(expected) > 0.1 and result.base[0].metrics["kl"].mean == 0


@pytest.mark.slow
@pytest.mark.parametrize("settings", [*ALGORITHMS.values(), PPO], ids=[*ALGORITHMS, "ppo"])
def test_every_algorithm_raises_reward(settings, tmp_path):
    more = {"sampling": {"samples_per_prompt": 16}, "evaluation": {"seeds_per_prompt": 16, "every": 4}}
    more |= {"adapter": {"targets": "linear"}, "model": {"gradient_checkpointing": True}}
    result = run_of("t5", tmp_path, rounds=4, **settings | more)
    assert result.aligned[0].gains["goodness"].mean > 0.05


def test_model_loads_from_folder(tmp_path):
    make_tiny_encoder_decoder("t5").save_pretrained(tmp_path)
    assert load_language_model(ModelConfig(modality="text", path=str(tmp_path))).transformer.config.is_encoder_decoder


def test_prompt_and_completion_have_separate_context_limits():
    policy = LanguagePolicy(make_tiny_encoder_decoder("bart"), max_new_tokens=19)
    policy.sampler.check_prompts([Prompt(text="a " * 20)])
    with pytest.raises(ConfigError, match="has 21 tokens"):
        policy.sampler.check_prompts([Prompt(text="a " * 21)])


def test_missing_decoder_start_token_is_rejected():
    model = make_tiny_encoder_decoder("t5")
    model.transformer.generation_config.decoder_start_token_id = None
    with pytest.raises(ConfigError, match="set decoder_start_token_id"):
        LanguagePolicy(model)
