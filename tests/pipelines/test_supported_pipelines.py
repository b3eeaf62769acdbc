"""Pipelines that cannot be aligned, and what pipelines would otherwise change by themselves."""

from __future__ import annotations

import inspect
import re
import sys

import diffusers
import pytest

from raftdiff.assembly.build import build_policy
from raftdiff.config.schema import RunConfig
from raftdiff.core.errors import ConfigError
from raftdiff.core.types import Prompt
from raftdiff.pipelines.diffusion.families import FAMILIES
from raftdiff.pipelines.diffusion.introspection import VIDEO_ARGUMENTS
from raftdiff.pipelines.diffusion.policy import DiffusionPolicy
from raftdiff.pipelines.diffusion.prompts.arguments import list_image_arguments, list_required_images
from support.families import make_pipeline, make_policy, make_prompts
from support.families.table import PAGE, get_unsupported_reason, update_page


@pytest.mark.parametrize(
    ("pipeline", "reason"),
    [
        ("IFPipeline", "takes no initial latents"),
        ("KandinskyCombinedPipeline", "works in two stages"),
        ("KandinskyPipeline", "also needs image_embeds and negative_image_embeds"),
        ("StableUnCLIPPipeline", "works in two stages"),
        ("Cosmos2TextToImagePipeline", "its scheduler adds up to 80 times as much noise"),
        ("Ideogram4Pipeline", "has a second denoiser"),
        ("DreamLitePipeline", "encodes each prompt together with the negative one"),
        ("ConsistencyModelPipeline", "is not a text-to-image"),
    ],
)
def test_unsupported_pipeline_error_gives_reason(pipeline: str, reason: str):
    assert re.match(f"{reason}.*\\Z", str(get_unsupported_reason(getattr(diffusers, pipeline))))


@pytest.mark.integration
def test_docs_list_tested_text_to_image_pipelines():
    page = PAGE.read_text(encoding="utf-8")
    assert page == update_page(page), "run `PYTHONPATH=tests .venv/bin/python -m support.families.table`"


@pytest.mark.slow
def test_input_image_is_optional_for_text_to_image_pipelines():
    from diffusers.pipelines.auto_pipeline import AUTO_TEXT2IMAGE_PIPELINES_MAPPING as listed

    kinds = [
        kind for kind in listed.values() if VIDEO_ARGUMENTS.isdisjoint(inspect.signature(kind.__call__).parameters)
    ]
    with_image = {kind.__name__ for kind in kinds if "image" in list_image_arguments(kind)}
    optional = {name for name, row in FAMILIES.items() if row.get("is_image_optional")}
    assert {name for name in with_image if "ControlNet" not in name} == optional


def test_pipeline_import_failure_does_not_affect_input_image_detection(monkeypatch):
    monkeypatch.setitem(sys.modules, "diffusers.pipelines.auto_pipeline", None)
    assert list_required_images(diffusers.StableDiffusionImg2ImgPipeline) == ["image"]
    assert list_required_images(diffusers.Flux2Pipeline) == []


def test_sampling_error_does_not_blame_default_scheduler():
    config = RunConfig(model={"height": 16, "width": 16, "call_kwargs": {"use_resolution_binning": True}})
    with pytest.raises(ConfigError, match=r"\APixArtSigmaPipeline cannot sample \(Invalid sample size\): check .*\Z"):
        build_policy(config, make_pipeline("pixart-sigma"))


def test_image_is_denoised_at_requested_size():
    """PRX would denoise 512x512 pixels, and scale the image down."""
    call = {"height": 16, "width": 16, "tokenizer_max_length": 32}
    policy = DiffusionPolicy(make_pipeline("prx"), call_kwargs=call, num_inference_steps=1, guidance_scale=1.0)
    [sample] = policy.sample([Prompt(text="a red circle")], [0])
    assert (sample.latents.shape, sample.image.shape) == ((4, 8, 8), (3, 16, 16))


def test_prompt_rewriting_is_disabled(monkeypatch):
    pipeline = make_pipeline("longcat-image")
    monkeypatch.setattr(pipeline.text_encoder, "generate", lambda **_: pytest.fail("the prompt was rewritten"))
    policy = DiffusionPolicy(pipeline, call_kwargs={"height": 16, "width": 16}, num_inference_steps=1)
    policy.sample([Prompt(text="a red circle")], [0])


@pytest.mark.integration
def test_guider_is_restored_after_call():
    policy = make_policy("hunyuan-image", guidance_scale=2.0)
    own = policy.pipeline.guider
    policy.sample(make_prompts("hunyuan-image")[:1], [0])
    assert policy.pipeline.guider is own and own.guidance_scale == 3.5
