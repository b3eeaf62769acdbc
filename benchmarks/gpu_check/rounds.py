"""Time the first rounds of `raftdiff train`, beside the estimates of `raftdiff plan`.

The command is stopped from outside, so it chooses its settings as for a run of full length. Round 0 is all that comes
before the first round, with a shorter evaluation of the base model.
"""

from __future__ import annotations

import time
from collections import Counter
from contextlib import ExitStack, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch
from huggingface_hub.constants import HF_HUB_CACHE

from benchmarks.measure import IS_SIMULATED
from raftdiff.cli import runs
from raftdiff.cli.main import main as run_command
from raftdiff.core.errors import TrainingError
from raftdiff.core.types import RoundReport
from raftdiff.loop.rounds import run_rounds
from raftdiff.loop.run import Run
from raftdiff.pipelines.diffusion.prompts.arguments import get_denoiser_input
from raftdiff.planning.plan import MEASUREMENT_STAGES, Plan
from raftdiff.planning.planner import plan_run
from raftdiff.runtime.patching import patch_attribute

from .part import Part
from .random_weights import write_random_hub
from .stage_timer import StageTimer
from .tables import print_beside_bare, print_round

DEFAULTS = {
    "tracker": "none",
    "strict_checks": "false",  # a check that fails is reported with its figure
    "evaluation.num_interim_prompts": "4",
    "evaluation.early_stopping": "false",  # the rewards are random
}
REPORTED_SECTIONS = {"model", "sampling", "training"}
COST_STAGES = {"score held-out": "evaluate"}  # stages of the display that the run records under another name


class _Finished(BaseException):
    """Stops the command after the last round to measure."""


def measure(part: Part) -> None:
    defaults = DEFAULTS | {"output": str(part.output)}
    config = part.load_config(defaults)
    start = time.perf_counter()
    write_random_hub(Path(HF_HUB_CACHE), config.model)
    part.save(seconds_to_write_weights=time.perf_counter() - start)
    torch.cuda.empty_cache()
    plan = plan_run(config, probe=False)
    if plan.speed:
        part.save(planned_run={"seconds": plan.seconds | plan.overhead_seconds, "peak_gb": plan.speed.peak_bytes / 1e9})

    observer = _Observer(part, plan)
    with ExitStack() as stack:
        if not IS_SIMULATED:
            torch.cuda.utilization()  # raises here, and not in a thread, if nvidia-ml-py is missing
            stack.enter_context(observer.timer.poll_utilization())
        stack.enter_context(patch_attribute(runs, "run_rounds", observer.run_rounds))
        stack.enter_context(suppress(_Finished))
        exit_code = run_command(part.build_command(defaults))
        raise TrainingError(f"`raftdiff train` ended with code {exit_code} before the last round to measure")
    print_beside_bare(part.read_report())


class _Observer:
    """Takes the place of a run's display, and passes everything on to it."""

    def __init__(self, part: Part, plan: Plan):
        self.timer = StageTimer("load")
        self._part = part
        self._plan = plan
        self._rounds: list[dict[str, Any]] = []
        self._profiler: torch.profiler.profile | None = None
        self._stage_marker = ExitStack()

    def run_rounds(self, run: Run, **options: Any) -> None:
        """Run the rounds that the command has prepared."""
        self._run = run
        self._part.save(settings=run.config.model_dump(mode="json", include=REPORTED_SECTIONS, exclude_none=True))
        if run.policy.modality == "image":
            run.policy.denoiser.register_forward_pre_hook(self._count_batch, with_kwargs=True)
        run_rounds(replace(run, display=self), **options)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._run.display, name)

    @torch.compiler.disable
    def _count_batch(self, module: torch.nn.Module, args: tuple, kwargs: dict[str, Any]) -> None:
        self.timer.count_batch(len(get_denoiser_input(args, kwargs)))

    def stage(self, round: int, name: str, total: int) -> None:
        self.timer.start_stage(COST_STAGES.get(name, name))
        if self._profiler:
            self._stage_marker.close()
            self._stage_marker.enter_context(torch.profiler.record_function(name))
        self._run.display.stage(round, name, total)

    def on_round_end(self, report: RoundReport) -> None:
        figures = self.timer.end_round(report.costs)
        self._run.display.on_round_end(report)
        if self._profiler:
            self._write_trace(self._profiler)
            raise _Finished

        self._save_round(report, figures)
        if report.round < self._part.num_rounds:
            return
        if self._part.trace_folder is None:
            raise _Finished
        activities = [torch.profiler.ProfilerActivity.CPU] if IS_SIMULATED else torch.profiler.supported_activities()
        self._profiler = torch.profiler.profile(activities=activities)
        self._profiler.start()

    def _save_round(self, report: RoundReport, figures: dict[str, Any]) -> None:
        if self._plan.speed:
            for stage, seconds in get_planned_seconds(self._plan, report.round).items():
                figures["stages"].setdefault(stage, {})["planned_seconds"] = seconds
            figures["planned_peak_gb"] = self._plan.speed.peak_bytes / 1e9
        counts = {"round": report.round, "samples": report.requested, "trained_on": report.selected}
        self._rounds.append(counts | figures)
        self._part.save(
            rounds=self._rounds,
            checks=[{"name": check.name, "outcome": check.outcome, "value": check.value} for check in self._run.checks],
            num_out_of_memory=torch.cuda.memory_stats()["num_ooms"],
        )
        print_round(self._rounds[-1])

    def _write_trace(self, profiler: torch.profiler.profile) -> None:
        assert self._part.trace_folder is not None
        self._stage_marker.close()
        profiler.stop()
        self._part.trace_folder.mkdir(parents=True, exist_ok=True)
        profiler.export_chrome_trace(str(self._part.trace_folder / f"{self._part.target}.json.gz"))


def get_planned_seconds(plan: Plan, round: int) -> dict[str, float]:
    """Return a round's share of the planned time of each stage, under the names that a run records."""
    total_seconds = plan.seconds
    seconds: Counter[str] = Counter()
    for stage, work in plan.rounds[round].work.items():
        total = plan.stages[stage]
        fraction = work.passes / total.passes if total.passes else work.images / total.images
        seconds["train" if stage in MEASUREMENT_STAGES else stage] += fraction * total_seconds[stage]
    return dict(seconds)
