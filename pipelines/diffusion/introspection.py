"""Inspect a loaded pipeline: whether it can be aligned, and which sizes and arguments it takes."""

from __future__ import annotations

import inspect
import math

from diffusers import DiffusionPipeline, ModelMixin

from raftdiff.core.errors import ConfigError
from raftdiff.pipelines.pipeline_utils import get_denoiser
from raftdiff.runtime import _compat

from .families import get_family

# Two-stage pipelines (Kandinsky 2, Stable Cascade, Stable unCLIP, GLM-Image) have such arguments for their other model.
TWO_STAGE_ARGUMENT_PREFIXES = ("prior_", "decoder_")
# Only the arguments tell: some image pipelines have a video VAE or a `video_processor`.
VIDEO_ARGUMENTS = {"num_frames", "video_length", "video"}


def check_pipeline(pipeline: DiffusionPipeline) -> None:
    """Check that a pipeline is text-to-image, and that training can replay its single denoising steps.

    Raises:
        ConfigError: the pipeline is not supported. The message gives the reason.
    """
    reject_video_pipeline(type(pipeline))
    reason = _find_unsupported_reason(pipeline)
    if reason:
        raise ConfigError(f"{type(pipeline).__name__} {reason}")


def reject_video_pipeline(pipeline_class: type) -> None:
    """Raise ConfigError if pipelines of this class generate videos."""
    if VIDEO_ARGUMENTS.intersection(inspect.signature(pipeline_class.__call__).parameters):
        raise ConfigError(f"{pipeline_class.__name__} generates videos, which are not supported; choose an image model")


def _find_unsupported_reason(pipeline: DiffusionPipeline) -> str | None:
    """Return why a pipeline cannot be aligned, as a sentence to follow its class name, or None if it can."""
    parameters = inspect.signature(type(pipeline).__call__).parameters if callable(pipeline) else {}
    if any(name.startswith(TWO_STAGE_ARGUMENT_PREFIXES) for name in parameters):
        return (
            "works in two stages, and training cannot replay what the first one samples for each image; choose a model "
            "with one stage"
        )
    encode_method_name = get_encode_method_name(pipeline)
    if get_denoiser(pipeline) is None or encode_method_name is None:
        return (
            "is not a text-to-image diffusion pipeline: raftdiff needs one with encode_prompt, a scheduler, and a unet "
            "or transformer, or a DDPM, DDIM, PNDM, ScoreSdeVe or DiT pipeline"
        )
    family_reason = get_family(pipeline).unsupported_reason
    if family_reason:
        return family_reason
    if "prompt" not in inspect.signature(getattr(pipeline, encode_method_name)).parameters:  # DreamLite
        return "encodes each prompt together with the negative one, and training needs it alone; choose another model"

    missing = []
    for name, parameter in parameters.items():
        is_required = parameter.default is parameter.empty and parameter.kind is parameter.POSITIONAL_OR_KEYWORD
        if is_required and name not in ("self", "prompt") and not name.endswith(("image", "images")):
            missing.append(name)
    if missing:  # Kandinsky 2 needs the embeddings of its prior
        return f"also needs {' and '.join(missing)}, which prompts do not provide; choose a model that needs only text"
    if not hasattr(pipeline, "prepare_latents") and "latents" not in parameters:  # DeepFloyd IF
        return "takes no initial latents, which training needs; choose a model that denoises latents"
    return None


def get_sample_size(denoiser: ModelMixin) -> tuple[int, int]:
    """Return the height and width of the inputs that a denoiser was trained on, in latents for a latent model."""
    sample_size = denoiser.config.sample_size
    if isinstance(sample_size, int):
        return sample_size, sample_size
    height, width = sample_size
    return height, width


def get_default_side(pipeline: DiffusionPipeline) -> int | None:
    """Return the side in pixels of the square images that a pipeline generates by default, if its denoiser tells."""
    sample_size = get_denoiser(pipeline).config.get("sample_size")
    return sample_size * getattr(pipeline, "vae_scale_factor", 1) if isinstance(sample_size, int) else None


def get_encode_method_name(pipeline: DiffusionPipeline) -> str | None:
    """Return the name of the method that encodes prompts, or None if there is none."""
    for name in ("encode_prompt", _compat.LEGACY_ENCODE_METHOD):
        if hasattr(pipeline, name):
            return name
    return None


def get_size_multiple(pipeline: DiffusionPipeline, denoiser: ModelMixin) -> int:
    """Return the number of pixels that height and width must be multiples of.

    It covers a patch of the denoiser or a token of packed latents, and 8, which older pipelines require with any VAE.
    """
    patch_size = denoiser.config.get("patch_size") or 1
    if not isinstance(patch_size, int):  # the transformer of Anima has (frames, height, width)
        patch_size = patch_size[-1]
    processor = getattr(pipeline, "image_processor", None)
    processor_scale = processor.config.vae_scale_factor if processor else 1
    vae_scale = getattr(pipeline, "vae_scale_factor", processor_scale)
    return math.lcm(8, processor_scale, vae_scale * patch_size)
