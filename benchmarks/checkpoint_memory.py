"""Measure the host memory that saving a checkpoint of a full fine-tune takes, which `raftdiff plan` counts.

    python -m benchmarks.checkpoint_memory

It runs on the CPU, on Linux, with the toy model's pipeline around a wider UNet with random weights.
"""

from __future__ import annotations

import argparse
from collections.abc import Callable
from pathlib import Path
from tempfile import TemporaryDirectory

import torch
from diffusers import UNet2DConditionModel

from raftdiff.assembly.build import build
from raftdiff.config.schema import RunConfig
from raftdiff.loop.evaluation.interim import evaluate_base
from raftdiff.loop.folder.checkpointing import save_checkpoint
from raftdiff.loop.folder.publishing import publish_base
from raftdiff.loop.round_summary import summarize_base
from raftdiff.pipelines.diffusion.loading import load_pipeline
from raftdiff.runtime.devices.memory import release_memory
from raftdiff.runtime.processes.interrupts import StopRequest
from raftdiff.runtime.processes.programs import configure_logging


def read_status_bytes(field: str) -> int:
    """Read a size from /proc/self/status."""
    [line] = [line for line in Path("/proc/self/status").read_text().splitlines() if line.startswith(field)]
    return int(line.split()[1]) * 1024


def measure_peak(function: Callable[[], object]) -> int:
    """Return the bytes by which a call raises the resident memory at its peak."""
    release_memory()
    Path("/proc/self/clear_refs").write_text("5")
    before = read_status_bytes("VmRSS")
    function()
    return read_status_bytes("VmHWM") - before


def measure(width: int, output: Path) -> dict[str, int]:
    """Measure a run with AdamW and an EMA.

    Args:
        width: the channels of the UNet, a multiple of 32.
        output: the folder for the run.

    Returns:
        The bytes of the fp32 `weights`, and the peak of `save` beside the training state.
    """
    config = RunConfig.model_validate(
        {
            "output": str(output),
            "model": {"path": "shapes", "device": "cpu"},
            "adapter": {"method": "full"},
            "prompts": {"source": ["a red circle"]},
            "rewards": [{"name": "jpeg"}],
            "sampling": {"num_inference_steps": 2, "guidance_scale": 1.0},
            "training": {"ema_decay": 0.9},
            "evaluation": {"seeds_per_prompt": 1},
            "tracker": "none",
        }
    )
    pipeline = load_pipeline(config.model)
    widths = [width] * len(pipeline.unet.config.block_out_channels)
    pipeline.unet = UNet2DConditionModel.from_config(pipeline.unet.config, block_out_channels=widths)
    run = build(config, pipeline=pipeline)
    context = run.create_context(StopRequest())
    learner = run.get_learner(context)
    reports = [summarize_base(context, evaluate_base(run, context))]
    publish_base(run, context, reports[0])
    for parameter in learner.weights.parameters:
        parameter.grad = torch.zeros_like(parameter)
    learner.optimizer.torch_optimizer.step()
    learner.gradients.zero_grad()

    weights = sum(parameter.nbytes for parameter in learner.weights.parameters)
    save = measure_peak(lambda: save_checkpoint(run, context, 0, 0, reports))
    return {"weights": weights, "save": save}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--width", type=int, default=384, help="channels of the UNet (default: 384)")
    args = parser.parse_args()
    configure_logging()
    with TemporaryDirectory() as output:
        sizes = measure(args.width, Path(output))
    for name, size in sizes.items():
        print(f"{name}: {size / 1e6:.0f} MB, {size / sizes['weights']:.2f} times the weights")


if __name__ == "__main__":
    main()
