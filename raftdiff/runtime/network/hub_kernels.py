"""Keep other libraries from downloading and running compiled kernels from the Hugging Face Hub.

transformers does so by default for models on a GPU, for `flash_attention_2` without flash-attn, and for a model whose
config.json names a kernel. bitsandbytes does so on import, on processors with bf16. `USE_HUB_KERNELS=0` covers only the
first of these, and makes `train()` raise for a model that was loaded before it was set. All of them call
`kernels.get_kernel`, so that function is blocked instead.
"""

from __future__ import annotations

import importlib
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from types import ModuleType
from typing import NoReturn
from weakref import WeakKeyDictionary

OPT_IN_VARIABLES = ("USE_HUB_KERNELS", "DIFFUSERS_TRUST_REMOTE_KERNELS")
TRUE_VALUES = ("1", "true", "y", "yes", "on")

_unrelated_modules: WeakKeyDictionary[ModuleType, int] = WeakKeyDictionary()
"""The modules without a reference to `get_kernel`, with the number of their globals when they were searched."""


@contextmanager
def block_hub_kernels() -> Iterator[None]:
    """Context manager and decorator in which no library can load a kernel from the Hub, in any thread.

    It does nothing if the user has opted in with one of `OPT_IN_VARIABLES`.
    """
    opted_in = any(os.environ.get(name, "").lower() in TRUE_VALUES for name in OPT_IN_VARIABLES)
    get_kernel = None if opted_in else _import_get_kernel()
    already_blocked = get_kernel is _reject_kernel
    if get_kernel is None or already_blocked:
        yield
        return

    _replace_in_modules(get_kernel, _reject_kernel)
    try:
        yield
    finally:
        _replace_in_modules(_reject_kernel, get_kernel)


def _import_get_kernel() -> object | None:
    try:
        return importlib.import_module("kernels").get_kernel
    except ImportError:  # then no other library can use it either
        return None


def _reject_kernel(repo_id: str, *args: object, **kwargs: object) -> NoReturn:
    # Callers take FileNotFoundError for "no build for this machine", and fall back to their PyTorch code.
    raise FileNotFoundError(
        f"raftdiff does not run the kernel {repo_id} from the Hub; set USE_HUB_KERNELS=1 to allow it"
    )


def _replace_in_modules(old: object, new: object) -> None:
    """Replace an object in all other modules, since `from kernels import get_kernel` copies the reference."""
    for module in list(sys.modules.values()):
        if module is sys.modules[__name__] or not issubclass(type(module), ModuleType):
            continue
        # vars() would make a lazily imported module load.
        namespace = object.__getattribute__(module, "__dict__")
        # Searching all globals of all libraries takes a tenth of a second, so skip modules that have no new ones.
        num_globals = len(namespace)
        if _unrelated_modules.get(module) == num_globals:
            continue
        names = [name for name, value in namespace.copy().items() if value is old]
        for name in names:
            namespace[name] = new
        if not names:
            _unrelated_modules[module] = num_globals
