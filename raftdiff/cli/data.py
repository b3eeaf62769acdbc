"""`raftdiff data`: show what a run would train on, what it would skip, and what is wrong."""

from __future__ import annotations

import math
from argparse import Namespace
from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from pathlib import Path

from raftdiff.assembly.prompt_columns import describe_unused_settings, list_other_columns
from raftdiff.config.loading import validate_settings
from raftdiff.config.schema import DataConfig
from raftdiff.config.yaml_io import parse_yaml
from raftdiff.core.errors import truncate
from raftdiff.core.types import Prompt
from raftdiff.data.images import Size, make_aspect_ratio_buckets
from raftdiff.data.sources import is_remote
from raftdiff.reporting.pages import render_page
from raftdiff.runtime.processes.terminal import Console, Table
from raftdiff.storage.files import write_file
from raftdiff.workflows.inspect_data import (
    MAX_CROPPED_FRACTION,
    ExampleSummary,
    ImageSummary,
    SizeSummary,
    TextSummary,
    check_images,
    inspect_data,
)

DEFAULT_REMOTE_LIMIT = 100  # examples to download without --limit
MAX_LISTED_BUCKETS = 8

TableRows = Iterator[tuple[str, str]]
"""The label and the text of each row."""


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
        summary = inspect_data(data, buckets)

    if isinstance(summary, ImageSummary):
        rows = _describe_images(summary, data.limit, has_one_bucket=len(buckets) == 1)
    elif isinstance(summary, TextSummary):
        rows = _describe_texts(summary, data.limit)
    else:
        rows = _describe_prompts(summary)
    table = Table(show_header=False)
    for label, text in rows:
        table.add_row(label, text)
    console.print(table)

    if isinstance(summary, ExampleSummary) and summary.previews:
        sheet = args.contact_sheet or _choose_sheet_path(data)
        _write_contact_sheet(sheet, summary, title=data.path)
        console.print(f"contact sheet: {sheet}")
    if isinstance(summary, ImageSummary):
        check_images(data, summary)


def _choose_sheet_path(data: DataConfig) -> Path:
    path = Path(data.path)
    name = path.resolve().stem if path.exists() else data.path.replace("/", "-")
    return Path("runs", "contact-sheets", f"{name}.html")


def _write_contact_sheet(path: Path, summary: ExampleSummary, *, title: str) -> None:
    has_images = isinstance(summary, ImageSummary)
    html = render_page("data.html.jinja", title=title, summary=summary, noun=_get_noun(summary), has_images=has_images)
    write_file(path, html.encode())


def _get_noun(summary: ExampleSummary) -> str:
    if isinstance(summary, ImageSummary):
        return "pairs" if summary.pairs else "images"
    return "pairs of texts" if summary.pairs else "texts"


def _describe_images(summary: ImageSummary, limit: int | None, *, has_one_bucket: bool) -> TableRows:
    yield "found", summary.format
    if summary.preference_schema:
        yield "preferences", summary.preference_schema
    num_invalid = sum(len(locations) for locations in summary.invalid.values())
    yield _get_noun(summary), _format_count(summary.num_examples, limit, num_invalid)
    if summary.unused_columns:
        yield "not used", truncate(", ".join(summary.unused_columns), 200)
    if summary.num_unlisted:
        yield "ignored", f"{summary.num_unlisted:,} unlisted"
    if summary.skipped_files.ignored:
        yield "ignored", summary.skipped_files.describe_ignored()
    if summary.skipped_files.unknown:
        yield "not read", summary.skipped_files.describe_unknown()
    for reason, locations in summary.invalid.items():
        yield reason, f"{len(locations):,}, the first: {locations[0]}"
    yield from _describe_prompt_lengths(summary.word_counts)
    if summary.num_examples:
        yield from _describe_sizes(summary.sizes, has_one_bucket=has_one_bucket)


def _describe_texts(summary: TextSummary, limit: int | None) -> TableRows:
    yield "found", summary.format
    yield _get_noun(summary), _format_count(summary.num_examples, limit)
    if summary.unused_columns:
        yield "not used", truncate(", ".join(summary.unused_columns), 200)
    yield from _describe_prompt_lengths(summary.word_counts)


def _describe_prompts(prompts: Sequence[Prompt]) -> TableRows:
    yield "found", "prompts for prompts.source"
    yield "distinct prompts", f"{len(prompts):,}"
    if unused_settings := describe_unused_settings(prompts):
        yield "not used", truncate(unused_settings, 200)
    if columns := list_other_columns(prompts):
        yield "only for rewards", truncate(", ".join(columns), 200)
    yield from _describe_prompt_lengths([len(prompt.text.split()) for prompt in prompts])


def _describe_prompt_lengths(word_counts: Collection[int]) -> TableRows:
    if word_counts:
        yield "prompts", f"{_format_range(min(word_counts), max(word_counts))} words"


def _describe_sizes(sizes: SizeSummary, *, has_one_bucket: bool) -> TableRows:
    by_area = sorted(sizes.original, key=math.prod)
    yield "sizes", _format_range(_format_size(by_area[0]), _format_size(by_area[-1]))
    yield "trained at", _format_buckets(sizes.buckets)
    if sizes.num_enlarged:
        yield "enlarged", f"{sizes.num_enlarged:,}, because they are smaller than that"
    if sizes.num_cropped:
        advice = "; data.aspect_ratio_buckets keeps more" if has_one_bucket else ""
        yield "cropped", f"{sizes.num_cropped:,} lose more than {MAX_CROPPED_FRACTION:.0%}{advice}"


def _format_count(num_valid: int, limit: int | None, num_invalid: int = 0) -> str:
    if num_valid == limit:
        return f"the first {num_valid:,}"
    if num_invalid:
        return f"{num_valid:,} of {num_valid + num_invalid:,}"
    return f"{num_valid:,}"


def _format_buckets(bucket_counts: Counter[Size]) -> str:
    if len(bucket_counts) == 1:
        [bucket] = bucket_counts
        return _format_size(bucket)
    items = [f"{_format_size(bucket)}: {count:,}" for bucket, count in bucket_counts.most_common(MAX_LISTED_BUCKETS)]
    if len(bucket_counts) > MAX_LISTED_BUCKETS:
        items.append("...")
    return ", ".join(items)


def _format_range(low: int | str, high: int | str) -> str:
    return str(low) if low == high else f"{low} to {high}"


def _format_size(size: Size) -> str:
    height, width = size
    return f"{width}x{height}"
