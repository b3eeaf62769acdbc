"""The base class of the image and text policies, which have a sampler and an adapter."""

from __future__ import annotations

import hashlib
import json
import logging
from abc import abstractmethod
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, ClassVar

import torch
from diffusers import DiffusionPipeline
from diffusers.utils.torch_utils import unwrap_module
from peft.tuners.tuners_utils import BaseTunerLayer

from raftdiff.config.schema import Dtype
from raftdiff.core.errors import ExportMismatchError, truncate
from raftdiff.core.policy import LoraFormat, Policy, Sampler
from raftdiff.core.types import Prompt, Sample
from raftdiff.runtime.devices.batches import is_out_of_memory
from raftdiff.runtime.devices.memory import list_modules
from raftdiff.runtime.devices.precision import DTYPES
from raftdiff.runtime.processes.sharding import gather_to_cpu, is_sharded

from .diffusion.families import get_family
from .lora.adapter import Adapter
from .lora.apply import scale_lora
from .lora.hashing import get_added_embeddings, hash_base_weights, hash_lora_weights
from .lora.kohya import COMFYUI_DTYPE
from .lora.lora import Lora, check_state, list_adapters, remove_adapters
from .output_encoder import OutputEncoder
from .quantization import get_quantized_format
from .sampler import PipelineSampler, SamplerWrapper
from .verification import Verifier

if TYPE_CHECKING:
    from raftdiff.core.algorithm import Algorithm

logger = logging.getLogger(__name__)


class PipelinePolicy(SamplerWrapper, Policy):
    """A policy that trains an adapter on one module of its pipeline. This is what `raftdiff train` builds.

    It generates with `sampler`, and keeps its trained weights in `adapter`. Subclasses compute the losses.
    """

    sampler_class: ClassVar[type[PipelineSampler]]
    """The class of `sampler`, which also serves models without an adapter."""
    adapter: Adapter
    """The trained parameters: a LoRA, or all weights of a denoiser."""
    output_encoder: OutputEncoder

    def __init__(self, sampler: PipelineSampler):
        self.sampler = sampler
        self.pipeline = sampler.pipeline
        self.denoiser: torch.nn.Module = sampler.denoiser
        self.image_arguments = sampler.image_arguments
        self.required_images = sampler.required_images
        _remove_empty_lora_layers(self.pipeline)

    # -- implemented by subclasses --------------------------------------------------------------------------------

    @abstractmethod
    def check_run(self, algorithm: Algorithm, teacher: Sampler | None = None) -> None:
        """Check that the model can be trained as configured. Called before anything is sampled.

        Raises:
            ConfigError: the model cannot be trained by `algorithm`, or cannot learn from `teacher`.
        """

    @abstractmethod
    def probe(self) -> torch.Tensor:
        """Return the model's output for a fixed input, to compare two states of its adapter."""

    def _warn_missing_layers(self, path: Path, layers: Sequence[str]) -> None:
        """Warn that the file at `path` lacks some layers, because its format has no names for them. Optional."""
        return None

    # -- the sampler ----------------------------------------------------------------------------------------------

    def sample_in_steps(self, prompts: Sequence[Prompt], seeds: Sequence[int], steps: int) -> list[Sample]:
        """Generate with the adapter. See `Sampler.sample_in_steps`."""
        return self.sampler.sample_in_steps(prompts, seeds, steps)

    def other_modules(self) -> list[torch.nn.Module]:
        """See `Sampler.other_modules`."""
        return self.sampler.other_modules()

    @property
    def device(self) -> torch.device:
        """The device that the model computes on."""
        return self.sampler.device

    @property
    def guidance_scale(self) -> float:  # type: ignore[override]
        """See `Policy.guidance_scale`."""
        return self.sampler.guidance_scale

    @property
    def passes(self) -> int:  # type: ignore[override]
        """The passes of sampling and of training. See `Sampler.passes`."""
        return self.sampler.passes

    @property
    def decodes(self) -> int:  # type: ignore[override]
        """See `Sampler.decodes`."""
        return self.sampler.decodes

    # -- the adapter ----------------------------------------------------------------------------------------------

    def parameters(self) -> list[torch.nn.Parameter]:
        """Return the adapter's parameters. See `Policy.parameters`."""
        return self.adapter.parameters()

    def reference(self) -> AbstractContextManager[None]:
        """Switch to the reference model inside the context. See `Policy.reference`."""
        return self.adapter.reference()

    def check_gradients(self) -> AbstractContextManager[None]:
        """Check that the backward pass inside the context reaches the adapter. See `Policy.check_gradients`."""
        return self.adapter.check_gradients()

    def verify(self, sample: Sample) -> None:
        """Measure the gradients, the effect of a LoRA, and its export. See `Policy.verify`."""
        if is_sharded(self.denoiser):  # steps and files would need the whole weights in each process
            return
        self._verifier.check_gradient_predicts_loss(sample)
        if isinstance(self.adapter, Lora):
            self._verifier.check_adapter_takes_effect()

    @property
    def _verifier(self) -> Verifier:
        return Verifier(policy=self, adapter=self.adapter, probe=self.probe, machine_epsilon=self.machine_epsilon)

    def _attach_lora(self, make_lora: Callable[[], Lora], *, check_base: bool) -> None:
        """Set `adapter`, and optionally check that the model is unchanged while it is disabled."""
        original_output = None
        if check_base:
            # If the model cannot run at all, the checks that follow and the trial step name the cause.
            with torch.no_grad(), suppress(Exception):
                original_output = self.probe()
        self.adapter = lora = make_lora()
        self.reference_lora = lora.reference_lora
        self.denoiser.eval()  # peft adds layers in training mode
        if original_output is not None:
            self._verifier.check_base_unchanged(original_output)

    def adapter_state(self) -> dict[str, torch.Tensor]:
        """Copy the trained tensors to the CPU. See `Policy.adapter_state`."""
        return {name: gather_to_cpu(tensor) for name, tensor in self.adapter.state().items()}

    def load_adapter(self, state: Mapping[str, torch.Tensor]) -> None:
        """Check the names and shapes of the tensors, and load them. See `Policy.load_adapter`."""
        check_state(self.adapter.state(), state)
        self.adapter.load_state(state)

    def gather(self) -> None:
        """Gather sharded weights in the main process. See `Policy.gather`."""
        self.adapter.gather()

    def export(
        self,
        path: Path,
        metadata: Mapping[str, str] | None = None,
        *,
        format: LoraFormat = "diffusers",
        dtype: Dtype = "fp32",
    ) -> str | None:
        """Save the adapter, reload it, and check that it reproduces the trained model.

        Args:
            path: a folder, which the code of `load_snippet` loads; a file for the format `kohya`.
            metadata: written to the file's header, beside the base model's fingerprint.
            format: the file format. `diffusers` means peft's format for pipelines that have no other.
            dtype: the dtype of a LoRA in the file.

        Returns:
            None, or the reason why the file could not be verified, which is a lack of memory.

        Raises:
            ConfigError: the format does not exist for this model.
            ExportMismatchError: the file does not reproduce the trained model. It is kept.
        """
        path = Path(path)
        missing_layers = self.adapter.save(path, metadata or {}, format=format, dtype=DTYPES[dtype])
        try:
            self.adapter.check(path, self.probe, missing_layers)
            if missing_layers:
                self._warn_missing_layers(path, missing_layers)
        except Exception as error:  # diffusers, peft and safetensors each raise their own types
            if not is_out_of_memory(error):
                raise ExportMismatchError(truncate(str(error)) or type(error).__name__) from error
            return "there was not enough memory to load it again"
        return None

    def save(self, path: Path, metadata: Mapping[str, str]) -> None:
        """Save the adapter without loading it again. See `Policy.save`."""
        self.adapter.save(path, metadata, format="diffusers", dtype=torch.float32)

    @property
    def can_scale_adapter(self) -> bool:
        """Whether the adapter is a LoRA, and no DoRA. See `Policy.can_scale_adapter`."""
        return isinstance(self.adapter, Lora) and not self.adapter.config.use_dora

    def scale_adapter(self, state: Mapping[str, torch.Tensor], strength: float) -> dict[str, torch.Tensor]:
        """Scale the LoRA, and keep other tensors, such as those of a value head. See `Policy.scale_adapter`."""
        lora_state = {name: state[name] for name in self.adapter.state()}
        return {**state, **scale_lora(self.adapter.pipeline, lora_state, strength)}

    @property
    def has_comfyui_format(self) -> bool:
        """Whether the adapter is a LoRA of a family that ComfyUI knows. See `Policy.has_comfyui_format`."""
        return isinstance(self.adapter, Lora) and get_family(self.adapter.pipeline).kohya_format is not None

    def save_for_comfyui(self, path: Path, metadata: Mapping[str, str]) -> list[str]:
        """Save the LoRA in kohya format. See `Policy.save_for_comfyui`."""
        return self.adapter.save(path, metadata, format="kohya", dtype=COMFYUI_DTYPE)

    def load_snippet(self, path: str) -> str:
        """Return the Python code that loads the adapter saved to `path`. See `Adapter.load_snippet`."""
        return self.adapter.load_snippet(path)

    def fingerprint(self) -> str:
        """Return a short hash of the model that training starts from. See `Policy.fingerprint`."""
        return self.adapter.fingerprint

    def component_fingerprints(self) -> dict[str, str]:
        """Hash all components except the trained one. See `Policy.component_fingerprints`."""
        return hash_components(self.adapter.pipeline, self.adapter.denoiser)

    @property
    def machine_epsilon(self) -> float:
        """The machine epsilon of the coarsest dtype that a forward pass may compute in."""
        dtypes = {self.adapter.denoiser.dtype, self.sampler.precision}
        if self.device.type == "cuda":
            dtypes.add(torch.float16)  # fp32 may be computed in TF32, whose mantissa also has 10 bits
        if get_quantized_format(self.adapter.denoiser) == "LLM.int8":
            dtypes.add(torch.bfloat16)  # about as coarse as its 8-bit activations
        return max(torch.finfo(dtype).eps for dtype in dtypes)


def hash_components(
    pipeline: DiffusionPipeline, denoiser: torch.nn.Module, dtype: torch.dtype | None = None
) -> dict[str, str]:
    """Return a hash of each module and tokenizer except `denoiser`, and the class and settings of the scheduler.

    With `dtype`, weights are rounded to it first.
    """
    # A `LanguageModel` has no `components`.
    components = pipeline.components if hasattr(pipeline, "components") else vars(pipeline)
    fingerprints = {}
    for name, component in components.items():
        if component is denoiser:
            continue
        if isinstance(component, torch.nn.Module):
            fingerprints[name] = hash_base_weights(component, dtype)
        elif hasattr(component, "get_vocab"):
            fingerprints[name] = _hash_tokenizer(component)
        if name.startswith("text_encoder") and component is not None:
            vectors = get_added_embeddings(component, components.get(name.replace("text_encoder", "tokenizer")))
            if vectors is not None:
                fingerprints[f"{name} embeddings"] = hash_lora_weights({name: vectors.to(dtype).float()})
    scheduler = components.get("scheduler")
    if scheduler is not None:
        fingerprints["scheduler"] = type(scheduler).__name__
        for key, value in scheduler.config.items():
            if not key.startswith("_"):
                fingerprints[f"scheduler.{key}"] = json.dumps(value, default=str)
    return fingerprints


def _hash_tokenizer(tokenizer: Any) -> str:
    content = [sorted(tokenizer.get_vocab().items()), getattr(tokenizer, "chat_template", None)]
    return hashlib.sha256(json.dumps(content).encode()).hexdigest()[:16]


def _remove_empty_lora_layers(pipeline: DiffusionPipeline) -> None:
    """Remove the layers that `delete_adapters` leaves. They rename the weights, and a new LoRA would target them."""
    for component in map(unwrap_module, list_modules(pipeline)):
        if any(isinstance(layer, BaseTunerLayer) for layer in component.modules()) and not list_adapters(component):
            remove_adapters(component)
