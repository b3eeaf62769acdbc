"""Gradients through a VAE in tiles."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch
from diffusers import AutoencoderKL

from raftdiff.pipelines.diffusion.tiled_backward import (
    MAX_TILE_SIZE,
    decode_with_tiled_backward,
    list_tiles,
    tile_backward_passes,
)
from raftdiff.planning.cost import CostCounter
from support.families import make_pipeline
from support.gpu import align_briefly


@pytest.mark.parametrize(("height", "width", "num_tiles"), [(64, 64, 1), (128, 128, 9), (64, 97, 3), (152, 104, 12)])
def test_cores_cover_latents_once(height: int, width: int, num_tiles: int):
    tiles = list_tiles(height, width)
    counts = torch.zeros(height, width)
    for rows, columns in tiles:
        counts[rows.core.start : rows.core.stop, columns.core.start : columns.core.stop] += 1
        assert max(len(rows.padded), len(columns.padded)) <= MAX_TILE_SIZE
    assert len(tiles) == num_tiles
    assert torch.equal(counts, torch.ones(height, width))


@pytest.mark.parametrize(("margin", "is_exact"), [(2, True), (1, False)])
def test_gradient_is_exact_if_margin_covers_receptive_field(margin: int, is_exact: bool):
    torch.manual_seed(0)
    layers = [torch.nn.Conv2d(4, 8, 3, padding=1), torch.nn.SiLU(), torch.nn.Upsample(scale_factor=2)]
    decoder = torch.nn.Sequential(*layers, torch.nn.Conv2d(8, 3, 3, padding=1)).double().requires_grad_(False)
    latents = torch.randn(2, 4, 13, 17, dtype=torch.float64, requires_grad=True)
    expected = decoder(latents)
    found = decode_with_tiled_backward(decoder, latents, max_tile_size=8, margin=margin)
    gradients = [torch.autograd.grad(images.sin().sum(), latents)[0] for images in (expected, found)]
    assert torch.equal(found, expected)
    assert torch.allclose(*gradients) == is_exact


@pytest.mark.integration
def test_tiles_lower_peak_memory_and_keep_images():
    vae = AutoencoderKL(block_out_channels=[8], norm_num_groups=2, mid_block_add_attention=False).requires_grad_(False)
    latents = torch.randn(1, 4, 128, 128, requires_grad=True)
    with CostCounter() as whole:
        expected = vae.decode(latents).sample
        expected.sum().backward()
    with CostCounter() as tiled, tile_backward_passes(vae):
        found = vae.decode(latents).sample
        found.sum().backward()
    assert torch.equal(found, expected)
    assert tiled.peak < 0.5 * whole.peak


@pytest.mark.parametrize(("tiling", "width"), [(False, 72), (True, 36 + 8)])
@pytest.mark.slow
def test_reward_gradients_follow_vae_tiling(tiling: bool, width: int, tmp_path: Path):
    pipeline = make_pipeline("sd-eps")
    widths = set()

    def record_width(module: torch.nn.Module, args: tuple) -> None:
        if args[0].requires_grad:
            widths.add(args[0].shape[-1])

    pipeline.vae.decoder.register_forward_pre_hook(record_width)
    model = {"height": 16, "width": 72 * pipeline.vae_scale_factor, "vae_tiling": tiling}
    align_briefly(pipeline, tmp_path, ["a red circle"], algorithm="reward-gradient", model=model)
    assert widths == {width}
