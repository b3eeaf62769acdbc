"""chrF (Popovic 2015), the character n-gram F-score between a translation and its references."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from sacrebleu.metrics import CHRF

from raftdiff.core.reward import PromptRequirement, SampleReward
from raftdiff.core.types import Modality, Sample
from raftdiff.reward_models.outputs import get_references, get_text
from raftdiff.reward_models.requirements import require_columns


class ChrfReward(SampleReward):
    """Character n-gram F-score (chrF) of the text against the prompt's reference, 0 to 100, computed by sacreBLEU."""

    name = "chrf"
    modality: Modality = "text"

    def __init__(self, key: str = "reference") -> None:
        """Create the metric.

        Args:
            key: the column of the prompt file with the reference. If it has several, the closest one is used.
        """
        self._key = key
        self.requirement = self.get_requirement({"key": key})
        self._metric = CHRF()

    @classmethod
    def get_requirement(cls, options: Mapping[str, Any]) -> PromptRequirement | None:
        """Require the column `key`. See `Reward.get_requirement`."""
        return require_columns(options["key"])

    def score_sample(self, sample: Sample) -> float:
        """Return chrF, from 0 to 100. See `SampleReward.score_sample`."""
        return self._metric.sentence_score(get_text(sample), get_references(sample, self._key)).score
