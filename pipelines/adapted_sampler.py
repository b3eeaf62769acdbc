"""A model with frozen LoRAs of any origin, to compare with the same model without them."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from peft.tuners.tuners_utils import BaseTunerLayer

from raftdiff.core.errors import ConfigError
from raftdiff.core.policy import AdaptedSampler
from raftdiff.runtime.devices.memory import list_modules
from raftdiff.runtime.patching import patch_attribute

from .lora.apply import AttachedLokr
from .lora.lora import lora_enabled
from .sampler import PipelineSampler, SamplerWrapper


class LoraSampler(SamplerWrapper, AdaptedSampler):
    """A sampler whose reference is its pipeline with all LoRAs disabled. Nothing can be trained.

    Args:
        sampler: it must not cache prompt encodings if a text encoder has a LoRA.
        lokr: the LoKr of the pipeline, which may be empty.
    """

    def __init__(self, sampler: PipelineSampler, lokr: AttachedLokr):
        self.lokr = lokr
        self.sampler = sampler
        self.modality = sampler.modality
        self.denoiser = sampler.denoiser
        self.guidance_scale = sampler.guidance_scale

    @contextmanager
    def reference(self) -> Iterator[None]:
        """Disable the LoRAs of all components inside the context. See `AdaptedSampler.reference`."""
        modules = list_modules(self.sampler.pipeline)
        with lora_enabled(modules, enabled=False), patch_attribute(self.lokr, "is_enabled", False):
            yield


def check_has_separate_lora(pipeline: Any) -> None:
    """Raise ConfigError unless a pipeline has an active LoRA that can be turned off without changing its weights."""
    name = type(pipeline).__name__
    layers = [
        layer for module in list_modules(pipeline) for layer in module.modules() if isinstance(layer, BaseTunerLayer)
    ]
    if any(layer.merged for layer in layers):
        raise ConfigError(f"the LoRA of this {name} is fused into its weights: call unfuse_lora() first")
    if not any(layer.active_adapters and not layer.disable_adapters for layer in layers):
        raise ConfigError(
            f"this {name} has no active LoRA, or only one that is merged into its weights: load one with "
            "load_lora_weights(), or pass its file and the base model, evaluate_lora(file, pipeline=pipe, ...)"
        )
