"""What the targets of the Makefile install. A stub in place of pip records the calls."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]

# Logs its arguments, and fails if another call is still running.
PYTHON_STUB = """#!/bin/sh
mkdir running || exit 1
echo "$@" >> calls.txt
sleep 0.02
rmdir running
"""

pytestmark = pytest.mark.skipif(shutil.which("make") is None, reason="make is not installed")


@pytest.fixture
def checkout(tmp_path: Path) -> Path:
    """A checkout with an empty environment."""
    for name in ("Makefile", "pyproject.toml", "constraints.txt"):
        shutil.copy(ROOT / name, tmp_path)
        os.utime(tmp_path / name, (0, 0))
    python = tmp_path / ".venv" / "bin" / "python"
    python.parent.mkdir(parents=True)
    python.write_text(PYTHON_STUB)
    python.chmod(0o755)
    return tmp_path


def run_make(checkout: Path, *args: str) -> str:
    environment = {"PATH": os.environ["PATH"]}  # without the variables of the make that runs the tests
    done = subprocess.run(["make", *args], cwd=checkout, env=environment, check=True, capture_output=True, text=True)
    return done.stdout


def list_installs(checkout: Path, target: str) -> list[str]:
    """Return what a target would install from the checkout, such as `.[test]`."""
    commands = run_make(checkout, "--dry-run", target)
    return re.findall(r"pip install .* -e '?([^'\s]+)", commands)


@pytest.mark.parametrize(
    ("target", "installed"),
    [
        ("demo", "."),
        ("app", ".[app]"),
        ("test", ".[test]"),
        ("test-app", ".[browser]"),
        ("lint", ".[lint]"),
        ("docs", ".[docs]"),
        ("install", ".[dev]"),
    ],
)
def test_target_installs_only_what_it_needs(checkout, target, installed):
    assert list_installs(checkout, target) == [installed]


def test_every_target_has_stamp_as_prerequisite():
    rules = re.findall(r"^([a-z-]+):(.*)## ", (ROOT / "Makefile").read_text(), re.MULTILINE)
    without_stamp = {target for target, prerequisites in rules if "$(" not in prerequisites}
    assert without_stamp == {"help", "clean"}


def test_help_and_contributing_begin_with_the_same_five_targets(checkout):
    main, others = (re.findall(r"^  make (\S+)", part, re.MULTILINE) for part in run_make(checkout).split("\n\n"))
    introduction = (ROOT / "CONTRIBUTING.md").read_text(encoding="utf-8").partition("\n## ")[0]
    assert len(main) == 5
    assert main == re.findall(r"^\| `make (\S+)`", introduction, re.MULTILINE)
    assert sorted(main + others) == sorted(
        re.findall(r"^([\w-]+):.*## ", (ROOT / "Makefile").read_text(), re.MULTILINE)
    )


def test_no_target_installs_again_after_make_install(checkout):
    run_make(checkout, "install")
    for target in ("demo", "app", "compare", "test", "test-app", "lint", "docs", "install"):
        assert "pip install" not in run_make(checkout, "--dry-run", target), target


@pytest.mark.parametrize(("has_gpu", "module"), [(True, "pytest"), (False, "tools.simulated_gpu")])
def test_device_tests_are_simulated_only_without_gpu(checkout, has_gpu, module):
    if not has_gpu:
        (checkout / ".venv" / "bin" / "python").write_text(PYTHON_STUB + 'case "$*" in *cuda*) exit 1; esac\n')
    output = run_make(checkout, "test-device")
    last_call = (checkout / "calls.txt").read_text().splitlines()[-1]
    assert last_call.startswith(f"-m {module} ")
    assert ("simulated" in output) != has_gpu


def test_changed_pins_are_installed_again(checkout):
    run_make(checkout, "install")
    os.utime(checkout / ".venv" / ".installed-package", (1, 1))
    (checkout / "constraints.txt").touch()
    assert list_installs(checkout, "demo") == ["."]


def test_parallel_make_never_installs_beside_another_job(checkout):
    run_make(checkout, "--jobs=4", "test", "docs", "docs-check")
    calls = (checkout / "calls.txt").read_text()
    modules = re.findall(r"^-m ([\w.]+)", calls, re.MULTILINE)
    assert modules == ["pip", "uv", "pytest", "pip", "uv", "mkdocs", "tools.docs.check_docs"]


def test_pip_can_replace_uv(checkout):
    run_make(checkout, "install", "INSTALLER=pip")
    assert "uv" not in (checkout / "calls.txt").read_text().split()
