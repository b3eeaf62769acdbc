"""`raftdiff data`: show what a run would train on, what it would skip, and what is wrong."""

from __future__ import annotations

import math
from argparse import Namespace
from collections import Counter
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from itertools import islice
from pathlib import Path

from PIL import Image

from raftdiff.assembly.prompts import describe_unused_settings
from raftdiff.config.loading import validate_settings
from raftdiff.config.schema import DataConfig
from raftdiff.config.yaml_io import parse_yaml
from raftdiff.core.errors import DataError, truncate
from raftdiff.data.conversations import has_answered_messages
from raftdiff.data.image_folders import count_unlisted_images
from raftdiff.data.images import (
    Size,
    compute_cropped_fraction,
    decode_image,
    find_closest_bucket,
    make_aspect_ratio_buckets,
    read_image_size,
)
from raftdiff.data.preference_pairs import SCHEMAS, find_schema
from raftdiff.data.prompts import load_prompts
from raftdiff.data.rows import CAPTION_COLUMNS, IMAGE_COLUMNS, LazyValue
from raftdiff.data.sources import DataSource, find_source, is_remote
from raftdiff.data.user_data import count_images, load_texts
from raftdiff.reporting.images import SampleView, embed_image
from raftdiff.reporting.pages import render_page
from raftdiff.runtime.terminal import Console, Table
from raftdiff.storage.files import write_file

DEFAULT_REMOTE_LIMIT = 100  # examples to download without --limit
MAX_PREVIEWS = 48  # examples on the contact sheet
MAX_LISTED_BUCKETS = 8
THUMBNAIL_SIZE = 320  # pixels
CROPPED_OPACITY = 80  # of 255
MAX_CROPPED_FRACTION = 0.2  # of an image; more is reported
CORRUPT = "corrupt"

Preview = tuple[str, list[SampleView]]
"""The caption and the outputs of an example on the contact sheet."""


def run(args: Namespace, console: Console) -> None:
    """Run `raftdiff data`."""
    default_limit = DEFAULT_REMOTE_LIMIT if is_remote(args.path) else None
    settings = {
        "path": args.path,
        "uncaptioned": args.uncaptioned,
        "aspect_ratio_buckets": args.aspect_ratio_buckets,
        "columns": parse_yaml(args.columns, where="--columns"),
        "limit": args.limit or default_limit,
    }
    data = validate_settings(DataConfig, settings, where="raftdiff data")
    size = (args.size, args.size)
    buckets = make_aspect_ratio_buckets(size) if data.aspect_ratio_buckets else [size]
    with console.status(f"scanning {data.path}"):
        overview = inspect_data(data, buckets)

    table = Table(show_header=False)
    for label, text in overview.lines.items():
        table.add_row(label, text)
    console.print(table)
    if overview.previews:
        path = Path(data.path)
        name = path.resolve().stem if path.exists() else data.path.replace("/", "-")
        sheet = args.contact_sheet or Path("runs", "contact-sheets", f"{name}.html")
        html = render_page("data.html.jinja", title=data.path, overview=overview)
        write_file(sheet, html.encode())
        console.print(f"contact sheet: {sheet}")
    overview.check()


@dataclass(frozen=True, kw_only=True)
class DataOverview:
    """The summary of a dataset."""

    lines: dict[str, str]
    """The rows of the printed table, by their labels."""
    noun: str
    """What the examples are, such as `images`."""
    num_examples: int
    """The number of examples that a run would train on."""
    previews: Sequence[Preview] = ()
    """Examples for the contact sheet, evenly spread over the data."""
    has_images: bool = False
    """Whether the previews show images."""
    check: Callable[[], None] = lambda: None
    """Raises DataError if a run cannot train on the data."""


def inspect_data(data: DataConfig, buckets: Sequence[Size]) -> DataOverview:
    """Summarize a dataset of images, texts, preference pairs or prompts. Its first row decides which it is.

    Args:
        data: the dataset. Only the first `data.limit` examples are read.
        buckets: the heights and widths that images are resized to, in pixels.

    Raises:
        DataError: there are no data, or a row is invalid.
    """
    source = find_source(data, pairs=True)
    first_row = next(source.rows())
    values = first_row.values
    has_completions = "completion" in values or "chosen" in values
    if has_completions and not _may_be_image(values.get("chosen")):
        return _inspect_texts(data, source, pairs="chosen" in values)
    if has_answered_messages(first_row):
        return _inspect_texts(data, source, pairs=False)
    try:
        schema_name = find_schema(first_row).name
    except DataError:  # not preference pairs
        if not any(_may_be_image(value) for value in values.values()):
            return _inspect_prompts(data)
        source = replace(source, pairs=False)
        schema_name = None
    return _inspect_images(data, source, schema_name, buckets)


@dataclass
class _ImageStatistics:
    sizes: Counter[tuple[Size, ...]] = field(default_factory=Counter)
    """Counts the valid examples by the sizes of their images."""
    files: set[Path] = field(default_factory=set)
    word_counts: set[int] = field(default_factory=set)
    invalid: dict[str, list[str]] = field(default_factory=dict)
    """The locations of the invalid examples, by reason."""
    columns: Collection[str] = ()


def _scan_images(data: DataConfig, source: DataSource) -> _ImageStatistics:
    statistics = _ImageStatistics()
    num_valid = 0
    for row in source.examples():
        statistics.columns = row.values
        if reason := row.invalid_reason(data.uncaptioned):
            statistics.invalid.setdefault(reason, []).append(row.where)
            continue
        try:
            contents = [(cell.where, cell.read()) for cell in row.outputs]
            sizes = tuple(read_image_size(where, content) for where, content in contents)
        except DataError as error:
            statistics.invalid.setdefault(CORRUPT, []).append(str(error))
            continue
        statistics.sizes[sizes] += 1
        statistics.files.update(content for _, content in contents if isinstance(content, Path))
        statistics.word_counts.add(len(row.caption.split()))
        num_valid += 1
        if num_valid == data.limit:
            break
    return statistics


def _inspect_images(
    data: DataConfig, source: DataSource, schema_name: str | None, buckets: Sequence[Size]
) -> DataOverview:
    statistics = _scan_images(data, source)
    invalid = statistics.invalid
    num_examples = statistics.sizes.total()
    num_invalid = sum(len(locations) for locations in invalid.values())
    previews = _make_image_previews(data, source, num_examples, buckets)

    skipped_files = source.describe_skipped_files()
    is_fully_scanned = num_examples != data.limit
    if source.table_folder and is_fully_scanned:
        num_unlisted = count_unlisted_images(source.table_folder, statistics.files)
        if num_unlisted:
            skipped_files = {"ignored": f"{num_unlisted:,} unlisted"}

    noun = "pairs" if source.pairs else "images"
    lines = {"found": source.description}
    if schema_name:
        lines["preferences"] = schema_name
    lines[noun] = _format_count(num_examples, data.limit, num_invalid)
    if unused_columns := _find_unused_columns(statistics.columns, data):
        lines["not used"] = truncate(", ".join(unused_columns), 200)
    lines |= skipped_files
    for reason, locations in invalid.items():
        lines[reason] = f"{len(locations):,}, the first: {locations[0]}"
    lines |= _describe_prompt_lengths(statistics.word_counts)
    lines |= _describe_sizes(statistics.sizes, buckets)

    def check() -> None:
        if CORRUPT in invalid:
            raise DataError(invalid[CORRUPT][0])
        lacks_captions = data.uncaptioned is None and "no caption" in invalid
        if not num_examples or lacks_captions:
            count_images(data, pairs=source.pairs)  # raises the error that a run would

    return DataOverview(
        lines=lines, noun=noun, num_examples=num_examples, previews=previews, has_images=True, check=check
    )


def _make_image_previews(
    data: DataConfig, source: DataSource, num_examples: int, buckets: Sequence[Size]
) -> list[Preview]:
    valid_rows = (row for row in source.examples() if not row.invalid_reason(data.uncaptioned))
    stride = num_examples // MAX_PREVIEWS + 1
    previews = []
    for row in islice(valid_rows, 0, num_examples, stride):
        with suppress(DataError):  # the table reports corrupt images
            images = [decode_image(cell.where, cell.read()) for cell in row.outputs]
            bucket = find_closest_bucket((images[0].height, images[0].width), buckets)
            thumbnails = [embed_image(_make_thumbnail(image, bucket)) for image in images]
            previews.append((row.caption, thumbnails))
    return previews


def _inspect_texts(data: DataConfig, source: DataSource, *, pairs: bool) -> DataOverview:
    examples = islice(load_texts(data, pairs=pairs), data.limit)
    word_counts = Counter(len(prompt.text.split()) for prompt, *_ in examples)
    num_examples = word_counts.total()

    stride = num_examples // MAX_PREVIEWS + 1
    previews = []
    for prompt, *texts in islice(load_texts(data, pairs=pairs), 0, num_examples, stride):
        previews.append((prompt.text, [SampleView(text=text) for text in texts]))

    noun = "pairs of texts" if pairs else "texts"
    lines = {"found": source.description, noun: _format_count(num_examples, data.limit)}
    lines |= _describe_prompt_lengths(word_counts)
    return DataOverview(lines=lines, noun=noun, num_examples=num_examples, previews=previews)


def _inspect_prompts(data: DataConfig) -> DataOverview:
    prompts = load_prompts(data.path, limit=data.limit)
    lines = {"found": "prompts for prompts.source", "distinct prompts": f"{len(prompts):,}"}
    if unused_settings := describe_unused_settings(prompts):
        lines["not used"] = truncate(unused_settings, 200)
    lines |= _describe_prompt_lengths({len(prompt.text.split()) for prompt in prompts})
    return DataOverview(lines=lines, noun="distinct prompts", num_examples=len(prompts))


def _format_count(num_valid: int, limit: int | None, num_invalid: int = 0) -> str:
    if num_valid == limit:
        return f"the first {num_valid:,}"
    if num_invalid:
        return f"{num_valid:,} of {num_valid + num_invalid:,}"
    return f"{num_valid:,}"


def _describe_prompt_lengths(word_counts: Collection[int]) -> dict[str, str]:
    if not word_counts:
        return {}
    return {"prompts": f"{_format_range(min(word_counts), max(word_counts))} words"}


def _find_unused_columns(columns: Collection[str], data: DataConfig) -> list[str]:
    """List the columns that no run uses. Those that end in `image` can be the inputs of an editing model."""
    caption_column = next((name for name in CAPTION_COLUMNS if name in columns), "")
    used = {caption_column, *IMAGE_COLUMNS, "target", *data.columns, *data.columns.values()}
    for schema in SCHEMAS:
        used.update(schema.columns)
    return [name for name in columns if name not in used and not name.endswith("image")]


def _describe_sizes(size_counts: Counter[tuple[Size, ...]], buckets: Sequence[Size]) -> dict[str, str]:
    """Describe the original sizes of the images, and the buckets that they are resized to."""
    if not size_counts:
        return {}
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

    by_area = sorted(original_sizes, key=math.prod)
    lines = {
        "sizes": _format_range(_format_size(by_area[0]), _format_size(by_area[-1])),
        "trained at": _format_buckets(bucket_counts),
    }
    if num_enlarged:
        lines["enlarged"] = f"{num_enlarged:,}, because they are smaller than that"
    if num_cropped:
        advice = "; data.aspect_ratio_buckets keeps more" if len(buckets) == 1 else ""
        lines["cropped"] = f"{num_cropped:,} lose more than {MAX_CROPPED_FRACTION:.0%}{advice}"
    return lines


def _format_buckets(bucket_counts: Counter[Size]) -> str:
    if len(bucket_counts) == 1:
        [bucket] = bucket_counts
        return _format_size(bucket)
    items = [f"{_format_size(bucket)}: {count:,}" for bucket, count in bucket_counts.most_common(MAX_LISTED_BUCKETS)]
    if len(bucket_counts) > MAX_LISTED_BUCKETS:
        items.append("...")
    return ", ".join(items)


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


def _format_range(low: int | str, high: int | str) -> str:
    return str(low) if low == high else f"{low} to {high}"


def _format_size(size: Size) -> str:
    height, width = size
    return f"{width}x{height}"
