"""Hide the warnings that libraries log on import about features that raftdiff does not use.

Loggers are global and belong to the application. So the command line silences them for the whole process, while the
library does so only during its own imports.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

from raftdiff.runtime import _compat

NOISY_LOGGERS = (
    _compat.PYTREE_LOGGER,
    "torchao",
    "diffusers.quantizers.torchao.torchao_quantizer",
    "bitsandbytes.backends.cpu.ops",
    "xformers",  # warns about its C extension, see xformers_setup.py
)


def silence_import_warnings() -> None:
    """Hide the warnings for the rest of the process. Call this before the libraries are imported."""
    for name in NOISY_LOGGERS:
        logging.getLogger(name).setLevel(logging.ERROR)
    logging.getLogger(_compat.KERNELS_LOGGER).addFilter(_filter_bitsandbytes_warning)


@contextmanager
def suppress_import_warnings() -> Iterator[None]:
    """Context manager that hides the warnings, and restores the loggers on exit."""
    # Each context undoes only its own changes, so contexts can be nested, or overlap in several threads.
    with ExitStack() as stack:
        for name in NOISY_LOGGERS:
            logger = logging.getLogger(name)
            if logger.level < logging.ERROR:
                stack.callback(logger.setLevel, logger.level)
                logger.setLevel(logging.ERROR)
        kernels_logger = logging.getLogger(_compat.KERNELS_LOGGER)
        if _filter_bitsandbytes_warning not in kernels_logger.filters:
            stack.callback(kernels_logger.removeFilter, _filter_bitsandbytes_warning)
            kernels_logger.addFilter(_filter_bitsandbytes_warning)
        yield


def _filter_bitsandbytes_warning(record: logging.LogRecord) -> bool:
    """Drop the warning about the kernel that bitsandbytes looks up on import, on CPUs with bf16."""
    # Warnings about other kernels must stay, and `kernels` names the repository only in the text of its message.
    return "quantization-bitsandbytes' because Hugging Face Hub is in offline mode" not in record.getMessage()
