"""Validated types for the settings of a run, the options of plugins, and the arguments of the contracts.

This module must not import torch: commands such as `raftdiff --help` load it.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Annotated, Literal, TypeVar

from pydantic import BaseModel, BeforeValidator, ConfigDict, Field

_ItemT = TypeVar("_ItemT")


def _expand_home(value: object) -> object:
    return os.path.expanduser(value) if isinstance(value, str | Path) else value


def _wrap_in_list(value: object) -> object:
    return [value] if isinstance(value, str | int | float | dict) else value


PositiveInt = Annotated[int, Field(ge=1)]
PositiveFloat = Annotated[float, Field(gt=0, allow_inf_nan=False)]
NonNegativeFloat = Annotated[float, Field(ge=0, allow_inf_nan=False)]
UnitInterval = Annotated[float, Field(ge=0, le=1, allow_inf_nan=False)]
PositiveFraction = Annotated[float, Field(gt=0, le=1, allow_inf_nan=False)]
FractionBelowOne = Annotated[float, Field(ge=0, lt=1)]
PathString = Annotated[str, BeforeValidator(_expand_home)]
"""A string that may be a path. A leading `~` is expanded."""
OneOrMany = Annotated[list[_ItemT], BeforeValidator(_wrap_in_list)]
"""A list. A single value is accepted as a list of one item."""
FrameSelection = Literal["first", "middle", "last"] | PositiveInt
"""The frames of a video to score: one by its name, or a number of evenly spaced frames."""


class BaseConfig(BaseModel):
    """Base class of settings. They are frozen, reject unknown keys, and take their descriptions from docstrings."""

    model_config = ConfigDict(
        extra="forbid", frozen=True, allow_inf_nan=False, use_attribute_docstrings=True, protected_namespaces=()
    )


class PruningStage(BaseConfig):
    """One stage of `sampling.pruning`, as `Sampler.sample_best` takes it."""

    after: PositiveInt
    """Denoising step after which the candidates of a prompt are compared."""
    keep: PositiveInt
    """Number of candidates to continue with."""
