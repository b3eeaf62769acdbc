"""Scan a dataset: what a run would train on, what it would skip, and what is wrong."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import islice
from pathlib import Path
from typing import Literal

from PIL import Image

from raftdiff.config.schema import DataConfig
from raftdiff.core.errors import DataError
from raftdiff.core.types import Prompt
from raftdiff.data.conversations import has_answered_messages
from raftdiff.data.image_folders import SkippedFiles, count_unlisted_images
from raftdiff.data.images import Size, compute_cropped_fraction, decode_image, find_closest_bucket, read_image_size
from raftdiff.data.preference_pairs import find_schema
from raftdiff.data.prompts import load_prompts
from raftdiff.data.rows import InvalidReason, LazyValue
from raftdiff.data.sources import DataSource, find_source
from raftdiff.data.text_layouts import convert_example, lacks_answer
from raftdiff.data.user_data import count_images, list_unused_image_columns, list_unused_text_columns, load_texts
from raftdiff.reporting.images import SampleView, embed_image

MAX_PREVIEWS = 48
THUMBNAIL_SIZE = 320  # pixels
CROPPED_OPACITY = 80  # of 255
MAX_CROPPED_FRACTION = 0.2  # of an image; more counts in `SizeSummary.num_cropped`

Preview = tuple[str, list[SampleView]]
"""The caption of an example, and its output or the preferred and the rejected one."""
InvalidExamples = dict[InvalidReason | Literal["corrupt"], list[str]]
"""The locations of invalid examples, by reason. That of a corrupt image is followed by the error."""


@dataclass(frozen=True, kw_only=True)
class SizeSummary:
    """The sizes of the valid images, and what resizing does to them."""

    original: Collection[Size]
    """The distinct heights and widths, in pixels."""
    buckets: Counter[Size]
    """The number of examples that are resized to each size."""
    num_enlarged: int
    """The number of examples with an image that is smaller than its bucket."""
    num_cropped: int
    """The number of examples with an image that loses more than `MAX_CROPPED_FRACTION`."""


@dataclass(frozen=True, kw_only=True)
class ExampleSummary:
    """What the summaries of images and of texts have in common."""

    format: str
    """The detected format, such as "2 parquet files"."""
    pairs: bool
    """Whether each example is a preference pair."""
    num_examples: int
    """The number of valid examples, at most `data.limit`."""
    word_counts: Collection[int]
    """The distinct lengths of their prompts, in words."""
    previews: Sequence[Preview]
    """At most `MAX_PREVIEWS` of them, evenly spread over the data."""
    unused_columns: Sequence[str]
    """The columns that the model does not get."""


@dataclass(frozen=True, kw_only=True)
class TextSummary(ExampleSummary):
    """A dataset of completions, or of pairs of them."""


@dataclass(frozen=True, kw_only=True)
class ImageSummary(ExampleSummary):
    """A dataset of images, or of pairs of them."""

    preference_schema: str | None
    """The name of the format of the pairs, such as HPDv3."""
    invalid: InvalidExamples
    sizes: SizeSummary
    skipped_files: SkippedFiles
    num_unlisted: int
    """The number of images that the folder's metadata table does not list; 0 if `data.limit` ended the scan."""


def inspect_data(data: DataConfig, buckets: Sequence[Size]) -> ImageSummary | TextSummary | list[Prompt]:
    """Summarize a dataset of images, texts, preference pairs or prompts. Its first usable row decides which it is.

    Args:
        data: the dataset. Only the first `data.limit` examples are read.
        buckets: the heights and widths that images are resized to, in pixels.

    Returns:
        A summary, or the distinct prompts if the data have no outputs.

    Raises:
        DataError: there are no data, or a row is invalid.
    """
    source = find_source(data, pairs=True)
    answered_rows = (row for row in source.rows() if not lacks_answer(row))
    first_row = next(answered_rows, None) or next(source.rows())
    values = first_row.values
    text_row = convert_example(first_row)
    has_completions = "chosen" in values or "completion" in values or text_row.values.keys() >= {"prompt", "completion"}
    if has_completions and not _may_be_image(values.get("chosen")):
        return _inspect_texts(data, source, pairs="chosen" in values)
    if has_answered_messages(text_row):
        return _inspect_texts(data, source, pairs=False)
    try:
        schema_name = find_schema(first_row).name
    except DataError:  # not preference pairs
        if not any(_may_be_image(value) for value in values.values()):
            return load_prompts(data.path, limit=data.limit)
        source = replace(source, pairs=False)
        schema_name = None
    return _inspect_images(data, source, schema_name, buckets)


def check_images(data: DataConfig, summary: ImageSummary) -> None:
    """Raise DataError if a run cannot train on the images that `summary` describes."""
    if "corrupt" in summary.invalid:
        raise DataError(summary.invalid["corrupt"][0])
    lacks_captions = data.uncaptioned is None and "no caption" in summary.invalid
    if not summary.num_examples or lacks_captions:
        count_images(data, pairs=summary.pairs)  # raises the error that a run would


def _inspect_images(
    data: DataConfig, source: DataSource, schema_name: str | None, buckets: Sequence[Size]
) -> ImageSummary:
    size_counts: Counter[tuple[Size, ...]] = Counter()  # of the valid examples, by the sizes of their images
    files: set[Path] = set()
    word_counts: set[int] = set()
    invalid: InvalidExamples = {}
    columns: dict[str, None] = {}
    num_examples = 0
    for row in source.examples():
        columns.update(dict.fromkeys(row.values))
        if reason := row.invalid_reason(data.uncaptioned):
            invalid.setdefault(reason, []).append(row.where)
            continue
        try:
            contents = [(cell.where, cell.read()) for cell in row.outputs]
            sizes = tuple(read_image_size(where, content) for where, content in contents)
        except DataError as error:
            invalid.setdefault("corrupt", []).append(str(error))
            continue
        size_counts[sizes] += 1
        files.update(content for _, content in contents if isinstance(content, Path))
        word_counts.add(len(row.caption.split()))
        num_examples += 1
        if num_examples == data.limit:
            break

    num_unlisted = 0
    is_fully_scanned = num_examples != data.limit
    if source.table_folder and is_fully_scanned:
        num_unlisted = count_unlisted_images(source.table_folder, files)
    return ImageSummary(
        format=source.description,
        pairs=source.pairs,
        num_examples=num_examples,
        word_counts=word_counts,
        previews=_make_image_previews(data, source, num_examples, buckets),
        preference_schema=schema_name,
        invalid=invalid,
        sizes=_summarize_sizes(size_counts, buckets),
        unused_columns=list_unused_image_columns(columns, data),
        skipped_files=source.count_skipped_files(),
        num_unlisted=num_unlisted,
    )


def _make_image_previews(
    data: DataConfig, source: DataSource, num_examples: int, buckets: Sequence[Size]
) -> list[Preview]:
    valid_rows = (row for row in source.examples() if not row.invalid_reason(data.uncaptioned))
    stride = num_examples // MAX_PREVIEWS + 1
    previews = []
    for row in islice(valid_rows, 0, num_examples, stride):
        with suppress(DataError):  # `_inspect_images` has recorded it
            images = [decode_image(cell.where, cell.read()) for cell in row.outputs]
            bucket = find_closest_bucket((images[0].height, images[0].width), buckets)
            thumbnails = [embed_image(_make_thumbnail(image, bucket)) for image in images]
            previews.append((row.caption, thumbnails))
    return previews


def _inspect_texts(data: DataConfig, source: DataSource, *, pairs: bool) -> TextSummary:
    word_counts: Counter[int] = Counter()
    columns = {name: None for name, value in next(source.rows()).values.items() if isinstance(value, LazyValue)}
    for prompt, *_ in islice(load_texts(data, pairs=pairs), data.limit):
        word_counts[len(prompt.text.split())] += 1
        columns.update(dict.fromkeys(prompt.metadata))
    num_examples = word_counts.total()

    stride = num_examples // MAX_PREVIEWS + 1
    previews = []
    for prompt, *texts in islice(load_texts(data, pairs=pairs), 0, num_examples, stride):
        previews.append((prompt.text, [SampleView(text=text) for text in texts]))

    return TextSummary(
        format=source.description,
        pairs=pairs,
        num_examples=num_examples,
        word_counts=set(word_counts),
        previews=previews,
        unused_columns=list_unused_text_columns(columns, data, pairs=pairs),
    )


def _summarize_sizes(size_counts: Counter[tuple[Size, ...]], buckets: Sequence[Size]) -> SizeSummary:
    original_sizes: set[Size] = set()
    bucket_counts: Counter[Size] = Counter()
    num_enlarged = 0
    num_cropped = 0
    for sizes, count in size_counts.items():
        original_sizes.update(sizes)
        bucket = find_closest_bucket(sizes[0], buckets)
        bucket_counts[bucket] += count
        bucket_height, bucket_width = bucket
        if any(height < bucket_height or width < bucket_width for height, width in sizes):
            num_enlarged += count
        if any(compute_cropped_fraction(size, bucket) > MAX_CROPPED_FRACTION for size in sizes):
            num_cropped += count
    return SizeSummary(
        original=original_sizes, buckets=bucket_counts, num_enlarged=num_enlarged, num_cropped=num_cropped
    )


def _make_thumbnail(image: Image.Image, bucket: Size) -> Image.Image:
    """Scale an image down, and fade the margins that a center crop to the bucket removes."""
    image.thumbnail((THUMBNAIL_SIZE, THUMBNAIL_SIZE))
    bucket_height, bucket_width = bucket
    scale = min(image.height / bucket_height, image.width / bucket_width)
    height = round(bucket_height * scale)
    width = round(bucket_width * scale)
    left = (image.width - width) // 2
    top = (image.height - height) // 2
    opacity = Image.new("L", image.size, CROPPED_OPACITY)
    opacity.paste(255, (left, top, left + width, top + height))
    return Image.composite(image, Image.new("RGB", image.size, "white"), opacity)


def _may_be_image(value: object) -> bool:
    is_image_path = isinstance(value, str | Path) and Path(value).suffix.lower() in Image.registered_extensions()
    return is_image_path or isinstance(value, LazyValue)
