"""Read single-file checkpoints, as model authors and model sites publish them.

diffusers converts the names of the weights and ignores everything else in a file. This module reads the rest, by the
conventions of ComfyUI and Stability AI's ModelSpec: the scales of fp8 weights, and the markers of the noise schedule.
"""

from __future__ import annotations

import inspect
import logging
import re
from collections.abc import Callable, Collection
from pathlib import Path

import torch
from accelerate import init_empty_weights
from diffusers import DDIMScheduler, ModelMixin, SchedulerMixin
from diffusers.loaders.single_file_model import SINGLE_FILE_LOADABLE_CLASSES
from diffusers.loaders.single_file_utils import (
    CHECKPOINT_KEY_NAMES,
    DIFFUSERS_DEFAULT_PIPELINE_PATHS,
    LDM_UNET_KEY,
    LDM_VAE_KEYS,
    convert_ldm_vae_checkpoint,
    convert_wan_vae_to_diffusers,
    infer_diffusers_model_type,
    load_single_file_checkpoint,
)

from raftdiff.core.errors import WeightsError, truncate
from raftdiff.core.policy import Kwargs
from raftdiff.pipelines.diffusion.schedule import is_edm
from raftdiff.pipelines.lora.files import read_header, read_shapes
from raftdiff.pipelines.lora.names import to_peft_name
from raftdiff.pipelines.pipeline_utils import suppress_lora_warnings

logger = logging.getLogger(__name__)

PICKLE_SUFFIXES = (".ckpt", ".pt", ".pth", ".bin")
SINGLE_FILE_SUFFIXES = (".safetensors", ".gguf", *PICKLE_SUFFIXES)

VAE_PREFIXES = tuple(LDM_VAE_KEYS)
VAE_PREFIX = re.compile("|".join(f"^{re.escape(prefix)}" for prefix in VAE_PREFIXES))
CONDITIONER_PREFIX = re.compile(r"^(net\.|model\.diffusion_model\.)?llm_adapter\.")  # Anima's text conditioner
TEXT_ENCODER_PREFIXES = ("cond_stage_model.", "conditioner.", "text_encoders.")
UNET_MODULE_PREFIXES = ("time_embed.", "label_emb.", "input_blocks.", "middle_block.", "output_blocks.", "out.")
SDXL_CONDITIONING_WIDTH = 2816  # the pooled text embedding and the size conditioning
ANIMA_REPO = "circlestone-labs/Anima-Base-v1.0-Diffusers"
KLEIN_REPOS = {3072: "black-forest-labs/FLUX.2-klein-4B", 4096: "black-forest-labs/FLUX.2-klein-9B"}  # by width

WEIGHT_SCALE_SUFFIXES = (".weight_scale", ".scale_weight")  # the current and the older name
# Format markers, and the scales of activations, which only fp8 kernels need.
FP8_METADATA_SUFFIXES = ("scaled_fp8", ".comfy_quant", ".input_scale", ".scale_input")

EDM_MARKERS = ("edm_mean", "edm_std", "edm_vpred.sigma_max", "edm_vpred.sigma_min")  # Playground v2.5, CosXL
SCHEDULE_MARKERS = ("v_pred", "ztsnr", *EDM_MARKERS)
# Tables and counters that the original training code of SD and SDXL saves with the weights.
TRAINING_STATE = re.compile(
    r"betas|logvar|\w*alphas_cumprod\w*|posterior_\w+|denoiser\.sigmas|model_ema\.(decay|num_updates)"
)


def is_single_file(path: str) -> bool:
    """Return True if a path, which need not exist, names a checkpoint file rather than a folder or hub id."""
    return Path(path).suffix in SINGLE_FILE_SUFFIXES and not Path(path).is_dir()


def infer_config_repo(path: str) -> str:
    """Infer the architecture of a single-file checkpoint from the names and shapes of its weights, and its header.

    Returns:
        The hub id of the pipeline that diffusers takes the configuration from.

    Raises:
        WeightsError: the file is a LoRA, or diffusers does not know its architecture.
    """
    meta_tensors = _add_unet_prefix(read_shapes(Path(path)))
    if any(to_peft_name(name) for name in meta_tensors):
        raise WeightsError(
            f"model.path {path!r} is a LoRA, not a model: give the model that it is for, and this file in model.loras"
        )
    if any(CONDITIONER_PREFIX.match(name) for name in meta_tensors):  # diffusers takes it for Cosmos
        return ANIMA_REPO
    try:
        family = infer_diffusers_model_type(meta_tensors)
    except (KeyError, AttributeError, ValueError, UnboundLocalError):  # the names only resemble those of a known model
        family = "v1"
    # diffusers recognizes SDXL by a text encoder, which a file with only the UNet lacks.
    conditioning = meta_tensors.get(f"{LDM_UNET_KEY}label_emb.0.0.weight")
    if conditioning is not None and conditioning.shape[1:] == (SDXL_CONDITIONING_WIDTH,):
        family = {"v1": "xl_base", "inpainting": "xl_inpaint"}.get(family, family)
    # diffusers falls back to "v1" (SD 1) for any architecture that it does not know.
    if family == "v1" and CHECKPOINT_KEY_NAMES["v1"] not in meta_tensors:
        raise WeightsError(
            f"model.path {path!r} has an architecture that diffusers does not recognize by its {len(meta_tensors)} "
            "weights; if it is a fine-tune of a model that diffusers has, give that pipeline in model.config"
        )
    if family == "flux-2-dev":  # diffusers takes every FLUX.2 for the largest
        width = next((len(tensor) for name, tensor in meta_tensors.items() if name.endswith("img_in.weight")), 0)
        if width in KLEIN_REPOS:
            return KLEIN_REPOS[width]
    if family == "xl_base" and _is_sdxl_turbo(path):
        return "stabilityai/sdxl-turbo"
    return DIFFUSERS_DEFAULT_PIPELINE_PATHS[family]["pretrained_model_name_or_path"]


def _add_unet_prefix(tensors: dict[str, torch.Tensor]) -> dict[str, torch.Tensor]:
    """Name the tensors of a UNet that was saved alone as in a whole checkpoint, which diffusers requires."""
    if not any(name.startswith("output_blocks.") for name in tensors):
        return tensors
    renamed = {}
    for name, tensor in tensors.items():
        prefix = LDM_UNET_KEY if name.startswith(UNET_MODULE_PREFIXES) else ""
        renamed[prefix + name] = tensor
    return renamed


def _read_model_spec(path: str, key: str) -> str | None:
    """Return a ModelSpec entry of a file's header, or None if it is absent."""
    if Path(path).suffix != ".safetensors":
        return None
    return read_header(Path(path)).get(f"modelspec.{key}")


def _is_sdxl_turbo(path: str) -> bool:
    return _read_model_spec(path, "architecture") == "stable-diffusion-xl-turbo-v1"


def apply_schedule_markers(path: str, scheduler: SchedulerMixin) -> SchedulerMixin:
    """Adapt the scheduler of a model family to what a checkpoint records about its own noise schedule.

    Args:
        path: the checkpoint file.
        scheduler: the scheduler in the configuration of its family. It is not changed.

    Returns:
        A new scheduler, or `scheduler` if the file records nothing.

    Raises:
        WeightsError: the file is marked as an EDM model, and the scheduler is not for EDM.
    """
    names = read_shapes(Path(path)).keys()
    if not names.isdisjoint(EDM_MARKERS) and not is_edm(scheduler):
        raise WeightsError(
            f"model.path {path!r} is marked as an EDM model, which {type(scheduler).__name__} cannot sample; give a "
            "pipeline with its EDM scheduler in model.config"
        )
    if "beta_schedule" not in scheduler.config:  # the other markers describe discrete schedules
        return scheduler

    changes: Kwargs = {}
    scheduler_class = type(scheduler)
    if "v_pred" in names or _read_model_spec(path, "prediction_type") == "v":
        changes["prediction_type"] = "v_prediction"
    prediction_type = changes.get("prediction_type", scheduler.config.prediction_type)
    if "ztsnr" in names and prediction_type == "epsilon":
        warn_unused(["ztsnr"], f"model.path {path!r}", "zero terminal SNR needs v-prediction, and it has no `v_pred`")
    elif "ztsnr" in names:
        # Sampling must then start at the last timestep (arXiv 2305.08891, section 3.3).
        changes.update(rescale_betas_zero_snr=True, timestep_spacing="trailing")
        if "rescale_betas_zero_snr" not in inspect.signature(scheduler_class).parameters:  # SD 1 has PNDM
            scheduler_class = DDIMScheduler
            changes["clip_sample"] = False
    if _is_sdxl_turbo(path):
        changes["timestep_spacing"] = "trailing"
    if not changes:
        return scheduler
    return scheduler_class.from_config(scheduler.config, **changes)


def load_single_file_model(
    path: str,
    model_class: type[ModelMixin],
    setting: str,
    *,
    name: str,
    location: Kwargs,
    dtype: torch.dtype,
    quantization: object = None,
) -> ModelMixin:
    """Load a model of diffusers from a single-file checkpoint, and warn about tensors of it that are not used.

    Args:
        path: the checkpoint file.
        model_class: the class of the model.
        setting: the setting that names the file, for messages.
        name: the name of the component: `unet`, `transformer`, `vae` or `text_conditioner`.
        location: where its configuration is, as `PipelineSource.locate` gives it.
        dtype: the dtype of the loaded weights.
        quantization: the `quantization_config` of a denoiser.

    Raises:
        WeightsError: the file holds another class of model, lacks some of the weights, or is in an unsupported
            quantized format.
    """
    source = f"{setting} {path!r}"
    meta_tensors = _select_component(read_shapes(Path(path)), name)
    state_dict = _select_component(load_single_file_checkpoint(path), name)
    apply_weight_scales(state_dict, dtype, source)
    meta_tensors = {key: meta_tensors[key] for key in state_dict}
    try:
        with suppress_lora_warnings():
            if model_class.__name__ in OWN_CONVERTERS:
                component = _convert_and_load(state_dict, model_class, location, dtype)
            else:
                component = model_class.from_single_file(
                    state_dict,
                    config=location["pretrained_model_name_or_path"],
                    config_revision=location["revision"],
                    subfolder=location["subfolder"],
                    dtype=dtype,
                    quantization_config=quantization,
                )
    except (LookupError, AttributeError, TypeError, ValueError, RuntimeError) as error:  # from diffusers' converters
        raise WeightsError(
            f"{source} is not a valid {model_class.__name__} ({truncate(str(error), 200)}); give a pipeline of its own "
            "family in model.config"
        ) from error
    weights = dict(component.named_parameters())
    missing = [key for key, weight in weights.items() if weight.is_meta]
    if missing:
        raise WeightsError(
            f"{source} is not a complete {model_class.__name__}: it lacks {len(missing)} of {len(weights)} weights, "
            f"such as {missing[0]}; give a pipeline of its own family in model.config"
        )
    advice = f"{model_class.__name__} has no such weights, so check that model.config is the pipeline of this model"
    warn_unused(_find_unused(meta_tensors, component), source, advice)
    return component


def _select_component(tensors: dict[str, torch.Tensor], component_name: str) -> dict[str, torch.Tensor]:
    """Return the tensors of one model of a checkpoint. Those with no known prefix count as the denoiser's."""
    tensors = _add_unet_prefix(tensors)
    names = [name for name in tensors if name not in SCHEDULE_MARKERS and not TRAINING_STATE.fullmatch(name)]
    if component_name == "text_conditioner":
        return {CONDITIONER_PREFIX.sub("", name): tensors[name] for name in names if CONDITIONER_PREFIX.match(name)}
    if component_name == "vae":
        prefixed = [name for name in names if name.startswith(VAE_PREFIXES)]  # a file with only a VAE has no prefix
        return {name: tensors[name] for name in prefixed or names}
    names = [name for name in names if not name.startswith(VAE_PREFIXES + TEXT_ENCODER_PREFIXES)]
    # Some of diffusers' converters for transformers fail with the prefix that they have in a whole checkpoint.
    prefix = LDM_UNET_KEY if component_name == "transformer" else ""
    return {name.removeprefix(prefix): tensors[name] for name in names if not CONDITIONER_PREFIX.match(name)}


def list_bundled_models(path: str) -> list[str]:
    """Return which of the components `vae` and `text_conditioner` a checkpoint holds beside its denoiser."""
    names = read_shapes(Path(path))
    is_bundled = {
        "vae": any(name.startswith(VAE_PREFIXES) for name in names),
        "text_conditioner": any(CONDITIONER_PREFIX.match(name) for name in names),
    }
    return [component_name for component_name, is_present in is_bundled.items() if is_present]


def _convert_flux2_vae(checkpoint: dict[str, torch.Tensor], config: Kwargs) -> dict[str, torch.Tensor]:
    """Convert it as Stable Diffusion's VAE. It also has a batch norm, and its 1 x 1 convolutions are elsewhere."""
    renamed = {re.sub(r"^(en|de)coder\.(?=(post_)?quant_conv)", "", name): t for name, t in checkpoint.items()}
    statistics = {name: tensor for name, tensor in renamed.items() if name.startswith("bn.")}
    return convert_ldm_vae_checkpoint(renamed, config) | statistics


OWN_CONVERTERS: dict[str, Callable[..., dict[str, torch.Tensor]]] = {
    "AutoencoderKLFlux2": _convert_flux2_vae,
    "AutoencoderKLQwenImage": convert_wan_vae_to_diffusers,  # it has the architecture of Wan's
    "AnimaTextConditioner": lambda checkpoint, config: checkpoint,
}
"""The converters of the classes for which `from_single_file` of diffusers 0.43 has none."""


def _convert(state_dict: dict[str, torch.Tensor], component: ModelMixin) -> dict[str, torch.Tensor]:
    """Give the tensors of a checkpoint the names and shapes that they have in a model, unless they have them."""
    converters = {name: entry["checkpoint_mapping_fn"] for name, entry in SINGLE_FILE_LOADABLE_CLASSES.items()}
    if type(component).__name__ in OWN_CONVERTERS:
        converters = OWN_CONVERTERS
        state_dict = {VAE_PREFIX.sub("", name): tensor for name, tensor in state_dict.items()}
    if state_dict.keys() >= dict(component.named_parameters()).keys():
        return state_dict
    convert = next(converters[base.__name__] for base in type(component).__mro__ if base.__name__ in converters)
    return convert(checkpoint=dict(state_dict), config=component.config)


def _convert_and_load(
    state_dict: dict[str, torch.Tensor], model_class: type[ModelMixin], location: Kwargs, dtype: torch.dtype
) -> ModelMixin:
    """Do what `from_single_file` does, for a class in `OWN_CONVERTERS`. Missing weights stay on `meta`."""
    with init_empty_weights():
        component = model_class.from_config(model_class.load_config(**location))
    converted = _convert(state_dict, component)
    missing = component.load_state_dict(converted, strict=False, assign=True).missing_keys
    for name, _ in component.named_buffers():
        if name in missing and not name.endswith("num_batches_tracked"):
            raise ValueError(f"it lacks {name}")
    return torch.nn.Module.to(component, dtype).eval()


def apply_weight_scales(state_dict: dict[str, torch.Tensor], dtype: torch.dtype, source: str) -> None:
    """Multiply the weights of an "fp8 scaled" file by their scales, and remove the scales.

    Args:
        state_dict: the tensors of the file. It is changed in place, so that only one weight at a time is in fp32.
        dtype: the dtype of the scaled weights.
        source: the setting and the file, for error messages.

    Raises:
        WeightsError: a scaled weight is stored as integers (NVFP4, int8), or has more than one scale (MXFP8).
    """
    for name in list(state_dict):
        layer = name.rpartition(".")[0]
        weight_name = f"{layer}.weight"
        if name.endswith(FP8_METADATA_SUFFIXES):
            del state_dict[name]
        elif name.endswith(WEIGHT_SCALE_SUFFIXES) and weight_name in state_dict:
            scale = state_dict.pop(name)
            weight = state_dict[weight_name]
            if not weight.is_floating_point() or scale.numel() != 1:
                raise WeightsError(
                    f"{source} is quantized in an unsupported format: {layer} has {weight.dtype} weights with "
                    f"{scale.numel()} scales; give a file in 16 bits, or in fp8 with one scale for each layer"
                )
            state_dict[weight_name] = (weight.float() * scale.item()).to(dtype)


@torch.inference_mode(False)
@torch.enable_grad()
def _find_unused(meta_tensors: dict[str, torch.Tensor], component: ModelMixin) -> list[str]:
    """Return the names of the tensors of a file that no weight of the loaded model is made from.

    diffusers' converters rename, split and join tensors, and drop unknown ones without a warning. So the conversion is
    repeated on the meta device, where autograd shows which of its inputs reach the model.
    """
    loaded_names = {name for name, _ in (*component.named_parameters(), *component.named_buffers())}
    inputs = {name: tensor.clone().requires_grad_() for name, tensor in meta_tensors.items()}
    with suppress_lora_warnings():
        converted = _convert(inputs, component)
    outputs = [tensor for name, tensor in converted.items() if name in loaded_names and tensor.requires_grad]
    output_gradients = [output.detach() for output in outputs]  # only their shapes matter
    gradients = torch.autograd.grad(outputs, list(inputs.values()), output_gradients, allow_unused=True)
    return [name for name, gradient in zip(inputs, gradients, strict=True) if gradient is None]


def warn_unused(names: Collection[str], source: str, advice: str) -> None:
    """Warn about the tensors of a checkpoint that are not loaded, if there are any."""
    if names:
        listed = truncate(", ".join(sorted(names)), 200)
        logger.warning("%s: %d of its tensors are not used (%s); %s", source, len(names), listed, advice)
