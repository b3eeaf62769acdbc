"""A run: its objects, and the state that its stages share."""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field, replace
from functools import cached_property
from pathlib import Path
from typing import Protocol

import torch
from accelerate import Accelerator

from raftdiff.config.loading import dump_config
from raftdiff.config.schema import RunConfig
from raftdiff.core.algorithm import Algorithm
from raftdiff.core.policy import Policy, Sampler
from raftdiff.core.reward import Features, WeightedReward
from raftdiff.core.types import Example, Prompt, RoundReport, StageCost
from raftdiff.functional.verdict import Verdict, choose_export_round, compute_run_verdict, find_best_held_out
from raftdiff.reporting.tracking import TrackFn, no_op_tracker
from raftdiff.runtime.cost_tracker import CostTracker, TimeBudget
from raftdiff.runtime.interrupts import StopRequest
from raftdiff.runtime.sharding import gather_to_cpu, should_shard
from raftdiff.storage import shared_files
from raftdiff.storage.checkpoints import Checkpoint, CheckpointManager
from raftdiff.storage.lock import RunLock
from raftdiff.storage.remote_copy import RemoteCopy
from raftdiff.storage.samples import SampleStore, open_evaluation_store
from raftdiff.storage.tensor_files import get_write_order

from .training import Trainer

logger = logging.getLogger(__name__)

REPORTING = 0.05  # of a run's time; the report has all rounds, so it takes longer after each


class Display(Protocol):
    """Shows the progress of a run."""

    def stage(self, round: int, name: str, total: int) -> None:
        return None

    def advance(self, count: int = 1, metrics: Mapping[str, float] | None = None) -> None:
        return None

    def on_round_end(self, report: RoundReport) -> None:
        return None

    def log(self, message: str) -> None:
        logger.info(message)


class LoggingDisplay(Display):
    """A display without progress bars; messages go to the log."""


class Writer(Protocol):
    """Writes the prompts of a round."""

    def __call__(self, prefixes: Sequence[Prompt], *, round: int) -> list[Prompt]:
        """Write distinct prompts, at most one for each opening. They depend only on the openings and the round.

        Raises DataError if it writes none."""
        ...


@dataclass(frozen=True, kw_only=True)
class Run:
    """The objects of a run. `raftdiff.build` makes them from a configuration."""

    config: RunConfig
    policy: Policy
    algorithm: Algorithm
    rewards: Sequence[WeightedReward]
    """Rewards to train on; those with weight 0 are only reported."""
    held_out_rewards: Sequence[WeightedReward]
    """Rewards that are only measured in evaluations."""
    features: Features | None = None
    """Features to measure diversity with. By default those of the first reward that has any."""
    prompts: Sequence[Prompt]
    held_out: Sequence[Prompt]
    data: Sequence[Example] = ()
    """The user's own outputs or preferences, mixed into each round's examples or trained on alone."""
    held_out_data: Sequence[Example] = ()
    """Preferences that are not trained on, and judge the model."""
    data_fingerprint: str = ""
    """A hash of all these data, so that a resumed run does not go on with others."""
    teacher: Sampler | None = None
    """Generates the samples instead of the policy."""
    writer: Writer | None = None
    """Writes the prompts of each round; `prompts` are then openings."""
    accelerator: Accelerator = field(default_factory=Accelerator)
    offloading: AbstractContextManager[object] = field(default_factory=nullcontext)
    """Open during the run. It keeps frozen models off the GPU while they are not used."""
    display: Display = field(default_factory=LoggingDisplay)
    track: TrackFn = no_op_tracker
    """Sends a round's curves and images to the tracker."""
    load_snippet: str = ""
    """The line of Python that loads the result."""
    has_user_objects: bool = False
    """Whether the model or a reward is an object of the calling program, which no command can load."""

    @cached_property
    def overlap_warning(self) -> str | None:
        """A warning if the run also trains on evaluation prompts, as prompts or as captions of its data."""
        trained_ids = {example.sample.prompt.id for example in self.data}
        if self.algorithm.trains_on != "data":
            trained_ids.update(prompt.id for prompt in self.prompts)
        # An unconditional model has one empty prompt, and no others to be evaluated on.
        seen = [prompt for prompt in self.held_out if prompt.id in trained_ids and (prompt.text or prompt.input_images)]
        if not seen:
            return None
        return (
            f"{len(seen)} of the {len(self.held_out)} evaluation prompts are also training prompts, so the gains may "
            "be smaller on new prompts. Set evaluation.prompts to others to measure that."
        )

    @property
    def resume_hint(self) -> str:
        """The command or the call that continues the run."""
        if self.has_user_objects:
            return f"`align(..., name={self.config.name!r}, resume=True)`"
        return f"`raftdiff resume {self.config.folder}`"


class Session:
    """A run in progress in this process: the run with the state that its stages share.

    Args:
        stop: a request to stop, which stages check where they can.
        lock: the lock of the run folder, in the process that writes to it.
    """

    def __init__(self, run: Run, stop: StopRequest, lock: RunLock | None = None):
        self.run, self.config, self.stop = run, run.config, stop
        self._lock = lock
        self.folder = run.config.folder
        self.metrics = self.folder / "metrics.jsonl"
        self.store = SampleStore(self.folder)
        self.checkpoints = CheckpointManager(self.folder / "checkpoints")
        self.cost_tracker = CostTracker(self._work)
        self.reporting = TimeBudget(REPORTING)
        self._copy = RemoteCopy(self.folder, run.config.remote_uri)
        self._address_of_main = ""
        self.is_main = run.accelerator.is_main_process
        """Whether this process writes checkpoints, metrics, the report and the copy."""
        self.wait = run.accelerator.wait_for_everyone
        self.weights = {weighted.reward.name: weighted.weight for weighted in run.rewards}
        """The weight of each reward by its name."""
        self.guidance_scales = run.config.evaluation.guidance_scales or [run.policy.guidance_scale]
        """The guidance scales of evaluations. The first one decides which round is best."""

    def _work(self) -> dict[str, int]:
        """The work of this process so far."""
        run = self.run
        samplers = [run.policy, *([run.teacher] if run.teacher else [])]
        return {
            "passes": sum(sampler.passes for sampler in samplers),
            "decodes": sum(sampler.decodes for sampler in samplers),
            "scorings": sum(weighted.reward.scorings for weighted in (*run.rewards, *run.held_out_rewards)),
        }

    @cached_property
    def trainer(self) -> Trainer:
        run, config = self.run, self.config
        return Trainer(
            run.policy,
            run.algorithm,
            config.training,
            seed=config.seed,
            rounds=config.rounds,
            accelerator=run.accelerator,
        )

    def verdict(self, reports: Sequence[RoundReport]) -> Verdict:
        """The verdict on the rounds so far."""
        return compute_run_verdict(self.config.evaluation, reports)

    def evaluation_store(self, scale: float) -> SampleStore:
        """The held-out samples at a guidance scale."""
        return open_evaluation_store(self.folder, scale, self.store.remote_uri)

    def stage(self, round: int, name: str, total: int) -> AbstractContextManager[None]:
        """Show a stage of `total` steps, and add the cost of the block to it."""
        self.run.display.stage(round, name, total)
        return self.cost_tracker.stage(name)

    def costs(self) -> tuple[StageCost, ...]:
        """The costs of the stages since the last call, with the work of all processes."""
        total = self.trainer.total
        return tuple(
            replace(
                cost,
                passes=int(total(cost.passes)),
                decodes=int(total(cost.decodes)),
                scorings=int(total(cost.scorings)),
            )
            for cost in self.cost_tracker.take()
        )

    def check_lock(self) -> None:
        """Raise RunLockedError if another process may write to the run folder. Called before anything is published."""
        if self._lock is not None:
            self._lock.check()

    def check_copy(self) -> None:
        """Raise ResumeError if the copy of this new run would replace another run's."""
        if self.is_main:
            self._copy.check_new()

    def copy(self, *, required: bool) -> None:
        """Bring the copy of the run folder up to date, if the run has one. See `RemoteCopy.update` for `required`."""
        if self.is_main:
            self._copy.update(with_samples=not self.exchanges_files, required=required)

    @property
    def exchanges_files(self) -> bool:
        """Whether other machines read this run's files from the copy, because they share no disk."""
        return bool(self.store.remote_uri)

    def connect(self, *, sees_main: bool) -> None:
        """Exchange files through the copy, because not all processes see the run folder of the main one.

        Args:
            sees_main: whether this process does.
        """
        self.store = SampleStore(self.folder, self._copy.remote_uri)
        self._address_of_main = "" if sees_main else self._copy.remote_uri

    @property
    def has_folder(self) -> bool:
        """Whether this process keeps a run folder up to date: the main one, and those that do not see its folder."""
        return self.is_main or bool(self._address_of_main)

    def fetch(self, path: Path) -> None:
        """Copy a file or folder of the main process here, unless this process sees it."""
        if self._address_of_main:
            shared_files.download_path(path, f"{self._address_of_main}/{path.relative_to(self.folder).as_posix()}")

    def load_checkpoint(self, round: int) -> Checkpoint:
        """Return the checkpoint from the end of a round. Raises ResumeError if it is missing or damaged."""
        self.fetch(self.checkpoints.path(round))
        return self.checkpoints.load(round)

    def save(self, round: int, step: int, reports: Sequence[RoundReport]) -> None:
        """Save a checkpoint after `round` rounds, which have these reports, and `step` optimizer steps of the next one.

        All processes call this, because they may have to gather the state. The main one writes it.
        """
        run = self.run
        if not self.is_main and not should_shard(run.accelerator):
            return
        parts = self.trainer.state()
        if not self.is_main:
            for tensors in parts.values():  # take part in each gather of the main process, in its order
                for name in get_write_order(tensors):
                    gather_to_cpu(tensors[name])
            return
        self.check_lock()
        meta = {
            "fingerprint": run.policy.fingerprint(),
            "data": run.data_fingerprint,
            "parts": sorted(parts),
            "rewards": self.reward_weights(),
            "diversity": run.features and run.features.weights_from,
        }
        kept = [choose_export_round(reports, self.verdict(reports)).round]
        if self.config.evaluation.on_reward_hacking == "rollback":  # the round that a rollback would export
            evaluated = [report for report in reports if report.evaluations]
            kept.append(evaluated[find_best_held_out([report.evaluations[0] for report in evaluated])].round)
        beside = {"config.yaml": dump_config(self.config).encode(), self.metrics.name: self.metrics.read_bytes()}
        self.checkpoints.save(round, step, parts, meta, kept, beside, to_cpu=gather_to_cpu)

    def reward_weights(self) -> dict[str, str | None]:
        """Where the weights of each reward come from."""
        scorers = [weighted.reward for weighted in (*self.run.rewards, *self.run.held_out_rewards)]
        return {reward.name: reward.weights_from for reward in scorers}

    def load(self, checkpoint: Checkpoint) -> None:
        """Continue training from a checkpoint."""
        self.trainer.load_state({name: checkpoint.tensors(name) for name in checkpoint.meta["parts"]})


def load_export_adapter(checkpoint: Checkpoint) -> Mapping[str, torch.Tensor]:
    """The adapter that is exported: the moving average if there is one."""
    return checkpoint.tensors("ema" if "ema" in checkpoint.meta["parts"] else "adapter")
