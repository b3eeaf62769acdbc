"""The dtypes of `raftdiff demo photos`."""

from __future__ import annotations

import pytest
import torch
from accelerate import Accelerator

from raftdiff.workflows import photo_demo


@pytest.fixture
def find_dtypes(monkeypatch, tmp_path):
    """Return the dtypes that the demo sets for its model, its training and its three rewards, on a made-up machine."""

    def find(device="cpu", has_kernels=True, has_instructions=True):
        monkeypatch.setattr(Accelerator, "device", torch.device(device))
        monkeypatch.setattr(torch.backends.mkldnn, "is_available", lambda: True)
        monkeypatch.setattr(torch.ops.mkldnn, "_is_mkldnn_bf16_supported", lambda: has_kernels, raising=False)
        monkeypatch.setattr(torch.cpu, "_is_avx512_bf16_supported", lambda: has_instructions)
        [(_, run)] = photo_demo.load_photo_demo(str(tmp_path), seed=3, class_name="ship").runs()
        assert run.folder == tmp_path / "photos-ship" / "raft-3"
        rewards = (*run.rewards, *run.evaluation.held_out_rewards)
        return [run.model.dtype, run.training.precision, *(reward.options.get("dtype", "auto") for reward in rewards)]

    return find


def test_cpu_with_bf16_instructions_uses_them_for_all_models(find_dtypes):
    assert find_dtypes() == ["bf16"] * 5


@pytest.mark.parametrize("machine", [{"device": "cuda"}, {"has_kernels": False}, {"has_instructions": False}], ids=str)
def test_other_machines_keep_the_default(find_dtypes, machine):
    assert find_dtypes(**machine) == ["auto"] * 5


def test_run_that_resumes_takes_the_dtypes_from_its_folder(find_dtypes, tmp_path):
    (tmp_path / "photos-ship" / "raft-3").mkdir(parents=True)
    assert find_dtypes() == ["auto"] * 5
