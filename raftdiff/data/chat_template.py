"""Apply a tokenizer's chat template, and find out how it marks turns by rendering placeholder messages."""

from __future__ import annotations

from collections.abc import Sequence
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
    """The chat template of a tokenizer. Its texts include all special tokens, so tokenize them without adding any.

    Args:
        tokenizer: a tokenizer that has a `chat_template`.
    """

    def __init__(self, tokenizer: PreTrainedTokenizerBase):
        self._tokenizer = tokenizer
        self._bos_token = tokenizer.bos_token or ""

    def is_applied(self, prompt: Prompt) -> bool:
        """Return whether a prompt is a text that begins like this template and contains the end of a user's turn.

        Args:
            prompt: any prompt.
        """
        if prompt.messages or not self._user_end_marker:
            return False
        return prompt.text.lstrip().startswith(self._start_markers) and self._user_end_marker in prompt.text

    def format_prompt(self, prompt: Prompt) -> str:
        """Apply the template to a prompt, unless it is already applied.

        Args:
            prompt: a text or a conversation.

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

        Args:
            prompt: a text, which may be templated already, or a conversation.
            completion: the assistant's answer.

        Returns:
            The text through the end of the assistant's turn.

        Raises:
            DataError: the template rejects the messages.
        """
        if self.is_applied(prompt):
            return self.format_prompt(prompt) + completion + self._assistant_suffix
        return self._render([*prompt.to_messages(), {"role": "assistant", "content": completion}])

    @cached_property
    def end_of_turn_id(self) -> int | None:
        """The first special token after an answer, such as Gemma's `<end_of_turn>`. None if there is none."""
        added_tokens = self._tokenizer.added_tokens_decoder
        for token_id in self._tokenizer(self._assistant_suffix, add_special_tokens=False).input_ids:
            is_special = token_id in added_tokens and added_tokens[token_id].special
            if is_special and token_id != self._tokenizer.unk_token_id:
                return token_id
        return None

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
        """Shorten a part of the template to its leading added token, if any: what follows varies, such as a date."""
        text = text.strip()
        leading_tokens = [token for token in self._tokenizer.get_added_vocab() if text.startswith(token)]
        return max(leading_tokens, key=len, default=text)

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
