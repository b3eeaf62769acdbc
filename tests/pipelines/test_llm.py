"""Language models as policies: what is sampled is what is trained on, whatever the family, the batch, the padding."""

from __future__ import annotations

import json
import math
from copy import deepcopy
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
from peft import PeftModel
from tokenizers import AddedToken
from transformers import (
    AutoModelForCausalLM,
    BertConfig,
    BertModel,
    GenerationConfig,
    MambaConfig,
    MambaForCausalLM,
    OPTConfig,
    OPTForCausalLM,
)

from raftdiff.config.schema import AdapterConfig, ModelConfig, RunConfig, TrainingConfig
from raftdiff.core.errors import ConfigError, DataError, ExportMismatchError, WeightsError
from raftdiff.core.types import Example, Prompt, Sample, pad_rows
from raftdiff.pipelines.language import sampler
from raftdiff.pipelines.language.model import LanguageModel, check_weights_dtype, load_language_model
from raftdiff.pipelines.language.policy import LanguagePolicy
from raftdiff.pipelines.language.token_sampling import sample_tokens
from raftdiff.pipelines.lora.apply import load_lora, remove_policy_lora
from raftdiff.training.learner import Learner
from support.algorithms import make_dpo, make_learner
from support.compiler import use_compile_backend
from support.rounding import assert_same
from support.tiny_text import CONTEXT, END, FAMILIES, PROMPTS, WORDS, make_tiny_language_model, make_tiny_tokenizer

GOOD, RED = (3 + WORDS.index(word) for word in ("good", "red"))
ASKED = [Prompt(text=text) for text in PROMPTS]
SEEDS = [11, 12, 13, 14]
GENERATOR = torch.Generator()

every_family = pytest.mark.parametrize("family", FAMILIES)


def make_perturbed_policy(
    family: str = "llama", *, model: LanguageModel | None = None, **settings: Any
) -> LanguagePolicy:
    """At a little distance from its base."""
    settings = {"max_new_tokens": 8, "temperature": 0.8} | settings
    adapter = settings.pop("adapter", AdapterConfig(rank=2, targets="attention"))
    return perturb_policy(LanguagePolicy(model or make_tiny_language_model(family), adapter, **settings))


def perturb_policy(policy: LanguagePolicy, size: float = 0.2) -> LanguagePolicy:
    generator = torch.Generator().manual_seed(5)
    for p in policy.parameters():
        p.data += size * torch.randn(p.shape, generator=generator)
    return policy


def stack_recorded(samples: list[Sample], name: str = "log_prob_T") -> torch.Tensor:
    return pad_rows([getattr(s.completion, name) for s in samples])[0]


def get_tokens(samples: list[Sample]) -> list[list[int]]:
    return [s.completion.tokens_T.tolist() for s in samples if s.completion is not None]


def compute_reference_log_probs(policy: LanguagePolicy, sample: Sample) -> torch.Tensor:
    """The log-probabilities of a completion by the model's plain forward pass: one row, no padding, temperature 1."""
    prompt, [completion] = policy.tokenizer(sample.prompt.text).input_ids, get_tokens([sample])
    with torch.no_grad():
        logits = policy.model(torch.tensor([prompt + completion])).logits[0, len(prompt) - 1 : -1]
    return logits.log_softmax(-1)[range(len(completion)), completion]


# -- drawing -----------------------------------------------------------------------------------------------------------


def test_token_sampling_inverts_cdf():
    log_prob_BV = torch.tensor([[0.5, 0.0, 0.3, 0.2]]).log().expand(6, -1)
    uniform_B = torch.tensor([0.0, 0.4999, 0.5001, 0.7999, 0.8001, 0.99999], dtype=torch.float64)
    assert sample_tokens(log_prob_BV, uniform_B, 1.0).tolist() == [0, 0, 2, 2, 3, 3]


def test_top_p_keeps_smallest_nucleus():
    log_prob_BV = torch.tensor([[0.1, 0.5, 0.15, 0.25]]).log().expand(4, -1)
    uniform_B = torch.tensor([0.0, 0.66, 0.67, 0.999], dtype=torch.float64)  # of 0.5 and 0.25, 2/3 and 1/3
    assert sample_tokens(log_prob_BV, uniform_B, 0.74).tolist() == [1, 1, 3, 3]
    assert sample_tokens(log_prob_BV, uniform_B, 0.1).tolist() == [1, 1, 1, 1]  # the first always is
    assert sample_tokens(log_prob_BV, uniform_B, 0.76).tolist() == [1, 3, 3, 2]


def test_token_frequencies_match_probabilities():
    uniform_B = torch.rand(20_000, generator=torch.Generator().manual_seed(0), dtype=torch.float64)
    probs = torch.tensor([0.05, 0.6, 0.35])
    counts = sample_tokens(probs.log().expand(20_000, -1), uniform_B, 1.0).bincount(minlength=3)
    assert (counts / 20_000 - probs).abs().max() < 0.01


# -- sampling ----------------------------------------------------------------------------------------------------------


@pytest.mark.integration
@pytest.mark.processor
@every_family
def test_sampling_is_batch_invariant(family: str):
    policy = make_perturbed_policy(family, batch_size=5, max_new_tokens=24)
    asked, seeds = ASKED * 3, range(12)
    together = policy.sample(asked, seeds)
    assert family == "gpt2" or len({len(row) for row in get_tokens(together)}) > 1  # some end before others
    for i, sample in enumerate(together):
        [single] = policy.sample(asked[i : i + 1], seeds[i : i + 1])
        assert get_tokens([single]) == get_tokens([sample]) and single.text == sample.text
        assert_same(single.completion.log_prob_T, sample.completion.log_prob_T)
    again = policy.sample(asked[::-1], seeds[::-1])[::-1]
    assert get_tokens(again) == get_tokens(together)
    assert get_tokens(policy.sample(asked, [seed + 100 for seed in seeds])) != get_tokens(together)


@pytest.mark.processor
@every_family
@pytest.mark.parametrize("temperature", [0.5, 1.0, 1.7])
def test_sampling_log_probs_match_full_forward_pass(family: str, temperature: float):
    policy = make_perturbed_policy(family, temperature=temperature)
    samples = policy.sample(ASKED, SEEDS)
    log_prob_BT = policy.log_prob(samples, [None] * 4)
    assert_same(log_prob_BT, stack_recorded(samples))
    for sample, row_T in zip(samples, log_prob_BT, strict=True):
        [row], length = get_tokens([sample]), len(sample.completion.tokens_T)
        prompt = policy.tokenizer(sample.prompt.text).input_ids
        with torch.no_grad():
            logits = policy.model(torch.tensor([prompt + row])).logits[0, len(prompt) - 1 : -1]
        expected = (logits / temperature).log_softmax(-1)[range(length), row]
        assert_same(row_T[:length], expected)
        assert not row_T[length:].any()


@every_family
def test_loss_is_completion_nll(family: str):
    policy = make_perturbed_policy(family)
    samples = policy.sample(ASKED, SEEDS)
    loss_B = policy.per_sample_loss(samples, policy.draw_noise(samples, GENERATOR))
    assert_same(loss_B, torch.stack([-compute_reference_log_probs(policy, s).sum() for s in samples]))
    with torch.no_grad():
        for i, sample in enumerate(samples):
            [single] = policy.per_sample_loss([sample], policy.draw_noise([sample], GENERATOR))
            assert_same(single, loss_B[i])


@every_family
def test_logits_use_only_contiguous_completion_states(family: str):
    policy, seen = make_perturbed_policy(family), []
    samples = policy.sample(ASKED, SEEDS)
    policy.model.get_output_embeddings().register_forward_hook(lambda module, inputs, _: seen.append(inputs[0]))
    policy.log_prob(samples, [None] * len(samples))
    states_1ND = seen[-1]
    assert states_1ND.shape[:2] == (1, sum(map(len, get_tokens(samples))))
    assert states_1ND.is_contiguous()  # of a view, a CPU's product copies the weights for each row


def test_reference_log_probs_are_cached():
    policy, passes = make_perturbed_policy(), []
    samples = policy.sample(ASKED, SEEDS)
    policy.model.get_input_embeddings().register_forward_pre_hook(lambda _, args: passes.append(len(args[0])))
    policy.cache_reference([samples[:3], samples[3:]])
    with torch.no_grad(), policy.reference():
        first, second = policy.log_prob(samples[:2], [None] * 2), policy.log_prob(samples, [None] * 4)
        cooler = policy.token_log_prob(samples)
    assert passes == [3, 1, 3, 1]  # whole batches, at each temperature
    with torch.no_grad(), policy.adapter.disabled():
        assert_same(second, policy.log_prob(samples, [None] * 4))
        assert_same(cooler, policy.token_log_prob(samples))
    assert torch.equal(first, second[:2, : first.shape[1]])


def test_generation_config_does_not_affect_sampling():
    model = make_tiny_language_model()
    bent = GenerationConfig(repetition_penalty=5.0, min_new_tokens=6, do_sample=True, top_k=1, eos_token_id=1)
    model.transformer.generation_config = bent
    samples = make_perturbed_policy(model=model).sample(ASKED, SEEDS)
    assert get_tokens(samples) == get_tokens(make_perturbed_policy().sample(ASKED, SEEDS))
    assert model.transformer.generation_config is bent


@pytest.mark.integration
def test_every_eos_token_ends_generation():
    model = make_tiny_language_model()
    model.transformer.generation_config.eos_token_id = [1, GOOD]
    rows = get_tokens(make_perturbed_policy(model=model, max_new_tokens=30).sample(ASKED * 4, range(16)))
    assert {row[-1] for row in rows if len(row) < 30} == {1, GOOD}
    assert not any({1, GOOD} & {*row[:-1]} for row in rows)


@pytest.mark.integration
def test_only_untruncated_text_has_eos_token():
    samples = make_perturbed_policy(max_new_tokens=4).sample(ASKED * 8, range(32))
    assert {s.completion.finished for s in samples} == {True, False}
    for sample in samples:
        row = sample.completion.tokens_T.tolist()
        assert sample.completion.finished == (row[-1] == 1) and len(row) <= 4
        assert END not in sample.text
        assert sample.text == " ".join(
            make_perturbed_policy().tokenizer.convert_ids_to_tokens([t for t in row if t > 2])
        )


@pytest.mark.integration
def test_stop_string_is_cut_from_text_but_kept_in_tokens():
    policy = make_perturbed_policy(max_new_tokens=12)
    free = policy.sample(ASKED * 8, range(32))
    policy.sampler.stop = ["good bad", "red"]
    for sample, longer in zip(policy.sample(ASKED * 8, range(32)), free, strict=True):
        places = [place for stop in policy.sampler.stop if (place := longer.text.find(stop)) >= 0]
        assert sample.text == (longer.text[: min(places)] if places else longer.text)
        length = len(sample.completion.tokens_T)
        assert torch.equal(sample.completion.tokens_T, longer.completion.tokens_T[:length])
        assert_same(sample.completion.log_prob_T, longer.completion.log_prob_T[:length])
        if places:
            assert sample.completion.finished
            output = policy.tokenizer.decode(sample.completion.tokens_T, skip_special_tokens=True)
            assert any(output.endswith(stop) for stop in policy.sampler.stop)
    assert any("red" in s.text for s in free) and any("good bad" in s.text for s in free)


def test_special_token_in_stop_string_ends_the_text():
    def sample(stop: str, special_tokens: list[str]) -> list[Sample]:
        model = make_tiny_language_model()
        model.tokenizer.add_tokens([AddedToken(token, special=True) for token in special_tokens], special_tokens=True)
        return make_perturbed_policy(model=model, max_new_tokens=20, stop=[stop]).sample(ASKED * 4, range(16))

    tokens = next(row for row in get_tokens(sample("zebra", [])) if len(row) > 3 and min(row[:2]) >= 3)
    first, second = (WORDS[token - 3] for token in tokens[:2])
    for stop in (second, f"{first} {second}"):
        samples = sample(stop, [second])
        assert tokens[:2] in get_tokens(samples)
        assert get_tokens(samples) == get_tokens(sample(stop, []))
        assert not any(second in sample.text.split() for sample in samples)


def test_stop_string_search_uses_only_last_tokens(monkeypatch):
    model = make_tiny_language_model()
    model.tokenizer.eos_token = model.transformer.generation_config.eos_token_id = None
    policy = make_perturbed_policy(model=model, max_new_tokens=24, stop=["zebra"])
    decode, lengths = policy.tokenizer.decode, []

    def counting(tokens: Any, **options: Any) -> str:
        lengths.append(len(tokens))
        return decode(tokens, **options)

    monkeypatch.setattr(policy.tokenizer, "decode", counting)
    policy.sample(ASKED[:1], SEEDS[:1])
    assert max(lengths[:-1]) == 1 + len("zebra") and lengths[-1] == 24


@pytest.mark.slow
def test_compiled_sampling_matches_eager_with_few_shapes(monkeypatch):
    shapes = []

    def backend(graph: Any, inputs: list[Any]) -> Any:
        shapes.append(inputs[0].shape)
        return graph.forward

    use_compile_backend(monkeypatch, backend)
    plain, fast = (make_perturbed_policy(batch_size=4, compile=compile) for compile in (False, True))
    for rows in (4, 3, 4, 2):
        expected, samples = (policy.sample(ASKED[-rows:], SEEDS[-rows:]) for policy in (plain, fast))
        assert get_tokens(samples) == get_tokens(expected)
        assert_same(stack_recorded(samples), stack_recorded(expected))
    assert len(shapes) == 2  # batches of 4 and of 2


def test_uncompilable_model_samples_eagerly(caplog):
    policy = make_perturbed_policy(model=make_mamba(), compile=True)
    assert get_tokens(policy.sample(ASKED, SEEDS)) == get_tokens(policy.sample(ASKED, SEEDS))
    assert caplog.text.count("model.compile has no effect: transformers does not support it for MambaForCausalLM") == 1


def test_per_pass_weight_casting_on_gpu_warns(caplog):
    gpu, cpu = torch.device("cuda"), torch.device("cpu")
    check_weights_dtype(torch.bfloat16, torch.bfloat16, gpu)
    check_weights_dtype(torch.float32, torch.float32, gpu)
    check_weights_dtype(torch.float32, torch.bfloat16, cpu)
    assert not caplog.text
    check_weights_dtype(torch.float32, torch.bfloat16, gpu)
    assert "the model's weights are in float32, but it computes in bfloat16" in caplog.text


def test_pad_token_defaults_to_eos(caplog):
    with caplog.at_level("INFO", logger="raftdiff"):
        bare = make_perturbed_policy(model=make_tiny_language_model(pad=None))
    assert "no padding token" in caplog.text
    bare.sampler.stop = ["red"]
    whole = make_perturbed_policy(stop=["red"])
    assert get_tokens(bare.sample(ASKED, SEEDS)) == get_tokens(whole.sample(ASKED, SEEDS))


@pytest.mark.integration
def test_generation_without_eos_runs_to_max_length(caplog):
    model = make_tiny_language_model()
    model.tokenizer.eos_token = model.transformer.generation_config.eos_token_id = None
    policy = make_perturbed_policy(model=model, max_new_tokens=30)
    assert "no EOS token" in caplog.text
    samples = policy.sample(ASKED * 4, range(16))
    assert {len(row) for row in get_tokens(samples)} == {30} and not any(s.completion.finished for s in samples)
    (own,) = policy.output_encoder.encode(ASKED[:1], ["good"])
    assert get_tokens([own]) == [[GOOD]]


@pytest.mark.integration
def test_chat_template_is_applied_if_present():
    template = "{% for m in messages %}one {{ m['content'] }}{% endfor %}{% if add_generation_prompt %} two{% endif %}"
    chatting = make_perturbed_policy(model=make_tiny_language_model(template=template))
    plain = make_perturbed_policy()
    wrapped = [Prompt(text=f"one {prompt.text} two") for prompt in ASKED]
    assert get_tokens(chatting.sample(ASKED, SEEDS)) == get_tokens(plain.sample(wrapped, SEEDS))
    silent = make_perturbed_policy(model=make_tiny_language_model(template=template), chat=False)
    assert get_tokens(silent.sample(ASKED, SEEDS)) == get_tokens(plain.sample(ASKED, SEEDS))


def test_overlong_prompt_is_rejected_early():
    policy = make_perturbed_policy()
    policy.sampler.check_prompts([Prompt(text="a " * (CONTEXT - 8))])
    long = Prompt(text="a " * (CONTEXT - 7))
    with pytest.raises(
        ConfigError, match=rf"has {CONTEXT - 7} tokens, and with 8 more .* {CONTEXT}; lower max_new_tokens"
    ):
        policy.sampler.check_prompts([*ASKED, long])
    with pytest.raises(ConfigError, match="has no tokens"):
        policy.sampler.check_prompts([Prompt(text=" ")])


def test_empty_and_nan_samples_are_invalid():
    policy = make_perturbed_policy(max_new_tokens=2)
    invalid_reasons = {(s.text == "", s.invalid_reason) for s in policy.sample(ASKED * 8, range(32))}
    assert invalid_reasons == {(True, "empty completion"), (False, None)}
    policy.model.lm_head.weight.data[3] = math.nan
    assert {s.invalid_reason for s in policy.sample(ASKED, SEEDS)} == {"log-probabilities that are not finite"}


def test_token_count_is_batch_invariant():
    policy = make_perturbed_policy()
    samples = policy.sample(ASKED, SEEDS)
    count = sum(len(p.text.split()) for p in ASKED) + sum(map(len, get_tokens(samples)))
    assert policy.passes == count
    with torch.no_grad():
        policy.log_prob(samples, [None] * 4)
    assert policy.passes == 2 * count
    policy.per_sample_loss(samples[:2], policy.draw_noise(samples[:2], GENERATOR))
    policy.per_sample_loss(samples[2:], policy.draw_noise(samples[2:], GENERATOR))
    assert policy.passes == 5 * count


@pytest.mark.integration
def test_oom_halves_batch(monkeypatch):
    policy = make_perturbed_policy(batch_size=4)
    expected = get_tokens(policy.sample(ASKED, SEEDS))
    generate, asked = policy.model.generate, []

    def short_of_memory(**arguments: Any) -> Any:
        asked.append(len(arguments["input_ids"]))
        if asked[-1] > 1:
            raise torch.OutOfMemoryError("full")
        return generate(**arguments)

    monkeypatch.setattr(policy.model, "generate", short_of_memory)
    assert get_tokens(policy.sample(ASKED, SEEDS)) == expected
    assert asked == [4, 2, 1, 1, 1, 1] and policy.sampler.batch_size == 1


# -- training ----------------------------------------------------------------------------------------------------------


@every_family
def test_gradients_reach_only_adapter(family: str):
    policy = make_perturbed_policy(family)
    samples = policy.sample(ASKED, SEEDS)
    policy.per_sample_loss(samples, policy.draw_noise(samples, GENERATOR)).sum().backward()
    own = {id(p) for p in policy.parameters()}
    for name, parameter in policy.model.named_parameters():
        assert (parameter.grad is not None and bool(parameter.grad.any())) == (id(parameter) in own), name
    assert all(p.dtype == torch.float32 for p in policy.parameters())


@every_family
def test_reference_equals_base_model(family: str):
    plain, policy = make_tiny_language_model(family).transformer, make_perturbed_policy(family)
    ids = torch.tensor([[2, 3, 4]])
    with torch.no_grad(), policy.reference():
        assert_same(policy.model(ids).logits, plain(ids).logits)
    assert not torch.allclose(policy.model(ids).logits, plain(ids).logits, atol=1e-2)
    with pytest.raises(RuntimeError), policy.reference():
        raise RuntimeError
    assert not torch.allclose(policy.model(ids).logits, plain(ids).logits, atol=1e-2)


def test_adapter_init_is_identity_and_deterministic():
    one, other = (
        LanguagePolicy(make_tiny_language_model(), AdapterConfig(rank=2, targets="attention")) for _ in range(2)
    )
    ids = torch.tensor([[2, 3, 4]])
    assert_same(one.model(ids).logits, make_tiny_language_model().transformer(ids).logits)
    state = other.adapter_state()
    assert all(torch.equal(tensor, state[name]) for name, tensor in one.adapter_state().items())


@every_family
def test_adapter_state_round_trips_and_rejects_other_shapes(family: str):
    policy, fresh = (
        make_perturbed_policy(family),
        LanguagePolicy(make_tiny_language_model(family), AdapterConfig(rank=2, targets="attention")),
    )
    fresh.load_adapter(policy.adapter_state())
    ids = torch.tensor([[2, 3, 4]])
    assert_same(fresh.model(ids).logits, policy.model(ids).logits)
    with pytest.raises(WeightsError, match="another rank or base"):
        make_perturbed_policy(family, adapter=AdapterConfig(rank=3, targets="attention")).load_adapter(
            policy.adapter_state()
        )
    other = make_perturbed_policy("gpt2" if family != "gpt2" else "llama")
    with pytest.raises(WeightsError, match="is only on one side"):
        other.load_adapter(policy.adapter_state())


@pytest.mark.parametrize(
    ("family", "targets", "layers"),
    [
        ("llama", "attention", {"q_proj", "k_proj", "v_proj", "o_proj"}),
        ("llama", "linear", {"q_proj", "k_proj", "v_proj", "o_proj", "gate_proj", "up_proj", "down_proj"}),
        ("llama", ["v_proj"], {"v_proj"}),
        ("gpt2", "attention", {"c_attn", "attn.c_proj"}),
        ("gpt2", "linear", {"c_attn", "attn.c_proj", "c_fc", "mlp.c_proj"}),
        ("qwen2", "all", {"q_proj", "k_proj", "v_proj", "o_proj", "gate_proj", "up_proj", "down_proj"}),
    ],
)
def test_lora_targets_select_layers(family: str, targets: Any, layers: set[str]):
    policy = make_perturbed_policy(family, adapter=AdapterConfig(rank=2, targets=targets))
    carrying = {name.split(".lora_")[0] for name in policy.adapter_state()}
    assert {layer for layer in layers if any(n.endswith(f".{layer}") for n in carrying)} == layers
    assert all(any(name.endswith(f".{layer}") for layer in layers) for name in carrying)


def test_unknown_lora_targets_are_rejected():
    with pytest.raises(ConfigError, match=r"no layer is called \['to_q'\]; linear layers here: c_attn, c_fc, c_proj"):
        make_perturbed_policy("gpt2", adapter=AdapterConfig(targets=["to_q"]))


@pytest.mark.integration
@every_family
def test_gradient_checkpointing_keeps_gradients_without_dropout(family: str):
    def gradients(**settings: Any) -> list[torch.Tensor]:
        policy = make_perturbed_policy(family, **settings)
        samples = policy.sample(ASKED, SEEDS)
        policy.per_sample_loss(samples, policy.draw_noise(samples, GENERATOR)).sum().backward()
        assert get_tokens(policy.sample(ASKED, SEEDS)) == get_tokens(samples)
        return [p.grad for p in policy.parameters() if p.grad is not None]

    plain, checkpointed = gradients(), gradients(gradient_checkpointing=True)
    assert len(plain) == len(checkpointed)
    assert all(torch.allclose(a, b, atol=1e-5) for a, b in zip(plain, checkpointed, strict=True))


def test_gradient_checkpointing_recomputes_layers():
    policy = make_perturbed_policy(gradient_checkpointing=True)
    samples = policy.sample(ASKED, SEEDS)
    calls: list[int] = []
    policy.model.model.layers[0].self_attn.register_forward_hook(lambda *_: calls.append(1))
    error = policy.per_sample_loss(samples, policy.draw_noise(samples, GENERATOR)).sum()
    assert len(calls) == 1
    error.backward()
    assert len(calls) == 2


def test_lora_dropout_is_training_only():
    policy = make_perturbed_policy(adapter=AdapterConfig(rank=2, dropout=0.5, targets="attention"))
    samples = policy.sample(ASKED, SEEDS)
    noise = policy.draw_noise(samples, GENERATOR)
    assert not torch.equal(policy.per_sample_loss(samples, noise), policy.per_sample_loss(samples, noise))
    with torch.no_grad():
        assert_same(policy.per_sample_loss(samples, noise), policy.per_sample_loss(samples, noise))
    assert get_tokens(policy.sample(ASKED, SEEDS)) == get_tokens(samples)


@pytest.mark.integration
def test_gradient_checkpointing_replays_dropout_after_reference_pass():
    gradients = []
    for checkpointing in (False, True):
        policy = perturb_policy(
            make_perturbed_policy(
                adapter=AdapterConfig(rank=2, dropout=0.5, targets="attention"), gradient_checkpointing=checkpointing
            )
        )
        samples = policy.sample(ASKED, SEEDS)
        torch.manual_seed(0)
        loss_B = policy.per_sample_loss(samples, policy.draw_noise(samples, GENERATOR))
        with torch.no_grad(), policy.reference():
            policy.per_sample_loss(samples, policy.draw_noise(samples, GENERATOR))
        gradients.append(torch.autograd.grad(loss_B.sum(), policy.parameters()))
    for plain, checkpointed in zip(*gradients, strict=True):
        torch.testing.assert_close(checkpointed, plain, atol=1e-5, rtol=1e-4)


def test_lora_and_value_head_init_preserve_global_rng():
    model = make_tiny_language_model()
    before = torch.get_rng_state()
    LanguagePolicy(model, AdapterConfig(rank=2, targets="attention"), value_head=True)
    assert torch.equal(torch.get_rng_state(), before)


def test_lora_with_dropout_is_exported(tmp_path: Path):
    policy = perturb_policy(make_perturbed_policy(adapter=AdapterConfig(rank=2, dropout=0.5, targets="attention")))
    policy.export(tmp_path)
    again = LanguagePolicy(make_tiny_language_model(), AdapterConfig(init_from=str(tmp_path)))
    for name, tensor in again.adapter_state().items():
        assert torch.equal(tensor, policy.adapter_state()[name])


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_bf16_sampling_and_training_share_compute_dtype(dtype: torch.dtype):
    model = make_tiny_language_model()
    policy = make_perturbed_policy(model=replace(model, transformer=model.transformer.to(dtype)), precision="bf16")
    samples = policy.sample(ASKED, SEEDS)
    log_prob_BT = policy.log_prob(samples, [None] * 4)
    off = float(((log_prob_BT.detach() - stack_recorded(samples)).exp() - 1).abs().max())
    assert off <= policy.log_prob_rounding == 0.25
    assert make_perturbed_policy().log_prob_rounding == 1e-4
    log_prob_BT.sum().backward()
    assert all(p.grad is not None and p.grad.isfinite().all() for p in policy.parameters())


# -- the value head ----------------------------------------------------------------------------------------------------


def test_value_head_predicts_before_each_token():
    policy = make_perturbed_policy(value_head=True)
    samples = policy.sample(ASKED, SEEDS)
    log_prob_BT, value_BT = policy.log_prob_and_value(samples)
    assert_same(log_prob_BT, stack_recorded(samples))
    assert_same(value_BT, stack_recorded(samples, "value_T"))
    with torch.no_grad(), policy.reference():
        reference_BT = policy.log_prob(samples, [None] * 4)
    assert_same(reference_BT, stack_recorded(samples, "reference_log_prob_T"))
    assert not torch.allclose(reference_BT, stack_recorded(samples), atol=1e-2)
    first = replace(samples[0].completion, tokens_T=samples[0].completion.tokens_T[:1])
    _, alone_BT = policy.log_prob_and_value([replace(samples[0], completion=first)])
    assert_same(alone_BT[0], value_BT[0, :1])  # what follows is not known to it


@pytest.mark.integration
def test_value_head_is_zero_initialized_trained_saved_and_not_exported(tmp_path):
    policy = LanguagePolicy(
        make_tiny_language_model(), AdapterConfig(rank=2, targets="attention"), max_new_tokens=8, value_head=True
    )
    samples = policy.sample(ASKED, SEEDS)
    assert not policy.log_prob_and_value(samples)[1].any()
    perturb_policy(policy)
    (policy.log_prob_and_value(samples)[1] - 1).square().sum().backward()
    assert all(p.grad is not None and p.grad.any() for p in policy.parameters())
    state = policy.adapter_state()
    assert {name for name in state if "value" in name} == {"value_head.weight", "value_head.bias"}
    again = LanguagePolicy(
        make_tiny_language_model(), AdapterConfig(rank=2, targets="attention"), max_new_tokens=8, value_head=True
    )
    again.load_adapter(state)
    assert_same(again.log_prob_and_value(samples)[1], policy.log_prob_and_value(samples)[1])
    policy.export(tmp_path, {})
    trained = LanguagePolicy(make_tiny_language_model(), AdapterConfig(init_from=str(tmp_path))).adapter_state()
    assert trained.keys() == {name for name in state if "value" not in name}
    with pytest.raises(WeightsError, match="value_head"):
        make_perturbed_policy().load_adapter(state)


def test_values_require_value_head():
    [sample] = make_perturbed_policy().sample(ASKED[:1], SEEDS[:1])
    assert sample.completion.value_T is None and sample.completion.reference_log_prob_T is None


# -- export ------------------------------------------------------------------------------------------------------------


@every_family
def test_exported_adapter_matches_in_peft(family: str, tmp_path: Path):
    policy, ids = make_perturbed_policy(family), torch.tensor([[2, 3, 4, 5]])
    make_tiny_language_model(family).save_pretrained(tmp_path / "base")
    policy.export(tmp_path / "lora", {"base_model": "some/base"})
    settings = json.loads((tmp_path / "lora" / "adapter_config.json").read_text())
    assert settings["task_type"] == "CAUSAL_LM" and settings["base_model_name_or_path"] == "some/base"
    base = AutoModelForCausalLM.from_pretrained(tmp_path / "base")
    with torch.no_grad():
        assert_same(PeftModel.from_pretrained(base, tmp_path / "lora").eval()(ids).logits, policy.model(ids).logits)


@pytest.mark.integration
def test_export_leaves_policy_unchanged(tmp_path):
    policy = make_perturbed_policy()
    before, passes = policy.sample(ASKED, SEEDS), policy.passes
    policy.export(tmp_path, {})
    assert policy.passes == passes and get_tokens(policy.sample(ASKED, SEEDS)) == get_tokens(before)
    samples = policy.sample(ASKED, SEEDS)
    policy.per_sample_loss(samples, policy.draw_noise(samples, GENERATOR)).sum().backward()
    assert all(p.grad is not None and p.grad.any() for p in policy.parameters())


def test_export_mismatch_names_layer(tmp_path):
    def corrupt(model: Any, incompatible_keys: Any) -> None:
        model.model.layers[0].self_attn.q_proj.lora_B["check"].weight.data[0] += 1

    policy = make_perturbed_policy()
    policy.model.register_load_state_dict_post_hook(corrupt)
    with pytest.raises(ExportMismatchError, match=r"its transformer\.model\.layers\.0\.self_attn\.q_proj differs"):
        policy.export(tmp_path, {})


def test_adapter_merges_and_unloads(tmp_path):
    policy = make_perturbed_policy()
    policy.export(tmp_path, {})
    ids = torch.tensor([[2, 3, 4]])
    aligned = policy.model(ids).logits
    fresh = make_tiny_language_model()
    base = fresh.transformer(ids).logits
    load_lora(fresh, str(tmp_path))
    torch.testing.assert_close(fresh.transformer(ids).logits, aligned, atol=1e-5, rtol=1e-5)
    LanguagePolicy(fresh, AdapterConfig(rank=2, targets="attention"))  # and can carry another
    with pytest.raises(WeightsError, match="does not fit"):
        load_lora(make_tiny_language_model("gpt2"), str(tmp_path))
    assert remove_policy_lora(policy.pipeline)
    assert_same(policy.model(ids).logits, base)


@every_family
def test_model_with_adapter_is_rejected_until_unloaded(family: str):
    model = make_tiny_language_model(family)
    LanguagePolicy(model, AdapterConfig(rank=2, targets="attention"))
    with pytest.raises(ConfigError, match="already carries the LoRA 'raftdiff'"):
        LanguagePolicy(model, AdapterConfig(rank=2, targets="attention"))
    assert remove_policy_lora(model)
    LanguagePolicy(model, AdapterConfig(rank=2, targets="attention"))


# -- own texts ---------------------------------------------------------------------------------------------------------


def test_user_texts_get_eos_token_and_loss():
    policy = make_perturbed_policy()
    [sample, other] = policy.output_encoder.encode(ASKED[:2], ["good red", "good"])
    assert get_tokens([sample, other]) == [[GOOD, RED, 1], [GOOD, 1]]
    assert sample.id != other.id and sample.text == "good red"
    loss_B = policy.per_sample_loss([sample, other], policy.draw_noise([sample, other], GENERATOR))
    assert_same(loss_B, torch.stack([-compute_reference_log_probs(policy, s).sum() for s in (sample, other)]))
    with pytest.raises(DataError, match="has no tokens"):
        policy.output_encoder.encode(ASKED[:1], [" "])
    with pytest.raises(ConfigError, match="shorten the completion"):
        policy.output_encoder.encode(ASKED[:1], ["a " * CONTEXT])


def test_image_sample_is_rejected():
    image = Sample(id="x", prompt=ASKED[0], seed=0, latents=torch.zeros(1, 2, 2))
    with pytest.raises(DataError, match="sample x has no tokens"):
        make_perturbed_policy().per_sample_loss([image], make_perturbed_policy().draw_noise([image], GENERATOR))


# -- loading and settings ----------------------------------------------------------------------------------------------


@pytest.mark.processor
@every_family
def test_saved_model_loads_with_its_tokenizer(tmp_path, family: str):
    make_tiny_language_model(family).save_pretrained(tmp_path)
    loaded = load_language_model(ModelConfig(modality="text", path=str(tmp_path)))
    saved = make_tiny_language_model(family)
    ids = loaded.tokenizer("a b c", return_tensors="pt").input_ids
    assert_same(loaded.transformer(ids).logits, saved.transformer(ids).logits)
    half = load_language_model(ModelConfig(modality="text", path=str(tmp_path), dtype="bf16"))
    assert half.transformer.dtype == torch.bfloat16


def test_unloadable_model_is_rejected(tmp_path):
    def get_error_message(path: Path) -> str:
        with pytest.raises(WeightsError) as caught:
            load_language_model(ModelConfig(modality="text", path=str(path)))
        assert "\n" not in str(caught.value)
        return str(caught.value)

    assert "there is no such folder" in get_error_message(tmp_path / "nowhere")
    (tmp_path / "empty").mkdir()
    assert "cannot be loaded" in get_error_message(tmp_path / "empty")
    folder = tmp_path / "whole"
    make_tiny_language_model().save_pretrained(folder)
    config = json.loads((folder / "config.json").read_text())
    (folder / "config.json").write_text(json.dumps(config | {"num_hidden_layers": 3}))
    assert "weights are missing, such as model.layers.2" in get_error_message(folder)
    (folder / "config.json").write_text(json.dumps(config))
    torch.save({}, folder / "pytorch_model.bin")
    (folder / "model.safetensors").unlink()
    assert "cannot be loaded" in get_error_message(folder)
    BertConfig(architectures=["BertForMaskedLM"]).save_pretrained(tmp_path / "bert")  # rejected without its weights
    assert "is a text encoder (BertForMaskedLM), but a causal language model is needed" in get_error_message(
        tmp_path / "bert"
    )


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16, torch.float32])
def test_export_check_is_exact_in_any_precision(dtype: torch.dtype, tmp_path):
    language_model = make_tiny_language_model()
    language_model.transformer.to(dtype)
    policy = perturb_policy(LanguagePolicy(language_model, AdapterConfig(rank=2, targets="attention")), size=0.003)
    ids = torch.tensor([[3, 4, 5, 6]])
    with torch.no_grad(), policy.reference():
        base = policy.model(ids).logits.float()
    policy.export(tmp_path)
    # In bf16, rounding moves the outputs by 1%, and this small change of them by 29%.
    policy.adapter.check(tmp_path, lambda: policy.model(ids).logits.float() - base)


def test_nongenerative_model_is_rejected():
    model = BertModel(BertConfig(vocab_size=12, hidden_size=12, intermediate_size=8, num_hidden_layers=1))
    with pytest.raises(ConfigError, match="BertModel .* language model"):
        LanguagePolicy(LanguageModel(transformer=model, tokenizer=make_tiny_tokenizer()))


def test_full_fine_tuning_and_missing_kernels_are_rejected():
    with pytest.raises(ConfigError, match="adapter.method: full is for images"):
        make_perturbed_policy(adapter=AdapterConfig(method="full"))
    for attention, words in (("xformers", "is for images"), ("flash", "needs an NVIDIA GPU")):
        config = RunConfig.model_validate({"model": {"modality": "text", "attention": attention}})
        with pytest.raises(ConfigError, match=words):
            LanguagePolicy.from_config(config, make_tiny_language_model())


@pytest.mark.parametrize(
    ("modality", "settings", "key"),
    [
        ("text", {"model": {"scheduler": "DDIMScheduler"}}, "model.scheduler"),
        ("text", {"model": {"height": 64}}, "model.height"),
        ("text", {"sampling": {"num_inference_steps": 10}}, "sampling.num_inference_steps"),
        ("text", {"sampling": {"guidance_scale": 2.0}}, "sampling.guidance_scale"),
        ("text", {"training": {"snr_gamma": 5.0}}, "training.snr_gamma"),
        ("text", {"evaluation": {"guidance_scales": [1.0]}}, "evaluation.guidance_scales"),
        ("image", {"sampling": {"temperature": 0.5}}, "sampling.temperature"),
        ("image", {"sampling": {"stop": ["x"]}}, "sampling.stop"),
        ("image", {"model": {"chat_template": False}}, "model.chat_template"),
    ],
)
def test_settings_of_other_modality_are_rejected(modality: str, settings: dict, key: str):
    model = {"modality": modality} | settings.pop("model", {})
    with pytest.raises(ValueError, match=f"{key}: not available for model.modality: {modality}; remove it"):
        RunConfig.model_validate({"model": model} | settings)


def test_compiled_training_matches_eager():
    plain = make_tiny_language_model().transformer
    assert LanguageModel(transformer=torch.compile(plain), tokenizer=make_tiny_tokenizer()).transformer is plain


def test_base_model_dropout_is_disabled_in_training():
    sizes = {"hidden_size": 16, "ffn_dim": 32, "num_hidden_layers": 2, "num_attention_heads": 2, "dropout": 0.5}
    config = OPTConfig(vocab_size=3 + len(WORDS), word_embed_proj_dim=16, max_position_embeddings=CONTEXT, **sizes)
    model = LanguageModel(transformer=OPTForCausalLM(config).train(), tokenizer=make_tiny_tokenizer())
    policy = make_perturbed_policy(model=model)
    samples = policy.sample(ASKED, SEEDS)
    own = pad_rows([policy.log_prob([s], [0])[0].detach() for s in samples])[0]
    torch.testing.assert_close(own[:, : stack_recorded(samples).shape[1]], stack_recorded(samples), atol=1e-4, rtol=0)


def make_mamba() -> LanguageModel:
    sizes = {"hidden_size": 16, "state_size": 4, "num_hidden_layers": 1, "time_step_rank": 2}
    model = MambaForCausalLM(MambaConfig(vocab_size=3 + len(WORDS), **sizes))
    return LanguageModel(transformer=model, tokenizer=make_tiny_tokenizer())


@pytest.mark.parametrize("targets", ["attention", "linear", "all"])
def test_default_lora_targets_skip_layers_peft_rejects(targets: str):
    policy = make_perturbed_policy(model=make_mamba(), adapter=AdapterConfig(rank=2, targets=targets))
    layers = {name.split(".lora_")[0].rsplit(".", 1)[-1] for name in policy.adapter_state()}
    assert {"in_proj", "x_proj"} <= layers and not layers & {"out_proj", "conv1d"}
    with pytest.raises(ConfigError, match=r"\Aadapter.targets: .* out_proj of MambaForCausalLM, .*\Z"):
        make_perturbed_policy(model=make_mamba(), adapter=AdapterConfig(rank=2, targets=["out_proj"]))


def test_remote_code_is_never_run(tmp_path, monkeypatch):
    monkeypatch.setattr("builtins.input", lambda *_: "y")
    ran = tmp_path / "ran"
    (tmp_path / "config.json").write_text(
        json.dumps({"model_type": "own", "auto_map": {"AutoConfig": "own.Own", "AutoModelForCausalLM": "own.Own"}})
    )
    (tmp_path / "own.py").write_text(f"open({str(ran)!r}, 'w')\nclass Own: pass\n")
    make_tiny_tokenizer().save_pretrained(tmp_path)
    with pytest.raises(WeightsError, match=r"\Athe language model .* \(auto_map\).*\Z"):
        load_language_model(ModelConfig(modality="text", path=str(tmp_path)))
    assert not ran.exists()


@pytest.mark.integration
@pytest.mark.processor
def test_multi_epoch_round_caches_reference_and_resume_is_exact():
    def begin() -> Learner:
        config = TrainingConfig(learning_rate=0.05, batch_size=2, epochs=3)
        return make_learner(make_perturbed_policy(), make_dpo(), config, seed=0)

    whole, resumed, states = begin(), begin(), {}
    samples = whole.policy.sample([*ASKED, *ASKED, *ASKED], range(12))
    pairs = [Example(sample=samples[i], others=(Example(sample=samples[i + 4]),)) for i in range(8)]
    once, whole.policy.sampler.passes = whole.policy.passes, 0
    whole.train(pairs, round=1, after_step=lambda step, _: states.setdefault(step, deepcopy(whole.state())))
    paired = [sample for pair in pairs for sample in pair.samples]
    tokens = sum(whole.policy.length(s.prompt) + len(sampler.get_completion(s).tokens_T) for s in paired)
    assert whole.policy.passes == 3 * 3 * tokens + once
    resumed.load_state(states[5])
    resumed.train(pairs, round=1, first_step=5)
    assert all(map(torch.equal, resumed.weights.parameters, whole.weights.parameters))
