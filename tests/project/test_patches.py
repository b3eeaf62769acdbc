"""Tests may change raftdiff's constants, but not its code."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from pathlib import Path

TESTS = Path(__file__).resolve().parents[1]
PATCH_FUNCTION = re.compile(r"(.+\.)?(setattr|delattr|patch|patch\.object)")


def list_imported_names(tree: ast.Module) -> set[str]:
    """List the names that a module imports from raftdiff."""
    names = {"raftdiff"}
    for node in ast.walk(tree):
        if isinstance(node, ast.ImportFrom) and (node.module or "").partition(".")[0] == "raftdiff":
            names.update(alias.asname or alias.name for alias in node.names)
    return names


def find_patched_code(source: str) -> Iterator[str]:
    """Yield the dotted names of raftdiff that are patched, except for constants. It cannot see those of instances."""
    tree = ast.parse(source)
    our_names = list_imported_names(tree)
    for node in ast.walk(tree):
        if not (isinstance(node, ast.Call) and node.args and PATCH_FUNCTION.fullmatch(ast.unparse(node.func))):
            continue
        has_dotted_target = isinstance(node.args[0], ast.Constant | ast.JoinedStr)
        parts = node.args[:1] if has_dotted_target else node.args[:2]
        target = ".".join(ast.unparse(part).removeprefix("f'").strip("'") for part in parts)
        names = target.split(".")
        if names[0] in our_names and not names[-1].isupper():
            yield target


def test_patches_of_code_are_found():
    source = """
from raftdiff.storage import files
monkeypatch.setattr(files, "rename", None)
mock.patch(f"raftdiff.{name}.build")
monkeypatch.setattr(files, "MAX_IN_USE_S", 0)
monkeypatch.setattr("os.replace", None)
"""
    assert list(find_patched_code(source)) == ["files.rename", "raftdiff.{name}.build"]


def test_tests_patch_only_constants_of_raftdiff():
    files = [*TESTS.rglob("test_*.py"), *(TESTS / "support").rglob("*.py")]
    patched = [(file.name, name) for file in files for name in find_patched_code(file.read_text(encoding="utf-8"))]
    assert patched == []
