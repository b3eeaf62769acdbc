"""`raftdiff plan`: estimate a run's work, time and memory, in tables and lines for the terminal."""

from __future__ import annotations

import math
import os
from argparse import Namespace
from collections.abc import Sequence
from typing import NamedTuple

from raftdiff.assembly.build import InputCounts, build, check_run
from raftdiff.config.schema import RunConfig
from raftdiff.core.algorithm import Algorithm
from raftdiff.core.errors import ConfigError
from raftdiff.planning.gpus import DEFAULT_GPU, detect_local_gpu, find_gpu
from raftdiff.planning.plan import Plan
from raftdiff.planning.probe import build_measured_plan
from raftdiff.planning.static_plan import build_static_plan
from raftdiff.planning.summary import describe_memory_shortage, format_summary, list_warnings
from raftdiff.reporting.tables import format_bytes, format_estimate
from raftdiff.runtime.terminal import Console, Table


def run(args: Namespace, console: Console) -> None:
    config: RunConfig = args.config
    clusters, planned, gpu = _clusters(args), None, find_gpu(args.gpu) if args.gpu else None
    algorithm = check_run(config, allow_code=args.allow_code)
    if not args.probe:
        planned = build_static_plan(
            config, algorithm, gpu or detect_local_gpu(config.model.device) or find_gpu(DEFAULT_GPU)
        )
    if planned is None or not (planned.speed or gpu or args.probe is False):
        with console.status(f"loading {config.model.path} and its rewards, then measuring small rounds"):
            planned = build_measured_plan(
                build(config.model_copy(update={"tracker": "none"}), allow_code=args.allow_code)
            )
    if clusters and not planned.speed:
        raise ConfigError("--processes needs the time of the run, which is not known: let --probe measure it")
    console.print(format_summary(planned), soft_wrap=True)
    source = planned.speed.source if planned.speed else "not known without --probe, which measures them here"
    console.print(f"time, memory and disk: {source}", soft_wrap=True)
    for line in list_warnings(planned):
        console.print(f"warning: {line}", style="yellow", soft_wrap=True)
    console.print()
    console.print(table(planned))
    console.print()
    for line in format_plan_details(planned):
        console.print(line, soft_wrap=True)
    if (config.folder / "config.yaml").exists():
        console.print(f"{config.folder} already contains a run: choose another --name to train this one")
    if clusters:
        console.print()
        console.print(processes_table(planned, clusters, args.bandwidth))
        for line in processes_lines(planned, clusters, args.bandwidth):
            console.print(line, soft_wrap=True)


def format_run_estimate(config: RunConfig, algorithm: Algorithm, counts: InputCounts) -> list[str]:
    """Say in one sentence what a run takes before it starts, then what is likely to go wrong.

    Raises:
        ConfigError: the weights do not fit on the GPU of this machine.
    """
    gpu = None if config.model.device == "cpu" else detect_local_gpu(config.model.device)
    planned = build_static_plan(config, algorithm, gpu, counts)
    if planned.speed and (problem := describe_memory_shortage(planned, of_weights=True)):
        raise ConfigError(problem)
    processes = int(os.environ.get("WORLD_SIZE", "1"))  # torchrun and accelerate set it

    def get_seconds(plan: Plan) -> float:
        return sum(estimate_stage_seconds(plan, stage, processes) for stage in plan.stages)

    return [format_summary(planned, get_seconds), *(f"warning: {line}" for line in list_warnings(planned))]


def _clusters(args: Namespace) -> list[Cluster]:
    """Read the clusters to plan for, after a single process. Empty if there are none."""
    machines = args.nodes or [1] * len(args.processes)
    if len(machines) != len(args.processes):
        raise ConfigError("--nodes needs one number for each of --processes: --processes 8 64 --nodes 1 8")
    if args.bandwidth <= 0:
        raise ConfigError(f"--bandwidth is {args.bandwidth:g}; it must be above 0")
    clusters = [Cluster(*pair) for pair in zip(args.processes, machines, strict=True)]
    for processes, nodes in clusters:
        if not 1 <= nodes <= processes:
            raise ConfigError(f"{processes} processes on {nodes} machines: each machine needs at least one process")
    return clusters if not clusters or Cluster(1) in clusters else [Cluster(1), *clusters]


def table(plan: Plan) -> Table:
    """Build a table of the run's stages, and their sum."""
    times = {stage: [format_estimate(seconds)] if plan.speed else [] for stage, seconds in plan.seconds.items()}
    rows = Table()
    for column in ("", plan.noun, "scorings", "steps", "passes", "round 1", *(["time"] if plan.speed else [])):
        rows.add_column(column, justify="right" if column else "left", no_wrap=True)
    first = {stage: work.passes for stage, work in plan.rounds[1].work.items()}
    for stage, work in plan.stages.items():
        numbers = (work.images, work.scorings, work.steps, work.passes, first.get(stage, 0))
        rows.add_row(stage, *(_short(number) if number else "" for number in numbers), *times[stage])
    sums = sum(work.passes for work in plan.stages.values()), sum(first.values())
    total = [format_estimate(plan.total_seconds)] if plan.speed else []
    rows.add_row("total", "", "", "", *map(_short, sums), *total, style="bold")
    return rows


def _short(number: int) -> str:
    """Format a count with at most 6 characters, so that the table fits into a terminal: `64,512`, `100k`, `2.04M`."""
    if number < 100_000:
        return f"{number:,}"
    return f"{number / 1e3:.0f}k" if number < 999_500 else f"{number / 1e6:.{2 if number < 1e8 else 0}f}M"


def format_plan_details(plan: Plan) -> list[str]:
    """Describe everything that the table does not show, one line each."""
    config, rounds, first = plan.config, len(plan.rounds) - 1, plan.rounds[1].report
    samples, evaluation = config.sampling.samples_per_prompt, config.evaluation
    scales = ", ".join(f"{scale:g}" for scale in evaluation.guidance_scales or [])
    noun = plan.noun
    rows = "tokens through the model" if noun == "texts" else "rows through the denoiser"
    own = "of your own examples" if config.data else "prompts with seeds"
    evaluated = sum("evaluate" in made.work for made in plan.rounds)
    shown = [
        f"rounds: {rounds}, each of {first.requested // samples} prompts x {samples} = {first.requested} {noun}"
        if first.requested
        else f"rounds: {rounds}, each on {first.selected} {own}",
        f"evaluations: {evaluated}, including the base model's, on {plan.held_out} prompts x "
        f"{evaluation.seeds_per_prompt}{scales and f', at guidance {scales}'}",
        f"passes: {rows}, as in the run's ledger and `budget`, where those with gradients count three times",
        "round 1: passes of the first round",
    ]
    if plan.best_case:
        fewest = sum(work.passes for work in plan.best_case.stages.values())
        shown.append(
            "calibrate: the run chooses sampling.pruning; the table assumes none, and the cheapest schedule takes "
            f"{_short(fewest)} passes in total"
        )
    if config.prompts.writer:
        shown.append("write: prompts that a language model writes; their tokens do not count as passes")
    if plan.stop_reason:
        shown.append(f"the run ends after {rounds} of {config.rounds} rounds: {plan.stop_reason}")
    if evaluation.plateau_rounds is not None:
        shown.append(f"the run may end earlier, on a plateau of {evaluation.plateau_rounds} evaluations")
    if not any(made.report.selected for made in plan.rounds):
        shown.append("nothing would be selected from standard normal rewards: check the algorithm's thresholds")
    return shown


# -- on several processes


class Cluster(NamedTuple):
    """Processes, one for each GPU, on machines in a network."""

    processes: int
    machines: int = 1


def processes_table(plan: Plan, clusters: Sequence[Cluster], bandwidth: float) -> Table:
    """Build a table of the run's estimated time on each cluster, with a `bandwidth` in Gbit/s between machines."""
    rows = Table("processes")
    for cluster in clusters:
        rows.add_column(f"{cluster.processes:,}", justify="right")
    rows.add_row("machines", *(str(cluster.machines) for cluster in clusters))
    stages = {
        stage: [estimate_stage_seconds(plan, stage, cluster.processes) for cluster in clusters] for stage in plan.stages
    }
    stages["exchange"] = [estimate_all_reduce_seconds(plan, cluster, bandwidth) for cluster in clusters]
    for stage, seconds in stages.items():
        rows.add_row(stage, *(format_estimate(s) if s else "" for s in seconds))
    totals = [sum(seconds) for seconds in zip(*stages.values(), strict=True)]
    rows.add_row("total", *map(format_estimate, totals), style="bold")
    rows.add_row("speedup", *(f"{plan.total_seconds / total:.1f}x" for total in totals))
    return rows


def processes_lines(plan: Plan, clusters: Sequence[Cluster], bandwidth: float) -> list[str]:
    """Describe what does not shrink with the number of processes, one line each."""
    most, parts = max(cluster.processes for cluster in clusters), {stage: _parts(plan, stage) for stage in plan.stages}
    return [
        *(f"{stage}: at most {n} processes have work, because {why}" for stage, (n, why) in parts.items() if n < most),
        f"exchange: {format_bytes(_gradients(plan))} of gradients in each step, between machines with {bandwidth:g} "
        "Gbit/s (--bandwidth) and no latency; within a machine it is not counted",
    ]


def estimate_stage_seconds(plan: Plan, stage: str, processes: int) -> float:
    """The estimated duration of a stage on several processes. What does not divide evenly is rounded up."""
    count, _ = _parts(plan, stage)
    return plan.seconds[stage] * math.ceil(count / processes) / count


def estimate_all_reduce_seconds(plan: Plan, cluster: Cluster, bandwidth: float) -> float:
    """The time to add up the gradients of all steps over the network.

    In a ring of n processes, each link carries 2 (n - 1) / n times the gradients (Patarasuk and Yuan 2009).
    """
    steps = sum(work.steps for work in plan.stages.values()) if cluster.machines > 1 else 0
    return steps * 8 * 2 * (cluster.processes - 1) / cluster.processes * _gradients(plan) / (1e9 * bandwidth)


def _gradients(plan: Plan) -> int:
    """Bytes of the gradients of a step: 4 for each trained parameter."""
    return 4 * plan.speed.parameters if plan.speed else 0


def _parts(plan: Plan, stage: str) -> tuple[int, str]:
    """The number of parts that processes share in a round or step of this stage, and what they are."""
    images, size = (
        max(made.work[stage].images for made in plan.rounds if stage in made.work),
        plan.config.sampling.batch_size,
    )
    if stage == "train":
        return (rows := plan.config.training.batch_size), f"a step has {rows} rows (training.batch_size)"
    if stage == "write":
        return 1, "one process writes the prompts"
    if stage == "score":
        return images, f"a round has {images} samples"
    if stage in ("calibrate", "audit"):
        prompts = images // plan.config.sampling.samples_per_prompt
        return prompts, f"each takes whole prompts, of {prompts} in a round"
    if stage == "judge":
        return images, f"it has {images} held-out pairs"
    scales = len(plan.config.evaluation.guidance_scales or [1.0]) if stage == "evaluate" else 1
    batches = max(1, math.ceil(images / scales / size))  # calibration may leave nothing to sample
    return batches, f"it has {batches} batches (sampling.batch_size)"
