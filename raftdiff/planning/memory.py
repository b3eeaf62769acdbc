"""Start a run with settings that are expected to fit its GPU, instead of finding them by running out of memory."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, cast

import torch

from raftdiff.loop.run import Run
from raftdiff.runtime.processes.distributed import all_gather
from raftdiff.runtime.processes.sharding import should_shard

from .estimate import estimate_resources

if TYPE_CHECKING:
    from raftdiff.pipelines.policy import PipelinePolicy


def fit_memory(run: Run) -> Run:
    """Fit a run into the memory of the smallest GPU among its processes. All processes must call this.

    VAE slicing and gradient checkpointing are turned on if the run needs them, and saved with its settings. The
    micro-batch size is not saved, so a run that resumes on another GPU chooses it again.

    Args:
        run: the result of `build`. Its pipeline is configured in place.

    Returns:
        The run with these choices. It is unchanged if it fits already, or if there is no estimate: without an NVIDIA
        GPU, with FSDP, and where `estimate_resources` has none.
    """
    device = run.policy.device
    if device.type != "cuda" or should_shard(run.accelerator):
        return run
    config = run.config
    sampling = config.sampling.model_copy(update={"guidance_scale": run.policy.guidance_scale})
    resources = estimate_resources(config.model_copy(update={"sampling": sampling}), run.algorithm)
    choice = None
    if resources is not None:
        gpu_bytes = torch.cuda.get_device_properties(device).total_memory
        savers = resources.choose_memory_savers(gpu_bytes)
        choice = (gpu_bytes, savers, resources.with_model_settings(savers).choose_micro_batch_size(gpu_bytes))
    choices = [choice for choice in all_gather({run.accelerator.process_index: choice}).values() if choice]
    if not choices:
        return run
    _, savers, micro_batch_size = min(choices, key=lambda choice: choice[0])

    if savers:
        from raftdiff.pipelines.diffusion.memory_savers import enable_memory_savers

        model = config.model.model_copy(update=savers)
        enable_memory_savers(cast("PipelinePolicy", run.policy).pipeline, model)
        run.display.log(f"turned on {' and '.join(f'model.{name}' for name in savers)}, to fit into GPU memory")
        run = replace(run, config=config.model_copy(update={"model": model}))
    if config.training.micro_batch_size or micro_batch_size == config.training.max_batch_size:
        return run
    run.display.log(
        f"training in micro-batches of {micro_batch_size}, to fit into GPU memory (training.micro_batch_size)"
    )
    return replace(run, micro_batch_size=micro_batch_size)
