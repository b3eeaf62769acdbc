"""Measure that a denoiser is a function of its input, as training assumes when it predicts single steps.

The denoiser calls of one generation are recorded. After another generation has begun, they are repeated in reverse
order. Shapes and kernels are the same both times, so the outputs agree closely even in bf16, unless the denoiser reuses
results of earlier calls or draws random numbers.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple

import torch

from raftdiff.core.policy import Kwargs
from raftdiff.core.types import Sample
from raftdiff.pipelines.lora.lora import compute_relative_error
from raftdiff.pipelines.verification import MIN_RELATIVE_CHANGE, NOISE_FACTOR
from raftdiff.runtime._compat import tree_leaves, tree_map
from raftdiff.runtime.checks import compute_rounding_limit, grade_difference, report_check

from .patches import StopPipeline
from .prompts.ragged import run_by_shape
from .sampler import DiffusionSampler, make_generators

OTHER_SEED = 1  # the seed of a row is its index, so a single image has 0
PLAIN_TYPES = (torch.Tensor, torch.Size, int, float, str, type(None))


class _Call(NamedTuple):
    """Copies of the arguments and the output of a denoiser call."""

    inputs: tuple[tuple, Kwargs]
    output: Any


@torch.no_grad()
def check_stateless(sampler: DiffusionSampler, sample: Sample, machine_epsilon: float) -> None:
    """Check that the denoiser gives the same output for the same input, whatever it has computed before.

    One image is denoised twice without guidance. Batches repeat only their first step: one of the sampler's batch size,
    and one of two rows, because token merging is random only in batches of an even size.

    Args:
        sampler: the sampler of the model.
        sample: provides the prompt and the image size.
        machine_epsilon: of the coarsest dtype that the model computes in.

    Raises:
        ConfigError: an output differs by more than rounding could explain. See `report_check`.
    """

    def generate(seeds: list[int]) -> None:
        prompts = [sample.prompt] * len(seeds)
        with sampler.use_size(sample.size), suppress(StopPipeline):
            sampler.runner.sample(prompts, seeds, make_generators(seeds), sampler.num_inference_steps, 1.0)

    def check_rows(num_rows: int, rows: list[int]) -> list[int]:
        denoiser = sampler.denoiser
        generate_rows = partial(generate, rows)
        calls = _record_calls(denoiser, generate_rows, math.inf if num_rows == 1 else 1)
        noise = _replay_calls(denoiser, generate_rows, calls[:1])
        tolerance = math.sqrt(machine_epsilon) / 4  # 2% in bf16: the kernels of a GPU may add in any order
        _check_error("the denoiser is deterministic", noise, tolerance, machine_epsilon)
        if len(calls) > 1:
            _record_calls(denoiser, partial(generate, [OTHER_SEED]), 1)  # replaces what a cache holds
            error = _replay_calls(denoiser, generate_rows, calls)
            tolerance = max(NOISE_FACTOR * noise, machine_epsilon, MIN_RELATIVE_CHANGE)
            _check_error("the denoiser is stateless", error, tolerance, machine_epsilon)
        return rows

    def check_batch(num_rows: int, batch: slice) -> list[int]:
        return run_by_shape(sampler.denoiser, partial(check_rows, num_rows), range(num_rows)[batch])

    for num_rows in sorted({1, min(2, sampler.batch_size), sampler.batch_size}):
        sampler.run_batched(num_rows, partial(check_batch, num_rows))


def _check_error(name: str, error: float, tolerance: float, machine_epsilon: float) -> None:
    problem = (
        f"the denoiser gave two outputs that differ by {error:.2%} for the same input, so training would not see "
        "what sampling saw: usually a cache of earlier steps or token merging is enabled; pass the model without "
        "it, and enable it again to use the LoRA"
    )
    limit = compute_rounding_limit(machine_epsilon)
    report_check(grade_difference(name, error, tolerance=tolerance, limit=limit, problem=problem))


def _record_calls(denoiser: torch.nn.Module, generate: Callable[[], None], max_calls: float) -> list[_Call]:
    """Record the denoiser calls of a generation, and stop it after `max_calls`."""
    inputs = []
    calls = []

    def record_inputs(module: torch.nn.Module, args: tuple, kwargs: Kwargs) -> tuple[tuple, Kwargs] | None:
        inputs.append(_clone((args, kwargs)))
        if not _is_plain(inputs[-1]):
            return None
        return _clone(inputs[-1])  # as in the replay, because the memory layout affects rounding

    def record_output(module: torch.nn.Module, args: tuple, output: Any) -> None:
        calls.append(_Call(inputs.pop(), _clone(output)))
        if len(calls) >= max_calls:
            raise StopPipeline

    with (
        denoiser.register_forward_pre_hook(record_inputs, with_kwargs=True, prepend=True),
        denoiser.register_forward_hook(record_output),
    ):
        generate()
    return calls


def _replay_calls(denoiser: torch.nn.Module, generate: Callable[[], None], calls: list[_Call]) -> float:
    """Generate again with the inputs of `calls` in reverse order, and return the largest relative error of an output.

    The pipeline makes the calls, because patches may work only inside it. It gets the outputs that it got before.
    """
    # Other objects, such as a key-value cache of input images, may have changed since they were recorded.
    plain = [index for index, call in enumerate(calls) if _is_plain(call)]
    replacements = {index: calls[other] for index, other in zip(plain, reversed(plain), strict=True)}
    errors = [0.0]
    index = 0

    def replace_inputs(module: torch.nn.Module, args: tuple, kwargs: Kwargs) -> tuple[tuple, Kwargs] | None:
        return _clone(replacements[index].inputs) if index in replacements else None

    def compare_output(module: torch.nn.Module, args: tuple, output: Any) -> Any:
        nonlocal index
        if index in replacements:
            errors.append(compute_relative_error(_flatten(output), _flatten(replacements[index].output)))
            output = _clone(calls[index].output)
        index += 1
        if index == len(calls):
            raise StopPipeline
        return output

    with (
        denoiser.register_forward_pre_hook(replace_inputs, with_kwargs=True, prepend=True),
        denoiser.register_forward_hook(compare_output),
    ):
        generate()
    return max(errors)


def _is_plain(tree: Any) -> bool:
    return all(isinstance(leaf, PLAIN_TYPES) for leaf in tree_leaves(tree))


def _clone(tree: Any) -> Any:
    return tree_map(lambda leaf: leaf.clone() if isinstance(leaf, torch.Tensor) else leaf, tree)


def _flatten(output: Any) -> torch.Tensor:
    return torch.cat([leaf.flatten().float() for leaf in tree_leaves(output) if isinstance(leaf, torch.Tensor)])
