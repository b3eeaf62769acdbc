"""Semantic similarity of texts, measured with sentence embeddings (Reimers and Gurevych 2019, arXiv:1908.10084).

With a multilingual model, this estimates the quality of a translation without a reference.
"""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import torch
import torch.nn.functional as F
from transformers import AutoModel

from raftdiff.config.schema import Dtype, PositiveInt
from raftdiff.core.reward import PromptRequirement, Reward
from raftdiff.core.types import Modality, Sample
from raftdiff.reward_models.outputs import get_references, get_text
from raftdiff.reward_models.pretrained import describe_source, load_model, load_tokenizer
from raftdiff.reward_models.requirements import require_columns


class SimilarityReward(Reward):
    """Cosine similarity of the sentence embeddings of the text and its prompt, or of the text and a reference."""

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
            model: Hub ID or folder of a sentence transformer that uses mean pooling. Texts that exceed its context are
                truncated on the right.
            key: the column of the prompt file with the reference. If it has several, the closest one is used. If None,
                the prompt is the reference.
            revision: branch, tag or commit, if `model` is a Hub ID.
            device: device of the model.
            dtype: dtype of the model's weights.
            batch_size: maximum number of texts in a forward pass.

        Raises:
            WeightsError: the model is missing.
        """
        source = os.path.expanduser(str(model))
        self.model = load_model(AutoModel, source, revision=revision, device=device, dtype=dtype)
        self.weights_from = describe_source(source, revision=revision)
        self.models = [self.model]
        self._tokenizer = load_tokenizer(source, vocab_size=self.model.config.vocab_size, revision=revision)
        self._max_length = min(self._tokenizer.model_max_length, self.model.config.max_position_embeddings)
        self._key = key
        self.requirement = self.get_requirement({"key": key})
        self._device = device
        self._batch_size = batch_size

    @classmethod
    def get_requirement(cls, options: Mapping[str, Any]) -> PromptRequirement | None:
        """Require the column `key`, if there is one. See `Reward.get_requirement`."""
        return require_columns(options["key"]) if options["key"] else None

    @torch.no_grad()
    def score(self, samples: Sequence[Sample]) -> torch.Tensor:
        """Score each sample, from -1 to 1. See `Reward.score`."""
        comparisons = []
        unique_texts = set()
        for sample in samples:
            completion = get_text(sample)
            references = get_references(sample, self._key) if self._key else [sample.prompt.text]
            comparisons.append((completion, references))
            unique_texts.add(completion)
            unique_texts.update(references)

        texts = sorted(unique_texts, key=lambda text: (len(text), text))  # by length, to reduce padding
        batches = [texts[start : start + self._batch_size] for start in range(0, len(texts), self._batch_size)]
        embedding_ND = torch.cat([self._embed(batch) for batch in batches])
        embeddings = dict(zip(texts, embedding_ND, strict=True))

        scores = []
        for completion, references in comparisons:
            similarities = [embeddings[completion] @ embeddings[reference] for reference in references]
            scores.append(max(similarities))
        return torch.stack(scores)

    def _embed(self, texts: list[str]) -> torch.Tensor:
        """Return the L2-normalized, mean-pooled embeddings, float32 [B, D] on the CPU."""
        tokens = self._tokenizer(texts, padding=True, truncation=True, max_length=self._max_length, return_tensors="pt")
        tokens = tokens.to(self._device)
        hidden_BTD = self.model(**tokens).last_hidden_state.float()
        pooled_BD = (hidden_BTD * tokens["attention_mask"][..., None]).sum(1)
        return F.normalize(pooled_BD, dim=-1).cpu()
