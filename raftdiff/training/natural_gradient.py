"""One natural-gradient step in a round, for losses that compare good and bad images (docs/recipe.md#the-step).

    ranked pairs -> gradient -> direction -> length -> average

`NaturalGradient.train_round` has these stages in order. `Learner.update` ranks the pairs, with the KL penalty.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from typing import cast

import torch

from raftdiff.config.recipes import KFAC_TARGET_DRIFT
from raftdiff.core.errors import ConfigError, WeightsError
from raftdiff.core.policy import ImagePolicy
from raftdiff.core.types import Batch, Example
from raftdiff.functional.colors import ColorMatcher, stress_colors
from raftdiff.functional.losses import mean_square
from raftdiff.runtime.devices.memory import to_device
from raftdiff.runtime.processes.reductions import all_reduce_tensors
from raftdiff.runtime.processes.sharding import should_shard
from raftdiff.storage.sample_shards import read_examples

from .batches import RoundBatches, make_generator
from .drift import DriftMeter
from .gradients import GradientComputer, is_finite
from .kfac import Kfac, find_lora_sites
from .line_search import Trial, choose_length, search_line
from .optimizer import BatchLoop, RoundOptimizer
from .step_size import Schedule
from .weights import TrainedWeights

logger = logging.getLogger(__name__)

NUM_FISHER_ROWS = 8  # in one update of the Fisher matrix
NUM_FIRST_FISHER_UPDATES = 4  # before the first step. Later rounds have one
# The cost of a layer's squared relative change, in units of the denoising error. It keeps the layers that hardly affect
# the prediction from moving until they are no longer linear.
LAYER_DAMPING = 3e-3
MIN_TRAINED_QUANTILE = 0.25  # of `balanced`. Lower noise levels give mostly noise, but the Fisher matrix covers them
FULL_ROUND_EXAMPLES = 8  # fewer are less evidence, and get that fraction of the drift
INITIAL_LENGTH = 0.01  # of a step with a drift of 1, in the Fisher norm, before the first measurement


class NaturalGradient(RoundOptimizer):
    """Adds up the gradients of a round's batches, and then takes one step. Only the B matrices of the LoRA change.

    Raises:
        ConfigError: the policy has no LoRA on a denoiser, its weights are sharded, or the loss has no pairs.
    """

    def __init__(self, gradients: GradientComputer, weights: TrainedWeights, meter: DriftMeter):
        super().__init__(gradients, weights, meter)
        policy = gradients.policy
        algorithm = gradients.algorithm
        has_denoiser = isinstance(policy, ImagePolicy) and policy.denoiser is not None
        sites = find_lora_sites(cast(torch.nn.Module, policy.denoiser), weights.parameters) if has_denoiser else []
        if not sites or should_shard(gradients.accelerator) or not algorithm.trains_on_pairs:
            raise ConfigError(
                "training.optimizer: kfac trains a peft LoRA on pairs of good and bad images, without FSDP; "
                "set it to adamw"
            )
        self._policy = cast(ImagePolicy, policy)
        self._kfac = Kfac(sites, policy.device)
        self._sum = self._kfac.make_stacks()  # of the round's gradients
        self._unit_length = INITIAL_LENGTH
        self._colors = ColorMatcher()

    def train_round(
        self, batches: RoundBatches, schedule: Schedule, for_each_batch: BatchLoop, *, resumes: bool
    ) -> dict[str, float]:
        """Take the round's step. Its `learning_rate` is its length in the Fisher norm."""
        # The gradient, and the curvature that it is divided by
        for index in range(0 if resumes else count_fisher_updates(is_first_step=not self._weights.num_updates)):
            self._update_fisher(batches, index)
        color_kept = self._colors.prepare_round(read_examples([example])[0] for example in batches.examples)
        for_each_batch(partial(self._add_gradient, batches))
        direction = self._take_direction()
        if not self._config.follows_drift:  # as in `raftdiff plan --probe`, which times the passes of training alone
            return {}

        # The length. Most of a step is noise, which would add up if the later ones were as long as the first
        scale = schedule.get_scale() * math.sqrt(min(1.0, len(batches.examples) / FULL_ROUND_EXAMPLES))
        self._meter.start_round()
        length = drift = 0.0
        if direction:
            self._weights.num_updates += 1
            length, drift = self._search_length(direction, scale**2 * (self._config.target_drift or KFAC_TARGET_DRIFT))
            self._weights.update_average()
        step = {"learning_rate": length, "step_scale": scale, "drift": drift, "total_drift": self._meter.get_total()}
        return step | {"color_kept": color_kept}

    # -- the gradient -------------------------------------------------------------------------------------------------

    def _add_gradient(self, batches: RoundBatches, index: int) -> dict[str, float]:
        """Add the gradient of a batch to the round's, at a norm that does not depend on its noise levels."""
        rows = [self._colors.match(row) for row in read_examples(batches[index])]
        width = (self._policy.max_stable_quantile - MIN_TRAINED_QUANTILE) / len(batches)
        low = MIN_TRAINED_QUANTILE + index * width
        with self.freeze_untrained():
            metrics = self._gradients.compute_batch(rows, batches.round, index, band=(low, low + width), updates=0)
        if is_finite(metrics):
            gradient = self._kfac.stack([cast(torch.Tensor, site.weight_B.grad) for site in self._kfac.sites])
            _, norm = self._kfac.precondition(gradient)
            scale = torch.where(norm > 0, math.hypot(*(row.weight for row in rows)) / norm, 0.0)
            for total, value in zip(self._sum, gradient, strict=True):
                total.addcmul_(value, scale)
        self._gradients.zero_grad()
        return metrics

    @contextmanager
    def freeze_untrained(self) -> Iterator[None]:
        """Context manager in which A has no gradient, so that no layer has to keep its input for one."""
        weights = [cast(torch.Tensor, site.lora_A.weight) for site in self._kfac.sites]
        for weight in weights:
            weight.requires_grad_(False)
        try:
            yield
        finally:
            for weight in weights:
                weight.requires_grad_(True)

    # -- the direction ------------------------------------------------------------------------------------------------

    def _update_fisher(self, batches: RoundBatches, index: int) -> None:
        """Backpropagate random errors through some of the round's images, at all noise levels."""
        gradients = self._gradients
        generator = make_generator(gradients.seed, batches.round, index, "fisher")
        samples = [sample for example in batches.examples for sample in example.samples]
        order = torch.randperm(len(samples), generator=generator).tolist()
        chosen = [samples[order[row % len(samples)]] for row in range(NUM_FISHER_ROWS)]
        chosen.sort(key=lambda sample: sample.size)
        noise = self._policy.draw_noise(chosen, generator)
        stratum_B = torch.randperm(len(chosen), generator=generator)
        noise = replace(noise, quantile_B=(stratum_B + noise.quantile_B) / len(chosen))
        eps = self._policy.draw_noise(chosen, generator).eps
        loss = partial(self._compute_fisher_loss, dict(zip([sample.id for sample in chosen], eps, strict=True)))

        rows = [Example(sample=sample) for sample in chosen]
        # The hooks would make a compiled model compile again.
        with (
            torch.compiler.set_stance("force_eager"),
            gradients.seed_dropout(batches.round, index, "fisher"),
            self.freeze_untrained(),
        ):
            metrics = gradients.compute(rows, noise, loss, on_retry=self._kfac.discard)
        if is_finite(metrics):
            all_reduce = partial(all_reduce_tensors, gradients.accelerator)
            self._kfac.update(len(rows), LAYER_DAMPING * metrics["error"], all_reduce)
        self._kfac.discard()
        gradients.zero_grad()

    def _compute_fisher_loss(
        self, errors: Mapping[str, torch.Tensor], policy: ImagePolicy, batch: Batch
    ) -> tuple[torch.Tensor, dict[str, torch.Tensor]]:
        """Project the prediction on a random error. The Fisher norm of a step is then its mean squared change."""
        error = to_device(torch.stack([errors[sample.id] for sample in batch.samples]), policy.device)
        loss_scale = self._gradients.scaler.get_scale() / NUM_FISHER_ROWS / math.sqrt(error[0].numel())
        with self._kfac.record(len(error), loss_scale):
            output = policy.denoise(batch.samples, batch.noise)
        projection = output.prediction * stress_colors(error, output.predicted_x0.detach())
        return projection.flatten(1).mean(1), {"error": mean_square(output.prediction - output.target)}

    def _take_direction(self) -> list[torch.Tensor]:
        """Return the direction of each B, with a Fisher norm of 1 in all, or [] if there is none. Start a new sum."""
        natural_gradient, norm = self._kfac.precondition(self._sum)
        for total in self._sum:
            total.zero_()
        if not 0 < float(norm) < math.inf:
            logger.warning("the round takes no step, because its gradient is zero or not finite")
            return []
        return self._kfac.unstack([value.div_(-norm) for value in natural_gradient])

    # -- the length ---------------------------------------------------------------------------------------------------

    @torch.no_grad()
    def _search_length(self, direction: Sequence[torch.Tensor], target: float) -> Trial:
        """Move B along a direction until the drift is near its target."""

        def move(start: float, end: float) -> None:
            for site, value in zip(self._kfac.sites, direction, strict=True):
                site.weight_B.add_(value.view_as(site.weight_B).to(site.weight_B.device), alpha=end - start)

        trials = search_line(move, self._meter.measure, target, start=0.0, guess=self._unit_length * math.sqrt(target))
        self._unit_length = choose_length(trials, target) / math.sqrt(target)
        return trials[-1]

    # -- state --------------------------------------------------------------------------------------------------------

    def get_tensors(self) -> dict[str, torch.Tensor]:
        """Return the Fisher matrix and the round's gradient. See `RoundOptimizer.get_tensors`."""
        tensors = {f"factor.{index}": value for index, value in enumerate(self._kfac.factors)}
        return tensors | {f"gradient.{index}": value for index, value in enumerate(self._kfac.unstack(self._sum))}

    def get_numbers(self) -> dict[str, float]:
        """Return where the next line search starts, and the first round's colors. See `RoundOptimizer.get_numbers`."""
        colors = {f"color.{index}": value for index, value in enumerate(self._colors.first_colors.tolist())}
        return {"unit_length": self._unit_length} | colors

    def load_state(self, tensors: Mapping[str, torch.Tensor], numbers: Mapping[str, float]) -> None:
        """Restore the state. See `RoundOptimizer.load_state`."""
        own_tensors = self.get_tensors()
        if own_tensors.keys() != tensors.keys():
            raise WeightsError("the optimizer state is not that of training.optimizer: kfac with this adapter")
        for name, tensor in own_tensors.items():
            tensor.copy_(tensors[name])
        self._unit_length = numbers["unit_length"]
        num_colors = sum(name.startswith("color.") for name in numbers)
        self._colors.first_colors = torch.tensor([numbers[f"color.{index}"] for index in range(num_colors)])
        self._kfac.invert()


def count_fisher_updates(*, is_first_step: bool) -> int:
    """Count the updates of the Fisher matrix before a step."""
    return NUM_FIRST_FISHER_UPDATES if is_first_step else 1
