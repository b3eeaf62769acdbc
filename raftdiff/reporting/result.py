"""The result of a run, as Python and notebooks show it."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from html import escape
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
from PIL import Image

from raftdiff.config.schema import PROMPT_CHECK, RunConfig
from raftdiff.core.commands import format_pip_install
from raftdiff.core.errors import DataError, MissingExtraError
from raftdiff.core.types import Evaluation, FinalPart, PairedEvaluation, RoundReport, Sample
from raftdiff.runtime.checks import Check
from raftdiff.storage.blind_votes import read_blind_test
from raftdiff.storage.reference_matches import MatchStore
from raftdiff.storage.run_status import find_comfyui_lora
from raftdiff.storage.samples import open_evaluation_store
from raftdiff.verdict.history import History
from raftdiff.verdict.verdict import Verdict, collect_evidence, compute_run_verdict, list_standing_reports
from raftdiff.verdict.wording import describe_other_prompts

from .cautions import add_cautions
from .charts import build_held_out_curves, draw_chart
from .evidence import Evidence
from .formatting import format_gains, format_interval
from .images import make_pair_grid, pair_samples, view_pair
from .pages import render_page
from .previews import Previews, read_previews
from .run_record import RunRecord, read_run_record
from .sidecars import list_sidecars
from .tables import MetricRow, build_metric_rows, flatten_metrics
from .usage import PATH_PLACEHOLDER, describe_requirements

if TYPE_CHECKING:
    import pandas

MAX_PAIRS = 8  # prompts shown before and after
MAX_PLOT_COLUMNS = 3
RESIZE_SCRIPT = (  # fits the height of an iframe to its content
    "const page = this.contentDocument.documentElement;"
    "new ResizeObserver(() => this.style.height = page.offsetHeight + 'px').observe(page)"
)


@dataclass(frozen=True, kw_only=True, repr=False)
class Result:
    """The result of a run, or of its rounds so far.

    Printed, it is a short paragraph. In a notebook it shows the verdict, images before and after and by round, and
    curves.
    """

    config: RunConfig
    """All settings of the run."""
    reports: tuple[RoundReport, ...]
    """The reports of all rounds. The first is the base model's."""
    verdict: Verdict
    """The verdict on the exported model. Use the model if its `kind` is `healthy`."""
    final: Mapping[FinalPart, PairedEvaluation]
    """The evaluations that the verdict rests on: `held-out`, and `full-size` and `other-prompts` if it has them."""
    comfyui_path: Path | None = None
    """The exported LoRA as a file for ComfyUI. None until the run has finished, or if the model has no such format."""
    load_snippet: str = ""
    """The line of Python that loads the adapter."""
    overlap_warning: str | None = None
    """A warning if the run also trains on evaluation prompts. None if all are held out."""
    checks: tuple[Check, ...] = ()
    """The measurements of the trial step and the other numerical checks. Those that did not pass are in `warnings`."""
    notes: tuple[str, ...] = ()
    """What went wrong after training, such as an exported file that does not reproduce the trained model."""
    pipeline: Any = field(default=None, compare=False)
    """After `align`, the model with the exported LoRA: a diffusers pipeline, or for a language model an object with its
    `transformer` and its `tokenizer`."""

    @classmethod
    def from_reports(cls, config: RunConfig, reports: Sequence[RoundReport]) -> Result:
        """Read the result of a run. The terminal, the report, the model card and the app only format it.

        Args:
            config: the settings of the run.
            reports: the reports of the base model and of all finished rounds.

        Returns:
            The result, without `notes` and `pipeline`.
        """
        record = read_run_record(config.paths) or RunRecord(load_snippet="")
        final = collect_evidence(config, list_standing_reports(reports))
        verdict = add_cautions(
            compute_run_verdict(config, reports, read_blind_test(config.paths)),
            checks=record.checks,
            # A run may have been evaluated before the model of the check went missing.
            lacks_prompt_check=record.lacks_prompt_check and PROMPT_CHECK not in final["held-out"].aligned[0].judges,
            unread_warning=record.unread_warning,
            overlap_warning=record.overlap_warning,
            matches=MatchStore(config.folder),
        )
        return cls(
            config=config,
            reports=tuple(reports),
            verdict=verdict,
            final=final,
            comfyui_path=find_comfyui_lora(config.folder, verdict.round),
            load_snippet=record.load_snippet.replace(PATH_PLACEHOLDER, str(config.paths.lora)),
            overlap_warning=record.overlap_warning,
            checks=record.checks,
        )

    @property
    def folder(self) -> Path:
        """The run folder."""
        return self.config.folder

    @property
    def lora_path(self) -> Path:
        """The folder of the best round's adapter, in the format of diffusers or peft."""
        return self.config.paths.lora

    @property
    def report_path(self) -> Path:
        """The report, one HTML file."""
        return self.config.paths.report

    @property
    def sidecar_paths(self) -> list[Path]:
        """The files that LoRA browsers read beside `comfyui_path`: its preview (.png) and its triggers (.json)."""
        return list_sidecars(self.comfyui_path) if self.comfyui_path else []

    @property
    def usage(self) -> list[str]:
        """Sentences that say where to copy `comfyui_path`, and which trigger the LoRA needs.

        They do not ask to copy a LoRA that the verdict advises against.
        """
        requirements = describe_requirements(self.config, has_file=self.comfyui_path is not None)
        if self.comfyui_path and self.verdict.may_be_used:
            return [f"Copy {self.comfyui_path.name} to ComfyUI/models/loras.", *requirements]
        return requirements

    @property
    def base(self) -> tuple[Evaluation, ...]:
        """The evaluations of the base model on the held-out prompts, one for each guidance scale."""
        return self.final["held-out"].base

    @property
    def aligned(self) -> tuple[Evaluation, ...]:
        """The evaluations of the exported round on the same prompts and seeds, with their `gains`."""
        return self.final["held-out"].aligned

    @property
    def strength(self) -> float:
        """The factor by which the exported files are scaled. It is below 1 if the full strength did harm."""
        return self.final["held-out"].strength

    @property
    def evidence(self) -> Evidence:
        """The final evaluation, as a model card shows it."""
        return Evidence.from_config(
            self.config, self.final["held-out"], self.verdict, is_held_out=not self.overlap_warning
        )

    @property
    def is_offline(self) -> bool:
        """Whether the run trains on the user's data instead of a reward."""
        return any(evaluation.is_offline for report in self.reports for evaluation in report.evaluations)

    @property
    def exported(self) -> RoundReport:
        """The report of the round whose adapter is exported. The base model's if no other round has been evaluated."""
        return next(report for report in self.reports if report.round == self.verdict.round)

    @property
    def full_size_message(self) -> str | None:
        """The gains at `evaluation.full_size`, once they have been measured."""
        size = self.config.evaluation.full_size
        if size is None or "full-size" not in self.final:
            return None
        [aligned] = self.final["full-size"].aligned
        gains = format_gains(aligned, ("reward", *aligned.judges))
        return f"At {size.width}x{size.height} pixels, the gains are: {', '.join(gains) or 'not measured'}."

    @property
    def other_prompts_message(self) -> str | None:
        """The findings on `evaluation.other_prompts`, once they have been evaluated."""
        pair = self.final.get("other-prompts")
        return describe_other_prompts(History.from_pair(self.config, pair), pair.round) if pair else None

    def list_final_pairs(self, part: FinalPart, max_pairs: int = MAX_PAIRS) -> Sequence[tuple[Sample, Sample]]:
        """Return samples of the base model and of the exported round from a part of the final evaluation, if any."""
        return pair_samples(*self.list_final_samples(part), max_pairs)

    def list_final_samples(self, part: FinalPart) -> tuple[list[Sample], list[Sample]]:
        """Return all samples of the base model and of the exported LoRA in a part of the final evaluation."""

        def list_stored(strength: float, round: int) -> list[Sample]:
            folder = self.config.paths.final_part(part, strength, is_confirmation=self.strength != 1)
            return open_evaluation_store(folder, self.base[0].guidance_scale).list_samples(round)

        return list_stored(1.0, 0), list_stored(self.strength, self.exported.round)

    def list_samples(self) -> tuple[list[Sample], list[Sample]]:
        """Return held-out samples of the base model, and those of the exported LoRA for the same prompts and seeds."""
        if self.strength != 1:  # the evaluations between rounds are at full strength
            return self.list_final_samples("held-out")
        store = open_evaluation_store(self.folder, self.base[0].guidance_scale)
        return store.list_samples(0), store.list_samples(self.exported.round)

    @property
    def warnings(self) -> list[str]:
        """The cautions of the verdict."""
        return list(self.verdict.cautions)

    @property
    def evaluated(self) -> int:
        """The number of rounds that have been evaluated, without the base model."""
        return sum(bool(report.round and report.evaluations) for report in self.reports)

    @property
    def rows(self) -> list[MetricRow]:
        """The metrics of the base model and the exported round. Empty until a round has been evaluated."""
        if not self.evaluated:
            return []
        return build_metric_rows(self.base, self.aligned, self.config.trained_rewards, self.config.penalties)

    @property
    def history(self) -> pandas.DataFrame:
        """The metrics of the run as a table with a row for each round; round 0 is the base model.

        The columns are the metrics that trackers log, such as `held-out/clip`, `train/loss` and `seconds/sample`, and
        `gain/<metric>`, `gain/<metric>/low` and `gain/<metric>/high`: the gains over the base model on the held-out
        prompts, with their 95% intervals.

        Raises:
            MissingExtraError: pandas is not installed.
        """
        try:
            import pandas
        except ImportError:
            raise MissingExtraError(
                f"result.history needs pandas; {format_pip_install('raftdiff[notebook]')}"
            ) from None
        rows = [flatten_metrics(report) | _flatten_gains(report) for report in self.reports]
        return pandas.DataFrame(rows, index=pandas.Index([report.round for report in self.reports], name="round"))

    def plot(self) -> Any:
        """Plot each metric on the held-out prompts over the rounds, with its 95% intervals.

        Returns:
            An array of matplotlib axes, one for each metric. `result.plot()[0].figure.savefig("curves.png")` saves the
            figure.

        Raises:
            MissingExtraError: matplotlib is not installed.
        """
        try:
            from matplotlib import pyplot
        except ImportError:
            raise MissingExtraError(
                f"result.plot() needs matplotlib; {format_pip_install('raftdiff[notebook]')}"
            ) from None
        charts = build_held_out_curves(self.reports, self.config.trained_rewards)
        columns = min(MAX_PLOT_COLUMNS, len(charts))
        rows = math.ceil(len(charts) / columns)
        figure = pyplot.figure(figsize=(4 * columns, 3 * rows), layout="constrained")
        axes = np.array([figure.add_subplot(rows, columns, index) for index in range(1, 1 + len(charts))])
        for ax, (title, role, curves) in zip(axes, charts, strict=True):
            for curve in curves:
                ax.plot(curve.xs, curve.values, marker="o", label=curve.label)
                ax.fill_between(curve.xs, curve.lows, curve.highs, alpha=0.15)
            ax.set_title(f"{title} ({role})" if role else title)
            ax.xaxis.get_major_locator().set_params(integer=True)
            if len(curves) > 1:
                ax.legend()
        figure.supxlabel("round")
        return axes

    def images(self, prompts: int = MAX_PAIRS) -> Image.Image:
        """Show held-out images before and after training.

        Args:
            prompts: the maximum number of prompts, each with one column.

        Returns:
            A grid with the base model's images above those of the aligned model.

        Raises:
            DataError: the run has no images.
        """
        pairs = [pair for pair in self.list_pairs(prompts) if pair[0].image is not None]
        if not pairs:
            raise DataError(f"{self.folder} has no held-out images")
        return make_pair_grid(pairs)

    def list_pairs(self, max_pairs: int) -> Sequence[tuple[Sample, Sample]]:
        """Return held-out samples of the base model and of the exported round, from the same prompts and seeds.

        Args:
            max_pairs: the maximum number of pairs. They are those of the first prompts, whatever their scores.
        """
        return pair_samples(*self.list_samples(), max_pairs)

    def read_previews(self) -> Previews | None:
        """Read a few images of each round, for the same prompts and seeds. None for a language model."""
        return read_previews(self.config.paths, self.reports, self.exported.round)

    def list_closing_lines(self) -> list[str]:
        """Return the lines that end a run: the verdict, and the paths of LoRA and report."""
        lines = self.verdict.lines
        if self.comfyui_path:
            lines.append(f"LoRA    {self.comfyui_path} (for ComfyUI; diffusers loads {self.lora_path.name}/ beside it)")
        else:
            lines.append(f"LoRA    {self.lora_path}")
        lines.append(f"report  {self.report_path}")
        lines.append(" ".join(describe_requirements(self.config, has_file=self.comfyui_path is not None)))
        return [line for line in lines if line]

    def _describe_gain(self) -> str:
        if "reward" not in self.aligned[0].gains:
            return ""
        mean, bounds = format_interval(self.aligned[0].gains["reward"])
        return f"Exported round {self.exported.round}: reward {mean} over the base model (95%: {bounds})."

    def __repr__(self) -> str:
        lines = [*self.list_closing_lines(), *self.notes]
        if gain := self._describe_gain():
            lines.insert(1, gain)
        return "\n".join(lines).replace("\N{MINUS SIGN}", "-")  # which Windows cannot print to a file

    def _repr_html_(self) -> str:
        """Render the result in an iframe, which isolates its styles from the notebook's."""
        html = render_page(
            "result.html.jinja",
            title=self.config.name,
            result=self,
            gain=self._describe_gain(),
            pairs=[(base.prompt.text, view_pair(base, aligned)) for base, aligned in self.list_pairs(MAX_PAIRS)],
            previews=self.read_previews(),
            charts=[draw_chart(*chart) for chart in build_held_out_curves(self.reports, self.config.trained_rewards)],
        )
        style = "width: 100%; height: 640px; border: 0"
        return f'<iframe srcdoc="{escape(html)}" onload="{RESIZE_SCRIPT}" style="{style}"></iframe>'


def _flatten_gains(report: RoundReport) -> dict[str, float]:
    if not report.evaluations:
        return {}
    values = {}
    for name, gain in report.evaluations[0].gains.items():
        values[f"gain/{name}"] = gain.mean
        values[f"gain/{name}/low"] = gain.low
        values[f"gain/{name}/high"] = gain.high
    return values
