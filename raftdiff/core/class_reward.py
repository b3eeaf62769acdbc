"""The contract of rewards that assign each sample to a class (docs/bias.md)."""

from __future__ import annotations

import math
from abc import abstractmethod
from collections.abc import Sequence
from typing import TypeGuard

import torch

from .errors import ConfigError
from .reward import Reward
from .types import Sample

NO_CLASS = -1  # the class index of a sample that has not been classified


class ClassReward(Reward):
    """A reward that assigns each sample to its most likely class. Evaluations report the share of each class.

    A subclass sets `name` and `classes`, and implements `classify`. Without `targets`, the score is the probability of
    the first class. With them, it is log(target / share) of the sample's class, where the shares are counted over all
    samples of a round or an evaluation. The mean score is then minus the KL divergence of the shares from the targets.

    >>> from raftdiff.core.types import Prompt
    >>> class Questions(ClassReward):
    ...     name = "questions"
    ...     classes = ("question", "statement")
    ...     targets = (0.5, 0.5)
    ...
    ...     def classify(self, samples):
    ...         return torch.tensor([[1.0, 0.0] if "?" in sample.text else [0.0, 1.0] for sample in samples])
    >>> texts = ["Why?", "Yes.", "No.", "Maybe."]
    >>> Questions().score([Sample(id=text, prompt=Prompt(text="Speak."), seed=0, text=text) for text in texts])
    tensor([ 0.6931, -0.4055, -0.4055, -0.4055])
    """

    classes: Sequence[str]
    """The names of its C classes."""
    targets: Sequence[float] = ()
    """The share that each class should have. They are positive and sum to 1. Empty if it has no such goal."""

    @property
    def compares_samples(self) -> bool:  # type: ignore[override]
        """Whether it has `targets`. See `Reward.compares_samples`."""
        return bool(self.targets)

    @property
    def classifies_left_out(self) -> bool:
        """Whether a run also classifies the samples of prompts that it leaves out, to check that their class stays."""
        return bool(self.targets and self.requirement and self.requirement.skips_prompts)

    @abstractmethod
    def classify(self, samples: Sequence[Sample]) -> torch.Tensor:
        """Compute the probability of each class. Those of a sample must not depend on the other samples.

        Args:
            samples: B samples, as for `Reward.score`.

        Returns:
            float32 [B, C] on the CPU, with NaN for a sample that cannot be classified.
        """

    def score(self, samples: Sequence[Sample]) -> torch.Tensor:
        """Score the samples as if there were no others. See `Reward.score`."""
        return self.score_and_assign(samples)[0]

    def score_and_assign(self, samples: Sequence[Sample]) -> tuple[torch.Tensor, torch.Tensor]:
        """Return the result of `score`, and the index of each sample's class, int64 [B], or `NO_CLASS`.

        Raises:
            ConfigError: `classify` does not return a probability for each sample and class.
        """
        prob_BC = torch.as_tensor(self.classify(samples)).detach().float().cpu()
        if prob_BC.shape != (len(samples), len(self.classes)):
            raise ConfigError(
                f"reward {self.name!r}: classify returned the shape {list(prob_BC.shape)} for {len(samples)} samples "
                f"and {len(self.classes)} classes; it must return a probability for each sample and class"
            )
        class_B = prob_BC.argmax(1).masked_fill(~prob_BC.isfinite().all(1), NO_CLASS)
        value_B = self.score_shares(class_B) if self.targets else prob_BC[:, 0]
        return value_B.masked_fill(class_B == NO_CLASS, math.nan), class_B

    def score_shares(self, class_N: torch.Tensor) -> torch.Tensor:
        """Return log(target / share) for the class of each sample, float32 [N], with NaN for `NO_CLASS`."""
        count_C = class_N[class_N != NO_CLASS].bincount(minlength=len(self.classes))
        value_C = (torch.tensor(self.targets, dtype=torch.float64) * count_C.sum() / count_C).log().float()
        return value_C[class_N].masked_fill(class_N == NO_CLASS, math.nan)


def has_targets(reward: Reward) -> TypeGuard[ClassReward]:
    """Return whether a reward scores a sample by the share of its class among all samples of a round."""
    return isinstance(reward, ClassReward) and bool(reward.targets)
