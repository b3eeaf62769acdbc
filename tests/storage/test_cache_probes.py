"""An entry of the cache is reused only if its probe agrees up to rounding."""

from __future__ import annotations

import pytest
import torch

from raftdiff.storage.cache import Cache
from raftdiff.storage.cache_probes import PROBE_FILE, open_verified

VALUES = torch.linspace(1, 2, 256)
WITH_OUTLIER = torch.cat([torch.tensor([800.0]), VALUES.repeat(16)]).bfloat16()


@pytest.mark.parametrize(
    ("first", "second", "is_shared"),
    [
        ([VALUES], [VALUES * (1 + 1e-6)], True),
        ([VALUES], [VALUES * (1 + 1e-4)], False),
        ([VALUES.bfloat16()], [(VALUES * 1.004).bfloat16()], True),
        ([WITH_OUTLIER], [torch.cat([WITH_OUTLIER[:1], 1.05 * WITH_OUTLIER[1:]])], False),
        ([VALUES], [VALUES.double()], False),
        ([VALUES], [VALUES[None]], False),
        ([VALUES], [VALUES, VALUES], False),
        ([torch.tensor([1_000_000])], [torch.tensor([1_000_001])], False),
    ],
)
def test_entry_is_shared_only_within_rounding(tmp_path, first, second, is_shared):
    folder = open_verified(Cache(tmp_path), "key", "", first)
    assert (open_verified(Cache(tmp_path), "key", "", second) == folder) == is_shared
    assert open_verified(Cache(tmp_path), "key", "", first) == folder
    assert open_verified(Cache(tmp_path), "other", "", first) != folder


def test_corrupt_probe_is_written_again(tmp_path):
    path = open_verified(Cache(tmp_path), "key", "", [VALUES]) / PROBE_FILE
    content = path.read_bytes()
    path.write_bytes(content[:-1])
    open_verified(Cache(tmp_path), "key", "", [VALUES])
    assert path.read_bytes() == content
