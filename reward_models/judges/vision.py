"""What a vision-language model answers to a question of its own about an image.

`vqa-score` asks whether the image shows its prompt (Lin et al. 2024, arXiv:2404.01291). `written-score` reads the score
at the end of an assessment, as UnifiedReward writes it (Wang et al. 2025, arXiv:2503.05236).
"""

from __future__ import annotations

import math
import re
from collections.abc import Sequence
from pathlib import Path

import torch

from raftdiff.config.sections import PositiveInt
from raftdiff.core.errors import ConfigError
from raftdiff.core.reward import Reward
from raftdiff.core.types import Json, Modality, Sample

from .judge import build_image_question, build_model_judge
from .local import LocalJudge

QUESTION = 'Does this figure show "{prompt}"? Please answer yes or no.'


class VqaScoreReward(Reward):
    """The probability that a vision-language model answers yes when asked whether the image shows the prompt."""

    name = "vqa-score"
    modality: Modality = "image"

    def __init__(
        self,
        *,
        judge: str = "local",
        question: str = QUESTION,
        inputs: Sequence[str] = (),
        device: str | None = None,
        **options: Json,
    ) -> None:
        """Build the model that answers.

        Args:
            judge: the name of a registered judge that is a vision-language model: `local` or `endpoint`.
            question: what to ask. `{prompt}` stands for the prompt.
            inputs: which of the prompt's pictures the model sees before the image, such as `image` for edits.
            options: options of the judge.

        Raises:
            ConfigError: the judge or an option is unknown, or the question does not contain the prompt.
        """
        if "{prompt}" not in question:
            raise ConfigError(f"the question of vqa-score must contain {{prompt}}, but is {question!r}")
        self._question, self._inputs = question, inputs
        self._judge = found = build_model_judge(judge, options, device=device, user=self.name)
        self.weights_from, self.models, self.is_remote = found.weights_from, found.models, found.is_remote

    def score(self, samples: Sequence[Sample]) -> torch.Tensor:
        """Score each sample, float32 [B], 0 to 1. NaN if the model did not answer."""
        questions = [build_image_question(sample, self._question, self._inputs, ("Yes", "No")) for sample in samples]
        answers = self._judge.ask(questions)
        return torch.tensor([math.nan if answer is None else math.exp(answer["Yes"]) for answer in answers])


class WrittenScoreReward(Reward):
    """The score that a vision-language model writes at the end of its assessment, as UnifiedReward does."""

    name = "written-score"
    modality: Modality = "image"

    def __init__(
        self,
        model: str | Path,
        question: str | Path,
        *,
        inputs: Sequence[str] = (),
        pattern: str = r"Final Score:\W*(\d+(?:\.\d+)?)",
        max_new_tokens: PositiveInt = 512,
        device: str = "cpu",
        **options: Json,
    ) -> None:
        """Load the model.

        Args:
            model: hub id or folder of a vision-language model.
            question: a text file with the question that the model was trained to answer. `{prompt}` in it stands for
                the prompt.
            inputs: which of the prompt's pictures the model sees before the image, such as `image` for edits.
            pattern: a regular expression whose group is the score. The last match counts.
            max_new_tokens: the length at which an assessment is cut off.
            options: further options of the judge `local`.

        Raises:
            ConfigError: the file cannot be read or does not contain the prompt, or the pattern has not one group.
            WeightsError: the model is missing.
        """
        try:
            self._question = Path(question).expanduser().read_text(encoding="utf-8")
            self._pattern = re.compile(pattern)
        except (OSError, UnicodeDecodeError, re.error) as error:
            raise ConfigError(f"written-score cannot use its question or pattern: {error}") from error
        if "{prompt}" not in self._question or self._pattern.groups != 1:
            raise ConfigError("written-score needs {prompt} in the file `question`, and one group in `pattern`")
        self._model = LocalJudge(model, device=device, **options)
        self._max_new_tokens, self._inputs = max_new_tokens, inputs
        self.weights_from, self.models = self._model.weights_from, self._model.models

    def score(self, samples: Sequence[Sample]) -> torch.Tensor:
        """Score each sample, float32 [B]. NaN if the model wrote no score."""
        questions = [build_image_question(sample, self._question, self._inputs) for sample in samples]
        texts = self._model.write(questions, self._max_new_tokens)
        found = (self._pattern.findall(text) for text in texts)
        return torch.tensor([float(scores[-1]) if scores else math.nan for scores in found])
