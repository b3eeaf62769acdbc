"""Import diffusers and transformers for a command."""

from __future__ import annotations

from raftdiff.runtime.devices.xformers_setup import check_xformers_import
from raftdiff.runtime.processes.programs import configure_logging


def prepare_model_libraries() -> None:
    """Check that the libraries can be imported, and hide their own messages. This takes several seconds."""
    check_xformers_import()
    configure_logging()
