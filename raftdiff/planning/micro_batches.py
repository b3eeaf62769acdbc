"""Start training from a micro-batch size that is expected to fit, instead of finding it by running out of memory."""

from __future__ import annotations

from dataclasses import replace

import torch

from raftdiff.loop.run import Run
from raftdiff.runtime.distributed import all_gather
from raftdiff.runtime.sharding import should_shard

from .estimate import estimate_resources


def fit_micro_batch_size(run: Run) -> Run:
    """Choose the initial micro-batch size of a run for its GPU. All processes must call this.

    The choice is not saved, so a run that resumes on another GPU chooses again.

    Args:
        run: a run whose model raftdiff has loaded.

    Returns:
        The run with its `micro_batch_size`. It is unchanged if `training.micro_batch_size` is set, if the whole batch
        fits, or if there is no estimate: without an NVIDIA GPU, with FSDP, and where `estimate_resources` has none.
    """
    config = run.config
    device = run.policy.device
    if config.training.micro_batch_size or device.type != "cuda" or should_shard(run.accelerator):
        return run
    sampling = config.sampling.model_copy(update={"guidance_scale": run.policy.guidance_scale})
    resources = estimate_resources(config.model_copy(update={"sampling": sampling}), run.algorithm)
    local_size = config.training.max_batch_size
    if resources is not None:
        local_size = resources.choose_micro_batch_size(torch.cuda.get_device_properties(device).total_memory)
    size = min(all_gather({run.accelerator.process_index: local_size}).values())
    if size == config.training.max_batch_size:
        return run
    run.display.log(f"training in micro-batches of {size}, to fit into GPU memory (training.micro_batch_size)")
    return replace(run, micro_batch_size=size)
