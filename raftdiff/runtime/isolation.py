"""Run code without advancing the generators and counters that later calls depend on."""

from __future__ import annotations

import copy
import inspect
import random
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TypeVar

import numpy as np
import torch

from raftdiff.core.reward import Reward

Scorer = TypeVar("Scorer")


@contextmanager
def fork_global_rngs(device: torch.device) -> Iterator[None]:
    """Context manager that restores the global generators of torch, NumPy and Python on exit."""
    python_state = random.getstate()
    numpy_state = np.random.get_state()
    gpus = [] if device.type == "cpu" else [device]
    try:
        with torch.random.fork_rng(devices=gpus, device_type=device.type):
            yield
    finally:
        random.setstate(python_state)
        np.random.set_state(numpy_state)


@contextmanager
def seed_torch_rngs(device: torch.device, seed: int) -> Iterator[None]:
    """Context manager that seeds torch's global generators of the CPU and of one device, and restores them on exit."""
    gpus = [] if device.type == "cpu" else [device]
    with torch.random.fork_rng(devices=gpus, device_type=device.type):
        torch.default_generator.manual_seed(seed)  # torch.manual_seed would seed every GPU
        for gpu in gpus:
            state = torch.Generator(gpu).manual_seed(seed).get_state()
            torch.get_device_module(gpu.type).set_rng_state(state, gpu)
        yield


def copy_with_state(scorer: Scorer) -> Scorer:
    """Copy a reward with its counters, containers and generators, and with the rewards and callables that it wraps.

    Everything else is shared, because `copy.deepcopy` would duplicate models and fail on connections.
    """
    duplicate = copy.copy(scorer)
    for name, value in vars(scorer).items():
        if isinstance(value, list | dict | set):
            vars(duplicate)[name] = copy.copy(value)
        elif isinstance(value, random.Random | np.random.Generator | np.random.RandomState | torch.Generator):
            vars(duplicate)[name] = copy.deepcopy(value)
        elif isinstance(scorer, Reward) and _is_scorer_object(value):
            vars(duplicate)[name] = copy_with_state(value)
    return duplicate


def _is_scorer_object(value: object) -> bool:
    """Return True for a reward, or an object with `__call__` that is not a function, a class or a model."""
    if isinstance(value, Reward):
        return True
    is_shared = inspect.isroutine(value) or isinstance(value, type | torch.nn.Module)
    return callable(value) and hasattr(value, "__dict__") and not is_shared
