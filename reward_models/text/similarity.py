"""How close the meaning of a text is to that of another, by sentence embeddings (Reimers and Gurevych 2019,
arXiv:1908.10084). With a multilingual model, this estimates the quality of a translation without a reference."""

from __future__ import annotations

import os
from collections.abc import Sequence
from pathlib import Path

import torch
import torch.nn.functional as F
from transformers import AutoModel

from raftdiff.config.sections import Dtype, PositiveInt
from raftdiff.core.reward import Reward
from raftdiff.core.types import Modality, Sample
from raftdiff.reward_models.outputs import get_references, get_text
from raftdiff.reward_models.pretrained import describe_source, load_model, load_tokenizer


class SimilarityReward(Reward):
    """How close the text's meaning is to its prompt's, or to that of a column: the cosine of sentence embeddings."""

    name = "text-similarity"
    modality: Modality = "text"

    def __init__(
        self,
        model: str | Path = "sentence-transformers/paraphrase-multilingual-MiniLM-L12-v2",
        *,
        key: str | None = None,
        revision: str | None = None,
        device: str = "cpu",
        dtype: Dtype = "fp32",
        batch_size: PositiveInt = 32,
    ) -> None:
        """Load the encoder.

        Args:
            model: a sentence transformer that embeds a text as the mean of its tokens. It reads the first tokens of a
                text that is longer than its context.
            key: the column of the prompt file with the text to compare with, or with several, of which the closest
                counts. If None, the prompt.

        Raises:
            WeightsError: the model is missing.
        """
        place = os.path.expanduser(str(model))
        self.model = load_model(AutoModel, place, revision=revision, device=device, dtype=dtype)
        self.weights_from, self.models = describe_source(place, revision=revision), [self.model]
        self._tokenizer = load_tokenizer(place, embeddings=self.model.config.vocab_size, revision=revision)
        self._context = min(self._tokenizer.model_max_length, self.model.config.max_position_embeddings)
        self._key, self._device, self._batch_size = key, device, batch_size

    @torch.no_grad()
    def score(self, samples: Sequence[Sample]) -> torch.Tensor:
        """Score each sample, float32 [B], -1 to 1. Raises DataError if a prompt lacks the column."""
        rows = [[get_text(s), *(get_references(s, self._key) if self._key else [s.prompt.text])] for s in samples]
        texts = sorted({text for row in rows for text in row}, key=lambda text: (len(text), text))
        batches = [texts[start : start + self._batch_size] for start in range(0, len(texts), self._batch_size)]
        embedding = dict(zip(texts, torch.cat([self._embed(batch) for batch in batches]), strict=True))
        return torch.stack([max(embedding[text] @ embedding[other] for other in others) for text, *others in rows])

    def _embed(self, texts: list[str]) -> torch.Tensor:
        """Normalized embeddings, float32 [B, D] on the CPU."""
        tokens = self._tokenizer(texts, padding=True, truncation=True, max_length=self._context, return_tensors="pt")
        state_BTD = self.model(**tokens.to(self._device)).last_hidden_state.float()
        return F.normalize((state_BTD * tokens["attention_mask"][..., None]).sum(1), dim=-1).cpu()
