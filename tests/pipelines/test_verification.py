"""The measurements of the trial step find patched models by their behavior, and accept the others."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch
from diffusers import FlowMatchLCMScheduler, StableDiffusionPipeline
from peft import LoKrConfig, inject_adapter_in_model

import raftdiff
from benchmarks import cases
from raftdiff.config.overrides import override_config
from raftdiff.config.schema import AdapterConfig
from raftdiff.core.errors import ConfigError
from raftdiff.core.registry import ALGORITHMS
from raftdiff.loop.rounds import run_rounds
from raftdiff.loop.trial import run_trial_step
from raftdiff.pipelines.diffusion.statelessness import check_stateless
from raftdiff.reporting.result import Result
from raftdiff.runtime.checks import Check, CheckLog
from support.families import CALLS, FAMILIES, PROMPTS, SEEDS, make_pipeline, make_policy, make_prompts, perturb_adapter
from support.marks import mark_slow
from support.rounding import assert_different, assert_same
from support.tiny_runs import make_pipeline_run, make_tiny_config, make_tiny_pipeline
from support.tiny_text import make_text_config, make_text_run, make_tiny_language_model

pytestmark = pytest.mark.verifies


def build_run(family: str, pipeline: Any, output: Path, **settings: Any) -> raftdiff.Run:
    config = make_tiny_config(output, rounds=1, model={"call_kwargs": CALLS[family]}, **settings)
    return make_pipeline_run(config, pipeline=pipeline)


def list_unpassed(run: raftdiff.Run) -> dict[str, Check]:
    """Take the trial step, and return the checks that have not passed, by name."""
    with run.checks.activate(strict=run.config.strict_checks):
        run_trial_step(run)
    return {check.name: check for check in run.checks if check.outcome != "passed"}


def add_noise_to_steps(pipeline: Any, scheduler: str) -> None:
    config = pipeline.scheduler.config
    if scheduler == "lcm":
        pipeline.scheduler = FlowMatchLCMScheduler.from_config(config)
    else:
        pipeline.scheduler = type(pipeline.scheduler).from_config(config, stochastic_sampling=True)


def assert_no_gain(result: Result) -> None:
    for gain in result.aligned[0].gains.values():
        assert (gain.mean, gain.low, gain.high) == (0, 0, 0)


def train_without_changing(family: str, pipeline: Any, output: Path, algorithm: str = "raft") -> Result:
    """Train at a rate whose steps are far below the resolution of any weight. The setting must be positive."""
    settings: dict[str, Any] = {"algorithm": {"name": algorithm}, "training": {"learning_rate": 1e-30, "steps": 1}}
    if algorithm == "nft":
        settings["training"]["ema_decay"] = 0.5
    return run_rounds(build_run(family, pipeline, output, **settings))


# -- a prompt and a seed fix the sample --------------------------------------------------------------------------------


@pytest.mark.integration
@pytest.mark.parametrize("algorithm", sorted(set(ALGORITHMS.names()) - {"sft", "ppo"}))  # these need data, or texts
@pytest.mark.parametrize("family", mark_slow(["sd-eps", "flux", "z-image"], except_for=("flux",)))
def test_run_without_learning_gains_exactly_zero(family: str, algorithm: str, tmp_path: Path):
    assert_no_gain(train_without_changing(family, make_pipeline(family), tmp_path, algorithm))


@pytest.mark.integration
@pytest.mark.parametrize(
    ("family", "scheduler", "algorithm"),
    [
        ("sd3", "stochastic", "raft"),
        ("flux", "lcm", "raft"),
        ("z-image", "stochastic", "reward-gradient"),
        ("flux2-klein", "lcm", "reward-gradient"),
    ],
)
def test_stochastic_flow_schedulers_gain_exactly_zero(family: str, scheduler: str, algorithm: str, tmp_path: Path):
    pipeline = make_pipeline(family)
    add_noise_to_steps(pipeline, scheduler)
    assert_no_gain(train_without_changing(family, pipeline, tmp_path, algorithm))


def test_stochastic_steps_give_same_image_in_any_batch_and_in_rollouts():
    pipeline = make_pipeline("sd3")
    add_noise_to_steps(pipeline, "stochastic")
    policy = make_policy("sd3", pipeline, num_inference_steps=3)
    samples = policy.sample(PROMPTS, SEEDS)
    [alone] = policy.sample(PROMPTS[1:2], SEEDS[1:2])
    images, _ = policy.rollout(samples, torch.ones(3, dtype=torch.long))
    assert_same(alone.latents, samples[1].latents)
    assert (255 * images[1] - alone.image).abs().max() <= 1


@pytest.mark.integration
def test_trial_takes_all_steps_only_to_find_caches(tmp_path: Path):
    """That check denoises one image twice."""

    def count_calls(steps: int) -> int:
        pipeline = make_pipeline("sd3")
        sampling = {"num_inference_steps": steps, "rollout_steps": 2}
        run = build_run("sd3", pipeline, tmp_path / str(steps), sampling=sampling)
        calls = []
        pipeline.transformer.register_forward_hook(lambda *_: calls.append(None))
        assert not list_unpassed(run)
        return len(calls)

    assert count_calls(28) - count_calls(2) == 2 * (28 - 2)


@pytest.mark.integration
def test_noise_from_global_generator_is_rejected(tmp_path: Path):
    pipeline = make_pipeline("sd-eps")
    pipeline.vae.decoder.register_forward_pre_hook(lambda _, args: (args[0] + torch.randn_like(args[0]),))
    with pytest.raises(ConfigError, match="same prompt and seed"):
        run_trial_step(build_run("sd-eps", pipeline, tmp_path))


# -- the denoiser is a function of its input ---------------------------------------------------------------------------


def cache_after_first_step(pipeline: Any) -> None:
    """Reuse the middle block's output of the first step in all later steps of a call. Single steps stay exact."""
    state: dict[str, Any] = {}

    def note_step(_: Any, args: Any) -> None:
        state["is_first"] = bool(args[1].flatten()[0] == pipeline.scheduler.timesteps.flatten()[0])

    def reuse(_: Any, args: Any, output: torch.Tensor) -> torch.Tensor:
        if state["is_first"]:
            state["output"] = output
        return state["output"]

    pipeline.unet.register_forward_pre_hook(note_step)
    pipeline.unet.mid_block.register_forward_hook(reuse)


@pytest.mark.integration
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("steps", [2, 6])
def test_cache_of_earlier_steps_is_rejected(steps: int, dtype: torch.dtype, tmp_path: Path):
    pipeline = make_pipeline("sd-eps").to(dtype)
    cache_after_first_step(pipeline)
    with pytest.raises(ConfigError, match="cache of earlier steps"):
        run_trial_step(build_run("sd-eps", pipeline, tmp_path, sampling={"num_inference_steps": steps}))


@pytest.mark.integration
@pytest.mark.parametrize(("batch_size", "affected_size"), [(3, 2), (4, 4)])
def test_token_merging_that_is_random_only_in_some_batches_is_rejected(
    batch_size: int, affected_size: int, tmp_path: Path
):
    generator = torch.Generator().manual_seed(0)

    def merge_random_columns(_: Any, args: Any, output: torch.Tensor) -> torch.Tensor:
        if len(output) != affected_size:
            return output
        return output[..., torch.randint(output.shape[-1], output.shape[-1:], generator=generator)]

    pipeline = make_pipeline("sd-eps")
    pipeline.unet.conv_in.register_forward_hook(merge_random_columns)
    with pytest.raises(ConfigError, match="token merging"):
        run_trial_step(build_run("sd-eps", pipeline, tmp_path, sampling={"batch_size": batch_size}))


@pytest.mark.integration
@pytest.mark.parametrize("family", ["sd-eps", "flux"])
def test_stateless_denoiser_in_bf16_raises_no_alarm(family: str, tmp_path: Path):
    pipeline = make_pipeline(family).to(torch.bfloat16)
    assert list_unpassed(build_run(family, pipeline, tmp_path, sampling={"num_inference_steps": 6})) == {}


@pytest.mark.integration
def test_kernels_that_round_differently_in_each_call_raise_no_alarm():
    generator = torch.Generator().manual_seed(0)

    def add_rounding(_: Any, args: Any, output: torch.Tensor) -> torch.Tensor:
        return output * (1 + 0.01 * torch.randn(output.shape, generator=generator)).to(output)

    policy = make_policy("sd-eps", make_pipeline("sd-eps").to(torch.bfloat16), num_inference_steps=6)
    policy.denoiser.conv_out.register_forward_hook(add_rounding)
    log = CheckLog()
    with log.activate(strict=True):
        check_stateless(policy.sampler, policy.sample(PROMPTS[:1], SEEDS[:1])[0], policy.machine_epsilon)
    assert {check.outcome for check in log} == {"passed"}


# -- the gradient predicts the change of the loss ----------------------------------------------------------------------


@pytest.mark.integration
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_layer_that_computes_without_gradients_is_rejected(dtype: torch.dtype, tmp_path: Path):
    pipeline = make_pipeline("flux").to(dtype)
    layer = pipeline.transformer.proj_out
    layer.forward = torch.no_grad()(layer.forward)
    with pytest.raises(ConfigError, match="get no gradient, although"):
        run_trial_step(build_run("flux", pipeline, tmp_path, adapter={"targets": "linear"}))


def test_language_model_with_detached_block_is_rejected(tmp_path: Path):
    model = make_tiny_language_model()
    model.transformer.model.layers[0].register_forward_hook(lambda _, args, output: output.detach())
    with pytest.raises(ConfigError, match="get no gradient, although"):
        run_trial_step(make_text_run(make_text_config(tmp_path), model=model))


@pytest.mark.integration
@pytest.mark.parametrize("factor", [-1.0, 10.0])
def test_wrong_backward_pass_in_first_blocks_is_rejected(factor: float, tmp_path: Path):
    def scale_gradient(_: Any, args: Any, outputs: tuple[torch.Tensor, ...]) -> tuple[torch.Tensor, ...]:
        return tuple(output.detach() + factor * (output - output.detach()) for output in outputs)

    pipeline = make_pipeline("flux")
    pipeline.transformer.transformer_blocks[0].register_forward_hook(scale_gradient)
    with pytest.raises(ConfigError, match="first half .* times what its gradient predicts"):
        run_trial_step(build_run("flux", pipeline, tmp_path, adapter={"targets": "attention"}))


@pytest.mark.integration
@pytest.mark.parametrize(
    "settings",
    [
        {"adapter": {"dropout": 0.9}},
        {"adapter": {"method": "dora"}},
        {"adapter": {"method": "full", "rank": None}},
    ],
)
def test_settings_that_change_gradients_raise_no_alarm(settings: dict[str, Any], tmp_path: Path):
    assert list_unpassed(build_run("sd-eps", make_pipeline("sd-eps"), tmp_path, **settings)) == {}


@pytest.mark.integration
@pytest.mark.parametrize(
    "family",
    [name if name in ("hidream", "hunyuan-dit") else pytest.param(name, marks=pytest.mark.slow) for name in FAMILIES],
)
def test_every_family_passes_with_all_linear_layers(family: str):
    """HiDream's experts have gradients only in training mode, and Hunyuan-DiT's pooler never calls its layers."""
    policy = make_policy(family, adapter=AdapterConfig(rank=2, targets="linear"))
    [sample] = policy.sample(make_prompts(family)[:1], SEEDS[:1])
    policy.verify(sample)


# -- the adapter changes the sample, and the file gives that sample ----------------------------------------------------


@pytest.mark.integration
def test_model_whose_output_ignores_lora_is_rejected(tmp_path: Path):
    def keep_gradient_only(_: Any, args: Any, output: torch.Tensor) -> torch.Tensor:
        return 1 + (output - output.detach())

    pipeline = make_pipeline("sd-eps")
    pipeline.unet.conv_out.register_forward_hook(keep_gradient_only)
    with pytest.raises(ConfigError, match="does not change the model's output"):
        run_trial_step(build_run("sd-eps", pipeline, tmp_path))


@pytest.mark.integration
def test_lora_is_not_merged_into_weights_that_layers_ignore(tmp_path: Path):
    pipeline = make_pipeline("sd-eps")
    for layer in pipeline.unet.modules():
        if isinstance(layer, torch.nn.Linear):
            copies = {"weight": layer.weight.detach().clone(), "bias": layer.bias}
            layer.forward = lambda x, copies=copies: torch.nn.functional.linear(x, **copies)
    run = build_run("sd-eps", pipeline, tmp_path)
    run_trial_step(run)
    [before] = run.policy.sample(PROMPTS[:1], SEEDS[:1])
    perturb_adapter(run.policy)
    [after] = run.policy.sample(PROMPTS[:1], SEEDS[:1])
    assert_different(after.latents, before.latents)


@pytest.mark.integration
def test_export_that_cannot_be_loaded_stops_run_before_it_starts(tmp_path: Path, monkeypatch):
    monkeypatch.setattr(StableDiffusionPipeline, "load_lora_weights", lambda *args, **kwargs: None)
    run = build_run("sd-eps", make_pipeline("sd-eps"), tmp_path)
    with pytest.raises(ConfigError, match="saved and loaded again"):
        run_rounds(run)
    assert not (run.config.folder / "config.yaml").exists()


# -- without the adapter, the model is the user's ----------------------------------------------------------------------


def test_loaded_lokr_is_rejected(tmp_path: Path):
    pipeline = make_pipeline("z-image")
    inject_adapter_in_model(LoKrConfig(target_modules=["to_q"], init_weights=False), pipeline.transformer, "style")
    with pytest.raises(ConfigError, match="adapter 'style'"):
        build_run("z-image", pipeline, tmp_path)


@pytest.mark.integration
def test_patch_that_lora_layers_switch_off_is_rejected(tmp_path: Path):
    def double_output(attention: Any, args: Any, output: torch.Tensor) -> torch.Tensor:
        return 2 * output if isinstance(attention.to_q, torch.nn.Linear) else output

    pipeline = make_pipeline("sd-eps")
    for module in pipeline.unet.modules():
        if hasattr(module, "to_q"):
            module.register_forward_hook(double_output)
    with pytest.raises(ConfigError, match="even while it is disabled"):
        build_run("sd-eps", pipeline, tmp_path)


@pytest.mark.parametrize("family", ["sd-eps", "flux", "z-image"])
def test_pipeline_without_text_encoder_gets_one_line(family: str, tmp_path: Path):
    pipeline = make_pipeline(family)
    pipeline.text_encoder = None
    with pytest.raises(ConfigError, match="has no text_encoder"):
        build_run(family, pipeline, tmp_path)


# -- tolerances --------------------------------------------------------------------------------------------------------


def add_output_noise(module: torch.nn.Module, std: float) -> None:
    generator = torch.Generator().manual_seed(0)

    def add_noise(_: Any, args: Any, output: torch.Tensor) -> torch.Tensor:
        return output * (1 + std * torch.randn(output.shape, generator=generator)).to(output)

    module.register_forward_hook(add_noise)


@pytest.mark.integration
def test_difference_that_could_be_rounding_is_warning_in_log_and_report(tmp_path: Path, caplog):
    pipeline = make_tiny_pipeline().to(torch.bfloat16)
    add_output_noise(pipeline.unet.conv_out, 0.03)
    result = run_rounds(make_pipeline_run(make_tiny_config(tmp_path, rounds=1), pipeline=pipeline))

    [check] = [check for check in result.checks if check.name == "the denoiser is deterministic"]
    assert check.outcome == "warning"
    assert check.value == pytest.approx(0.03 * 2**0.5, rel=0.3)
    assert f"{check.value:.2%}" in caplog.text
    assert f"{check.value:.2%}" in result.report_path.read_text()
    assert raftdiff.rewrite_report(result.folder).checks == result.checks


@pytest.mark.integration
@pytest.mark.processor
def test_slightly_wrong_slope_is_warning_in_16_bits(tmp_path: Path):
    pipeline = make_tiny_pipeline().to(torch.bfloat16)
    pipeline.unet.conv_out.register_forward_hook(lambda _, args, out: out.detach() + 3 * (out - out.detach()))
    checks = list_unpassed(make_pipeline_run(make_tiny_config(tmp_path), pipeline=pipeline))
    check = checks["the gradient of the last layers predicts the loss"]
    assert check.outcome == "warning"
    assert check.value == pytest.approx(1 / 3, rel=0.3)


@pytest.mark.integration
@pytest.mark.processor
@pytest.mark.parametrize(("factor", "is_correct"), [(1.0, True), (10.0, False)])
def test_only_the_correct_gradient_of_a_trained_model_passes_in_bf16(factor: float, is_correct: bool, tmp_path: Path):
    # Unlike a random model's, its loss is so low that a step which changes it by 1% is rounded away.
    config = cases.configure("transformer-easy", "raft", 0, tmp_path)
    run = raftdiff.build(override_config(config, model={"dtype": "bf16"}))
    layer = run.policy.denoiser.proj_out
    layer.register_forward_hook(lambda _, args, out: out.detach() + factor * (out - out.detach()))
    with run.checks.activate(strict=False):
        run_trial_step(run)
    assert all(check.outcome == "passed" for check in run.checks) == is_correct


@pytest.mark.integration
def test_strict_checks_false_turns_every_error_into_warning(tmp_path: Path, monkeypatch):
    def make_run(**settings: Any) -> raftdiff.Run:
        def double_output(attention: Any, args: Any, output: torch.Tensor) -> torch.Tensor:
            return 2 * output if isinstance(attention.to_q, torch.nn.Linear) else output

        pipeline = make_tiny_pipeline()
        cache_after_first_step(pipeline)
        add_output_noise(pipeline.vae.decoder, 1.0)
        pipeline.unet.conv_out.register_forward_hook(lambda _, args, out: out.detach() + 10 * (out - out.detach()))
        for module in pipeline.unet.modules():
            if hasattr(module, "to_q"):
                module.register_forward_hook(double_output)
        return make_pipeline_run(make_tiny_config(tmp_path, rounds=1, **settings), pipeline=pipeline)

    monkeypatch.setattr(StableDiffusionPipeline, "load_lora_weights", lambda *args, **kwargs: None)
    with pytest.raises(ConfigError, match="strict_checks: false"):
        make_run()
    result = run_rounds(make_run(strict_checks=False))
    assert {check.name for check in result.checks if check.outcome == "failed"} >= {
        "the base model is unchanged",
        "the denoiser is stateless",
        "a seed fixes the image",
        "the gradient of the last layers predicts the loss",
        "the export reproduces the LoRA",
    }
