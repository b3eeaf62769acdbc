"""One natural-gradient step in a round, for losses that compare good and bad images (docs/recipe.md#the-step).

A round updates the Fisher matrix from a few of its images, adds up the gradients of its batches at fixed weights, and
moves B along the preconditioned sum. As in TRPO (arXiv 1502.05477), a line search then sets the length of the step.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import cast

import torch
from accelerate import Accelerator

from raftdiff.config.recipes import KFAC_TARGET_DRIFT
from raftdiff.config.schema import TrainingConfig
from raftdiff.core.algorithm import Algorithm
from raftdiff.core.errors import ConfigError, WeightsError
from raftdiff.core.policy import ImagePolicy, Policy
from raftdiff.core.types import Batch, Example
from raftdiff.functional.losses import mean_square
from raftdiff.runtime.devices.memory import to_device
from raftdiff.runtime.devices.optimizer import get_initial_learning_rate
from raftdiff.runtime.processes.distributed import all_reduce_tensors
from raftdiff.runtime.processes.sharding import should_shard
from raftdiff.storage.sample_shards import read_examples

from .colors import ColorMatcher, stress_colors
from .kfac import Kfac, find_lora_sites
from .round_size import RoundSize
from .trainer import Trainer, is_finite, make_generator

logger = logging.getLogger(__name__)

NUM_FISHER_ROWS = 8  # in one update of the Fisher matrix
NUM_FIRST_FISHER_UPDATES = 4  # before the first step. Later rounds have one
# The cost of a layer's squared relative change, in units of the denoising error. It keeps the layers that hardly affect
# the prediction from moving until they are no longer linear.
LAYER_DAMPING = 3e-3
MIN_TRAINED_QUANTILE = 0.25  # of `balanced`. Lower noise levels give mostly noise, but the Fisher matrix covers them
NO_SLOPES = {"num_slopes": 0.0, "slope_sum": 0.0, "slope_squares": 0.0}
MAX_AGREEMENT = 3.0  # the t statistic of a few batches has heavy tails
INITIAL_LENGTH = 0.01  # of a step with a drift of 1, in the Fisher norm, before the first measurement
DRIFT_TOLERANCE = 1.25  # the line search ends within this factor of its target, which is 12% in the length
MAX_TRIALS = 6
USUAL_TRIALS = 2  # for `raftdiff plan`. Each search starts from the last result, so only the first needs more
USUAL_FIRST_TRIALS = 4
MAX_GROWTH = 3.0  # of the length, from one trial to the next
MAX_EXPONENT = 6.0  # of the drift in the length


class NaturalGradientTrainer(Trainer):
    """A trainer whose batches only add up their gradients, until `take_step` ends the round.

    Raises:
        ConfigError: the policy has no LoRA on a denoiser, its weights are sharded, or the loss has no pairs.
    """

    def __init__(
        self, policy: Policy, algorithm: Algorithm, config: TrainingConfig, *, seed: int, accelerator: Accelerator
    ):
        has_denoiser = isinstance(policy, ImagePolicy) and policy.denoiser is not None
        sites = find_lora_sites(cast(torch.nn.Module, policy.denoiser), policy.parameters()) if has_denoiser else []
        if not sites or should_shard(accelerator) or not (algorithm.baseline or algorithm.pairs):
            raise ConfigError(
                "training.optimizer: kfac trains a peft LoRA on pairs of good and bad images, without FSDP; "
                "set it to adamw"
            )
        super().__init__(policy, algorithm, config, seed=seed, accelerator=accelerator)
        self.kfac = Kfac(sites, self.device)
        self._weights = [site.weight_B for site in sites]
        self._gradient = [torch.zeros(weight.shape[:2], device=self.device) for weight in self._weights]
        self._last_step = [torch.zeros_like(gradient) for gradient in self._gradient]
        self._change = [torch.zeros_like(gradient) for gradient in self._gradient]  # the sum of the steps before it
        self._numbers = NO_SLOPES | {"unit_length": INITIAL_LENGTH}
        self._colors = ColorMatcher()
        self._num_batches = 0

    def prepare_round(
        self, examples: Sequence[Example], round: int, size: RoundSize, *, first_step: int
    ) -> Callable[[int], list[Example]]:
        """Also update the Fisher matrix, and match the colors of each pair. See `Trainer.prepare_round`."""
        self._num_batches = size.num_steps
        if first_step == 0 and examples:
            self._numbers |= NO_SLOPES
            for index in range(count_fisher_updates(is_first_step=not self.steps_done)):
                self._update_fisher(examples, round, index)
        get_batch = super().prepare_round(examples, round, size, first_step=first_step)
        self._colors.prepare_round(read_examples([example])[0] for example in examples)
        return lambda step: [self._colors.match(example) for example in read_examples(get_batch(step))]

    # -- the Fisher matrix ----------------------------------------------------------------------------------------

    def _update_fisher(self, examples: Sequence[Example], round: int, index: int) -> None:
        """Backpropagate random errors through some of the round's images, at all noise levels."""
        generator = make_generator(self.seed, round, index, "fisher")
        samples = [sample for example in examples for sample in example.samples]
        order = torch.randperm(len(samples), generator=generator).tolist()
        chosen = [samples[order[row % len(samples)]] for row in range(NUM_FISHER_ROWS)]
        chosen.sort(key=lambda sample: sample.size)
        noise = self.policy.draw_noise(chosen, generator)
        stratum_B = torch.randperm(len(chosen), generator=generator)
        noise = replace(noise, quantile_B=(stratum_B + noise.quantile_B) / len(chosen))
        errors = dict(zip([sample.id for sample in chosen], self.policy.draw_noise(chosen, generator).eps, strict=True))

        rows = [Example(sample=sample) for sample in chosen]
        # The hooks would make a compiled model compile again.
        with self._seed_dropout(round, index, "fisher"), torch.compiler.set_stance("force_eager"):
            metrics = self._compute_gradients(rows, noise, partial(self._compute_fisher_loss, errors), updates=0)
        if is_finite(metrics):
            self.kfac.update(len(rows), LAYER_DAMPING * metrics["error"], partial(all_reduce_tensors, self.accelerator))
        self.zero_grad()

    def _compute_fisher_loss(
        self, errors: Mapping[str, torch.Tensor], policy: ImagePolicy, batch: Batch
    ) -> tuple[torch.Tensor, dict[str, torch.Tensor]]:
        """Project the prediction on a random error. The Fisher norm of a step is then its mean squared change."""
        error = to_device(torch.stack([errors[sample.id] for sample in batch.samples]), self.device)
        loss_scale = self.scaler.get_scale() / NUM_FISHER_ROWS / math.sqrt(error[0].numel())
        with self.kfac.record(len(error), loss_scale):
            output = policy.denoise(batch.samples, batch.noise)
        projection = output.prediction * stress_colors(error, output.predicted_x0.detach())
        return projection.flatten(1).mean(1), {"error": mean_square(output.prediction - output.target)}

    def zero_grad(self) -> None:
        """Also forget the rows that were recorded for the Fisher matrix. See `Trainer.zero_grad`."""
        super().zero_grad()
        self.kfac.discard()

    # -- the gradient ---------------------------------------------------------------------------------------------

    def _count_updates(self, step: int) -> int:
        return 0

    def _move_into_band(self, quantile_B: torch.Tensor, step: int) -> torch.Tensor:
        """Give each batch of the round its own part of the trained noise levels."""
        low = MIN_TRAINED_QUANTILE
        high = cast(ImagePolicy, self.policy).max_stable_quantile
        return low + (high - low) * (step + quantile_B) / self._num_batches

    def _apply_gradients(self, rows: Sequence[Example], norm: float) -> None:
        """Add the gradient of a batch to the round's, at a norm that does not depend on its noise levels."""
        gradient = [cast(torch.Tensor, weight.grad).flatten(1) for weight in self._weights]
        products = [_dot(gradient, self.kfac.precondition(gradient)), _dot(gradient, self._change)]
        squared_norm, slope = torch.stack(products).tolist()
        if not squared_norm > 0:
            return
        scale = math.hypot(*(row.weight for row in rows)) / math.sqrt(squared_norm)
        for total, value in zip(self._gradient, gradient, strict=True):
            total.add_(value, alpha=scale)
        self._numbers["num_slopes"] += 1
        self._numbers["slope_sum"] += scale * slope
        self._numbers["slope_squares"] += (scale * slope) ** 2

    @property
    def agreement(self) -> float:
        """How much the round's batches ask for more of the earlier change: the t statistic of their slopes along it.

        It is 0 on average if that change is unrelated to the rewards, and was computed from other images. The last
        step is left out: each step overshoots in the few directions that change images most, and the next takes that
        back, also while the run learns. NaN before the second step, or with a single batch.
        """
        count, total, squares = (self._numbers[name] for name in NO_SLOPES)
        if count < 2 or not squares:
            return math.nan
        standard_error = math.sqrt(max(squares - total**2 / count, 0.0) * count / (count - 1))
        return -total / max(standard_error, abs(total) / MAX_AGREEMENT)

    # -- the step -------------------------------------------------------------------------------------------------

    @torch.no_grad()
    def take_step(self, scale: float, measure_drift: Callable[[], float] | None) -> dict[str, float]:
        """Move the weights against the round's natural gradient, and start a new sum.

        Args:
            scale: the factor on the root of `training.target_drift`, or on `training.learning_rate`.
            measure_drift: returns the drift since the start of the round. None if the learning rate is a number.

        Returns:
            The length of the step in the Fisher norm as `learning_rate`, which is 0 if no batch had a gradient. With
            `measure_drift`, also the `drift`, whose last measurement is of the new weights.
        """
        direction = self.kfac.precondition(self._gradient)
        squared_norm = float(_dot(direction, self._gradient))
        for total in self._gradient:
            total.zero_()
        if not 0 < squared_norm < math.inf:
            logger.warning("the round takes no step, because its gradient is zero or not finite")
            return {"learning_rate": 0.0} | ({"drift": measure_drift()} if measure_drift else {})
        for value, change, last_step in zip(direction, self._change, self._last_step, strict=True):
            value.div_(-math.sqrt(squared_norm))
            change.add_(last_step)
            last_step.zero_()
        if measure_drift is None:
            metrics = {"learning_rate": scale * get_initial_learning_rate(self.config)}
            self._move(direction, metrics["learning_rate"])
        else:
            target = scale**2 * (self.config.target_drift or KFAC_TARGET_DRIFT)
            length, drift = self._search_line(direction, target, measure_drift)
            metrics = {"learning_rate": length, "drift": drift}
        self._count_step()
        return metrics

    def _search_line(
        self, direction: Sequence[torch.Tensor], target: float, measure_drift: Callable[[], float]
    ) -> tuple[float, float]:
        """Step along a direction until the drift is near a target, and return the length and the drift."""
        trials = []
        length = 0.0
        next_length = self._numbers["unit_length"] * math.sqrt(target)
        for _ in range(MAX_TRIALS):
            self._move(direction, next_length - length)
            length = next_length
            drift = measure_drift()
            trials.append((length, drift))
            next_length = choose_length(trials, target)
            if target / DRIFT_TOLERANCE <= drift <= target * DRIFT_TOLERANCE:
                break
        self._numbers["unit_length"] = next_length / math.sqrt(target)
        return length, drift

    def _move(self, direction: Sequence[torch.Tensor], factor: float) -> None:
        for weight, last_step, value in zip(self._weights, self._last_step, direction, strict=True):
            weight.add_(value.view_as(weight).to(weight.device), alpha=factor)
            last_step.add_(value, alpha=factor)

    # -- state ----------------------------------------------------------------------------------------------------

    def _get_optimizer_tensors(self) -> dict[str, torch.Tensor]:
        tensors = {name: torch.tensor(number, dtype=torch.float64) for name, number in self._numbers.items()}
        lists = {
            "factor": self.kfac.factors,
            "gradient": self._gradient,
            "last_step": self._last_step,
            "change": self._change,
        }
        for name, values in lists.items():
            tensors |= {f"{name}.{index}": value for index, value in enumerate(values)}
        return tensors | {"first_colors": self._colors.first_colors}

    def _load_optimizer_tensors(self, tensors: Mapping[str, torch.Tensor]) -> None:
        own_tensors = self._get_optimizer_tensors()
        if own_tensors.keys() != tensors.keys():
            raise WeightsError("the optimizer state is not that of training.optimizer: kfac with this adapter")
        del own_tensors["first_colors"]  # whose shape is not known before the first round
        self._colors.first_colors = tensors["first_colors"].cpu().clone()
        for name, tensor in own_tensors.items():
            tensor.copy_(tensors[name])
        self._numbers = {name: float(tensors[name]) for name in self._numbers}
        self.kfac.invert()


def count_fisher_updates(*, is_first_step: bool) -> int:
    """Count the updates of the Fisher matrix before a step."""
    return NUM_FIRST_FISHER_UPDATES if is_first_step else 1


def choose_length(trials: Sequence[tuple[float, float]], target: float) -> float:
    """Return the length at which the drift should meet a target, given the lengths tried so far and their drifts.

    The drift of a short step is quadratic in its length. That of a long one grows faster, so the exponent is taken
    from the last two trials.
    """
    length, drift = trials[-1]
    if not 0 < drift < math.inf:
        return length * (MAX_GROWTH if drift == 0 else 1 / MAX_GROWTH)
    exponent = 2.0
    if len(trials) > 1:
        other_length, other_drift = trials[-2]
        if 0 < other_drift < math.inf and other_length != length:
            exponent = min(max(math.log(drift / other_drift) / math.log(length / other_length), 2.0), MAX_EXPONENT)
    return length * min(max((target / drift) ** (1 / exponent), 1 / MAX_GROWTH), MAX_GROWTH)


def _dot(left: Sequence[torch.Tensor], right: Sequence[torch.Tensor]) -> torch.Tensor:
    return torch.stack([torch.vdot(a.flatten(), b.flatten()) for a, b in zip(left, right, strict=True)]).sum()
