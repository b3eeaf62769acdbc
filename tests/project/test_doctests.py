"""The `>>>` examples in docstrings give the results that they show."""

from __future__ import annotations

import doctest
from importlib import import_module
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]


def list_modules_with_examples() -> list[str]:
    names = []
    for folder in ("raftdiff", "pipelines", "reward_models", "app"):
        for path in sorted((ROOT / folder).rglob("*.py")):
            if ">>> " in path.read_text(encoding="utf-8"):
                name = ".".join(path.relative_to(ROOT).with_suffix("").parts)
                names.append("raftdiff." + name.removeprefix("raftdiff.").removesuffix(".__init__"))
    return names


@pytest.mark.parametrize("name", list_modules_with_examples())
def test_docstring_examples(name):
    results = doctest.testmod(import_module(name))
    assert results.attempted > 0
    assert results.failed == 0
