"""The contracts of rewards.

    Reward                      scores a batch of samples
    ├── SampleReward            scores one sample at a time
    ├── ClassReward             assigns samples to classes (class_reward.py)
    └── DifferentiableReward    also scores image tensors, with gradients

docs/extending.md has examples.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Literal

import torch

from .errors import ConfigError
from .types import Modality, Prompt, Sample

FOLLOWS_PROMPTS = "follows prompts"  # the `Reward.meaning` of those that compare a sample with its prompt
DistanceMetric = Literal["rms", "cosine"]
"""Distance between feature vectors: root mean square difference, or one minus the cosine."""


@dataclass(frozen=True, kw_only=True)
class ModelSize:
    """The size of a model that a reward loads, from which `raftdiff plan` computes memory and downloads.

    ModelSize(name="ViT-L-14-quickgelu", parameters=428e6)
    """

    name: str
    """Identifies the weights. Rewards that give the same name share one copy."""
    parameters: float
    published_bytes: int = 4
    """Bytes per parameter in the published files."""
    loading_bytes: int = 4
    """Bytes per parameter in host memory while it loads."""


@dataclass(frozen=True, kw_only=True)
class PromptRequirement:
    """What a reward needs of a prompt. The reward is not called for other prompts, and the other rewards rank them.

    PromptRequirement(description="a question", check=lambda prompts: ["?" in prompt.text for prompt in prompts])
    """

    description: str
    """Completes the message "the reward needs ..."."""
    check: Callable[[Sequence[Prompt]], Sequence[bool]]
    """Returns whether each prompt meets the requirement, regardless of the others."""
    skips_prompts: bool = False
    """Whether the reward leaves out the other prompts on purpose. If no other reward applies to them, that is then no
    error, and a run does not train on them. See also `ClassReward.classifies_left_out`."""


class Reward(ABC):
    """A function that scores samples. Higher is better.

    A subclass sets `name` and implements `score`. The other attributes are optional. Return raw values on any scale:
    the training loop weights and combines the rewards of a run, as the setting `combine` specifies.
    """

    name: str
    """Its name in reports and metrics."""
    modality: Modality | None = None
    """The modality that it can score, or None for both."""
    weights_from: str | None = None
    """The source of its weights, which is recorded in checkpoints."""
    features: Features | None = None
    """A feature extractor that measures diversity instead of pixels."""
    is_statistic: bool = False
    """Whether it only describes samples, such as their file size, and does not measure quality. As a held-out reward it
    is then reported, but does not affect the verdict on a run."""
    compares_samples: bool = False
    """Whether a score is meant to depend on the other samples of its call, as for their variety. The mean must still
    measure the model, which a win rate among them does not. The trial step checks all other rewards for this."""
    meaning: str | None = None
    """What a model with a high score does, if that is plain. The verdict then says "it follows prompts worse" for
    "follows prompts"."""
    scorings: int = 0
    """Samples scored so far, for cost tracking. The training loop updates it."""
    models: Sequence[torch.nn.Module] = ()
    """Its frozen models. They may be offloaded to the CPU between uses, and return to the GPU when they are called."""
    is_remote: bool = False
    """Whether another machine computes the scores. Scoring then overlaps with sampling, and the trial step does not
    call the reward, because each call may cost money."""
    is_on_other_device: bool = False
    """Whether its models are on another device than the policy, so that scoring can overlap with sampling."""
    requirement: PromptRequirement | None = None
    """What it needs of a prompt, or None if it applies to all."""

    @classmethod
    def get_requirement(cls, options: Mapping[str, Any]) -> PromptRequirement | None:
        """Return the `requirement` that it will have, without loading models. Override this if options change it.

        Args:
            options: the arguments of its constructor, with the defaults of those that the configuration omits.
        """
        return cls.requirement

    @classmethod
    def list_model_sizes(cls, options: Mapping[str, Any]) -> list[ModelSize]:
        """Describe the models that it loads, without loading them. By default, none.

        Args:
            options: the arguments of its constructor, with the defaults of those that the configuration omits.
        """
        return []

    def can_read(self, prompts: Sequence[Prompt]) -> list[bool]:
        """Return for each prompt whether it can read all of it. A verdict says how many it cannot. By default, all."""
        return [True] * len(prompts)

    def probe_server(self) -> None:  # noqa: B027
        """Check that its server, if it has one, supports what it needs. A run calls this before it starts.

        Raises:
            ConfigError: the server rejects or ignores something that the scores depend on.
            EndpointError: the server is unreachable.
        """

    @abstractmethod
    def score(self, samples: Sequence[Sample]) -> torch.Tensor:
        """Score a batch of samples.

        Args:
            samples: B samples, at least one. Each has its `prompt`, and an `image` (uint8 [3, H, W] on the CPU) or a
                `text`.

        Returns:
            float32 [B] on the CPU. A sample that cannot be scored gets NaN, never 0, which would count as a score.
            The user's rewards may return anything that `convert_scores` accepts.
        """


class SampleReward(Reward):
    """A reward that scores one sample at a time. A subclass sets `name` and implements `score_sample`.

    >>> from raftdiff.core.types import Prompt
    >>> class Brevity(SampleReward):
    ...     name = "brevity"
    ...     modality = "text"
    ...
    ...     def score_sample(self, sample):
    ...         return -len(sample.text.split())
    >>> Brevity().score([Sample(id="0", prompt=Prompt(text="Name a shape."), seed=0, text="a circle")])
    tensor([-2.])
    """

    @abstractmethod
    def score_sample(self, sample: Sample) -> float:
        """Score one sample.

        Args:
            sample: a sample with its image or text.

        Returns:
            The score, or NaN if the sample cannot be scored.
        """

    def score(self, samples: Sequence[Sample]) -> torch.Tensor:
        """Call `score_sample` on each sample. See `Reward.score`."""
        scores = [self.score_sample(sample) for sample in samples]
        return convert_scores(scores, len(samples), self.name).detach().cpu()


class DifferentiableReward(Reward):
    """An image reward that the algorithm `reward-gradient` can backpropagate through."""

    modality: Modality | None = "image"

    @classmethod
    def check_gradients(cls, options: Mapping[str, object]) -> None:
        """Check that the reward is differentiable with these options, before it is built.

        Args:
            options: the options of the reward in the configuration.

        Raises:
            ConfigError: the reward has no gradients with these options.
        """
        return None

    @abstractmethod
    def score_with_gradients(self, images: torch.Tensor, prompts: Sequence[str]) -> torch.Tensor:
        """Score image tensors differentiably. The result must equal that of `score` up to rounding.

        Args:
            images: float32 [B, 3, H, W] in [0, 1], on any device.
            prompts: the text of each image's prompt.

        Returns:
            float32 [B] on any device, with gradients to `images`.
        """


@dataclass(frozen=True, kw_only=True)
class WeightedReward:
    """A reward with its weight in the combined reward.

    WeightedReward(reward=ClipReward(), weight=0.5)
    """

    reward: Reward
    weight: float = 1.0
    """With 0, the reward is recorded but not trained on."""


class Features(ABC):
    """A feature extractor. Diversity is measured by the distances between the features of samples."""

    metric: DistanceMetric = "cosine"
    """The distance between two feature vectors."""

    @abstractmethod
    def __call__(self, samples: Sequence[Sample]) -> torch.Tensor:
        """Compute a feature vector for each sample.

        Args:
            samples: B samples with their images or texts.

        Returns:
            float32 [B, D] on the CPU.
        """


def convert_scores(scores: object, num_samples: int, name: str, *, unit: str = "samples") -> torch.Tensor:
    """Convert what a reward returned to one number for each sample.

    >>> convert_scores([torch.tensor([0.5]), None, True], 3, "mine")
    tensor([0.5000,    nan, 1.0000])
    >>> convert_scores(0.5, 1, "mine")
    tensor([0.5000])

    Args:
        scores: a tensor, an array, a sequence or an iterator of shape [B] or [B, 1, ...]. Its items may be numbers,
            NumPy scalars, tensors, or None for NaN. For one sample, a single number is accepted too.
        num_samples: the number B of samples that were scored.
        name: the name of the reward, for error messages.
        unit: what error messages call the samples.

    Returns:
        float32 [B]. Tensors keep their gradients. A single tensor keeps its device, and all else is on the CPU.

    Raises:
        ConfigError: `scores` is not one number for each sample.
    """
    if isinstance(scores, Iterator):
        scores = list(scores)  # outside the `try`, because it runs the reward's code
    try:
        if scores is None:  # a missing `return`, unlike None in a list
            raise TypeError("None")
        score_B = _to_tensor(scores)
    except (TypeError, ValueError, RuntimeError) as error:
        raise ConfigError(
            f"reward {name!r} returned {type(scores).__name__}, which cannot be read as numbers ({error}); it must "
            "return one number for each sample"
        ) from error
    num_rows = len(score_B) if score_B.ndim else 1
    if num_rows != num_samples or score_B.numel() != num_samples:
        shape = "x".join(map(str, score_B.shape)) or "a single number"
        raise ConfigError(
            f"reward {name!r} returned {shape} for {num_samples} {unit}; it must return one number for each"
        )
    return score_B.reshape(num_samples)


def _to_tensor(value: Any) -> torch.Tensor:
    """Convert nested numbers, arrays and tensors to one float32 tensor."""
    if isinstance(value, torch.Tensor):
        return value.float()
    if hasattr(value, "tolist"):  # NumPy and pandas
        value = value.tolist()
    if isinstance(value, str) or not isinstance(value, Sequence):
        return torch.tensor(math.nan if value is None else float(value), dtype=torch.float32)
    # Squeezed, so that a row of [B, 1] can be next to a None.
    rows = [_to_tensor(row).cpu().squeeze() for row in value]
    return torch.stack(rows) if rows else torch.empty(0)
