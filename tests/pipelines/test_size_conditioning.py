"""Models that are conditioned on the original size and the crop of an image get those of the user's images."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
from PIL import Image

from raftdiff.storage.sample_shards import read_tensors
from support.families import PROMPTS, make_batch, make_pipeline, make_policy
from support.rounding import assert_different, assert_same
from support.tiny_runs import make_pipeline_run, make_tiny_config


@pytest.mark.integration
def test_sdxl_time_ids_have_original_size_and_crop_of_each_image(tmp_path: Path):
    folder = tmp_path / "images"
    folder.mkdir()
    for name, width_and_height in {"a": (16, 48), "b": (64, 32)}.items():
        Image.new("RGB", width_and_height, "red").save(folder / f"{name}.png")
        (folder / f"{name}.txt").write_text("a red circle")
    config = make_tiny_config(tmp_path, data={"path": str(folder), "aspect_ratio_buckets": False})
    run = make_pipeline_run(config, pipeline=make_pipeline("sdxl"))
    policy: Any = run.policy
    samples = read_tensors([example.sample for example in run.data], images=False) + policy.sample(PROMPTS[:1], [0])
    time_ids = []
    policy.predictor.row_by_row = False  # measuring it takes a pass
    policy.denoiser.add_time_proj.register_forward_pre_hook(lambda _, args: time_ids.append(args[0].view(-1, 6)))

    policy.per_sample_loss(samples, policy.draw_noise(samples, torch.Generator()))

    expected = [[48, 16, 16, 0, 16, 16], [32, 64, 0, 8, 16, 16], [16, 16, 0, 0, 16, 16]]
    assert time_ids[0].tolist() == expected
    assert time_ids[-1].tolist() == expected  # the unconditional branch


@pytest.mark.integration
@pytest.mark.parametrize("family", ["sdxl-controlnet", "hunyuan-dit", "cogview4"])
def test_size_conditioning_matches_pipelines_own_arguments(family: str):
    policy = make_policy(family)
    samples, noise = make_batch(policy, family)
    height, width = samples[1].size
    cropped = replace(samples[1], original_size=(6 * height, 2 * width))
    plain = policy.denoise(samples, noise).prediction
    mixed = policy.denoise([samples[0], cropped, samples[2]], noise).prediction
    policy.runner.call_kwargs |= {"original_size": cropped.original_size, "crops_coords_top_left": (height, 0)}
    expected = policy.denoise(samples, noise).prediction
    assert_different(expected[1], plain[1])
    assert_same(mixed[1], expected[1])
    assert_same(mixed[0], plain[0])


@pytest.mark.gpu
def test_size_conditioning_works_in_bf16_on_gpu():
    policy = make_policy("sdxl", make_pipeline("sdxl").to("cuda", torch.bfloat16), precision="bf16")
    samples, noise = make_batch(policy)
    samples[0] = replace(samples[0], original_size=(48, 16))
    assert policy.per_sample_loss(samples, noise).isfinite().all()
