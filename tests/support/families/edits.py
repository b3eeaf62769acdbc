"""Flow-matching families that make images from pictures: SD3, Flux, Flux 2 and Qwen-Image."""

from __future__ import annotations

import math
from functools import cache

from diffusers import (
    Flux2KleinPipeline,
    FluxFillPipeline,
    FluxImg2ImgPipeline,
    FluxKontextPipeline,
    FluxTransformer2DModel,
    QwenImageEditPipeline,
    QwenImageEditPlusPipeline,
    StableDiffusion3Img2ImgPipeline,
)
from diffusers.pipelines.qwenimage import pipeline_qwenimage_edit, pipeline_qwenimage_edit_plus
from transformers import Qwen2VLImageProcessor, Qwen2VLProcessor, Qwen2VLVideoProcessor

from support.tiny_models import flux, stable_diffusion_3

from .chat import klein, qwen_image, qwen_tokenizer
from .image_conditioned import convert_pipeline
from .parts import register_family


@register_family("sd3-img2img", strength=0.6)
def sd3_img2img() -> StableDiffusion3Img2ImgPipeline:
    return convert_pipeline(stable_diffusion_3(), StableDiffusion3Img2ImgPipeline)


@register_family("flux-img2img", strength=0.6)
def flux_img2img() -> FluxImg2ImgPipeline:
    return convert_pipeline(flux(), FluxImg2ImgPipeline)


@register_family("flux-fill")
def flux_fill() -> FluxFillPipeline:
    """The latents of what the mask leaves, and the mask itself in full resolution, are further channels."""
    built = flux()
    config = {name: value for name, value in built.transformer.config.items() if not name.startswith("_")}
    transformer = FluxTransformer2DModel(**config | {"in_channels": 3 * 16, "out_channels": 16})
    return convert_pipeline(built, FluxFillPipeline, transformer=transformer)


@register_family("flux-kontext", max_area=256, _auto_resize=False)
def flux_kontext() -> FluxKontextPipeline:
    """The tokens of the picture stand behind those of the latents."""
    return convert_pipeline(flux(), FluxKontextPipeline)


@register_family("flux2-klein-edit", max_sequence_length=32)
def flux2_klein_edit() -> Flux2KleinPipeline:
    """As Kontext, with any number of pictures, which all prompts of a call see."""
    return klein(is_distilled=False)


def small_area(area: int, ratio: float) -> tuple[int, int]:
    """Width and height of a picture of 256 pixels, where Qwen-Image-Edit wants a million."""
    width = round(math.sqrt(256 * ratio) / 4) * 4
    return width, round(width / ratio / 4) * 4


pipeline_qwenimage_edit.calculate_dimensions = lambda area, ratio: (*small_area(area, ratio), None)
pipeline_qwenimage_edit_plus.calculate_dimensions = small_area


@cache
def qwen_processor() -> Qwen2VLProcessor:
    sides = {"shortest_edge": 16 * 16, "longest_edge": 16 * 16}
    sizes = {"patch_size": 8, "temporal_patch_size": 2, "merge_size": 2, "size": sides}
    return Qwen2VLProcessor(
        image_processor=Qwen2VLImageProcessor(**sizes),
        tokenizer=qwen_tokenizer(),
        video_processor=Qwen2VLVideoProcessor(**sizes),
        chat_template=qwen_tokenizer().chat_template,
    )


@register_family("qwen-image-edit")
def qwen_image_edit() -> QwenImageEditPipeline:
    """The text encoder sees the picture as well."""
    return QwenImageEditPipeline(**qwen_image().components, processor=qwen_processor())


@register_family("qwen-image-edit-plus")
def qwen_image_edit_plus() -> QwenImageEditPlusPipeline:
    """Takes several pictures, and one prompt in a call."""
    return QwenImageEditPlusPipeline(**qwen_image().components, processor=qwen_processor())
