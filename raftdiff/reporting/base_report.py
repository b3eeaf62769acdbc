"""Show the evaluation of a model without a LoRA: its mean scores, its class shares and some samples."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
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
from .public_names import shorten_absolute_paths
from .shares import build_share_charts, list_share_lines
from .tables import format_guidance

MAX_SAMPLES = 48
SCORE_COLUMNS = ("reward", "mean", "95% interval")


@dataclass(frozen=True, kw_only=True, repr=False)
class BaseEvaluation:
    """The evaluation of a model without a LoRA. Printed, it is the class shares and the bias."""

    config: RunConfig
    """The settings that were used."""
    base: Sequence[Evaluation]
    """The model at each guidance scale."""
    report_path: Path

    def list_score_rows(self) -> list[tuple[str, str, str]]:
        """Return the `SCORE_COLUMNS` of each reward at each guidance scale."""
        rows = []
        for evaluation in self.base:
            where = f", {format_guidance(evaluation.guidance_scale)}" if len(self.base) > 1 else ""
            for name in self.config.trained_rewards:
                interval = evaluation.metrics[name]
                mean = format_number(interval.mean, choose_decimals(interval))
                rows.append((f"{name}{where}", mean, format_interval(interval)[1]))
        return rows

    def list_closing_lines(self) -> list[str]:
        """Return the lines below the scores: the class shares, the bias, and the path of the report."""
        return [
            *list_share_lines(self.base),
            *describe_biases(self.base[0].class_counts),
            f"report  {self.report_path}",
        ]

    def __repr__(self) -> str:
        return "\n".join(self.list_closing_lines())


def write_base_report(result: BaseEvaluation, folder: Path) -> None:
    """Write the report atomically. `folder` is where the evaluation has stored its samples."""
    base = result.base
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
        title=shorten_absolute_paths(mask_passwords(result.config.model.path)),
        sentences=describe_biases(base[0].class_counts),
        charts=build_share_charts(base),
        columns=SCORE_COLUMNS,
        rows=result.list_score_rows(),
        cards=cards,
    )
    write_file(result.report_path, html.encode())
