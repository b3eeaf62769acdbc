"""Convert the published layouts of text data to the columns `prompt`, `completion`, `messages`, `chosen`, `rejected`.

They are those of https://huggingface.co/docs/trl/dataset_formats, and of HH-RLHF, ShareGPT and Alpaca.
"""

from __future__ import annotations

import json
import re
from contextlib import suppress
from dataclasses import replace
from itertools import pairwise
from os.path import commonprefix

from raftdiff.core.errors import DataError, short_repr

from .columns import parse_label
from .conversations import PAIR_COLUMNS
from .rows import CAPTION_COLUMNS, DataRow

SHAREGPT_ROLES = {
    "system": "system",
    **dict.fromkeys(("human", "user"), "user"),
    **dict.fromkeys(("gpt", "chatgpt", "assistant", "bing", "bard", "model"), "assistant"),
}

_UP_TO_LAST_SPACE = re.compile(r".*\S(?=\s)", re.DOTALL)
_FIRST_WORD = re.compile(r"\s*+(\S{1,20}(?=\s)|\S)")


def convert_prompt(row: DataRow) -> DataRow:
    """Give a row of a known layout a column `prompt` or `messages`. Other rows stay as they are.

    Raises:
        DataError: the row has a known layout, but an invalid value.
    """
    return _split_shared_prompt(_convert_alpaca(_convert_sharegpt(row)))


def convert_example(row: DataRow) -> DataRow:
    """Like `convert_prompt`, and move the answer to the column `completion`."""
    row = convert_prompt(row)
    if row.values.keys() & {"completion", "messages", "chosen"}:
        return row
    if "output" in row.values:  # Alpaca
        return _replace_columns(row, ("output",), completion=row.values["output"])
    return _convert_steps(row)


def lacks_answer(row: DataRow) -> bool:
    """Return whether a row of Alpaca or ShareGPT has no answer, an empty one, or one that follows another.

    Data sets in these layouts were generated or scraped, and are published with such rows.
    """
    converted = convert_example(row).values
    if "output" in row.values and "output" not in converted:
        return _is_blank(row.values["output"])
    messages = converted.get("messages")
    if "conversations" not in row.values or not isinstance(messages, list):
        return False
    if not all(isinstance(message, dict) and "role" in message for message in messages):  # reading it names the fault
        return False
    answers = [(before, message) for before, message in pairwise(messages) if message["role"] == "assistant"]
    return not answers or any(
        before["role"] == "assistant" or _is_blank(answer.get("content")) for before, answer in answers
    )


def is_plain_text(row: DataRow) -> bool:
    """Return whether a row has a `text` without a prompt or an answer, as for trl's language modeling."""
    has_parts = row.values.keys() & {"prompt", "completion", "messages", "chosen"}
    return isinstance(row.values.get("text"), str) and not has_parts


def split_plain_text(row: DataRow) -> DataRow:
    """Make the first word of a plain text its prompt, so that a model learns the rest."""
    text = str(row.values["text"])
    first_word = _FIRST_WORD.match(text)
    end = first_word.end() if first_word else 0
    return _replace_columns(row, ("text",), prompt=text[:end], completion=text[end:])


def _is_blank(text: object) -> bool:
    return text is None or (isinstance(text, str) and not text.strip())


def _replace_columns(row: DataRow, removed: tuple[str, ...], **added: object) -> DataRow:
    kept = {name: value for name, value in row.values.items() if name not in removed}
    return replace(row, values=kept | added)


def _convert_sharegpt(row: DataRow) -> DataRow:
    """Convert turns with `from` and `value` to messages. Before `chosen` and `rejected`, they are the prompt."""
    column = "messages" if "messages" in row.values else "conversations"
    turns = row.values.get(column)
    if isinstance(turns, str):  # in the cell of a table
        with suppress(ValueError, RecursionError):
            turns = json.loads(turns)
    if not isinstance(turns, list):
        return row
    messages = [_convert_turn(row, turn) for turn in turns]
    if "prompt" in row.values or not all(isinstance(row.values.get(name), str | dict) for name in PAIR_COLUMNS):
        return _replace_columns(row, (column,), messages=messages)
    turns = {name: row.values[name] for name in PAIR_COLUMNS}
    answers = {name: [_convert_turn(row, turn)] for name, turn in turns.items() if isinstance(turn, dict)}
    return _replace_columns(row, (column,), prompt=messages, **answers)


def _convert_turn(row: DataRow, turn: object) -> object:
    if not isinstance(turn, dict) or not turn.keys() >= {"from", "value"}:
        return turn
    role = SHAREGPT_ROLES.get(str(turn["from"]).strip().lower())
    if role is None:
        raise DataError(f"{row.where}: a turn is from {short_repr(turn['from'])}; use human, gpt or system")
    weight = {"weight": turn["weight"]} if "weight" in turn else {}
    return {"role": role, "content": turn["value"], **weight}


def _convert_alpaca(row: DataRow) -> DataRow:
    """Join `instruction` and `input` to the prompt, after the turns of `history`."""
    values = row.values
    instruction = values.get("instruction")
    # Beside an `output`, `text` is the same example in Alpaca's template.
    has_other_prompt = "prompt" in values or ("output" not in values and values.keys() & set(CAPTION_COLUMNS))
    if not isinstance(instruction, str) or has_other_prompt:
        return row
    text = instruction if values.get("input") in (None, "") else f"{instruction}\n\n{values['input']}"
    added: dict[str, object] = {"prompt": text}
    if history := values.get("history"):
        if not isinstance(history, list) or not all(isinstance(turn, list) and len(turn) == 2 for turn in history):
            raise DataError(f"{row.where}: `history` is {short_repr(history)}; give a list of [instruction, answer]")
        messages = []
        for question, answer in history:
            messages += [{"role": "user", "content": question}, {"role": "assistant", "content": answer}]
        added["prompt"] = [*messages, {"role": "user", "content": text}]
    return _replace_columns(row, ("instruction", "input", "history"), **added)


def _convert_steps(row: DataRow) -> DataRow:
    """Join the steps of trl's stepwise supervision to one completion, which is right if all its steps are."""
    steps, labels = row.values.get("completions"), row.values.get("labels")
    if not isinstance(steps, list) or not isinstance(labels, list):
        return row
    if not all(isinstance(step, str) for step in steps):
        return row
    is_right = all(parse_label(row, label) for label in labels)
    return _replace_columns(row, ("completions", "labels"), completion="\n".join(steps), label=is_right)


def _split_shared_prompt(row: DataRow) -> DataRow:
    """Make what two whole texts begin with their prompt, like trl's `extract_prompt`, but never split a word."""
    chosen, rejected = row.values.get("chosen"), row.values.get("rejected")
    if not isinstance(chosen, str) or not isinstance(rejected, str) or row.values.keys() & set(CAPTION_COLUMNS):
        return row
    prompt = commonprefix([chosen, rejected])  # noqa: RUF071 (these are texts, not paths)
    if whole_words := _UP_TO_LAST_SPACE.match(prompt):
        prompt = whole_words[0]
    elif prompt.isascii():  # unlike Chinese, it is part of one word
        return row
    return _replace_columns(row, (), prompt=prompt, chosen=chosen[len(prompt) :], rejected=rejected[len(prompt) :])
