"""Choose the settings that depend on the GPU: the fastest that are expected to fit into its free memory."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass

from raftdiff.assembly.devices import can_offload
from raftdiff.config.recipes import BATCH_SIZES
from raftdiff.config.schema import RunConfig
from raftdiff.core.registry import MODELS

from .estimate import STAGE_MODELS, USABLE_GPU_FRACTION, ResourceEstimate
from .gpus import GpuSpec

# A batch of either size keeps any GPU busy. A larger one would only leave less time to store it behind the next.
MAX_BATCH_SIZE = 16
MAX_BATCH_PIXELS = 8 * 1024 * 1024
BYTES_PER_DEFAULT_BATCH = 20e9  # of GPU memory, for models without an estimate

Choices = dict[str, object]
"""Values of settings, by dotted key."""


def choose_settings(resources: ResourceEstimate, gpu: GpuSpec, keys: Collection[str], num_samples: int) -> Choices:
    """Choose settings for a GPU. If the run fits with none, these are the ones that need the least memory."""
    return _Chooser(gpu, keys, num_samples).choose(resources)


def choose_without_estimate(config: RunConfig, gpu: GpuSpec, keys: Collection[str], num_samples: int) -> Choices:
    """Grow the sampling batch with the GPU's memory, for a model of unknown size. It is halved if it does not fit."""
    if "sampling.batch_size" not in keys or config.model.path in MODELS.names():
        return {}
    default = BATCH_SIZES[config.model.modality]
    limit = min(default * gpu.memory / BYTES_PER_DEFAULT_BATCH, num_samples)
    return {"sampling.batch_size": _list_batch_sizes(max(default, limit))[0]}


@dataclass(frozen=True)
class _Chooser:
    """Each step takes an estimate, and returns the choices that it adds to its settings."""

    gpu: GpuSpec
    keys: Collection[str]
    num_samples: int

    def choose(self, resources: ResourceEstimate) -> Choices:
        quantization = self._choose_quantization(resources)
        resources = resources.with_settings(quantization)
        offloading = self._choose_offloading(resources)
        choices = offloading | self._choose_batches(resources.with_settings(offloading))
        if offloading and not resources.config.model.quantization:
            resident: Choices = {"model.offload": "none"}
            resident |= self._choose_batches(resources.with_settings(resident))
            if self._is_as_good(resources.with_settings(resident), resources.with_settings(choices)):
                choices = resident
        return quantization | choices

    def _choose_quantization(self, resources: ResourceEstimate) -> Choices:
        """Quantizing changes the model, so it is the last resort."""
        config = resources.config
        if "model.quantization" not in self.keys or config.adapter.method != "lora":
            return {}
        savers = {"model.gradient_checkpointing": True, "model.offload": "components"}
        smallest = resources.with_settings(self._keep_open(savers))
        candidates: list[Choices] = [{}, {"model.quantization": "int8"}]
        if config.model.gradient_checkpointing is False:  # which 8 bits need
            candidates.pop()
        for candidate in candidates:
            peaks = smallest.with_settings(candidate).memory(self.gpu.memory, images=1)
            if max(peaks.values()) <= self.gpu.memory:
                return candidate
        return {"model.quantization": "nf4"}

    def _choose_offloading(self, resources: ResourceEstimate) -> Choices:
        """Choose how the run would offload, if it has to."""
        if "model.offload" not in self.keys or not can_offload(resources.config):
            return {}
        stages = resources.with_settings({"model.offload": "stages"})
        fits = self._fits(stages, "encode") and self._fits_on_host(stages)
        is_quantized = resources.config.model.quantization  # with `stages`, its text encoders would be quantized too
        return {"model.offload": "stages" if fits and not is_quantized else "components"}

    def _is_as_good(self, resident: ResourceEstimate, offloaded: ResourceEstimate) -> bool:
        """Return whether a run fits without offloading, and samples as many images at once."""
        has_same_batch = resident.config.sampling.batch_size == offloaded.config.sampling.batch_size
        return has_same_batch and self._fits(resident, *STAGE_MODELS) and self._fits_on_host(resident)

    def _choose_batches(self, resources: ResourceEstimate) -> Choices:
        sampling = self._choose_sampling_batch(resources)
        resources = resources.with_settings(sampling)
        slicing = self._keep_open({"model.vae_slicing": not self._fits(resources, "decode")})
        return sampling | slicing | self._choose_training(resources)

    def _choose_sampling_batch(self, resources: ResourceEstimate) -> Choices:
        limit = min(MAX_BATCH_SIZE, MAX_BATCH_PIXELS / resources.profile.num_pixels, self.num_samples)
        stages = ["denoise", "score"]
        if "model.vae_slicing" not in self.keys:
            stages.append("decode")
        for size in _list_batch_sizes(limit):
            choice = self._keep_open({"sampling.batch_size": size})
            if self._fits(resources.with_settings(choice), *stages):
                break
        return choice

    def _choose_training(self, resources: ResourceEstimate) -> Choices:
        """Checkpointing repeats each forward pass, but its larger micro-batches can be faster all the same."""
        training = resources.profile.training
        values = [False, True] if training.peak_with_checkpointing < training.peak_with_gradients else [False]
        if resources.config.model.quantization in ("int8", "fp8"):
            values = [True]
        fitting = []
        for value in values:
            choice = self._keep_open({"model.gradient_checkpointing": value})
            size = resources.with_settings(choice).choose_micro_batch_size(self.gpu.memory)
            choice |= self._keep_open({"training.micro_batch_size": size})
            if self._fits(resources.with_settings(choice), "train"):
                fitting.append(choice)
        return min(fitting, key=lambda each: resources.with_settings(each).step_seconds(self.gpu), default=choice)

    def _fits(self, resources: ResourceEstimate, *stages: str) -> bool:
        peaks = resources.memory(self.gpu.memory)
        peaks["score"] *= USABLE_GPU_FRACTION  # it needs no margin: nearly all of it is weights, whose size is known
        return all(peaks[stage] <= USABLE_GPU_FRACTION * self.gpu.memory for stage in stages)

    def _fits_on_host(self, resources: ResourceEstimate) -> bool:
        return resources.host_memory(self.gpu.memory) <= self.gpu.host_memory

    def _keep_open(self, choices: Mapping[str, object]) -> Choices:
        return {key: value for key, value in choices.items() if key in self.keys}


def _list_batch_sizes(limit: float) -> list[int]:
    """List the powers of two from a limit down to 1."""
    return [2**exponent for exponent in reversed(range(max(1, int(limit)).bit_length()))]
