"""What only models that make images from images do. `test_families` has what they share with all others."""

from __future__ import annotations

import json

import pytest
import torch
from diffusers import StableDiffusionInpaintPipeline

from raftdiff.core.errors import ConfigError, DataError
from raftdiff.core.types import InputImage, Prompt
from raftdiff.data.input_images import read_input_image, store_input_image
from raftdiff.data.prompts import serialize_source
from raftdiff.loop.rounds import run_rounds
from raftdiff.pipelines.diffusion.policy import DiffusionPolicy
from support.data import write_preferences
from support.families import CALLS, SEEDS, make_pipeline, make_policy, make_prompts
from support.families.image_conditioned import IMAGE_ARGUMENTS, make_input_image, narrow_posterior
from support.tiny_models import make_stable_diffusion
from support.tiny_runs import make_pipeline_run, make_tiny_config

pytestmark = pytest.mark.integration


def test_input_images_are_encoded_once():
    policy = make_policy("sd-inpaint")
    encode, encoded = policy.pipeline.vae.encode, []
    policy.pipeline.vae.encode = lambda pixels, *args, **kwargs: encoded.append(len(pixels)) or encode(pixels, *args)
    prompts = make_prompts("sd-inpaint")
    for _ in range(2):
        samples = policy.sample(prompts, SEEDS)
        policy.per_sample_loss(samples, policy.draw_noise(samples, torch.Generator().manual_seed(0)))
    assert encoded == [1] * 3 + [1]  # one masked image for each prompt, and the blank one of a first look


@pytest.mark.parametrize("family", ["sd-img2img", "sd-inpaint", "flux-fill"])
def test_size_defaults_to_input_image_size(family, tmp_path):
    """Prompts whose images have one size share a call."""
    policy = make_policy(family)
    policy.runner.call_kwargs = {"strength": 1.0}
    small, large = (
        make_input_image("image", 0),
        store_input_image(torch.full((3, 24, 16), 90, dtype=torch.uint8), tmp_path),
    )
    names = IMAGE_ARGUMENTS[family]
    prompts = [Prompt(text="a red circle", input_images={n: (one,) for n in names}) for one in (small, large, small)]
    samples = policy.sample(prompts, SEEDS)
    assert [sample.size for sample in samples] == [(16, 16), (24, 16), (16, 16)]
    for rows in (samples[::2], samples[1:2]):  # a pass of training has images of one size
        with torch.no_grad():
            assert (
                policy.per_sample_loss(rows, policy.draw_noise(rows, torch.Generator().manual_seed(0))).isfinite().all()
            )


def test_extra_input_image_is_rejected():
    both: tuple[InputImage, ...] = (make_input_image("image", 0), make_input_image("image", 1))
    with pytest.raises(ConfigError, match="FluxKontextPipeline .*`image`.* 2"):
        make_policy("flux-kontext").sample([Prompt(text="a", input_images={"image": both})], [0])


def test_inpainting_with_plain_model_keeps_input_image_and_has_no_trajectory():
    """The pipeline puts the image back after each step, where the mask is black."""
    pipeline = narrow_posterior(make_stable_diffusion(kind=StableDiffusionInpaintPipeline))
    policy = DiffusionPolicy(pipeline, num_inference_steps=2, guidance_scale=1.0, call_kwargs=CALLS["sd-inpaint"])
    prompts = make_prompts("sd-inpaint")
    samples = policy.sample(prompts, SEEDS)
    [own] = policy.output_encoder.encode(prompts[:1], [read_input_image(prompts[0].input_images["image"][0])])
    torch.testing.assert_close(samples[0].latents[..., :4], own.latents[..., :4], atol=1e-4, rtol=0)
    with pytest.raises(ConfigError, match="policy gradients"):
        policy.sample(prompts, SEEDS, noise_level=0.7)


def test_families_sharing_input_images_across_batch_are_detected():
    """Flux 2 has a list of references for all prompts of a call, so only samples of one prompt share it."""
    policy = make_policy("flux2-klein")
    one, other = (
        Prompt(text="a red circle", input_images={"image": (make_input_image("image", seed, 64),)}) for seed in (0, 1)
    )
    together = policy.sample([one, other, one], SEEDS)
    for prompt, seed, sample in zip((one, other, one), SEEDS, together, strict=True):
        [alone] = policy.sample([prompt], [seed])
        torch.testing.assert_close(sample.latents, alone.latents, atol=1e-4, rtol=1e-4)
    assert (together[0].latents - policy.sample([other], SEEDS[:1])[0].latents).abs().max() > 1e-3


def test_multiple_input_images_per_prompt():
    policy = make_policy("qwen-image-edit-plus")
    one, other = make_input_image("image", 0), make_input_image("image", 1)
    prompts = [Prompt(text="a red circle", input_images={"image": of}) for of in ((one,), (one, other))]
    samples = policy.sample(prompts, SEEDS[:1] * 2)
    assert (samples[0].latents - samples[1].latents).abs().max() > 1e-3
    policy.per_sample_loss(samples, policy.draw_noise(samples, torch.Generator().manual_seed(0))).sum().backward()


@pytest.mark.slow
def test_dpo_trains_on_pairs_of_edits(tmp_path):
    """Offline: each row has the image, what to do, and a preferred and a rejected result."""
    data = write_preferences(tmp_path / "data")
    rows = [json.loads(line) | {"image": "blue.png"} for line in (data / "metadata.jsonl").read_text().splitlines()]
    (data / "metadata.jsonl").write_text("\n".join(map(json.dumps, rows)))
    config = make_tiny_config(
        tmp_path,
        algorithm={"name": "dpo", "options": {"source": "offline", "beta": 100.0}},
        data={"path": str(data)},
        prompts={"source": serialize_source(make_prompts("instruct-pix2pix"))},
        training={"steps": 8, "learning_rate": 0.01, "batch_size": 4},
    )
    run = make_pipeline_run(config, pipeline=make_pipeline("instruct-pix2pix"))
    brought = {pair.sample.prompt.input_images["image"][0] for pair in run.data}
    assert [read_input_image(image)[:, 0, 0].tolist() for image in brought] == [[20, 20, 250]]
    result = run_rounds(run)
    assert result.reports[-1].training["margin"] > 0.1  # it is 0 for the base model
    assert result.report_path.read_text(encoding="utf-8").count("input") >= 3  # beside what each became

    (data / "metadata.jsonl").write_text(json.dumps({name: rows[0][name] for name in ("chosen", "rejected", "text")}))
    with pytest.raises(DataError, match="line 1: .* lacks .*`image`"):
        make_pipeline_run(config.model_copy(update={"name": "another"}), pipeline=make_pipeline("instruct-pix2pix"))
