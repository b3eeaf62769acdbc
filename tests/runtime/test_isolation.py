"""Seeding the global generators for one step, on any device."""

from __future__ import annotations

import pytest
import torch

from raftdiff.runtime.isolation import seed_torch_rngs
from support.gpu import GPU, assert_generators_untouched, needs_gpu


@pytest.mark.parametrize("device_type", ["mps", "xpu"])
def test_generator_of_other_accelerators_is_seeded_and_restored(device_type, monkeypatch):
    generator = torch.Generator().manual_seed(1)  # in place of the device's
    module = torch.get_device_module(device_type)
    monkeypatch.setattr(module, "get_rng_state", lambda device: generator.get_state())
    monkeypatch.setattr(module, "set_rng_state", lambda state, device: generator.set_state(state))
    monkeypatch.setattr(torch, "Generator", lambda device: type(generator)())

    with seed_torch_rngs(torch.device(device_type), 7):
        assert generator.initial_seed() == 7
        assert torch.initial_seed() == 7
    assert generator.initial_seed() == 1


@needs_gpu
def test_generator_of_the_gpu_is_seeded_and_restored():
    with assert_generators_untouched(), seed_torch_rngs(GPU, 3):
        seeded = torch.rand(4, device=GPU)
    expected = torch.rand(4, device=GPU, generator=torch.Generator(GPU).manual_seed(3))
    assert torch.equal(seeded, expected)
