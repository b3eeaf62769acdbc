"""Where the device runs out of memory, batches shrink and nothing else changes."""

from __future__ import annotations

import gc
import logging
import weakref
from dataclasses import replace

import pytest
import torch

from raftdiff.core.errors import ConfigError
from raftdiff.core.reward import Reward
from raftdiff.core.types import Group, ScoredSample
from raftdiff.functional.preferences import Preference
from raftdiff.reward_models.encoders import load_image_encoder
from raftdiff.reward_models.preferences.config import PreferenceTrainingConfig
from raftdiff.reward_models.preferences.training import optimize
from raftdiff.reward_models.scoring import score_in_batches
from raftdiff.runtime.devices.batches import AdaptiveBatcher
from raftdiff.runtime.processes.interrupts import StopRequest
from support.data import make_samples
from support.policies import PROMPTS, SEEDS, make_policy
from support.references import save_tiny_dino
from support.tiny_runs import make_three_weights_run, make_tiny_config

pytestmark = pytest.mark.integration


def make_batcher(size: int) -> AdaptiveBatcher:
    return AdaptiveBatcher(size, "rows at once (setting)", "lower the setting")


def make_limited_work(memory: int, calls: list[int]):
    """Work that fits for `memory` rows."""

    def call(rows: slice) -> list[int]:
        calls.append(rows.stop - rows.start)
        if rows.stop - rows.start > memory:
            raise torch.OutOfMemoryError("no room")
        return list(range(rows.start, rows.stop))

    return call


def test_oom_halves_and_remembers_batch_size(caplog):
    shrinking, calls = make_batcher(8), []
    with caplog.at_level(logging.WARNING, "raftdiff"):
        assert shrinking.run(11, make_limited_work(3, calls)) == list(range(11))
    assert calls == [8, 4, 2, 2, 2, 2, 2, 1] and shrinking.size == 2
    assert caplog.messages == [
        "out of memory with 8 rows at once (setting); retrying with 4",
        "out of memory with 4 rows at once (setting); retrying with 2",
    ]


def test_oom_in_partial_batch_halves_actual_size():
    shrinking, calls = make_batcher(100), []
    assert shrinking.run(6, make_limited_work(3, calls)) == list(range(6))
    assert calls == [6, 3, 3] and shrinking.size == 3


def test_oom_at_batch_size_1_raises():
    with pytest.raises(ConfigError, match=r"^out of memory at batch size 1,.* \(setting\); lower the setting$"):
        make_batcher(2).run(2, make_limited_work(0, []))


def test_oom_with_fixed_batch_size_raises():
    calls: list[int] = []
    with pytest.raises(ConfigError, match=r"^out of memory at batch size 4,.*; reduce it, or lower the setting$"):
        AdaptiveBatcher(4, "rows at once (setting)", "lower the setting", fixed=True).run(
            8, make_limited_work(3, calls)
        )
    assert calls == [4]


def test_outer_batch_shrinks_if_inner_one_cannot():
    outer = make_batcher(4)

    def call(items):
        return make_batcher(1).run(len(items), make_limited_work(2 // len(items), []))

    assert outer.map(call, "abcd") == [0, 1, 0, 1]
    assert outer.size == 2


def test_image_encoder_recovers_outside_of_scoring(tmp_path):
    encoder = load_image_encoder(str(save_tiny_dino(tmp_path / "dino")))
    samples = make_samples(5)
    expected = encoder.embed(torch.stack([sample.image for sample in samples]) / 255)

    def memory_of_two(module, args):
        if len(args[0]) > 2:
            raise torch.OutOfMemoryError("no room")

    with encoder.model.embeddings.register_forward_pre_hook(memory_of_two):
        torch.testing.assert_close(encoder(samples), expected, atol=0.01, rtol=0)


def test_preference_model_accumulates_gradients_after_oom():
    samples = make_samples(12)
    pairs = [Preference(winner=samples[index], loser=samples[index + 6]) for index in range(6)]
    feature_ND = torch.randn(12, 3, generator=torch.Generator().manual_seed(0))
    rows = {sample.id: index for index, sample in enumerate(samples)}

    def train(max_rows: int) -> torch.Tensor:
        weight_D = torch.nn.Parameter(torch.zeros(3))

        def score(batch):
            if len(batch) > max_rows:
                raise torch.OutOfMemoryError("no room")
            return feature_ND[[rows[sample.id] for sample in batch]] @ weight_D

        optimize(score, [weight_D], pairs, PreferenceTrainingConfig(epochs=3, batch_size=5, learning_rate=0.1))
        return weight_D

    torch.testing.assert_close(train(4), train(12))


def test_oom_frees_tensors_before_retry():
    kept: list[weakref.ref] = []

    def call(rows: slice) -> list[int]:
        assert all(reference() is None for reference in kept)
        activations = torch.ones(1000)
        kept.append(weakref.ref(activations))
        if rows.stop - rows.start > 1:
            raise torch.OutOfMemoryError("no room")
        return [0]

    gc.disable()  # nothing may depend on when the collector happens to run
    try:
        assert make_batcher(4).run(2, call) == [0, 0]
    finally:
        gc.enable()
    assert len(kept) == 3


@pytest.mark.parametrize(
    "message",
    [
        "CUDA out of memory. Tried to allocate 2.00 GiB",
        "CUDA error: CUBLAS_STATUS_ALLOC_FAILED when calling `cublasCreate(handle)`",
        "cuDNN error: CUDNN_STATUS_ALLOC_FAILED",
        "cuDNN error: CUDNN_STATUS_INTERNAL_ERROR_DEVICE_ALLOCATION_FAILED",
        "Unable to find a valid cuDNN algorithm to run convolution",
        "CUDA error: out of memory\nCUDA kernel errors might be asynchronously reported at some other API call",
        "CUDA driver error: out of memory",
        "Triton Error [CUDA]: out of memory",
        "cuLaunchKernel failed with CUDA_ERROR_OUT_OF_MEMORY",
        "MPS backend out of memory (MPS allocated: 17.2 GB)",
        "Native API failed. Native API returns: 39 (UR_RESULT_ERROR_OUT_OF_DEVICE_MEMORY)",
        "[enforce fail at alloc_cpu.cpp:114] data. DefaultCPUAllocator: not enough memory: you tried to allocate",
        "[enforce fail at alloc_cpu.cpp:127] . DefaultCPUAllocator: can't allocate memory: you tried to allocate",
    ],
)
def test_cuda_library_allocation_failure_is_oom(message: str):
    calls: list[int] = []

    def call(rows: slice) -> list[int]:
        calls.append(rows.stop - rows.start)
        if calls[-1] > 1:
            raise RuntimeError(message)
        return [0]

    assert make_batcher(2).run(2, call) == [0, 0] and calls == [2, 1, 1]


@pytest.mark.parametrize(
    "message",
    [
        "cuDNN error: CUDNN_STATUS_NOT_SUPPORTED. This error may appear if you passed in a non-contiguous input.",
        "CUDA error: an illegal memory access was encountered",
        "out of resource: shared memory, Required: 131072, Hardware limit: 101376",
    ],
)
def test_other_gpu_errors_are_raised(message: str):
    def call(rows: slice) -> list[int]:
        raise RuntimeError(message)

    with pytest.raises(RuntimeError) as raised:
        make_batcher(2).run(2, call)
    assert str(raised.value) == message


def test_other_device_errors_are_not_oom():
    def call(rows: slice) -> list[int]:
        raise RuntimeError("CUDA error: an illegal memory access was encountered")

    with pytest.raises(RuntimeError, match="illegal memory access"):
        make_batcher(2).run(2, call)


def test_sampling_oom_shrinks_batches_with_same_images(caplog):
    roomy, tight = make_policy("sd-eps", batch_size=4), make_policy("sd-eps", batch_size=4)
    exc_info: list[int] = []

    def memory_of_one(module, args):
        if len(args[0]) > 1:
            exc_info.append(len(args[0]))
            raise torch.OutOfMemoryError("no room")

    tight.denoiser.register_forward_pre_hook(memory_of_one)
    prompts, seeds = [*PROMPTS, PROMPTS[0]], [*SEEDS, 14]
    with caplog.at_level(logging.WARNING, "raftdiff"):
        found = tight.sample(prompts, seeds)
    assert exc_info == [4, 2] and tight.sampler.batch_size == 1
    assert "out of memory with 4 images at once (sampling.batch_size); retrying with 2" in caplog.text
    for sample, expected in zip(found, roomy.sample(prompts, seeds), strict=True):
        assert (sample.id, sample.seed) == (expected.id, expected.seed)
        torch.testing.assert_close(sample.latents, expected.latents, atol=1e-4, rtol=0)
    tight.sample(prompts[:2], seeds[:2])
    assert exc_info == [4, 2]  # also in the next round


@pytest.mark.parametrize(
    "full", [torch.OutOfMemoryError("no room"), RuntimeError("CUDA error: CUBLAS_STATUS_ALLOC_FAILED when calling")]
)
def test_reward_oom_shrinks_batches(full: Exception):
    class Small(Reward):
        name, modality = "small", "image"

        def __init__(self) -> None:
            self.sizes: list[int] = []

        def score(self, samples):
            self.sizes.append(len(samples))
            if len(samples) > 2:
                raise full
            return torch.tensor([float(sample.seed) for sample in samples])

    reward, samples = Small(), make_samples(7)
    assert score_in_batches(samples, reward, batch_size=5, max_failed=0).tolist() == [float(s.seed) for s in samples]
    assert reward.sizes == [5, 2, 2, 2, 1]
    reward = Small()
    score_in_batches(make_samples(44), reward, batch_size=5, max_failed=0)  # more than are read at once
    assert reward.sizes == [5, *[2] * 22]


def test_reward_oom_at_batch_size_1_stops_run():
    class Large(Reward):
        name, modality = "large", "image"

        def score(self, samples):
            raise torch.OutOfMemoryError("no room")

    with pytest.raises(ConfigError, match=r"^out of memory at batch size 1,.* reward 'large'.*`device: cpu`"):
        score_in_batches(make_samples(3), Large(), batch_size=2, max_failed=1)


def test_log_ratio_is_unchanged_by_oom(tmp_path):
    policy = make_policy("sd-eps")
    config = make_tiny_config(tmp_path, sampling={"batch_size": 3}, algorithm={"options": {"kl_weight": 1.0}})
    run = replace(make_three_weights_run(config), policy=policy)
    scored = [ScoredSample(sample=sample, scores={}, reward=0.0) for sample in policy.sample(PROMPTS, SEEDS)]
    with torch.no_grad():
        for p in policy.parameters():
            p += 0.1

    def ratios() -> list[float]:
        learner = run.get_learner(run.create_context(StopRequest()))
        [group] = learner.add_log_ratios([Group(prompt=scored[0].sample.prompt, samples=tuple(scored))], 1)
        return [s.log_ratio for s in group.samples]

    expected, rows = ratios(), []

    def memory_of_one(module, args, kwargs):
        rows.append(len(args[0]) if args else len(kwargs["sample"]))
        if rows[-1] > 1:
            raise torch.OutOfMemoryError("no room")

    policy.denoiser.register_forward_pre_hook(memory_of_one, with_kwargs=True)
    assert ratios() == pytest.approx(expected, abs=1e-5) and any(expected)
    assert rows == [3, 1, 1, 1, 1, 1, 1]
