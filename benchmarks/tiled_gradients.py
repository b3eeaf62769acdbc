"""How well does the gradient of a reward survive a backward pass through the VAE in tiles?

SDXL's VAE decodes the latents of a photograph, and SigLIP scores the image. The tiles have the proportions that they
have at 1024 pixels, so the default of 512 pixels, with less context in each tile, is the harder case.

    python -m benchmarks.tiled_gradients
"""

from __future__ import annotations

from functools import partial

import torch
from diffusers import AutoencoderKL
from matplotlib.cbook import get_sample_data
from PIL import Image, ImageOps
from torchvision.transforms.v2.functional import pil_to_tensor

from raftdiff.pipelines.diffusion.tiled_backward import MARGIN, MAX_TILE_SIZE, decode_with_tiled_backward
from raftdiff.reward_models.clip import ClipReward

from .common import parse_args, print_table


def main() -> None:
    args = parse_args(__doc__ or "", pixels=512)
    vae = AutoencoderKL.from_pretrained("stabilityai/sdxl-vae").requires_grad_(False)
    reward = ClipReward("google/siglip-base-patch16-224")
    photo = ImageOps.fit(Image.open(get_sample_data("grace_hopper.jpg")), (args.pixels, args.pixels))
    latents = vae.encode(pil_to_tensor(photo)[None] / 127.5 - 1).latent_dist.mean.requires_grad_()

    def decode(latents: torch.Tensor) -> torch.Tensor:
        return vae.decode(latents).sample

    ratio = args.pixels / 1024
    tiles = {"max_tile_size": round(ratio * MAX_TILE_SIZE), "margin": round(ratio * MARGIN)}
    gradients = []
    for function in (decode, partial(decode_with_tiled_backward, decode, **tiles)):
        images = (function(latents) / 2 + 0.5).clamp(0, 1)
        gradients += torch.autograd.grad(reward.score_with_gradients(images, ["an oil painting"]).sum(), latents)
    exact, tiled = (gradient.flatten() for gradient in gradients)
    cells = [f"{torch.cosine_similarity(exact, tiled, dim=0):.3f}", f"{tiled.norm() / exact.norm():.2f}"]
    print_table("The tiled gradient of the latents, relative to the exact one", ["cosine", "norm"], [cells])


if __name__ == "__main__":
    main()
