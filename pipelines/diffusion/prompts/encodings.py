"""Encoded prompts: the last ones in memory and, for a run, all of them on disk."""

from __future__ import annotations

import hashlib
import json
import logging
import threading
from collections import OrderedDict
from collections.abc import Callable, Hashable, Sequence
from pathlib import Path
from typing import Any, Generic, TypeVar

import safetensors.torch
import torch
from accelerate.utils import recursively_apply
from diffusers import DiffusionPipeline

from raftdiff.core.errors import StorageError
from raftdiff.pipelines.lora.files import hash_base_weights
from raftdiff.runtime.memory import to_device
from raftdiff.storage.files import CHECKSUM_PLACEHOLDER, add_checksum, read_verified, write_file

logger = logging.getLogger(__name__)

MAX_MEMORY_BYTES = 512 << 20  # bytes
STRUCTURE = "structure"

Value = TypeVar("Value")


class LruCache(Generic[Value]):
    """The values that were used last, as far as they fit into a number of bytes. Threads can share it.

    Args:
        most: the number of bytes.
        size: returns the bytes of a value.
    """

    def __init__(self, most: int, size: Callable[[Value], int]):
        self._most, self._size, self._total = most, size, 0
        self._values: OrderedDict[Hashable, Value] = OrderedDict()
        self._lock = threading.Lock()

    def get(self, key: Hashable) -> Value | None:
        with self._lock:
            if key in self._values:
                self._values.move_to_end(key)
            return self._values.get(key)

    def add(self, key: Hashable, value: Value) -> None:
        with self._lock:
            if key not in self._values:
                self._values[key] = value
                self._total += self._size(value)
            while self._total > self._most:
                self._total -= self._size(self._values.popitem(last=False)[1])


class EncodingCache:
    """The values that `encode_prompt` returned, by a key of texts and numbers.

    Args:
        folder: where to keep them on disk. If absent, those that do not fit into memory are lost.
    """

    def __init__(self, folder: Path | None = None):
        self._folder = folder
        self._recent: LruCache[tuple] = LruCache(MAX_MEMORY_BYTES, _size)

    def get(self, key: tuple) -> tuple | None:
        """Return the values of a key, or None if they are not known."""
        values = self._recent.get(key)
        if values is None and self._folder is not None:
            values = _read(self._folder / _name(key))
            if values is not None:
                self._recent.add(key, values)
        return values

    def find(self, key: tuple, encode: Callable[[], tuple]) -> tuple:
        """Return the values of a key. `encode` computes them only if they are not known."""
        values = self.get(key)
        if values is None:
            values = encode()
            self.add(key, values)
        return values

    def add(self, key: tuple, values: tuple) -> None:
        """Keep the values of a key. They can be tensors, JSON values, and lists and tuples of these."""
        self._recent.add(key, values)
        if self._folder is None:
            return
        try:
            path = self._folder / _name(key)
            write_file(path, add_checksum(path, _to_bytes(values)), durable=False)
        except StorageError as error:
            logger.warning("encoded prompts are kept in memory only: %s", error)
            self._folder = None


def hash_encoders(pipeline: DiffusionPipeline, *, pictures: bool) -> str:
    """A hash of everything that the encodings of prompts depend on.

    Args:
        pictures: whether pictures are encoded too.
    """
    names = ("text_enc", "tokenizer", *(("vae", "image_enc", "feature_ex", "processor") if pictures else ()))
    encoders = {name: part for name, part in pipeline.components.items() if name.startswith(names)}
    digest = hashlib.sha256(type(pipeline).__name__.encode())
    for name, part in encoders.items():
        is_model = isinstance(part, torch.nn.Module)
        digest.update(f"{name}:{hash_base_weights(part) if is_model else part!r}".encode())
        added = getattr(encoders.get(name.replace("text_encoder", "tokenizer")), "added_tokens_decoder", None)
        if added and is_model:  # the vectors of textual inversions
            vectors = part.get_input_embeddings().weight[sorted(added)]
            digest.update(vectors.detach().float().cpu().numpy().tobytes())
    return digest.hexdigest()[:16]


def move_to_device(value: Any, device: torch.device) -> Any:
    """Move tensors to `device`, alone or in tuples and lists."""
    return recursively_apply(to_device, value, device)


def interleave(rows: Sequence[torch.Tensor]) -> torch.Tensor:
    """Join the values of single prompts, [sides, ...], to those of a batch, [sides * B, ...], one side after the other.

    The sides of guidance are those with and without the prompt.
    """
    return torch.stack(list(rows), 1).flatten(0, 1)


def _name(key: tuple) -> str:
    return hashlib.sha256(repr(key).encode(errors="surrogatepass")).hexdigest()


def _size(value: object) -> int:
    if isinstance(value, (tuple, list)):
        return sum(map(_size, value))
    return value.nbytes if isinstance(value, torch.Tensor) else 0


def _to_bytes(values: tuple) -> bytes:
    """The values as a safetensors file."""
    tensors: dict[str, torch.Tensor] = {}

    def describe(value: object) -> object:
        if isinstance(value, torch.Tensor):
            tensors[str(len(tensors))] = value.contiguous()
            return {"tensor": str(len(tensors) - 1)}
        if isinstance(value, (tuple, list)):
            return {type(value).__name__: [describe(item) for item in value]}
        return {"value": value}

    structure = bytearray(json.dumps(describe(values)).encode())
    tensors[STRUCTURE] = torch.frombuffer(structure, dtype=torch.uint8)
    data: bytes = safetensors.torch.save(tensors, {"sha256": CHECKSUM_PLACEHOLDER.decode()})
    return data


def _read(path: Path) -> tuple | None:
    """Read the values of a file. None if it is missing or damaged."""
    try:
        tensors = safetensors.torch.load(read_verified(path))
    except OSError:
        return None

    def build(described: dict[str, Any]) -> Any:
        [(kind, content)] = described.items()
        if kind == "tensor":
            return tensors[content]
        if kind == "value":
            return content
        return (tuple if kind == "tuple" else list)(map(build, content))

    values: tuple = build(json.loads(tensors[STRUCTURE].numpy().tobytes()))
    return values
