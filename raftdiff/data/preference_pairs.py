"""Preferences between images, in the columns of published datasets."""

from __future__ import annotations

import math
from bisect import bisect_right
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace

from raftdiff.core.errors import DataError, short_repr

from .rows import DataRow, ImageCell

RAPIDATA_COLUMNS = ("image1", "image2")
MAX_PAIRS_PER_IMAGE = 8  # in which an image is the preferred one

RatedImage = tuple[ImageCell, float]
"""An image and its rating. Higher is better."""


@dataclass(frozen=True, kw_only=True)
class PreferenceSchema:
    """The columns in which a dataset has its preferences.

    PreferenceSchema(name="Rapidata", images=("image1", "image2"), ratings=("votes_image1", "votes_image2"))
    """

    name: str
    images: tuple[str, ...] = ()
    """One column for each image, or one with lists of them. Empty if that is the row's own image."""
    ratings: tuple[str, ...] = ()
    """The columns with the ratings of the images. Empty if the first image is the preferred one."""
    group_size: str = ""
    """If each row has one image: the column with the number of consecutive rows that are compared."""
    group_key: str = ""
    """A column that has the same value in all rows of a group."""

    @property
    def columns(self) -> set[str]:
        """The columns that a row must have to match this schema."""
        return {*self.images, *self.ratings, self.group_size, self.group_key} - {""}

    def rate(self, row: DataRow) -> list[RatedImage]:
        """Read the ratings of a row's images.

        Returns:
            Each image with its rating. Higher is better, so ranks are negated.

        Raises:
            DataError: a rating is missing, not a number or out of range.
        """
        columns = self.images or (row.image_column,)
        cells = [ImageCell(row, column) for column in columns]
        values = [row.values[name] for name in self.ratings]
        if not values:  # the columns are ordered from best to worst
            values = list(range(len(cells), 0, -1))
        if isinstance(values[0], list):  # of a column with lists of images
            images = row.values[columns[0]]
            values = values[0]
            if isinstance(images, list) and len(images) != len(values):
                raise DataError(f"{row.where}: `{columns[0]}` and `{self.ratings[0]}` have different lengths")
            cells = [ImageCell(row, columns[0], i) for i in range(len(values))]
        ratings = [_parse_number(row, value, *self.ratings) for value in values]
        if len(ratings) < len(cells):  # the fraction of votes for the first image
            ratings.append(1 - ratings[0])
            if min(ratings) < 0:
                raise DataError(f"{row.where}: `{self.ratings[0]}` is {ratings[0]:g}, not a number from 0 to 1")
        sign = -1 if self.ratings == ("rank",) else 1
        return [(cell, sign * rating) for cell, rating in zip(cells, ratings, strict=True)]


def _parse_number(row: DataRow, value: object, *columns: str) -> float:
    try:
        number = float(value) if isinstance(value, str | int | float) else math.nan  # .csv files have only strings
    except (ValueError, OverflowError):
        number = math.nan
    if math.isnan(number):
        raise DataError(f"{row.where}: `{'` or `'.join(columns)}` is {short_repr(value)}, not a number")
    return number


SCHEMAS = (
    PreferenceSchema(name="chosen and rejected", images=("chosen", "rejected")),
    PreferenceSchema(name="Pick-a-Pic", images=("jpg_0", "jpg_1"), ratings=("label_0",)),
    PreferenceSchema(name="HPDv3", images=("path1", "path2")),
    PreferenceSchema(name="HPDv2", ratings=("human_preference",)),
    PreferenceSchema(name="ImageRewardDB", images=("img_better", "img_worse")),
    PreferenceSchema(
        name="ImageRewardDB", ratings=("rank",), group_size="image_amount_in_total", group_key="prompt_id"
    ),
    PreferenceSchema(name="ImageRewardDB", images=("image",), ratings=("rank",), group_key="prompt_id"),
    PreferenceSchema(name="HPDv2", images=("image_path",), ratings=("rank",)),
    PreferenceSchema(
        name="Rapidata",
        images=RAPIDATA_COLUMNS,
        ratings=tuple(f"weighted_results_{name}_preference" for name in RAPIDATA_COLUMNS),
    ),
    PreferenceSchema(
        name="Rapidata", images=RAPIDATA_COLUMNS, ratings=tuple(f"votes_{name}" for name in RAPIDATA_COLUMNS)
    ),
    PreferenceSchema(name="ratings", ratings=("rating",), group_size="rated_together", group_key="caption"),
)


def find_schema(row: DataRow) -> PreferenceSchema:
    """Detect the format of a preference dataset: the first of `SCHEMAS` whose columns the row has.

    Raises:
        DataError: no schema matches.
    """
    for schema in SCHEMAS:
        if schema.columns <= row.values.keys():
            return schema
    raise DataError(
        f"{row.where}: no preference: it needs `chosen` and `rejected`, or the columns of a dataset in docs/data.md; "
        f"{row.columns_hint}"
    )


def iter_pairs(rows: Iterator[DataRow]) -> Iterator[DataRow]:
    """Convert ratings to pairs. Each image is paired with at most `MAX_PAIRS_PER_IMAGE` lower-rated ones.

    Args:
        rows: the rows of a preference dataset. Those of one group must be consecutive.

    Yields:
        A row for each pair, with the chosen and the rejected image as `outputs`. A tie yields one row without outputs.

    Raises:
        DataError: a row has no preference, or some rows of a group are missing.
    """
    for row in rows:
        schema = find_schema(row)
        rated = schema.rate(row)
        while schema.group_size and len(rated) < _parse_number(row, row.values[schema.group_size], schema.group_size):
            other = next(rows, None)
            if other is None or other.values.get(schema.group_key) != row.values[schema.group_key]:
                raise DataError(
                    f"{row.where}: `{schema.group_size}` is {row.values[schema.group_size]}, but fewer rows with the "
                    f"same {schema.group_key} follow each other; restore the others"
                )
            rated += schema.rate(other)
        pairs = _choose_pairs([rating for _, rating in rated])
        if not pairs:
            yield row
        for better, worse in pairs:
            yield replace(row, outputs=(rated[better][0], rated[worse][0]))


def _choose_pairs(ratings: Sequence[float]) -> list[tuple[int, int]]:
    """Return the indices of the better and the worse image of each pair."""
    best_first = sorted(range(len(ratings)), key=lambda index: -ratings[index])
    sort_keys = [-ratings[index] for index in best_first]
    pairs = []
    for rank, better in enumerate(best_first):
        end_of_ties = bisect_right(sort_keys, sort_keys[rank])
        lower = best_first[end_of_ties:]
        # If there are too many, each image starts at another offset, so that the pairs cover more of them.
        start = rank * MAX_PAIRS_PER_IMAGE if len(lower) > MAX_PAIRS_PER_IMAGE else 0
        for offset in range(min(MAX_PAIRS_PER_IMAGE, len(lower))):
            worse = lower[(start + offset) % len(lower)]
            pairs.append((better, worse))
    return pairs
