"""Reward models for text: any sequence classification model in transformers.

Most have a single output and were trained on preferences with the Bradley-Terry loss.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Literal

import torch
from transformers import AutoModelForSequenceClassification

from raftdiff.config.schema import Dtype, PositiveInt
from raftdiff.core.errors import ConfigError
from raftdiff.core.reward import Reward
from raftdiff.core.suggestions import suggest_name
from raftdiff.core.types import Modality, Sample, pad_rows
from raftdiff.data.chat_template import ChatTemplate
from raftdiff.reward_models.outputs import get_text
from raftdiff.reward_models.pretrained import describe_source, load_model, load_tokenizer

Layout = Literal["chat", "pair", "joined", "completion"]


class RewardModel(Reward):
    """Score of a reward model for the text: any sequence classification model in transformers format.

    By default, prompt and completion are formatted with the tokenizer's chat template (layout `chat`). Without a
    template, they are encoded as a text pair if the tokenizer has a separator token, as BERT's does (`pair`), and are
    otherwise concatenated without a space (`joined`).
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
            model: Hub ID or folder of the model.
            label: for a model with several labels, the one whose probability is the reward. For a model with one label,
                the reward is its logit.
            hypothesis: for a natural language inference (NLI) model, a statement such as `This text is polite.` The
                reward is the probability that the completion entails it rather than contradicts it (arXiv:1909.00161).
            layout: how to combine prompt and completion, if the model was not trained with the default above.
                `completion` ignores the prompt.
            max_length: maximum number of tokens of prompt and completion together. Longer texts are truncated on the
                left. If None, the model's limit.
            revision: branch, tag or commit, if `model` is a Hub ID.
            device: device of the model.
            dtype: dtype of the model's weights.
            batch_size: maximum number of samples in a forward pass.

        Raises:
            ConfigError: the label or the dtype is unknown; `label` is missing for a model with several labels; or
                `hypothesis` is given with `label`, with `layout`, or for a model that is not an NLI model.
            WeightsError: the model is missing or has no trained head.
        """
        source = os.path.expanduser(str(model))
        self.model = self._load_model(source, revision, device, dtype)
        self.weights_from = describe_source(source, revision=revision)
        self.models = [self.model]

        id2label = self.model.config.id2label
        self._hypothesis = hypothesis
        if hypothesis is None:
            self._label_id = _find_label_id(id2label, label, source)
        elif label or layout:
            raise ConfigError("the reward model reads the completion and its `hypothesis`: remove `label` and `layout`")
        else:
            self._entailment_id, self._contradiction_id = _find_nli_label_ids(id2label, source)

        text_config = self.model.config.get_text_config()
        self._tokenizer = load_tokenizer(
            source, vocab_size=text_config.vocab_size, revision=revision, truncation_side="left"
        )
        self._layout = layout or _get_default_layout(self._tokenizer)
        if self._layout == "chat" and not self._tokenizer.chat_template:
            raise ConfigError(
                f"layout of the reward model is 'chat', but the tokenizer of {source} has no chat template"
            )
        self._template = ChatTemplate(self._tokenizer) if self._layout == "chat" else None
        self._max_length = max_length or _get_context_length(text_config, self._tokenizer)
        self._batch_size = batch_size

    def _load_model(self, source: str, revision: str | None, device: str, dtype: Dtype) -> Any:
        return load_model(AutoModelForSequenceClassification, source, revision=revision, device=device, dtype=dtype)

    @torch.no_grad()
    def score(self, samples: Sequence[Sample]) -> torch.Tensor:
        """Score each sample on the model's scale, or from 0 to 1 with `label` or `hypothesis`. See `Reward.score`."""
        return self.compute_scores(samples).cpu()

    def compute_scores(self, samples: Sequence[Sample]) -> torch.Tensor:
        """Score samples with gradients to the model's parameters, for training.

        Returns:
            The same scores as `score`, float32 [B] on the model's device.
        """
        if self._hypothesis is not None:
            return self.entailment(samples, self._hypothesis).sigmoid()
        logit_BL = self._compute_logits([self._encode(sample) for sample in samples])
        if self._label_id is None:
            return logit_BL[:, 0]
        if self.model.config.problem_type == "multi_label_classification":
            return logit_BL.sigmoid()[:, self._label_id]
        return logit_BL.softmax(dim=-1)[:, self._label_id]

    def entailment(self, samples: Sequence[Sample], hypothesis: str) -> torch.Tensor:
        """Compute the log-odds that each completion entails a hypothesis rather than contradicts it.

        The reward must have been created with a `hypothesis`, which may differ from this one.

        Returns:
            float32 [B] on the model's device.
        """
        truncation = {"truncation": "only_first", "max_length": self._max_length} if self._max_length else {}
        # BART reads the logits at the last EOS token, and rejects a batch whose texts have different numbers of them.
        encode = partial(self._tokenizer, text_pair=hypothesis, split_special_tokens=True, **truncation)
        logit_BL = self._compute_logits([dict(encode(get_text(sample))) for sample in samples])
        return logit_BL[:, self._entailment_id] - logit_BL[:, self._contradiction_id]

    def _compute_logits(self, encodings: Sequence[Mapping[str, list[int]]]) -> torch.Tensor:
        """Return the logits of encoded texts, float32 [B, L]. Texts are batched by length to reduce padding."""
        lengths = torch.tensor([len(encoding["input_ids"]) for encoding in encodings])
        order = lengths.argsort(stable=True)
        logits = []
        for indices in order.split(self._batch_size):
            logits.append(self._forward([encodings[index] for index in indices]))
        return torch.cat(logits)[order.argsort()]

    def _forward(self, batch: Sequence[Mapping[str, list[int]]]) -> torch.Tensor:
        """Pad a batch and return its logits, float32 [B, L], as the model computes them for each text alone.

        Decoders read the logits at the last token that is not the padding token, or at the last token if they have no
        padding token. In that case, a token that no text ends with is used for padding temporarily. The end token
        would not do (tools/upstream/reward-model-end-token.sh).
        """
        config = self.model.config.get_text_config()
        original_pad_token_id = config.pad_token_id
        if original_pad_token_id not in range(config.vocab_size):
            last_tokens = {encoding["input_ids"][-1] for encoding in batch if encoding["input_ids"]}
            config.pad_token_id = next(token for token in range(config.vocab_size) if token not in last_tokens)
        inputs = {}
        for name in batch[0]:
            rows = [torch.tensor(encoding[name]) for encoding in batch]
            inputs[name] = pad_rows(rows)[0]
        inputs["input_ids"].masked_fill_(inputs["attention_mask"] == 0, config.pad_token_id)
        try:
            inputs = {name: tensor.to(self.model.device) for name, tensor in inputs.items()}
            return self.model(**inputs).logits.float()
        finally:
            config.pad_token_id = original_pad_token_id

    def _encode(self, sample: Sample) -> dict[str, list[int]]:
        prompt = sample.prompt.text
        completion = get_text(sample)
        encode = partial(self._tokenizer, truncation=self._max_length is not None, max_length=self._max_length)
        if self._template is not None:
            chat = self._template.format_conversation(sample.prompt, completion)
            return dict(encode(chat, add_special_tokens=False))  # the template has added them
        if self._layout == "pair":
            return dict(encode(prompt, completion))
        if self._layout == "joined":
            return dict(encode(prompt + completion))
        return dict(encode(completion))


def _get_default_layout(tokenizer: Any) -> Layout:
    if tokenizer.chat_template:
        return "chat"
    return "pair" if tokenizer.sep_token else "joined"


def _get_context_length(config: Any, tokenizer: Any) -> int | None:
    """Return the lower of the model's and the tokenizer's length limits, or None if neither has one."""
    model_limit = getattr(config, "max_position_embeddings", None) or 0
    limits = [limit for limit in (model_limit, tokenizer.model_max_length) if 0 < limit < sys.maxsize]
    return min(limits, default=None)


def _find_nli_label_ids(id2label: dict[int, str], source: str) -> tuple[int, int]:
    """Return the index of entailment, and that of contradiction or the only other label."""
    entailment_ids = [i for i, name in id2label.items() if name.lower().startswith("entail")]
    other_ids = [i for i, name in id2label.items() if i not in entailment_ids and name.lower() != "neutral"]
    if len(entailment_ids) != 1 or len(other_ids) != 1:
        raise ConfigError(
            f"{source} has the labels {', '.join(id2label.values())}, but `hypothesis` needs an NLI model with labels"
            " for entailment and contradiction, such as facebook/bart-large-mnli"
        )
    return entailment_ids[0], other_ids[0]


def _find_label_id(id2label: dict[int, str], label: str | None, source: str) -> int | None:
    """Return the index of `label` among the outputs, or None if the model has only one output."""
    names = ", ".join(id2label.values())
    if label is None:
        if len(id2label) > 1:
            raise ConfigError(
                f"{source} has {len(id2label)} labels ({names}), but a reward is one number: set `label` to the one"
                " whose probability is the reward, or use a model with one label"
            )
        return None
    if len(id2label) == 1:
        raise ConfigError(f"{source} has a single output, which is the reward: remove `label`")
    for index, name in id2label.items():
        if name == label:
            return index
    raise ConfigError(f"{source} has no label {label!r}{suggest_name(label, id2label.values())} (it has {names})")
