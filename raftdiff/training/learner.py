"""The learning part of a round: select, compute the gradients, step (docs/recipe.md)."""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import torch
from accelerate import Accelerator

from raftdiff.config.recipes import fill_rounds
from raftdiff.config.schema import RunConfig
from raftdiff.core.algorithm import Algorithm
from raftdiff.core.errors import ConfigError
from raftdiff.core.policy import ImagePolicy, Policy, TextPolicy
from raftdiff.core.reward_history import RewardHistory
from raftdiff.core.types import Example, Group, Phase, Sample
from raftdiff.functional.selection import find_tied_prompts
from raftdiff.runtime.devices.batches import AdaptiveBatcher
from raftdiff.runtime.devices.torch_state import default_torch_state
from raftdiff.runtime.processes.distributed import all_reduce_mean
from raftdiff.storage.learner_states import read_learner_state, write_learner_state

from .drift import DriftProbe, choose_probe_samples, make_probe, make_probe_batcher
from .natural_gradient import NaturalGradientTrainer
from .round_size import RoundSize, compute_round_size, get_min_steps
from .step_size import StepSize, TrainingRound, compute_update_scale, rescales_rounds
from .trainer import ImageRewardFn, Trainer, read_counters

logger = logging.getLogger(__name__)


class Learner:
    """Updates a policy from scored samples, round by round, as `raftdiff.align` does. It needs no run folder.

    With the default recipe for images, a round does this:

    1. The algorithm selects pairs of a better and a worse sample.
    2. The gradients of their losses are added up, and preconditioned with K-FAC.
    3. The *agreement* of these gradients with the earlier steps sets a target for the *drift*, the change of the
       model's predictions.
    4. The weights take one step, whose length meets that target.

    Other recipes take an AdamW step for each batch, at a learning rate that follows the drift.

    Sample, evaluate and export inside `use_ema`, and do the rest outside. `examples/minimal_raft.py` is a whole loop.

    Args:
        policy: the model to train.
        algorithm: selects the examples, and provides the loss.
        config: the settings with the recipe filled in, as in `raftdiff.build(...).config`. This reads `training`,
            `seed`, `rounds` and `sampling.batch_size`.
        base_samples: samples of the base model, such as those of `sample_held_out`. The drift is measured on a few of
            them. They are read in the first round, and not at all if `training.learning_rate` is a number.
        accelerator: connects the processes. All of them must make the same calls, with the same groups.
        batcher: splits the passes that measure the policy, if other stages share its batch size.

    Attributes:
        round: the number of the last round that has ended, or 0.
        trainer: the optimizer, and the copies of the trained weights.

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
        if training.schedule == "agreement" and training.optimizer != "kfac":
            raise ConfigError("training.schedule: agreement needs training.optimizer: kfac; remove one of the two")
        if algorithm.baseline and training.schedule is None:
            logger.warning("the settings of this Learner lack the default recipe: pass `raftdiff.build(config).config`")
        self.policy = policy
        self.algorithm = algorithm
        self.round = 0
        self._config = training
        self._adapter = config.adapter
        self._seed = config.seed
        self._uses_ema = False
        self._accelerator = accelerator or Accelerator()
        self._batcher = batcher or make_probe_batcher(config, self._accelerator)
        trainer_class = NaturalGradientTrainer if training.optimizer == "kfac" else Trainer
        self.trainer = trainer_class(policy, algorithm, training, seed=config.seed, accelerator=self._accelerator)
        self._step_size = StepSize(training, policy.modality, config.rounds)
        self._base_samples = base_samples
        self._probe_samples: list[Sample] = []
        self._probe: DriftProbe | None = None  # between rounds, if its last measurement is of the current weights

    def update(
        self,
        groups: Sequence[Group],
        phase: Phase | None = None,
        *,
        history: RewardHistory | None = None,
        round: int | None = None,
        after_select: Callable[[Sequence[Example]], Sequence[Example]] = lambda examples: examples,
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
        examples = after_select(self.algorithm.select(groups, round=round, seed=self._seed, phase=phase))
        if history is not None:
            history.tied_prompts[round] = () if phase.improve else find_tied_prompts(groups, examples)
        return self.train(examples, round=round, phase=phase, **options)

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
            steps, also its `step_scale`, and its `agreement` and `drift` if they were measured.

        Raises:
            TrainingError: three steps in a row were skipped.
            ConfigError: the device ran out of memory at micro-batch size 1, or the drift needs `base_samples`.
        """
        self._check_outside_ema()
        trainer = self.trainer
        phase = phase or Phase(sampled_round=round)
        size = self.compute_round_size(len(examples))
        num_steps = size.num_steps
        current = TrainingRound(number=round, num_examples=len(examples), num_steps=num_steps, lr_scale=phase.lr_scale)
        get_batch = trainer.prepare_round(examples, round, size, first_step=first_step)
        if self._keeps_old_weights and (first_step == 0 or trainer.old is None):
            trainer.keep_old_weights()
        probe = self._start_probe() if num_steps and self._config.follows_drift else None

        for step in range(first_step, num_steps):
            rates = self._step_size.get_learning_rates(current, step, trainer.steps_done)
            metrics = trainer.step(get_batch(step), rates, round=round, step=step, reward=reward)
            if probe is not None and self._step_size.controller is not None:
                metrics["drift"] = self._follow_drift(current, step + 1, rates[0], probe)
            after_step(step + 1, metrics)
            if step + 1 == num_steps:
                self._probe = probe
            elif should_end(step + 1):
                break

        self.round = round
        metrics = trainer.end_round()
        if num_steps and isinstance(trainer, NaturalGradientTrainer):
            # Pairs that were trained on would always agree.
            has_new_pairs = self.algorithm.samples and not phase.improve
            metrics |= self._take_natural_step(trainer, current, probe, has_new_pairs=has_new_pairs)
        return metrics | (self._step_size.summarize(current) if num_steps else {})

    def compute_round_size(self, num_examples: int) -> RoundSize:
        """Divide this many examples into the optimizer steps of a round."""
        return compute_round_size(self._config, num_examples, get_min_steps(self.algorithm, self.policy.modality))

    @contextmanager
    def use_ema(self) -> Iterator[None]:
        """Context manager in which the policy has the average of its weights, if the recipe keeps one."""
        was_using_ema = self._uses_ema
        self._uses_ema = True
        try:
            with self.trainer.use_ema():
                yield
        finally:
            self._uses_ema = was_using_ema

    def _check_outside_ema(self) -> None:
        if self._uses_ema:
            raise ConfigError(
                "inside `use_ema`, the policy lacks its trained weights: update, save and load outside it"
            )

    # -- the step size --------------------------------------------------------------------------------------------

    @property
    def _keeps_old_weights(self) -> bool:
        if isinstance(self.trainer, NaturalGradientTrainer):  # its weights stay as they are until the round ends
            return False
        return self.algorithm.baseline or self.algorithm.needs_log_ratio or self._config.follows_drift

    def _take_natural_step(
        self, trainer: NaturalGradientTrainer, current: TrainingRound, probe: DriftProbe | None, *, has_new_pairs: bool
    ) -> dict[str, float]:
        """End a round of K-FAC with its step. Return its `learning_rate`, and the `agreement` and `drift` if any."""
        metrics = {}
        if has_new_pairs and not math.isnan(trainer.agreement):
            metrics["agreement"] = trainer.agreement
            self._step_size.record_agreement(trainer.agreement)
        scale = self._step_size.get_round_scale(current, trainer.steps_done)
        measure_drift = None if probe is None else partial(self._measure_drift, probe)
        metrics |= trainer.take_step(scale, measure_drift)
        self._probe = probe
        return metrics

    def _measure_drift(self, probe: DriftProbe) -> float:
        """Average the drift, so that all processes take the same step despite rounding."""
        return all_reduce_mean(self._accelerator, probe.measure())

    def _start_probe(self) -> DriftProbe:
        """Return a probe that compares with the start of the round, which is that of the last round if possible."""
        probe = self._probe
        self._probe = None
        if probe is not None:
            probe.restart()
            return probe
        self._probe_samples = self._probe_samples or choose_probe_samples(self._base_samples, self.policy.modality)
        with self.trainer.use_old_policy():
            return make_probe(self.policy, self._probe_samples, self._batcher, self._config.timesteps)

    def _follow_drift(self, current: TrainingRound, step: int, rate: float, probe: DriftProbe) -> float:
        """Correct the rate after a step. After the last, scale the round to its target if the loss allows."""
        drift = self._step_size.record_step(current, step, rate, partial(self._measure_drift, probe))
        if step == current.num_steps and rescales_rounds(self.algorithm):
            target = self._step_size.get_target_drift(current, self.trainer.steps_done)
            self.trainer.rescale_round(compute_update_scale(drift, target), current.num_steps)
            drift = self._measure_drift(probe)
            self._step_size.record_rescaled_drift(drift)
        return drift

    # -- state ----------------------------------------------------------------------------------------------------

    def state(self) -> dict[str, dict[str, torch.Tensor]]:
        """Copy everything that training continues from to the CPU.

        Returns:
            The tensors by name of `adapter`, `optimizer`, `counters`, `ema` if it is enabled, and within a round `old`
            if it is kept. If they are sharded, all processes must call this, and only the main process gets them.
        """
        self._check_outside_ema()
        state = self.trainer.state()
        state["counters"]["round"] = torch.tensor(self.round)
        for name, value in self._step_size.state().items():
            state["counters"][f"step_size.{name}"] = torch.tensor(value, dtype=torch.float64)
        return state

    def load_state(self, state: Mapping[str, Mapping[str, torch.Tensor]]) -> None:
        """Restore the policy's adapter and the rest of the training state.

        Args:
            state: what `state` returned. With only its `adapter` and the counter `round`, all else starts anew.

        Raises:
            WeightsError: the adapter does not fit the policy, or EMA is enabled and the state has no EMA weights.
        """
        self._check_outside_ema()
        if "optimizer" in state:
            self.trainer.load_state(state)
        else:
            self.policy.load_adapter(state["adapter"])
            self.trainer = type(self.trainer)(
                self.policy, self.algorithm, self._config, seed=self._seed, accelerator=self._accelerator
            )
        self.round = int(state["counters"]["round"])
        self._step_size.load_state(read_counters(state["counters"], "step_size."))
        self._probe = None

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
            "adapter.rank": str(self._adapter.rank),
            "adapter.alpha": str(self._adapter.alpha),
            "adapter.rank_stabilized": str(self._adapter.rank_stabilized),
            "training.optimizer": str(self._config.optimizer),
        }
