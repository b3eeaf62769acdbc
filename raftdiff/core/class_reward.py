"""The contract of rewards that assign each sample to a class (docs/bias.md)."""

from __future__ import annotations

import math
from abc import abstractmethod
from collections.abc import Sequence
from typing import TypeGuard

import torch

from .errors import ConfigError
from .reward import Reward
from .types import Prompt, Sample

NO_CLASS = -1  # the class index of a sample that has not been classified
MAX_AGREEMENT = 0.25  # in `estimate_shares`, so that the share over all prompts counts as at least three samples
# The differences between prompts are measured far less precisely than the total. At their full weight, their noise
# would hide most gains in the total from a verdict.
EVALUATION_PROMPT_WEIGHT = 0.15


class ClassReward(Reward):
    """A reward that assigns each sample to its most likely class. Evaluations report the share of each class.

    A subclass sets `name` and `classes`, and implements `classify`. Without `targets`, the score is the probability of
    the first class. With them, it is log(target / share) of the sample's class, where the share is that of its prompt,
    as `estimate_shares` finds it from all samples of a round or an evaluation. The mean score then estimates minus the
    KL divergence of a prompt's shares from the targets. An evaluation gives more weight to the total shares.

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
        value_B = self.score_shares(class_B, [sample.prompt for sample in samples]) if self.targets else prob_BC[:, 0]
        return value_B.masked_fill(class_B == NO_CLASS, math.nan), class_B

    def score_shares(
        self, class_N: torch.Tensor, prompts: Sequence[Prompt], *, is_evaluation: bool = False
    ) -> torch.Tensor:
        """Return log(target / share) for the class and prompt of each sample, float32 [N], with NaN for `NO_CLASS`.

        In an evaluation, the share is a geometric mean of the prompt's and the total, by `EVALUATION_PROMPT_WEIGHT`.
        """
        is_counted_N = class_N != NO_CLASS
        rows = {text: row for row, text in enumerate(dict.fromkeys(prompt.text for prompt in prompts))}
        prompt_V = torch.tensor([rows[prompt.text] for prompt in prompts], dtype=torch.int64)[is_counted_N]
        class_V = class_N[is_counted_N]
        count_PC = torch.zeros(len(rows), len(self.classes), dtype=torch.float64)
        count_PC.index_put_((prompt_V, class_V), count_PC.new_ones(()), accumulate=True)
        weight = EVALUATION_PROMPT_WEIGHT if is_evaluation else 1.0
        share_PC = estimate_shares(count_PC) ** weight * (count_PC.sum(0) / count_PC.sum()) ** (1 - weight)
        value_PC = (count_PC.new_tensor(self.targets) / share_PC).log().float()
        return torch.full(class_N.shape, math.nan).masked_scatter(is_counted_N, value_PC[prompt_V, class_V])


def compute_agreement(count_PC: torch.Tensor) -> float:
    """Return how far the prompt decides the class, from 0 to 1, given the count of each prompt and class.

    This is Fleiss' kappa: how much more often two samples have the same class if they have the same prompt.

    >>> compute_agreement(torch.tensor([[4.0, 0.0], [0.0, 4.0]])), compute_agreement(torch.tensor([[3.0, 1.0]] * 2))
    (1.0, 0.0)
    """

    def compute_match_rate(count_PC: torch.Tensor) -> torch.Tensor:
        count_P = count_PC.sum(1)
        return (count_PC * (count_PC - 1)).sum() / (count_P * (count_P - 1)).sum()

    chance = compute_match_rate(count_PC.sum(0, keepdim=True))
    kappa = (compute_match_rate(count_PC) - chance) / (1 - chance)
    return float(kappa.nan_to_num().clamp(min=0))  # NaN with a single class, or one sample of each prompt


def estimate_shares(count_PC: torch.Tensor) -> torch.Tensor:
    """Estimate the share of class c in prompt p, [P, C], for a sample that is among the counts of both.

    A prompt has too few samples to count alone, so its shares are shrunk towards those of all prompts, as in a
    Dirichlet-multinomial model: the less prompts differ, the more. The sample is left out of its prompt's count, in
    which it would make a class with a small target look too frequent.
    """
    agreement = min(compute_agreement(count_PC), MAX_AGREEMENT)
    total_share_C = count_PC.sum(0) / count_PC.sum()
    weight_PC = agreement * (count_PC - 1) + (1 - agreement) * total_share_C
    return weight_PC / (agreement * (count_PC.sum(1, keepdim=True) - 1) + 1 - agreement)


def has_targets(reward: Reward) -> TypeGuard[ClassReward]:
    """Return whether a reward scores a sample by the share of its class among all samples of a round."""
    return isinstance(reward, ClassReward) and bool(reward.targets)
