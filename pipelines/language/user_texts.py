"""Encode texts that a language model did not sample, so that it can train on them."""

from __future__ import annotations

import hashlib
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import torch

from raftdiff.config.schema import DataConfig
from raftdiff.core.errors import DataError
from raftdiff.core.types import USER_DATA_PREFIX, Completion, Prompt, Sample
from raftdiff.data.user_data import IndexFilter, load_texts
from raftdiff.pipelines.output_encoder import OutputEncoder

from .sampler import LanguageSampler

PROBE_TEXT = "The library will open again on Thursday, after a long summer in which nobody came to read."


class UserTextEncoder(OutputEncoder):
    """Reads and tokenizes the user's completions, as `sampler` would have ended them."""

    def __init__(self, sampler: LanguageSampler):
        self._sampler = sampler

    def read(
        self, data: DataConfig, *, pairs: bool, wanted: IndexFilter, input_image_folder: Path
    ) -> Iterator[tuple[Any, ...]]:
        """Read prompts and completions with `load_texts`. See `OutputEncoder.read`."""
        return load_texts(data, pairs=pairs, wanted=wanted)

    def compute_hash(self) -> str:
        """Hash the vocabulary, special tokens and chat template. See `OutputEncoder.compute_hash`."""
        tokenizer = self._sampler.tokenizer
        key = f"{sorted(tokenizer.get_vocab().items())} {tokenizer.special_tokens_map} {tokenizer.chat_template}"
        key += f" {self._sampler.prompt_tokens.applies_template}"  # decides which token ends a completion
        return hashlib.sha256(key.encode(errors="surrogatepass")).hexdigest()

    def probe(self) -> torch.Tensor:
        """Tokenize a fixed text, followed by the EOS tokens. See `OutputEncoder.probe`."""
        tokens = self._sampler.tokenizer(text_target=PROBE_TEXT, add_special_tokens=False).input_ids
        return torch.tensor([*tokens, *self._sampler.eos_token_ids])

    def encode(self, prompts: Sequence[Prompt], texts: Sequence[str]) -> list[Sample]:
        """Encode user-supplied completions as training samples.

        Returns:
            One sample for each text. Its tokens end as in `encode_completion`.

        Raises:
            ConfigError: a completion with its prompt is longer than the model's context.
            DataError: a completion has no tokens.
        """
        return [self._encode_output(prompt, text) for prompt, text in zip(prompts, texts, strict=True)]

    def _encode_output(self, prompt: Prompt, text: str) -> Sample:
        digest = hashlib.sha256(f"{prompt.content}\0{text}".encode()).hexdigest()[:16]
        completion = self.encode_completion(prompt, text)
        return Sample(id=USER_DATA_PREFIX + digest, prompt=prompt, seed=0, text=text, completion=completion)

    def encode_completion(self, prompt: Prompt, text: str, *, finished: bool = True) -> Completion:
        """Encode a text that this model did not sample.

        Args:
            prompt: the prompt that the text completes.
            text: the completion.
            finished: whether the text is complete rather than truncated. If so, it ends with the chat template's
                end-of-turn token if the prompt is in that template, and otherwise with the EOS token.

        Returns:
            The completion, with NaN log-probabilities.

        Raises:
            ConfigError: the text with its prompt is longer than the model's context.
            DataError: the text has no tokens.
        """
        tokens = self._sampler.tokenizer(text_target=text, add_special_tokens=False).input_ids
        if not tokens:
            raise DataError(f"the completion {text!r} of the prompt {prompt.text!r} has no tokens; remove it")
        if finished and self._sampler.eos_token_ids:
            tokens = self._add_end_token(prompt, tokens)
        prompt_length = len(self._sampler.prompt_tokens(prompt))
        self._sampler.prompt_tokens.check_length(prompt.text, prompt_length, len(tokens), "shorten the completion")
        log_prob_T = torch.full((len(tokens),), torch.nan)
        return Completion(tokens_T=torch.tensor(tokens), log_prob_T=log_prob_T, finished=finished)

    def _add_end_token(self, prompt: Prompt, tokens: list[int]) -> list[int]:
        """End the tokens of a completion with one end token. A templated text has its own, often before a newline."""
        for index, token in enumerate(tokens):
            if token in self._sampler.eos_token_ids and not self._sampler.decode(tokens[index + 1 :]).strip():
                return tokens[: index + 1]
        if self._sampler.end_of_turn_ids and self._sampler.prompt_tokens.is_chat(prompt):
            return [*tokens, *self._sampler.end_of_turn_ids]
        return [*tokens, self._sampler.eos_token_ids[0]]
