"""Show the evaluation of a model without a LoRA: its mean scores, its class shares and some samples."""

from __future__ import annotations

import math
from collections.abc import Sequence
from pathlib import Path

from raftdiff.config.schema import RunConfig
from raftdiff.core.errors import mask_passwords
from raftdiff.core.types import Evaluation
from raftdiff.functional.shares import shorten_class_names
from raftdiff.storage.files import write_file
from raftdiff.storage.samples import open_evaluation_store
from raftdiff.verdict.share_wording import describe_biases

from .formatting import choose_decimals, format_interval, format_number
from .images import view_sample
from .pages import render_page
from .shares import build_share_charts
from .tables import format_guidance

MAX_SAMPLES = 48
SCORE_COLUMNS = ("reward", "mean", "95% interval")


def list_score_rows(config: RunConfig, base: Sequence[Evaluation]) -> list[tuple[str, str, str]]:
    """Return the `SCORE_COLUMNS` of each reward at each guidance scale."""
    rows = []
    for evaluation in base:
        where = f", {format_guidance(evaluation.guidance_scale)}" if len(base) > 1 else ""
        for name in config.trained_rewards:
            interval = evaluation.metrics[name]
            mean = format_number(interval.mean, choose_decimals(interval))
            rows.append((f"{name}{where}", mean, format_interval(interval)[1]))
    return rows


def write_base_report(path: Path, config: RunConfig, base: Sequence[Evaluation], folder: Path) -> None:
    """Write the report atomically. `folder` is where the evaluation has stored its samples."""
    store = open_evaluation_store(folder, base[0].guidance_scale)
    stored_classes = store.read_classes(0)
    labels = {}
    for name, counts in base[0].class_counts.items():
        short_names = dict(zip(counts.classes, shorten_class_names(counts.classes), strict=True))
        labels[name] = {sample_id: short_names[label] for sample_id, label in stored_classes[name].items()}
    cards = []
    samples = store.list_samples(0)
    for sample in samples[:: math.ceil(len(samples) / MAX_SAMPLES)]:
        label = ", ".join(by_sample[sample.id] for by_sample in labels.values() if sample.id in by_sample)
        cards.append((sample.prompt.text, [(label, view_sample(sample))]))
    html = render_page(
        "base.html.jinja",
        title=mask_passwords(config.model.path),
        sentences=describe_biases(base[0].class_counts),
        charts=build_share_charts(base),
        columns=SCORE_COLUMNS,
        rows=list_score_rows(config, base),
        cards=cards,
    )
    write_file(path, html.encode())
