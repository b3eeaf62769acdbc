"""Quantized base models for QLoRA (arXiv 2305.14314). Only the LoRA is trained, in fp32 as always.

bitsandbytes quantizes to 4 bits, and torchao to 8. The 8-bit mode of bitsandbytes is not used: it also quantizes
activations, based on outliers of the whole batch, and a prediction must not depend on the other rows of its batch.
"""

from __future__ import annotations

import importlib.util
from contextlib import AbstractContextManager, nullcontext
from types import ModuleType
from typing import Any

import diffusers
import torch
import transformers

from raftdiff.config.schema import ModelConfig
from raftdiff.core.commands import format_pip_install
from raftdiff.core.errors import ConfigError, MissingExtraError, UnsupportedDeviceError
from raftdiff.pipelines.pipeline_utils import get_model_index_entries, read_model_index
from raftdiff.runtime.devices.memory import list_modules
from raftdiff.runtime.devices.precision import DTYPES, resolve_dtype

UNQUANTIZED = (None, "none")
MIN_COMPILED_FP8_CAPABILITY = (8, 9)  # the lowest compute capability at which Triton kernels can read fp8
INFERENCE_ONLY_METHODS = ("comfy", "bfl")
"""The quantizers of diffusers whose fp8 and fp4 layers also quantize their inputs, which cuts the gradient."""


def check_quantization(model: ModelConfig, device: torch.device | str) -> None:
    """Check that `model.quantization` is supported on this machine.

    Raises:
        ConfigError: the device does not support the quantization.
        MissingExtraError: the quantization library is not installed.
    """
    if model.quantization in UNQUANTIZED:
        return
    device = torch.device(device)
    setting = f"model.quantization: {model.quantization}"
    library = "bitsandbytes" if model.quantization == "nf4" else "torchao"
    if importlib.util.find_spec(library) is None:
        command = format_pip_install(f"raftdiff[{library}]")
        raise MissingExtraError(f"{setting} needs {library}; {command}")
    if model.quantization == "nf4" and device.type != "cuda":
        raise UnsupportedDeviceError(
            f"{setting} needs an NVIDIA GPU, and this model is on {device.type}; set it to int8"
        )
    if model.quantization == "fp8" and device.type == "mps":
        raise UnsupportedDeviceError(f"{setting} is not available on {device.type}; set it to int8")
    compiles_fp8 = model.quantization == "fp8" and model.compile and device.type == "cuda"
    if compiles_fp8 and torch.cuda.get_device_capability(device) < MIN_COMPILED_FP8_CAPABILITY:
        raise UnsupportedDeviceError(
            f"{setting} cannot be compiled for {torch.cuda.get_device_name(device)}, which has no fp8; set it to int8"
        )


def check_quantizers_for_training(pipeline: diffusers.DiffusionPipeline) -> None:
    """Raise ConfigError if a component of a loaded pipeline is quantized for inference only."""
    for component in list_modules(pipeline):
        quantizer = getattr(component, "hf_quantizer", None)
        if quantizer is not None and quantizer.quantization_config.quant_method in INFERENCE_ONLY_METHODS:
            raise ConfigError(
                f"this {type(component).__name__} has a {type(quantizer.quantization_config).__name__}, which is for "
                "inference only: call its dequantize() before you pass the pipeline, or load unquantized weights with "
                "model.quantization"
            )


def build_quantization_config(model: ModelConfig, device: str, library: ModuleType) -> Any:
    """Build the `quantization_config` for loading a single model.

    Returns:
        The library's `BitsAndBytesConfig` or `TorchAoConfig`, or None without `model.quantization`.
    """
    if model.quantization in UNQUANTIZED:
        return None
    if model.quantization == "nf4":
        return library.BitsAndBytesConfig(
            load_in_4bit=True,
            bnb_4bit_quant_type="nf4",
            bnb_4bit_use_double_quant=True,
            bnb_4bit_compute_dtype=DTYPES[resolve_dtype(model.dtype, device)],
        )
    from torchao.quantization import Float8WeightOnlyConfig, Int8WeightOnlyConfig

    config_class = Int8WeightOnlyConfig if model.quantization == "int8" else Float8WeightOnlyConfig
    return library.TorchAoConfig(config_class(set_inductor_config=False))


def build_pipeline_quantization(model: ModelConfig, path: str, device: str) -> Any:
    """Build the `quantization_config` for loading a pipeline.

    It quantizes the denoiser and the text encoders, except CLIP encoders and those that `model.offload` keeps in host
    memory.
    """
    if model.quantization in UNQUANTIZED:
        return None
    model_index = read_model_index(path, model.revision)
    denoisers = [name for name in ("unet", "transformer") if name in model_index]
    encoders = []
    for name, (_, class_name) in get_model_index_entries(model_index, "text_encoder").items():
        if not class_name.startswith("CLIP"):  # the CLIP encoders of SD, SDXL, SD3 and FLUX.1 are small
            encoders.append(name)
    mapping = dict.fromkeys(denoisers, build_quantization_config(model, device, diffusers))
    if model.offload != "components":
        mapping |= dict.fromkeys(encoders, build_quantization_config(model, device, transformers))
    return diffusers.PipelineQuantizationConfig(quant_mapping=mapping)


def apply_autocast_to_quantized_layers(model: torch.nn.Module) -> None:
    """Make the quantized linear layers of `model` return the autocast dtype, as `torch.nn.Linear` does.

    bitsandbytes and torchao's int8 return the dtype of the input, and LayerNorm outputs fp32 under autocast. A
    transformer's residual stream would become fp32, which doubles the activations that training keeps
    (tools/upstream/bitsandbytes-4bit-autocast.sh).

    Args:
        model: any model. One without quantized layers is not changed.
    """
    for layer in model.modules():
        if isinstance(layer, torch.nn.Linear) and get_quantized_format(layer):
            layer.register_forward_pre_hook(_cast_input_to_autocast_dtype)


def _cast_input_to_autocast_dtype(layer: torch.nn.Module, args: tuple[torch.Tensor]) -> tuple[torch.Tensor]:
    [hidden_states] = args
    device_type = hidden_states.device.type
    if not torch.is_autocast_enabled(device_type):
        return args
    return (hidden_states.to(torch.get_autocast_dtype(device_type)),)


def quantize_on_device(model: ModelConfig, device: str) -> AbstractContextManager[object]:
    """Make bitsandbytes quantize on `device` instead of the first GPU.

    Returns:
        A context manager to load the model in. It does nothing unless `model.quantization` is `nf4`.
    """
    return torch.cuda.device(device) if model.quantization == "nf4" else nullcontext()


def get_base_format(denoiser: torch.nn.Module) -> str:
    """Return the number format of a model's weights, such as `bfloat16`, or `nf4 of bfloat16` if they are quantized."""
    quantized_format = get_quantized_format(denoiser)
    dtype = format_dtype(denoiser.dtype)
    return f"{quantized_format} of {dtype}" if quantized_format else dtype


def get_quantized_format(denoiser: torch.nn.Module) -> str | None:
    """Return the number format of a model's quantized weights, such as `nf4`, or None if it has none."""
    for parameter in denoiser.parameters():
        if hasattr(parameter, "quant_type"):  # 4-bit bitsandbytes, GGUF
            return str(getattr(parameter.quant_type, "name", parameter.quant_type))
        if hasattr(parameter, "SCB"):  # 8-bit bitsandbytes
            return "LLM.int8"
        if hasattr(parameter, "qdata"):  # torchao
            return format_dtype(parameter.qdata.dtype)
    return None


def format_dtype(dtype: object) -> str:
    """Return the name of a torch dtype, such as `bfloat16`."""
    return str(dtype).removeprefix("torch.")
