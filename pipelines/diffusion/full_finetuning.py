"""Full fine-tuning: training changes every weight of the denoiser."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

import torch
from diffusers import DiffusionPipeline
from diffusers.utils import SAFETENSORS_WEIGHTS_NAME
from safetensors.torch import load_file

from raftdiff.core.errors import ConfigError, WeightsError
from raftdiff.core.policy import LoraFormat
from raftdiff.pipelines.lora.adapter import Adapter
from raftdiff.pipelines.lora.files import list_weight_files
from raftdiff.pipelines.quantization import get_quantized_format
from raftdiff.runtime.processes.sharding import distribute, gather_to_cpu, is_sharded, swap_parameters
from raftdiff.storage.safetensors_files import write_safetensors


class FullWeights(Adapter):
    """An adapter that trains all weights of a denoiser in fp32, and keeps a copy of the base model's weights.

    Raises:
        ConfigError: the denoiser is quantized, or has an IP-Adapter.
    """

    def __init__(self, pipeline: DiffusionPipeline, name: str):
        super().__init__(pipeline, name)
        if get_quantized_format(self.denoiser):
            raise ConfigError(
                f"adapter.method: full trains the weights of this {type(self.denoiser).__name__}, which are quantized; "
                "set it to lora"
            )
        projection = getattr(self.denoiser, "encoder_hid_proj", None)
        if hasattr(projection, "image_projection_layers"):  # set by `load_ip_adapter` in SD, SDXL and Flux
            raise ConfigError(
                f"adapter.method: full would train the IP-Adapter in this {type(self.denoiser).__name__} too, and "
                "diffusers cannot load that from a folder: set it to lora"
            )
        self._base_weights = [parameter.detach().clone() for parameter in self.denoiser.parameters()]
        self._denoiser_class = type(self.denoiser)  # FSDP2 later replaces it with a subclass
        self._gathered_state: dict[str, torch.Tensor] = {}
        self.denoiser.float().requires_grad_(True)

    @contextmanager
    def disabled(self) -> Iterator[None]:
        """Swap in the base model's weights inside the context. See `Adapter.disabled`."""
        parameters = list(self.denoiser.parameters())
        if is_sharded(self.denoiser):  # the copy was made before sharding, so the first call shards it
            for index, parameter in enumerate(parameters):
                self._base_weights[index] = distribute(self._base_weights[index], parameter)
        weights = [weight.to(parameter.dtype) for weight, parameter in zip(self._base_weights, parameters, strict=True)]
        with swap_parameters(parameters, weights):
            yield

    def state(self) -> dict[str, torch.Tensor]:
        """Return all parameters of the denoiser by name. See `Adapter.state`."""
        return dict(self.denoiser.named_parameters())

    @torch.no_grad()
    def load_state(self, state: Mapping[str, torch.Tensor]) -> None:
        """Copy the tensors into the denoiser, sharding them if it is sharded. See `Adapter.load_state`."""
        for name, parameter in self.denoiser.named_parameters():
            parameter.copy_(distribute(state[name], parameter))

    def gather(self) -> None:
        """Gather sharded weights on the CPU of the main process. See `Adapter.gather`."""
        if is_sharded(self.denoiser):
            self._gathered_state = self._copy_state_dict()

    def _copy_state_dict(self) -> dict[str, torch.Tensor]:
        return {name: gather_to_cpu(tensor) for name, tensor in self.denoiser.state_dict().items()}

    def _full_state_dict(self) -> dict[str, torch.Tensor]:
        return self._gathered_state or self._copy_state_dict()

    def save(self, path: Path, metadata: Mapping[str, str], *, format: LoraFormat, dtype: torch.dtype) -> list[str]:
        """Write the denoiser in fp32 to the folder `path / name`, without metadata. See `Adapter.save`."""
        if format != "diffusers":
            raise ConfigError(f"the format {format} is for LoRAs, and full fine-tuning has none: use diffusers")
        # The config must name the original class, not FSDP2's subclass.
        current_class = self.denoiser.__class__
        self.denoiser.__class__ = self._denoiser_class
        try:
            self.denoiser.save_config(path / self.name)
        finally:
            self.denoiser.__class__ = current_class
        # save_pretrained cannot take the gathered weights in place of the sharded ones.
        write_safetensors(path / self.name / SAFETENSORS_WEIGHTS_NAME, self._full_state_dict(), {"format": "pt"})
        return []

    def check(self, path: Path, draw: Callable[[], torch.Tensor], without: Collection[str] = ()) -> None:
        """Compare each weight with the saved one, bit for bit. See `Adapter.check`."""
        weights = self._full_state_dict()
        num_saved = 0
        for file in list_weight_files(path / self.name):
            for name, tensor in load_file(file).items():
                num_saved += 1
                if not torch.equal(tensor, weights[name]):
                    raise WeightsError(f"its {name} differs")
        if num_saved != len(weights):
            raise WeightsError(f"it holds {num_saved} of {len(weights)} weights")

    def load_snippet(self, path: str) -> str:
        """Return the Python code that replaces the denoiser of `pipe`. See `Adapter.load_snippet`."""
        arguments = f"{path!r}, subfolder={self.name!r}"
        dtype = self._base_weights[0].dtype  # the other components of the pipeline have it too
        if dtype != torch.float32:
            arguments += f", dtype={dtype}"
        return f"pipe.{self.name} = {self._denoiser_class.__name__}.from_pretrained({arguments})"
