"""The library leaves the loggers of other libraries as they were, and hides their warnings only while it imports."""

from __future__ import annotations

import logging
import subprocess
import sys

import pytest

from raftdiff.runtime._compat import KERNELS_LOGGER
from raftdiff.runtime.processes.import_warnings import NOISY_LOGGERS, suppress_import_warnings

LIBRARY_SCRIPT = """
import logging
import sys

loggers = [logging.getLogger(name) for name in sys.argv[1:]]
logging.getLogger("torchao").setLevel(logging.WARNING)


def snapshot():
    states = []
    for logger in loggers:
        # diffusers adds a filter to each of its own loggers on import.
        filters = [item for item in logger.filters if not item.__module__.startswith("diffusers")]
        states.append((logger.name, logger.level, filters, logger.disabled))
    return states


before = snapshot()
import raftdiff

assert snapshot() == before, snapshot()
raftdiff.align
assert snapshot() == before, snapshot()
"""

COMMAND_SCRIPT = """
import logging
import sys

from raftdiff.cli.main import main

assert "torch" not in sys.modules
assert main(["show-config", "--preset", "demo"]) == 0
for name in sys.argv[1:]:
    assert not logging.getLogger(name).isEnabledFor(logging.WARNING), name
"""


def run_python(script: str, *arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run([sys.executable, "-c", script, *arguments], capture_output=True, text=True)


@pytest.mark.slow
def test_importing_align_is_quiet_and_leaves_other_loggers_unchanged():
    result = run_python(LIBRARY_SCRIPT, *NOISY_LOGGERS, KERNELS_LOGGER)
    assert result.returncode == 0, result.stderr
    assert result.stderr == ""


@pytest.mark.integration
def test_commands_that_load_no_models_also_silence_import_warnings():
    result = run_python(COMMAND_SCRIPT, *NOISY_LOGGERS)
    assert result.returncode == 0, result.stderr


def test_nested_contexts_restore_loggers_after_failed_import(caplog, monkeypatch):
    caplog.set_level(logging.INFO, "xformers")
    xformers_logger = logging.getLogger("xformers")
    kernels_logger = logging.getLogger(KERNELS_LOGGER)
    monkeypatch.setattr(kernels_logger, "filters", [])

    with pytest.raises(ImportError), suppress_import_warnings():
        with suppress_import_warnings():
            pass
        assert xformers_logger.level == logging.ERROR
        assert len(kernels_logger.filters) == 1
        raise ImportError

    assert xformers_logger.level == logging.INFO
    assert kernels_logger.filters == []
