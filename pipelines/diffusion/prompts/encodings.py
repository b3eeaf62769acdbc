"""Cache of prompt encodings: the most recently used ones in memory and, for a run, all of them on disk."""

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
from raftdiff.pipelines.lora.hashing import get_added_embeddings, hash_model_state
from raftdiff.runtime.devices.memory import to_device
from raftdiff.storage.checksums import CHECKSUM_PLACEHOLDER, add_checksum, read_verified
from raftdiff.storage.files import write_file

logger = logging.getLogger(__name__)

MAX_MEMORY_BYTES = 512 * 2**20
STRUCTURE_KEY = "structure"  # the tensor of a cache file that holds the nesting of its values, as JSON

Value = TypeVar("Value")


class LruCache(Generic[Value]):
    """A thread-safe least-recently-used cache, in which the `get_size` of all values is at most `max_bytes`."""

    def __init__(self, max_bytes: int, get_size: Callable[[Value], int]):
        self._max_bytes = max_bytes
        self._get_size = get_size
        self._total_bytes = 0
        self._values: OrderedDict[Hashable, Value] = OrderedDict()
        self._lock = threading.Lock()

    def get(self, key: Hashable) -> Value | None:
        """Return a value and mark it as the most recently used, or return None if it is not cached."""
        with self._lock:
            if key in self._values:
                self._values.move_to_end(key)
            return self._values.get(key)

    def add(self, key: Hashable, value: Value) -> None:
        """Add a value, and evict the least recently used ones until the cache is within its limit.

        Args:
            key: the key. If it is already cached, its old value stays.
            value: the value.
        """
        with self._lock:
            if key not in self._values:
                self._values[key] = value
                self._total_bytes += self._get_size(value)
            while self._total_bytes > self._max_bytes:
                _, evicted = self._values.popitem(last=False)
                self._total_bytes -= self._get_size(evicted)

    def values(self) -> list[Value]:
        """Return all values, the least recently used first."""
        with self._lock:
            return list(self._values.values())


class EncodingCache:
    """A cache of encoder outputs, in memory and optionally on disk.

    Args:
        folder: where to store the outputs on disk. If None, those that are evicted from memory are lost.
    """

    def __init__(self, folder: Path | None = None):
        self._folder = folder
        self._memory: LruCache[tuple] = LruCache(MAX_MEMORY_BYTES, _count_bytes)

    def get(self, key: tuple) -> tuple | None:
        """Look up values in memory, then on disk.

        Returns:
            The values, or None if they are not cached or their file is corrupt.
        """
        values = self._memory.get(key)
        if values is None and self._folder is not None:
            values = _load_values(self._folder / _get_file_name(key))
            if values is not None:
                self._memory.add(key, values)
        return values

    def get_or_encode(self, key: tuple, encode: Callable[[], tuple]) -> tuple:
        """Look up values, and on a cache miss compute them with `encode` and `add` them."""
        values = self.get(key)
        if values is None:
            values = encode()
            self.add(key, values)
        return values

    def add(self, key: tuple, values: tuple) -> None:
        """Cache values. If a write fails, log a warning and use only memory from then on.

        Args:
            key: strings and numbers, possibly nested. The hash of its `repr` names the file.
            values: tensors, JSON values, and lists and tuples of these.
        """
        self._memory.add(key, values)
        if self._folder is None:
            return
        try:
            path = self._folder / _get_file_name(key)
            write_file(path, add_checksum(path, _serialize_values(values)), durable=False)
        except StorageError as error:
            logger.warning("encoded prompts are kept in memory only: %s", error)
            self._folder = None

    def list_tensors(self) -> list[torch.Tensor]:
        """Return the tensors of all values that are in memory, the least recently used first."""
        return _list_tensors(self._memory.values())


def hash_encoders(pipeline: DiffusionPipeline, *, input_images: bool) -> str:
    """Hash the pipeline class, its settings and the components that the encodings of prompts depend on.

    Returns:
        16 hexadecimal digits.
    """
    prefixes: tuple[str, ...] = ("text_", "tokenizer", "t5_tokenizer")
    if input_images:
        prefixes += ("vae", "image_enc", "feature_ex", "processor")
    components = {name: component for name, component in pipeline.components.items() if name.startswith(prefixes)}
    # Such as `force_zeros_for_empty_prompt`. The entries of components are the names of their libraries and classes.
    settings = {name: value for name, value in pipeline.config.items() if isinstance(value, (bool, int, float))}
    digest = hashlib.sha256(f"{type(pipeline).__name__} {sorted(settings.items())}".encode())
    for name, component in components.items():
        if not isinstance(component, torch.nn.Module):
            digest.update(f"{name}:{component!r}".encode())
            continue
        digest.update(f"{name}:{hash_model_state(component)}".encode())
        vectors = get_added_embeddings(component, components.get(name.replace("text_encoder", "tokenizer")))
        if vectors is not None:
            digest.update(vectors.detach().float().cpu().numpy().tobytes())
    return digest.hexdigest()[:16]


def move_to_device(value: Any, device: torch.device) -> Any:
    """Move the tensors in a nested structure to a device."""
    return recursively_apply(to_device, value, device)


def interleave(rows: Sequence[torch.Tensor]) -> torch.Tensor:
    """Batch the encodings of single prompts so that the rows of each guidance branch are adjacent.

    Args:
        rows: B tensors of shape [branches, ...]. With guidance, the branches are the unconditional and the conditional.

    Returns:
        A tensor of shape [branches * B, ...]: the first branch of all prompts, then the second.
    """
    return torch.stack(list(rows), 1).flatten(0, 1)


def _get_file_name(key: tuple) -> str:
    return hashlib.sha256(repr(key).encode(errors="surrogatepass")).hexdigest()


def _list_tensors(value: object) -> list[torch.Tensor]:
    if isinstance(value, (tuple, list)):
        return [tensor for item in value for tensor in _list_tensors(item)]
    return [value] if isinstance(value, torch.Tensor) else []


def _count_bytes(values: tuple) -> int:
    return sum(tensor.nbytes for tensor in _list_tensors(values))


def _serialize_values(values: tuple) -> bytes:
    """Serialize nested values as a safetensors file."""
    tensors: dict[str, torch.Tensor] = {}

    def flatten(value: object) -> object:
        if isinstance(value, torch.Tensor):
            name = str(len(tensors))
            tensors[name] = value.contiguous()
            return {"tensor": name}
        if isinstance(value, (tuple, list)):
            return {type(value).__name__: [flatten(item) for item in value]}
        return {"value": value}

    structure = bytearray(json.dumps(flatten(values)).encode())
    tensors[STRUCTURE_KEY] = torch.frombuffer(structure, dtype=torch.uint8)
    data: bytes = safetensors.torch.save(tensors, {"sha256": CHECKSUM_PLACEHOLDER.decode()})
    return data


def _load_values(path: Path) -> tuple | None:
    """Read a file written from `_serialize_values`. Return None if it is missing or corrupt."""
    try:
        tensors = safetensors.torch.load(read_verified(path))
    except OSError:
        return None

    def unflatten(node: dict[str, Any]) -> Any:
        [(node_type, content)] = node.items()
        if node_type == "tensor":
            return tensors[content]
        if node_type == "value":
            return content
        items = [unflatten(item) for item in content]
        return tuple(items) if node_type == "tuple" else items

    structure = json.loads(tensors[STRUCTURE_KEY].numpy().tobytes())
    values: tuple = unflatten(structure)
    return values
