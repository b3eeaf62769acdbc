"""The report of a run: one self-contained HTML page. It contains its images, charts and styles, loads nothing, and runs
no script."""

from __future__ import annotations

import re
from collections.abc import Sequence
from pathlib import Path

from raftdiff.config.schema import BaseConfig, RunConfig
from raftdiff.config.yaml_io import dump_yaml
from raftdiff.core.errors import mask_passwords
from raftdiff.core.types import Group, Json, RoundReport, Sample, StageCost
from raftdiff.functional.objectives import compare_objectives
from raftdiff.functional.verdict import compute_trend
from raftdiff.runtime.endpoint import strip_credentials
from raftdiff.storage.files import folder_size, write_file

from .charts import draw_charts, draw_pruning_charts
from .images import pair_samples, view_pair, view_sample
from .pages import render_page
from .result import Result
from .tables import group_by_guidance

PAIRS = 24  # prompts shown before and after
SHOWN = 8  # number of best samples, and of worst samples
COSTS = ("seconds", "passes", "decodes", "scorings")  # of a stage
SECRET = re.compile(r"key|token|secret|password", re.IGNORECASE)
ADDRESS = re.compile(r"[\w+.-]+://")


def write_report(result: Result, groups: Sequence[Group], before: Sequence[Sample], after: Sequence[Sample]) -> Path:
    """Write `report.html` to the run folder. The file is replaced atomically, so it is always complete.

    Args:
        result: the result so far. Its exported round is shown as the aligned model.
        groups: the samples of the last round, with their rewards.
        before, after: held-out samples of the base and the aligned model. Those with the same prompt and seed are shown
            side by side, one seed for each of the first `PAIRS` prompts.

    Returns:
        The path of the report.

    Raises:
        StorageError: the file cannot be written.
    """
    config, reports, rows, costs = result.config, result.reports, result.rows, sum_stage_costs(result.reports)
    history = [report.evaluations[0] for report in reports if report.evaluations]
    ranked = sorted((s for group in groups for s in group.scored), key=lambda s: -(s.reward or 0.0))
    html = render_page(
        "report.html.jinja",
        title=config.name,
        result=result,
        headline=rows[0] if rows else None,
        tables=group_by_guidance(rows),
        pairs=[(one.prompt.text, view_pair(one, other)) for one, other in pair_samples(before, after, PAIRS)],
        charts=draw_charts(reports, config.trained_rewards),
        pruning_charts=draw_pruning_charts(reports),
        together=compare_objectives(
            groups, [reward.reported_name for reward in config.rewards if reward.floor is not None]
        ),
        trends={
            reward.reported_name: compute_trend(
                history, reward.reported_name, weight=reward.weight, patience=config.evaluation.plateau_rounds or 3
            )
            for reward in config.rewards
            if reward.weight and len(history) > 1
        },
        extremes=[
            (label, [(s, view_sample(s.sample)) for s in shown])
            for label, shown in (("Best", ranked[:SHOWN]), ("Worst", ranked[-SHOWN:]))
        ],
        costs=costs,
        disk=disk_space(result.folder),
        reports=reports,
        config_yaml=dump_redacted_settings(config),
        base_lora=config.adapter.init_from if config.adapter.reference == "start" else None,
        seconds=sum(line.seconds for line in costs),
        work=sum_work(reports),
    )
    write_file(result.report_path, html.encode())
    return result.report_path


def disk_space(run_folder: Path) -> dict[str, int]:
    """The bytes that the parts of a run folder take, the largest first."""
    parts = {path.name: folder_size(path) for path in run_folder.iterdir() if path.is_dir()}
    return dict(sorted(parts.items(), key=lambda part: -part[1]))


def sum_stage_costs(reports: Sequence[RoundReport]) -> list[StageCost]:
    """Sum the cost of each stage over the rounds. Stages are in the order in which they first ran."""
    stages: dict[str, list[StageCost]] = {}
    for line in (line for report in reports for line in report.costs):
        stages.setdefault(line.stage, []).append(line)
    return [
        StageCost(stage=stage, **{kind: sum(getattr(line, kind) for line in lines) for kind in COSTS})
        for stage, lines in stages.items()
    ]


def sum_work(reports: Sequence[RoundReport]) -> dict[str, int]:
    """The work of all stages and rounds: `passes`, and `decodes` and `scorings` if there were any."""
    work = {kind: sum(getattr(cost, kind) for cost in sum_stage_costs(reports)) for kind in COSTS if kind != "seconds"}
    return {kind: count for kind, count in work.items() if count or kind == "passes"}


def redact_settings(config: RunConfig) -> dict[str, Json]:
    """Return the settings without the run's location and without values that look secret."""
    return _remove_secrets(config.model_dump(mode="json", exclude={"name", "output"}))


def dump_redacted_settings(config: BaseConfig) -> str:
    """Return all settings as YAML for a page that others may read, without values that look secret."""
    return dump_yaml(_remove_secrets(config.model_dump(mode="json")))


def _remove_secrets(value: Json) -> Json:
    if isinstance(value, dict):
        return {
            key: "(removed)" if isinstance(item, str) and SECRET.search(key) else _remove_secrets(item)
            for key, item in value.items()
        }
    if isinstance(value, str):
        return mask_passwords(strip_credentials(value) if ADDRESS.match(value) else value)
    return [_remove_secrets(item) for item in value] if isinstance(value, list) else value
