"""The columns that raftdiff reads, in any spelling, and those that change what a row means."""

from __future__ import annotations

import logging
import re
from collections.abc import Collection, Iterable

from raftdiff.core.errors import DataError, short_repr, truncate

from .notices import log_once
from .preference_pairs import SCHEMAS
from .rows import CAPTION_COLUMNS, IMAGE_COLUMNS, DataRow, normalize_column

TEXT_COLUMNS = {*CAPTION_COLUMNS, "prompts", "completion", "chosen", "rejected", "instruction", "messages"}
"""The columns that hold prompts and answers."""
WEIGHT_COLUMNS = ("weight", "sample_weight", "loss_weight", "repeats", "num_repeats")
STANDARD_COLUMNS = {
    *TEXT_COLUMNS,
    *IMAGE_COLUMNS,
    *WEIGHT_COLUMNS,
    *(name for schema in SCHEMAS for name in schema.columns),
    *("conversations", "input", "output", "history", "completions", "labels", "label", "system", "tools"),
    *("target", "mask_image", "control_image", "ip_adapter_image", "negative_prompt", "seed"),
}
LABELS = {
    **dict.fromkeys(("true", "yes", "1", "1.0", "good", "chosen"), True),
    **dict.fromkeys(("false", "no", "0", "0.0", "bad", "rejected"), False),
}

_STANDARD_NAMES = {name.replace("_", ""): name for name in STANDARD_COLUMNS}
_ONE = re.compile(r"1([.,]0{1,2})?")  # spreadsheets add decimals. 1,000 may be a thousand


def standardize_name(name: str) -> str:
    """Return the spelling of a column that the readers look for. Other columns only lose surrounding spaces.

    >>> standardize_name("File Name "), standardize_name("Category ")
    ('file_name', 'Category')
    """
    return _STANDARD_NAMES.get(normalize_column(name).replace("_", ""), name.strip())


def standardize_columns(items: Iterable[tuple[str, object]], where: str) -> dict[str, object]:
    """Collect the values of a row under the names of `standardize_name`. Raises DataError if a name repeats."""
    values: dict[str, object] = {}
    for name, value in items:
        standard_name = standardize_name(name)
        if standard_name in values:
            raise DataError(f"{where}: there are two columns {short_repr(standard_name)}; remove or rename one")
        values[standard_name] = value
    return values


def parse_label(row: DataRow, value: object) -> bool:
    """Return whether a label marks an example to learn. Raises DataError unless it means true or false."""
    label = LABELS.get(str(value).strip().lower())
    if label is None:
        raise DataError(
            f"{row.where}: the label is {short_repr(value)}, not true (learn this) or false (do not); if it means "
            "something else, rename its column"
        )
    return label


def check_unweighted(row: DataRow) -> None:
    """Raise DataError if a row asks for a weight, which it would not get."""
    for name in WEIGHT_COLUMNS:
        value = row.values.get(name)
        if value not in (None, "", 1) and not _ONE.fullmatch(str(value)):
            raise DataError(
                f"{row.where}: `{name}` is {short_repr(value)}, but all rows count alike; repeat or remove rows "
                "instead, or if the column means something else, rename it"
            )


def report_unused_columns(source: object, columns: Collection[str]) -> None:
    """Name the columns that the model does not get. They are often meant for rewards, so this is no warning."""
    if columns:
        names = truncate(", ".join(columns), 1000)
        log_once(f"{source}: these columns are not used, unless a reward reads them: {names}", logging.INFO)
