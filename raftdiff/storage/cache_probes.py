"""Choose the entry of the cache that was computed by the same model.

A key lists what its author thought of. A model also depends on hooks, patches and weights that a hash skips. So each
entry stores a probe: what the model that filled it computed for a fixed input. A run computes the probe again, and uses
an entry only if the two agree. Otherwise it fills a new entry, and the old one stays for the model that it belongs to.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from pathlib import Path

import safetensors.torch
import torch
from safetensors import SafetensorError

from .cache import Cache
from .files import read_file, write_file

PROBE_FILE = "probe.safetensors"
# The limit on the relative error is twice the machine epsilon, but at least this. Strict limits are safe: a false alarm
# only computes the entry again.
MIN_TOLERANCE = 1e-5


def open_verified(cache: Cache, key: str, description: str, probe: Sequence[torch.Tensor]) -> Path:
    """Open the entry that has this key and, up to rounding, this probe. Create it if there is none.

    Args:
        cache: the cache.
        key: the start of a folder name that identifies everything that the content is known to depend on.
        description: what the entry holds, in one line.
        probe: the outputs for a fixed input, computed now and in the same way as the content. They must have the dtype
            that the model computes in, which determines the tolerance.

    Raises:
        StorageError: the entry cannot be created.
    """
    tensors = {str(index): tensor.detach().cpu().contiguous().clone() for index, tensor in enumerate(probe)}
    content = safetensors.torch.save(tensors)
    # With the hash in the name, processes that start together with different models never create the same folder.
    name = f"{key}-{hashlib.sha256(content).hexdigest()[:8]}"
    for path in sorted(cache.folder.glob(f"{key}-*/{PROBE_FILE}")):
        if _matches_stored_probe(tensors, path):
            name = path.parent.name
            break
    folder = cache.open(name, description)
    if not _matches_stored_probe(tensors, folder / PROBE_FILE):  # the entry is new, or its probe is corrupt
        write_file(folder / PROBE_FILE, content, durable=False)
    return folder


def _matches_stored_probe(tensors: dict[str, torch.Tensor], path: Path) -> bool:
    try:
        stored = safetensors.torch.load(read_file(path))
    except (OSError, SafetensorError):
        return False
    return stored.keys() == tensors.keys() and all(_is_close(tensors[name], stored[name]) for name in tensors)


def _is_close(actual: torch.Tensor, stored: torch.Tensor) -> bool:
    """Return True if two tensors differ by no more than rounding."""
    if actual.dtype != stored.dtype or actual.shape != stored.shape:
        return False
    if not actual.is_floating_point():
        return torch.equal(actual, stored)
    tolerance = max(2 * torch.finfo(actual.dtype).eps, MIN_TOLERANCE)
    # The L1 norm, because a few huge activations that ignore the prompt dominate the L2 norm in CLIP and T5.
    error = (actual.double() - stored.double()).abs().sum()
    return bool(error <= tolerance * stored.double().abs().sum())
