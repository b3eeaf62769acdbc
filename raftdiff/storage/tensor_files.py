"""Write and read safetensors files one tensor at a time.

The safetensors library holds a whole file in host memory to write it, and maps all of it to read it. The checkpoint of
a full fine-tune can be larger than host memory.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path

import torch

DTYPE_NAMES = {
    torch.float64: "F64",
    torch.float32: "F32",
    torch.float16: "F16",
    torch.bfloat16: "BF16",
    torch.int64: "I64",
    torch.int32: "I32",
    torch.int16: "I16",
    torch.int8: "I8",
    torch.uint8: "U8",
    torch.bool: "BOOL",
}
DTYPES = {name: dtype for dtype, name in DTYPE_NAMES.items()}
METADATA = "__metadata__"
LENGTH_BYTES = 8  # a file begins with the length of its header


def get_write_order(tensors: Mapping[str, torch.Tensor]) -> list[str]:
    """Return the names in the order in which they are written: wide dtypes first, so that each tensor is aligned."""
    return sorted(tensors, key=lambda name: (-tensors[name].element_size(), name))


def compute_file_size(tensors: Mapping[str, torch.Tensor]) -> int:
    """Return the number of bytes that `write_tensors` writes without metadata.

    Args:
        tensors: tensors by name. Their data is not read.
    """
    return len(_build_header(tensors, None)) + sum(map(_count_bytes, tensors.values()))


def write_tensors(
    path: Path,
    tensors: Mapping[str, torch.Tensor],
    metadata: Mapping[str, str] | None = None,
    *,
    to_cpu: Callable[[torch.Tensor], torch.Tensor] = torch.Tensor.cpu,
) -> None:
    """Write a safetensors file, with one tensor at a time in host memory.

    Args:
        path: the file. It is not replaced atomically.
        tensors: tensors by name, on any device and with any strides.
        metadata: strings for the header.
        to_cpu: returns a whole tensor on the CPU. It is called once for each tensor, in `get_write_order`.
    """
    with path.open("wb") as file:
        file.write(_build_header(tensors, metadata))
        for name in get_write_order(tensors):
            tensor = to_cpu(tensors[name].detach()).contiguous()
            file.write(_view_bytes(tensor))


class TensorFile(Mapping[str, torch.Tensor]):
    """The tensors of a safetensors file by name. Each access reads one onto the CPU, and nothing is cached.

    Args:
        path: the file. It must stay as it is while its tensors are read.

    Raises:
        ValueError: the file is not in the safetensors format, or is truncated.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._entries: dict[str, tuple[torch.Tensor, int]] = {}  # a tensor without data, and its offset in the file
        size = path.stat().st_size
        with path.open("rb") as file:
            length = int.from_bytes(file.read(LENGTH_BYTES), "little")
            encoded = file.read(min(length, size))
        try:
            header = json.loads(encoded)
            header.pop(METADATA, None)
            for name, entry in header.items():
                layout = torch.empty(entry["shape"], dtype=DTYPES[entry["dtype"]], device="meta")
                offset = LENGTH_BYTES + length + entry["data_offsets"][0]
                if offset + _count_bytes(layout) > size:
                    raise ValueError(f"{name} ends beyond the file")
                self._entries[name] = (layout, offset)
        except (AttributeError, LookupError, RuntimeError, TypeError, ValueError) as error:
            raise ValueError(f"{path} is not a valid safetensors file: {error}") from error

    def __getitem__(self, name: str) -> torch.Tensor:
        layout, offset = self._entries[name]
        tensor = torch.empty_like(layout, device="cpu")
        with self._path.open("rb") as file:
            file.seek(offset)
            file.readinto(_view_bytes(tensor))
        return tensor

    def __iter__(self) -> Iterator[str]:
        return iter(self._entries)

    def __len__(self) -> int:
        return len(self._entries)


def _build_header(tensors: Mapping[str, torch.Tensor], metadata: Mapping[str, str] | None) -> bytes:
    header: dict[str, object] = {}
    if metadata:
        header[METADATA] = dict(sorted(metadata.items()))
    start = 0
    for name in get_write_order(tensors):
        tensor = tensors[name]
        end = start + _count_bytes(tensor)
        header[name] = {"dtype": DTYPE_NAMES[tensor.dtype], "shape": list(tensor.shape), "data_offsets": [start, end]}
        start = end
    encoded = json.dumps(header, separators=(",", ":")).encode()
    encoded += b" " * (-len(encoded) % 8)  # the format requires this alignment
    return len(encoded).to_bytes(LENGTH_BYTES, "little") + encoded


def _count_bytes(tensor: torch.Tensor) -> int:
    return tensor.numel() * tensor.element_size()


def _view_bytes(tensor: torch.Tensor) -> memoryview:
    """Return the memory of a contiguous tensor on the CPU."""
    return tensor.as_strided([tensor.numel()], [1]).view(torch.uint8).numpy().data
