"""The layout of a pipeline's latents is measured in 16 bits too."""

from __future__ import annotations

import inspect

import pytest
import torch
from diffusers import AutoencoderKLQwenImage, AutoencoderKLWan

from raftdiff.core.errors import ConfigError
from raftdiff.core.types import Prompt
from raftdiff.pipelines.diffusion.user_images import LatentLayout
from support.families import CALLS, make_pipeline, make_policy


def get_published_statistics(vae_class: type) -> tuple[list[float], list[float]]:
    parameters = inspect.signature(vae_class.__init__).parameters
    return parameters["latents_mean"].default, parameters["latents_std"].default


def encode_image(pipeline) -> torch.Tensor:
    size = CALLS["qwen-image"]["height"]
    image = torch.randint(256, (3, size, size), generator=torch.Generator().manual_seed(0), dtype=torch.uint8)
    [sample] = make_policy("qwen-image", pipeline).output_encoder.encode([Prompt(text="a")], [image])
    return sample.latents


@pytest.mark.integration
@pytest.mark.parametrize("first_channel", [0, 4, 8, 12])
def test_qwen_image_encodes_user_images_in_bf16(first_channel):
    mean, std = get_published_statistics(AutoencoderKLQwenImage)
    channels = slice(first_channel, first_channel + 4)  # the tiny VAE has four
    pipeline = make_pipeline("qwen-image")
    pipeline.vae.register_to_config(latents_mean=mean[channels], latents_std=std[channels])
    expected = encode_image(pipeline)

    pipeline = make_pipeline("qwen-image").to(torch.bfloat16)
    pipeline.vae.register_to_config(latents_mean=mean[channels], latents_std=std[channels])

    torch.testing.assert_close(encode_image(pipeline), expected, atol=0.05, rtol=0.02)


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
@pytest.mark.parametrize("vae_class", [AutoencoderKLQwenImage, AutoencoderKLWan])
def test_layout_of_full_size_latents_is_found_in_16_bits(vae_class, dtype):
    mean, std = (torch.tensor(values).view(16, 1, 1).to(dtype) for values in get_published_statistics(vae_class))
    shape = torch.Size([16, 128, 128])
    decoded = LatentLayout.make_probe_latents(shape).to(dtype) / (1 / std) + mean
    latents = torch.randn(shape, generator=torch.Generator().manual_seed(0))

    found = LatentLayout(shape, decoded).to_denoiser_latents(latents * std + mean)

    torch.testing.assert_close(found, latents, atol=1e-5, rtol=2 * torch.finfo(dtype).eps)


def test_unknown_layout_is_not_blamed_on_image_size():
    pipeline = make_pipeline("qwen-image")
    unpack = pipeline._unpack_latents
    pipeline._unpack_latents = lambda *args: unpack(*args).cumsum(-1)

    with pytest.raises(ConfigError, match="value by value") as caught:
        encode_image(pipeline)
    assert "model.width" not in str(caught.value)


@pytest.mark.integration
def test_fp16_vae_keeps_its_dtype_if_encoding_fails():
    def fail(*_: object) -> None:
        raise ValueError("encoding failed")

    pipeline = make_pipeline("sd-eps").to(torch.float16)
    pipeline.vae.encoder.register_forward_pre_hook(fail)
    with pytest.raises(ValueError, match="encoding failed"):
        make_policy("sd-eps", pipeline).output_encoder.encode(
            [Prompt(text="a")], [torch.zeros(3, 16, 16, dtype=torch.uint8)]
        )
    assert pipeline.vae.dtype == torch.float16
