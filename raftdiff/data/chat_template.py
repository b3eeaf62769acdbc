"""Apply a tokenizer's chat template, and find out how it marks turns by rendering placeholder messages."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from contextlib import suppress
from functools import cached_property
from typing import TYPE_CHECKING

from jinja2 import TemplateError

from raftdiff.core.errors import DataError, truncate
from raftdiff.core.types import Message, Prompt

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

_SYSTEM = {"role": "system", "content": "SYSTEM_PLACEHOLDER"}
_USER = {"role": "user", "content": "USER_PLACEHOLDER"}
_ASSISTANT = {"role": "assistant", "content": "ASSISTANT_PLACEHOLDER"}


class ChatTemplate:
    """The chat template of a tokenizer. Its texts include all special tokens, so tokenize them without adding any."""

    def __init__(self, tokenizer: PreTrainedTokenizerBase):
        self._tokenizer = tokenizer
        self._bos_token = tokenizer.bos_token or ""

    def is_applied(self, prompt: Prompt) -> bool:
        """Return whether a prompt is a text that begins like this template and contains the end of a user's turn."""
        if prompt.messages or not self._user_end_marker:
            return False
        return prompt.text.lstrip().startswith(self._start_markers) and self._user_end_marker in prompt.text

    def format_prompt(self, prompt: Prompt) -> str:
        """Apply the template to a prompt, unless it is already applied.

        Returns:
            The text up to where the assistant's answer begins.

        Raises:
            DataError: the template rejects the messages.
        """
        if not self.is_applied(prompt):
            return self._render(prompt.to_messages())
        # Templated datasets often leave the BOS token to the tokenizer.
        if self._bos_token in self._start_markers and not prompt.text.lstrip().startswith(self._bos_token):
            return self._bos_token + prompt.text
        return prompt.text

    def format_conversation(self, prompt: Prompt, completion: str) -> str:
        """Apply the template to a prompt and its answer.

        Returns:
            The text through the end of the assistant's turn.

        Raises:
            DataError: the template rejects the messages.
        """
        if self.is_applied(prompt):
            return self.format_prompt(prompt) + completion + self._assistant_suffix
        return self._render([*prompt.to_messages(), {"role": "assistant", "content": completion}])

    def find_end_of_turn(self, eos_token_ids: Collection[int]) -> list[int]:
        """Find the special tokens with which the template ends an answer, such as Gemma's `<end_of_turn>`.

        Returns:
            The consecutive special tokens after an answer, through the first declared one (Command R7B has two). If
            none is declared, only the first. Empty if no special token follows an answer.
        """
        special_ids = {token_id for token_id, token in self._tokenizer.added_tokens_decoder.items() if token.special}
        special_ids.discard(self._tokenizer.unk_token_id)
        ending: list[int] = []
        for token_id in self._tokenizer(self._assistant_suffix, add_special_tokens=False).input_ids:
            if token_id in eos_token_ids:
                return [*ending, token_id]
            if token_id in special_ids:
                ending.append(token_id)
            elif ending:
                break
        return ending[:1]

    @cached_property
    def _assistant_suffix(self) -> str:
        _, suffix = self._split_at(_ASSISTANT, [_USER, _ASSISTANT]) or ("", "")
        return suffix

    @cached_property
    def _user_end_marker(self) -> str:
        _, suffix = self._split_at(_USER, [_USER]) or ("", "")
        return self._get_marker(suffix)

    @cached_property
    def _start_markers(self) -> tuple[str, ...]:
        """How a conversation begins: with or without a system message, and with or without the BOS token."""
        markers = []
        for messages in ([_USER], [_SYSTEM, _USER]):
            if parts := self._split_at(messages[0], messages):
                prefix, _ = parts
                markers.append(self._get_marker(prefix))
                markers.append(self._get_marker(prefix.removeprefix(self._bos_token)))
        return tuple(markers)

    def _get_marker(self, text: str) -> str:
        """Cut a part of the template after its first added token, if any: what follows varies, such as a date."""
        text = text.strip()
        added_tokens = [token for token in self._tokenizer.get_added_vocab() if token.strip() and token in text]
        end = min((text.index(token) + len(token) for token in added_tokens), default=len(text))
        return text[:end]

    def _split_at(self, message: Message, messages: Sequence[Message]) -> tuple[str, str] | None:
        """Return the text before and after one of the messages, or None if the template rejects or omits it."""
        with suppress(DataError):
            prefix, found, suffix = self._render(messages).partition(message["content"])
            if found:
                return prefix, suffix
        return None

    def _render(self, messages: Sequence[Message]) -> str:
        needs_answer = messages[-1]["role"] != "assistant"
        try:
            return self._tokenizer.apply_chat_template(messages, tokenize=False, add_generation_prompt=needs_answer)
        except TemplateError as error:
            preview = truncate(Prompt.from_messages(messages).text, 60)
            raise DataError(
                f"the tokenizer's chat template rejects the prompt {preview!r} ({truncate(str(error))}); change its "
                "messages"
            ) from error
