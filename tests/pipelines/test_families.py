"""One set of contracts for every family of pipelines, with no code for any: the matrix of docs/models.md.

What differs between families stands at the top, as their own documentation has it.
"""

from __future__ import annotations

import functools
import inspect
import math
from collections import Counter
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import pytest
import torch
from diffusers import DiffusionPipeline, ModelMixin

from raftdiff.assembly.build import build
from raftdiff.core.errors import ConfigError
from raftdiff.core.policy import Policy
from raftdiff.core.types import Prompt, TrainingNoise
from raftdiff.data.prompts import serialize_source
from raftdiff.functional.losses import dpo_loss
from raftdiff.loop.rounds import run_rounds
from raftdiff.pipelines.diffusion.guidance import GuidanceArgument
from raftdiff.pipelines.diffusion.policy import DiffusionPolicy
from raftdiff.pipelines.diffusion.prompts.arguments import UnconditionalPrompt
from raftdiff.pipelines.diffusion.scheduler_patches import StepOutput
from raftdiff.reward_models.function import FunctionReward
from support import tiny_models
from support.families import (
    CALLS,
    DEFAULT_FAMILIES,
    DISTILLED,
    FAMILIES,
    FIXED_SIZE_FAMILIES,
    GUIDED_BY_A_COMPONENT,
    GUIDED_BY_AN_INPUT_OR_NOT_AT_ALL,
    GUIDED_BY_ANOTHER_FORMULA,
    GUIDED_BY_TRUE_CFG,
    GUIDED_FROM_ZERO,
    MODULAR,
    ONE_TIMESTEP_AT_A_TIME,
    OTHER_STEPS,
    SEEDS,
    SET_AFTERWARDS,
    assert_learns,
    assert_trains,
    count_calls,
    generate_reference,
    get_guidance_kwargs,
    make_batch,
    make_pipeline,
    make_policy,
    make_prompts,
    perturb_adapter,
)
from support.families.image_conditioned import IMAGE_ARGUMENTS, add_input_images
from support.rounding import assert_different, assert_same, estimate_tolerance, list_modules, misalign
from support.tiny_runs import make_tiny_config, redness

UNUSED_LAYERS = {
    "flux3-klein": ("mode_blocks.image_cond",),  # for input images
    "flux3-klein-distilled": ("mode_blocks.image_cond",),
    "sd3": ("transformer_blocks.0.attn.add_q_proj",),
    "sd3-img2img": ("transformer_blocks.0.attn.add_q_proj",),
    "sd35": ("transformer_blocks.1.attn.add_q_proj",),
    "kandinsky3": tuple(  # self-attention of a single pixel
        f"{block}.attentions.0.attention.to_{name}" for block in ("down_blocks.3", "up_blocks.0") for name in "qk"
    ),
} | dict.fromkeys(
    ("qwen-image", "qwen-image-edit", "qwen-image-edit-plus"),
    ("transformer_blocks.1.attn.add_q_proj", "transformer_blocks.1.attn.to_add_out"),
)
"""The last block of these makes no use of its text queries."""
LONG = "two green triangles and a red circle above a yellow star"


def make_long_prompt(family: str) -> Prompt:
    return add_input_images(family, Prompt(text=LONG), seed=4)


def mark_families(families: Iterable[str]) -> list[Any]:
    return [name if name in DEFAULT_FAMILIES else pytest.param(name, marks=pytest.mark.slow) for name in families]


def parametrize_families(families: Iterable[str]) -> Any:
    return pytest.mark.parametrize("family", mark_families(sorted(families)), indirect=True, scope="module")


@pytest.fixture(scope="module", params=mark_families(FAMILIES))
def family(request) -> str:
    return request.param


@pytest.fixture(scope="module")
def shared_policy(family: str) -> DiffusionPolicy:
    return make_policy(family)


@pytest.fixture
def policy(shared_policy: DiffusionPolicy) -> Any:
    """A policy with its initial adapter."""
    start = shared_policy.adapter_state()
    yield shared_policy
    shared_policy.load_adapter(start)
    for p in shared_policy.parameters():
        p.grad = None


@pytest.fixture(scope="module")
def stock_pipeline(family: str) -> Any:
    """The pipeline that no policy has touched."""
    return make_pipeline(family)


def compute_relative_difference(one: torch.Tensor, other: torch.Tensor) -> float:
    """The largest difference, as a fraction of the largest value where that is above 1."""
    return ((one - other).abs().max() / max(1.0, other.abs().max().item())).item()


def record_scheduler_inputs(
    pipeline: Any, family: str, scale: float
) -> list[tuple[torch.Tensor, torch.Tensor, torch.Tensor]]:
    """(model output, timestep, scaled model input) of each step of the pipeline itself."""
    with tiny_models.record_steps(pipeline) as seen:
        generate_reference(pipeline, family, output_type="latent", **get_guidance_kwargs(family, scale))
    steps = len(seen) // count_calls(family)
    joined = [tuple(zip(*seen[i::steps], strict=True)) for i in range(steps)]
    return [(torch.cat(outputs), times[0], torch.cat(x_t)) for outputs, times, x_t in joined]


def decode_with_pipeline(pipeline: Any, family: str, x0: torch.Tensor) -> torch.Tensor:
    """What the pipeline makes of x_0 after its last step."""
    step = pipeline.scheduler.step
    parts = iter(x0.chunk(count_calls(family)))
    pipeline.scheduler.step = functools.wraps(step)(lambda *_, **__: StepOutput(*[next(parts)] * 2))
    try:
        return generate_reference(
            pipeline, family, num_inference_steps=1, **({"strength": 1.0} if "img2img" in family else {})
        )
    finally:
        del pipeline.scheduler.step


# -- replaying ---------------------------------------------------------------------------------------------------------


@pytest.mark.integration
def test_replay_matches_pipeline_prediction(family, stock_pipeline, policy):
    assert isinstance(policy, Policy)
    for model_output, t, x_t in record_scheduler_inputs(stock_pipeline, family, 1.0):
        predicted = policy.predictor.predict(x_t, t.expand(3), make_prompts(family))
        assert compute_relative_difference(predicted, model_output) < 1e-5
        assert (
            policy.predictor.predict(x_t, t.expand(3), make_prompts(family)[::-1]) - model_output
        ).abs().max() > 1e-3


def test_rows_have_independent_timesteps(family, policy):
    samples, noise = make_batch(policy, family)
    t_B = torch.tensor([100, 500, 900])
    texts = [*make_prompts(family)[:2], make_long_prompt(family)]
    together = policy.predictor.predict(noise.eps, t_B, texts)
    for i in range(3):
        alone = policy.predictor.predict(noise.eps[i : i + 1], t_B[i : i + 1], texts[i : i + 1])
        assert compute_relative_difference(together[i : i + 1], alone) < 1e-5
    assert (policy.predictor.predict(noise.eps, t_B.flip(0), texts) - together)[0].abs().max() > 1e-3
    assert together.shape == noise.eps.shape == (3, *samples[0].latents.shape)


def test_only_scalar_timestep_pipelines_run_row_by_row(family):
    policy = make_policy(family)
    samples, noise = make_batch(policy, family)
    passes = policy.passes
    policy.per_sample_loss(samples, noise)
    assert policy.predictor.row_by_row == (family in ONE_TIMESTEP_AT_A_TIME)
    assert policy.passes == passes + 3 * len(samples)


@pytest.mark.integration
@parametrize_families(FAMILIES.keys() - GUIDED_BY_AN_INPUT_OR_NOT_AT_ALL - GUIDED_BY_ANOTHER_FORMULA)
def test_replay_reproduces_pipeline_guidance(family, stock_pipeline, policy):
    for model_output, t, x_t in record_scheduler_inputs(stock_pipeline, family, 4.0):
        sides = (
            make_prompts(family),
            [UnconditionalPrompt(input_images=prompt.input_images) for prompt in make_prompts(family)],
        )
        prompted, unconditional = (policy.predictor.predict(x_t, t.expand(3), side) for side in sides)
        guided = unconditional + 4.0 * (prompted - unconditional)
        assert compute_relative_difference(guided, model_output) < 2e-5
        policy.predictor.check_guidance(4.0, x_t, t.expand(3), make_prompts(family)[0])


def test_guidance_defaults_to_pipeline_value(family, stock_pipeline):
    parameters = inspect.signature(type(stock_pipeline).__call__).parameters
    if family in GUIDED_BY_A_COMPONENT:
        assert GuidanceArgument(make_pipeline(family)).default == make_pipeline(family).guider.guidance_scale
        return
    name = "true_cfg_scale" if family in GUIDED_BY_TRUE_CFG else "guidance_scale"
    own = 1.0 if family in GUIDED_BY_AN_INPUT_OR_NOT_AT_ALL else parameters[name].default
    assert GuidanceArgument(stock_pipeline).default == (own + 1 if family in GUIDED_FROM_ZERO else own)


@parametrize_families(GUIDED_BY_AN_INPUT_OR_NOT_AT_ALL)
def test_guidance_is_rejected_if_unsupported(family):
    with pytest.raises(ConfigError, match="guidance_scale 4"):
        make_policy(family, guidance_scale=4.0)


@parametrize_families(GUIDED_BY_ANOTHER_FORMULA)
def test_guided_prediction_is_rejected_for_nonstandard_formula(family):
    policy = make_policy(family, guidance_scale=4.0)
    perturb_adapter(policy)
    [sample] = policy.sample(make_prompts(family)[:1], SEEDS[:1])
    t_B = policy.schedule.timesteps(torch.tensor([0.5]), "uniform")
    with pytest.raises(ConfigError, match="more to its guided predictions than u"):
        policy.predictor.predict_guided(sample.latents[None], t_B, [sample.prompt], 4.0)


# -- training ----------------------------------------------------------------------------------------------------------


def test_gradients_reach_only_lora(family, policy):
    policy.per_sample_loss(*make_batch(policy, family)).sum().backward()
    names = {id(p): n for n, p in policy.denoiser.named_parameters()}
    assert all("lora_" in names[id(p)] for p in policy.parameters())
    # B begins at zero, so at first only B moves.
    sizes = {names[id(p)]: p.grad.abs().max().item() for p in policy.parameters() if p.grad is not None}
    unused, rounding = UNUSED_LAYERS.get(family, ()), torch.finfo(torch.float32).eps * max(sizes.values())
    moving = {n for n, size in sizes.items() if size > (rounding if n.startswith(unused) else 0)}
    assert moving == {n for n in names.values() if "lora_B" in n and not n.startswith(unused)}
    modules = [m for m in policy.pipeline.components.values() if isinstance(m, torch.nn.Module)]
    trained = {n for m in modules for n, p in m.named_parameters() if p.requires_grad}
    assert trained == {names[id(p)] for p in policy.parameters()}
    assert all(p.grad is None for m in modules for p in m.parameters() if not p.requires_grad)


@pytest.mark.integration
def test_optimizer_steps_lower_loss(family, policy):
    assert_learns(policy, *make_batch(policy, family))


def make_16_bit_pipeline(family: str) -> Any:
    pipeline = make_pipeline(family)
    for component in pipeline.components.values():
        if isinstance(component, torch.nn.Module):
            component.to(torch.bfloat16)
            kept = (
                set(getattr(component, "_keep_in_fp32_modules", None) or ())
                if isinstance(component, ModelMixin)
                else ()
            )
            for name, module in component.named_modules():
                if kept and kept.intersection(name.split(".")):
                    module.float()  # like from_pretrained
    return pipeline


@pytest.mark.parametrize("method", ["lora", "full"])
@pytest.mark.slow
def test_16_bit_base_trains(family, method):
    """By a LoRA, or as a whole in fp32 beside parts that stay in 16 bits."""
    if (family, method) == ("sd-ip-adapter", "full"):
        with pytest.raises(ConfigError, match="full would train the IP-Adapter in this UNet2DConditionModel too"):
            make_policy(family, method=method)
        return
    pipeline, rounding = make_16_bit_pipeline(family), torch.finfo(torch.bfloat16).eps
    if family in IMAGE_ARGUMENTS or family == "bria-fibo":  # the pipeline itself adds a little noise, or pads prompts
        rounding *= 4
    policy = make_policy(family, pipeline, method)
    if method == "lora":
        for model_output, t, x_t in record_scheduler_inputs(make_16_bit_pipeline(family), family, 1.0):
            predicted = policy.predictor.predict(x_t, t.expand(3), make_prompts(family)).float()
            assert compute_relative_difference(predicted, model_output.float()) < rounding
    assert_trains(family, policy)
    assert pipeline.vae.dtype == torch.bfloat16


def test_initial_dpo_loss_is_log_2(family, policy):
    samples, noise = make_batch(policy, family)
    sides = []
    for winners in (samples, samples[::-1]):
        sample_loss_B = policy.per_sample_loss(winners, noise)
        with torch.no_grad(), policy.reference():
            sides.append((sample_loss_B, policy.per_sample_loss(winners, noise)))
    (winner_B, reference_winner_B), (loser_B, reference_loser_B) = sides
    loss_B, _ = dpo_loss(winner_B, loser_B, reference_winner_B, reference_loser_B, beta=10.0)
    assert loss_B.tolist() == pytest.approx([math.log(2)] * 3, abs=1e-4)


def test_prompt_dropout_affects_no_other_row(family, policy):
    samples, noise = make_batch(policy, family)
    dropping = TrainingNoise(eps=noise.eps, quantile_B=noise.quantile_B, dropped_B=torch.tensor([False, True, False]))
    with torch.no_grad():
        kept_B, mixed_B = policy.per_sample_loss(samples, noise), policy.per_sample_loss(samples, dropping)
    assert mixed_B[[0, 2]].tolist() == pytest.approx(kept_B[[0, 2]].tolist(), rel=1e-4)
    assert mixed_B[1] != kept_B[1]


def test_distilled_models_train_at_sampling_timesteps(family, stock_pipeline, policy):
    assert policy.timesteps == ("sampler" if family in DISTILLED else "uniform")
    if family in DISTILLED:
        visited = sorted({round(t.item()) for _, t, _ in record_scheduler_inputs(stock_pipeline, family, 1.0)})
        samples, noise = make_batch(policy, family)
        noise = TrainingNoise(eps=noise.eps, quantile_B=torch.tensor([0.0, 0.49, 0.51]), dropped_B=noise.dropped_B)
        _, _, t_B, _ = policy._add_noise(samples, noise)
        assert t_B.tolist() == pytest.approx([visited[0], visited[0], visited[1]], abs=0.5)


# -- sampling ----------------------------------------------------------------------------------------------------------


def test_seeded_image_matches_stock_pipeline(family, stock_pipeline, policy):
    samples = policy.sample(make_prompts(family), SEEDS)
    for sample, image in zip(samples, generate_reference(stock_pipeline, family), strict=True):
        assert (image - sample.image / 255).abs().max() <= 2 / 255


def test_recorded_latents_decode_to_sampled_image(family, stock_pipeline, policy):
    samples = policy.sample(make_prompts(family), SEEDS)
    images = decode_with_pipeline(stock_pipeline, family, torch.stack([sample.latents for sample in samples]))
    for sample, image in zip(samples, images, strict=True):
        assert (
            sample.image.dtype == torch.uint8
            and sample.invalid_reason is None
            and sample.latents.dtype == torch.float32
        )
        assert (image - sample.image / 255).abs().max() <= 1 / 255


@pytest.mark.integration
@pytest.mark.processor
def test_sampling_is_batch_invariant(family, stock_pipeline, policy):
    scale = 1.0 if family in GUIDED_BY_AN_INPUT_OR_NOT_AT_ALL else 3.0
    prompts = [*make_prompts(family)[:2], make_long_prompt(family)]
    together = policy.sample(prompts, SEEDS, guidance_scale=scale)
    rounding = estimate_tolerance(*list_modules(stock_pipeline), steps=2, guidance=scale)
    for prompt, seed, sample in zip(prompts, SEEDS, together, strict=True):
        assert (sample.prompt, sample.seed) == (prompt, seed)
        [alone] = policy.sample([prompt], [seed], guidance_scale=scale)
        assert_same(alone.latents, sample.latents, rounding)
    [other_seed] = policy.sample(make_prompts(family)[:1], [99], guidance_scale=scale)
    assert_different(other_seed.latents, together[0].latents, rounding)


def test_user_image_latents_decode_to_reconstruction(family, stock_pipeline, policy):
    size = CALLS[family]["height"]
    assert policy.output_encoder.sizes == [(size, size)]
    image = (torch.rand(3, size, size, generator=torch.Generator().manual_seed(0)) * 255).to(torch.uint8)
    passes = policy.passes
    [sample] = policy.output_encoder.encode(make_prompts(family)[:1], [image])
    pixels = image[None] / 127.5 - 1
    with torch.no_grad():
        vae = getattr(stock_pipeline, "vae", None) or stock_pipeline.movq
        if vae.config.get("in_channels") == 4:  # the last one is opacity
            pixels = torch.cat([pixels, torch.ones_like(pixels[:, :1])], 1)
        encoded = vae.encode(pixels[:, :, None] if hasattr(vae.config, "temperal_downsample") else pixels)
        mean = encoded.latent_dist.mean if hasattr(encoded, "latent_dist") else encoded[0]
        plain = {"force_not_quantize": True} if vae is not getattr(stock_pipeline, "vae", None) else {}
        reconstructed = (vae.decode(mean, **plain)[0].view(-1, size, size)[:3] / 2 + 0.5).clamp(0, 1)
    [*_, input_image] = decode_with_pipeline(stock_pipeline, family, torch.stack([sample.latents] * 3))
    torch.testing.assert_close(input_image, reconstructed, atol=1e-4, rtol=0)
    assert torch.equal(sample.image, image) and sample.prompt == make_prompts(family)[0] and policy.passes == passes
    assert sample.latents.shape == policy.sample(make_prompts(family)[:1], SEEDS[:1])[0].latents.shape
    assert policy.output_encoder.encode(make_prompts(family)[1:2], [image])[0].id != sample.id


@parametrize_families(FAMILIES.keys() - FIXED_SIZE_FAMILIES)
def test_mixed_size_losses_match_unbatched(family, policy):
    size = CALLS[family]["height"]
    wide, tall = (size, 2 * size), (2 * size, size)
    images = [torch.full((3, *size), 90, dtype=torch.uint8) for size in (wide, tall, wide, tall)]
    samples = policy.output_encoder.encode([make_prompts(family)[i // 2] for i in range(4)], images)
    noise = policy.draw_noise(samples, torch.Generator().manual_seed(0))
    for rows in ([0, 2], [1, 3]):  # a pass has images of one size
        with torch.no_grad():
            together = policy.per_sample_loss([samples[i] for i in rows], noise.rows(rows))
            alone = [policy.per_sample_loss(samples[i : i + 1], noise.rows([i])) for i in rows]
        torch.testing.assert_close(together, torch.cat(alone), atol=1e-4, rtol=1e-4)


def test_trajectory_replay_reproduces_log_probs(family, policy):
    try:
        policy.sampler.check_trajectories()
    except ConfigError as message:  # no step of this scheduler has a known density
        assert family in OTHER_STEPS and "set model.scheduler to" in str(message)
        return
    assert family not in OTHER_STEPS
    samples = policy.sample([*make_prompts(family)[:2], make_long_prompt(family)], SEEDS, noise_level=0.7)
    steps = len(samples[0].trajectory.log_prob_T)
    for step in range(steps):
        with torch.no_grad():
            log_prob_B = policy.log_prob(samples, [step] * 3).squeeze(1)
        recorded_B = torch.stack([sample.trajectory.log_prob_T[step] for sample in samples])
        # A last step with no noise left has no density.
        torch.testing.assert_close(log_prob_B, recorded_B, atol=1e-4, rtol=0, equal_nan=step == steps - 1)


# -- a run -------------------------------------------------------------------------------------------------------------


@pytest.mark.integration
@pytest.mark.processor
def test_raft_caches_prompts_and_exports_matching_lora(family, stock_pipeline, tmp_path: Path):
    pipeline = make_pipeline(family)
    encoded = [count_encoded_rows(m) for n, m in pipeline.components.items() if n.startswith("text_encoder") and m]
    call = dict(CALLS[family])
    config = make_tiny_config(
        tmp_path,
        model={name: call.pop(name) for name in ("height", "width")} | {"call_kwargs": call},
        prompts={"source": serialize_source(make_prompts(family))},
        training={"steps": 1, "learning_rate": 0.3},
        evaluation={"every": 2},
    )
    run = build(config, pipeline=pipeline, rewards={"redness": FunctionReward(redness, "redness")})
    run_rounds(run)
    for rows in encoded:
        # The empty prompt may come as a prompt and, beside it, as what guidance leads away from.
        assert sorted(rows.values())[:-1] == [1] * (len(rows) - 1)
        assert len(rows) <= len(make_prompts(family)) + 2  # the empty prompt, and the one that verifies the cache

    expected = generate_reference(pipeline, family)
    pipe = make_pipeline(family)
    if family in MODULAR:
        stock_pipeline.save_pretrained(str(tmp_path / "base"))
        pipe = stock_pipeline.blocks.init_pipeline(str(tmp_path / "base"))
        pipe.load_components()
    elif family not in ("sd-ip-adapter", "prx"):  # which diffusers and transformers cannot load again
        stock_pipeline.save_pretrained(tmp_path / "base")
        pipe = DiffusionPipeline.from_pretrained(tmp_path / "base", use_safetensors=True)
        vars(pipe).update({name: vars(stock_pipeline)[name] for name in SET_AFTERWARDS if name in vars(stock_pipeline)})
        pipe.set_progress_bar_config(disable=True)
    plain = generate_reference(pipe, family)
    exec(run.load_snippet, {"pipe": pipe})
    rounding = estimate_tolerance(*list_modules(stock_pipeline), steps=2)
    for lay in (lambda modules: None, misalign):
        lay(list_modules(pipe))
        assert_same(generate_reference(pipe, family), expected, rounding)
    assert_different(plain, expected, rounding)


def count_encoded_rows(encoder: torch.nn.Module) -> Counter:
    """How often each row of tokens has gone through the text encoder."""
    rows: Counter = Counter()

    def count(module, args, kwargs):
        ids = args[0] if args else kwargs["input_ids"]
        rows.update(tuple(row) for row in ids.tolist())

    encoder.register_forward_pre_hook(count, with_kwargs=True)
    return rows
