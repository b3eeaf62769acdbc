"""A judge that runs on this machine: a causal language model or a vision-language model from transformers."""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping, Sequence
from functools import cache
from pathlib import Path
from typing import Any

import torch
from transformers import AutoConfig, AutoModelForCausalLM, AutoModelForImageTextToText, AutoProcessor, AutoTokenizer

from raftdiff.config.sections import Dtype, PositiveInt
from raftdiff.core.errors import ConfigError, WeightsError
from raftdiff.core.registry import suggest_name
from raftdiff.reward_models.pretrained import describe_source, load_model, load_pretrained
from raftdiff.runtime.batches import group_indices

from .judge import Answer, ModelJudge, Question


class LocalJudge(ModelJudge):
    """A chat model from transformers that runs on this machine.

    Its answers are not sampled: their log-probabilities are read from the logits.
    """

    def __init__(
        self,
        model: str | Path,
        *,
        revision: str | None = None,
        device: str = "cpu",
        dtype: Dtype = "fp32",
        batch_size: PositiveInt = 8,
        image_processor: Mapping[str, Any] | None = None,
    ) -> None:
        """Load the model.

        Without a chat template, the question is plain text that ends with `Answer:`.

        Args:
            model: hub id or folder. Vision-language models judge images and texts, language models only texts.
            image_processor: settings of the model's image processor that replace its own, such as the size of images
                and whether to split them. Without any, images that fit into one tile are not split.

        Raises:
            ConfigError: the dtype or a setting of the image processor is unknown.
            WeightsError: the model is missing.
        """
        place = os.path.expanduser(str(model))
        self.sees = hasattr(load_pretrained(AutoConfig, place, revision=revision), "vision_config")
        settings = image_processor or {}
        self._processor: Any = load_pretrained(
            AutoProcessor if self.sees else AutoTokenizer, place, revision=revision, **settings
        )
        images = getattr(self._processor, "image_processor", None)
        _check_settings(settings, images, place)
        kind = AutoModelForImageTextToText if self.sees else AutoModelForCausalLM
        self.model = load_model(kind, place, revision=revision, device=device, dtype=dtype)
        for name in settings.keys() & vars(self.model.config).keys():  # the tiles of LLaVA-NeXT are in both
            setattr(self.model.config, name, settings[name])
        self.weights_from = describe_source(place, revision=revision)
        self.models = [self.model]
        self._tokenizer: Any = self._processor.tokenizer if self.sees else self._processor
        self._tokenizer.padding_side = "left"  # the last position then predicts the answer to every question
        if self._tokenizer.pad_token is None:
            self._tokenizer.pad_token = self._tokenizer.eos_token
        self._tile = 0 if settings else (getattr(images, "max_image_size", None) or {}).get("longest_edge", 0)
        self._batch_size, self.pairs_per_call = batch_size, max(1, batch_size // 2)
        self._tokens = cache(self._find_tokens)

    @torch.no_grad()
    def ask(self, questions: Sequence[Question]) -> list[Answer | None]:
        """Compute the log-probability of each answer as the next token.

        Raises:
            ConfigError: a question has images, but the model accepts only text.
        """
        results: list[Answer | None] = [None] * len(questions)
        for rows, inputs in self._batches(questions):
            # `generate` gives each token the position that it has without the padding.
            output = self._generate(inputs, max_new_tokens=1, output_logits=True, return_dict_in_generate=True)
            log_prob_BV = output.logits[0].float().log_softmax(dim=-1).cpu()
            for row, log_prob_V in zip(rows, log_prob_BV, strict=True):
                answers = questions[row].answers
                results[row] = {a: log_prob_V[self._tokens(a)].logsumexp(dim=0).item() for a in answers}
        return results

    @torch.no_grad()
    def write(self, questions: Sequence[Question], max_new_tokens: int) -> list[str]:
        """Write the most likely answer to each question, token by token.

        Raises:
            ConfigError: a question has images, but the model accepts only text.
        """
        texts = [""] * len(questions)
        for rows, inputs in self._batches(questions):
            tokens_BT = self._generate(inputs, max_new_tokens=max_new_tokens)
            written_BT = tokens_BT[:, inputs["input_ids"].shape[1] :]
            for row, text in zip(rows, self._tokenizer.batch_decode(written_BT, skip_special_tokens=True), strict=True):
                texts[row] = text
        return texts

    def _generate(self, inputs: Mapping[str, torch.Tensor], **settings: Any) -> Any:
        pad = self._tokenizer.pad_token_id
        return self.model.generate(**inputs, do_sample=False, num_beams=1, pad_token_id=pad, **settings)

    def _batches(self, questions: Sequence[Question]) -> Iterator[tuple[list[int], dict[str, torch.Tensor]]]:
        """Yield the indices of the questions of each batch, with the model's input."""
        for rows in group_indices(map(self._fits_a_tile, questions), self._batch_size):
            inputs, floats = self._encode([questions[row] for row in rows]), self.model.dtype
            yield (
                rows,
                {n: v.to(self.model.device, floats if v.is_floating_point() else None) for n, v in inputs.items()},
            )

    def _fits_a_tile(self, question: Question) -> bool:
        """Whether to keep the image processor from enlarging and splitting the question's pictures.

        That of SmolVLM and Idefics 3 makes 17 tiles of the smallest picture, which takes minutes on a CPU.
        """
        return all(max(picture.size) <= self._tile for picture in question.pictures)

    def _encode(self, questions: Sequence[Question]) -> Any:
        pictures = [question.pictures for question in questions]
        if any(pictures) and not self.sees:
            raise ConfigError(f"the judge {self.weights_from} accepts only text; images need a vision-language model")
        if not self._processor.chat_template:
            if any(pictures):
                raise ConfigError(f"the judge {self.weights_from} has no chat template, which images need")
            texts = [f"{q.rule}\n\n{''.join(map(str, q.content))}\n\nAnswer:".lstrip() for q in questions]
            return self._tokenizer(texts, padding=True, return_tensors="pt")
        chats = [self._build_chat(question) for question in questions]
        texts = self._processor.apply_chat_template(chats, add_generation_prompt=True, tokenize=False)
        arguments: dict[str, Any] = {"images": pictures} if any(pictures) else {}
        if arguments and self._fits_a_tile(questions[0]):
            arguments["images_kwargs"] = {"do_image_splitting": False}
        return self._processor(text=texts, **arguments, add_special_tokens=False, padding=True, return_tensors="pt")

    def _build_chat(self, question: Question) -> list[dict[str, Any]]:
        rule: Any = question.rule
        content: Any = "".join(map(str, question.content))
        if self.sees:
            rule = [{"type": "text", "text": rule}]
            content = [
                {"type": "text", "text": part} if isinstance(part, str) else {"type": "image", "image": part}
                for part in question.content
            ]
        user = {"role": "user", "content": content}
        return [{"role": "system", "content": rule}, user] if question.rule else [user]

    def _find_tokens(self, answer: str) -> list[int]:
        """Find the single tokens that spell the answer, with and without a space before it."""
        spelled = [self._tokenizer.encode(f"{space}{answer}", add_special_tokens=False) for space in ("", " ")]
        tokens = sorted({ids[0] for ids in spelled if len(ids) == 1} - {self._tokenizer.unk_token_id})
        if not tokens:
            raise WeightsError(f"the tokenizer of {self.weights_from} has no token for {answer!r}; use another judge")
        return tokens


def _check_settings(settings: Mapping[str, Any], image_processor: Any, place: str) -> None:
    """Raise ConfigError unless the image processor, if there is one, has all these settings."""
    known = image_processor.valid_kwargs.__annotations__ if image_processor else {}
    for name in settings:
        if name not in known:
            hint = suggest_name(name, known) or f"; it has {', '.join(known) or 'none'}"
            raise ConfigError(f"the image processor of {place} has no setting {name!r}{hint}")
