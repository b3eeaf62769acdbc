"""Preferences between images, in the columns of published datasets."""

from __future__ import annotations

import math
from bisect import bisect_right
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace

from raftdiff.core.errors import DataError, short_repr

from .rows import DataRow, ImageCell

RAPIDATA = ("image1", "image2")
MAX_PAIRS_PER_IMAGE = 8  # in which an image is the preferred one

Rated = tuple[ImageCell, float]
"""An image and its rating. Higher is better."""


@dataclass(frozen=True, kw_only=True)
class PreferenceSchema:
    """The columns in which a dataset has its preferences.

    Schema(name="Rapidata", images=("image1", "image2"), ratings=("votes_image1", "votes_image2"))
    """

    name: str
    images: tuple[str, ...] = ()
    """One column for each image, or one with lists of them. Empty if that is the row's own image."""
    ratings: tuple[str, ...] = ()
    """The columns with the ratings of the images. Empty if the first image is the preferred one."""
    rows: str = ""
    """The column with the number of rows that are compared, if each has one image. They follow each other."""
    shared: str = ""
    """A column that is equal in these rows."""

    @property
    def columns(self) -> set[str]:
        return {*self.images, *self.ratings, self.rows, self.shared} - {""}

    def rate(self, row: DataRow) -> list[Rated]:
        """Return the images of a row with their ratings.

        Raises:
            DataError: a rating is missing, or is no number.
        """
        columns = self.images or (row.image,)
        cells = [ImageCell(row, column) for column in columns]
        values = [row.values[name] for name in self.ratings] or list(range(len(cells), 0, -1))
        if isinstance(values[0], list):  # of a column with lists of images
            images, values = row.values[columns[0]], values[0]
            if isinstance(images, list) and len(images) != len(values):
                raise DataError(f"{row.where}: `{columns[0]}` and `{self.ratings[0]}` have different lengths")
            cells = [ImageCell(row, columns[0], i) for i in range(len(values))]
        ratings = [_number(row, value, *self.ratings) for value in values]
        if len(ratings) < len(cells):  # the share of votes for the first image
            ratings.append(1 - ratings[0])
            if min(ratings) < 0:
                raise DataError(f"{row.where}: `{self.ratings[0]}` is {ratings[0]:g}, not a number from 0 to 1")
        sign = -1 if self.ratings == ("rank",) else 1
        return [(cell, sign * rating) for cell, rating in zip(cells, ratings, strict=True)]


def _number(row: DataRow, value: object, *columns: str) -> float:
    try:
        number = float(value) if isinstance(value, str | int | float) else math.nan  # .csv files have texts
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
    PreferenceSchema(name="ImageRewardDB", ratings=("rank",), rows="image_amount_in_total", shared="prompt_id"),
    PreferenceSchema(name="ImageRewardDB", images=("image",), ratings=("rank",), shared="prompt_id"),
    PreferenceSchema(name="HPDv2", images=("image_path",), ratings=("rank",)),
    PreferenceSchema(
        name="Rapidata", images=RAPIDATA, ratings=tuple(f"weighted_results_{name}_preference" for name in RAPIDATA)
    ),
    PreferenceSchema(name="Rapidata", images=RAPIDATA, ratings=tuple(f"votes_{name}" for name in RAPIDATA)),
    PreferenceSchema(name="ratings", ratings=("rating",), rows="rated_together", shared="caption"),
)


def find_schema(row: DataRow) -> PreferenceSchema:
    """Find the schema whose columns a row has.

    Raises:
        DataError: there is none.
    """
    for schema in SCHEMAS:
        if schema.columns <= row.values.keys():
            return schema
    raise DataError(
        f"{row.where}: no preference: it needs `chosen` and `rejected`, or the columns of a dataset in docs/data.md; "
        f"{row.columns_hint}"
    )


def iter_pairs(rows: Iterator[DataRow]) -> Iterator[DataRow]:
    """Yield a row for each pair, with the preferred and the other image as `outputs`. A tie has none.

    Images with different ratings are compared with each other, each with at most `MAX_PAIRS_PER_IMAGE` lower ones.

    Raises:
        DataError: a row has no preference, or some rows of a comparison are missing.
    """
    for row in rows:
        schema = find_schema(row)
        rated = schema.rate(row)
        while schema.rows and len(rated) < _number(row, row.values[schema.rows], schema.rows):
            other = next(rows, None)
            if other is None or other.values.get(schema.shared) != row.values[schema.shared]:
                raise DataError(
                    f"{row.where}: `{schema.rows}` is {row.values[schema.rows]}, but fewer rows with the same "
                    f"{schema.shared} follow each other; restore the others"
                )
            rated += schema.rate(other)
        pairs = _pairs([rating for _, rating in rated])
        if not pairs:
            yield row
        for better, worse in pairs:
            yield replace(row, outputs=(rated[better][0], rated[worse][0]))


def _pairs(ratings: Sequence[float]) -> list[tuple[int, int]]:
    """The numbers of the better and the worse image of each pair."""
    order = sorted(range(len(ratings)), key=lambda i: -ratings[i])
    falling = [-ratings[i] for i in order]
    pairs = []
    for place, better in enumerate(order):
        lower = order[bisect_right(falling, falling[place]) :]
        count = min(MAX_PAIRS_PER_IMAGE, len(lower))
        start = place * MAX_PAIRS_PER_IMAGE if len(lower) > MAX_PAIRS_PER_IMAGE else 0
        pairs += [(better, lower[(start + i) % len(lower)]) for i in range(count)]
    return pairs
