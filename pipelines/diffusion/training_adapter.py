"""The training adapter of a few-step model: a frozen LoRA that undoes step distillation in the denoising loss.

A distilled model does not predict the mean of the clean images, so the denoising loss pulls it back to a model that
does, and that needs many steps. A training adapter has already learned that change. With it, the trained LoRA learns
only what is new in the examples. The method is from Ostris's ai-toolkit, which calls it an assistant LoRA.

It is not a peft adapter, because peft disables all adapters of a layer together, and the reference model needs this one
without the trained one. It is not merged either, which cannot be undone in 16 bits or in quantized weights.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import torch
import torch.nn.functional as F
from diffusers import DiffusionPipeline
from diffusers.loaders.lora_base import LORA_WEIGHT_NAME_SAFE
from huggingface_hub import hf_hub_download
from huggingface_hub.errors import EntryNotFoundError, HFValidationError, LocalEntryNotFoundError
from peft.tuners.lora import LoraLayer

from raftdiff.config.schema import ModelConfig
from raftdiff.core.errors import WeightsError, truncate
from raftdiff.pipelines.lora.hashing import hash_lora_weights
from raftdiff.pipelines.lora.names import BIAS, LORA_A, LORA_B, MAGNITUDE, group_by_component, list_layer_names
from raftdiff.pipelines.lora.read import read_lora
from raftdiff.pipelines.pipeline_utils import get_denoiser
from raftdiff.runtime.network.downloads import check_download
from raftdiff.runtime.patching import patch_attribute

from .loading import build_meta_pipeline


class TrainingAdapter:
    """A frozen LoRA for a denoiser. Outside of `enabled`, the denoiser has no trace of it.

    Args:
        source: the value of `model.training_adapter`.
        pipeline: the pipeline whose denoiser it is for. Its weights may be quantized, or on `meta`.

    Attributes:
        fingerprint: a hash of the adapter's weights.

    Raises:
        WeightsError: the adapter is missing, corrupt, made for another model, or not a plain LoRA of the denoiser.
    """

    def __init__(self, source: str, pipeline: DiffusionPipeline):
        try:
            weights = _read_denoiser_lora(_find_or_download(source), pipeline)
        except WeightsError as error:
            raise WeightsError(f"model.training_adapter: {error}") from error
        self.fingerprint = hash_lora_weights(weights)
        self._denoiser = get_denoiser(pipeline)
        dtype = self._denoiser.dtype
        self._weights = {name: weight.to(dtype) for name, weight in weights.items()}

    @contextmanager
    def enabled(self, device: torch.device) -> Iterator[None]:
        """Context manager that adds the adapter's update to the output of each of its layers. It is not re-entrant.

        Args:
            device: the device that the denoiser computes on. The adapter's weights move there and stay.
        """
        self._weights = {name: weight.to(device) for name, weight in self._weights.items()}
        with ExitStack() as stack:
            for name in list_layer_names(self._weights):
                layer = self._denoiser.get_submodule(name)
                base_layer = layer.get_base_layer() if isinstance(layer, LoraLayer) else layer
                lora_A = self._weights[name + LORA_A]
                lora_B = self._weights[name + LORA_B]
                # Not a forward hook: code that torch.compile has already compiled would skip it.
                forward = partial(_forward_with_update, layer.forward, base_layer, lora_A, lora_B)
                stack.enter_context(patch_attribute(layer, "forward", forward))
            yield


def check_training_adapter(model: ModelConfig) -> None:
    """Check `model.training_adapter` against the model's architecture, before the model's weights are downloaded.

    Raises:
        WeightsError: see `TrainingAdapter`.
    """
    assert model.training_adapter is not None
    try:
        pipeline = build_meta_pipeline(model)
    except (WeightsError, OSError):  # loading either reports the problem, or is followed by the same check
        return
    TrainingAdapter(model.training_adapter, pipeline)


def _forward_with_update(
    forward: Callable[..., torch.Tensor],
    base_layer: torch.nn.Module,
    lora_A: torch.Tensor,
    lora_B: torch.Tensor,
    x: torch.Tensor,
    *args: Any,
    **kwargs: Any,
) -> torch.Tensor:
    """Return forward(x) + B A x, for a linear layer or a convolution."""
    output = forward(x, *args, **kwargs)
    x = x.to(lora_A.dtype)
    if isinstance(base_layer, torch.nn.Conv2d):
        hidden = F.conv2d(x, lora_A, None, base_layer.stride, base_layer.padding, base_layer.dilation)
        update = F.conv2d(hidden, lora_B)
    else:
        update = F.linear(F.linear(x, lora_A), lora_B)
    return output + update.to(output.dtype)


def _read_denoiser_lora(path: Path, pipeline: DiffusionPipeline) -> dict[str, torch.Tensor]:
    """Read a plain LoRA that changes only the denoiser, and name its weights relative to the denoiser."""
    weights_by_component = group_by_component(read_lora(path, pipeline))
    for component in weights_by_component:
        if getattr(pipeline, component) is not get_denoiser(pipeline):
            raise WeightsError(f"{path} has weights for the {component}; use a LoRA of the denoiser alone")
    [weights] = weights_by_component.values()
    if any(name.endswith((MAGNITUDE, BIAS)) for name in weights):
        raise WeightsError(f"{path} is a DoRA or has biases; use a plain LoRA")
    return weights


def _find_or_download(source: str) -> Path:
    """Return a local path unchanged, even a missing one, or download `owner/repo` or `owner/repo/file` from the Hub."""
    parts = source.split("/", maxsplit=2)
    repo_id = "/".join(parts[:2])
    if os.path.exists(source) or len(parts) == 1 or repo_id.endswith(".safetensors"):
        return Path(source)
    filename = parts[2] if len(parts) == 3 else LORA_WEIGHT_NAME_SAFE
    try:
        return Path(hf_hub_download(repo_id, filename))
    except HFValidationError:
        return Path(source)
    except Exception as error:  # the Hub and its HTTP client raise different types
        check_download(error, repo_id)
        if isinstance(error, EntryNotFoundError) and not isinstance(error, LocalEntryNotFoundError):
            raise WeightsError(
                f"{repo_id} has no file {filename}; name one of its files, as in {repo_id}/NAME.safetensors"
            ) from error
        raise WeightsError(
            f"{source!r} is not on this machine and cannot be downloaded ({truncate(str(error), 200)}); check its name "
            "and the network"
        ) from error
