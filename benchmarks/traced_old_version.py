"""Trace the passes of `sdxl-taste` in 0.6.0. benchmarks/planned_time.py runs this script with that version installed.

The `plan` of 0.6.0 traced a LoRA in 16 bits. Outside sampling it is in fp32, and peft casts each input to that.

    python benchmarks/traced_old_version.py <JSON file to write>
"""

from __future__ import annotations

import json
import sys
from collections.abc import Callable
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

import torch
from torch.utils._pytree import tree_leaves

from raftdiff.assembly.checks import check_run
from raftdiff.assembly.resolve import resolve
from raftdiff.config.loading import load_preset
from raftdiff.pipelines.lora.lora import lora_enabled
from raftdiff.planning import cost, tracing
from raftdiff.planning.cost import CostCounter, measure_blocks
from raftdiff.planning.profile import PassCost, ProfileSettings
from raftdiff.planning.static_plan import build_static_plan
from raftdiff.runtime.patching import patch_attribute


class SharingCounter(CostCounter):
    """Adds `is_shared` to each kernel, as the current version's counter does."""

    def __torch_dispatch__(self, function: Any, types: Any, args: tuple = (), kwargs: Any = None) -> Any:
        kernels: list[Any] = self.kernels
        count = len(kernels)
        result = super().__torch_dispatch__(function, types, args, kwargs)
        inputs = [leaf for leaf in tree_leaves((args, kwargs)) if isinstance(leaf, torch.Tensor)]
        are_weights = [any(isinstance(source, torch.nn.Parameter) for source in (x, x._base)) for x in inputs]
        kernels[count:] = [(*kernel, bool(inputs) and all(are_weights)) for kernel in kernels[count:]]
        return result


def cast_lora_to_fp32(model: torch.nn.Module) -> None:
    """Replace the trained weights, because fake tensors cannot be cast in place."""
    for module in model.modules():
        for name, weight in module.named_parameters(recurse=False):
            if weight.requires_grad:
                setattr(module, name, torch.nn.Parameter(torch.empty(weight.shape, dtype=torch.float32)))


def trace(settings: ProfileSettings) -> dict[str, Any]:
    """Return the fields of the current version's `ModelProfile`."""
    passes = {}

    def measure(model: Any, call: Callable[[], object]) -> PassCost:
        if not torch.is_autocast_enabled(model.device.type):
            return measure_blocks(model, call)
        with lora_enabled([model], enabled=False):
            passes["reference"] = asdict(measure_blocks(model, call))
        cast_lora_to_fp32(model)
        training = measure_blocks(model, call)
        passes["merged"] = asdict(training)  # only sampling merged the LoRA
        return training

    with patch_attribute(tracing, "measure_blocks", measure), patch_attribute(cost, "CostCounter", SharingCounter):
        profile = tracing.trace_model(settings)
    assert profile is not None
    return asdict(profile) | passes


def main() -> None:
    config = resolve(load_preset("sdxl-taste"))
    algorithm = check_run(config)
    settings: Any = ProfileSettings.from_run(config, algorithm)
    result = {
        "merged": trace(settings),
        "unmerged": trace(replace(settings, merges_lora=False)),
        "passes": build_static_plan(config, algorithm).total_passes,
    }
    Path(sys.argv[1]).write_text(json.dumps(result), encoding="utf-8")


if __name__ == "__main__":
    main()
