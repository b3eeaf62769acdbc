"""The fuzz tests can fail, and their failures shrink."""

from __future__ import annotations

import pytest
from hypothesis import find, settings

from raftdiff import ConfigError
from support.fuzzing import allow_clear_error, corrupted, edited_trees

SEARCH = settings(max_examples=1000, derandomize=True, database=None)


@pytest.mark.parametrize("message", ["two\nlines", "x" * 3000], ids=["multiline", "long"])
def test_unclear_error_fails(message):
    with pytest.raises(AssertionError), allow_clear_error():
        raise ConfigError(message)


def test_unexpected_exception_fails():
    with pytest.raises(ValueError), allow_clear_error():
        raise ValueError("one line")


@pytest.mark.slow
def test_edited_tree_shrinks_to_relevant_edit():
    original = {"a": [1, 2], "b": 0.5}
    found = find(edited_trees(original), lambda tree: isinstance(tree.get("b"), str), settings=SEARCH)
    assert found == {"a": [1, 2], "b": ""}
    assert original == {"a": [1, 2], "b": 0.5}


@pytest.mark.integration
def test_corrupted_bytes_shrink_to_relevant_edit():
    assert (
        find(corrupted(b"abcdef"), lambda content: b"f" not in content and b"e" in content, settings=SEARCH) == b"abcde"
    )
