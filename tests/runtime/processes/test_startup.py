"""The garbage collector skips the objects of the first imports, and only those."""

from __future__ import annotations

import gc
import subprocess
import sys

import pytest

from raftdiff.runtime.processes.startup import freeze_imported_objects

COMMAND_SCRIPT = """
import gc

from raftdiff.cli.main import main

main(["list"])
from raftdiff.cli import show

is_frozen = not any(item is show.list_plugins for item in gc.get_objects())
print(is_frozen, gc.isenabled())
"""


@pytest.mark.integration
def test_command_freezes_its_imports_and_enables_collector():
    result = subprocess.run([sys.executable, "-c", COMMAND_SCRIPT], capture_output=True, text=True, check=True)
    assert result.stdout.splitlines()[-1] == "True True"


def test_nothing_is_frozen_once_torch_is_imported():
    with freeze_imported_objects():
        created: list[int] = []
    assert any(item is created for item in gc.get_objects())
