"""Marks for the cases of parametrized tests."""

from __future__ import annotations

from collections.abc import Container, Iterable
from typing import Any

import pytest


def mark_slow(cases: Iterable[Any], except_for: Container[Any]) -> list[Any]:
    """Mark all but some cases of a test as slow. A case is a value, or a tuple whose first value identifies it."""
    marked = []
    for case in cases:
        values = case if isinstance(case, tuple) else (case,)
        marked.append(pytest.param(*values, marks=() if values[0] in except_for else pytest.mark.slow))
    return marked
