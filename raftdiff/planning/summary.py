"""Summarize a plan in words, and warn about likely problems."""

from __future__ import annotations

import math
from collections.abc import Callable
from operator import attrgetter

from raftdiff.assembly.devices import can_offload
from raftdiff.assembly.resolve import trains_on_references
from raftdiff.core.registry import MODELS
from raftdiff.functional.round_size import compute_round_size
from raftdiff.reporting.formatting import format_bytes, format_estimate, format_estimate_range

from .plan import Plan

TIME_TOLERANCE = 1 / 3  # if the final evaluation can add more than this fraction of the time, a range is shown

# Thresholds of the warnings.
MIN_UPDATES = 100
MIN_UPDATES_WITH_DRIFT = 32  # such a run makes up for fewer steps with larger ones
MAX_REPEATS = 20  # of a training example
MAX_EVALUATION_FRACTION = 1 / 2  # of all passes
MAX_SAMPLES_PER_ROUND = 2000


def format_summary(plan: Plan, processes: int = 1) -> str:
    """Summarize a plan in one sentence.

    Returns:
        For example `On an RTX 4090: about 3 h, 17 GB of 24, 9.5 GB of RAM, 12 GB of disk, 2,048 images, 256 updates.`
    """
    prefix = ""
    items = []
    if speed := plan.speed:
        prefix = f"On {speed.device}: "
        items.append(_format_time(plan, processes))
        capacity = f"{speed.memory / 1e9:.0f}" if speed.memory else "memory"
        items.append(f"{_format_size(speed.peak_bytes)} of {capacity}")
        if speed.host_bytes:
            items.append(f"{_format_size(speed.host_bytes)} of RAM")
        items.append(f"{_format_size(sum(plan.disk_bytes))} of disk")
    return f"{prefix}{', '.join([*items, *_list_work(plan)])}."


def describe_plan(plan: Plan) -> list[str]:
    """Describe the work, time and memory of a plan in full sentences, for the app."""
    rounds = format_count(plan, count_rounds)
    work = f"The run has {rounds} round{'s' * (rounds != '1')}, with {' and '.join(_list_work(plan))}."
    speed = plan.speed
    if speed is None:
        return [work, "Its time is not known until you measure it."]
    memory = f"{_format_size(speed.peak_bytes)} of {'GPU memory' if speed.memory else 'memory'}"
    if speed.host_bytes:
        memory += f", {_format_size(speed.host_bytes)} of RAM"
    disk = _format_size(sum(plan.disk_bytes))
    time = f"On {speed.device}, it takes {_format_time(plan, 1)}."
    return [work, time, f"It needs {memory} and {disk} of disk.", f"These figures are {speed.source}."]


def format_count(plan: Plan, count: Callable[[Plan], int]) -> str:
    """Format a count, or its range if the run stops once it has converged."""
    low, high = count(plan.shortest), count(plan)
    return f"{high:,}" if low == high else f"{low:,} to {high:,}"


def count_rounds(plan: Plan) -> int:
    """Count the rounds that train."""
    return len(plan.rounds) - 1


def _count_samples(plan: Plan) -> int:
    return sum(round_plan.report.requested for round_plan in plan.rounds if "sample" in round_plan.work)


def _list_work(plan: Plan) -> list[str]:
    if "sample" not in plan.stages:
        return [_format_updates(plan)]
    return [f"{format_count(plan, _count_samples)} {plan.noun}", _format_updates(plan)]


def _format_time(plan: Plan, processes: int) -> str:
    """Format the time of a run, and how much of the run fits into its time limit."""
    minutes = plan.config.minutes
    limit_s = 60 * (minutes or math.inf)
    min_s = plan.shortest.total_seconds / processes
    seconds = plan.total_seconds / processes
    max_s = seconds + plan.further_seconds / processes
    if limit_s < seconds and plan.shortest is not plan:
        num_rounds = max(1, round(count_rounds(plan) * limit_s / seconds))
        return f"at most {minutes:g} min, for up to {num_rounds} round{'s' * (num_rounds > 1)}"
    whole_time = f"about {format_estimate(seconds)}"
    if max_s > (1 + TIME_TOLERANCE) * min_s:
        whole_time = f"about {format_estimate_range(min_s, max_s)}"
    if not limit_s < seconds:  # also if the time is not known
        return whole_time
    return f"{minutes:g} min for about {limit_s / seconds:.0%} of the run, all of which takes {whole_time}"


def _format_updates(plan: Plan) -> str:
    count = format_count(plan, attrgetter("num_updates"))
    return f"{count} update{'s' * (count != '1')}"


def _format_size(num_bytes: float) -> str:
    """Format a size, without decimals from 10 GB on."""
    return f"{num_bytes / 1e9:.0f} GB" if num_bytes >= 9.5e9 else format_bytes(num_bytes)


def list_warnings(plan: Plan) -> list[str]:
    """Return one line for each likely problem of a run, with its remedy."""
    warnings = []
    speed = plan.speed
    if speed and speed.memory and speed.peak_bytes > speed.memory:
        warnings.append(describe_memory_shortage(plan))
    if speed and speed.host_bytes > speed.host_memory:
        remedy = "set model.offload: components, or " if _can_offload_more(plan) else ""
        warnings.append(
            f"the run needs about {_format_size(speed.host_bytes)} of RAM, and this machine has "
            f"{_format_size(speed.host_memory)}: {remedy}add RAM or swap (docs/gpu.md#host-memory)"
        )
    evaluation_s = _estimate_required_evaluations(plan)
    if evaluation_s > MAX_EVALUATION_FRACTION * 60 * (plan.config.minutes or math.inf):
        warnings.append(
            f"the evaluations at the start and the end take about {format_estimate(evaluation_s)} of the "
            f"{plan.config.minutes:g} minutes: raise minutes, or use fewer evaluation.prompts or seeds_per_prompt"
        )
    if plan.config.model.path in MODELS.names():
        return warnings  # the thresholds below are for large models, not for the built-in toy models

    if _may_undo_distillation(plan):
        warnings.append(
            f"if the model is distilled to {plan.config.sampling.num_inference_steps} steps, "
            f"{plan.config.algorithm.name} can undo that and blur its images: train its undistilled version, or set "
            "model.training_adapter (docs/few-step-models.md)"
        )
    min_updates = MIN_UPDATES_WITH_DRIFT if plan.config.training.follows_drift else MIN_UPDATES
    if plan.optimizer_steps < min_updates:
        updates = _format_updates(plan)
        warnings.append(
            f"the model changes little in {updates}: raise rounds, prompts.per_round or training.epochs, or lower "
            "training.batch_size"
        )
    repeats = _count_repeats(plan)
    # A few examples of a subject are repeated often, and are still quick to learn. The evaluation looks for copies.
    learns_subject = plan.data > 0 and trains_on_references(plan.config, plan.algorithm)
    if repeats > MAX_REPEATS and not learns_subject:
        warnings.append(
            f"each row is trained on {repeats:.0f} times, and the model may memorize it: lower training.epochs or "
            "steps, or use more prompts or data"
        )
    evaluation_passes = sum(work.passes for stage, work in plan.stages.items() if stage in ("evaluate", "final"))
    evaluation_fraction = evaluation_passes / max(1, plan.total_passes)
    if evaluation_fraction > MAX_EVALUATION_FRACTION and not learns_subject:
        warnings.append(
            f"evaluations take {evaluation_fraction:.0%} of all passes: raise evaluation.every, or lower "
            "evaluation.seeds_per_prompt"
        )
    num_samples = plan.rounds[1].report.requested
    if plan.config.prompts.per_round is None and num_samples >= MAX_SAMPLES_PER_ROUND:
        warnings.append(
            f"each round takes all {plan.prompts:,} prompts, so {num_samples:,} {plan.noun}: set prompts.per_round"
        )
    return warnings


def _may_undo_distillation(plan: Plan) -> bool:
    """Return whether a model that is sampled like a distilled one is trained with the plain denoising loss."""
    has_plain_loss = not (plan.algorithm.trains_on_sampling_steps or plan.algorithm.baseline)
    return has_plain_loss and plan.config.sampling.is_distilled and not plan.config.model.training_adapter


def _estimate_required_evaluations(plan: Plan) -> float:
    """Return the seconds of the evaluations that no time limit shortens, or NaN if they are not known."""
    seconds = plan.seconds
    fraction_of_images = plan.rounds[0].work["evaluate"].images / plan.stages["evaluate"].images
    return 2 * fraction_of_images * seconds["evaluate"] + seconds.get("final", 0.0) + seconds.get("full size", 0.0)


def _count_repeats(plan: Plan) -> float:
    """Return how often the run trains on an example, on average."""
    total_rows = 0
    num_examples = 0
    for round_plan in plan.rounds[1:]:
        report = round_plan.report
        total_rows += compute_round_size(plan.config.training, report.selected, min_steps=1).num_rows
        has_new_examples = "sample" in round_plan.work or plan.algorithm.trains_on == "prompts"
        if report.round == 1 or has_new_examples:
            num_examples += report.selected
    return total_rows / max(1, num_examples)


def describe_memory_shortage(plan: Plan) -> str:
    """Describe why a run does not fit on its GPU.

    Returns:
        One line with the problem and its remedies, the most useful first.
    """
    speed = plan.speed
    assert speed is not None
    if speed.weights_bytes > speed.memory:
        problem = f"the weights alone need {format_bytes(speed.weights_bytes)}, more than {speed.device} has"
    elif speed.single_bytes > speed.memory:
        problem = f"batches of one need about {format_bytes(speed.single_bytes)}, more than {speed.device} has"
    else:
        problem = f"{speed.device} has less memory, so batches are halved until they fit"

    config = plan.config
    remedies = []
    if plan.algorithm.needs_reward_gradients and not config.model.vae_tiling:
        remedies.append("set model.vae_tiling: true")
    if _can_offload_more(plan):
        remedies.append("set model.offload: components")
    if not config.model.quantization:
        remedies.append("set model.quantization: nf4")
    if not config.model.gradient_checkpointing:
        remedies.append("set model.gradient_checkpointing: true")
    remedies.append("lower model.height and model.width")
    if speed.single_bytes <= speed.memory:
        if (config.training.micro_batch_size or config.training.max_batch_size) > 1:
            remedies.append("set training.micro_batch_size: 1")
        if config.sampling.batch_size > 1:
            remedies.append("lower sampling.batch_size")
    return f"{problem}: {', then '.join(remedies)}"


def _can_offload_more(plan: Plan) -> bool:
    return can_offload(plan.config) and plan.config.model.offload != "components"
