"""`raftdiff doctor --tune`: measure which settings make a run fastest on this machine.

`raftdiff plan` estimates the time of the run with each choice. A faster choice is kept, and the next one is measured on
top of it, so the recommended settings were measured together.
"""

from __future__ import annotations

import gc
import math
import os
import signal
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from importlib.util import find_spec
from threading import Timer

import torch
import yaml

from raftdiff.assembly.build import build
from raftdiff.assembly.checks import build_algorithm
from raftdiff.config.overrides import override_config
from raftdiff.config.schema import RunConfig
from raftdiff.core.errors import RaftdiffError, truncate
from raftdiff.core.reward import Reward
from raftdiff.planning.plan import Plan
from raftdiff.planning.probe import build_measured_plan
from raftdiff.reporting.tables import format_bytes
from raftdiff.reward_models.function import DifferentiableFunction, FunctionReward
from raftdiff.runtime.interrupts import Interrupted
from raftdiff.runtime.terminal import Table

MIN_SPEEDUP = 1.05  # to keep a choice; smaller differences are noise

Choice = tuple[str, int | str]
"""A setting and a value: `("sampling.batch_size", 16)`."""


@dataclass(frozen=True, kw_only=True)
class Measurement:
    """The plan of a run with a choice on top of those kept before."""

    choice: Choice | None
    """None for the settings as they were given."""
    plan: Plan | None = None
    note: str = ""
    """Why there is no plan."""
    kept: bool = False


def tune(config: RunConfig, seconds: float, on_choice: Callable[[str], None]) -> list[Measurement]:
    """Measure the `list_choices` for a run one after the other, up to a time limit.

    Args:
        config: the settings of the run.
        seconds: the time limit for all measurements.
        on_choice: called with a description of each choice before it is measured.

    Returns:
        The measurement of the unchanged settings, followed by one for each choice.

    Raises:
        RaftdiffError: the unchanged run fails, or cannot be measured within the time limit.
    """
    measured: list[Measurement] = []
    pending: list[Choice | None] = [None, *list_choices(config)]
    best_seconds = math.inf
    try:
        with _time_limit(seconds):
            while pending:
                on_choice(format_choice(pending[0]))
                try:
                    changed = _apply_choice(config, pending[0])
                    plan = _plan(changed)
                except (RaftdiffError, torch.OutOfMemoryError) as error:
                    if not measured:
                        raise
                    measured.append(Measurement(choice=pending.pop(0), note=truncate(str(error))))
                    continue
                kept = plan.total_seconds * MIN_SPEEDUP < best_seconds
                if kept:
                    config = changed
                    best_seconds = plan.total_seconds
                measured.append(Measurement(choice=pending.pop(0), plan=plan, kept=kept))
    except TimeoutError:
        if not measured:
            raise RaftdiffError(f"the run was not measured within {seconds:.0f} seconds; set more --minutes") from None
    return measured + [Measurement(choice=choice, note="no time left; set more --minutes") for choice in pending]


def list_choices(config: RunConfig) -> list[Choice]:
    """List what may make a run faster on this machine. Compiling takes longest, so it comes last."""
    model = config.model
    training = config.training
    choices: list[Choice] = []
    for factor in (2, 4):
        choices.append(("sampling.batch_size", factor * config.sampling.batch_size))
    micro_batch_size = training.micro_batch_size or training.batch_size
    for size in (2 * micro_batch_size, micro_batch_size // 2):
        if 0 < size <= training.batch_size:
            choices.append(("training.micro_batch_size", size))
    if torch.cuda.is_available() and model.device != "cpu":
        for backend, package in (("xformers", "xformers"), ("flash", "flash_attn")):
            if find_spec(package):
                choices.append(("model.attention", backend))
        if model.modality == "image":
            choices.append(("model.channels_last", not model.channels_last))
    choices.append(("model.compile", not model.compile))
    return choices


def format_choice(choice: Choice | None) -> str:
    """Format a choice as a line of YAML, such as `sampling.batch_size: 16`."""
    if choice is None:
        return "as configured"
    setting, value = choice
    return yaml.safe_dump({setting: value}).strip()


def build_speedup_table(measured: Sequence[Measurement]) -> Table:
    """Build a table of each choice's speedup over the unchanged settings, from the result of `tune`."""
    baseline = measured[0].plan
    assert baseline is not None and baseline.speed is not None
    table = Table()
    for column in ("setting", "sampling", "training", "run", "memory", ""):
        table.add_column(column, no_wrap=True)
    for measurement in measured:
        plan = measurement.plan
        if plan is None or plan.speed is None:
            continue
        cells = [format_choice(measurement.choice)]
        for stage in ("sample", "train"):
            cells.append(_format_speedup(baseline.speed.seconds.get(stage), plan.speed.seconds.get(stage)))
        cells.append(_format_speedup(baseline.total_seconds, plan.total_seconds))
        # Without a GPU, the peak is that of the process, which cannot be reset between choices.
        cells.append(format_bytes(plan.speed.peak_bytes) if plan.speed.memory else "")
        cells.append("kept" if measurement.kept and measurement.choice else "")
        table.add_row(*cells)
    return table


def format_tuned_settings(measured: Sequence[Measurement]) -> str:
    """Format the kept choices as YAML for a configuration file, or return "" if there are none."""
    sections: dict[str, dict[str, int | str]] = {}
    for measurement in measured:
        if measurement.kept and measurement.choice is not None:
            setting, value = measurement.choice
            section, key = setting.split(".")
            sections.setdefault(section, {})[key] = value
    return yaml.safe_dump(sections, default_flow_style=None).strip() if sections else ""


def _format_speedup(before: float | None, now: float | None) -> str:
    return f"{before / now:.2f}x" if before and now else ""


def _apply_choice(config: RunConfig, choice: Choice | None) -> RunConfig:
    if choice is None:
        return config
    setting, value = choice
    section, key = setting.split(".")
    return override_config(config, format_choice(choice), **{section: {key: value}})


def _plan(config: RunConfig) -> Plan:
    """Estimate the time of a run without its rewards, which no choice makes faster."""
    gc.collect()  # frees the previous choice's model
    if torch.cuda.is_available():
        torch.cuda.empty_cache()
        torch.cuda.reset_peak_memory_stats()
    config = config.model_copy(update={"tracker": "none", "references": None})
    needs_gradients = build_algorithm(config).trains_on == "rollouts"
    dummy_rewards: dict[str, Reward] = {}
    for reward in (*config.rewards, *config.evaluation.held_out_rewards):
        name = reward.name
        if needs_gradients:
            dummy_rewards[name] = DifferentiableFunction(lambda images, prompts: images.mean((1, 2, 3)), name)
        else:
            dummy_rewards[name] = FunctionReward(lambda outputs, prompts: list(range(len(outputs))), name)
    return build_measured_plan(build(config, rewards=dummy_rewards))


@contextmanager
def _time_limit(seconds: float) -> Iterator[None]:
    """Context manager that raises TimeoutError after `seconds`. It sends SIGTERM, which also interrupts compilation."""

    def interrupt(signum: int, frame: object) -> None:
        raise Interrupted(signum)

    deadline = time.monotonic() + seconds
    timer = Timer(seconds, os.kill, (os.getpid(), signal.SIGTERM))
    previous_handler = signal.signal(signal.SIGTERM, interrupt)
    timer.start()
    try:
        yield
    except Interrupted:
        if time.monotonic() < deadline:
            raise
        raise TimeoutError from None
    finally:
        timer.cancel()
        signal.signal(signal.SIGTERM, previous_handler)
