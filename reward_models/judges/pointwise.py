"""Judges that score one sample at a time.

They are for models that can recognize a quality in a sample, but cannot compare two samples. They have no position
bias, and a sample is judged once however many pairs it is in.
"""

from __future__ import annotations

import math
from abc import abstractmethod
from collections.abc import Sequence
from pathlib import Path

import torch
from scipy.special import expit

from raftdiff.config.schema import Dtype, PositiveInt
from raftdiff.core.errors import ConfigError
from raftdiff.core.types import Json, Sample
from raftdiff.principles import Principle
from raftdiff.reward_models import outputs
from raftdiff.reward_models.text.reward_model import RewardModel

from .judge import Judge, Question, Usage, build_model_judge, content_hash

MAX_CACHED_ANSWERS = 65_536  # the oldest are evicted first
WORDING_PLACEHOLDER = "{wording}"


class PointwiseJudge(Judge):
    """A judge that compares samples by the log-odds that each of them has the quality.

    Args:
        template: the question or hypothesis for the model, in which `{wording}` is replaced by the principle's wording.
        option: the name of the option that sets the template, for error messages.

    Raises:
        ConfigError: the template does not contain `{wording}`.
    """

    def __init__(self, template: str, option: str):
        if WORDING_PLACEHOLDER not in template:
            raise ConfigError(f"the {option} of this judge must contain {WORDING_PLACEHOLDER}, but is {template!r}")
        self._template = template
        self._cache: dict[tuple[str, bytes], float] = {}

    @abstractmethod
    def _log_odds(self, samples: Sequence[Sample], text: str) -> list[float]:
        """Return the log-odds, in nats, that each sample has the quality in `text`. NaN if there is no valid answer."""

    def _cached_log_odds(self, samples: Sequence[Sample], principle: Principle) -> list[float]:
        """Return `_log_odds` for a principle, asking the model only about samples without a cached valid answer."""
        text = self._template.replace(WORDING_PLACEHOLDER, principle.wording)
        keys = [(text, content_hash(sample)) for sample in samples]
        log_odds = {key: self._cache[key] for key in keys if key in self._cache}
        uncached = {key: sample for key, sample in zip(keys, samples, strict=True) if key not in log_odds}
        if uncached:
            values = self._log_odds(list(uncached.values()), text)
            for key, value in zip(uncached, values, strict=True):
                log_odds[key] = value
                if not math.isnan(value):
                    self._cache[key] = value
        while len(self._cache) > MAX_CACHED_ANSWERS:
            oldest_key = next(iter(self._cache))
            del self._cache[oldest_key]
        return [log_odds[key] for key in keys]

    def _prefer(self, pairs: Sequence[tuple[Sample, Sample]], principle: Principle) -> list[float]:
        samples: list[Sample] = []
        for pair in pairs:
            samples.extend(pair)
        log_odds = self._cached_log_odds(samples, principle)
        sign = 1 if principle.direction == "more" else -1
        # Answers without probabilities have infinite log-odds. Two equal ones are a tie, but their difference is NaN.
        return [0.0 if a == b else sign * (a - b) for a, b in zip(log_odds[::2], log_odds[1::2], strict=True)]

    def _grade(self, samples: Sequence[Sample], principle: Principle) -> list[float]:
        return [1 + 8 * float(expit(log_odds)) for log_odds in self._cached_log_odds(samples, principle)]


class YesNoJudge(PointwiseJudge):
    """A language or vision-language model that answers yes or no to a question about each sample."""

    def __init__(
        self,
        *,
        question: str = "Does it show {wording}? Answer yes or no.",
        by: str | None = None,
        device: str | None = None,
        **options: Json,
    ) -> None:
        """Build the model that answers.

        Args:
            question: the text that follows the sample. `{wording}` is replaced by the principle's wording, and
                `{prompt}` by the prompt.
            by: the name of a registered judge that is a model: `local` or `endpoint`.
                By default `endpoint` if there is a `base_url`, and else `local`.
            device: the device of a judge that runs on this machine.
            **options: options of that judge.

        Raises:
            ConfigError: the judge or an option is unknown, or the question does not contain `{wording}`.
        """
        super().__init__(question, "question")
        self._model = build_model_judge(by, options, device=device, needed_by="yes-no")
        self.weights_from = self._model.weights_from
        self.models = self._model.models
        self.is_remote = self._model.is_remote
        self.pairs_per_call = self._model.pairs_per_call

    @property
    def usage(self) -> Usage | None:
        """The usage of the model that answers. See `Judge.usage`."""
        return self._model.usage

    def probe_server(self) -> None:
        """Probe the server of the model that answers. See `Reward.probe_server`."""
        self._model.probe_server()

    def _log_odds(self, samples: Sequence[Sample], text: str) -> list[float]:
        questions = []
        for sample in samples:
            output = outputs.to_pil(sample) if sample.text is None else f"{sample.text}\n\n"
            instruction = text.replace("{prompt}", sample.prompt.text)
            questions.append(Question(system_prompt="", content=(output, instruction), answers=("Yes", "No")))
        answers = self._model.ask(questions)
        return [math.nan if answer is None else answer["Yes"] - answer["No"] for answer in answers]


class EntailmentJudge(PointwiseJudge):
    """A natural language inference model that predicts whether each text entails a hypothesis (arXiv:1909.00161)."""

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
        """Load the model. It sees only the completion, not the prompt.

        Args:
            model: the hub id or folder of a sequence classifier with a label for entailment.
            hypothesis: the hypothesis, in which `{wording}` is replaced by the principle's wording.
            revision: the branch, tag or commit on the hub.
            device: the device to run the model on.
            dtype: the dtype of its weights.
            batch_size: the maximum number of texts per batch.

        Raises:
            ConfigError: the model has no label for entailment, or the hypothesis does not contain `{wording}`.
            WeightsError: the model is missing.
        """
        super().__init__(hypothesis, "hypothesis")
        self._model = RewardModel(
            model, hypothesis=hypothesis, revision=revision, device=device, dtype=dtype, batch_size=batch_size
        )
        self.weights_from = self._model.weights_from
        self.models = self._model.models

    @torch.no_grad()
    def _log_odds(self, samples: Sequence[Sample], text: str) -> list[float]:
        return self._model.entailment(samples, text).tolist()
