"""Check that a backward pass reaches the layers of a LoRA."""

from __future__ import annotations

import logging
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager

import torch
from peft.tuners.lora import LoraLayer

from raftdiff.core.errors import ConfigError
from raftdiff.pipelines.diffusion.families import ATTENTION_MODULES

logger = logging.getLogger(__name__)

ATTENTION_SUFFIXES = tuple(f".{name}" for name in ATTENTION_MODULES)


@contextmanager
def check_lora_gradients(components: Mapping[str, torch.nn.Module]) -> Iterator[None]:
    """Context manager around a forward and backward pass, which checks the LoRA layers that it leaves without gradient.

    A gradient of zero counts as one: that of A is zero as long as B is. A layer may have none for two valid reasons:

    * It is called, but its output is discarded, as in the text stream of the last block of an MMDiT.
    * It belongs to a branch that these inputs do not take, such as an expert or an optional embedding.

    Neither explains an attention projection that is skipped by the attention module that holds it.

    Raises:
        ConfigError: a component gets no gradient at all, or its attention bypasses projections that have a LoRA.
    """
    called: set[torch.nn.Module] = set()

    def record_call(module: torch.nn.Module, _: object) -> None:
        called.add(module)

    with ExitStack() as stack:
        for component in components.values():
            for module in component.modules():
                stack.enter_context(module.register_forward_pre_hook(record_call))
        yield
    for name, component in components.items():
        _check_component(name, component, called)


def _check_component(name: str, component: torch.nn.Module, called: set[torch.nn.Module]) -> None:
    layers = {path: module for path, module in component.named_modules() if isinstance(module, LoraLayer)}
    untrained = [path for path, layer in layers.items() if not _has_gradient(layer)]
    bypassed = []
    for path in untrained:
        attention = component.get_submodule(path.removesuffix(".0").rpartition(".")[0])  # `to_out.0` is in a list
        if path.endswith(ATTENTION_SUFFIXES) and attention in called and layers[path] not in called:
            bypassed.append(path)
    if bypassed:
        raise ConfigError(
            f"{len(bypassed)} of the {len(layers)} LoRA layers of the {name} get no gradient, because its attention "
            f"does not call them, such as {bypassed[0]}: after fuse_qkv_projections(), call unfuse_qkv_projections(); "
            "otherwise restore the default attention processors, or leave these layers out of adapter.targets"
        )
    if len(untrained) == len(layers):
        raise ConfigError(
            f"none of the {len(layers)} LoRA layers of the {name} gets a gradient, because the loss does not depend on "
            "them: choose other layers (adapter.targets, adapter.text_encoders), or check that the loss does not "
            "detach the model's output"
        )
    if untrained:
        logger.debug("the output does not depend on these LoRA layers of the %s: %s", name, ", ".join(untrained))


def _has_gradient(layer: LoraLayer) -> bool:
    return any(parameter.grad is not None for parameter in layer.parameters())
