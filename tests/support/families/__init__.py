"""A tiny pipeline of each model family."""

from __future__ import annotations

import inspect
from typing import Any

import torch
from diffusers import ModularPipeline

from raftdiff.config.schema import AdapterConfig
from raftdiff.core.types import Prompt, Sample, TrainingNoise
from raftdiff.pipelines.diffusion.policy import DiffusionPolicy
from support import tiny_models

from . import chat, edits, gemma, glm, image_conditioned, modular, parts, qwen_vl, t5, variants  # noqa: F401  # each registers its families

FAMILIES = tiny_models.FAMILIES | parts.FAMILIES
DEFAULT_FAMILIES = {
    "sd-eps",
    "flux",
    "aura-flow",
    "bria-fibo",
    "z-image",
    "lcm",
    "anima",
    "pixart-sigma",
    "qwen-image-edit-plus",
}
"""Together they go through every mechanism. The others have the marker `slow`."""
CALLS = {name: {"height": 16, "width": 16} for name in tiny_models.FAMILIES} | parts.CALLS
GUIDED_BY_TRUE_CFG = {"qwen-image-2.1", "flux", "flux-schnell", "flux-img2img", "flux-kontext"}
GUIDED_BY_TRUE_CFG |= {"qwen-image", "qwen-image-edit", "qwen-image-edit-plus"}
GUIDED_FROM_ZERO = {"z-image", "krea2"}
MODULAR = {"anima", "flux3-klein", "flux3-klein-distilled"}
GUIDED_BY_A_COMPONENT = {"hunyuan-image", "anima", "flux3-klein"}
GUIDED_BY_ANOTHER_FORMULA = {"qwen-image", "qwen-image-edit", "qwen-image-edit-plus", "instruct-pix2pix"}
GUIDED_BY_ANOTHER_FORMULA |= {"hunyuan-image", "kandinsky3", "nucleus-image"}
DISTILLED = {"flux3-klein-distilled", "flux2-klein-distilled", "lcm", "sd-lcm", "sd-turbo", "sdxl-turbo"}
ONE_TIMESTEP_AT_A_TIME = {"hunyuan-dit", "aura-flow", "ernie-image", "kandinsky5", "prx"}
GUIDED_BY_AN_INPUT_OR_NOT_AT_ALL = {
    "flux2",
    "flux2-klein-distilled",
    "flux3-klein-distilled",
    "flux-fill",
    "lcm",
    "sd-lcm",
}
ALONE = {"kandinsky3", "kandinsky5", "prx", "flux3-klein", "flux3-klein-distilled"}
"""Their images depend on the longest prompt of a call, or they take or guide a single one."""
FROM_MINUS_ONE = {"kandinsky3"}
"""Their images begin at -1 as tensors, and at 0 in all other formats."""
OTHER_STEPS = {"sana", "pixart-alpha", "pixart-sigma", "kolors", "lcm", "sd-lcm", "sd-turbo", "sdxl-turbo"}
"""Their schedulers have no step of a known density."""
FIXED_SIZE_FAMILIES = {"hidream", "kandinsky5"}
"""They make images of about a million pixels, whatever they are asked for."""
SET_AFTERWARDS = ("default_sample_size", "resolutions", "tokenizer_max_length", "tokenizer_2_max_length")
"""Attributes of pipelines that make their images small here. No constructor takes them."""
PROMPTS = [Prompt(text="a red circle"), Prompt(text="a blue square"), Prompt(text="a green star")]
SEEDS = [11, 12, 13]


def make_prompts(family: str) -> list[Prompt]:
    """Three prompts, each with images of its own if the family needs them."""
    return [image_conditioned.add_input_images(family, prompt, seed) for seed, prompt in enumerate(PROMPTS)]


def make_pipeline(family: str) -> Any:
    pipeline = FAMILIES[family]()
    for component in pipeline.components.values():
        if isinstance(component, torch.nn.Module):
            component.eval()  # like from_pretrained
    pipeline.set_progress_bar_config(disable=True)
    return pipeline


def make_policy(family: str, pipeline: Any = None, method: Any = "lora", **settings: Any) -> DiffusionPolicy:
    settings = {"num_inference_steps": 2, "guidance_scale": 1.0, "caption_dropout": 0.0} | settings
    adapter = settings.pop("adapter", AdapterConfig(rank=2, method=method, targets="attention"))
    return DiffusionPolicy(pipeline or make_pipeline(family), adapter, call_kwargs=CALLS[family], **settings)


def perturb_adapter(policy: DiffusionPolicy, scale: float = 0.3) -> None:
    """Change the adapter, as training would."""
    generator = torch.Generator().manual_seed(5)
    for p in policy.parameters():
        p.data += scale * torch.randn(p.shape, generator=generator).to(p)


def get_guidance_kwargs(family: str, scale: float) -> dict[str, Any]:
    """The arguments that set guidance in each family, as its documentation describes them."""
    if family in GUIDED_BY_AN_INPUT_OR_NOT_AT_ALL | (GUIDED_BY_A_COMPONENT - MODULAR):
        return {}
    if family in GUIDED_BY_TRUE_CFG:
        return {"true_cfg_scale": scale} | ({"negative_prompt": ""} if scale > 1 else {})
    return {"guidance_scale": scale - 1 if family in GUIDED_FROM_ZERO else scale}


def generate_reference(pipeline: Any, family: str, **call: Any) -> torch.Tensor:
    """Generate an image in [0, 1] for each prompt with the pipeline alone."""
    call = CALLS[family] | get_guidance_kwargs(family, 1.0) | {"output_type": "pt", "num_inference_steps": 2} | call
    is_modular = isinstance(pipeline, ModularPipeline)
    if not is_modular and "height" not in inspect.signature(type(pipeline).__call__).parameters:
        call = {name: value for name, value in call.items() if name not in ("height", "width")}
    if family in GUIDED_BY_A_COMPONENT:
        pipeline.guider = pipeline.guider.new(guidance_scale=1.0)
    prompts, images = make_prompts(family), []
    each = count_calls(family)
    for rows in (slice(i, i + len(prompts) // each) for i in range(each)):
        generators = [torch.Generator().manual_seed(seed) for seed in SEEDS[rows]]
        given = image_conditioned.make_image_kwargs(family, prompts[rows])
        if isinstance(call.get("negative_prompt"), str):
            given["negative_prompt"] = [call["negative_prompt"]] * len(generators)
        texts = [prompt.text for prompt in prompts[rows]]
        arguments = call | given | {"prompt": texts, "generator": generators}
        images.append(modular.call_modular(pipeline, **arguments) if is_modular else pipeline(**arguments)[0])
    drawn = torch.cat(images)
    if call["output_type"] == "latent":
        return drawn
    drawn = drawn[:, :3]  # some have opacity
    return (drawn / 2 + 0.5).clamp(0, 1) if family in FROM_MINUS_ONE else drawn


def count_calls(family: str) -> int:
    """The number of calls that `drawn` makes."""
    return len(PROMPTS) if family in image_conditioned.ONE_PROMPT_AT_A_TIME or family in ALONE else 1


def make_batch(policy: DiffusionPolicy, family: str = "") -> tuple[list[Sample], TrainingNoise]:
    samples = policy.sample(make_prompts(family), SEEDS)
    return samples, policy.draw_noise(samples, torch.Generator().manual_seed(0))


def assert_learns(policy: DiffusionPolicy, samples: list[Sample], noise: TrainingNoise) -> None:
    """Check that a few optimizer steps lower the error on a fixed set."""
    optimizer = torch.optim.Adam(policy.parameters(), lr=3e-2)
    first = policy.per_sample_loss(samples, noise).mean().item()
    for _ in range(6):
        policy.per_sample_loss(samples, noise).mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    with torch.no_grad():
        assert policy.per_sample_loss(samples, noise).mean().item() < 0.99 * first


def assert_trains(family: str, policy: DiffusionPolicy) -> None:
    """Check that a policy samples, has fp32 gradients, encodes a user's image and replays its trajectories."""
    samples, noise = make_batch(policy, family)
    assert all(sample.invalid_reason is None for sample in samples)
    policy.per_sample_loss(samples, noise).sum().backward()
    gradients = [p.grad for p in policy.parameters() if p.grad is not None]
    assert {p.dtype for p in policy.parameters()} == {torch.float32} and any(g.any() for g in gradients)
    assert all(g.isfinite().all() for g in gradients)
    [own] = policy.output_encoder.encode(make_prompts(family)[:1], [samples[0].image])
    assert own.latents.isfinite().all() and own.latents.shape == samples[0].latents.shape
    if family not in OTHER_STEPS:
        samples = policy.sample(make_prompts(family), SEEDS, noise_level=0.7)
        recorded_B1 = torch.stack([sample.trajectory.log_prob_T[:1] for sample in samples])
        with torch.no_grad():
            log_prob_B1 = policy.log_prob(samples, [0] * 3).cpu()
        torch.testing.assert_close(log_prob_B1, recorded_B1, atol=policy.log_prob_rounding, rtol=0)
