"""What is special about each family of diffusion pipelines, in one table.

Most pipelines need no row. `get_family` starts from the defaults of `Family`, detects the quirks that show in a
pipeline's attributes and arguments, and then applies the row of its class. So community pipelines and the families of
later diffusers releases work without one. Add a row for what cannot be detected, or is detected wrongly.

What can only be measured, such as whether a pipeline takes a timestep for each row, is measured where it is used.
"""

from __future__ import annotations

import inspect
import re
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Literal

from raftdiff.core.errors import ConfigError

ATTENTION_MODULES = (
    "to_q",
    "to_k",
    "to_v",
    "to_out.0",
    "add_q_proj",
    "add_k_proj",
    "add_v_proj",
    "to_add_out",
    # The single-stream blocks of Flux 2, whose projections are fused with those of the MLP
    "to_qkv_mlp_proj",
    "attn.to_out",
    # HiDream
    "to_q_t",
    "to_k_t",
    "to_v_t",
    "to_out_t",
    "attn1.to_out",
    # Kandinsky 5
    "to_query",
    "to_key",
    "to_value",
    "self_attention.out_layer",
    "cross_attention.out_layer",
    # PRX
    "img_qkv_proj",
    "txt_kv_proj",
)
"""The attention projections of all known denoisers. They are no rows, because many pipelines share one denoiser."""

FLUX_OUTER_MODULES = ("norm_out.linear", "guidance_embedder.linear_1", "guidance_embedder.linear_2")
# Inpainting checkpoints have another `conv_in`, sd-scripts cannot resize a layer with as few outputs as `conv_out`, and
# stable-diffusion.cpp drops the embeddings.
UNET_OUTER_MODULES = ("conv_in", "conv_out", "time_embedding", "add_embedding")
NON_PORTABLE_MODULES = {
    "UNet2DModel": UNET_OUTER_MODULES,
    "UNet2DConditionModel": UNET_OUTER_MODULES,
    # InvokeAI has no names, or wrong ones, for the outer modules. FLUX.1 Fill has another `x_embedder`.
    "FluxTransformer2DModel": (*FLUX_OUTER_MODULES, "x_embedder"),
    # The queries, keys and values of a double-stream block are one layer in the original model, so they have only
    # diffusers' names. stable-diffusion.cpp needs the original names of other layers, and InvokeAI rejects a mix.
    "Flux2Transformer2DModel": (*FLUX_OUTER_MODULES, "to_q", "to_k", "to_v", "add_q_proj", "add_k_proj", "add_v_proj"),
}
"""The name suffixes of the modules that `adapter.targets: linear` and `all` leave out, by the denoiser's class."""

AUTO_ADJUST_ARGUMENTS = (
    "use_resolution_binning",  # PixArt, Sana, Hunyuan-DiT, PRX
    "enable_prompt_rewrite",  # LongCat-Image
    "use_pe",  # ERNIE-Image
)
"""Pipeline arguments to turn off. They change the requested size, or let a language model rewrite the prompt, which
training would repeat in every step."""
TWO_DENOISERS_REASON = (
    "has a second denoiser for unconditional predictions, and raftdiff trains one; choose a model with a single "
    "denoiser"
)


@dataclass(frozen=True, kw_only=True)
class Family:
    """The ways in which a pipeline differs from a plain text-to-image pipeline."""

    conditioning: Literal["text", "class", "none"] = "text"
    """What the model is conditioned on. Pipelines without text are wrapped by those of `label_pipelines.py`."""
    is_image_optional: bool = False
    """Whether the pipeline also generates from text alone, although it has an `image` argument."""
    attention_modules: tuple[str, ...] = ATTENTION_MODULES
    """The name suffixes of the layers that `adapter.targets: attention` stands for."""
    kohya_format: Literal["sd", "sdxl", "sd3", "flux", "flux2", "qwen-image", "z-image", "krea2", "anima"] | None = None
    """The model that ComfyUI and the web UIs know this one as (see `lora/kohya.py`), or None if there is no export."""

    # The remaining fields are detected, unless a row sets them.
    call_kwargs: Mapping[str, object] = field(default_factory=dict)
    """Arguments of every call, unless `model.call_kwargs` overrides them. Detected: `AUTO_ADJUST_ARGUMENTS` are off."""
    gradient_call_kwargs: Mapping[str, object] = field(default_factory=dict)
    """Further arguments of calls that sample with gradients."""
    takes_max_area: bool = False
    """Whether the pipeline rescales the requested size to the argument `max_area`."""
    has_linear_shift: bool = False
    """Whether the `mu` that the pipeline passes to its scheduler is the timestep shift, and not its logarithm."""
    has_safety_checker: bool = False
    """Whether the pipeline passes its images through `run_safety_checker`."""
    has_watermark: bool = False
    """Whether the pipeline adds a watermark whenever invisible-watermark is installed."""
    is_flow_map: bool = False
    """Whether the denoiser also takes the timestep at which a step ends, and predicts the mean velocity up to it."""
    vae_alias: str | None = None
    """The name of the autoencoder, if the pipeline does not call it `vae`."""
    needs_denormalizing: bool = False
    """Whether `output_type="pt"` returns values in [-1, 1] instead of [0, 1]."""
    upcasts_vae: bool = False
    """Whether the pipeline casts an fp16 VAE with `force_upcast` to fp32 for decoding, and back afterwards."""
    unsupported_reason: str | None = None
    """Why the pipeline cannot be aligned and what to do instead, as a sentence to follow its class name."""


FAMILIES: dict[str, dict[str, Any]] = {
    "StableDiffusionPipeline": {"kohya_format": "sd"},
    "StableDiffusionXLPipeline": {"kohya_format": "sdxl"},
    "StableDiffusion3Pipeline": {"kohya_format": "sd3"},
    "FluxPipeline": {"kohya_format": "flux"},
    "QwenImagePipeline": {"kohya_format": "qwen-image"},
    "QwenImageEditPipeline": {"kohya_format": "qwen-image"},
    "QwenImageEditPlusPipeline": {"kohya_format": "qwen-image"},
    "ZImagePipeline": {"kohya_format": "z-image"},
    "Krea2Pipeline": {"kohya_format": "krea2"},
    "AnimaModularPipeline": {"kohya_format": "anima"},
    # `AutoPipelineForText2Image` lists these too, but its mapping imports every pipeline and fails if any import fails.
    "Flux2Pipeline": {"is_image_optional": True, "kohya_format": "flux2"},
    "Flux2KleinPipeline": {"is_image_optional": True, "kohya_format": "flux2"},
    "FluxKontextPipeline": {"is_image_optional": True, "kohya_format": "flux"},
    "GlmImagePipeline": {"is_image_optional": True},
    "QwenImage21Pipeline": {"is_image_optional": True},
    "ZImageOmniPipeline": {"is_image_optional": True},
    # Modular pipelines
    "StableDiffusionXLModularPipeline": {"kohya_format": "sdxl", "upcasts_vae": True},
    "StableDiffusion3ModularPipeline": {"kohya_format": "sd3"},
    "FluxModularPipeline": {"kohya_format": "flux"},
    "ZImageModularPipeline": {"kohya_format": "z-image"},
    # Models without a text encoder
    "DiTPipeline": {"conditioning": "class"},
    "DDIMPipeline": {"conditioning": "none"},
    "DDPMPipeline": {"conditioning": "none"},
    "PNDMPipeline": {"conditioning": "none"},
    "ScoreSdeVePipeline": {"conditioning": "none"},
    "UnconditionalPipeline": {"conditioning": "none"},  # raftdiff's wrapper of the four above
}
"""The fields of `Family` that a pipeline class sets, by the name of the class. Its subclasses inherit them."""


FP16_OVERFLOWS = {
    "Z-Image": "ZImage",  # github.com/Tongyi-MAI/Z-Image, issues 14 and 15
    "Anima": "Anima(?!te)",  # github.com/kohya-ss/sd-scripts, issue 2274
    # ComfyUI excludes fp16 for the others, in comfy/supported_models.py.
    "Qwen-Image": "QwenImage",
    "Lumina 2": "Lumina2",
    "HiDream": "HiDream",
    "HunyuanImage": "HunyuanImage",
    "Kandinsky 5": "Kandinsky5",
    "Ideogram 4": "Ideogram4",
    "ERNIE-Image": "ErnieImage",
    "JoyImage": "JoyImage",
    "FIBO 2": "BriaFibo2",
    "FLUX.1 Fill": "FluxFill",
    "FLUX.3": "Flux3",
}
"""The models that overflow in fp16, each with a pattern for the start of its classes' names."""


def check_fp16_supported(class_name: str) -> None:
    """Raise ConfigError if a pipeline or denoiser of this class overflows in fp16."""
    for model, pattern in FP16_OVERFLOWS.items():
        if re.match(pattern, class_name):
            raise ConfigError(
                f"{model} can give NaN in fp16, the default on a GPU without bf16 such as a T4: use another GPU or "
                "model, or set model.dtype and training.precision to bf16, which such a GPU emulates slowly"
            )


def get_family(pipeline: Any) -> Family:
    """Return what is special about a pipeline.

    Args:
        pipeline: a pipeline, or its class before it is loaded. A class has no components, so only the fields that are
            not detected are reliable for it.

    Returns:
        The detected defaults, overridden by the rows of the pipeline's base classes and then by its own.
    """
    pipeline_class = pipeline if isinstance(pipeline, type) else type(pipeline)
    family = _detect_family(pipeline, pipeline_class)
    for base in reversed(pipeline_class.__mro__):
        family = replace(family, **FAMILIES.get(base.__name__, {}))
    return family


def _detect_family(pipeline: Any, pipeline_class: type) -> Family:
    """Detect the quirks that show in a pipeline's attributes and arguments."""
    parameters = inspect.signature(pipeline_class.__call__).parameters
    has_movq = hasattr(pipeline, "movq")  # Kandinsky
    is_pixel_space = getattr(pipeline, "vae", None) is None  # DDPM
    has_two_denoisers = getattr(pipeline, "unconditional_transformer", None) is not None  # Ideogram 4
    transformer_config = getattr(getattr(pipeline, "transformer", None), "config", None)
    scheduler_config = getattr(getattr(pipeline, "scheduler", None), "config", {})
    return Family(
        call_kwargs={name: False for name in AUTO_ADJUST_ARGUMENTS if name in parameters},
        # Qwen-Image 2.1 fills its KV cache in the first step, which may have no gradients.
        gradient_call_kwargs={"use_kv_cache": False} if "use_kv_cache" in parameters else {},
        takes_max_area="max_area" in parameters,  # Flux Kontext
        has_linear_shift=scheduler_config.get("time_shift_type") == "linear",  # CogView 4
        has_safety_checker=hasattr(pipeline, "run_safety_checker"),  # SD 1, LCM, HunyuanDiT
        has_watermark=hasattr(pipeline, "watermark"),  # SDXL
        is_flow_map=getattr(transformer_config, "flow_map", False),  # the distilled FLUX.3
        vae_alias="movq" if has_movq else None,
        needs_denormalizing=has_movq or is_pixel_space,
        upcasts_vae=hasattr(pipeline, "upcast_vae"),  # SDXL, Kolors, AuraFlow
        unsupported_reason=TWO_DENOISERS_REASON if has_two_denoisers else None,
    )
