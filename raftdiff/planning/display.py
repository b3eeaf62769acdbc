"""Render a plan as tables and text, for the terminal and the app."""

from __future__ import annotations

from collections.abc import Sequence

from raftdiff.loop.evaluation_size import count_full_size_samples
from raftdiff.reporting.formatting import format_estimate
from raftdiff.runtime.processes.terminal import Console, Table

from .plan import MEASUREMENT_STAGES, Plan
from .summary import count_rounds, format_count, list_warnings


def print_plan_details(plan: Plan, console: Console) -> None:
    """Print what follows the summary of a plan: its source, warnings, the table of stages, and notes."""
    source = plan.speed.source if plan.speed else "not known without --probe, which measures them here"
    console.print(f"time, memory and disk: {source}", soft_wrap=True)
    for warning in list_warnings(plan):
        console.print(f"warning: {warning}", style="yellow", soft_wrap=True)
    console.print()
    console.print(_build_stage_table(plan))
    console.print()
    for line in format_plan_details(plan):
        console.print(line, soft_wrap=True)
    if plan.config.paths.has_run:
        console.print(f"{plan.config.folder} already contains a run: choose another --name to train this one")


def _build_stage_table(plan: Plan) -> Table:
    table = Table()
    table.add_column("", no_wrap=True)
    for header in (plan.noun, "scorings", "steps", "passes", "round 1"):
        table.add_column(header, justify="right", no_wrap=True)
    if plan.speed:
        table.add_column("time", justify="right", no_wrap=True)

    def format_cells(counts: Sequence[int], seconds: float) -> list[str]:
        cells = [_format_count(count) if count else "" for count in counts]
        if plan.speed:
            cells.append(format_estimate(seconds))
        return cells

    first_round_passes = {stage: work.passes for stage, work in plan.rounds[1].work.items()}
    for stage, work in plan.stages.items():
        counts = (work.images, work.scorings, work.steps, work.passes, first_round_passes.get(stage, 0))
        table.add_row(stage, *format_cells(counts, plan.seconds[stage]))
    for name, seconds in plan.overhead_seconds.items():
        if seconds >= 1:
            table.add_row(name, *format_cells((0, 0, 0, 0, 0), seconds))
    totals = (0, 0, 0, plan.total_passes, sum(first_round_passes.values()))
    table.add_row("total", *format_cells(totals, plan.total_seconds), style="bold")
    return table


def _format_count(count: int) -> str:
    """Format a count with at most 6 characters, so that the table fits into a terminal: `64,512`, `100k`, `2.04M`."""
    if count < 100_000:
        return f"{count:,}"
    if count < 999_500:
        return f"{count / 1e3:.0f}k"
    decimals = 2 if count < 1e8 else 0
    return f"{count / 1e6:.{decimals}f}M"


def format_plan_details(plan: Plan) -> list[str]:
    """Return the notes below the table of stages, one line each."""
    config = plan.config
    pass_unit = "tokens through the model" if config.model.modality == "text" else "rows through the denoiser"
    lines = [
        _describe_rounds(plan),
        _describe_evaluations(plan),
        f"passes: {pass_unit}, the unit of `budget`; those with gradients count three times",
        "round 1: passes of the first round",
    ]
    if choices := str(plan.choices):
        lines.append(choices)
    if measured := [stage for stage in plan.stages if stage in MEASUREMENT_STAGES]:
        lines.append(f"{', '.join(measured)}: passes that shape the step; a run counts them as `train`")
    if "final" in plan.stages:
        others = f", with {plan.other_prompts} prompts of other kinds" if plan.other_prompts else ""
        lines.append(f"final: the base model and the exported round on fresh seeds{others}")
    if plan.further_looks.images:
        lines.append(_describe_further_looks(plan))
    if size := config.evaluation.full_size:
        lines.append(f"full size: the base model and the LoRA at {size.width}x{size.height} pixels, at the end")
        num_more = count_full_size_samples(config, plan.held_out, -1) - count_full_size_samples(config, plan.held_out)
        if num_more:
            lines.append(f"if a gain is not clear at the full size, that takes up to {num_more:,} more images")
    if plan.shortest is not plan:
        lines.append(f"the run stops once it has converged; the table is that of {count_rounds(plan)} rounds")
    if plan.stop_reason:
        lines.append(f"the run ends after {len(plan.rounds) - 1} of {config.rounds} rounds: {plan.stop_reason}")
    if not any(round_plan.report.selected for round_plan in plan.rounds):
        lines.append("nothing would be selected from standard normal rewards: check the algorithm's thresholds")
    return lines


def _describe_rounds(plan: Plan) -> str:
    num_rounds = format_count(plan, count_rounds)
    report = plan.rounds[1].report
    if report.requested:
        samples = f"{plan.prompts_per_round} prompts x {plan.config.sampling.samples_per_prompt}"
        return f"rounds: {num_rounds}, each of {samples} = {report.requested} {plan.noun}"
    examples = "of your own examples" if plan.data else "prompts with seeds"
    return f"rounds: {num_rounds}, each on {report.selected} {examples}"


def _describe_further_looks(plan: Plan) -> str:
    work = plan.further_looks
    cost = f"{work.passes:,} passes"
    if plan.speed:
        cost += f", {format_estimate(plan.further_seconds)}"
    return f"if the result is not clear, the final evaluation takes up to {work.images:,} more {plan.noun} ({cost})"


def _describe_evaluations(plan: Plan) -> str:
    settings = plan.config.evaluation
    count = sum("evaluate" in round_plan.work for round_plan in plan.rounds)
    size = f"{plan.interim_prompts} prompts x {settings.seeds_per_prompt}"
    line = f"evaluations: {count}, including the base model's, on {size}"
    if settings.guidance_scales:
        line += ", at guidance " + ", ".join(f"{scale:g}" for scale in settings.guidance_scales)
    return line
