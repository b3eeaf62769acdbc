"""A judge that runs on this machine: a causal language model or a vision-language model from transformers."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping, Sequence
from functools import cache
from itertools import product
from pathlib import Path
from typing import Any, TypeVar

import torch
from PIL import Image
from transformers import AutoConfig, AutoModelForCausalLM, AutoModelForImageTextToText, AutoProcessor, AutoTokenizer

from raftdiff.config.schema import Dtype, PositiveInt
from raftdiff.core.errors import ConfigError, WeightsError
from raftdiff.core.suggestions import suggest_name
from raftdiff.reward_models.pretrained import describe_source, load_model, load_pretrained
from raftdiff.runtime.devices.batches import AdaptiveBatcher, group_indices
from raftdiff.runtime.network.chat_completions import THINK_START, split_thinking

from .judge import Answer, ModelJudge, Question, list_spellings

Row = TypeVar("Row")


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
            model: a hub id or folder. Vision-language models judge images and texts, language models only texts.
            revision: the branch, tag or commit on the hub.
            device: the device to run the model on.
            dtype: the dtype of its weights.
            batch_size: the maximum number of questions per batch.
            image_processor: overrides for the settings of the model's image processor, such as the image size and
                whether to split images. Without any, images that fit into one tile are not split.

        Raises:
            ConfigError: the dtype or a setting of the image processor is unknown.
            WeightsError: the model is missing.
        """
        path = os.path.expanduser(str(model))
        config = load_pretrained(AutoConfig, path, revision=revision)
        self.supports_images = hasattr(config, "vision_config")  # vision-language models: LLaVA, Qwen-VL, SmolVLM

        overrides = image_processor or {}
        processor_class = AutoProcessor if self.supports_images else AutoTokenizer
        self._processor: Any = load_pretrained(processor_class, path, revision=revision, **overrides)
        loaded_image_processor = getattr(self._processor, "image_processor", None)
        _check_overrides(overrides, loaded_image_processor, path)

        model_class = AutoModelForImageTextToText if self.supports_images else AutoModelForCausalLM
        self.model = load_model(model_class, path, revision=revision, device=device, dtype=dtype)
        # LLaVA-NeXT has its tile settings in both the image processor and the model's configuration.
        for name in overrides.keys() & vars(self.model.config).keys():
            setattr(self.model.config, name, overrides[name])
        self.weights_from = describe_source(path, revision=revision)
        self.models = [self.model]

        self._tokenizer: Any = self._processor.tokenizer if self.supports_images else self._processor
        self._tokenizer.padding_side = "left"  # the last position then predicts the answer to every question
        if self._tokenizer.pad_token is None:
            self._tokenizer.pad_token = self._tokenizer.eos_token
        self._get_token_ids = cache(self._find_tokens)

        self._tile_size = 0
        if not overrides:
            max_image_size = getattr(loaded_image_processor, "max_image_size", None) or {}  # SmolVLM, Idefics 3
            self._tile_size = max_image_size.get("longest_edge", 0)
        self._batcher = AdaptiveBatcher(
            batch_size,
            "questions to the judge at once (its option batch_size)",
            "set a 16-bit `dtype` for the judge, or serve it and use the judge `endpoint`",
        )
        self.pairs_per_call = max(1, batch_size // 2)

    @torch.no_grad()
    def ask(self, questions: Sequence[Question]) -> list[Answer | None]:
        """Compute the log-probability of each answer as the next token. See `ModelJudge.ask`.

        Raises:
            ConfigError: a question has images, but the model accepts only text or has no chat template, or
                the model cannot be kept from thinking.
            WeightsError: an answer is not a single token.
        """
        return self._map_batches(self._ask_batch, questions)

    def _ask_batch(self, questions: Sequence[Question]) -> list[Answer | None]:
        # Unlike a plain forward pass, `generate` computes position ids that skip the padding.
        inputs = self._prepare_inputs(questions)
        output = self._generate(inputs, max_new_tokens=1, output_logits=True, return_dict_in_generate=True)
        self._check_not_thinking(output.sequences)
        log_prob_BV = output.logits[0].float().log_softmax(dim=-1).cpu()
        results: list[Answer | None] = []
        for question, log_prob_V in zip(questions, log_prob_BV, strict=True):
            log_probs = {}
            for answer in question.answers:
                log_probs[answer] = log_prob_V[self._get_token_ids(answer)].logsumexp(dim=0).item()
            results.append(log_probs)
        return results

    @torch.no_grad()
    def write(self, questions: Sequence[Question], max_new_tokens: int) -> list[str]:
        """Generate a free-form answer to each question. See `ModelJudge.write`.

        Raises:
            ConfigError: a question has images, but the model accepts only text or has no chat template.
        """

        def write_batch(batch: Sequence[Question]) -> list[str]:
            inputs = self._prepare_inputs(batch)
            tokens_BT = self._generate(inputs, max_new_tokens=max_new_tokens)
            completion_BT = tokens_BT[:, inputs["input_ids"].shape[1] :]
            completions = self._tokenizer.batch_decode(completion_BT, skip_special_tokens=True)
            return [split_thinking(completion).text for completion in completions]

        return self._map_batches(write_batch, questions)

    def _check_not_thinking(self, tokens_BT: torch.Tensor) -> None:
        """Raise ConfigError if the chat template or the generated token, which is the last, opens a `<think>` block."""
        prompts = self._tokenizer.batch_decode(tokens_BT[:, :-1])
        first_tokens = self._tokenizer.batch_decode(tokens_BT[:, -1:])
        if any(text.rstrip().endswith(THINK_START) for text in (*prompts, *first_tokens)):
            raise ConfigError(
                f"the judge {self.weights_from} thinks before it answers, and the judge `local` reads only the first "
                "token: use another model, or serve it and use the judge `endpoint`"
            )

    def _generate(self, inputs: Mapping[str, torch.Tensor], **options: Any) -> Any:
        pad_token_id = self._tokenizer.pad_token_id
        return self.model.generate(**inputs, do_sample=False, num_beams=1, pad_token_id=pad_token_id, **options)

    def _map_batches(self, call: Callable[[Sequence[Question]], list[Row]], questions: Sequence[Question]) -> list[Row]:
        """Return the result of `call` for each question, from batches that fit into memory."""
        results: dict[int, Row] = {}
        for indices in group_indices(self._fits_one_tile(question) for question in questions):
            group_results = self._batcher.map(call, [questions[index] for index in indices])
            results.update(zip(indices, group_results, strict=True))
        return [results[index] for index in range(len(questions))]

    def _prepare_inputs(self, questions: Sequence[Question]) -> dict[str, torch.Tensor]:
        """Return the model's inputs for a batch, on its device."""
        inputs = {}
        for name, tensor in self._encode(questions).items():
            dtype = self.model.dtype if tensor.is_floating_point() else None
            inputs[name] = tensor.to(self.model.device, dtype)
        return inputs

    def _fits_one_tile(self, question: Question) -> bool:
        """Return True if the question's images are small enough to skip upscaling and splitting.

        The image processor of SmolVLM and Idefics 3 makes 17 tiles of even the smallest image, which takes minutes on
        a CPU (tools/upstream/smolvlm-small-pictures.sh).
        """
        return all(max(image.size) <= self._tile_size for image in question.images)

    def _encode(self, questions: Sequence[Question]) -> Any:
        """Tokenize a batch of questions and preprocess their images."""
        images = [question.images for question in questions]
        has_images = any(images)
        if has_images and not self.supports_images:
            raise ConfigError(f"the judge {self.weights_from} accepts only text; images need a vision-language model")
        if not self._processor.chat_template:
            if has_images:
                raise ConfigError(f"the judge {self.weights_from} has no chat template, which images need")
            texts = [_format_plain_text(question) for question in questions]
            return self._tokenizer(texts, padding=True, return_tensors="pt")
        chats = [self._build_chat(question) for question in questions]
        # Processors take a variable that their template does not use for an option of their own.
        variables = {"enable_thinking": False} if "enable_thinking" in str(self._processor.chat_template) else {}
        texts = self._processor.apply_chat_template(chats, add_generation_prompt=True, tokenize=False, **variables)
        image_kwargs: dict[str, Any] = {}
        if has_images:
            image_kwargs["images"] = images
            if self._fits_one_tile(questions[0]):  # the same for all questions of a batch
                image_kwargs["images_kwargs"] = {"do_image_splitting": False}
        return self._processor(text=texts, **image_kwargs, add_special_tokens=False, padding=True, return_tensors="pt")

    def _build_chat(self, question: Question) -> list[dict[str, Any]]:
        system_content: Any
        user_content: Any
        if self.supports_images:
            system_content = [_build_content_part(question.system_prompt)]
            user_content = [_build_content_part(item) for item in question.content]
        else:
            system_content = question.system_prompt
            user_content = _join_content(question)
        messages = []
        if question.system_prompt:
            messages.append({"role": "system", "content": system_content})
        messages.append({"role": "user", "content": user_content})
        return messages

    def _find_tokens(self, answer: str) -> list[int]:
        """Find the ids of the single tokens that spell the answer, with and without a leading space."""
        token_ids = set()
        for prefix, spelling in product(("", " "), list_spellings(answer)):
            ids = self._tokenizer.encode(prefix + spelling, add_special_tokens=False)
            if len(ids) == 1 and ids[0] != self._tokenizer.unk_token_id:
                token_ids.add(ids[0])
        if not token_ids:
            raise WeightsError(f"the tokenizer of {self.weights_from} has no token for {answer!r}; use another judge")
        return sorted(token_ids)


def _build_content_part(item: str | Image.Image) -> dict[str, Any]:
    if isinstance(item, str):
        return {"type": "text", "text": item}
    return {"type": "image", "image": item}


def _join_content(question: Question) -> str:
    return "".join(str(item) for item in question.content)


def _format_plain_text(question: Question) -> str:
    """Format a question for a model without a chat template."""
    return f"{question.system_prompt}\n\n{_join_content(question)}\n\nAnswer:".lstrip()


def _check_overrides(overrides: Mapping[str, Any], image_processor: Any, path: str) -> None:
    """Raise ConfigError for an override that is not a setting of the image processor, which may be None."""
    valid_names = image_processor.valid_kwargs.__annotations__ if image_processor else {}
    for name in overrides:
        if name not in valid_names:
            hint = suggest_name(name, valid_names) or f"; it has {', '.join(valid_names) or 'none'}"
            raise ConfigError(f"the image processor of {path} has no setting {name!r}{hint}")
