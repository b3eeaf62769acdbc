"""Completions behind one copy of their prompt: as if each stood alone, for less work."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from transformers import BloomConfig, BloomForCausalLM, MistralConfig, MistralForCausalLM

from raftdiff.config.schema import AdapterConfig
from raftdiff.core.types import Prompt, Sample
from raftdiff.pipelines.language.model import LanguageModel
from raftdiff.pipelines.language.packing import PackingLimits, get_packing_limits, pack
from raftdiff.pipelines.language.policy import LanguagePolicy
from support.rounding import assert_all_same, assert_same
from support.tiny_text import FAMILIES, WORDS, make_tiny_language_model, make_tiny_tokenizer

ROOM = PackingLimits(max_length=100, token_cost=100)
CPU = torch.device("cpu")
QUESTION, OTHER = Prompt(text="a b c good two"), Prompt(text="one red")
ASKED = [QUESTION, OTHER, QUESTION, QUESTION, OTHER, QUESTION]


def make_trained_policy(model: LanguageModel) -> LanguagePolicy:
    """At a distance from its base."""
    policy = LanguagePolicy(model, AdapterConfig(rank=2, targets="attention"), max_new_tokens=6)
    for p in policy.parameters():
        p.data += 0.2 * torch.randn(p.shape, generator=torch.Generator().manual_seed(5))
    return policy


def record_input_shapes(policy: LanguagePolicy, samples: list[Sample]) -> list[torch.Size]:
    """The shapes of the tokens that the model computes for the log-probabilities of these samples."""
    shapes = []

    def record(_: Any, arguments: Any, named: dict[str, Any]) -> None:
        shapes.append(named["input_ids"].shape)

    policy.log_prob(samples, [None] * len(samples))  # before the first samples, the model is tried out
    with policy.model.register_forward_pre_hook(record, with_kwargs=True):
        policy.log_prob(samples, [None] * len(samples))
    return shapes


def test_sampling_a_prompt_of_one_token_logs_no_warning(monkeypatch):
    policy = make_trained_policy(make_tiny_language_model())
    warnings = []
    monkeypatch.setattr("transformers.generation.utils.logger.warning", warnings.append)
    policy.sample([QUESTION, Prompt(text="c")] * 2, range(4))
    assert warnings == []


def test_packed_completions_attend_only_to_prompt_and_self():
    completions = [torch.tensor([1, 2, 8]), torch.tensor([3, 8]), torch.tensor([4, 8])]
    packed = pack([[5, 6], [5, 6], [9]], completions, ROOM, pad_token_id=0, device=CPU)
    assert packed.input_ids.tolist() == [[5, 6, 1, 2, 3], [9, 4, 0, 0, 0]]
    assert packed.position_ids.tolist() == [[0, 1, 2, 3, 2], [0, 1, 0, 0, 0]]
    assert packed.logit_indices_N.tolist() == [1, 2, 3, 1, 4, 5, 6]
    first, second = packed.attention_mask(torch.float32)[:, 0] == 0
    assert first.int().tolist() == [
        [1, 0, 0, 0, 0],
        [1, 1, 0, 0, 0],
        [1, 1, 1, 0, 0],
        [1, 1, 1, 1, 0],
        [1, 1, 0, 0, 1],
    ]
    assert second[:2].int().tolist() == [[1, 0, 0, 0, 0], [1, 1, 0, 0, 0]]


def test_unshared_prompts_use_padding_mask():
    packed = pack([[5, 6], [9]], [torch.tensor([1, 8]), torch.tensor([4, 8])], ROOM, pad_token_id=0, device=CPU)
    assert packed.attention_mask(torch.float32).tolist() == [[1, 1, 1], [1, 1, 0]]


@pytest.mark.parametrize(
    ("prompt", "completion", "rows"),
    [
        (10, 5, [40]),
        (10, 20, [50] * 3),  # a third one would attend to 40 hidden tokens: 1,600 pairs, and the prompt costs 1,100
        (2, 20, [22] * 6),
        (30, 20, [90] * 2),  # as many as fit into 100 tokens
    ],
)
def test_packing_is_used_only_if_cheaper(prompt: int, completion: int, rows: list[int]):
    packed = pack([[7] * prompt] * 6, [torch.ones(completion + 1).long()] * 6, ROOM, pad_token_id=0, device=CPU)
    assert [(row >= 0).sum().item() for row in packed.segment_ids] == rows


@pytest.mark.processor
@pytest.mark.parametrize("family", FAMILIES)
def test_log_probs_and_gradients_match_unpacked(family: str):
    policy = make_trained_policy(make_tiny_language_model(family))
    samples = policy.sample(ASKED, range(6))
    assert (
        len(record_input_shapes(policy, samples)) == 1 and record_input_shapes(policy, samples)[0][0] == 2
    )  # rows for 6 completions
    together = policy.token_log_prob(samples)
    weight_BT = torch.randn(together.shape, generator=torch.Generator().manual_seed(0))
    gradients = torch.autograd.grad((together * weight_BT).sum(), policy.parameters())
    total = 0
    for i, sample in enumerate(samples):
        [alone_T] = policy.token_log_prob([sample])
        assert_same(together[i, : len(alone_T)], alone_T)
        assert not together[i, len(alone_T) :].any()
        total = total + (alone_T * weight_BT[i, : len(alone_T)]).sum()
    assert_all_same(gradients, torch.autograd.grad(total, policy.parameters()))


def make_bloom() -> LanguageModel:
    """Its attention knows distances from the mask alone."""
    torch.manual_seed(0)
    config = BloomConfig(vocab_size=3 + len(WORDS), hidden_size=16, n_layer=1, n_head=2, initializer_range=0.3)
    return LanguageModel(transformer=BloomForCausalLM(config), tokenizer=make_tiny_tokenizer())


def test_unsupported_model_falls_back_with_one_warning(caplog):
    policy = make_trained_policy(make_bloom())
    samples = policy.sample(ASKED, range(6))
    with caplog.at_level("INFO", logger="raftdiff"):
        assert [shape[0] for shape in record_input_shapes(policy, samples)] == [6]
    assert caplog.text.count("BloomForCausalLM computes a prompt again for each of its completions") == 1


def test_packed_rows_fit_sliding_window():
    sizes = {"hidden_size": 16, "intermediate_size": 32, "num_hidden_layers": 1, "num_attention_heads": 2}
    config = MistralConfig(vocab_size=20, num_key_value_heads=1, sliding_window=12, **sizes)
    assert get_packing_limits(MistralForCausalLM(config)) == PackingLimits(max_length=12, token_cost=96)
