"""Run one command of raftdiff, or one script, with shape-only kernels, and write what memory it took."""

from __future__ import annotations

import gc
import json
import os
import pkgutil
import runpy
import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import asdict, replace
from functools import partial, wraps
from pathlib import Path
from typing import IO, Any, NoReturn
from unittest import mock

import torch

from raftdiff.cli.main import main as run_command
from raftdiff.planning.gpus import find_gpu

from . import shape_kernels
from .networks import NetworkInterceptor
from .usage import Usage, UsageTracker

# Functions that create, convert or move the weights of whole models.
WEIGHT_FUNCTIONS = [
    "diffusers:DiffusionPipeline.from_pretrained",
    "diffusers:ModelMixin.from_pretrained",
    "transformers:PreTrainedModel.from_pretrained",
    "open_clip:create_model",
    "torch.nn:Module._apply",
    "diffusers.hooks.group_offloading:ModuleGroup.onload_",
    "diffusers.hooks.group_offloading:ModuleGroup.offload_",
    "raftdiff.pipelines.diffusion.optimization:to_channels_last",
    "raftdiff.runtime.devices.memory:OffloadManager._copy_to_host",
]


def wrap_in_context(target: str, make_context: Callable[[], AbstractContextManager[Any]]) -> None:
    """Make every call of the function or method `target`, given as `module:name`, run in a context manager."""
    owner_name, _, name = target.replace(":", ".").rpartition(".")
    owner = pkgutil.resolve_name(owner_name)
    original = vars(owner)[name]
    function = original.__func__ if isinstance(original, classmethod) else original

    @wraps(function)
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        with make_context():
            return function(*args, **kwargs)

    setattr(owner, name, classmethod(wrapper) if isinstance(original, classmethod) else wrapper)


def skip_values(tracker: UsageTracker) -> None:
    """Make models load and run without values."""
    shape_kernels.install()
    NetworkInterceptor(lambda: tracker.stage).install()
    for target in WEIGHT_FUNCTIONS:
        wrap_in_context(target, shape_kernels.skip_weight_values)
    # Loading peaks here, often for less than the time between two samples of the host memory.
    wrap_in_context("raftdiff.runtime.devices.mapped_tensors:_write_and_map", lambda: tracker.track(tracker.stage))
    mock.patch("raftdiff.runtime.devices.mapped_tensors._write_tensor", new=_write_hole).start()
    # Checkpoints hold nothing worth verifying, and hashing them would take a seventh of the time.
    mock.patch("raftdiff.storage.manifests.sha256", new=lambda path: f"{path.stat().st_size:064x}").start()
    # An exported LoRA is still reloaded and run, but its outputs cannot be compared with those of the trained one.
    wrap_in_context("raftdiff.pipelines.lora.lora:Lora.check", shape_kernels.skip_arithmetic)
    skip_comparison = partial(mock.patch, "raftdiff.pipelines.lora.lora.compute_relative_error", new=lambda *_: 0.0)
    wrap_in_context("raftdiff.pipelines.lora.lora:Lora.check", skip_comparison)


def _write_hole(file: IO[bytes], tensor: torch.Tensor) -> None:
    """Append a large weight, which is zero, without taking disk space."""
    file.truncate(file.seek(tensor.nbytes, os.SEEK_CUR))


def track_stages(tracker: UsageTracker) -> list[Usage]:
    """Attribute memory to the stages of a run. Returns a list that receives the usage after each round's training."""
    from raftdiff.runtime.cost_tracker import CostTracker

    after_training: list[Usage] = []
    original_stage = CostTracker.stage

    @contextmanager
    def stage(costs: CostTracker, name: str) -> Iterator[None]:
        with original_stage(costs, name), tracker.track(name):
            yield
        if name == "train":
            gc.collect()
            after_training.append(tracker.current())

    CostTracker.stage = stage  # type: ignore[method-assign, assignment]
    wrap_in_context("raftdiff.loop.folder.publishing:publish_round", lambda: tracker.track("checkpoint"))
    wrap_in_context("raftdiff.loop.folder.export:finish_run", lambda: tracker.track("export"))
    return after_training


def record_plans(gpu_name: str) -> list[Usage]:
    """Let `train` and `plan` plan for a GPU by its data sheet. Returns a list that receives each planned peak."""
    from raftdiff.planning import planner

    planned: list[Usage] = []
    make_plan = planner.build_static_plan

    def record_plan(*args: Any, **kwargs: Any) -> Any:
        plan = make_plan(*args, **kwargs)
        if plan.speed is not None:
            planned.append(Usage(gpu=round(plan.speed.peak_bytes), host=round(plan.speed.host_bytes)))
        return plan

    mock.patch.object(planner, "build_static_plan", new=record_plan).start()
    gpu = replace(find_gpu(gpu_name), memory=torch.cuda.get_device_properties().total_memory)  # "12 GB" are 12 GiB
    mock.patch.object(planner, "detect_local_gpu", return_value=gpu).start()
    return planned


def measure_command(command: list[str], gpu_name: str, results_path: Path) -> NoReturn:
    """Run a command, append its memory usage to a file of JSON lines, and exit with its code."""
    tracker = UsageTracker()
    skip_values(tracker)
    mock.patch("imwatermark.WatermarkEncoder.encode", side_effect=AssertionError("an image was watermarked")).start()
    after_training = track_stages(tracker)
    planned = record_plans(gpu_name)

    exit_code = 0
    if command[0].endswith(".py"):
        runpy.run_path(command[0], run_name="__main__")
    else:
        exit_code = run_command(command)

    tracker.record_peaks()
    result = {
        "exit_code": exit_code,
        "peaks": {stage: asdict(usage) for stage, usage in tracker.peaks.items()},
        "after_training": [asdict(usage) for usage in after_training],
        "planned": asdict(planned[-1]) if planned else None,
        "num_out_of_memory": torch.cuda.memory_stats().get("num_ooms", 0),
    }
    with results_path.open("a", encoding="utf-8") as results:
        print(json.dumps(result), file=results)
    sys.exit(exit_code)
