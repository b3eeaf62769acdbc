"""The learning part of a round: penalize, select, compute the gradients, step (docs/recipe.md)."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import torch
from accelerate import Accelerator

from raftdiff.config.recipes import fill_rounds
from raftdiff.config.schema import RunConfig
from raftdiff.core.algorithm import Algorithm
from raftdiff.core.errors import ConfigError, TrainingError
from raftdiff.core.policy import ImagePolicy, Policy, TextPolicy
from raftdiff.core.reward_history import RewardHistory
from raftdiff.core.types import Example, Group, Phase, Sample, ScoredSample
from raftdiff.functional.penalties import RewardProgress, observe_rewards, penalize_log_ratios, protect_rewards
from raftdiff.functional.round_size import RoundSize, compute_round_size, get_min_steps
from raftdiff.functional.selection import find_tied_prompts, weigh_pairs_by_range
from raftdiff.runtime.devices.batches import AdaptiveBatcher
from raftdiff.runtime.devices.torch_state import default_torch_state
from raftdiff.runtime.processes.sample_batches import SampleMapper, make_probe_batcher
from raftdiff.runtime.processes.sharding import gather_to_cpu
from raftdiff.storage.learner_states import read_learner_state, write_learner_state
from raftdiff.verdict.advice import format_settings, scale_step_size

from .batch_optimizer import BatchOptimizer
from .batches import RoundBatches
from .drift import DriftMeter
from .gradients import GradientComputer, ImageRewardFn, is_finite
from .log_ratios import estimate_round_log_ratios
from .natural_gradient import NaturalGradient
from .optimizer import RoundOptimizer
from .step_size import Schedule
from .weights import TrainedWeights

logger = logging.getLogger(__name__)

MAX_CONSECUTIVE_SKIPS = 3  # the run stops after this many batches in a row without a finite loss and gradient


class Learner:
    """Updates a policy from scored samples, round by round, as `raftdiff.align` does. It needs no run folder.

    With the default recipe for images, a round does this:

    1. A KL penalty lowers the reward of the samples that the LoRA has made more likely.
    2. The algorithm selects pairs of a better and a worse sample.
    3. The gradients of their losses are added up, and preconditioned with K-FAC.
    4. The weights take one step, whose length meets a target for the *drift*, the change of the model's predictions.
    5. The new weights join an average, which is what a run evaluates and exports.

    Other recipes take an AdamW step for each batch, at a learning rate that follows the drift.

    Sample inside `use_ema`, evaluate and export inside `use_average`, and do the rest outside of both.
    `examples/minimal_raft.py` is a whole loop.

    Args:
        policy: the model to train.
        algorithm: selects the examples, and provides the loss.
        config: the settings with the recipe filled in, as in `raftdiff.build(...).config`. This reads `training`,
            `seed`, `rounds`, `sampling.batch_size` and `evaluation.accepted_losses`.
        base_samples: samples of the base model, such as those of `sample_held_out`. The drift is measured on a few of
            them. They are read in the first round, if `training.learning_rate` is `auto` or images have a `kl_weight`.
        accelerator: connects the processes. All of them must make the same calls, with the same groups.
        batcher: splits the passes that measure the policy, if other stages share its batch size.

    Attributes:
        round: the number of the last round that has ended, or 0.

    Raises:
        ConfigError: the drift cannot be measured for this policy, or the optimizer does not suit it.
    """

    def __init__(
        self,
        policy: Policy,
        algorithm: Algorithm,
        config: RunConfig,
        base_samples: Iterable[Sample] = (),
        *,
        accelerator: Accelerator | None = None,
        batcher: AdaptiveBatcher | None = None,
    ):
        config = fill_rounds(config)
        training = config.training
        if training.follows_drift and not isinstance(policy, ImagePolicy | TextPolicy):
            raise ConfigError(
                f"training.learning_rate: auto needs an ImagePolicy or a TextPolicy, and {type(policy).__name__} is "
                "neither; set a number"
            )
        if algorithm.baseline and training.schedule is None:
            logger.warning("the settings of this Learner lack the default recipe: pass `raftdiff.build(config).config`")
        self.policy = policy
        self.algorithm = algorithm
        self.round = 0
        self._config = config
        self._seed = config.seed
        self._is_averaged = False
        self._accelerator = accelerator = accelerator or Accelerator()
        self._batcher = batcher or make_probe_batcher(config, accelerator)
        self.weights = TrainedWeights(policy, training)
        self.gradients = GradientComputer(
            policy, algorithm, training, self.weights, seed=config.seed, accelerator=accelerator
        )
        self._meter = DriftMeter(
            policy, self.weights, base_samples, training.timesteps, batcher=self._batcher, accelerator=accelerator
        )
        self.optimizer = self._build_optimizer()
        self._progress: dict[str, RewardProgress] = {}
        self._totals: dict[str, float] = {}  # the round's batches, skipped batches, and sums of metrics

    def _build_optimizer(self) -> RoundOptimizer:
        optimizer_class = NaturalGradient if self._config.training.optimizer == "kfac" else BatchOptimizer
        return optimizer_class(self.gradients, self.weights, self._meter)

    def update(
        self,
        groups: Sequence[Group],
        phase: Phase | None = None,
        *,
        history: RewardHistory | None = None,
        round: int | None = None,
        after_select: Callable[[Sequence[Example]], Sequence[Example]] = lambda examples: examples,
        has_log_ratios: bool = False,
        **options: Any,
    ) -> dict[str, float]:
        """Select examples from scored samples, and train on them for the next round.

        Args:
            groups: the scored samples of the policy, one group for each prompt. See `score_groups`.
            phase: the round's position in the schedule of the algorithm, such as an Improve step of ReST. By default,
                the samples are new.
            history: that of the earlier rounds, to which this adds the prompts that have tied.
            round: the round number, if it is not the one after `self.round`, as after loading an earlier state.
            after_select: gets the selected examples, and returns those to train on, for example with your own data.
            has_log_ratios: whether the groups are the result of `add_log_ratios`.
            **options: further arguments of `train`, such as `after_step`.

        Returns:
            The metrics of the round. See `train`.

        Raises:
            ConfigError: the algorithm does not select from scored samples. See `train` for other errors.
        """
        if not self.algorithm.samples:
            raise ConfigError(
                f"{type(self.algorithm).__name__} selects no scored samples: pass its examples to `train`"
            )
        round = self.round + 1 if round is None else round
        phase = phase or Phase(sampled_round=round)
        if not has_log_ratios:
            groups = self.add_log_ratios(groups, round)
        # The state changes only after training, because a round that resumes observes its groups again.
        progress = self._progress if phase.improve else observe_rewards(self._progress, groups)
        groups, penalty_metrics = self._penalize(groups, progress, phase)

        examples: Sequence[Example] = self.algorithm.select(groups, round=round, seed=self._seed, phase=phase)
        if history is not None and history.counts_shares and self.algorithm.trains_on_pairs:
            examples = weigh_pairs_by_range(examples, groups)
        examples = after_select(examples)
        if history is not None:
            skips_ties = not (phase.improve or history.counts_shares)
            history.tied_prompts[round] = find_tied_prompts(groups, examples) if skips_ties else ()
        metrics = self.train(examples, round=round, phase=phase, **options)
        self._progress = progress
        return metrics | penalty_metrics

    @default_torch_state()
    def _penalize(
        self, groups: Sequence[Group], progress: Mapping[str, RewardProgress], phase: Phase
    ) -> tuple[Sequence[Group], dict[str, float]]:
        """Return the groups with the penalties that they are ranked by, and the metrics of those."""
        metrics: dict[str, float] = {}
        if self.policy.modality == "image" and self.algorithm.trains_on_pairs:
            groups, metrics = protect_rewards(groups, progress, self._config.evaluation.accepted_losses)
        if kl_weight := phase.kl_scale * self.algorithm.ranking_penalty:
            total_drift = None  # the log-ratios of texts have a unit without it
            if isinstance(self.policy, ImagePolicy):
                self._meter.start_round()
                total_drift = self._meter.get_total()
            groups, kl_metrics = penalize_log_ratios(groups, progress, kl_weight, total_drift)
            metrics |= kl_metrics
        return groups, metrics

    @default_torch_state()
    def add_log_ratios(
        self, groups: Sequence[Group], round: int, on_batch: Callable[[int], None] = lambda num_samples: None
    ) -> Sequence[Group]:
        """Estimate the `log_ratio` of each sample, if the algorithm needs it. `update` calls this.

        Args:
            groups: the scored samples.
            round: the round number, which seeds the noise of images.
            on_batch: called with the number of samples that this process has just finished.

        Returns:
            The groups, with the log-ratios of the samples that have a reward.
        """
        self._check_not_averaged()
        if not self.algorithm.needs_log_ratio:
            return groups
        samples = [scored.sample for group in groups for scored in group.scored]
        size = self._config.sampling.batch_size
        mapper = SampleMapper(accelerator=self._accelerator, batcher=self._batcher, batch_size=size, on_batch=on_batch)
        estimate = partial(estimate_round_log_ratios, self.policy, seed=self._seed, round=round)
        with self.weights.use_old():  # a round that resumes must select what it selected before its first steps
            values = mapper.map(estimate, samples)
        log_ratios = {sample.id: value for sample, value in zip(samples, values, strict=True)}

        def add_log_ratio(scored: ScoredSample) -> ScoredSample:
            return replace(scored, log_ratio=log_ratios.get(scored.sample.id, 0.0))

        return [replace(group, samples=tuple(map(add_log_ratio, group.samples))) for group in groups]

    @default_torch_state()
    def train(
        self,
        examples: Sequence[Example],
        *,
        round: int,
        phase: Phase | None = None,
        reward: ImageRewardFn | None = None,
        first_step: int = 0,
        after_step: Callable[[int, Mapping[str, float]], None] = lambda step, metrics: None,
        should_end: Callable[[int], bool] = lambda step: False,
    ) -> dict[str, float]:
        """Train for one round on examples that are already selected, for example with your own data mixed in.

        Args:
            examples: the examples to train on.
            round: the round number, from 1.
            phase: see `update`.
            reward: passed to the loss as `Batch.reward`.
            first_step: the batch to resume from, after `load_state`. Each batch counts as a step, also with K-FAC.
            after_step: called with the number of steps taken and the metrics of the last one.
            should_end: called with the number of steps taken, except after the last. True ends the round there.

        Returns:
            The mean of each metric over the whole round, including the steps before `first_step`, and the counts
            `steps` and `skipped_steps`. A step is skipped if its loss or gradient is not finite. If the round has
            steps, also its `step_scale`, and its `drift` and `total_drift` if they were measured.

        Raises:
            TrainingError: three steps in a row were skipped.
            ConfigError: the device ran out of memory at micro-batch size 1, or the drift needs `base_samples`.
        """
        self._check_not_averaged()
        if not examples:
            self.round = round
            return {"steps": 0.0, "skipped_steps": 0.0}
        size = self.compute_round_size(len(examples))
        batches = RoundBatches(examples, size, seed=self._seed, round=round, by_prompt=self.policy.shares_prompts)
        phase = phase or Phase(sampled_round=round)
        schedule = Schedule(
            config=self._config.training,
            round=round,
            num_rounds=self._config.rounds,
            phase=phase,
            num_updates=self.weights.num_updates,
        )
        if first_step == 0:
            self._totals = {"steps": 0.0, "skipped_steps": 0.0}
        self.gradients.start_round(batches, reward, resumes=first_step > 0)

        def for_each_batch(train_batch: Callable[[int], dict[str, float]]) -> None:
            num_skips = 0
            for index in range(first_step, len(batches)):
                metrics = train_batch(index)
                num_skips = 0 if is_finite(metrics) else num_skips + 1
                for name, value in ({"skipped_steps": 1.0} if num_skips else metrics | {"steps": 1.0}).items():
                    self._totals[name] = self._totals.get(name, 0.0) + value
                if num_skips >= MAX_CONSECUTIVE_SKIPS:
                    smaller_steps = format_settings(scale_step_size(self._config.training, self.policy.modality))
                    raise TrainingError(
                        f"round {round}, step {index}: the gradient was not finite {MAX_CONSECUTIVE_SKIPS} times in a "
                        f"row; set {smaller_steps}, or train in bf16 or fp32. The last checkpoint is intact"
                    )
                after_step(index + 1, metrics)
                if index + 1 < len(batches) and should_end(index + 1):
                    break

        round_metrics = self.optimizer.train_round(batches, schedule, for_each_batch, resumes=first_step > 0)
        self.round = round
        counts = {name: self._totals[name] for name in ("steps", "skipped_steps")}
        means = {name: total / counts["steps"] for name, total in self._totals.items() if name not in counts}
        return means | counts | round_metrics

    def compute_round_size(self, num_examples: int) -> RoundSize:
        """Divide this many examples into the optimizer steps of a round."""
        min_steps = get_min_steps(self.algorithm, self.policy.modality)
        return compute_round_size(self._config.training, num_examples, min_steps)

    def use_ema(self) -> AbstractContextManager[None]:
        """Return a context manager in which the policy has the weights to sample with: any `training.ema_decay`."""
        return self._use_averaged(self.weights.use_ema())

    def use_average(self) -> AbstractContextManager[None]:
        """Return a context manager in which the policy has the weights to evaluate and export.

        These are the EMA, or with the natural-gradient step the average over the rounds, or else the latest weights.
        """
        return self._use_averaged(self.weights.use_average())

    @contextmanager
    def _use_averaged(self, swap: AbstractContextManager[None]) -> Iterator[None]:
        was_averaged = self._is_averaged
        self._is_averaged = True
        try:
            with swap:
                yield
        finally:
            self._is_averaged = was_averaged

    def _check_not_averaged(self) -> None:
        if self._is_averaged:
            raise ConfigError(
                "inside `use_ema` and `use_average`, the policy has other weights: update, save and load outside"
            )

    # -- state ----------------------------------------------------------------------------------------------------

    def state(self) -> dict[str, dict[str, torch.Tensor]]:
        """Copy everything that training continues from to the CPU.

        Returns:
            The tensors by name of `adapter`, `optimizer`, `counters`, `ema` if there is an average, and within a round
            `old` if it is kept. If they are sharded, all processes must call this, and only the main one gets them.
        """
        self._check_not_averaged()
        numbers = {
            "gradients": self.gradients.state(),
            "optimizer": self.optimizer.get_numbers(),
            "totals": self._totals,
        }
        counters = {"round": torch.tensor(self.round), "num_updates": torch.tensor(self.weights.num_updates)}
        for owner, values in numbers.items():
            counters |= {f"{owner}.{name}": torch.tensor(value, dtype=torch.float64) for name, value in values.items()}
        counters |= {f"progress.{name}": progress.to_tensor() for name, progress in self._progress.items()}
        optimizer = {name: gather_to_cpu(tensor) for name, tensor in self.optimizer.get_tensors().items()}
        return self.weights.state() | {"optimizer": optimizer, "counters": counters}

    def load_state(self, state: Mapping[str, Mapping[str, torch.Tensor]]) -> None:
        """Restore the policy's adapter and the rest of the training state.

        Args:
            state: what `state` returned. With only its `adapter` and the counter `round`, all else starts anew.

        Raises:
            WeightsError: the adapter does not fit the policy, or EMA is enabled and the state has no EMA weights.
        """
        self._check_not_averaged()
        counters = state["counters"]

        def read(owner: str) -> dict[str, torch.Tensor]:
            names = [name for name in counters if name.startswith(f"{owner}.")]
            return {name.removeprefix(f"{owner}."): counters[name] for name in names}

        def read_numbers(owner: str) -> dict[str, float]:
            return {name: float(value) for name, value in read(owner).items()}

        if "optimizer" in state:
            self.weights.load_state(state)
            self.optimizer.load_state(state["optimizer"], read_numbers("optimizer"))
            self.gradients.load_state(read_numbers("gradients"))
        else:
            self.weights.load_state({"adapter": state["adapter"], "ema": state["adapter"]})
            self.optimizer = self._build_optimizer()
        self.round = int(counters["round"])
        self.weights.num_updates = int(counters.get("num_updates", 0))
        self._progress = {name: RewardProgress.from_tensor(value) for name, value in read("progress").items()}
        self._totals = read_numbers("totals")
        self._meter.reset()

    def save(self, path: str | Path) -> None:
        """Write `state` to a safetensors file, atomically. All processes must call this.

        Raises:
            StorageError: the file cannot be written.
        """
        state = self.state()
        if self._accelerator.is_main_process:
            write_learner_state(Path(path), state, self._describe_state())
        self._accelerator.wait_for_everyone()

    def load(self, path: str | Path) -> None:
        """Continue from a file of `save`, with the results of an uninterrupted loop.

        From a file of an earlier version, training continues with its LoRA and its round, and a new optimizer.

        Raises:
            WeightsError: `save` did not write the file, or did so for another model, adapter or optimizer.
        """
        self.load_state(read_learner_state(Path(path), self._describe_state()))

    def _describe_state(self) -> dict[str, str]:
        """Return what the meaning of a state depends on, beyond the names and shapes of its tensors."""
        return {
            "base model": self.policy.fingerprint(),
            "adapter.rank": str(self._config.adapter.rank),
            "adapter.alpha": str(self._config.adapter.alpha),
            "adapter.rank_stabilized": str(self._config.adapter.rank_stabilized),
            "training.optimizer": str(self._config.training.optimizer),
        }
