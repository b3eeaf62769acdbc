"""Read the replies of chat models, which may think before they answer."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from .endpoint import RequestError

if TYPE_CHECKING:
    from raftdiff.core.types import Json

THINK_START = "<think>"
THINK_END = "</think>"


@dataclass(frozen=True, kw_only=True)
class Reply:
    """The text that a model has generated."""

    text: str
    """The answer. It is empty if the model was stopped while it was thinking."""
    thinking: str = ""
    """What the model wrote before its answer, with the tags if they were part of the text."""


def split_thinking(content: str) -> Reply:
    """Separate an inline `<think>` block from the answer after it.

    >>> split_thinking("<think>A? No.</think> B")
    Reply(text='B', thinking='<think>A? No.</think>')

    Args:
        content: the generated text. The opening tag may be missing, because some chat templates end with it.

    Returns:
        The answer and the block. A text without a block is the answer, unchanged.
    """
    thinking, end_tag, answer = content.partition(THINK_END)
    if end_tag:
        return Reply(text=answer.lstrip(), thinking=thinking + end_tag)
    if content.lstrip().startswith(THINK_START):
        return Reply(text="", thinking=content)
    return Reply(text=content)


def read_chat_reply(choice: Json) -> Reply:
    """Read the message of a chat completion.

    Returns:
        The answer, and the thinking from the field `reasoning_content` or `reasoning`, or from an inline block.

    Raises:
        RequestError: the message is missing or is not valid text. The request may be retried.
    """
    try:
        message = choice["message"]
        content = "" if message.get("content") is None else message["content"]
        thinking = message.get("reasoning_content") or message.get("reasoning") or ""
        # `encode` fails for other types than str, and for lone surrogates, which JSON allows.
        content.encode()
        thinking.encode()
    except (KeyError, TypeError, AttributeError, UnicodeEncodeError):
        raise RequestError("the reply is not a chat completion", retryable=True) from None
    if thinking:
        return Reply(text=content.lstrip(), thinking=thinking)
    return split_thinking(content)
