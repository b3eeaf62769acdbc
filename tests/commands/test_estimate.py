"""Time and memory computed from architectures: against published figures, and against real passes on the CPU."""

from __future__ import annotations

from functools import partial
from typing import Any

import pytest
import torch
import torch.utils.checkpoint

from raftdiff.commands.plan.architecture import PUBLISHED, build_parts, denoiser_inputs
from raftdiff.commands.plan.cards import find_card
from raftdiff.commands.plan.cost import Cost, measure_denoiser, move, pretended_gpu
from raftdiff.commands.plan.estimate import EFFICIENCY, estimate
from raftdiff.core.config_files import parse_config
from raftdiff.core.sections import ModelConfig
from support import tiny_models

DENOISERS = {  # millions of parameters that the models' authors or their files state
    "stable-diffusion-v1-5/stable-diffusion-v1-5": 860,
    "stabilityai/stable-diffusion-xl-base-1.0": 2567,
    "stabilityai/stable-diffusion-3.5-medium": 2243,
    "black-forest-labs/FLUX.1-dev": 11901,
    "Tongyi-MAI/Z-Image": 6155,
    "Qwen/Qwen-Image": 20430,
}


def denoiser_of(parts: dict[str, torch.nn.Module]) -> Any:
    return parts["unet"] if "unet" in parts else parts["transformer"]


@pytest.mark.parametrize("path", [path for path in PUBLISHED if "/" in path])
@pytest.mark.slow
def test_published_architectures_have_their_published_size(path):
    denoiser = denoiser_of(build_parts(ModelConfig(path=path)) or {})
    assert round(sum(p.numel() for p in denoiser.parameters()) / 1e6) == DENOISERS[path]


@pytest.mark.slow
def test_the_time_of_an_image_is_the_published_one():
    """SDXL, 1024 pixels, 30 steps with guidance on an RTX 4090: 3 to 5 seconds."""
    denoiser = denoiser_of(build_parts(ModelConfig(path="stabilityai/stable-diffusion-xl-base-1.0")) or {})
    card = find_card("RTX 4090")
    with pretended_gpu(torch.bfloat16):
        move(torch.nn.Module.to(denoiser, torch.bfloat16))
        row = measure_denoiser(denoiser, denoiser_inputs(denoiser, 1024, 1024))
    assert 3 < 30 * 2 * row.seconds(EFFICIENCY * card.operations_s, EFFICIENCY * card.bytes_s) < 5


@pytest.mark.parametrize(("family", "difference"), [("sdxl", 0), ("sd3", 0), ("flux", 512 * 32 * 4)])
def test_what_is_kept_for_the_backward_pass_is_that_of_a_real_one(family, difference):
    """The last block of Flux returns parts of one tensor: the text, which nothing needs, is kept with the image."""
    denoiser: Any = denoiser_of(tiny_models.FAMILIES[family]().components)
    arguments = denoiser_inputs(denoiser, 256, 256)
    kept, work = [], 0
    for checkpoint in (None, partial(torch.utils.checkpoint.checkpoint, use_reentrant=False, preserve_rng_state=False)):
        if checkpoint:
            denoiser.enable_gradient_checkpointing(checkpoint)
        with Cost() as real:
            output = denoiser(**arguments)
            kept.append(real.now)
        del output
        work = sum(operations for operations, _ in real.kernels)
    measured = measure_denoiser(denoiser, arguments)
    assert sum(operations for operations, _ in measured.kernels) == work
    # The inputs of all blocks count, and a few of them are not needed.
    assert kept[0] <= measured.peak_with_gradients - measured.peak < 1.1 * kept[0]
    assert kept[1] <= measured.peak_with_checkpointing - measured.peak + difference < 1.15 * kept[1]


@pytest.mark.slow
def test_memory_is_that_of_the_weights_and_a_stage():
    model = {"path": "stabilityai/stable-diffusion-xl-base-1.0", "offload": "none", "height": 512, "width": 512}
    found = estimate(parse_config({"model": model, "adapter": {"rank": 32}, "rewards": ["clip"]}, where="test"))
    assert found is not None
    assert found.parameters == 46_448_640  # of a LoRA of rank 32 on the attention layers
    # 2,567 + 84 + 818 million weights and CLIP's in 16 bits, the LoRA with gradients and two moments, and the libraries
    weights = 2 * (2567.46e6 + 83.65e6 + 817.72e6 + 428e6) + 16 * found.parameters + 1e9
    assert found.memory(80e9, images=0)["train"] == pytest.approx(weights, rel=1e-4)
    assert found.memory(80e9)["train"] == pytest.approx(weights + 8 * found.activations["train"], rel=1e-4)
