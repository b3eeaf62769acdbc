"""The contract of an algorithm."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterable, Sequence
from typing import Any, Literal

import torch

from raftdiff.config.schema import RunConfig

from .policy import Policy
from .types import Batch, Example, Group, NoiseLevel, Phase, RoundReport

TrainsOn = Literal["samples", "own samples", "samples and data", "data", "rollouts"]
"""What an algorithm trains on, and so where training rows come from:

- `samples`: those that `select` chooses from a round's samples. A teacher can generate them, and samples of earlier
  rounds and the user's data can be mixed in;
- `own samples`: the same, but only new samples of the policy itself;
- `samples and data`: `select` chooses from the user's data too, which are scored like samples;
- `data`: the user's data alone. Nothing is sampled, and `select` is not called;
- `rollouts`: prompts and seeds. The loss samples from the policy itself, and follows the gradient of `Batch.reward`.
"""
INCOMPATIBLE_SETTINGS: dict[TrainsOn, tuple[str, ...]] = {
    "samples": (),
    "own samples": ("algorithm.teacher", "algorithm.replay", "data"),
    "samples and data": ("algorithm.replay",),
    "data": ("algorithm.teacher", "algorithm.replay", "prompts.writer"),
    "rollouts": ("algorithm.teacher", "algorithm.replay", "data"),
}
"""The settings that would bring something else to train on."""


class Algorithm(ABC):
    """How scored samples become a loss: `select` chooses the examples to train on, `loss` computes their loss.

    The defaults are those of RAFT. An algorithm built from a configuration is a dataclass whose fields are its options.
    """

    supported_policies: tuple[type[Policy], ...] = ()
    """The policies that it can train: `ImagePolicy`, `TextPolicy` or both. Empty if it can train every `Policy`."""
    value_head: bool = False
    """Whether the policy needs a value head, which `TextPolicy.log_prob_and_value` reads."""
    needs_log_ratio: bool = False
    """Whether selection reads `ScoredSample.log_ratio`."""
    needs_previews: bool = False
    """Whether it trains on pruned candidates, which then keep the image and the latents of their previews."""
    noise_level: float | None = None
    """Noise level of the trajectories to sample, for algorithms that train on them: 1 for DDIM's eta, about 0.7 for
    flow matching."""
    trains_on: TrainsOn = "samples"
    min_samples_per_prompt: int = 1
    """The samples of each prompt that it needs at least, such as 2 to compare them."""
    pairs: bool = False
    """Whether it learns from pairs. Then the user's own data are preferences, and pruning keeps the worst too."""

    @property
    def samples(self) -> bool:
        """Whether rounds sample and score before they train."""
        return "samples" in self.trains_on

    @property
    def predictions(self) -> int:
        """Predictions with gradients that the loss holds at once for each example, as `raftdiff plan` counts them."""
        return 1 + self.pairs

    def validate(self, config: RunConfig) -> None:
        """Raise ConfigError if the settings of a run do not fit the algorithm."""
        return None

    def num_samples_needed(self, samples_per_prompt: int) -> int:
        """The number of a prompt's samples that selection needs, by default all. The others can be pruned
        (`sampling.pruning`): the best are finished, and with `pairs` also the worst."""
        return samples_per_prompt

    def noise(self, round: int, steps: int) -> NoiseLevel | None:
        """The noise level of a round's trajectories of `steps` steps: one for all steps, or one for each."""
        return self.noise_level

    def passes(self, steps: int) -> int:
        """Denoiser passes of the loss for each sample of an example, as `raftdiff plan` counts them: 3 for a prediction
        with gradients, and 1 for one without. `steps` is the length of trajectories."""
        return 3

    def phase(self, round: int, reports: Sequence[RoundReport]) -> Phase:
        """What the round does, given the reports of earlier rounds. The base model's report comes first."""
        return Phase(sampled_round=round)

    @abstractmethod
    def select(self, groups: Sequence[Group], *, round: int, seed: int, phase: Phase) -> list[Example]:
        """Choose the examples to train on. Depends on the arguments alone. An empty list skips training."""

    def measure_rounding(self, policy: Any, examples: Iterable[Example]) -> float:
        """Measure how far rounding alone moves what the loss clips. The loss gets the result as `Batch.rounding`.

        It is called before a round of several updates, until a result is not 0.

        Args:
            policy: the policy, still as it was when it sampled.
            examples: some of the round's examples. Each is read from disk when it is asked for.

        Returns:
            The smallest clip range that rounding seldom exceeds, or 0 if it does not matter.

        Raises:
            ConfigError: the configured clip range is smaller.
        """
        return 0.0

    @abstractmethod
    def loss(self, policy: Any, batch: Batch) -> tuple[torch.Tensor, dict[str, torch.Tensor]]:
        """Per-example losses [B] with gradients, and metrics [B] to log."""
