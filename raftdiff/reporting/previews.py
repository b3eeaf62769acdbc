"""Previews: the same few prompts and seeds in each round, as one row under the base model's.

They are some of the held-out samples, so an evaluated round has them already. `raftdiff/loop/previews.py` generates
them for other rounds.
"""

from __future__ import annotations

import io
import math
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import zip_longest
from pathlib import Path

from PIL import Image, ImageDraw, ImageFont, ImageOps

from raftdiff.core.layout import RunPaths
from raftdiff.core.types import RoundReport, Sample
from raftdiff.storage.files import write_file
from raftdiff.storage.samples import SampleStore, open_evaluation_store
from raftdiff.verdict.diversity import group_by_prompt

from .images import SMALL_SIDE, SampleView, make_thumbnail, view_sample

NUM_PREVIEWS = 4  # in a row
MAX_ROWS = 16  # that are shown of a long run, besides the base model's and the exported round's
CELL_SIDE = 256  # pixels of an image in the picture of all rows
LINE_HEIGHT = 26  # of its labels
GAP = 6


@dataclass(frozen=True, kw_only=True)
class PreviewRow:
    """The previews of one round. Round 0 is the base model."""

    round: int
    samples: Sequence[Sample]
    lora: Path | None
    """The folder of the round's LoRA, if that was saved."""

    @property
    def label(self) -> str:
        """The name of the row."""
        return f"Round {self.round}" if self.round else "Base model"

    @property
    def views(self) -> list[SampleView]:
        """The images for an HTML template."""
        return [view_sample(sample) for sample in self.samples]


@dataclass(frozen=True, kw_only=True)
class Previews:
    """The rows of a run, starting with the base model's."""

    rows: Sequence[PreviewRow]
    has_column_without_trigger: bool
    """Whether the last prompt lacks the trigger of the others."""

    @property
    def captions(self) -> list[str]:
        """The prompt of each column."""
        captions = [sample.prompt.text for sample in self.rows[0].samples]
        if self.has_column_without_trigger:
            captions[-1] = f"Without the trigger: {captions[-1]}"
        return captions


def choose_previews(held_out: Sequence[Sample], without_trigger: Sequence[Sample]) -> list[Sample]:
    """Choose the columns: different prompts before further seeds, and last one without the trigger, if there is any.

    The choice depends only on ids, so it is the same for jobs and for their stored samples, in any order.
    """
    last = sorted(without_trigger, key=lambda sample: sample.id)[:1]
    by_prompt = group_by_prompt(sorted(held_out, key=lambda sample: sample.id))
    by_seed = [sample for samples in zip_longest(*by_prompt.values()) for sample in samples if sample is not None]
    return by_seed[: NUM_PREVIEWS - len(last)] + last


def read_previews(paths: RunPaths, reports: Sequence[RoundReport], exported_round: int = 0) -> Previews | None:
    """Read the previews of the base model, and of the rounds in `reports` that have all of them.

    Of more than `MAX_ROWS` rounds, this takes evenly spaced ones, with the last and `exported_round`.

    Returns:
        None for a language model, and until the base model is evaluated.
    """
    if not reports:
        return None
    evaluation_store = open_evaluation_store(paths.folder, reports[0].evaluations[0].guidance_scale)
    trigger_store = SampleStore(paths.without_trigger)
    preview_store = SampleStore(paths.previews)
    without_trigger = trigger_store.list_samples(0)
    columns = choose_previews(evaluation_store.list_samples(0), without_trigger)
    if not columns or any(sample.image is None for sample in columns):
        return None
    evaluation_stores = [evaluation_store] * len(columns)
    if without_trigger:
        evaluation_stores[-1] = trigger_store

    drawn_rounds = preview_store.rounds()
    available = [report for report in reports[1:] if report.evaluations or report.round in drawn_rounds]
    shown_rounds = {exported_round, *thin_rounds([report.round for report in available])}
    saved_rounds = paths.list_saved_rounds()
    rows = [PreviewRow(round=0, samples=columns, lora=None)]
    for report in available:
        if report.round not in shown_rounds:
            continue
        stores = evaluation_stores if report.evaluations else [preview_store] * len(columns)
        found = [
            _find_sample(store, report.round, above) for store, above in zip(stores, rows[-1].samples, strict=True)
        ]
        samples = [sample for sample in found if sample is not None]
        if len(samples) == len(columns):
            lora = paths.round_lora(report.round) if report.round in saved_rounds else None
            rows.append(PreviewRow(round=report.round, samples=samples, lora=lora))
    return Previews(rows=rows, has_column_without_trigger=bool(without_trigger))


def thin_rounds(rounds: Sequence[int]) -> list[int]:
    """Return at most `MAX_ROWS` evenly spaced rounds, which end with the last."""
    stride = max(1, math.ceil(len(rounds) / MAX_ROWS))
    return sorted(rounds[::-stride])


def _find_sample(store: SampleStore, round: int, other: Sample) -> Sample | None:
    """Find the sample with the prompt and seed of another. Listing a shard reads it, so its shard is tried first."""
    likely_shard = other.location.shard if other.location else 0
    for shard in sorted(store.shards(round), key=lambda shard: shard != likely_shard):
        for sample in store.list_shard(round, shard) or []:
            if sample.seed == other.seed and sample.prompt.id == other.prompt.id:
                return sample
    return None


def write_preview_image(path: Path, previews: Previews) -> None:
    """Write all rows as one PNG, with their prompts above them. Raises StorageError if that fails."""
    column_width = CELL_SIDE + GAP
    row_height = LINE_HEIGHT + CELL_SIDE
    size = (GAP + column_width * len(previews.captions), LINE_HEIGHT + row_height * len(previews.rows) + GAP)
    sheet = Image.new("RGB", size, "white")
    draw = ImageDraw.Draw(sheet)
    font = ImageFont.load_default(14)
    for column, caption in enumerate(previews.captions):
        left = GAP + column * column_width
        draw.rectangle((left - GAP, 0, sheet.width, LINE_HEIGHT), "white")  # ends a long prompt of the column before
        draw.text((left, GAP), " ".join(caption[:100].split()), "black", font)
    for index, row in enumerate(previews.rows):
        top = LINE_HEIGHT + index * row_height
        draw.text((GAP, top + GAP), row.label, "black", font)
        for column, sample in enumerate(row.samples):
            sheet.paste(_make_cell(sample), (GAP + column * column_width, top + LINE_HEIGHT))
    png = io.BytesIO()
    sheet.save(png, "png", compress_level=1)  # it is written again after each round
    write_file(path, png.getvalue())


def _make_cell(sample: Sample) -> Image.Image:
    image = make_thumbnail(sample)
    resampling = Image.Resampling.NEAREST if max(image.size) <= SMALL_SIDE else Image.Resampling.BICUBIC
    return ImageOps.pad(image, (CELL_SIDE, CELL_SIDE), resampling, color="white")
