"""The process of one part. It imports torch only after it has set the environment."""

from __future__ import annotations

import os
import time
from importlib import import_module
from pathlib import Path

from raftdiff.runtime.network.hub_kernels import block_hub_kernels
from raftdiff.runtime.processes.programs import configure_logging
from raftdiff.runtime.processes.startup import freeze_imported_objects

from .part import Part


def measure_part(part: Part, hf_home: Path) -> None:
    """Measure a part, with `hf_home` in place of the user's cache of models."""
    start = time.perf_counter()
    os.environ.update(HF_HOME=str(hf_home), HF_HUB_CACHE=str(hf_home / "hub"), HF_HUB_OFFLINE="1")
    os.environ.setdefault("OMP_WAIT_POLICY", "PASSIVE")  # as in the command line
    with freeze_imported_objects(), block_hub_kernels():
        from benchmarks.measure import describe_machine

        configure_logging()
        module = import_module(f"{__package__}.{part.kind}")
    try:
        part.save(machine=describe_machine())
        with block_hub_kernels():
            module.measure(part)
    except Exception as error:
        part.save(failure=type(error).__name__)  # its message may contain paths and user names
        raise
    part.save(finished=True, seconds=round(time.perf_counter() - start, 1))
