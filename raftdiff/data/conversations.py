"""Read prompts and answers from rows that have texts or lists of messages.

The formats are those of trl: https://huggingface.co/docs/trl/dataset_formats
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from raftdiff.core.errors import DataError, short_repr
from raftdiff.core.types import Json, Message, Prompt

from .rows import DataRow
from .values import as_json, locate_column, validate_text

PAIR_COLUMNS = ("chosen", "rejected")
SYSTEM_COLUMN = "system"
TEMPLATE_ARGUMENT_COLUMNS = ("tools", "chat_template_kwargs")  # trl passes them to the chat template
EXTRA_ANSWER_FIELDS = ("tool_calls", "function_call", "reasoning_content", "reasoning", "thinking")
_USE_TEXTS = "apply the chat template yourself, and give texts"


def has_messages(row: DataRow, column: str) -> bool:
    """Return whether a column of a row has a list of objects, which should be messages."""
    value = row.values.get(column)
    return isinstance(value, list | tuple) and any(isinstance(item, dict) for item in value)


def has_answered_messages(row: DataRow) -> bool:
    """Return whether a row has a column `messages` that ends with an answer.

    Raises:
        DataError: the messages are invalid.
    """
    return has_messages(row, "messages") and _read_messages(row, "messages")[-1]["role"] == "assistant"


def read_conversation_prompt(row: DataRow, column: str) -> Prompt:
    """Read a conversation as a prompt. The other columns become its metadata.

    Args:
        row: a row for which `has_messages` holds.
        column: the column with the messages. The final answer in `messages` or `chosen` is not part of the prompt.

    Raises:
        DataError: the messages are invalid.
    """
    messages = _read_messages(row, column)
    if column in ("messages", "chosen") and messages[-1]["role"] == "assistant":
        messages = messages[:-1]
    return _build_prompt(row, messages, used_columns=[column])


def iter_text_examples(row: DataRow, *, pairs: bool) -> Iterator[tuple[Prompt, *tuple[str, ...]]]:
    """Yield the training examples of a row: one, or one for each answer in a column `messages`.

    Yields:
        The prompt and its completion, or the prompt and the chosen and the rejected completion.

    Raises:
        DataError: a column is missing or invalid.
    """
    if pairs:
        yield _read_example(row, PAIR_COLUMNS)
    elif has_messages(row, "messages") and row.values.get("completion") is None:
        yield from _iter_turns(row)
    else:
        yield _read_example(row, ["completion"])


def _iter_turns(row: DataRow) -> Iterator[tuple[Prompt, str]]:
    messages = _read_messages(row, "messages")
    # A greeting before the first other message has no prompt, so it is only context.
    answer_indices = [index for index in range(1, len(messages)) if messages[index]["role"] == "assistant"]
    if not answer_indices:
        raise DataError(f"{row.where}: `messages` has no answer to learn; add an assistant message")
    for index in answer_indices:
        weight = messages[index].get("weight", 1)  # in the files of OpenAI's fine-tuning, and of axolotl
        if weight not in (0, 1):
            raise DataError(f"{row.where}: an answer has the weight {short_repr(weight)}; use 1 to learn it, or else 0")
        if not weight:
            continue
        prompt = _build_prompt(row, messages[:index], used_columns=["prompt", "messages"])
        yield prompt, _read_answer(row, "messages", messages[index])


def _read_example(row: DataRow, columns: Sequence[str]) -> tuple[Prompt, *tuple[str, ...]]:
    """Read the answers in `columns`. Their prompt is the messages before them, or else the column `prompt`."""
    histories = []
    answers = []
    for column in columns:
        if has_messages(row, column):
            *history, last = _read_messages(row, column)
            answers.append(_read_answer(row, column, last))
        else:
            history = []
            answers.append(_read_text(row, column, may_be_blank=len(columns) > 1))  # as some of HH-RLHF's answers are
        histories.append(history)
    history = histories[0]
    if history != histories[-1]:
        raise DataError(f"{row.where}: `chosen` and `rejected` differ before their last message; give them one prompt")

    used_columns = ["prompt", *columns]
    if history:
        _check_repeats_prompt(row, columns[0], history)
        prompt = _build_prompt(row, history, used_columns=used_columns)
    elif has_messages(row, "prompt"):
        prompt = _build_prompt(row, _read_messages(row, "prompt"), used_columns=used_columns)
    else:
        prompt = build_text_prompt(row, _read_text(row, "prompt"), used_columns=used_columns)
    return prompt, *answers


def build_text_prompt(row: DataRow, text: str, *, used_columns: Sequence[str]) -> Prompt:
    """Build the prompt of a language model from a text. With a column `system`, it becomes a conversation."""
    if row.values.get(SYSTEM_COLUMN):
        return _build_prompt(row, [{"role": "user", "content": text}], used_columns=used_columns)
    return Prompt(text=text, metadata=row.metadata(without=used_columns))


def _check_repeats_prompt(row: DataRow, column: str, history: Sequence[Message]) -> None:
    """Raise DataError if the row also has a `prompt`, as in UltraFeedback, and `history` does not include it."""
    if not row.values.get("prompt"):
        return
    if has_messages(row, "prompt"):
        is_repeated = _read_messages(row, "prompt") == history
    else:
        text = _read_text(row, "prompt").strip()
        is_repeated = any(text in message["content"] for message in history)
    if not is_repeated:
        raise DataError(
            f"{row.where}: `prompt` does not match the messages before the last one in `{column}`; move them to "
            "`prompt`, or remove that column"
        )


def _build_prompt(row: DataRow, messages: Sequence[Message], *, used_columns: Sequence[str]) -> Prompt:
    if not messages or messages[-1]["role"] == "assistant":
        raise DataError(
            f"{row.where}: the prompt ends with an assistant message; end it with a user message, or {_USE_TEXTS}"
        )
    for column in TEMPLATE_ARGUMENT_COLUMNS:
        if row.values.get(column):
            raise DataError(f"{row.where}: `{column}` is not supported; remove the column, or {_USE_TEXTS}")
    if row.values.get(SYSTEM_COLUMN):
        messages = _add_system_message(row, messages)
        used_columns = [*used_columns, SYSTEM_COLUMN]
    return Prompt.from_messages(messages, row.metadata(without=used_columns))


def _add_system_message(row: DataRow, messages: Sequence[Message]) -> Sequence[Message]:
    content = _read_text(row, SYSTEM_COLUMN)
    if messages[0]["role"] != "system":
        return [{"role": "system", "content": content}, *messages]
    if messages[0]["content"] != content:
        raise DataError(f"{row.where}: `{SYSTEM_COLUMN}` differs from the system message; remove one of them")
    return messages


def _read_answer(row: DataRow, column: str, message: Message) -> str:
    for name in EXTRA_ANSWER_FIELDS:
        if message.get(name):
            raise DataError(
                f"{row.where}: an answer in `{column}` has `{name}`, but only `content` is trained on; {_USE_TEXTS}"
            )
    if message["role"] != "assistant":
        raise DataError(f"{row.where}: `{column}` must end with an assistant message")
    if not message["content"].strip():
        raise DataError(f"{row.where}: an answer in `{column}` is empty; remove the row")
    return message["content"]


def _read_messages(row: DataRow, column: str) -> list[Message]:
    where = locate_column(row.where, column)
    items: Json = as_json(row.values[column], where)
    messages = []
    for item in items:
        has_role = isinstance(item, dict) and isinstance(item.get("role"), str)
        if not has_role or not item.keys() & {"content", "tool_calls"}:
            raise DataError(f"{where}: {short_repr(item)} is not a message; give each one `role` and `content`")
        # Arrow gives all messages the same fields, and fills the missing ones with nulls.
        message = {name: value for name, value in item.items() if value is not None}
        message["content"] = _join_content(message.get("content", ""), where)
        messages.append(message)
    return messages


def _join_content(content: Json, where: str) -> str:
    """Return the content of a message, which is a string or a list of typed parts, as a string."""
    if isinstance(content, str):
        return content
    parts = content if isinstance(content, list) else [content]
    for part in parts:
        if not isinstance(part, dict) or not isinstance(part.get("text"), str):
            raise DataError(f"{where}: a message contains {short_repr(part)}, but only text is supported; remove it")
    return "".join(part["text"] for part in parts)


def _read_text(row: DataRow, column: str, *, may_be_blank: bool = False) -> str:
    text = row.values.get(column)
    if isinstance(text, str) and (text if may_be_blank else text.strip()):
        return validate_text(text, row.where)
    if column in row.values:
        raise DataError(f"{row.where}: no text in `{column}`, which is {short_repr(text)}; give one, or remove the row")
    if column == "prompt" and "chosen" in row.values:
        raise DataError(
            f"{row.where}: no text in `prompt` ({row.columns_hint}), and `chosen` and `rejected` do not begin with the "
            "same words; add that column, or name it in data.columns"
        )
    raise DataError(
        f"{row.where}: no text in `{column}` ({row.columns_hint}); each row has `prompt` and `completion`, or "
        "`prompt`, `chosen` and `rejected`, or `messages`; data.columns maps other names to these"
    )
