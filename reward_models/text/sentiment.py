"""Sentiment analysis with VADER (Hutto and Gilbert 2014), whose package includes its rules and lexicon."""

from __future__ import annotations

from vaderSentiment.vaderSentiment import SentimentIntensityAnalyzer

from raftdiff.core.reward import SampleReward
from raftdiff.core.types import Modality, Sample
from raftdiff.reward_models.outputs import get_text


class SentimentReward(SampleReward):
    """Sentiment of an English text according to the VADER lexicon, -1 (negative) to 1 (positive). Needs no model."""

    name = "sentiment"
    modality: Modality = "text"

    def __init__(self, *, with_prompt: bool = False) -> None:
        """Load the lexicon.

        Args:
            with_prompt: whether to score prompt and completion as one text. Use it if the completion continues the
                prompt.
        """
        self._with_prompt = with_prompt
        self._analyzer = SentimentIntensityAnalyzer()

    def score_sample(self, sample: Sample) -> float:
        """Return VADER's compound score, which is 0 if no word is in the lexicon. See `SampleReward.score_sample`."""
        text = get_text(sample)
        if self._with_prompt:
            text = sample.prompt.text + text
        return self._analyzer.polarity_scores(text)["compound"]
