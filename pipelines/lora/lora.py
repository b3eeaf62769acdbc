"""The trainable LoRA of a denoiser or language model: attach, disable, save and verify it."""

from __future__ import annotations

import copy
import inspect
import math
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from functools import cached_property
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

from raftdiff.config.recipes import DEFAULTS
from raftdiff.config.schema import AdapterConfig
from raftdiff.core.errors import ConfigError, WeightsError
from raftdiff.core.policy import Kwargs, LoraFormat
from raftdiff.pipelines.diffusion.families import get_family
from raftdiff.pipelines.pipeline_utils import get_offload_device, suppress_lora_warnings
from raftdiff.pipelines.quantization import get_base_format, get_quantized_format
from raftdiff.runtime import _compat
from raftdiff.runtime.devices.memory import has_room
from raftdiff.runtime.patching import patch_attribute
from raftdiff.runtime.processes.sharding import is_sharded, swap_parameters
from raftdiff.storage.files import write_file
from raftdiff.storage.safetensors_files import write_safetensors

from .adapter import Adapter
from .companions import CHAT_TEMPLATE_FILE, read_chat_template
from .files import build_header, find_lora_file, list_weight_files, read_header
from .gradients import check_lora_gradients
from .hashing import hash_lora_weights
from .kohya import save_kohya
from .layers import can_merge_in_16_bits, merge_in_forward, merge_once, switch_layers, use_in_place_layers
from .names import (
    BIAS,
    LORA_A,
    LORA_B,
    MAGNITUDE,
    PEFT_PREFIX,
    add_clip_prefix,
    cast_state,
    get_layer_name,
    group_by_component,
)
from .read import read_initial_lora, read_lora, revive_zero_ranks
from .targets import ENCODER_ATTENTION_MODULES, find_target_modules

ADAPTER_NAME = "raftdiff"
RELOADED_ADAPTER_NAME = "check"  # a saved LoRA is loaded under this name for verification
TRAINABLE_TEXT_ENCODERS = ("text_encoder", "text_encoder_2")
RTOL_BY_DTYPE = {torch.float32: 1e-3, torch.float16: 2e-2}
"""The relative difference that rounding may cause between two outputs of the same model."""
DEFAULT_RTOL = 5e-2  # for other dtypes


class TrainingDropout(torch.nn.Dropout):
    """Dropout that is active exactly when gradients are enabled, regardless of the module's training mode.

    So it is applied again when a checkpointed layer is recomputed in the backward pass, but not in a pass of the
    reference model between the forward and the backward pass.
    """

    def forward(self, input: torch.Tensor) -> torch.Tensor:
        """Apply dropout if gradients are enabled. See `torch.nn.Dropout`."""
        return torch.nn.functional.dropout(input, self.p, torch.is_grad_enabled())


class OutputMismatchError(WeightsError):
    """A saved LoRA has the weights of the trained one, but other outputs."""

    def __init__(self, difference: float):
        super().__init__(f"its outputs differ by {difference:.1%}")
        self.difference = difference
        """The relative error of the outputs."""


class Lora(Adapter):
    """A trainable LoRA on the denoiser of a pipeline, or on a language model.

    The constructor attaches it to `pipeline.<name>`, and to the text encoders if `adapter.text_encoders` is set. It
    does not change the model's output at first, unless it is initialized from `adapter.init_from`. If that has weights
    for text encoders that are not trained, they stay as they are, and are saved with the others.

    It is saved in diffusers' format if the pipeline can load a LoRA. Language models and other pipelines, such as
    PixArt and HunyuanDiT, use peft's format. The header of each file identifies the base model.

    Args:
        pipeline: a diffusers pipeline or a `LanguageModel`.
        name: the name of the component to adapt, such as `unet` or `transformer`.
        adapter: the LoRA's settings.
        attention: the name suffixes of the attention projections. If None, those of the pipeline's family.
        task_type: peft's task type, such as `CAUSAL_LM`.

    Attributes:
        modules: the components that have a LoRA, by name: the denoiser or language model, then the text encoders.
        trained_modules: those of them that are not frozen.
        configs: the peft config of each of `modules`.
        config: the peft config of the denoiser or language model.
        base_metadata: the header entries that identify the base model.
    """

    def __init__(
        self,
        pipeline: DiffusionPipeline,
        name: str,
        adapter: AdapterConfig,
        *,
        attention: Sequence[str] | None = None,
        task_type: str | None = None,
    ):
        super().__init__(pipeline, name)
        self.base_metadata = {"base_fingerprint": self.fingerprint, "base_dtype": get_base_format(self.denoiser)}
        initial_state = read_initial_lora(pipeline, adapter)
        if adapter.drop_frozen_encoders:
            trained = (name, *self._choose_text_encoders(adapter, ()))
            initial_state = {key: value for key, value in initial_state.items() if key.partition(".")[0] in trained}
        initial_by_component = group_by_component(initial_state)
        encoders = self._choose_text_encoders(adapter, initial_by_component.keys() - {name})
        self.modules = {component: getattr(pipeline, component) for component in (name, *encoders)}
        self.trained_modules = self.modules if adapter.text_encoders else {name: self.denoiser}
        self._frozen_modules = {key: module for key, module in self.modules.items() if key not in self.trained_modules}
        self._frozen_hash = ""
        self._are_encoders_enabled = True

        if attention is None:
            attention = get_family(pipeline).attention_modules
        self.config = build_lora_config(
            self.denoiser, adapter, initial_by_component.get(name, {}), attention, task_type
        )
        self.configs = {name: self.config}
        for encoder in encoders:
            encoder_state = initial_by_component.get(encoder, {})
            # Only attention, because ComfyUI can drop other layers of a text encoder.
            targets = None if encoder_state else "attention"  # None keeps the layers of the initial LoRA
            encoder_adapter = adapter.model_copy(update={"targets": targets, "rank": self.config.r})
            self.configs[encoder] = build_lora_config(
                self.modules[encoder], encoder_adapter, encoder_state, ENCODER_ATTENTION_MODULES, None
            )

        with torch.random.fork_rng(devices=[]):
            torch.default_generator.manual_seed(0)  # the same initial LoRA in every process and every run
            for component, module in self.modules.items():
                if hasattr(module, "add_adapter"):
                    module.add_adapter(self.configs[component], adapter_name=ADAPTER_NAME)
                else:
                    inject_adapter_in_model(self.configs[component], module, adapter_name=ADAPTER_NAME)
                use_in_place_layers(module)
        self._layers = [
            (f"{component}.{name}", layer)
            for component, module in self.modules.items()
            for name, layer in list_lora_layers(module)
        ]
        if adapter.dropout:
            for _, layer in self._layers:
                layer.lora_dropout[ADAPTER_NAME] = TrainingDropout(adapter.dropout)
        cast_training_params(list(self.modules.values()), dtype=torch.float32)
        self._freeze()
        for module in self._frozen_modules.values():
            _compat.reapply_group_offloading(module)

        self._chat_template = read_chat_template(find_lora_file(adapter.init_from)) if adapter.init_from else None
        self.reference_lora = adapter.init_from if adapter.reference == "start" else None
        self._reference_values: list[torch.Tensor] = []  # of the parameters; empty if the reference is the base model
        self._frozen_reference: dict[str, torch.Tensor] = {}
        self._frozen_reference_hash = ""
        if initial_state:
            state = self.load_weights(initial_state)
            self.fingerprint = f"{self.fingerprint}-{hash_lora_weights(state)}"
            self.load_weights(revive_zero_ranks(initial_state))
            if adapter.reference == "start":
                self._reference_values = [parameter.detach().clone() for parameter in self.parameters()]
                self._frozen_reference = self._copy_frozen_state()
                self._frozen_reference_hash = self._frozen_hash

    def load_weights(self, weights: Mapping[str, torch.Tensor]) -> dict[str, torch.Tensor]:
        """Load weights in the format of `read_lora`, and return them as a `state`.

        Raises:
            WeightsError: they have other layers or ranks.
        """
        scales = self._get_scales()
        state = self.state()
        for name, tensor in weights.items():
            # `read_lora` includes the scale in B and its bias, and peft applies this LoRA's scale on top.
            state[name] = tensor / scales.get(get_layer_name(name), 1.0) if name.endswith((LORA_B, BIAS)) else tensor
        check_state(self.state(), state)
        self.load_state(state)
        return state

    def _choose_text_encoders(self, adapter: AdapterConfig, initial_encoders: Collection[str]) -> list[str]:
        """Return the text encoders that get a LoRA. Raises ConfigError if diffusers could not load it."""
        save_lora_weights = getattr(self.pipeline, "save_lora_weights", None)
        arguments = inspect.signature(save_lora_weights).parameters if save_lora_weights else {}
        supported = [name for name in TRAINABLE_TEXT_ENCODERS if f"{name}_lora_layers" in arguments]
        encoders = [name for name in supported if getattr(self.pipeline, name) is not None]
        if adapter.text_encoders and not encoders:
            raise ConfigError(
                "adapter.text_encoders: diffusers cannot load a LoRA for the text encoders of "
                f"{type(self.pipeline).__name__}; remove the setting"
            )
        if unsupported := sorted(set(initial_encoders) - set(encoders)):
            raise ConfigError(
                f"adapter.init_from: {adapter.init_from} has weights for the {unsupported[0]}, which diffusers cannot "
                "load from an exported LoRA; move it to model.loras, to train another LoRA on top of it, or set "
                "adapter.drop_frozen_encoders"
            )
        if not adapter.text_encoders:
            encoders = [name for name in encoders if name in initial_encoders]
        setting = "adapter.text_encoders" if adapter.text_encoders else "adapter.init_from"
        for name in encoders:
            loaded_loras = list_adapters(getattr(self.pipeline, name))
            if loaded_loras:  # peft would deactivate it
                raise ConfigError(
                    f"{setting}: the {name} already carries the LoRA {loaded_loras[0]!r}: call "
                    "fuse_lora() and unload_lora_weights(), or remove the setting"
                )
        return encoders

    def _freeze(self) -> None:
        """Freeze the text encoders that are not trained. peft unfreezes a LoRA whenever it activates it."""
        for module in self._frozen_modules.values():
            module.requires_grad_(False)

    def _copy_frozen_state(self) -> dict[str, torch.Tensor]:
        frozen = {key: value for key, value in self.state().items() if key.partition(".")[0] in self._frozen_modules}
        return {key: value.detach().to("cpu", copy=True) for key, value in frozen.items()}

    def identify_frozen_encoders(self) -> str:
        """Return a hash of the LoRA that the frozen text encoders apply now, or an empty string if they apply none."""
        return self._frozen_hash if self._frozen_modules and self._are_encoders_enabled else ""

    def _get_scales(self) -> dict[str, float]:
        """Return the scale alpha / rank of each layer."""
        return {name: layer.scaling[ADAPTER_NAME] for name, layer in self._layers}

    def parameters(self) -> list[torch.nn.Parameter]:
        """Return the trained parameters, those of the text encoders last. See `Adapter.parameters`."""
        return [parameter for module in self.trained_modules.values() for parameter in _list_lora_parameters(module)]

    @contextmanager
    def reference(self) -> Iterator[None]:
        """Switch to the initial LoRA if that is the reference, or else to the base model. See `Adapter.reference`."""
        if not self._reference_values:
            with self.disabled():
                yield
            return
        with self._switch(enabled=True), self._use_frozen_reference():
            parameters = self.parameters()
            self._reference_values = [
                value.to(p.device) for value, p in zip(self._reference_values, parameters, strict=True)
            ]
            with swap_parameters(parameters, self._reference_values):
                yield

    def disabled(self) -> AbstractContextManager[None]:
        """Disable the LoRA layers of all components. See `Adapter.disabled`."""
        return self._switch(enabled=False)

    @contextmanager
    def _switch(self, *, enabled: bool) -> Iterator[None]:
        layers = [layer for _, layer in self._layers]
        with switch_layers(layers, enabled=enabled), patch_attribute(self, "_are_encoders_enabled", enabled):
            yield

    @contextmanager
    def _use_frozen_reference(self) -> Iterator[None]:
        """Context manager that gives the frozen text encoders their initial LoRA, if another one has been loaded."""
        if self._frozen_hash == self._frozen_reference_hash:
            yield
            return
        loaded_state = self._copy_frozen_state()
        self.load_state(self._frozen_reference)
        try:
            yield
        finally:
            self.load_state(loaded_state)

    @property
    def is_enabled(self) -> bool:
        """Whether the LoRA is active. False inside `disabled`."""
        return not any(layer.disable_adapters for _, layer in self._layers)

    @contextmanager
    def cast_for_sampling(self, precision: torch.dtype) -> Iterator[None]:
        """Cast the LoRA to a 16-bit base, if training computes in that dtype. See `Adapter.cast_for_sampling`."""
        # In a DoRA, rounded magnitudes would rescale whole channels.
        if (
            self.config.use_dora
            or precision == torch.float32
            or not self.is_enabled
            or precision != self.denoiser.dtype
        ):
            yield
            return
        # peft computes a LoRA in the dtype of its weights, which is fp32 for training. Text encoders stay as they are.
        parameters = _list_lora_parameters(self.denoiser)
        with swap_parameters(parameters, [parameter.detach().to(precision) for parameter in parameters]):
            yield

    @contextmanager
    def merge_for_sampling(self) -> Iterator[None]:
        """Merge the LoRA if possible, or else cast it to a 16-bit base. See `Adapter.merge_for_sampling`."""
        if self.config.use_dora or not self.is_enabled:  # a DoRA's delta weights are not the whole update
            yield
            return
        base_dtype = self.denoiser.dtype
        with ExitStack() as stack:
            if base_dtype != torch.float32 and self._is_zero():
                stack.enter_context(self.disabled())
            else:
                stack.enter_context(self.merged())
            stack.enter_context(self.cast_for_sampling(base_dtype))
            yield

    def merged(self) -> AbstractContextManager[None]:
        """Merge the LoRA if possible. See `Adapter.merged`."""
        return merge_temporarily(self.denoiser) if self.can_merge else nullcontext()

    def _is_zero(self) -> bool:
        """Return whether B is zero in all layers, as it is before the first update."""
        first, *others = [parameter for _, layer in self._layers for parameter in layer.lora_B.parameters()]
        if first.any():  # the usual case, which needs no work for each layer
            return False
        return not others or not torch.stack([parameter.any().to(first.device) for parameter in others]).any()

    def check_gradients(self) -> AbstractContextManager[None]:
        """Check that the backward pass inside the context reaches the LoRA. See `check_lora_gradients`."""
        return check_lora_gradients(self.trained_modules)

    @contextmanager
    def without_dropout(self) -> Iterator[None]:
        """Set the probability of each dropout to 0. See `Adapter.without_dropout`."""
        with ExitStack() as stack:
            if self.config.lora_dropout:
                for _, layer in self._layers:
                    stack.enter_context(patch_attribute(layer.lora_dropout[ADAPTER_NAME], "p", 0.0))
            yield

    def state(self) -> dict[str, torch.Tensor]:
        """Return the LoRA's tensors under the names `<component>.<peft name>`. See `Adapter.state`."""
        state = {}
        for component, module in self.modules.items():
            tensors = module.state_dict()
            for name, key in self._state_dict_keys[component].items():
                state[f"{component}.{name}"] = tensors[key]
        return state

    @cached_property
    def _state_dict_keys(self) -> dict[str, dict[str, str]]:
        """For each component, the key in its state dict of each tensor that peft saves, by peft's name.

        peft is asked once and for the LoRA's tensors only, because it compares each tensor with each layer
        (tools/upstream/peft-state-dict-quadratic.sh).
        """
        keys = {}
        for component, module in self.modules.items():
            tensors = {key: tensor for key, tensor in module.state_dict().items() if f".{ADAPTER_NAME}" in key}
            keys_by_id = {id(tensor): key for key, tensor in tensors.items()}
            # Without `save_embedding_layers`, peft asks the hub whether the vocabulary has changed.
            saved = get_peft_model_state_dict(module, tensors, ADAPTER_NAME, save_embedding_layers=False)
            keys[component] = {name: keys_by_id[id(tensor)] for name, tensor in saved.items()}
        return keys

    def load_state(self, state: Mapping[str, torch.Tensor]) -> None:
        """Load the LoRA's tensors. See `Adapter.load_state`."""
        for component, weights in group_by_component(state).items():
            set_peft_model_state_dict(self.modules[component], weights, adapter_name=ADAPTER_NAME)
        if self._frozen_modules:
            self._frozen_hash = hash_lora_weights(self._copy_frozen_state())

    def load_snippet(self, path: str) -> str:
        """Return code that loads the LoRA with diffusers, or else with peft. See `Adapter.load_snippet`."""
        if supports_diffusers_lora(self.pipeline, self.denoiser):
            return f"pipe.load_lora_weights({path!r})"
        return f"import peft; pipe.{self.name} = peft.PeftModel.from_pretrained(pipe.{self.name}, {path!r})"

    # -- saving ---------------------------------------------------------------------------------------------------

    def save(self, path: Path, metadata: Mapping[str, str], *, format: LoraFormat, dtype: torch.dtype) -> list[str]:
        """Save the LoRA in the format of kohya, diffusers or peft. See `Adapter.save`.

        B is saved multiplied by the scale, with an alpha equal to the rank, because ComfyUI and the web UIs read alpha
        neither from diffusers' header nor from peft's config.
        """
        scales = self._get_scales()
        state = {}
        for name, tensor in self.state().items():
            tensor = tensor.detach().cpu().contiguous()
            state[name] = tensor * scales[get_layer_name(name)] if name.endswith((LORA_B, BIAS)) else tensor
        header = build_header({**self.base_metadata, **metadata})
        if format == "kohya":
            return save_kohya(path, self.pipeline, state, header, dtype)
        if supports_diffusers_lora(self.pipeline, self.denoiser):
            state = {add_clip_prefix(name): tensor for name, tensor in state.items()}
            adapter_metadata: Kwargs = {}
            for component in group_by_component(state):
                saved_config = _build_saved_config(self.configs[component]).to_dict()
                if component != self.name:  # readers match these with or without the prefix of `add_clip_prefix`
                    for key in ("rank_pattern", "alpha_pattern"):
                        saved_config[key] = {name.removeprefix("^"): rank for name, rank in saved_config[key].items()}
                adapter_metadata |= {f"{component}.{key}": value for key, value in saved_config.items()}
            self.pipeline.write_lora_layers(  # Anima has no `save_lora_weights`
                cast_state(state, dtype),
                path,
                is_main_process=True,
                weight_name=None,
                save_function=None,
                safe_serialization=True,
                lora_adapter_metadata=adapter_metadata,
            )
            for file in list_weight_files(path):  # add our entries to the header
                saved_state = load_file(file, backend="pread")  # Windows cannot replace a file that is mapped
                write_safetensors(file, saved_state, read_header(file) | header)
        else:
            config = _build_saved_config(self.config)
            config.base_model_name_or_path = metadata.get("base_model")
            config.save_pretrained(str(path))
            weights = group_by_component(state)[self.name]
            peft_state = {PEFT_PREFIX + name: tensor for name, tensor in weights.items()}
            file = path / SAFETENSORS_WEIGHTS_NAME
            write_safetensors(file, cast_state(peft_state, dtype), header)
            if self._chat_template:
                write_file(path / CHAT_TEMPLATE_FILE, self._chat_template.encode())
        return []

    # -- verifying a saved LoRA -----------------------------------------------------------------------------------

    @torch.no_grad()
    def check(self, path: Path, draw: Callable[[], torch.Tensor], without: Collection[str] = ()) -> None:
        """Load the saved LoRA as a second adapter, compare it with the trained one, and remove it. See `Adapter.check`.

        The delta weights of the layers are compared first, then the model's outputs. For the outputs, the trained
        weights are scaled and rounded as the saved ones were. Otherwise, in 16 bits, the outputs for rare
        inputs differ by 15%.

        The outputs are not compared, and `draw` is not called, if layers are missing from the file, or if the denoiser
        is sharded, because all processes would have to take part.
        """
        saved_dtype = _read_coarsest_dtype(path)
        with torch.compiler.set_stance("force_eager"):  # compiled layers would all be recompiled
            with self.use_saved(path):
                # peft loads a LoRA in the compute dtype of its layer, which for quantized layers is not the model's.
                dtypes = {self.denoiser.dtype, saved_dtype}
                for _, layer in self._layers:
                    dtypes.update(parameter.dtype for parameter in layer.lora_A.parameters())
                rtol = max(RTOL_BY_DTYPE.get(dtype, DEFAULT_RTOL) for dtype in dtypes)
                for name, layer in self._layers:
                    if name not in without and not _reloaded_layer_matches(layer, rtol):
                        raise WeightsError(f"its {name} differs")
                if without or is_sharded(self.denoiser):
                    return
                reloaded_output = draw()
                rounded = []
                for _, layer in self._layers:
                    rounded.extend(_round_like_reloaded(layer, saved_dtype))
            parameters, rounded_values = zip(*rounded, strict=True)
            with swap_parameters(parameters, rounded_values), self._disable_scaling():
                error = compute_relative_error(reloaded_output, draw())
                if not error <= rtol:  # also if it is NaN
                    raise OutputMismatchError(error)

    @contextmanager
    def _disable_scaling(self) -> Iterator[None]:
        """Context manager that sets the scale of each layer to 1."""
        with ExitStack() as stack:
            for _, layer in self._layers:
                stack.enter_context(patch_attribute(layer, "scaling", layer.scaling | {ADAPTER_NAME: 1.0}))
            yield

    def _load_saved(self, path: Path) -> None:
        """Load a saved folder as a user would, with diffusers or else with peft, and a kohya file with `read_lora`."""
        if path.is_file():  # diffusers drops `dora_scale`, and rejects FLUX.2's mix of names
            inject_frozen_lora(self.pipeline, read_lora(path, self.pipeline), RELOADED_ADAPTER_NAME)
        elif supports_diffusers_lora(self.pipeline, self.denoiser):
            file = list_weight_files(path)[0]
            self.pipeline.load_lora_weights(
                str(file.parent), weight_name=file.name, adapter_name=RELOADED_ADAPTER_NAME, use_safetensors=True
            )
        else:
            inject_adapter_in_model(PeftConfig.from_pretrained(str(path)), self.denoiser, RELOADED_ADAPTER_NAME)
            set_peft_model_state_dict(self.denoiser, load_peft_weights(str(path), "cpu"), RELOADED_ADAPTER_NAME)
        # peft adds layers in training mode, regardless of the model's mode.
        for _, layer in self._layers:
            if RELOADED_ADAPTER_NAME in layer.lora_dropout:
                layer.lora_dropout[RELOADED_ADAPTER_NAME].eval()

    @contextmanager
    def use_saved(self, path: Path) -> Iterator[None]:
        """Context manager that activates a saved LoRA in place of the trained one."""
        backups = [
            (parameter, parameter.detach().clone())
            for _, layer in self._layers
            for name, parameter in layer.named_parameters()
            if f".{ADAPTER_NAME}" in name
        ]
        try:
            with suppress_lora_warnings(), torch.random.fork_rng(devices=[]):
                self._load_saved(path)
            yield
        finally:
            for _, layer in self._layers:
                layer.set_adapter(ADAPTER_NAME)
                layer.delete_adapter(RELOADED_ADAPTER_NAME)
            for module in self.modules.values():
                module.peft_config.pop(RELOADED_ADAPTER_NAME, None)
                module.requires_grad_(False)
            for parameter, data in backups:  # loading in diffusers casts the LoRA of text encoders to 16 bits
                parameter.data = data
                parameter.requires_grad_()
            self._freeze()


def inject_frozen_lora(pipeline: DiffusionPipeline, weights: Mapping[str, torch.Tensor], name: str) -> None:
    """Add a frozen adapter to a pipeline, in addition to any existing ones, and activate it."""
    for component, state in group_by_component(weights).items():
        module = getattr(pipeline, component)
        is_dora = any(key.endswith(MAGNITUDE) for key in state)
        adapter = AdapterConfig(method="dora" if is_dora else "lora")
        config = build_lora_config(module, adapter, state, attention=(), task_type=None)
        config.inference_mode = True  # freezes its weights
        with suppress_lora_warnings():
            inject_adapter_in_model(config, module, name, low_cpu_mem_usage=True, state_dict=state)
            set_peft_model_state_dict(module, state, name, low_cpu_mem_usage=True)
        _compat.mark_adapters_loaded(module)
        _compat.reapply_group_offloading(module)


def load_frozen_lora(pipeline: DiffusionPipeline, weights: Mapping[str, torch.Tensor], name: str) -> None:
    """Replace the weights of an adapter that `inject_frozen_lora` has added."""
    for component, state in group_by_component(weights).items():
        set_peft_model_state_dict(getattr(pipeline, component), state, name)


def supports_diffusers_lora(pipeline: DiffusionPipeline, denoiser: torch.nn.Module) -> bool:
    """Return whether diffusers can load a LoRA into a pipeline.

    Args:
        pipeline: a diffusers pipeline or a `LanguageModel`.
        denoiser: its denoiser. Some pipelines have `load_lora_weights` although their denoiser does not support it,
            such as Kandinsky 3.
    """
    return hasattr(pipeline, "load_lora_weights") and hasattr(denoiser, "load_lora_adapter")


def list_adapters(denoiser: torch.nn.Module) -> list[str]:
    """Return the sorted names of the peft adapters on a model, of any type."""
    names: set[str] = set()
    for layer in denoiser.modules():
        if isinstance(layer, BaseTunerLayer):
            for attribute in layer.adapter_layer_names:  # each is a dict by the name of the adapter
                names.update(getattr(layer, attribute, ()))
    return sorted(names)


def check_state(expected: Mapping[str, torch.Tensor], state: Mapping[str, torch.Tensor]) -> None:
    """Check that an adapter state can be loaded into a model.

    Raises:
        WeightsError: their names or shapes differ.
    """
    unmatched = sorted(expected.keys() ^ state.keys())
    if unmatched:
        num_matched = len(expected.keys() & state.keys())
        raise WeightsError(
            f"the adapter does not fit this model: {num_matched} of {num_matched + len(unmatched)} weights match, "
            f"{unmatched[0]!r} is only on one side; was it trained from another base or with other targets?"
        )
    for name, tensor in state.items():
        if tensor.shape != expected[name].shape:
            raise WeightsError(
                f"the adapter does not fit this model: {name} is {list(tensor.shape)} in the file and "
                f"{list(expected[name].shape)} in the model; was it trained with another rank or base?"
            )


def remove_adapters(denoiser: torch.nn.Module) -> None:
    """Remove all LoRAs from a model."""
    recurse_remove_peft_layers(denoiser)
    vars(denoiser).pop("peft_config", None)  # where diffusers looks for adapters
    _compat.unmark_adapters_loaded(denoiser)


def lora_enabled(modules: Sequence[torch.nn.Module], *, enabled: bool) -> AbstractContextManager[None]:
    """Return a context manager that enables or disables the LoRAs of models. See `switch_layers`."""
    layers = [layer for module in modules for layer in module.modules() if isinstance(layer, BaseTunerLayer)]
    return switch_layers(layers, enabled=enabled)


def merge_temporarily(denoiser: torch.nn.Module) -> AbstractContextManager[None]:
    """Return a context manager that merges the active LoRAs of a model, so that they add no compute.

    The base weights are not written. It does nothing for quantized or sharded weights, and for a DoRA or a LoRA with
    biases, which do more than add to the weights.
    """
    layers = [layer for _, layer in list_lora_layers(denoiser) if not layer.disable_adapters]
    if (
        not layers
        or any(_has_dora_or_bias(layer) for layer in layers)
        or not all(_has_plain_weight(layer.get_base_layer()) for layer in layers)
        or get_quantized_format(denoiser)
        or is_sharded(denoiser)
    ):
        return nullcontext()
    if denoiser.dtype == torch.float32 or _can_copy_weights(denoiser, layers):
        return merge_once(layers)
    return merge_in_forward(denoiser)


def _can_copy_weights(denoiser: torch.nn.Module, layers: Sequence[LoraLayer]) -> bool:
    """Return whether the 16-bit weights of layers stay on one device, which has room for a copy of them."""
    devices = {layer.weight.device for layer in layers}
    is_offloaded = get_offload_device(denoiser) is not None or _compat.is_group_offload_enabled(denoiser)
    if is_offloaded or len(devices) > 1 or not all(map(can_merge_in_16_bits, layers)):
        return False
    return has_room(devices.pop(), sum(layer.weight.nbytes for layer in layers))


def _has_plain_weight(layer: torch.nn.Module) -> bool:
    """Return whether a layer stores its weight as ordinary floats. Quantized or offloaded layers may not."""
    weight = dict(layer.named_parameters(recurse=False)).get("weight")
    if type(weight) is not torch.nn.Parameter or weight.is_meta:
        return False
    return weight.is_floating_point() and weight.itemsize > 1


def _has_dora_or_bias(layer: LoraLayer) -> bool:
    return any(layer.use_dora.get(name) or layer.lora_bias.get(name) for name in layer.active_adapters)


def list_lora_layers(denoiser: torch.nn.Module) -> list[tuple[str, LoraLayer]]:
    """Return the LoRA layers of a model, each with its name."""
    return [(name, module) for name, module in denoiser.named_modules() if isinstance(module, LoraLayer)]


def _list_lora_parameters(model: torch.nn.Module) -> list[torch.nn.Parameter]:
    """Return the parameters of a model's trained LoRA, also those that a step has frozen."""
    return [parameter for name, parameter in model.named_parameters() if f".{ADAPTER_NAME}" in name]


def _read_coarsest_dtype(path: Path) -> torch.dtype:
    """Return the least precise dtype among the tensors of a saved LoRA."""
    dtypes = {tensor.dtype for file in list_weight_files(path) for tensor in load_file(file).values()}
    return max(dtypes, key=lambda dtype: torch.finfo(dtype).eps)


def _reloaded_layer_matches(layer: LoraLayer, rtol: float) -> bool:
    """Return whether a layer has the reloaded adapter, with the same delta weight as the trained one."""
    if RELOADED_ADAPTER_NAME not in layer.r:
        return False
    reloaded_delta = layer.get_delta_weight(RELOADED_ADAPTER_NAME)
    trained_delta = layer.get_delta_weight(ADAPTER_NAME)
    return compute_relative_error(reloaded_delta, trained_delta) <= rtol


def _round_like_reloaded(layer: LoraLayer, saved_dtype: torch.dtype) -> list[tuple[torch.nn.Parameter, torch.Tensor]]:
    """Return each trained parameter with its value as it is saved, cast to the dtype of its reloaded copy."""
    parameters = dict(layer.named_parameters())
    rounded = []
    for name, parameter in parameters.items():
        reloaded = parameters[name.replace(f".{ADAPTER_NAME}", f".{RELOADED_ADAPTER_NAME}")]
        if reloaded is parameter:
            continue
        value = parameter.detach()
        if name.startswith("lora_B."):
            value = value * layer.scaling[ADAPTER_NAME]
        if not name.startswith("lora_magnitude_vector."):
            value = value.to(saved_dtype)
        rounded.append((parameter, value.to(reloaded.dtype)))
    return rounded


def _build_saved_config(config: LoraConfig) -> LoraConfig:
    """Return a copy of the config in which each layer has the scale 1."""
    saved_config = copy.copy(config)
    saved_config.lora_alpha = config.r
    saved_config.alpha_pattern = dict(config.rank_pattern)
    saved_config.target_modules = sorted(config.target_modules)  # the order of a set changes from run to run
    return saved_config


def compute_relative_error(actual: torch.Tensor, expected: torch.Tensor) -> float:
    """Return the norm of the difference between two tensors, divided by that of the second."""
    distance = (actual.float() - expected.float()).norm()
    return float(distance / expected.float().norm()) if distance else 0.0


def build_lora_config(
    denoiser: torch.nn.Module,
    adapter: AdapterConfig,
    initial_state: Mapping[str, torch.Tensor],
    attention: Sequence[str],
    task_type: str | None,
) -> LoraConfig:
    """Build the peft config of a LoRA.

    Args:
        denoiser: the model to adapt: a denoiser, text encoder or language model.
        adapter: the LoRA's settings.
        initial_state: the initial weights, by their names within the model. If there are any, they determine the
            target layers and their ranks.
        attention: the name suffixes of the attention projections.
        task_type: peft's task type, such as `CAUSAL_LM`.

    Returns:
        The config, with the full name of each target layer.

    Raises:
        ConfigError: `adapter.targets` matches no layer, or other layers than those of `initial_state`.
    """
    ranks = {get_layer_name(name): len(tensor) for name, tensor in initial_state.items() if name.endswith(LORA_A)}
    if initial_state and adapter.targets is None:
        targets = list(ranks)
    else:
        targets = find_target_modules(denoiser, adapter.targets or DEFAULTS["adapter.targets"], attention)
    if initial_state:
        if ranks.keys() != set(targets):
            raise ConfigError(
                f"adapter.targets: {adapter.targets} matches {len(targets)} layers, but {adapter.init_from} has a "
                f"LoRA on a different set of {len(ranks)}; remove adapter.targets"
            )
        rank, _ = Counter(ranks.values()).most_common(1)[0]
    else:
        rank = adapter.rank or DEFAULTS["adapter.rank"]
    rank_pattern = {f"^{layer}": layer_rank for layer, layer_rank in ranks.items() if layer_rank != rank}
    has_bias = any(name.endswith(BIAS) for name in initial_state)
    return LoraConfig(
        r=rank,
        lora_alpha=_compute_alpha(adapter, rank),
        rank_pattern=rank_pattern,
        alpha_pattern={pattern: _compute_alpha(adapter, layer_rank) for pattern, layer_rank in rank_pattern.items()},
        use_dora=adapter.method == "dora",
        lora_dropout=adapter.dropout,
        target_modules=targets,
        lora_bias=has_bias,
        fan_in_fan_out=any(isinstance(denoiser.get_submodule(name), Conv1D) for name in targets),
        init_lora_weights=True if has_bias else "gaussian",  # peft rejects "gaussian" with biases
        task_type=task_type,
    )


def _compute_alpha(adapter: AdapterConfig, rank: int) -> float:
    """Return the alpha for this rank. rsLoRA becomes a plain LoRA with the same scale, which every tool can load."""
    alpha = rank if adapter.alpha is None else adapter.alpha
    return alpha * math.sqrt(rank) if adapter.rank_stabilized else alpha
