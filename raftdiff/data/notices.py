"""Log what the readers have to say about a file once, although a run reads it several times."""

from __future__ import annotations

import logging
from functools import lru_cache

logger = logging.getLogger(__name__)


@lru_cache(maxsize=1024)
def log_once(message: str, level: int = logging.WARNING) -> None:
    """Log a message, unless this process has logged it before."""
    logger.log(level, message)
