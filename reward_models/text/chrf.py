"""chrF (Popovic 2015), the F-score of character n-grams by which translations are compared with references."""

from __future__ import annotations

from sacrebleu.metrics import CHRF

from raftdiff.core.reward import SampleReward
from raftdiff.core.types import Modality, Sample
from raftdiff.reward_models.outputs import get_references, get_text


class ChrfReward(SampleReward):
    """How close the text is to a reference that belongs to the prompt, 0 to 100: chrF as sacreBLEU computes it."""

    name = "chrf"
    modality: Modality = "text"

    def __init__(self, key: str = "reference") -> None:
        """Choose the references.

        Args:
            key: the column of the prompt file with the reference, or with several, of which the closest counts.
        """
        self._key, self._metric = key, CHRF()

    def score_sample(self, sample: Sample) -> float:
        """0 to 100. Raises DataError if the prompt has no reference."""
        return self._metric.sentence_score(get_text(sample), get_references(sample, self._key)).score
