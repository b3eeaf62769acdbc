"""Shorten the start of a process that imports torch, transformers and diffusers."""

from __future__ import annotations

import atexit
import gc
import sys
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def freeze_imported_objects() -> Iterator[None]:
    """Context manager for the first imports of a process, which hides their objects from the garbage collector.

    The libraries create about a million objects that live as long as the process. Each full collection would visit all
    of them, during the imports and afterwards. Objects that are created after the context are collected as usual.

    It does nothing if torch is imported already: there is little left to gain, and the caller may hold tensors.
    """
    if "torch" in sys.modules or not gc.isenabled():
        yield
        return
    gc.disable()
    try:
        yield
    finally:
        gc.freeze()
        gc.enable()
        atexit.register(_unfreeze_for_triton)


def _unfreeze_for_triton() -> None:
    """Keep triton from reporting frozen objects as leaks at the exit (tools/upstream/triton-gc-freeze.sh)."""
    if "triton" in sys.modules:
        gc.unfreeze()
