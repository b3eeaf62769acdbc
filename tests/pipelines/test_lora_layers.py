"""LoRA layers that add their update in place, or merge it."""

from __future__ import annotations

import copy

import pytest
import torch
from peft import LoraConfig, inject_adapter_in_model

from raftdiff.config.schema import AdapterConfig, RunConfig
from raftdiff.pipelines.diffusion.policy import DiffusionPolicy
from raftdiff.pipelines.lora.layers import merge_in_forward, merge_once, merge_weight, use_in_place_layers
from raftdiff.pipelines.lora.lora import lora_enabled
from raftdiff.runtime import _compat
from raftdiff.runtime.devices import memory
from raftdiff.runtime.devices.precision import DTYPES
from raftdiff.stages.sampling import sample_candidates
from support.gpu import GPU, needs_gpu
from support.policies import PROMPTS, SEEDS, SIZE, build, perturb_adapter


def make_policy(method: str = "lora", device: object = "cpu", dtype: str = "bf16") -> DiffusionPolicy:
    pipeline = build("sd-eps").to(device, DTYPES[dtype])
    adapter = AdapterConfig(rank=2, alpha=4, method=method, targets="all")
    return DiffusionPolicy(
        pipeline, adapter, call_kwargs=SIZE, num_inference_steps=2, guidance_scale=1.0, precision=dtype
    )


def record_unmerged_calls(policy: DiffusionPolicy) -> list[str]:
    calls = []
    for name, module in policy.denoiser.named_modules():
        if name.endswith(("attn1.to_q.lora_A.raftdiff", "down_blocks.0.resnets.0.conv1.lora_A.raftdiff")):
            module.register_forward_hook(lambda *_, name=name: calls.append(name))
    return calls


def make_layer(update_size: float) -> torch.nn.Module:
    """Return a bf16 layer with a LoRA whose update has this norm, relative to the weight's."""
    torch.manual_seed(0)
    config = LoraConfig(r=16, lora_alpha=32, target_modules=["0"], init_lora_weights=False)
    [layer] = inject_adapter_in_model(config, torch.nn.Sequential(torch.nn.Linear(128, 128)))
    layer.requires_grad_(False)
    layer.weight.normal_(std=0.05)  # as in trained layers; small weights are the ones that keep small updates
    layer.lora_B.default.weight *= update_size * layer.weight.norm() / layer.get_delta_weight("default").norm()
    return layer.bfloat16()


def add_lora(base: torch.nn.Module) -> torch.nn.Module:
    config = LoraConfig(r=2, lora_alpha=6, target_modules=["0"], init_lora_weights=False)
    [layer] = inject_adapter_in_model(config, torch.nn.Sequential(base))
    return layer


def record_operators(function) -> list[tuple[str, tuple[int, ...]]]:
    """Return the name of each operator that a function runs, with the shape of its first argument."""
    names = []

    class Recorder(_compat.get_dispatch_mode_class()):
        def __torch_dispatch__(self, operator, types, args=(), kwargs=None):
            names.append((operator.__name__.partition(".")[0], tuple(getattr(args[0], "shape", ()))))
            return operator(*args, **(kwargs or {}))

    with Recorder():
        function()
    return names


BASE_LAYERS = {
    "linear": (lambda: torch.nn.Linear(8, 6), (2, 5, 8)),
    "convolution": (lambda: torch.nn.Conv2d(4, 6, 3, stride=2, padding=1), (2, 4, 8, 8)),
}


@pytest.mark.parametrize("kind", BASE_LAYERS)
def test_in_place_layer_has_the_outputs_and_gradients_of_peft(kind):
    make_base, shape = BASE_LAYERS[kind]
    original = add_lora(make_base()).double()
    in_place = copy.deepcopy(original)
    use_in_place_layers(in_place)
    assert type(in_place) is not type(original)
    x = torch.randn(shape, dtype=torch.float64, requires_grad=True)

    def differentiate(layer: torch.nn.Module) -> list[torch.Tensor]:
        output = layer(x)
        inputs = [x, layer.lora_A.default.weight, layer.lora_B.default.weight]
        return [output, *torch.autograd.grad(output.sin().sum(), inputs)]

    torch.testing.assert_close(differentiate(in_place), differentiate(original))


@pytest.mark.parametrize("kind", BASE_LAYERS)
@pytest.mark.parametrize(("dtype", "num_casts"), [(torch.bfloat16, 0), (torch.float32, 1)])
def test_training_pass_casts_only_activations_in_fp32(kind, dtype, num_casts):
    make_base, shape = BASE_LAYERS[kind]
    layer = add_lora(make_base())
    layer.base_layer.bfloat16()
    x = torch.randn(shape).to(dtype)

    def count_casts() -> int:
        with torch.autocast("cpu", torch.bfloat16):
            operators = record_operators(lambda: layer(x))
        return sum(name == "_to_copy" and torch.Size(size).numel() == x.numel() for name, size in operators)

    assert count_casts() == 2
    use_in_place_layers(layer)
    assert count_casts() == num_casts


@pytest.mark.parametrize("memory_format", [torch.contiguous_format, torch.channels_last])
def test_merged_convolution_keeps_its_memory_format(memory_format):
    layer = add_lora(torch.nn.Conv2d(4, 6, 3))
    layer.base_layer.to(memory_format=memory_format)
    merged = merge_weight(layer)
    assert merged.is_contiguous(memory_format=memory_format)
    torch.testing.assert_close(merged, layer.weight + layer.get_delta_weight("default"))


@pytest.mark.parametrize(("dtype", "update_size"), [(torch.bfloat16, 1e-4), (torch.float16, 1e-5)])
def test_merged_copy_keeps_an_update_far_below_the_rounding(dtype, update_size):
    torch.manual_seed(0)
    layer = add_lora(torch.nn.Linear(2048, 2048)).requires_grad_(False)
    layer.base_layer.to(dtype).weight.uniform_(0.5, 1.0)
    layer.lora_B.default.weight *= update_size / layer.get_delta_weight("default").std()
    update = layer.get_delta_weight("default")
    base = layer.weight.clone()
    assert torch.equal((base + update).to(dtype), base)
    with merge_once([layer]):
        merged = layer.weight.clone()
    assert float(((merged.float() - base) * update).sum() / update.square().sum()) == pytest.approx(1, abs=0.02)
    assert torch.equal(layer.weight, base)
    with merge_once([layer]):
        assert torch.equal(layer.weight, merged)


def test_merged_copy_of_an_untrained_lora_is_the_base():
    layer = make_layer(0.0)
    base = layer.weight.clone()
    with merge_once([layer]):
        assert torch.equal(layer.weight, base)


def test_merged_copy_runs_the_compiled_code_of_the_base_model():
    model = torch.nn.Sequential(make_layer(0.1), torch.nn.SiLU())
    x = torch.randn(4, 128).bfloat16()
    expected = model(x)
    graphs = []
    compiled = torch.compile(lambda x: model(x), backend=lambda graph, _: graphs.append(graph) or graph)
    with lora_enabled([model], enabled=False):
        base = compiled(x)
    with merge_once([model[0]]):
        assert torch.dist(compiled(x), expected) < 0.1 * torch.dist(base, expected)
    assert len(graphs) == 1


def list_merged(model: torch.nn.Sequential) -> list[bool]:
    with merge_in_forward(model):
        return ["forward" in vars(layer) for layer in model]


def test_only_small_updates_stay_unmerged():
    model = torch.nn.Sequential(*map(make_layer, [0.1, 0.001, 0.0, 0.01]))
    assert list_merged(model) == [True, False, True, True]


def test_decision_to_merge_does_not_read_each_layer():
    model = torch.nn.Sequential(*map(make_layer, [0.1, 0.001, 0.01]))
    operators = [name for name, _ in record_operators(lambda: list_merged(model))]
    assert "_local_scalar_dense" not in operators
    assert operators.count("bmm") == 1


@pytest.mark.parametrize(("update_sizes", "merges"), [([0.1, 0.001], False), ([0.1, 0.01], True)])
def test_compiled_model_merges_all_layers_or_none(update_sizes, merges):
    model = torch.nn.Sequential(*map(make_layer, update_sizes))
    model.compile(backend="eager")
    assert list_merged(model) == [merges, merges]


@pytest.mark.parametrize("update_size", [0.1, 0.005, 0.001])
def test_merge_precision_matches_peft(update_size):
    layer = make_layer(update_size)
    x = torch.randn(2, 128, 16).bfloat16() @ layer.lora_A.default.weight  # a trained A amplifies its usual inputs
    exact = x.float() @ layer.get_delta_weight("default").float().T

    def measure_kept_fraction() -> float:
        change = layer(x).float() - layer.base_layer(x).float()
        return float((change * exact).sum() / exact.square().sum())

    unmerged = measure_kept_fraction()
    with merge_in_forward(layer):
        assert measure_kept_fraction() == pytest.approx(unmerged, abs=0.06)


def test_inputs_with_few_tokens_stay_unmerged():
    layer = make_layer(0.1)
    x = torch.randn(64, 8, 128).bfloat16()
    expected = layer(x)
    with merge_in_forward(layer):
        assert torch.equal(layer(x), expected)


def test_exception_restores_layer():
    layer = make_layer(0.1)
    x = torch.randn(1, 128, 128).bfloat16()
    expected = layer(x)
    with pytest.raises(RuntimeError), merge_in_forward(layer):
        layer(x[..., :5])
    assert torch.equal(layer(x), expected)


@pytest.mark.integration
@pytest.mark.parametrize(
    ("method", "noise_level", "merges"), [("lora", None, True), ("lora", 1.0, False), ("dora", None, False)]
)
def test_sampling_merges_except_for_trajectories_and_doras(method, noise_level, merges):
    policy = make_policy(method)
    perturb_adapter(policy)
    weights = {name: tensor.clone() for name, tensor in policy.denoiser.state_dict().items()}
    calls = record_unmerged_calls(policy)
    policy.sample(PROMPTS[:1], SEEDS[:1], noise_level=noise_level)
    assert (not calls) == merges
    torch.testing.assert_close(dict(policy.denoiser.state_dict()), weights, rtol=0, atol=0)


@pytest.mark.integration
@pytest.mark.parametrize(("dtype", "merges"), [("fp32", True), ("bf16", False)])
def test_predictions_without_gradients_merge_unless_rounding_spoils_their_differences(dtype, merges):
    policy = make_policy(dtype=dtype)
    perturb_adapter(policy)
    samples = policy.sample(PROMPTS[:1], SEEDS[:1])
    noise = policy.draw_noise(samples, torch.Generator().manual_seed(0))
    calls = record_unmerged_calls(policy)
    unmerged = policy.denoise(samples, noise).prediction
    assert calls
    with torch.no_grad():
        for method in ("denoise", "predict", "per_sample_loss"):
            calls.clear()
            getattr(policy, method)(samples, noise)
            assert (not calls) == merges, method
        merged = policy.denoise(samples, noise).prediction
        with policy.reference():
            base = policy.denoise(samples, noise).prediction
    assert torch.dist(merged, unmerged) < 0.2 * torch.dist(base, unmerged)


def count_weight_copies(device: object) -> int:
    """Count the copies of a weight that the four batches of a round compute with."""
    policy = make_policy(device=device)
    torch.nn.init.normal_(policy.parameters()[1], std=0.1)
    weight = policy.denoiser.mid_block.attentions[0].transformer_blocks[0].attn1.to_q.weight
    used = [weight.data]  # which keeps their addresses apart
    policy.denoiser.register_forward_hook(lambda *_: used.append(weight.data))
    config = RunConfig(sampling={"samples_per_prompt": 2, "batch_size": 1, "num_inference_steps": 2})
    sample_candidates(policy, PROMPTS[:2], config, 1)
    assert weight.data_ptr() == used[0].data_ptr()
    return len({tensor.data_ptr() for tensor in used}) - 1


@pytest.mark.integration
def test_round_merges_once():
    assert count_weight_copies("cpu") == 1


@needs_gpu
@pytest.mark.parametrize(("spare_fraction", "num_copies"), [(1 / 3, 1), (0, 0)])
def test_weights_are_copied_only_if_the_gpu_has_room(spare_fraction, num_copies, monkeypatch):
    monkeypatch.setattr(memory, "MAX_SPARE_FRACTION", spare_fraction)
    assert count_weight_copies(GPU) == num_copies


@pytest.mark.integration
def test_reference_leaves_frozen_weights_frozen():
    policy = make_policy()
    policy.parameters()[0].requires_grad_(False)
    with policy.reference():
        assert not policy.adapter.is_enabled
    assert [parameter.requires_grad for parameter in policy.parameters()[:2]] == [False, True]


@pytest.mark.integration
def test_untrained_lora_is_off_while_sampling():
    policy = make_policy()
    states = set()
    policy.denoiser.register_forward_hook(lambda *_: states.add(policy.adapter.is_enabled))
    policy.sample(PROMPTS[:1], SEEDS[:1])
    assert states == {False}
    assert policy.adapter.is_enabled


@needs_gpu
def test_merged_images_on_gpu_match_unmerged():
    policy = make_policy(device=GPU)
    [base] = policy.sample(PROMPTS[:1], [0])
    generator = torch.Generator().manual_seed(0)
    for parameter in policy.parameters():
        parameter.data += 0.2 * torch.randn(parameter.shape, generator=generator).to(GPU)
    [merged] = policy.sample(PROMPTS[:1], [0])
    [unmerged] = policy.runner.sample(PROMPTS[:1], [0], [torch.Generator().manual_seed(0)], 2, 1.0)
    assert torch.dist(merged.latents, unmerged.latents) < 0.2 * torch.dist(base.latents, unmerged.latents)
