"""The LoRA of a denoiser or language model: attached, switched off, written, and read again."""

from __future__ import annotations

import copy
import inspect
import math
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from pathlib import Path

import torch
from diffusers import DiffusionPipeline
from diffusers.training_utils import cast_training_params
from diffusers.utils import recurse_remove_peft_layers
from peft import LoraConfig, PeftConfig, inject_adapter_in_model
from peft.tuners.lora import LoraLayer
from peft.tuners.tuners_utils import BaseTunerLayer
from peft.utils import SAFETENSORS_WEIGHTS_NAME, get_peft_model_state_dict, load_peft_weights, set_peft_model_state_dict
from safetensors.torch import load_file
from transformers.pytorch_utils import Conv1D

from raftdiff.config.sections import AdapterConfig
from raftdiff.core.errors import ConfigError, WeightsError
from raftdiff.core.policy import Kwargs, LoraFormat
from raftdiff.runtime.sharding import is_sharded, swap_parameters

from .adapter import Adapter
from .files import (
    METADATA_PREFIX,
    _write,
    get_base_format,
    get_quantized_format,
    hash_lora_weights,
    list_weight_files,
    read_header,
    suppress_lora_warnings,
)
from .names import BIAS, LORA_A, LORA_B, PEFT_PREFIX, convert_to_kohya, get_layer_name, group_by_component
from .read import read_initial_lora
from .targets import ATTENTION_MODULES, ENCODER_ATTENTION_MODULES, find_target_modules

ADAPTER_NAME = "raftdiff"
CHECK = "check"  # the name of the adapter that is read again after writing
ROUNDING = {torch.float32: 1e-3, torch.float16: 2e-2}
"""Relative difference that rounding may cause between two outputs of one model; 5e-2 in other formats."""


class TrainingDropout(torch.nn.Dropout):
    """Dropout that is active whenever there are gradients, whatever the mode of the model.

    So it drops again when a checkpointed layer is recomputed in the backward pass, and never in a pass of the reference
    between the two.
    """

    def forward(self, input: torch.Tensor) -> torch.Tensor:
        return torch.nn.functional.dropout(input, self.p, torch.is_grad_enabled())


class Lora(Adapter):
    """The LoRA on the denoiser of a pipeline, or on a language model.

    Its files have the format of diffusers if the pipeline can load a LoRA itself. Language models and pipelines that
    cannot, such as PixArt and HunyuanDiT, have the format of peft. The header of each file identifies the base model.
    """

    def __init__(
        self,
        pipeline: DiffusionPipeline,
        name: str,
        adapter: AdapterConfig,
        *,
        attention: Sequence[str] = ATTENTION_MODULES,
        task_type: str | None = None,
    ):
        """Attach a LoRA to the module `pipeline.<name>`, and to text encoders if `adapter.text_encoders` says so. It
        changes nothing yet, unless it is `adapter.init_from`.

        Args:
            attention: the endings of the names of attention projections.
            task_type: peft's name for the kind of model.
        """
        super().__init__(pipeline, name)
        self.base = {"base_fingerprint": self.fingerprint, "base_dtype": get_base_format(self.denoiser)}
        encoders = self._trained_encoders() if adapter.text_encoders else []
        self.modules = {part: getattr(pipeline, part) for part in (name, *encoders)}
        """What has a LoRA: the denoiser or language model, then text encoders, by their names in the pipeline."""
        start = read_initial_lora(pipeline, self.modules, adapter)
        given = group_by_component(start)
        self.config = build_lora_config(self.denoiser, adapter, given.get(name, {}), attention, task_type)
        self.configs = {name: self.config}
        own = adapter.model_copy(update={"targets": None, "rank": self.config.r})
        for encoder in encoders:
            self.configs[encoder] = build_lora_config(
                self.modules[encoder], own, given.get(encoder, {}), ENCODER_ATTENTION_MODULES, None
            )
        with torch.random.fork_rng(devices=[]):
            torch.default_generator.manual_seed(0)  # the same initial LoRA in every process and every run
            for part, module in self.modules.items():
                if hasattr(module, "add_adapter"):
                    module.add_adapter(self.configs[part], adapter_name=ADAPTER_NAME)
                else:
                    inject_adapter_in_model(self.configs[part], module, adapter_name=ADAPTER_NAME)
        if adapter.dropout:
            for _, layer in self._layers():
                layer.lora_dropout[ADAPTER_NAME] = TrainingDropout(adapter.dropout)
        cast_training_params([*self.modules.values()], dtype=torch.float32)
        self._reference: list[torch.Tensor] = []  # the values of the parameters, if the reference is a LoRA too
        if start:  # whose B contain the scales of their layers
            scales = self._scales()
            state = self.state() | {
                name: tensor / scales[get_layer_name(name)] if name.endswith(LORA_B) else tensor
                for name, tensor in start.items()
            }
            check_state(self.state(), state)
            self.load_state(state)
            self.fingerprint = f"{self.fingerprint}-{hash_lora_weights(state)}"
            if adapter.reference == "start":
                self._reference = [p.detach().clone() for p in self.parameters()]

    def _trained_encoders(self) -> list[str]:
        """The text encoders that the pipeline can load a LoRA for. Raises ConfigError if there are none."""
        save = getattr(self.pipeline, "save_lora_weights", None)
        known = inspect.signature(save).parameters if save else {}
        names = [name for name in ("text_encoder", "text_encoder_2") if f"{name}_lora_layers" in known]
        if found := [name for name in names if getattr(self.pipeline, name) is not None]:
            return found
        raise ConfigError(
            f"adapter.text_encoders: diffusers loads no LoRA for the text encoders of {type(self.pipeline).__name__}; "
            "remove it"
        )

    def _layers(self) -> list[tuple[str, LoraLayer]]:
        return [
            (f"{part}.{name}", layer) for part, module in self.modules.items() for name, layer in lora_layers(module)
        ]

    def _scales(self) -> dict[str, float]:
        """The factor of the LoRA on each layer."""
        return {name: layer.scaling[ADAPTER_NAME] for name, layer in self._layers()}

    def parameters(self) -> list[torch.nn.Parameter]:
        return [p for module in self.modules.values() for p in module.parameters() if p.requires_grad]

    @contextmanager
    def reference(self) -> Iterator[None]:
        if not self._reference:
            with self.disabled():
                yield
            return
        # peft freezes a disabled LoRA, so `parameters` would be empty inside `disabled`.
        with lora_enabled([*self.modules.values()], enabled=True):
            parameters = self.parameters()
            self._reference = [value.to(p.device) for value, p in zip(self._reference, parameters, strict=True)]
            with swap_parameters(parameters, self._reference):
                yield

    def disabled(self) -> AbstractContextManager[None]:
        return lora_enabled([*self.modules.values()], enabled=False)

    @property
    def is_enabled(self) -> bool:
        """False inside `disabled`."""
        return not any(layer.disable_adapters for _, layer in self._layers())

    def sampling(self, precision: torch.dtype | None) -> AbstractContextManager[None]:
        """Compute the LoRA in the base's 16 bits, or fold it into a base in fp32.

        Peft computes a LoRA in the precision of its own weights, which is fp32 for training. 16-bit weights would round
        the small changes of a folded LoRA away, as would quantized ones.
        """
        if self.config.use_dora:  # rounded magnitudes would scale whole channels, and the deltas are not the change
            return nullcontext()
        base, parameters = self.denoiser.dtype, super().parameters()  # text encoders compute as in training
        if base != torch.float32 and precision in (None, base):
            return swap_parameters(parameters, [p.detach().to(base) for p in parameters])
        return merge_temporarily([*self.modules.values()]) if precision is None else nullcontext()

    def state(self) -> dict[str, torch.Tensor]:
        return {
            f"{part}.{name}": tensor
            for part, module in self.modules.items()
            # peft would otherwise ask the hub, each time, whether the vocabulary has changed.
            for name, tensor in get_peft_model_state_dict(
                module, None, ADAPTER_NAME, save_embedding_layers=False
            ).items()
        }

    def load_state(self, state: Mapping[str, torch.Tensor]) -> None:
        for part, weights in group_by_component(state).items():
            set_peft_model_state_dict(self.modules[part], weights, adapter_name=ADAPTER_NAME)

    def load_snippet(self, path: str) -> str:
        if supports_diffusers_lora(self.pipeline, self.denoiser):
            return f"pipe.load_lora_weights({path!r})"
        return f"import peft; pipe.{self.name} = peft.PeftModel.from_pretrained(pipe.{self.name}, {path!r})"

    # -- writing --------------------------------------------------------------------------------------------------

    def save(self, path: Path, metadata: Mapping[str, str], *, format: LoraFormat, dtype: torch.dtype) -> list[str]:
        state = {name: tensor.detach().cpu().contiguous() for name, tensor in self.state().items()}
        header = {f"{METADATA_PREFIX}{key}": value for key, value in {**self.base, **metadata}.items()}
        if format == "kohya":
            if self.config.use_dora:
                raise ConfigError(
                    "there is no kohya format for adapter.method: dora, which diffusers would load as a LoRA"
                )
            renamed, nameless = convert_to_kohya(type(self.pipeline).__name__, state, self._scales())
            _write(path, _cast(renamed, dtype), {"format": "pt", **header})
            return nameless
        if supports_diffusers_lora(self.pipeline, self.denoiser):
            parts: Kwargs = {}
            for part, weights in group_by_component(_cast(state, dtype)).items():
                parts[f"{part}_lora_layers"] = weights
                parts[f"{part}_lora_adapter_metadata"] = _plain(self.configs[part]).to_dict()
            self.pipeline.save_lora_weights(path, **parts)
            for file in list_weight_files(path):
                _write(file, load_file(file), read_header(file) | header)
        else:
            config = _plain(self.config)
            config.base_model_name_or_path = metadata.get("base_model")
            config.save_pretrained(str(path))
            renamed = {PEFT_PREFIX + name: tensor for name, tensor in group_by_component(state)[self.name].items()}
            _write(path / SAFETENSORS_WEIGHTS_NAME, _cast(renamed, dtype), {"format": "pt", **header})
        return []

    # -- reading again --------------------------------------------------------------------------------------------

    @torch.no_grad()
    def check(self, path: Path, draw: Callable[[], torch.Tensor], without: Collection[str] = ()) -> None:
        """Load what `save` wrote as its users will, beside the LoRA, compare the two, and remove it again.

        The trained weights are rounded as the file and the libraries have rounded the others. In 16 bits, the outputs
        for rare inputs differ by 15% otherwise.

        `draw` is not called if the denoiser's weights are split over processes, which would all have to take part, nor
        if layers are missing from the file: then only the layers are compared.
        """
        dtypes = {tensor.dtype for file in list_weight_files(path) for tensor in load_file(file).values()}
        written = max(dtypes, key=lambda dtype: torch.finfo(dtype).eps)
        rounding = max(ROUNDING.get(dtype, 5e-2) for dtype in (self.denoiser.dtype, written))
        with torch.compiler.set_stance("force_eager"):  # compiled layers would all be compiled anew
            with self.use_saved(path):
                for name, layer in self._layers():
                    if name in without:
                        continue
                    if (
                        CHECK not in layer.r
                        or not _apart(*map(layer.get_delta_weight, (CHECK, ADAPTER_NAME))) <= rounding
                    ):
                        raise WeightsError(f"its {name} differs")
                if without or is_sharded(self.denoiser):
                    return
                read = draw()
                rounded = [pair for module in self.modules.values() for pair in _rounded_as_read(module, written)]
            with swap_parameters(*zip(*rounded, strict=True)):
                if not (apart := _apart(read, draw())) <= rounding:  # nor is it NaN
                    raise WeightsError(f"its outputs are {apart:.1%} off")

    def _load(self, path: Path) -> None:
        """Load a written LoRA as its users do: by the pipeline's own method, or else by peft."""
        if supports_diffusers_lora(self.pipeline, self.denoiser):
            file = list_weight_files(path)[0]
            self.pipeline.load_lora_weights(
                str(file.parent), weight_name=file.name, adapter_name=CHECK, use_safetensors=True
            )
        else:
            inject_adapter_in_model(PeftConfig.from_pretrained(str(path)), self.denoiser, CHECK)
            set_peft_model_state_dict(self.denoiser, load_peft_weights(str(path), "cpu"), CHECK)
        for _, layer in self._layers():
            if CHECK in layer.lora_dropout:
                layer.lora_dropout[CHECK].eval()  # peft adds layers in training mode, whatever the model's mode is

    @contextmanager
    def use_saved(self, path: Path) -> Iterator[None]:
        """While open, the LoRA in the file at `path` is active in place of the trained one."""
        trained = [(parameter, parameter.detach().clone()) for parameter in self.parameters()]
        try:
            with suppress_lora_warnings(), torch.random.fork_rng(devices=[]):
                self._load(path)
            yield
        finally:
            for _, layer in self._layers():
                layer.set_adapter(ADAPTER_NAME)
                layer.delete_adapter(CHECK)
            for module in self.modules.values():
                module.peft_config.pop(CHECK, None)
                module.requires_grad_(False)
            for parameter, data in trained:  # diffusers rounds those of text encoders to 16 bits
                parameter.data = data
                parameter.requires_grad_()


def supports_diffusers_lora(pipeline: DiffusionPipeline, denoiser: torch.nn.Module) -> bool:
    """Whether diffusers loads a LoRA into a pipeline. Some have the method, and a denoiser without it (Kandinsky 3)."""
    return hasattr(pipeline, "load_lora_weights") and hasattr(denoiser, "load_lora_adapter")


def list_adapters(denoiser: torch.nn.Module) -> list[str]:
    """The names of the LoRAs on a denoiser."""
    return sorted({name for _, layer in lora_layers(denoiser) for name in layer.r})


def check_state(own: Mapping[str, torch.Tensor], state: Mapping[str, torch.Tensor]) -> None:
    """Raise WeightsError unless `state` has the names and shapes of `own`, a model's tensors."""
    unmatched = sorted(own.keys() ^ state.keys())
    if unmatched:
        raise WeightsError(
            f"the adapter does not fit this model: {len(own.keys() & state.keys())} of {len(own)} weights match, "
            f"{unmatched[0]!r} is only on one side; was it trained from another base or with other targets?"
        )
    for name, tensor in state.items():
        if tensor.shape != own[name].shape:
            raise WeightsError(
                f"the adapter does not fit this model: {name} is {list(tensor.shape)} in the file and "
                f"{list(own[name].shape)} in the model; was it trained with another rank or base?"
            )


def remove_adapters(denoiser: torch.nn.Module) -> None:
    """Remove all LoRAs from a denoiser."""
    recurse_remove_peft_layers(denoiser)
    for name in ("peft_config", "_hf_peft_config_loaded"):  # where diffusers looks for adapters
        vars(denoiser).pop(name, None)


@contextmanager
def lora_enabled(modules: Sequence[torch.nn.Module], *, enabled: bool) -> Iterator[None]:
    """Context manager that enables or disables the LoRAs of the modules, and restores each layer's state on exit."""
    layers = [layer for module in modules for layer in module.modules() if isinstance(layer, BaseTunerLayer)]
    switched = [layer for layer in layers if layer.disable_adapters == enabled]
    for layer in switched:
        layer.enable_adapters(enabled)
    try:
        yield
    finally:
        for layer in switched:
            layer.enable_adapters(not enabled)


@contextmanager
def merge_temporarily(modules: Sequence[torch.nn.Module]) -> Iterator[None]:
    """While open, the weights of the modules include their active LoRAs, which then cost nothing.

    Only weights in fp32 do: coarser ones would round the small changes away. A DoRA does not just add to them, and a
    LoRA may have biases beside them.
    """
    base = modules[0]
    layers = [layer for module in modules for _, layer in lora_layers(module) if not layer.disable_adapters]
    more = any(layer.use_dora.get(n) or layer.lora_bias.get(n) for layer in layers for n in layer.active_adapters)
    if not layers or more or base.dtype != torch.float32 or get_quantized_format(base) or is_sharded(base):
        yield
        return
    own = {layer.get_base_layer().weight: layer.get_base_layer().weight.data for layer in layers}
    try:
        for layer in layers:
            deltas = [layer.get_delta_weight(name) for name in layer.active_adapters if name in layer.lora_A]
            layer.get_base_layer().weight.data = sum(deltas, start=layer.get_base_layer().weight.data)
        with lora_enabled(modules, enabled=False):
            yield
    finally:
        for weight, data in own.items():
            weight.data = data.to(weight.device)


def lora_layers(denoiser: torch.nn.Module) -> list[tuple[str, LoraLayer]]:
    return [(name, module) for name, module in denoiser.named_modules() if isinstance(module, LoraLayer)]


def _rounded_as_read(module: torch.nn.Module, written: torch.dtype) -> list[tuple[torch.nn.Parameter, torch.Tensor]]:
    """The trained parameters of a module, each with its value as a file in `written` and the layer read from it have
    rounded it."""
    parameters = dict(module.named_parameters())
    twins = ((p, parameters[name.replace(f".{ADAPTER_NAME}", f".{CHECK}")]) for name, p in parameters.items())
    return [(p, p.detach().to(written).to(twin.dtype)) for p, twin in twins if twin is not p]


def _plain(config: LoraConfig) -> LoraConfig:
    """A configuration with its target modules sorted: the order of a set changes from run to run."""
    plain = copy.copy(config)
    plain.target_modules = sorted(config.target_modules)
    return plain


def _cast(state: Mapping[str, torch.Tensor], dtype: torch.dtype) -> dict[str, torch.Tensor]:
    return {name: tensor if name.endswith(".alpha") else tensor.to(dtype) for name, tensor in state.items()}


def _apart(one: torch.Tensor, other: torch.Tensor) -> float:
    distance = (one.float() - other.float()).norm()
    return float(distance / other.float().norm()) if distance else 0.0


def build_lora_config(
    denoiser: torch.nn.Module,
    adapter: AdapterConfig,
    start: Mapping[str, torch.Tensor],
    attention: Sequence[str],
    task_type: str | None,
) -> LoraConfig:
    """Configure the LoRA that `adapter` describes.

    Args:
        start: the weights that training starts from, or none. Their layers and ranks are those of the LoRA.
        attention: the endings of the names of attention projections.
        task_type: peft's name for the kind of model.

    Raises:
        ConfigError: `adapter.targets` names no layer, or others than `start` has.
    """
    ranks = {get_layer_name(name): len(tensor) for name, tensor in start.items() if name.endswith(LORA_A)}
    targets = list(ranks)
    if not start or adapter.targets is not None:
        targets = find_target_modules(denoiser, adapter.targets or "attention", attention)
    if start and ranks.keys() != set(targets):
        raise ConfigError(
            f"adapter.targets: {adapter.targets} means {len(targets)} layers, and {adapter.init_from} has a LoRA on "
            f"{len(ranks)} that are not the same; remove adapter.targets"
        )
    rank = Counter(ranks.values()).most_common(1)[0][0] if start else adapter.rank or 16
    others = {f"^{layer}": own for layer, own in ranks.items() if own != rank}
    biased = any(name.endswith(BIAS) for name in start)
    return LoraConfig(
        r=rank,
        lora_alpha=_alpha(adapter, rank),
        rank_pattern=others,
        alpha_pattern={layer: _alpha(adapter, own) for layer, own in others.items()},
        use_dora=adapter.method == "dora",
        lora_dropout=adapter.dropout,
        target_modules=targets,
        lora_bias=biased,
        fan_in_fan_out=any(isinstance(denoiser.get_submodule(name), Conv1D) for name in targets),
        init_lora_weights=biased or "gaussian",  # peft refuses the second with biases
        task_type=task_type,
    )


def _alpha(adapter: AdapterConfig, rank: int) -> float:
    """The alpha of a plain LoRA of this rank with the same scale, which every program can load."""
    alpha = rank if adapter.alpha is None else adapter.alpha
    return alpha * math.sqrt(rank) if adapter.rank_stabilized else alpha
