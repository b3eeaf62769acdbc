"""safetensors files that are written and read one tensor at a time."""

from __future__ import annotations

import multiprocessing
import sys
from concurrent.futures import ProcessPoolExecutor

import pytest
import torch
from safetensors import safe_open
from safetensors.torch import load_file, save_file

from raftdiff.storage.files import sort_header
from raftdiff.storage.tensor_files import DTYPE_NAMES, TensorFile, compute_file_size, write_tensors


@pytest.fixture
def tensors() -> dict[str, torch.Tensor]:
    by_dtype = {str(dtype): torch.arange(3).to(dtype) for dtype in DTYPE_NAMES}
    return by_dtype | {
        "scalar": torch.tensor(2.5),
        "empty": torch.zeros(0, 3),
        "channels last": torch.arange(24.0).view(1, 2, 3, 4).to(memory_format=torch.channels_last),
        "one of a column": torch.arange(6.0).view(2, 3)[:1, 1],
        "trained": torch.nn.Parameter(torch.ones(2)),
    }


def test_library_reads_what_is_written(tmp_path, tensors):
    path = tmp_path / "a.safetensors"
    write_tensors(path, tensors)
    torch.testing.assert_close(load_file(path), tensors, atol=0, rtol=0)
    assert path.stat().st_size == compute_file_size(tensors)


def test_reads_what_library_writes(tmp_path, tensors):
    path = tmp_path / "a.safetensors"
    save_file({name: tensor.clone(memory_format=torch.contiguous_format) for name, tensor in tensors.items()}, path)
    torch.testing.assert_close(dict(TensorFile(path)), tensors, atol=0, rtol=0)


def test_truncated_file_is_rejected(tmp_path, tensors):
    path = tmp_path / "a.safetensors"
    write_tensors(path, tensors)
    path.write_bytes(path.read_bytes()[:-1])
    with pytest.raises(ValueError, match=r"a\.safetensors"):
        TensorFile(path)


def test_sorting_header_keeps_metadata_and_tensors(tmp_path):
    path = tmp_path / "a.safetensors"
    metadata = {"prompt": 'un café "noir"\n', "base": "猫"}
    save_file({"weight": torch.arange(3.0)}, path, metadata)
    sort_header(path)
    with safe_open(path, "pt") as file:
        assert file.metadata() == metadata
        assert file.get_tensor("weight").tolist() == [0.0, 1.0, 2.0]


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
def test_full_fine_tune_is_saved_loaded_and_exported_without_copy_of_its_weights(tmp_path):
    from benchmarks.checkpoint_memory import measure

    # In a new process, because the peaks depend on how earlier tests have left the heap.
    with ProcessPoolExecutor(1, mp_context=multiprocessing.get_context("spawn")) as pool:
        sizes = pool.submit(measure, 256, tmp_path).result()
    for stage in ("save", "load", "export"):
        assert sizes[stage] < 0.5 * sizes["weights"], stage
