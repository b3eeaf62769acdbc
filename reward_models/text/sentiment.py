"""How positive a text is by the rules and lexicon of VADER (Hutto and Gilbert 2014), which are part of its package."""

from __future__ import annotations

from vaderSentiment.vaderSentiment import SentimentIntensityAnalyzer

from raftdiff.core.reward import SampleReward
from raftdiff.core.types import Modality, Sample
from raftdiff.reward_models.outputs import get_text


class SentimentReward(SampleReward):
    """How positive the words of an English text are, -1 to 1, by the VADER lexicon. Needs no model."""

    name = "sentiment"
    modality: Modality = "text"

    def __init__(self, *, with_prompt: bool = False) -> None:
        """Load the lexicon.

        Args:
            with_prompt: judge prompt and completion as one text. Use it if the completion continues the prompt.
        """
        self._with_prompt = with_prompt
        self._analyzer = SentimentIntensityAnalyzer()

    def score_sample(self, sample: Sample) -> float:
        """VADER's compound score, -1 to 1; 0 if it knows none of the words."""
        text = get_text(sample)
        return self._analyzer.polarity_scores(sample.prompt.text + text if self._with_prompt else text)["compound"]
