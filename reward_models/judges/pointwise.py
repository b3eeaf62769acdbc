"""Judges that look at one sample at a time, for models that can tell whether a sample has a quality, but not which of
two has more of it. The order of a pair cannot matter, and a sample is judged once however many pairs it is in."""

from __future__ import annotations

import math
from abc import abstractmethod
from collections.abc import Sequence
from pathlib import Path

import torch
from scipy.special import expit

from raftdiff.config.sections import Dtype, PositiveInt
from raftdiff.core.errors import ConfigError
from raftdiff.core.types import Json, Sample
from raftdiff.principles import Principle
from raftdiff.reward_models import outputs
from raftdiff.reward_models.text.reward_model import RewardModel

from .judge import Judge, Question, Usage, build_model_judge, content_hash

REMEMBERED = 65_536  # answers; the oldest go first
WORDING = "{wording}"


class PointwiseJudge(Judge):
    """A judge that compares samples by its log-odds that each of them has the quality.

    Args:
        text: what the model is asked or told, in which `{wording}` stands for that of the principle.
        option: its name, for errors.
    """

    def __init__(self, text: str, option: str):
        if WORDING not in text:
            raise ConfigError(f"the {option} of this judge must contain {WORDING}, but is {text!r}")
        self._text = text
        self._known: dict[tuple[str, bytes], float] = {}

    @abstractmethod
    def _log_odds(self, samples: Sequence[Sample], text: str) -> list[float]:
        """The log-odds, in nats, that each sample has the quality in `text`. NaN if there is no valid answer."""

    def _has(self, samples: Sequence[Sample], principle: Principle) -> list[float]:
        text = self._text.replace(WORDING, principle.wording)
        keys = [(text, content_hash(sample)) for sample in samples]
        found = {key: self._known[key] for key in keys if key in self._known}
        if new := {key: sample for key, sample in zip(keys, samples, strict=True) if key not in found}:
            found |= zip(new, self._log_odds([*new.values()], text), strict=True)
        self._known |= {key: value for key, value in found.items() if not math.isnan(value)}
        while len(self._known) > REMEMBERED:
            del self._known[next(iter(self._known))]
        return [found[key] for key in keys]

    def _prefer(self, pairs: Sequence[tuple[Sample, Sample]], principle: Principle) -> list[float]:
        values = self._has([sample for pair in pairs for sample in pair], principle)
        sign = 1 if principle.direction == "more" else -1
        # Answers without probabilities are infinite, and two equal ones a tie.
        return [0.0 if a == b else sign * (a - b) for a, b in zip(values[::2], values[1::2], strict=True)]

    def _grade(self, samples: Sequence[Sample], principle: Principle) -> list[float]:
        return [1 + 8 * float(expit(value)) for value in self._has(samples, principle)]


class YesNoJudge(PointwiseJudge):
    """A language or vision-language model that answers yes or no to a question about each sample."""

    def __init__(
        self,
        *,
        question: str = "Does it show {wording}? Answer yes or no.",
        by: str = "local",
        device: str | None = None,
        **options: Json,
    ) -> None:
        """Build the model that answers.

        Args:
            question: what to ask after the sample. `{wording}` stands for that of the principle, and `{prompt}` for
                the prompt.
            by: the name of a registered judge that is a model: `local` or `endpoint`.
            options: options of that judge.

        Raises:
            ConfigError: the judge or an option is unknown, or the question does not contain the wording.
        """
        super().__init__(question, "question")
        self._model = found = build_model_judge(by, options, device=device, user="yes-no")
        self.weights_from, self.models, self.is_remote = found.weights_from, found.models, found.is_remote
        self.pairs_per_call = found.pairs_per_call

    @property
    def usage(self) -> Usage | None:
        return self._model.usage

    def _log_odds(self, samples: Sequence[Sample], text: str) -> list[float]:
        def question(sample: Sample) -> Question:
            shown = outputs.to_pil(sample) if sample.text is None else f"{sample.text}\n\n"
            asked = text.replace("{prompt}", sample.prompt.text)
            return Question(rule="", content=(shown, asked), answers=("Yes", "No"))

        answers = self._model.ask([*map(question, samples)])
        return [math.nan if answer is None else answer["Yes"] - answer["No"] for answer in answers]


class EntailmentJudge(PointwiseJudge):
    """A model of natural language inference that says whether each text entails a hypothesis (arXiv:1909.00161)."""

    def __init__(
        self,
        model: str | Path = "facebook/bart-large-mnli",
        *,
        hypothesis: str = "This text shows {wording}.",
        revision: str | None = None,
        device: str = "cpu",
        dtype: Dtype = "fp32",
        batch_size: PositiveInt = 16,
    ) -> None:
        """Load the model. It reads the completion alone.

        Args:
            hypothesis: `{wording}` stands for that of the principle.

        Raises:
            ConfigError: the model has no label for entailment, or the hypothesis does not contain the wording.
            WeightsError: the model is missing.
        """
        super().__init__(hypothesis, "hypothesis")
        self._model = RewardModel(
            model, hypothesis=hypothesis, revision=revision, device=device, dtype=dtype, batch_size=batch_size
        )
        self.weights_from, self.models = self._model.weights_from, self._model.models

    @torch.no_grad()
    def _log_odds(self, samples: Sequence[Sample], text: str) -> list[float]:
        return self._model.entailment(samples, text).tolist()
