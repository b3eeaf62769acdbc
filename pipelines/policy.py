"""What policies for images and for texts have in common: an adapter that is trained, saved and switched off."""

from __future__ import annotations

import hashlib
import json
from abc import abstractmethod
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from pathlib import Path
from typing import TYPE_CHECKING, Any, ClassVar

import torch

from raftdiff.config.sections import DataConfig, Dtype
from raftdiff.core.errors import truncate
from raftdiff.core.policy import LoraFormat, Policy, Sampler
from raftdiff.core.types import Prompt, Sample
from raftdiff.data.user_data import IndexFilter
from raftdiff.runtime.precision import DTYPES
from raftdiff.runtime.sharding import gather_to_cpu

from .lora.adapter import Adapter
from .lora.files import get_quantized_format, hash_base_weights, hash_lora_weights
from .lora.lora import check_state
from .sampler import PipelineSampler

if TYPE_CHECKING:
    from raftdiff.core.algorithm import Algorithm


class PipelinePolicy(PipelineSampler, Policy):
    """A policy that trains an adapter on one module of its pipeline: what `raftdiff train` builds."""

    sampler: ClassVar[type[PipelineSampler]]
    """The same without an adapter."""
    adapter: Adapter
    """The trained parameters: a LoRA, or all weights of a denoiser."""

    def sampling(self, precision: torch.dtype | None) -> AbstractContextManager[None]:
        return self.adapter.sampling(precision)

    # -- before a run ---------------------------------------------------------------------------------------------

    @abstractmethod
    def check_run(self, algorithm: Algorithm, teacher: Sampler | None = None) -> None:
        """Raise ConfigError if the model cannot be trained by `algorithm`, or learn from `teacher`.

        Called before anything is sampled."""

    @abstractmethod
    def read_user_data(
        self, data: DataConfig, *, pairs: bool, wanted: IndexFilter, pictures: Path
    ) -> Iterator[tuple[Any, ...]]:
        """Read the user's own data row by row: the prompt, then one output, or with `pairs` the chosen and the rejected
        one.

        Args:
            wanted: whether to read the row with this number, counted from 0.
            pictures: folder for the pictures that the prompts bring.
        """

    @abstractmethod
    def encode_outputs(self, prompts: Sequence[Prompt], outputs: Sequence[Any]) -> list[Sample]:
        """Encode the user's own outputs as training samples."""

    @abstractmethod
    def output_encoder_hash(self) -> str:
        """A hash of everything that `encode_outputs` depends on."""

    # -- the adapter ----------------------------------------------------------------------------------------------

    def parameters(self) -> list[torch.nn.Parameter]:
        return self.adapter.parameters()

    def reference(self) -> AbstractContextManager[None]:
        return self.adapter.reference()

    def adapter_state(self) -> dict[str, torch.Tensor]:
        return {name: gather_to_cpu(tensor) for name, tensor in self.adapter_tensors().items()}

    def adapter_tensors(self) -> dict[str, torch.Tensor]:
        return {name: tensor.detach() for name, tensor in self.adapter.state().items()}

    def load_adapter(self, state: Mapping[str, torch.Tensor]) -> None:
        check_state(self.adapter.state(), state)
        self.adapter.load_state(state)

    def gather(self) -> None:
        self.adapter.gather()

    def export(
        self,
        path: Path,
        metadata: Mapping[str, str] | None = None,
        *,
        format: LoraFormat = "diffusers",
        dtype: Dtype = "fp32",
    ) -> str | None:
        """Write the adapter, load it again, and check that the model computes the same with it.

        Args:
            path: a folder, for what `load_snippet` loads; a file in the format `kohya`.
            metadata: goes into the file's header, beside the base model's fingerprint.
            format: `diffusers` also stands for the format of peft, where the pipeline has no other.
            dtype: the precision of a LoRA in the file.

        Returns:
            Why the written file does not reproduce the trained model, or None if it does.

        Raises:
            ConfigError: the format does not exist for this model.
        """
        path = Path(path)
        missing = self.adapter.save(path, metadata or {}, format=format, dtype=DTYPES[dtype])
        try:
            self.adapter.check(path, self._probe, missing)
            if missing:
                self._report_missing(path, missing)
        except Exception as error:  # diffusers, peft and safetensors each raise their own
            return truncate(str(error)) or type(error).__name__
        return None

    @abstractmethod
    def _probe(self) -> torch.Tensor:
        """The model's output for a fixed input, to compare an exported adapter with the trained one."""

    def _report_missing(self, path: Path, layers: Sequence[str]) -> None:
        """Warn that the file at `path` lacks some layers, because its format has no names for them."""
        return None

    def load_snippet(self, path: str) -> str:
        return self.adapter.load_snippet(path)

    # -- the model ------------------------------------------------------------------------------------------------

    def fingerprint(self) -> str:
        return self.adapter.fingerprint

    def component_fingerprints(self) -> dict[str, str]:
        pipeline = self.adapter.pipeline
        components = pipeline.components if hasattr(pipeline, "components") else vars(pipeline)
        fingerprints = {}
        for name, component in components.items():
            if component is self.adapter.denoiser:
                continue
            if isinstance(component, torch.nn.Module):
                fingerprints[name] = hash_base_weights(component)
            elif hasattr(component, "get_vocab"):
                fingerprints[name] = _hash_tokenizer(component)
            # `fingerprint` reads only some values, so it would miss the vectors of a textual inversion.
            if name.startswith("text_encoder") and component is not None:
                tokenizer = components.get(name.replace("text_encoder", "tokenizer"))
                added_ids = sorted(getattr(tokenizer, "added_tokens_decoder", ()))
                if added_ids:
                    embeddings = component.get_input_embeddings().weight
                    added_ids = [token_id for token_id in added_ids if token_id < len(embeddings)]
                    fingerprints[f"{name} embeddings"] = hash_lora_weights({name: embeddings[added_ids].float()})
        scheduler = components.get("scheduler")
        if scheduler is not None:
            fingerprints["scheduler"] = type(scheduler).__name__
            for key, value in scheduler.config.items():
                if not key.startswith("_"):
                    fingerprints[f"scheduler.{key}"] = json.dumps(value, default=str)
        return fingerprints

    def _rounding(self) -> float:
        """The machine epsilon of the coarsest number format that a pass may compute in."""
        formats = {self.adapter.denoiser.dtype, self.precision}
        if self.device.type == "cuda":
            formats.add(torch.float16)  # fp32 may be computed in TF32, whose fraction has 10 bits too
        if get_quantized_format(self.adapter.denoiser) == "LLM.int8":
            formats.add(torch.bfloat16)  # about as coarse as the 8 bits of its activations
        return max(torch.finfo(dtype).eps for dtype in formats)


def _hash_tokenizer(tokenizer: Any) -> str:
    content = [sorted(tokenizer.get_vocab().items()), getattr(tokenizer, "chat_template", None)]
    return hashlib.sha256(json.dumps(content).encode()).hexdigest()[:16]
