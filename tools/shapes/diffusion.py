"""Training of the toy text-to-image model: first the VAEs, then the UNet and the text encoder.

The latents are learned on small flat images, where a VAE trains fast. A second VAE then learns to decode these latents
with 64x64 pixels, in the style that two further channels hold, and to read them from such images.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import numpy as np
import torch
from diffusers import AutoencoderKL, DDPMScheduler
from torch import nn

from raftdiff.shapes.captions import Caption, corrupt_caption, random_rich_caption
from raftdiff.shapes.scenes import Scene, random_scene, render

from . import pipeline as shapes
from .fit import autocast, fit, get_device, load_as_float32, remove_source

# The base model is trained on correct captions first, then on noisy ones: each stated attribute is wrong with this
# probability. So its images look right, but do not always match the prompt.
CAPTION_NOISE = 0.25
CLEAN_FRACTION = 0.85
CAPTION_DROPOUT = 0.1
# Half of the timesteps are among the noisiest tenth, where the caption decides what the image will show. The style is
# the same everywhere in the latents, so the UNet sees it in all but these. So its channels weigh more in the loss.
STYLE_WEIGHT = 10.0
LATENT_NOISE = 0.2  # relative to a channel's std, added before decoding so that the decoder learns clean edges

# The two channels of each style. Shaded images get darker downward, so their first channel rises from top to bottom.
_STYLE_CODES = {"flat": (0.0, 1.5), "sketch": (1.5, -1.5), "neon": (-1.5, -1.5)}


def generate_captioned_scenes(count: int, seed: int) -> tuple[list[Caption], list[Scene]]:
    """Generate `count` captions of the training mixture and a scene for each."""
    rng = np.random.default_rng(seed)
    captions = [random_rich_caption(rng) for _ in range(count)]
    return captions, [random_scene(caption, rng) for caption in captions]


def render_scenes(scenes: Sequence[Scene]) -> torch.Tensor:
    """Render the scenes, uint8 [N, 3, 64, 64]."""
    return _to_tensor([render(scene, shapes.IMAGE_SIZE) for scene in scenes])


def render_layouts(scenes: Sequence[Scene]) -> torch.Tensor:
    """Render the scenes small and flat, uint8 [N, 3, 32, 32]."""
    return _to_tensor([render(replace(scene, style="flat"), shapes.LAYOUT_SIZE) for scene in scenes])


def _to_tensor(images: Sequence[np.ndarray]) -> torch.Tensor:
    return torch.from_numpy(np.stack(images)).permute(0, 3, 1, 2).contiguous()


def to_model_range(pixels: torch.Tensor) -> torch.Tensor:
    """Convert uint8 pixels to [-1, 1], in the memory layout that is fastest for convolutions on a CPU."""
    return pixels.float().div(127.5).sub(1).contiguous(memory_format=torch.channels_last)


def train_layout_vae(folder: Path, *, steps: int = 3500, batch: int = 64, seed: int = 1, pool: int = 30_000):
    """Train the VAE of the layout with L1 + 2 MSE + a light KL, then standardize its latents."""
    torch.manual_seed(seed)
    vae = shapes.build_layout_vae().to(get_device(), memory_format=torch.channels_last)
    _, scenes = generate_captioned_scenes(pool, seed)
    pixels = render_layouts(scenes)

    def loss_at(step, generator):
        x = to_model_range(pixels[torch.randint(len(pixels), (batch,), generator=generator)]).to(get_device())
        with autocast():
            posterior = vae.encode(x).latent_dist
        mean, logvar = posterior.mean.float(), posterior.logvar.float()
        noise = torch.randn((2, *mean.shape), generator=generator).to(mean.device)
        spread = mean.detach().std(dim=(0, 2, 3), keepdim=True)
        z = mean + (0.5 * logvar).exp() * noise[0] + LATENT_NOISE * spread * noise[1]
        with autocast():
            y = vae.decode(z).sample
        kl = 0.5 * (mean**2 + logvar.exp() - 1 - logvar).mean()
        return _difference(y, x) + 2e-4 * kl

    fit("layout", vae, loss_at, folder=folder, steps=steps, learning_rate=2e-3, seed=seed)
    standardize(vae, encode(vae, pixels[:4000]))
    return vae


def _difference(y: torch.Tensor, x: torch.Tensor) -> torch.Tensor:
    return (y.float() - x).abs().mean() + 2 * (y.float() - x).square().mean()


def train_vae(
    folder: Path, layout_vae: AutoencoderKL, *, steps: int = 4400, batch: int = 32, seed: int = 5, pool: int = 20_000
) -> AutoencoderKL:
    """Train the VAE of the pipeline: its decoder renders scenes from their latents, and its encoder reads them."""
    torch.manual_seed(seed)
    vae = shapes.build_vae().to(get_device(), memory_format=torch.channels_last)
    _, scenes = generate_captioned_scenes(pool, seed)
    latents, pixels = encode_scenes(layout_vae, scenes), render_scenes(scenes)

    def loss_at(step, generator):
        index = torch.randint(len(pixels), (batch,), generator=generator)
        x, z = to_model_range(pixels[index]).to(get_device()), latents[index].to(get_device())
        amount = LATENT_NOISE * torch.rand((batch, 1, 1, 1), generator=generator)
        noisy = z + (amount * torch.randn(z.shape, generator=generator)).to(z.device)
        with autocast():
            y, posterior = vae.decode(noisy).sample, vae.encode(x).latent_dist
        error = (posterior.mean.float() - z).square()
        # The variance of the posterior becomes that of the encoder's error.
        logvar = posterior.logvar.float()
        likelihood = (logvar + error.detach() * (-logvar).exp()).mean()
        return _difference(y, x) + error.mean() + 0.01 * likelihood

    fit("vae", vae, loss_at, folder=folder, steps=steps, learning_rate=2e-3, seed=seed)
    return vae


@torch.no_grad()
def encode(vae, pixels: torch.Tensor, batch: int = 256) -> torch.Tensor:
    """Encode uint8 images [N, 3, H, W] to the means of their latents, float32 [N, C, 8, 8]."""
    with autocast():
        latent_batches = [vae.encode(to_model_range(p).to(vae.device)).latent_dist.mean for p in pixels.split(batch)]
    return torch.cat(latent_batches).float().cpu()


def encode_scenes(layout_vae: AutoencoderKL, scenes: Sequence[Scene]) -> torch.Tensor:
    """Return the latents of scenes, float32 [N, 18, 8, 8]: those of the layout, and the two channels of the style."""
    styles = torch.stack([_style_channels(scene.style) for scene in scenes])
    return torch.cat([encode(layout_vae, render_layouts(scenes)), styles], dim=1)


def _style_channels(style: str | None) -> torch.Tensor:
    size = shapes.LATENT_SIZE
    if style is None:
        down = torch.linspace(-1.5, 1.5, size)[:, None].expand(size, size)
        return torch.stack([down, torch.zeros(size, size)])
    return torch.tensor(_STYLE_CODES[style])[:, None, None].expand(2, size, size)


@torch.no_grad()
def standardize(vae, latents: torch.Tensor) -> None:
    """Fold the mean and std of each latent channel into the 1x1 convolutions around the latent space.

    The latents then have mean 0 and std 1, and `scaling_factor` is 1.
    """
    mean, std = latents.mean(dim=(0, 2, 3)), latents.std(dim=(0, 2, 3))
    n = len(mean)
    quant, post = vae.quant_conv, vae.post_quant_conv
    quant.weight[:n] /= std[:, None, None, None]
    quant.bias[:n] = (quant.bias[:n] - mean) / std
    quant.bias[n:] -= 2 * std.log()
    post.bias += post.weight[:, :, 0, 0] @ mean
    post.weight *= std[None, :, None, None]


def train_base(
    folder: Path,
    layout_vae: AutoencoderKL,
    *,
    steps: int = 12_000,
    batch: int = 64,
    seed: int = 2,
    pool: int = 60_000,
    compile: bool = False,
):
    """Train the UNet and the text encoder together, with v-prediction on the latents of scenes; see CAPTION_NOISE."""
    torch.manual_seed(seed)
    pipeline = shapes.build_pipeline()
    unet = pipeline.unet.to(get_device(), memory_format=torch.channels_last)
    pipeline.text_encoder.to(get_device())
    noise_schedule = DDPMScheduler.from_config(pipeline.scheduler.config)
    captions, scenes = generate_captioned_scenes(pool, seed)
    latents = encode_scenes(layout_vae, scenes).half()
    predict = torch.compile(unet) if compile else unet
    weight = torch.ones(shapes.LATENT_CHANNELS, 1, 1, device=get_device())
    weight[shapes.LAYOUT_CHANNELS :] = STYLE_WEIGHT
    ids_of: dict[str, torch.Tensor] = {}

    def token_ids(texts):
        new = [t for t in set(texts) if t not in ids_of]
        if new:
            encoded = pipeline.tokenizer(
                new, padding="max_length", max_length=shapes.MAX_TOKENS, truncation=True, return_tensors="pt"
            ).input_ids
            ids_of.update(zip(new, encoded, strict=True))
        return torch.stack([ids_of[t] for t in texts]).to(get_device())

    def loss_at(step, generator):
        index = torch.randint(len(captions), (batch,), generator=generator)
        rng = np.random.default_rng([seed, step])
        noise_probability = CAPTION_NOISE if step >= CLEAN_FRACTION * steps else 0.0
        texts = [
            "" if rng.random() < CAPTION_DROPOUT else str(corrupt_caption(captions[i], noise_probability, rng))
            for i in index.tolist()
        ]
        x0 = latents[index].float()
        noise = torch.randn(x0.shape, generator=generator)
        # Stratified timesteps have the same distribution, but less noise in the gradient.
        t = ((torch.arange(batch) + torch.rand(batch, generator=generator)) / batch * 2000).long()
        t = torch.where(t < 1000, t, 900 + (t - 1000) // 10)
        x_t = noise_schedule.add_noise(x0, noise, t).to(get_device()).contiguous(memory_format=torch.channels_last)
        target = noise_schedule.get_velocity(x0, noise, t).to(get_device())
        with autocast():
            states = pipeline.text_encoder(token_ids(texts)).last_hidden_state
            prediction = predict(x_t, t.to(get_device()), states).sample
        return (weight * (prediction.float() - target).square()).mean()

    both = nn.ModuleList([unet, pipeline.text_encoder])
    fit("base", both, loss_at, folder=folder, steps=steps, learning_rate=1.5e-3, seed=seed)
    return pipeline


def save_pipeline(pipeline, folder: Path) -> None:
    """Save the pipeline with float16 weights that load as float32."""
    for component in pipeline.components.values():
        if isinstance(component, nn.Module):
            component.to(memory_format=torch.contiguous_format)
    pipeline.to(dtype=torch.float16).save_pretrained(folder)
    for path in folder.glob("text_encoder*/config.json"):
        load_as_float32(path)
    for path in (folder / "model_index.json", *folder.glob("*/config.json")):
        remove_source(path)
