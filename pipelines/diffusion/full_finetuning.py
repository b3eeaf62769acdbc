"""Full fine-tuning: training changes every weight of the denoiser."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

import torch
from diffusers import DiffusionPipeline
from diffusers.utils import SAFETENSORS_WEIGHTS_NAME

from raftdiff.core.errors import ConfigError, WeightsError
from raftdiff.core.policy import LoraFormat
from raftdiff.pipelines.lora.adapter import Adapter
from raftdiff.pipelines.lora.files import get_quantized_format, list_weight_files
from raftdiff.runtime.sharding import distribute, gather_to_cpu, is_sharded, swap_parameters
from raftdiff.storage.tensor_files import TensorFile, write_tensors


class FullWeights(Adapter):
    """All weights of a denoiser, trained in fp32, with a copy of the base model's weights beside them."""

    def __init__(self, pipeline: DiffusionPipeline, name: str):
        super().__init__(pipeline, name)
        if get_quantized_format(self.denoiser):
            raise ConfigError(
                f"adapter.method: full trains the weights of this {type(self.denoiser).__name__}, which are quantized; "
                "set it to lora"
            )
        if hasattr(getattr(self.denoiser, "encoder_hid_proj", None), "image_projection_layers"):
            raise ConfigError(
                f"adapter.method: full would train the IP-Adapter in this {type(self.denoiser).__name__} too, and "
                "diffusers cannot load that from a folder: set it to lora"
            )
        self._base = [p.detach().clone() for p in self.denoiser.parameters()]
        self._kind = type(self.denoiser)  # which FSDP2 replaces by a class of its own
        self._gathered: dict[str, torch.Tensor] = {}
        self.denoiser.float().requires_grad_(True)

    @contextmanager
    def disabled(self) -> Iterator[None]:
        """Put the base model's weights back while the context is open."""
        parameters = list(self.denoiser.parameters())
        if is_sharded(self.denoiser):  # as the copy still is not, the first time
            for i, parameter in enumerate(parameters):
                self._base[i] = distribute(self._base[i], parameter)
        with swap_parameters(parameters, [base.to(p.dtype) for base, p in zip(self._base, parameters, strict=True)]):
            yield

    def state(self) -> dict[str, torch.Tensor]:
        return dict(self.denoiser.named_parameters())

    @torch.no_grad()
    def load_state(self, state: Mapping[str, torch.Tensor]) -> None:
        for name, parameter in self.denoiser.named_parameters():
            parameter.copy_(distribute(state[name], parameter))

    def gather(self) -> None:
        if is_sharded(self.denoiser):
            self._gathered = {name: gather_to_cpu(tensor) for name, tensor in self.denoiser.state_dict().items()}

    def _whole_state(self) -> dict[str, torch.Tensor]:
        return self._gathered or torch.nn.Module.state_dict(self.denoiser)

    def save(self, path: Path, metadata: Mapping[str, str], *, format: LoraFormat, dtype: torch.dtype) -> list[str]:
        """Write the denoiser in fp32 to a folder with its name inside `path`. The files take no metadata."""
        if format != "diffusers":
            raise ConfigError(f"full fine-tuning leaves no LoRA, which the format {format} is for: use diffusers")
        split, self.denoiser.__class__ = self.denoiser.__class__, self._kind
        try:
            self.denoiser.save_config(path / self.name)
        finally:
            self.denoiser.__class__ = split
        # save_pretrained would copy up to 10 GB of weights to host memory at once.
        write_tensors(path / self.name / SAFETENSORS_WEIGHTS_NAME, self._whole_state(), {"format": "pt"})
        return []

    def check(self, path: Path, draw: Callable[[], torch.Tensor], without: Collection[str] = ()) -> None:
        """Compare each weight with the one in the file, bit by bit."""
        folder, weights, seen = path / self.name, self._whole_state(), 0
        for file in list_weight_files(folder):
            for name, tensor in TensorFile(file).items():
                seen += 1
                if not torch.equal(tensor, weights[name].cpu()):
                    raise WeightsError(f"its {name} differs")
        if seen != len(weights):
            raise WeightsError(f"it holds {seen} of {len(weights)} weights")

    def load_snippet(self, path: str) -> str:
        kind, name = self._kind.__name__, self.name
        dtype = self._base[0].dtype  # which the other parts of the pipeline have too
        options = f"{path!r}, subfolder={name!r}" + ("" if dtype == torch.float32 else f", dtype={dtype}")
        return f"pipe.{name} = {kind}.from_pretrained({options})"
