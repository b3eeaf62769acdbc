"""The answer of `raftdiff plan` to a person: one sentence, and a line for each thing that is likely to go wrong."""

from __future__ import annotations

from collections.abc import Callable

from raftdiff.assembly.devices import can_offload
from raftdiff.core.registry import MODELS
from raftdiff.loop.training import count_steps_and_rows
from raftdiff.reporting.tables import format_bytes, format_estimate

from .plan import Plan

FEW_UPDATES = 100
MANY_REPEATS = 20  # of a training row
LARGE_EVALUATION = 1 / 4  # of all passes
LARGE_ROUND = 2000  # images


def format_summary(plan: Plan, get_seconds: Callable[[Plan], float] = lambda plan: plan.total_seconds) -> str:
    """`On an RTX 4090: about 3 h, 17 GB of 24, 9.5 GB of RAM, 12 GB of disk, 2,048 images, 256 updates.`

    Args:
        get_seconds: returns the time of a plan, if it is not that of one process.
    """
    stages, parts, where = plan.stages, [], ""
    if speed := plan.speed:
        where = f"On {speed.device}: "
        total = f" of {speed.memory / 1e9:.0f}" if speed.memory else " of memory"
        parts = [f"about {format_time_range(plan, get_seconds)}"]
        parts.append(f"{_rounded(speed.peak_bytes)}{total}")
        if speed.host_bytes:
            parts.append(f"{_rounded(speed.host_bytes)} of RAM")
        parts.append(f"{_rounded(sum(plan.disk_bytes))} of disk")
    if "sample" in stages:
        num_samples = sum(made.report.requested for made in plan.rounds if "sample" in made.work)
        parts.append(f"{num_samples:,} {plan.noun}")
    return f"{where}{', '.join(parts)}, {_updates(count_optimizer_steps(plan))}."


def format_time_range(plan: Plan, get_seconds: Callable[[Plan], float]) -> str:
    """Format the time of a run: `3 h`, or `2 h to 7 h` if it depends on calibration.

    Args:
        plan: the plan of the run.
        get_seconds: returns the time of a plan.
    """
    times = sorted(get_seconds(case) for case in (plan.best_case, plan) if case)
    return " to ".join(dict.fromkeys(format_estimate(seconds) for seconds in times))


def _updates(count: int) -> str:
    return "1 update" if count == 1 else f"{count:,} updates"


def _rounded(count: float) -> str:
    return f"{count / 1e9:.0f} GB" if count >= 9.5e9 else format_bytes(count)


def count_optimizer_steps(plan: Plan) -> int:
    """The number of optimizer steps in the whole run."""
    return sum(work.steps for work in plan.stages.values())


def list_warnings(plan: Plan) -> list[str]:
    """What is likely to go wrong, one line each. The embedded models' settings were chosen by measurements."""
    config, first, found = plan.config, plan.rounds[1].report, []
    if plan.speed and plan.speed.memory and (problem := describe_memory_shortage(plan)):
        found.append(problem)
    if plan.speed and plan.speed.host_bytes > plan.speed.host_memory:
        remedy = "set model.offload: components, or " if _can_offload_more(plan) else ""
        found.append(
            f"the run needs about {_rounded(plan.speed.host_bytes)} of RAM, and this machine has "
            f"{_rounded(plan.speed.host_memory)}: {remedy}add RAM or swap (docs/gpu.md#host-memory)"
        )
    if config.model.path in MODELS.names():
        return found
    if (steps := count_optimizer_steps(plan)) < FEW_UPDATES:
        found.append(
            f"the model changes little in {_updates(steps)}: raise rounds, prompts.per_round or training.epochs"
        )
    chosen = [made for made in plan.rounds[1:] if "sample" in made.work] or plan.rounds[1:2]
    rows = sum(count_steps_and_rows(config.training, made.report.selected)[1] for made in plan.rounds[1:])
    if (repeats := rows / max(1, sum(made.report.selected for made in chosen))) > MANY_REPEATS:
        found.append(
            f"each row is trained on {repeats:.0f} times, and the model may memorize it: lower training.epochs or "
            "steps, or use more prompts or data"
        )
    passes = {stage: work.passes for stage, work in plan.stages.items()}
    if (share := passes["evaluate"] / max(1, sum(passes.values()))) > LARGE_EVALUATION:
        found.append(
            f"evaluations take {share:.0%} of all passes: raise evaluation.every, or lower evaluation.seeds_per_prompt"
        )
    if config.prompts.per_round is None and first.requested >= LARGE_ROUND:
        found.append(
            f"each round takes all {plan.prompts:,} prompts, so {first.requested:,} {plan.noun}: set prompts.per_round"
        )
    return found


def describe_memory_shortage(plan: Plan, *, of_weights: bool = False) -> str:
    """Say what to lower if the GPU has too little memory, or return an empty text.

    Args:
        of_weights: only if the weights alone do not fit.
    """
    speed = plan.speed
    assert speed is not None
    if speed.weights_bytes > speed.memory:
        problem = f"the weights alone need {format_bytes(speed.weights_bytes)}, more than {speed.device} has"
    elif of_weights or speed.peak_bytes <= speed.memory:
        return ""
    elif speed.single_bytes > speed.memory:
        problem = f"batches of one need about {format_bytes(speed.single_bytes)}, more than {speed.device} has"
    else:
        problem = f"{speed.device} has less memory, so batches are halved until they fit"
    return f"{problem}: {', then '.join(remedies(plan, batches=speed.single_bytes <= speed.memory))}"


def _can_offload_more(plan: Plan) -> bool:
    return can_offload(plan.config, plan.algorithm) and plan.config.model.offload != "components"


def remedies(plan: Plan, *, batches: bool) -> list[str]:
    """What lowers the memory of a run, the most useful first. `batches` says whether smaller ones can be enough."""
    config, model, training = plan.config, plan.config.model, plan.config.training
    found = ["set model.offload: components"] if _can_offload_more(plan) else []
    found += [] if model.quantization else ["set model.quantization: nf4"]
    found += [] if model.gradient_checkpointing else ["set model.gradient_checkpointing: true"]
    found.append("lower model.height and model.width")
    if batches and (training.micro_batch_size or training.batch_size) > 1:
        found.append("set training.micro_batch_size: 1")
    return [*found, "lower sampling.batch_size"] if batches and config.sampling.batch_size > 1 else found
