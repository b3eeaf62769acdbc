"""For tests on a GPU, which `make test-device` runs."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import pytest
import torch

from raftdiff.core.reward import Reward
from raftdiff.core.types import Sample
from raftdiff.pipelines.loading import denoiser_of, offload_components
from raftdiff.runtime.memory import Offloading
from support.rounding import modules_of

CPU, GPU = torch.device("cpu"), torch.device("cuda", 0)
GPUS = [torch.device("cuda", i) for i in range(torch.cuda.device_count())]
FIRST_AND_LAST = sorted({*GPUS[:1], *GPUS[-1:]}, key=str)
NEEDS_GPU = [pytest.mark.gpu, pytest.mark.skipif(not GPUS, reason="torch sees no GPU")]


def needs_gpu(test: Any) -> Any:
    for mark in NEEDS_GPU:
        test = mark(test)
    return test


@pytest.fixture(autouse=True)
def exact(monkeypatch) -> None:
    """Compute fp32 convolutions without TF32, so that they can be compared with those of a CPU."""
    monkeypatch.setattr(torch.backends.cudnn, "allow_tf32", False)


def assert_scores_as_on_a_cpu(make: Callable[..., Reward], samples: Sequence[Sample]) -> None:
    """Check the reward that `make(device=...)` builds on the first and the last GPU."""
    expected = make(device="cpu").score(samples).tolist()
    for device in FIRST_AND_LAST:
        assert make(device=str(device)).score(samples).tolist() == pytest.approx(expected, rel=1e-3, abs=1e-3)


def whole(pipeline: Any) -> Any:
    return pipeline.to(GPU)


def in_components(pipeline: Any) -> Any:
    """Offload it like `model.offload: components`."""
    offload_components(pipeline.to(GPU), GPU)
    return pipeline


def in_stages(pipeline: Any) -> Any:
    """Offload it like `model.offload: stages`."""
    denoiser = denoiser_of(pipeline.to(GPU))
    offloading = Offloading(GPU)
    offloading.make_room_for(denoiser)
    offloading.add([part for part in modules_of(pipeline) if part is not denoiser], "pipeline")
    offloading.__enter__()
    return pipeline


def by_diffusers(pipeline: Any) -> Any:
    pipeline.enable_model_cpu_offload()
    return pipeline
