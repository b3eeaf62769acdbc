"""What a run is built of (`Run`). `open_context` returns where it runs (its `Context`)."""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass, field
from functools import cached_property, partial
from pathlib import Path

from accelerate import Accelerator

from raftdiff.config.recipes import fill_rounds
from raftdiff.config.run_commands import format_resume
from raftdiff.config.schema import RunConfig
from raftdiff.core.algorithm import Algorithm
from raftdiff.core.policy import Policy, Sampler
from raftdiff.core.references import ReferenceReward
from raftdiff.core.reward import WeightedReward
from raftdiff.core.types import Example, Prompt, Sample
from raftdiff.functional.spellings import get_spelling_key
from raftdiff.reporting.cautions import describe_unread_prompts
from raftdiff.reporting.tracking import Tracker
from raftdiff.runtime.checks import CheckLog
from raftdiff.runtime.cost_tracker import CostTracker
from raftdiff.runtime.devices.batches import AdaptiveBatcher
from raftdiff.runtime.processes.interrupts import StopRequest, handle_stop_signals
from raftdiff.runtime.processes.peers import detect_lost_peers
from raftdiff.runtime.processes.sample_batches import make_probe_batcher
from raftdiff.stages.base_cache import cache_base_images
from raftdiff.stages.context import Context, Display, LoggingDisplay
from raftdiff.stages.evaluate import load_base_samples
from raftdiff.stages.generation import make_held_out_jobs
from raftdiff.storage.background import BackgroundWriter
from raftdiff.storage.cache import Cache
from raftdiff.storage.checkpoints import CheckpointManager
from raftdiff.storage.lock import RunLock
from raftdiff.storage.remote_copy import RemoteCopy
from raftdiff.storage.samples import SampleStore
from raftdiff.training.learner import Learner


@dataclass(frozen=True, kw_only=True)
class Run:
    """The objects of a run. `raftdiff.build` creates them from a configuration."""

    config: RunConfig
    """The settings that the run uses."""
    given_config: RunConfig | None = None
    """The settings before they were resolved, which a new run saves as well."""
    policy: Policy
    algorithm: Algorithm
    rewards: Sequence[WeightedReward]
    """Rewards to train on; those with weight 0 are only reported."""
    held_out_rewards: Sequence[WeightedReward]
    """Rewards that are only measured in evaluations."""
    lacks_prompt_check: bool = False
    """Whether no reward checks that its images follow their prompts, although one should."""
    takes_trial_step: bool = True
    """False if an earlier run with the same objects has passed the trial step."""
    prompts: Sequence[Prompt]
    """The training prompts."""
    held_out: Sequence[Prompt]
    """The evaluation prompts."""
    other_prompts: Sequence[Prompt] = ()
    """Prompts of other kinds, for the final evaluation."""
    data: Sequence[Example] = ()
    """User-supplied outputs or preference pairs, mixed into each round's examples or trained on alone."""
    held_out_data: Sequence[Example] = ()
    """Examples or preference pairs that are only used for evaluation."""
    data_fingerprint: str = ""
    """A hash of `data`, `held_out_data` and the votes, so that a run cannot resume with other data."""
    vote_model: Path | None = None
    """The folder of the preference model that was fitted to the run's votes. The run keeps a copy."""
    teacher: Sampler | None = None
    """A model that generates the samples instead of the policy."""
    cache: Cache | None = None
    """The cache in which runs share the base model's evaluation images."""
    accelerator: Accelerator = field(default_factory=Accelerator)
    offloading: AbstractContextManager[object] = field(default_factory=nullcontext)
    """A context manager around the run, which offloads frozen models from the GPU while they are not used."""
    display: Display = field(default_factory=LoggingDisplay)
    tracker: Tracker = field(default_factory=Tracker)
    """The experiment tracker, which gets the metrics and some images of each round."""
    checks: CheckLog = field(default_factory=CheckLog)
    """The results of the numerical checks so far."""
    load_snippet: str = ""
    """The line of Python that loads the result."""
    scheduler_config: str | None = None
    """The JSON of the scheduler of a pipeline that the user has loaded, which `model.path` may not have."""
    pipeline: object = None
    """The model as it was loaded or passed, which the policy may have wrapped."""
    has_user_objects: bool = False
    """Whether the model or a reward is an object of the calling program, which the command line cannot load."""
    start_time: float = field(default_factory=time.monotonic)
    """The `time.monotonic()` from which `minutes` counts."""
    _learner: Learner | None = field(default=None, init=False, repr=False, compare=False)

    def __post_init__(self) -> None:
        object.__setattr__(self, "config", fill_rounds(self.config))  # if it is constructed by hand

    @cached_property
    def num_seen_prompts(self) -> int:
        """The number of evaluation prompts that the run also trains on, as prompts or as captions of its data."""
        if not self.policy.is_conditional:  # only the rewards read its single prompt
            return 0
        trained_keys = {get_spelling_key(example.sample.prompt) for example in self.data}
        if self.algorithm.trains_on != "data":
            trained_keys.update(map(get_spelling_key, self.prompts))
        return sum(get_spelling_key(prompt) in trained_keys for prompt in self.held_out)

    @cached_property
    def unread_warning(self) -> str | None:
        """A clause on the evaluation prompts that a reward cannot read."""
        return describe_unread_prompts([*self.rewards, *self.held_out_rewards], self.held_out)

    @property
    def overlap_warning(self) -> str | None:
        """A warning if the run also trains on evaluation prompts."""
        num_seen = self.num_seen_prompts
        if not num_seen:
            return None
        return (
            f"{num_seen} of the {len(self.held_out)} evaluation prompts are also training prompts, so the gains may "
            "be smaller on new prompts. Set evaluation.prompts to others to measure that."
        )

    @cached_property
    def batcher(self) -> AdaptiveBatcher:
        """The batcher of the passes that measure the policy, such as the drift probe. All keep the size that fits."""
        return make_probe_batcher(self.config, self.accelerator)

    @property
    def reward_weights(self) -> dict[str, float]:
        """The weight of each training reward by its name."""
        return {weighted.reward.name: weighted.weight for weighted in self.rewards}

    @property
    def reference_rewards(self) -> list[ReferenceReward]:
        """The rewards that compare with example images, those for training first."""
        rewards = [weighted.reward for weighted in (*self.rewards, *self.held_out_rewards)]
        return [reward for reward in rewards if isinstance(reward, ReferenceReward)]

    @property
    def guidance_scale(self) -> float:
        """The first guidance scale of evaluations, which decides which round is best."""
        return next(iter(self.config.evaluation.guidance_scales), self.policy.guidance_scale)

    @cached_property
    def writer(self) -> BackgroundWriter:
        """The `Context.writer` of this run."""
        return BackgroundWriter()

    @property
    def checkpoints(self) -> CheckpointManager:
        """The saved states of the learner."""
        return CheckpointManager(self.config.paths.checkpoints, writer=self.writer)

    @property
    def remote_copy(self) -> RemoteCopy:
        """The backup of the run at `remote_uri`. It does nothing outside the main process."""
        return RemoteCopy(self.config.folder, self.config.remote_uri if self.accelerator.is_main_process else None)

    def create_context(self, stop: StopRequest, lock: RunLock | None = None) -> Context:
        """Return what the stages of this run share in a process. See `open_context` for one that takes the lock."""
        return Context(
            config=self.config,
            accelerator=self.accelerator,
            batcher=self.batcher,
            display=self.display,
            stop=stop,
            writer=self.writer,
            check_lock=lock.check if lock else lambda: None,
            cost_tracker=CostTracker(self._count_work),
            cache_base_images=partial(cache_base_images, self.cache, self.policy) if self.cache else None,
        )

    def _count_work(self) -> dict[str, int]:
        """Count the work of this process so far."""
        samplers: list[Sampler] = [self.policy]
        if self.teacher:
            samplers.append(self.teacher)
        return {
            "passes": sum(sampler.passes for sampler in samplers),
            "decodes": sum(sampler.decodes for sampler in samplers),
            "scorings": sum(weighted.reward.scorings for weighted in (*self.rewards, *self.held_out_rewards)),
        }

    def get_evaluation_store(self, context: Context) -> SampleStore:
        """Return the store of the held-out samples at the first guidance scale."""
        return context.open_evaluation_store(context.folder, self.guidance_scale)

    def get_learner(self, context: Context) -> Learner:
        """Return the learner of the policy. The first call creates it, and it is kept until `release_learner`."""
        learner = self._learner or self._create_learner(context)
        object.__setattr__(self, "_learner", learner)
        return learner

    def release_learner(self) -> None:
        """Free the optimizer state and the copies of the trained weights."""
        object.__setattr__(self, "_learner", None)

    def _create_learner(self, context: Context) -> Learner:
        base_samples = self._iter_base_samples(context)
        return Learner(
            self.policy, self.algorithm, self.config, base_samples, accelerator=self.accelerator, batcher=self.batcher
        )

    def _iter_base_samples(self, context: Context) -> Iterator[Sample]:
        """Yield the base model's held-out samples. The learner exists before they do, and reads them in a round."""
        jobs = make_held_out_jobs(self.config, self.held_out)
        store = self.get_evaluation_store(context)
        yield from load_base_samples(context, self.policy, jobs, store, self.guidance_scale)

    @property
    def resume_hint(self) -> str:
        """The command or the Python call that resumes the run."""
        return f"`{format_resume(self.config, has_user_objects=self.has_user_objects)}`"


@contextmanager
def open_context(run: Run) -> Iterator[Context]:
    """Context manager that locks the run folder, handles stop signals, offloads frozen models, and logs checks."""
    lock = RunLock(run.config.folder) if run.accelerator.is_main_process else None
    log_checks = run.checks.activate(strict=run.config.strict_checks)
    with lock or nullcontext(), handle_stop_signals() as stop, detect_lost_peers(), run.offloading, log_checks:
        context = run.create_context(stop, lock)
        try:
            with context.writer:
                yield context
        finally:
            run.release_learner()  # the offloaded models return to the GPU next
