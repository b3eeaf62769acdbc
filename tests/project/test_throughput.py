"""What `make gpu-check` times is what it says."""

from __future__ import annotations

import pytest
import torch
from transformers import LlamaConfig, LlamaForCausalLM

from benchmarks import throughput_text
from benchmarks.throughput import BareDenoiser, count_flops, fresh_prompts
from raftdiff.config.schema import AdapterConfig
from raftdiff.pipelines.diffusion.policy import DiffusionPolicy
from support.rounding import assert_all_same, assert_same
from support.tiny_models import FAMILIES


@pytest.mark.slow
@pytest.mark.processor
@pytest.mark.parametrize("family", FAMILIES)
def test_bare_denoiser_matches_policy(family):
    policy = DiffusionPolicy(
        FAMILIES[family](),
        AdapterConfig(rank=2, targets="attention"),
        num_inference_steps=1,
        guidance_scale=1.0,
        batch_size=2,
    )
    prompts = fresh_prompts(2)
    x = torch.stack([s.latents for s in policy.sample(prompts, [0, 1])])
    t_B = torch.tensor([500, 500])
    bare = BareDenoiser(policy, x, t_B, prompts)
    with torch.no_grad():
        assert_same(bare(x, t_B), policy.predictor.predict(x, t_B, prompts))
        later = torch.tensor([100, 700])
        assert_same(bare(2 * x, later), policy.predictor.predict(2 * x, later, prompts))


def test_calls_get_distinct_prompts():
    texts = [p.text for p in [*fresh_prompts(3), *fresh_prompts(3)]]
    assert len(set(texts)) == 6


def test_flops_include_attention_and_backward_pass():
    q = torch.randn(1, 1, 8, 4, requires_grad=True)
    weight = torch.randn(4, 4)

    def forward():
        with torch.no_grad():
            torch.nn.functional.scaled_dot_product_attention(q, q, q)

    assert count_flops(forward) == 2 * (2 * 8 * 8 * 4)  # scores, then values; a multiplication and an addition each
    assert count_flops(lambda: (q[0, 0] @ weight).sum().backward()) == 2 * (2 * 8 * 4 * 4)


def test_llama_has_its_published_size():
    with torch.device("meta"):
        made = LlamaForCausalLM(LlamaConfig(**throughput_text.LLAMA_8B.shape))
    assert sum(p.numel() for p in made.parameters()) == 8_030_261_248


def test_baseline_text_loss_and_gradient_match_policy():
    shape = {"hidden_size": 16, "intermediate_size": 32, "num_hidden_layers": 2, "num_attention_heads": 2}
    load = throughput_text.Workload(shape=shape | {"vocab_size": 1536}, rows=3, prompt=8, written=5, training_rows=3)
    policy = throughput_text.make_policy(load, "fp32")
    samples = throughput_text.make_completions(policy, throughput_text.make_prompts(load, 3), load.written)
    inputs = throughput_text.make_model_inputs(policy, samples)
    assert inputs["attention_mask"].sum(1).tolist() == [1 + 4 + 5, 1 + 6 + 5, 1 + 8 + 5]  # begin, prompt, completion
    losses = throughput_text.loss(policy, samples), throughput_text.plain_loss(policy, inputs)
    assert_same(*losses)
    ours, plain = (torch.autograd.grad(loss, policy.parameters(), allow_unused=True) for loss in losses)
    assert_all_same(ours, plain)
    assert [len(s.completion.tokens_T) for s in policy.sample([s.prompt for s in samples], [0, 1, 2])] == [5, 5, 5]
