"""Validated types for the settings of a run, the options of plugins, and the arguments of the contracts.

This module must not import torch: commands such as `raftdiff --help` load it.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path
from typing import Annotated, TypeVar

from pydantic import AfterValidator, BaseModel, BeforeValidator, ConfigDict, Field, TypeAdapter, field_validator

_ItemT = TypeVar("_ItemT")


def _expand_home(value: object) -> object:
    return os.path.expanduser(value) if isinstance(value, str | Path) else value


def _wrap_in_list(value: object) -> object:
    return [value] if isinstance(value, str | int | float | dict) else value


def convert_numeric(value: object) -> object:
    """Convert a NumPy value or a tensor without axes to Python's numbers and lists. Return others as they are."""
    is_numpy = type(value).__module__ == "numpy"
    is_scalar = getattr(value, "ndim", None) == 0
    if (is_numpy or is_scalar) and hasattr(value, "tolist"):
        return value.tolist()
    return value


def _make_serializable(value: object, key: str = "") -> object:
    """Apply `convert_numeric` to nested values. Raise ValueError for one that config.yaml cannot hold."""
    value = convert_numeric(value)
    if isinstance(value, dict):
        return {name: _make_serializable(item, f"{key}.{name}".lstrip(".")) for name, item in value.items()}
    if isinstance(value, list | tuple):
        items = [_make_serializable(item, f"{key}.{index}") for index, item in enumerate(value)]
        return tuple(items) if isinstance(value, tuple) else items
    if not _is_serializable(value):
        raise ValueError(
            f"{key} ({type(value).__name__}) cannot be saved with the run: remove it, or use numbers, text and lists"
        )
    return value


_ANY: TypeAdapter[object] = TypeAdapter(object)


def _is_serializable(value: object) -> bool:
    if isinstance(value, Iterator):  # serializing it would consume it
        return False
    try:
        _ANY.dump_python(value, mode="json")
    except ValueError:  # the base class of pydantic's error, and of that for bytes that are not UTF-8
        return False
    return True


PositiveInt = Annotated[int, Field(ge=1)]
PositiveFloat = Annotated[float, Field(gt=0, allow_inf_nan=False)]
NonNegativeFloat = Annotated[float, Field(ge=0, allow_inf_nan=False)]
UnitInterval = Annotated[float, Field(ge=0, le=1, allow_inf_nan=False)]
PositiveFraction = Annotated[float, Field(gt=0, le=1, allow_inf_nan=False)]
FractionBelowOne = Annotated[float, Field(ge=0, lt=1)]
PathString = Annotated[str, BeforeValidator(_expand_home)]
"""A string that may be a path. A leading `~` is expanded."""
Phrase = Annotated[str, Field(pattern=r"\S")]
"""A string that is not blank."""
OneOrMany = Annotated[list[_ItemT], BeforeValidator(_wrap_in_list)]
"""A list. A single value is accepted as a list of one item."""
Options = Annotated[dict[str, object], AfterValidator(_make_serializable)]
"""Keyword arguments for other code. Their values must be serializable, because a run saves its settings."""


class BaseConfig(BaseModel):
    """Base class of settings. They are frozen, reject unknown keys, and take their descriptions from docstrings."""

    model_config = ConfigDict(
        extra="forbid", frozen=True, allow_inf_nan=False, use_attribute_docstrings=True, protected_namespaces=()
    )

    @field_validator("*", mode="before")
    @classmethod
    def _convert_path(cls, value: object) -> object:
        """Accept a `Path` for any setting that takes text."""
        return os.fspath(value) if isinstance(value, os.PathLike) else value
