"""The contract of an algorithm: which samples to train on, and with which loss."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterable, Sequence
from typing import Any, Literal

import torch

from .policy import Policy
from .types import Batch, Example, Group, Phase, RoundReport

TrainsOn = Literal["samples", "own samples", "samples and data", "data", "prompts"]
"""Where the training examples of an algorithm come from.

- `samples`: `select` chooses them from a round's samples. A teacher may generate these, and samples of earlier rounds
  and the user's data may be mixed in.
- `own samples`: on-policy. `select` chooses them from new samples of the policy itself, and nothing is mixed in.
- `samples and data`: `select` also chooses from the user's data, which is scored like the samples.
- `data`: offline, from the user's data alone. Nothing is sampled, and `select` is not called.
- `prompts`: nothing is sampled or scored before training. `select` gets the round's prompts and seeds as samples
  without outputs and rewards, and `loss` generates what it needs.
"""

INCOMPATIBLE_SETTINGS: dict[TrainsOn, tuple[str, ...]] = {
    "samples": (),
    "own samples": ("algorithm.teacher", "algorithm.replay", "data"),
    "samples and data": ("algorithm.replay",),
    "data": ("algorithm.teacher", "algorithm.replay"),
    "prompts": ("algorithm.teacher", "algorithm.replay", "data"),
}
"""The settings that are rejected for each `TrainsOn`, because they would change where its examples come from."""


class Algorithm(ABC):
    """A method that turns scored samples into a training loss.

    A subclass overrides `select`, which chooses the examples to train on, and `loss`, which computes the loss of each.
    All other members default to what RAFT needs. An algorithm that is built from a configuration is a dataclass, and
    its fields are the `algorithm.options`. examples/my_algorithm.py is a complete example.

    The training loop does this in each round:

    1. It calls `phase`, which decides whether to generate new samples or to reuse those of an earlier round.
    2. It samples from the policy, at `noise_level`, and scores the samples.
    3. It calls `select` with the scored samples, grouped by prompt.
    4. It calls `loss` on each micro-batch of the selected examples, and minimizes the mean loss of each batch.
    """

    supported_policies: tuple[type[Policy], ...] = ()
    """The policies that it can train: `ImagePolicy`, `TextPolicy` or both. Empty if it can train every `Policy`."""
    value_head: bool = False
    """Whether the policy needs a value head, for `TextPolicy.log_prob_and_value`."""
    noise_level: float | None = None
    """Noise level of stochastic sampling, for algorithms that train on trajectories: 1 for DDIM's eta, about 0.7 for
    flow matching. With None, no trajectories are kept."""
    trains_on: TrainsOn = "samples"
    """Where its training examples come from. See `TrainsOn`."""
    min_samples_per_prompt: int = 1
    """Minimum of `sampling.samples_per_prompt`, such as 2 for an algorithm that compares the samples of a prompt."""
    pairs: bool = False
    """Whether it trains on preference pairs. The user's data is then read as pairs."""
    baseline: bool = False
    """Whether it pairs each selected sample with a worse one, and trains away from that relative to the policy at the
    start of the round. `Batch.use_old_policy` then has a copy of those weights."""
    needs_reward_gradients: bool = False
    """Whether `loss` backpropagates through `Batch.reward`, so that the rewards must be differentiable."""
    reward_cap: float | None = None
    """Each reward in `Batch.reward` is capped this many standard deviations above the base model's mean. None for no
    cap."""

    @classmethod
    def takes_small_rounds(cls, config: Any) -> bool:
        """Return whether a run defaults to many rounds of 64 samples, instead of 4 of 256 (docs/recipe.md#rounds).

        Args:
            config: as in `recipe`, with the large rounds in place of those that the run leaves open.
        """
        return False

    @classmethod
    def recipe(cls, config: Any) -> dict[str, Any]:
        """Choose the settings that a run leaves open, where the algorithm needs others than the general defaults.

        It is called before the algorithm is built, so an option that it chooses needs no default in the class. The
        general defaults, and the recipes of the built-in algorithms, are in raftdiff/config/recipes.py.

        Args:
            config: the `raftdiff.RunConfig` of the run. Its `algorithm.options` are those that the user gave,
                converted to the types of their fields.

        Returns:
            Values by dotted key, such as `training.steps` or `algorithm.options.NAME`. Each is used if the run's own
            is absent or `auto`. A value can also be a function that computes it from `config`.
        """
        return {}

    @property
    def ranking_penalty(self) -> float:
        """The weight of the KL penalty in `ScoredSample.penalty`, which `selection.rank_group` subtracts.

        It also sets how far the natural-gradient step may take the model (docs/recipe.md#staying-near-the-base-model).
        """
        return 0.0

    @property
    def needs_log_ratio(self) -> bool:
        """Whether the penalty or `select` reads `ScoredSample.log_ratio`."""
        return self.samples and self.ranking_penalty > 0

    @property
    def samples(self) -> bool:
        """Whether rounds generate and score samples before they train."""
        return self.trains_on in ("samples", "own samples", "samples and data")

    @property
    def trains_on_sampling_steps(self) -> bool:
        """Whether its loss follows the steps of sampling, instead of adding noise to finished samples."""
        return self.noise_level is not None or self.needs_reward_gradients

    @property
    def imitates_samples(self) -> bool:
        """Whether its loss draws the model towards its samples, with nothing to cancel the bias of guidance.

        A run warns of that. By default, it is assumed of any loss on finished samples without a baseline or pairs.
        """
        return self.samples and not (self.trains_on_pairs or self.trains_on_sampling_steps)

    @property
    def trains_on_pairs(self) -> bool:
        """Whether an example is a better and a worse sample, with a `baseline` or as preference `pairs`."""
        return self.baseline or self.pairs

    @property
    def predictions(self) -> int:
        """The number of predictions with gradients that `loss` holds in memory per example, for `raftdiff plan`."""
        return 2 if self.trains_on_pairs else 1

    @property
    def old_passes(self) -> float:
        """The passes of the old policy or the EMA that `loss` takes per sample of an example, for `raftdiff plan`."""
        return 0

    @property
    def reference_passes(self) -> float:
        """The passes of the reference model that `loss` takes per sample of an example, for `raftdiff plan`."""
        return 0

    def select(self, groups: Sequence[Group], *, round: int, seed: int, phase: Phase) -> list[Example]:
        """Choose the examples to train on in this round.

        The result must depend on the arguments alone, because every process and a resumed run compute it again.

        Args:
            groups: the scored samples, one group for each prompt. Images, latents and trajectories have their shapes
                but no data (see `Sample`).
            round: the number of the round, from 1.
            seed: the seed of the run. Derive random choices from it and `round`.
            phase: the result of `phase` for this round.

        Returns:
            The training examples. If there are none, the round does not train. By default, each sample that has a
            reward, or each prompt and seed if the algorithm does not sample.
        """
        examples = []
        for group in groups:
            candidates = group.scored if self.samples else group.samples
            examples += [Example(sample=scored.sample) for scored in candidates]
        return examples

    @abstractmethod
    def loss(self, policy: Any, batch: Batch) -> tuple[torch.Tensor, dict[str, torch.Tensor]]:
        """Compute the loss of each example of a micro-batch.

        The training loop averages the losses as they are. Applying `batch.weight_B` is up to this method.

        Args:
            policy: the `Policy` being trained. A subclass may annotate it as one of its `supported_policies`.
            batch: B examples with their tensors, their weights, and the noise of this training step.

        Returns:
            The losses, [B], with gradients, and the metrics to log by name, each [B].
        """

    def validate(self, config: Any) -> None:
        """Check the options of the algorithm against each other and against the settings of the run.

        Args:
            config: the `raftdiff.RunConfig` of the run. Subclasses annotate it as such; `core` is below `config` and
                does not import it.

        Raises:
            ConfigError: the algorithm cannot run with these settings.
        """
        return None

    def phase(self, round: int, reports: Sequence[RoundReport]) -> Phase:
        """Decide which samples a round selects from, and the factor on its learning rate.

        Args:
            round: the number of the round, from 1.
            reports: the reports of the rounds that led to the current model, starting with that of the base model
                (round 0). Rounds that the run has undone by going back are left out.

        Returns:
            The phase of the round. By default, every round generates new samples.
        """
        return Phase(sampled_round=round)

    def passes(self, steps: int) -> float:
        """Count the denoiser passes that `loss` takes for each sample of an example, for `raftdiff plan`.

        Args:
            steps: the number of denoising steps in a trajectory.

        Returns:
            3 for each prediction with gradients, plus 1 for each prediction without. By default, one prediction
            has gradients, and `old_passes` and `reference_passes` count the others.
        """
        return 3 + self.old_passes + self.reference_passes

    def measure_rounding(self, policy: Any, examples: Iterable[Example]) -> float:
        """Measure the rounding error of the quantity that the loss clips, such as the probability ratio.

        It is called before each round of more than one optimizer step, until it returns a value other than 0. `loss`
        gets the result as `Batch.rounding`.

        Args:
            policy: the `Policy` being trained, not updated since it sampled.
            examples: some of the round's examples, read lazily from disk.

        Returns:
            The smallest clip range that rounding errors seldom exceed, or 0 if they do not matter.

        Raises:
            ConfigError: the configured clip range is smaller than that.
        """
        return 0.0
