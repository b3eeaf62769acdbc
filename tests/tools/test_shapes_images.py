"""The training of the toy image model."""

from __future__ import annotations

from dataclasses import replace

import pytest
from diffusers import DiffusionPipeline

from raftdiff.shapes.captions import BACKGROUNDS, COLORS
from raftdiff.shapes.scenes import Scene, SceneObject
from support.rounding import assert_different, assert_same
from tools.shapes import diffusion, flow, pipeline

SQUARE = Scene(
    objects=(SceneObject(shape="square", rgb=COLORS["red"], x=32, y=32, radius=16),),
    background_rgb=BACKGROUNDS["white"],
)


@pytest.mark.slow
def test_each_training_stage_saves_loadable_model(tmp_path):
    layout_vae = diffusion.train_layout_vae(tmp_path, steps=2, batch=2, pool=8)
    scenes = [SQUARE, replace(SQUARE, style="neon")]
    latents = diffusion.encode_scenes(layout_vae, scenes)
    assert latents.shape == (2, pipeline.LATENT_CHANNELS, 8, 8)
    layout = pipeline.LAYOUT_CHANNELS
    rounding = 0.02  # of bf16, where the processor has it
    assert_same(latents[0, :layout], latents[1, :layout], rounding)
    assert_different(latents[0], latents[1], rounding)

    model = diffusion.train_base(tmp_path, layout_vae, steps=2, batch=2, pool=8)
    model.vae = diffusion.train_vae(tmp_path, layout_vae, steps=2, batch=2, pool=8)
    diffusion.save_pipeline(model, tmp_path / "pipeline")
    loaded = DiffusionPipeline.from_pretrained(tmp_path / "pipeline")
    assert loaded("a red circle in neon style", num_inference_steps=1).images[0].size == (64, 64)


@pytest.mark.integration
def test_flow_model_trains_on_what_its_pipeline_encodes(tmp_path):
    model = flow.train_flow(tmp_path, pipeline.build_vae(), steps=1, batch=2, pool=4)
    texts = ["two red circles"]
    states, _, pooled, _ = model.encode_prompt(texts, None, None, do_classifier_free_guidance=False, **flow.CALL_KWARGS)
    training_states, training_pooled = flow._encode_texts(model, texts)
    assert_same(training_states, states)
    assert_same(training_pooled, pooled)
