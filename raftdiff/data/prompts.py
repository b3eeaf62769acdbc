"""Load prompts from files, lists and registered sources, and save them."""

from __future__ import annotations

import hashlib
import io
import json
import logging
import os
import re
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, Literal

from raftdiff.config.loading import PRESETS_DIR
from raftdiff.config.schema import DataConfig
from raftdiff.core.errors import ConfigError, DataError, short_repr, truncate
from raftdiff.core.registry import PROMPTS
from raftdiff.core.suggestions import check_choice
from raftdiff.core.types import Message, Prompt
from raftdiff.storage.cache_paths import get_cache_path
from raftdiff.storage.files import write_file

from .columns import check_unweighted, standardize_columns
from .conversations import build_text_prompt, has_messages, read_conversation_prompt
from .input_images import parse_input_images
from .notices import log_once
from .readers import LINE_COLUMN, READERS
from .rows import DataRow
from .sources import DataSource, find_source
from .text_layouts import convert_prompt
from .values import as_json, locate_column, validate_text
from .webui_syntax import check_supported_syntax, expand_choices, has_emphasis, strip_webui_syntax

logger = logging.getLogger(__name__)
PROMPT_COLUMNS = ("prompt", "caption", "text", "prompts")
CONVERSATION_COLUMNS = ("messages", "chosen")  # have a prompt and its answer
ONE_PROMPT_HINT = 'a single prompt goes into a list, as in ["a red circle"]'

_OPTION = re.compile(r"(?<!\s)\s++--(?=[a-z])", re.IGNORECASE)

PromptSource = str | Path | Sequence[str | Prompt | Mapping[str, object] | Sequence[Message]]


def load_prompts(
    source: PromptSource,
    *,
    image_arguments: Collection[str] = (),
    limit: int | None = None,
    verbatim: bool = False,
    system_messages: bool = False,
    require_variety: bool = False,
) -> list[Prompt]:
    """Load the distinct prompts of a source, in order. Empty prompts are skipped.

    A source is one of:

    - a list or a `datasets.Dataset` of prompts: texts, lists of messages, `Prompt` objects, or rows such as
      `{"prompt": "make it snow", "image": <PIL image>}`
    - a text file with one prompt per line. Lines that begin with `#` are comments. Options at the end of a line, as in
      `a cat --n blurry --w 512`, become metadata with the names `--n` and `--w`
    - a `.jsonl`, `.json`, `.csv`, `.tsv` or `.parquet` file. The prompt is the first of `PROMPT_COLUMNS` that exists,
      in any spelling, the conversation in `messages` or `chosen` without its final answer, or that of
      `convert_prompt`. The other columns become metadata. Dates, decimals and paths become strings, and binary columns
      are skipped. Columns in `image_arguments` have input images: paths relative to the prompt file, or bytes.
    - a registered source such as `packaged:train` or `shapes:bare/24`, see `load_packaged_prompts` and
      `raftdiff.shapes.prompts`

    Files are streamed. docs/data.md lists their encodings and limits.

    Texts go through `expand_choices` and `strip_webui_syntax`. If one had weights, the metadata `weights` is the
    original.

    Args:
        source: the prompts, in one of the forms above.
        image_arguments: the pipeline arguments that take input images, such as `image` and `mask_image`. Images
            that are not files are written to the user's cache.
        limit: maximum number of prompts. Files are read only up to there.
        verbatim: whether to keep texts as they are, for language models: no comments, options or web UI syntax are
            removed, and only the lines of a text file lose their surrounding whitespace.
        system_messages: whether a column `system` turns a text into a conversation, for language models. Otherwise it
            is metadata.
        require_variety: whether to reject a source that only repeats one prompt.

    Returns:
        At least one prompt. Duplicates are removed with a warning.

    Raises:
        DataError: the file is missing, empty or invalid, or all prompts are alike. The message names the line.
        ConfigError: the registered source does not exist, or the limit is below 1.
    """
    if limit is not None and limit < 1:
        raise ConfigError(f"the limit of prompts is {limit}; it must be at least 1, or None for all prompts")
    prompts: dict[str, Prompt] = {}
    duplicates = 0
    name = str(source) if isinstance(source, str | Path) else "the list of prompts"
    for prompt in iter_prompts(
        source, image_arguments=image_arguments, verbatim=verbatim, system_messages=system_messages
    ):
        duplicates += prompt.id in prompts
        prompts.setdefault(prompt.id, prompt)
        if len(prompts) == limit:
            break
    if not prompts:
        raise DataError(f"{name} contains no prompts; add at least one")
    distinct = list(prompts.values())
    num_read = len(distinct) + duplicates
    if require_variety and num_read > 1 and _are_all_equivalent(distinct, verbatim):
        first = truncate(distinct[0].text)
        raise DataError(
            f"{name}: all {num_read:,} prompts are alike ({first!r}); to train on this one prompt, list it once "
            "(sampling.samples_per_prompt sets its number of samples), or else give different ones"
        )
    if duplicates:
        logger.warning("%s: %d duplicate prompts removed, %d distinct prompts kept", name, duplicates, len(prompts))
    return distinct


def iter_prompts(
    source: PromptSource, *, image_arguments: Collection[str], verbatim: bool, system_messages: bool
) -> Iterator[Prompt]:
    """Yield the prompts of a source, including duplicates. See `load_prompts`."""
    empty_rows = []
    for row in _iter_source(source):
        if isinstance(row, Prompt):
            yield row
            continue
        if row.values.keys() == {LINE_COLUMN}:
            line = str(row.values[LINE_COLUMN]).strip()
            row = replace(row, values={"prompt": line} if verbatim else _parse_line(line))
        check_unweighted(row)
        prompts = _to_prompts(convert_prompt(row), image_arguments, verbatim=verbatim, system_messages=system_messages)
        if not prompts and len(row.values) > 1:
            empty_rows.append(row.where)
        yield from prompts
    if empty_rows:
        log_once(f"{len(empty_rows):,} rows without a prompt are skipped, the first: {empty_rows[0]}")


def _are_all_equivalent(prompts: Sequence[Prompt], verbatim: bool) -> bool:
    """Return True if all prompts are one text. Unless `verbatim`, case and final punctuation are ignored."""
    texts = {prompt.text if verbatim else prompt.text.casefold().rstrip(".,!? ") for prompt in prompts}
    return len(texts) == 1 and not any(prompt.input_images for prompt in prompts)


def load_packaged_prompts(name: str) -> list[Prompt]:
    """Load the prompts that ship with the presets.

    Args:
        name: "train" or "held-out" for images, or "general-text" for language models.

    Raises:
        ConfigError: the name is none of these.
    """
    check_choice("packaged", name, Literal["train", "held-out", "general-text"])
    text = (PRESETS_DIR / f"{name}.txt").read_text(encoding="utf-8")
    return [Prompt(text=line) for line in text.splitlines()]


def _iter_source(source: PromptSource) -> Iterator[DataRow | Prompt]:
    if isinstance(source, str) and is_registered_source(source):
        name, _, rest = source.partition(":")
        yield from PROMPTS.load(name)(rest)
    elif isinstance(source, str | Path):
        data_source = _find_prompt_source(source)
        for data_row in data_source.rows():
            captions = data_row.values.get("caption")
            if data_source.folder and isinstance(captions, list):  # the lines of an image's caption file
                yield from (replace(data_row, values={**data_row.values, "caption": text}) for text in captions)
            else:
                yield data_row
    else:
        for number, row in enumerate(_list_items(source), start=1):
            where = f"prompt {number} of the list"
            if isinstance(row, Prompt):
                metadata = {name: as_json(value, locate_column(where, name)) for name, value in row.metadata.items()}
                yield replace(row, metadata=metadata)
            elif isinstance(row, Mapping):
                values = standardize_columns(((str(name), value) for name, value in row.items()), where)
                yield DataRow(where, {name: _convert_path(name, value) for name, value in values.items()})
            else:
                yield DataRow(where, {"prompt": row})


def _find_prompt_source(source: str | Path) -> DataSource:
    """Call `find_source`. A text that names no file may be meant as a prompt, so its error says how to give one."""
    if not str(source).strip():  # as a path, it would be the current directory
        raise DataError(f"prompts: {source!r} names no file; {ONE_PROMPT_HINT}")
    try:
        return find_source(DataConfig(path=str(source)))
    except DataError as error:
        if isinstance(source, Path) or os.path.exists(os.path.expanduser(source)):
            raise
        raise DataError(f"{error}; {ONE_PROMPT_HINT}") from error


def _convert_path(column: object, value: object) -> object:
    """Convert a path in a column to text, because `DataRow.metadata` takes a `Path` for the row's own image."""
    return os.fspath(value) if isinstance(value, os.PathLike) and column not in PROMPT_COLUMNS else value


def _list_items(source: object) -> list[Any]:
    """List the items of a container. Raises DataError if iterating over it gives something other than its prompts."""
    name = type(source).__name__
    if isinstance(source, Mapping):
        keys = truncate(", ".join(map(str, source)))
        raise DataError(
            f"prompts: a {name} is not a list of prompts; pass one split or column of it ({keys}), or if it is the row "
            "of a single prompt, put it into a list"
        )
    if hasattr(source, "columns"):
        raise DataError(
            f"prompts: a {name} is not a list of prompts; pass a column, or its rows: `.to_dict('records')` in pandas"
        )
    if isinstance(source, io.IOBase):
        raise DataError("prompts: an open file is not a list of prompts; pass its path")
    if isinstance(source, set | frozenset):
        raise DataError("prompts: a set has a different order in each process; pass `sorted(prompts)`")
    if not isinstance(source, Iterable):
        raise DataError(f"prompts: {short_repr(source)} is neither a list of prompts nor a file; {ONE_PROMPT_HINT}")
    items = list(source)
    if items and all(_is_file_name(item) for item in items):
        raise DataError(f"prompts: {short_repr(items)} lists files instead of prompts; give one file, not in a list")
    if items and all(isinstance(item, Mapping) and item.keys() == {"role", "content"} for item in items):
        raise DataError("prompts: these messages are the conversation of a single prompt; put it into another list")
    for item in items:
        if isinstance(item, str) and ":" in item and " " not in item and is_registered_source(item):
            raise DataError(f"prompts: {short_repr(item)} names a set of prompts, so it cannot be in a list of prompts")
    return items


def _is_file_name(item: object) -> bool:
    if isinstance(item, str):
        return " " not in item and item.lower().endswith(tuple(READERS))
    return isinstance(item, Path)


def _parse_line(line: str) -> dict[str, str]:
    """Read a line of a prompt file as kohya's trainers and the web UI do."""
    text, *options = _OPTION.split(line)
    if text.startswith("#"):
        return {"prompt": ""}
    values = {"prompt": text}
    for option in options:
        name, _, value = option.partition(" ")
        values[f"--{name}"] = value
    return values


def _find_prompt_column(row: DataRow) -> str:
    """Return the name of the column with the prompt. Raises DataError if there is none."""
    # Conversations go before `text`, in which datasets keep them templated and with their answers.
    conversations = [name for name in CONVERSATION_COLUMNS if has_messages(row, name)]
    for name in ("prompt", *conversations, *PROMPT_COLUMNS):
        if name in row.values:
            return name
    names = truncate(", ".join(row.values))
    has_texts = any(isinstance(value, str) for value in row.values.values())
    advice = (
        "call the column with the prompts `prompt`" if has_texts else "add a column `prompt` with a text in each row"
    )
    if "chosen" in row.values:
        advice = "add `prompt`, or begin `chosen` and `rejected` with the same words"
    elif has_texts and any(" " in name for name in row.values):
        advice += ", or if these are no names of columns, add a header"
    raise DataError(f"{row.where}: none of {', '.join(PROMPT_COLUMNS)} among {names}; {advice}")


def _to_prompts(
    row: DataRow, image_arguments: Collection[str], *, verbatim: bool, system_messages: bool
) -> list[Prompt]:
    """Convert a row to a prompt, or to one for each of its choices, or to none if its text is empty."""
    if row.values.get("messages") == [] and not row.values.keys() & set(PROMPT_COLUMNS):
        return []
    column = _find_prompt_column(row)
    if has_messages(row, column):
        return [read_conversation_prompt(row, column)]
    text = row.values[column]
    if not isinstance(text, str | None):
        where = locate_column(row.where, column)
        raise DataError(f"{where} is {short_repr(text)}, not text; give one string or list of messages per row")
    original = validate_text(text or "", row.where)
    texts = [original]
    if not verbatim:
        check_supported_syntax(original, row.where)
        texts = [strip_webui_syntax(choice).strip() for choice in expand_choices(original, row.where)]
    texts = [text for text in texts if text.strip()]
    if not texts:
        return []
    input_images = {}
    for name, value in row.values.items():
        if name in image_arguments:
            images = parse_input_images(value, row.folder or Path(), locate_column(row.where, name))
            if images:
                input_images[name] = images
    used_columns = (column, *image_arguments)
    if system_messages:
        return [build_text_prompt(row, text, used_columns=used_columns) for text in texts]
    metadata = row.metadata(without=used_columns)
    if not verbatim and has_emphasis(original):
        metadata.setdefault("weights", original)
    return [Prompt(text=text, metadata=metadata, input_images=input_images) for text in texts]


def is_registered_source(source: str) -> bool:
    """Return True for a registered source, such as `shapes:bare/24`, and False for a path."""
    name, colon, _ = source.partition(":")
    return bool(colon) and name in PROMPTS.names()


def serialize_source(
    source: PromptSource, *, image_arguments: Collection[str] = (), system_messages: bool = False
) -> str | list[str]:
    """Convert a source of `load_prompts` to a value that a configuration file can hold.

    Returns:
        A path or name as a string, and plain texts as a list. Other prompts are saved to a file in the user's cache,
        and its path is returned.

    Raises:
        DataError: as in `load_prompts`.
    """
    if isinstance(source, str | Path):
        return str(source)
    rows = _list_items(source)
    texts = [row for row in rows if isinstance(row, str)]
    if len(texts) == len(rows):
        return texts
    # Verbatim, because the run strips web UI syntax.
    prompts = load_prompts(rows, image_arguments=image_arguments, verbatim=True, system_messages=system_messages)
    content = _to_jsonl(prompts)
    file = get_cache_path(f"prompts/{hashlib.sha256(content).hexdigest()[:16]}.jsonl")
    write_file(file, content)
    return str(file)


def _to_jsonl(prompts: Sequence[Prompt]) -> bytes:
    """Encode prompts as JSON lines, which `load_prompts` reads back unchanged with `verbatim=True`."""
    lines = []
    for prompt in prompts:
        row = {"prompt": prompt.content, **prompt.metadata}
        for argument, images in prompt.input_images.items():
            row[argument] = [str(image.file.absolute()) for image in images]
        lines.append(json.dumps(row, ensure_ascii=False) + "\n")
    return "".join(lines).encode()
