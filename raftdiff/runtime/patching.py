"""Change an attribute of any object for the length of a block."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def patch_attribute(owner: object, name: str, value: object) -> Iterator[None]:
    """Set an instance attribute inside the context, then restore or remove it."""
    attributes = vars(owner)
    had_attribute = name in attributes
    original = attributes.get(name)
    setattr(owner, name, value)
    try:
        yield
    finally:
        attributes.pop(name, None)
        if had_attribute:
            attributes[name] = original
