"""Reward models for text: any sequence classification model in transformers.

Most have a single output and were trained on preferences with the Bradley-Terry loss.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Literal

import torch
from transformers import AutoModelForSequenceClassification

from raftdiff.config.sections import Dtype, PositiveInt
from raftdiff.core.errors import ConfigError
from raftdiff.core.registry import check_choice, suggest_name
from raftdiff.core.reward import Reward
from raftdiff.core.types import Modality, Sample, pad_rows
from raftdiff.reward_models.outputs import get_text
from raftdiff.reward_models.pretrained import describe_source, load_model, load_tokenizer

Layout = Literal["chat", "pair", "joined", "completion"]


class RewardModel(Reward):
    """The score of a transformers reward model for the text: any sequence classification model.

    By default, prompt and completion go through the tokenizer's chat template. Without a template, they are a pair if
    the tokenizer separates two texts, as BERT's does, and otherwise one text, without a space between them.
    """

    name = "reward-model"
    modality: Modality = "text"

    def __init__(
        self,
        model: str | Path,
        *,
        label: str | None = None,
        hypothesis: str | None = None,
        layout: Layout | None = None,
        max_length: int | None = None,
        revision: str | None = None,
        device: str = "cpu",
        dtype: Dtype = "fp32",
        batch_size: PositiveInt = 16,
    ) -> None:
        """Load the model.

        Args:
            label: for a model with several labels, the one whose probability is the reward. The reward of a model with
                one label is its output.
            hypothesis: for a model of natural language inference, a statement such as `This text is polite.` The reward
                is the probability that the completion entails it and does not contradict it (arXiv:1909.00161).
            layout: how prompt and completion are combined, if the model was trained on something other than the default
                above; `completion` ignores the prompt.
            max_length: limit for prompt and completion together, in tokens. Longer texts lose their beginning. None
                means the model's own limit.

        Raises:
            ConfigError: the layout, label or dtype is unknown, or `label` is missing for a model with several, or the
                model or another option does not fit a hypothesis.
            WeightsError: the model is missing or has no trained head.
        """
        place = os.path.expanduser(str(model))
        self.model = load_model(
            AutoModelForSequenceClassification, place, revision=revision, device=device, dtype=dtype
        )
        self.weights_from = describe_source(place, revision=revision)
        self.models = [self.model]
        names, self._hypothesis = self.model.config.id2label, hypothesis
        if hypothesis is None:
            self._label = _find_label(names, label, place)
        elif label or layout:
            raise ConfigError("the reward model reads the completion and its `hypothesis`: remove `label` and `layout`")
        else:
            self._entails, self._contradicts = _find_entailment(names, place)
        text_config = self.model.config.get_text_config()
        self._tokenizer = load_tokenizer(
            place, embeddings=text_config.vocab_size, revision=revision, truncation_side="left"
        )
        template = self._tokenizer.chat_template
        self._layout = layout or ("chat" if template else "pair" if self._tokenizer.sep_token else "joined")
        check_choice("layout of the reward model", self._layout, Layout)
        if self._layout == "chat" and not template:
            raise ConfigError(
                f"layout of the reward model is 'chat', but the tokenizer of {place} has no chat template"
            )
        limits = getattr(text_config, "max_position_embeddings", None) or 0, self._tokenizer.model_max_length
        self._max_length = max_length or min((limit for limit in limits if 0 < limit < sys.maxsize), default=None)
        self._batch_size = batch_size

    @torch.no_grad()
    def score(self, samples: Sequence[Sample]) -> torch.Tensor:
        """Score each sample, float32 [B], on the model's own scale, or 0 to 1 with `label` or `hypothesis`."""
        return self.values(samples).cpu()

    def values(self, samples: Sequence[Sample]) -> torch.Tensor:
        """Return the scores of one or more samples on the model's device, with gradients to its parameters."""
        if self._hypothesis is not None:
            return self.entailment(samples, self._hypothesis).sigmoid()
        return self._read_logits(self._logits([self._encode(sample) for sample in samples]))

    def entailment(self, samples: Sequence[Sample], hypothesis: str) -> torch.Tensor:
        """The log-odds that each completion entails a hypothesis, float32 [B], if the model was built with one."""
        limits = {"truncation": "only_first", "max_length": self._max_length} if self._max_length else {}
        # BART reads the logits at the last end token, and refuses a batch whose texts contain different numbers of it.
        encode = partial(self._tokenizer, text_pair=hypothesis, split_special_tokens=True, **limits)
        logit_BL = self._logits([dict(encode(get_text(sample))) for sample in samples])
        return logit_BL[:, self._entails] - logit_BL[:, self._contradicts]

    def _logits(self, encoded: Sequence[Mapping[str, list[int]]]) -> torch.Tensor:
        """Return the logits of encoded texts, float32 [B, L], in batches of similar lengths, which saves padding."""
        by_length = torch.tensor([len(row["input_ids"]) for row in encoded]).argsort(stable=True)
        parts = [self._run([encoded[i] for i in rows]) for rows in by_length.split(self._batch_size)]
        return torch.cat(parts)[by_length.argsort()]

    def _run(self, batch: Sequence[Mapping[str, list[int]]]) -> torch.Tensor:
        """Return the logits of encoded texts, float32 [B, L], as the model gives them for each text alone.

        Decoders read them at the last token that is not their padding token, or at the last token if they have none. In
        that case, the batch is padded with a token that no text ends with.
        """
        config = self.model.config.get_text_config()
        own = config.pad_token_id
        if own not in range(config.vocab_size):
            ends = {token for row in batch for token in row["input_ids"][-1:]}
            config.pad_token_id = next(token for token in range(config.vocab_size) if token not in ends)
        inputs = {name: pad_rows([torch.tensor(row[name]) for row in batch])[0] for name in batch[0]}
        inputs["input_ids"].masked_fill_(inputs["attention_mask"] == 0, config.pad_token_id)
        try:
            return self.model(**{name: values.to(self.model.device) for name, values in inputs.items()}).logits.float()
        finally:
            config.pad_token_id = own

    def _read_logits(self, logit_BL: torch.Tensor) -> torch.Tensor:
        if self._label is None:
            return logit_BL[:, 0]
        multi_label = self.model.config.problem_type == "multi_label_classification"
        return (logit_BL.sigmoid() if multi_label else logit_BL.softmax(dim=-1))[:, self._label]

    def _encode(self, sample: Sample) -> dict[str, list[int]]:
        prompt, text = sample.prompt.text, get_text(sample)
        limits = {"truncation": self._max_length is not None, "max_length": self._max_length}
        if self._layout == "chat":
            turns = [{"role": "user", "content": prompt}, {"role": "assistant", "content": text}]
            chat = self._tokenizer.apply_chat_template(turns, tokenize=False)
            return dict(self._tokenizer(chat, add_special_tokens=False, **limits))  # the template has added them
        texts = {"pair": (prompt, text), "joined": (prompt + text,), "completion": (text,)}[self._layout]
        return dict(self._tokenizer(*texts, **limits))


def _find_entailment(names: dict[int, str], place: str) -> tuple[int, int]:
    """Return the indices of entailment, and of contradiction or the only other label."""
    entails = [i for i, name in names.items() if name.lower().startswith("entail")]
    others = [i for i, name in names.items() if i not in entails and name.lower() != "neutral"]
    if len(entails) != 1 or len(others) != 1:
        raise ConfigError(
            f"{place} has the labels {', '.join(names.values())}, and a hypothesis needs a model that tells entailment"
            " from contradiction, such as facebook/bart-large-mnli"
        )
    return entails[0], others[0]


def _find_label(names: dict[int, str], label: str | None, place: str) -> int | None:
    """Return the index of `label` among the outputs, or None if the model has only one output."""
    listing = ", ".join(names.values())
    if label is None and len(names) > 1:
        raise ConfigError(
            f"{place} has {len(names)} labels ({listing}), but a reward is one number: set `label` to the one whose"
            " probability is the reward, or use a model with one label"
        )
    if label is None:
        return None
    if len(names) == 1:
        raise ConfigError(f"{place} has a single output, which is the reward: remove `label`")
    places = [i for i, name in names.items() if name == label]
    if not places:
        raise ConfigError(f"{place} has no label {label!r}{suggest_name(label, names.values())} (it has {listing})")
    return places[0]
