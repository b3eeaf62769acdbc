"""`torch.compile` without a compiler, which would take minutes."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
import torch


def use_compile_backend(monkeypatch: pytest.MonkeyPatch, backend: str | Callable) -> None:
    """Make every call of `torch.compile` use a backend."""
    original = torch.compile

    def compile_with_backend(model: Callable, **options: Any) -> Callable:
        return original(model, **options | {"backend": backend, "mode": None})

    monkeypatch.setattr(torch, "compile", compile_with_backend)
