"""Base models with quantized weights, for QLoRA (arXiv 2305.14314): only the LoRA is trained, in fp32 as always.

bitsandbytes quantizes to 4 bits, and torchao to 8. The 8 bits of bitsandbytes would round activations too, by outliers
of the whole batch, and a prediction must not depend on the other rows of its batch.
"""

from __future__ import annotations

import importlib.util
from contextlib import AbstractContextManager, nullcontext
from types import ModuleType
from typing import Any

import diffusers
import torch
import transformers

from raftdiff.config.sections import ModelConfig
from raftdiff.core.errors import ConfigError, MissingExtraError
from raftdiff.runtime.precision import DTYPES, resolve_dtype

TRITON_FP8 = (8, 9)  # the compute capability from which compiled kernels read fp8


def check_quantization(model: ModelConfig, device: torch.device | str) -> None:
    """Check whether `model.quantization` is possible here.

    Raises:
        ConfigError: the device does not support it.
        MissingExtraError: its library is not installed.
    """
    if model.quantization is None:
        return
    where, device = f"model.quantization: {model.quantization}", torch.device(device)
    library = "bitsandbytes" if model.quantization == "nf4" else "torchao"
    if importlib.util.find_spec(library) is None:
        raise MissingExtraError(f"{where} needs {library}; pip install 'raftdiff[{library}]'")
    if model.quantization == "nf4" and device.type != "cuda":
        raise ConfigError(f"{where} needs an NVIDIA GPU, and this model is on {device.type}; set it to int8")
    if model.quantization == "fp8" and device.type == "mps":
        raise ConfigError(f"{where} is not available on {device.type}; set it to int8")
    compiled = model.quantization == "fp8" and model.compile and device.type == "cuda"
    if compiled and torch.cuda.get_device_capability(device) < TRITON_FP8:
        raise ConfigError(
            f"{where} cannot be compiled for {torch.cuda.get_device_name(device)}, which has no fp8; set it to int8"
        )


def build_quantization_config(model: ModelConfig, device: str, library: ModuleType) -> Any:
    """The configuration with which `library`, diffusers or transformers, quantizes a model while it loads."""
    if model.quantization is None:
        return None
    if model.quantization == "nf4":
        return library.BitsAndBytesConfig(
            load_in_4bit=True,
            bnb_4bit_quant_type="nf4",
            bnb_4bit_use_double_quant=True,
            bnb_4bit_compute_dtype=DTYPES[resolve_dtype(model.dtype, device)],
        )
    from torchao.quantization import Float8WeightOnlyConfig, Int8WeightOnlyConfig

    kind = Int8WeightOnlyConfig if model.quantization == "int8" else Float8WeightOnlyConfig
    return library.TorchAoConfig(kind(set_inductor_config=False))


def build_pipeline_quantization(model: ModelConfig, path: str, device: str) -> Any:
    """The same for the pipeline at `path`.

    The denoiser is quantized, and so are text encoders, except CLIP's, which are small, and those that `model.offload`
    keeps in main memory.
    """
    if model.quantization is None:
        return None
    parts = diffusers.DiffusionPipeline.load_config(path, revision=model.revision)
    denoisers = [name for name in ("unet", "transformer") if name in parts]
    encoders = [
        name
        for name, part in parts.items()
        if name.startswith("text_encoder") and part[1] and not part[1].startswith("CLIP")
    ]
    mapping = dict.fromkeys(denoisers, build_quantization_config(model, device, diffusers))
    if model.offload != "components":
        mapping |= dict.fromkeys(encoders, build_quantization_config(model, device, transformers))
    return diffusers.PipelineQuantizationConfig(quant_mapping=mapping)


def apply_autocast_to_4bit_layers(model: torch.nn.Module) -> None:
    """Make the 4-bit linear layers of `model` return the autocast dtype, as `torch.nn.Linear` does.

    bitsandbytes returns the dtype of the input, and LayerNorm outputs fp32 under autocast. A transformer's residual
    stream would become fp32, which doubles the activations that training keeps: 5 GB more for FLUX.1 at 512 pixels.
    """
    for layer in model.modules():
        if type(layer).__name__ == "Linear4bit" and isinstance(layer, torch.nn.Linear):  # peft's wrapper has that name
            layer.register_forward_pre_hook(_cast_input_to_autocast_dtype)


def _cast_input_to_autocast_dtype(layer: torch.nn.Module, args: tuple[torch.Tensor]) -> tuple[torch.Tensor]:
    [hidden_states] = args
    device_type = hidden_states.device.type
    if not torch.is_autocast_enabled(device_type):
        return args
    return (hidden_states.to(torch.get_autocast_dtype(device_type)),)


def quantize_on_device(model: ModelConfig, device: str) -> AbstractContextManager[object]:
    """While open, bitsandbytes quantizes on `device`: by itself, it takes the first GPU."""
    return torch.cuda.device(device) if model.quantization == "nf4" else nullcontext()
