"""Rewards that ask a vision-language model a custom question about an image.

`vqa-score` asks whether the image shows its prompt (Lin et al. 2024, arXiv:2404.01291). `written-score` reads the score
at the end of an assessment, as UnifiedReward writes it (Wang et al. 2025, arXiv:2503.05236).
"""

from __future__ import annotations

import math
import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import torch

from raftdiff.config.schema import PositiveInt
from raftdiff.core.errors import ConfigError
from raftdiff.core.reward import PromptRequirement, Reward
from raftdiff.core.types import Json, Modality, Sample
from raftdiff.data.input_images import open_input_image
from raftdiff.reward_models.outputs import get_input_images, to_pil
from raftdiff.reward_models.requirements import require_input_images

from .judge import ModelJudge, Question, build_model_judge

DEFAULT_QUESTION = 'Does this figure show "{prompt}"? Please answer yes or no.'


class _QuestionReward(Reward):
    """Base class of rewards that show a model the input images `inputs`, the generated image and a question."""

    modality: Modality = "image"

    def __init__(self, judge: ModelJudge, question: str, inputs: Sequence[str]) -> None:
        self._judge = judge
        self._question = question
        self._inputs = inputs
        self.requirement = require_input_images(*inputs)
        self.weights_from = judge.weights_from
        self.models = judge.models
        self.is_remote = judge.is_remote

    @classmethod
    def get_requirement(cls, options: Mapping[str, Any]) -> PromptRequirement | None:
        """Require the input images `inputs`. See `Reward.get_requirement`."""
        return require_input_images(*options["inputs"])

    def _build_question(self, sample: Sample, answers: tuple[str, ...] = ()) -> Question:
        inputs = [open_input_image(image) for name in self._inputs for image in get_input_images(sample, name)]
        text = self._question.replace("{prompt}", sample.prompt.text)
        return Question(system_prompt="", content=(*inputs, to_pil(sample), text), answers=answers)


class VqaScoreReward(_QuestionReward):
    """The probability that a vision-language model answers yes when asked whether the image shows the prompt."""

    name = "vqa-score"

    def __init__(
        self,
        *,
        judge: str | None = None,
        question: str = DEFAULT_QUESTION,
        inputs: Sequence[str] = (),
        device: str | None = None,
        **options: Json,
    ) -> None:
        """Build the model that answers.

        Args:
            judge: the name of a registered judge that is a vision-language model: `local` or `endpoint`.
                By default `endpoint` if there is a `base_url`, and else `local`.
            question: the question, in which `{prompt}` is replaced by the prompt.
            inputs: the names of the prompt's input images to show before the sample, such as `image` for edits.
            device: the device of a judge that runs on this machine.
            **options: options of the judge.

        Raises:
            ConfigError: the judge or an option is unknown, or the question does not contain `{prompt}`.
        """
        if "{prompt}" not in question:
            raise ConfigError(f"the question of vqa-score must contain {{prompt}}, but is {question!r}")
        super().__init__(build_model_judge(judge, options, device=device, needed_by=self.name), question, inputs)

    def probe_server(self) -> None:
        """Probe the server of the model that answers. See `Reward.probe_server`."""
        self._judge.probe_server()

    def score(self, samples: Sequence[Sample]) -> torch.Tensor:
        """Compute the probability of `Yes` or `yes`, float32 [B], or NaN without an answer. See `Reward.score`."""
        answers = self._judge.ask([self._build_question(sample, ("Yes", "No")) for sample in samples])
        return torch.tensor([math.nan if answer is None else math.exp(answer["Yes"]) for answer in answers])


class WrittenScoreReward(_QuestionReward):
    """The score that a vision-language model writes at the end of its assessment, as UnifiedReward does."""

    name = "written-score"

    def __init__(
        self,
        model: str | Path,
        question: str | Path,
        *,
        judge: str | None = None,
        inputs: Sequence[str] = (),
        pattern: str = r"Final Score:\W*(\d+(?:\.\d+)?)",
        max_new_tokens: PositiveInt = 512,
        device: str | None = None,
        **options: Json,
    ) -> None:
        """Build the model that answers.

        Args:
            model: the hub id or folder of a vision-language model, or its name on the server.
            question: a text file with the question that the model was trained to answer. `{prompt}` in it is replaced
                by the prompt.
            judge: the name of a registered judge that is a vision-language model: `local` or `endpoint`.
                By default `endpoint` if there is a `base_url`, and else `local`.
            inputs: the names of the prompt's input images to show before the sample, such as `image` for edits.
            pattern: a regular expression whose group is the score. The last match counts.
            max_new_tokens: the length at which an assessment is truncated.
            device: the device of a judge that runs on this machine.
            **options: further options of the judge.

        Raises:
            ConfigError: the file cannot be read or does not contain `{prompt}`, or the pattern is invalid or does not
                have exactly one group, or the judge or an option is unknown.
            WeightsError: the model is missing.
        """
        try:
            text = Path(question).expanduser().read_text(encoding="utf-8")
            self._pattern = re.compile(pattern)
        except (OSError, UnicodeDecodeError, re.error) as error:
            raise ConfigError(f"written-score cannot use its question or pattern: {error}") from error
        if "{prompt}" not in text or self._pattern.groups != 1:
            raise ConfigError("written-score needs {prompt} in the file `question`, and one group in `pattern`")
        options = {"model": str(model), **options}
        super().__init__(build_model_judge(judge, options, device=device, needed_by=self.name), text, inputs)
        self._max_new_tokens = max_new_tokens

    def probe_server(self) -> None:
        """Probe the server of the model that answers. See `Reward.probe_server`."""
        self._judge.probe_server(free_form=True)

    def score(self, samples: Sequence[Sample]) -> torch.Tensor:
        """Parse the score from each assessment, float32 [B], or NaN if there is none. See `Reward.score`."""
        questions = [self._build_question(sample) for sample in samples]
        scores = []
        for assessment in self._judge.write(questions, self._max_new_tokens):
            matches = self._pattern.findall(assessment or "")
            scores.append(float(matches[-1]) if matches else math.nan)
        return torch.tensor(scores)
