"""Time the passes of a preset in plain diffusers and peft, without raftdiff's pipeline, rewards or optimizer."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import torch
from peft import LoraConfig
from torch.utils._pytree import tree_map_only

from benchmarks.common import console
from benchmarks.measure import time_calls
from raftdiff.config.recipes import DEFAULTS
from raftdiff.pipelines.pipeline_utils import raise_recompile_limit
from raftdiff.planning.architecture import make_denoiser_inputs, make_dummy_latents
from raftdiff.runtime.devices.precision import DTYPES, resolve_dtype

from .architectures import build_components, init_on_device
from .part import Part
from .tables import print_beside_bare

BLOCKS = ("BasicTransformerBlock", "JointTransformerBlock", "FluxTransformerBlock", "FluxSingleTransformerBlock")
# Batches that keep an H100 busy, and fit into its memory without gradient checkpointing.
FORWARD_ROWS = 16
DECODING_ROWS = 4
TRAINING_ROWS = {"sd15-aesthetic": 16, "sdxl-taste": 4, "sd3-pickscore": 8, "flux-pickscore": 4}


def measure(part: Part) -> None:
    model = part.load_config().model
    part.save(model={"path": model.path, "height": model.height, "width": model.width})
    dtype = DTYPES[resolve_dtype(model.dtype, "cuda")]
    with init_on_device("cuda", dtype):
        components = build_components(model.path, names=("unet", "transformer", "vae"))
    vae = components.pop("vae").to(dtype)
    [denoiser] = components.values()

    seconds_per_row = {}
    for name, seconds in time_passes(denoiser.to(dtype), vae, (model.height, model.width), TRAINING_ROWS[part.target]):
        console.print(f"{name}: {1000 * seconds:.1f} ms for each row")
        seconds_per_row[name] = seconds
        part.save(seconds_per_row=seconds_per_row)
    print_beside_bare(part.read_report())


def time_passes(denoiser: Any, vae: Any, size: tuple[int, int], training_rows: int) -> Iterator[tuple[str, float]]:
    """Yield the name and the seconds for one row of each kind of pass.

    A forward pass has no LoRA, as if it were merged. Training has one on all layers, of which only B gets gradients.
    """
    with torch.device(denoiser.device):
        row = make_denoiser_inputs(denoiser, *size)
        latents = _draw_batch(make_dummy_latents(vae, *size), DECODING_ROWS)
    with torch.no_grad():
        decoding_s = time_calls(lambda: vae.decode(latents))
    yield "decoding", decoding_s / DECODING_ROWS

    raise_recompile_limit()
    for block in denoiser.requires_grad_(False).modules():
        if type(block).__name__ in BLOCKS:
            block.compile(dynamic=False)
    forward_batch = _draw_batch(row, FORWARD_ROWS)
    yield from _time_eager_and_compiled("forward", torch.no_grad()(lambda: denoiser(**forward_batch)), FORWARD_ROWS)

    layers = [name for name, layer in denoiser.named_modules() if isinstance(layer, torch.nn.Linear | torch.nn.Conv2d)]
    denoiser.add_adapter(LoraConfig(r=DEFAULTS["adapter.rank"], target_modules=layers))
    for name, parameter in denoiser.named_parameters():
        parameter.requires_grad_("lora_B" in name)
    training_batch = _draw_batch(row, training_rows)

    def train() -> None:
        denoiser(**training_batch).sample.float().square().mean().backward()

    yield from _time_eager_and_compiled("training", train, training_rows)


def _time_eager_and_compiled(name: str, function: Callable[[], object], num_rows: int) -> Iterator[tuple[str, float]]:
    with torch.compiler.set_stance("force_eager"):
        eager_s = time_calls(function)
    yield f"eager {name}", eager_s / num_rows
    yield f"compiled {name}", time_calls(function) / num_rows


def _draw_batch(row: Any, num_rows: int) -> Any:
    """Replace each tensor of one row with random rows. Those without a batch axis, such as position ids, stay."""

    def draw(tensor: torch.Tensor) -> torch.Tensor:
        return tensor.new_empty(num_rows, *tensor.shape[1:]).normal_() if len(tensor) == 1 else tensor

    return tree_map_only(torch.Tensor, draw, row)
