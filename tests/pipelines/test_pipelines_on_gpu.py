"""Every family of pipelines on a GPU, offloaded, and with too little memory."""

from __future__ import annotations

import gc
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
import torch
from accelerate import Accelerator

from raftdiff.algorithms.raft import Raft
from raftdiff.core.errors import ConfigError
from raftdiff.core.sections import AdapterConfig, TrainingConfig
from raftdiff.core.types import Example, Prompt
from raftdiff.loop.training import Trainer
from raftdiff.pipelines.diffusion.policy import DiffusionPolicy
from raftdiff.runtime.precision import DTYPES
from support.families import (
    FAMILIES,
    PROMPTS,
    SEEDS,
    assert_trains,
    batch_of,
    drawn,
    fresh,
    move,
    policy_of,
    prompts_of,
)
from support.gpu import CPU, FIRST_AND_LAST, GPU, GPUS, NEEDS_GPU, by_diffusers, exact, in_components, in_stages, whole  # noqa: F401
from support.rounding import CLEARLY, assert_same, distance, modules_of, tolerance
from support.tiny_runs import tiny_pipeline

pytestmark = NEEDS_GPU

EACH = [(family, precision) for family in FAMILIES for precision in DTYPES]
EACH.remove(("sana", "fp16"))  # its linear attention leaves the range of fp16 under autocast


@pytest.mark.parametrize("method", ["lora", "full"])
@pytest.mark.parametrize(("family", "precision"), EACH)
def test_each_family_is_trained_and_exported_in_each_precision(family: str, precision: str, method: str, tmp_path):
    if (family, method) == ("sd-ip-adapter", "full"):
        pytest.skip("full fine-tuning refuses IP-Adapters")
    pipeline = fresh(family).to(GPU, DTYPES[precision])
    policy = policy_of(family, pipeline, method, precision=precision)
    assert_trains(family, policy)
    samples, noise = batch_of(policy, family)
    with torch.no_grad():
        denoised, base_B = policy.denoised(samples, noise), policy.error(samples, noise)
        assert denoised.predicted_x0.isfinite().all() and denoised.predicted_x0.device == GPU
        move(policy, 0.3 if method == "lora" else 0.03)
        moved_B = policy.error(samples, noise)
        with policy.reference():
            assert distance(policy.error(samples, noise), base_B) < distance(moved_B, base_B) / 10

    assert policy.export(tmp_path) is None
    pipe, kind = fresh(family).to(GPU, DTYPES[precision]), type(policy.denoiser)
    base = drawn(pipe, family)
    exec(policy.load_line(str(tmp_path)), {"pipe": pipe, "torch": torch, kind.__name__: kind})
    if method == "full":  # in its own precision, in which some families draw other noise
        loaded = getattr(pipe, policy.replayed.denoiser_name).state_dict()
        assert all(torch.equal(loaded[name], w.to(loaded[name])) for name, w in policy.adapter_state().items())
    else:
        expected = torch.stack([sample.image for sample in policy.sample(prompts_of(family), SEEDS)]).to(GPU) / 255
        assert distance(drawn(pipe, family), expected) < distance(base, expected) / 4


@pytest.mark.parametrize("place", [whole, in_stages, in_components, by_diffusers])
@pytest.mark.parametrize("family", FAMILIES)
def test_a_seed_gives_the_latents_and_the_gradients_of_a_cpu(family: str, place: Callable[[Any], Any], tmp_path: Path):
    here, there = policy_of(family), policy_of(family, place(fresh(family)))
    rounding = tolerance(*modules_of(here.pipeline), steps=2)
    (samples, noise), (found, _) = batch_of(here, family), batch_of(there, family)
    for sample, other in zip(samples, found, strict=True):
        assert_same(other.latents, sample.latents, rounding)
    for policy in (here, there):
        policy.error(samples, noise).sum().backward()
    for p, other in zip(here.parameters(), there.parameters(), strict=True):
        assert (p.grad is None) == (other.grad is None)
        if p.grad is not None:
            assert other.grad.device == GPU
            assert_same(other.grad.cpu(), p.grad, CLEARLY * rounding)
    assert there.export(tmp_path) is None


def test_new_prompts_are_encoded_at_once():
    policy, sizes = policy_of("sd-eps", whole(fresh("sd-eps"))), []
    policy.pipeline.text_encoder.register_forward_pre_hook(lambda _, args: sizes.append(len(args[0])))
    policy.encode(PROMPTS)
    policy.sample(PROMPTS, SEEDS)
    assert sizes == [1, 3]  # the empty prompt, and all others


# -- memory that runs out ----------------------------------------------------------------------------------------------


@contextmanager
def memory_of(share: float, work: Callable[[], Any]) -> Iterator[Any]:
    """Gives what `work` returns. While open, this process may take `share` of the memory that `work` took at most."""
    gc.collect()
    torch.cuda.empty_cache()
    torch.cuda.reset_peak_memory_stats(GPU)
    held, total = torch.cuda.memory_reserved(GPU), torch.cuda.get_device_properties(GPU).total_memory
    result = work()
    taken = torch.cuda.max_memory_reserved(GPU) - held
    gc.collect()
    torch.cuda.empty_cache()
    torch.cuda.set_per_process_memory_fraction((torch.cuda.memory_reserved(GPU) + share * taken) / total, GPU)
    try:
        yield result
    finally:
        torch.cuda.set_per_process_memory_fraction(1.0, GPU)


def large() -> DiffusionPolicy:
    """A policy whose pictures take some memory. It has drawn one: the libraries keep what they take the first time."""
    call = {"height": 64, "width": 64}
    settings: dict[str, Any] = {"num_inference_steps": 1, "guidance_scale": 1.0, "batch_size": 16}
    policy = DiffusionPolicy(tiny_pipeline().to(GPU), AdapterConfig(rank=2), call=call, **settings)
    policy.sample(PROMPTS[:1], SEEDS[:1])
    return policy


def test_batches_shrink_to_what_fits_and_give_the_same():
    policy = large()
    prompts, seeds = [Prompt(text="a red circle")] * 16, list(range(16))
    for share in (0.5, 0.2):  # what does not fit is decoded in parts, or sampled in smaller batches
        with memory_of(share, lambda: policy.sample(prompts, seeds)) as expected:
            samples = policy.sample(prompts, seeds)
        for sample, other in zip(samples, expected, strict=True):
            assert_same(sample.latents, other.latents)

    def trained() -> tuple[int, dict[str, float]]:
        config = TrainingConfig(batch_size=16, steps=1, learning_rate=1e-9)
        trainer = Trainer(policy, Raft(), config, seed=0, rounds=1, accelerator=Accelerator())
        metrics = trainer.train([Example(sample=sample) for sample in samples], round=1)
        return trainer.micro_batch_size, metrics

    with memory_of(0.5, trained) as (size, expected):
        smaller, metrics = trained()
    assert smaller < size == 16 and metrics == pytest.approx(expected, rel=1e-3)


def test_one_picture_that_does_not_fit_is_one_clear_line():
    policy = large()
    policy.replayed.call = {"height": 1024, "width": 1024}
    with memory_of(0, lambda: None), pytest.raises(ConfigError, match=r"^out of memory with 1 of the images at once"):
        policy.sample(PROMPTS[:1], SEEDS[:1])
    policy.replayed.call = {}
    assert policy.sample(PROMPTS[:1], SEEDS[:1])[0].flaw is None
