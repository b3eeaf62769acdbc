"""Load prompts from files, lists and registered sources, and save them."""

from __future__ import annotations

import hashlib
import io
import json
import logging
import re
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, Literal

from raftdiff.config.loading import PRESETS_DIR
from raftdiff.config.schema import DataConfig
from raftdiff.core.errors import ConfigError, DataError, short_repr, truncate
from raftdiff.core.registry import PROMPTS, check_choice
from raftdiff.core.types import Message, Prompt
from raftdiff.storage.files import get_cache_path, write_file

from .conversations import has_messages, read_conversation_prompt
from .input_images import parse_input_images
from .readers import LINE, READERS
from .rows import DataRow, as_json, validate_text
from .sources import find_source
from .webui_syntax import has_emphasis, strip_webui_syntax

logger = logging.getLogger(__name__)
COLUMNS = ("prompt", "caption", "text", "prompts")
CONVERSATION_COLUMNS = ("messages", "chosen")  # have a prompt and its answer

_OPTION = re.compile(r"\s+--(?=[a-z])", re.IGNORECASE)

PromptSource = str | Path | Sequence[str | Prompt | Mapping[str, object] | Sequence[Message]]


def load_prompts(
    source: PromptSource,
    *,
    pictures: Collection[str] = (),
    limit: int | None = None,
    verbatim: bool = False,
    varied: bool = False,
) -> list[Prompt]:
    """Load the distinct prompts of a source, in order. Empty prompts are skipped.

    A source is one of:

    - a list or a `datasets.Dataset` of prompts: texts, lists of messages, `Prompt` objects, or rows such as
      `{"prompt": "make it snow", "image": <PIL image>}`
    - a text file with one prompt per line. Lines that begin with `#` are comments. Options at the end of a line, as in
      `a cat --n blurry --w 512`, become metadata with the names `--n` and `--w`
    - a `.jsonl`, `.json`, `.csv`, `.tsv` or `.parquet` file. The prompt is the first of `COLUMNS` that exists, in upper
      or lower case, or the conversation in `messages` or `chosen` without its final answer.
      The other columns become metadata. Dates and decimals become strings, and binary columns are skipped.
      Columns in `pictures` have image files instead: their paths, relative to the prompt file, or their bytes.
    - a registered source such as `packaged:train` or `shapes:bare/24`, see `load_packaged_prompts` and
      `raftdiff.shapes.prompts`

    Text files are UTF-8, with or without a byte order mark, with any line endings. They are streamed.

    Texts go through `strip_webui_syntax`. If one had weights, the metadata `weights` is the original.

    Args:
        pictures: the arguments by which the model takes pictures, such as `image` and `mask_image`. Pictures that are
            not files are written to the user's cache.
        limit: maximum number of prompts. Files are read only up to there.
        verbatim: whether to keep texts as they are, for language models: no comments, options or web UI syntax are
            removed, and only the lines of a text file lose their surrounding whitespace.
        varied: whether several prompts that are all alike are an error. A model learns one image from them.

    Raises:
        DataError: the file is missing, empty or invalid, or all prompts are alike. The message names the line.
        ConfigError: the registered source does not exist, or the limit is below 1.
    """
    if limit is not None and limit < 1:
        raise ConfigError(f"the limit of prompts is {limit}; it must be at least 1, or None for all prompts")
    prompts: dict[str, Prompt] = {}
    duplicates = 0
    name = str(source) if isinstance(source, str | Path) else "the list of prompts"
    for row in _read(source):
        if isinstance(row, DataRow) and row.values.keys() == {LINE}:
            line = str(row.values[LINE]).strip()
            row = replace(row, values={"prompt": line} if verbatim else _options(line))
        prompt = row if isinstance(row, Prompt) else _prompt(row, pictures, verbatim=verbatim)
        if prompt is not None:
            duplicates += prompt.id in prompts
            prompts.setdefault(prompt.id, prompt)
        if len(prompts) == limit:
            break
    if not prompts:
        raise DataError(f"{name} contains no prompts; add at least one")
    if varied and duplicates + len(prompts) > 1 and _are_alike(list(prompts.values()), verbatim):
        first = truncate(next(iter(prompts.values())).text)
        raise DataError(f"{name}: all {duplicates + len(prompts):,} prompts are alike ({first!r}); give different ones")
    if duplicates:
        logger.warning("%s: %d duplicate prompts removed, %d distinct prompts kept", name, duplicates, len(prompts))
    return list(prompts.values())


def _are_alike(prompts: Sequence[Prompt], verbatim: bool) -> bool:
    """Whether prompts without pictures are the same, or unless `verbatim`, differ only in capitals and final marks."""
    texts = {prompt.text if verbatim else prompt.text.casefold().rstrip(".,!? ") for prompt in prompts}
    return len(texts) == 1 and not any(prompt.input_images for prompt in prompts)


def load_packaged_prompts(name: str) -> list[Prompt]:
    """The prompts that come with the presets: `train` or `held-out`. Raises ConfigError for another name."""
    check_choice("packaged", name, Literal["train", "held-out"])
    return [Prompt(text=line) for line in (PRESETS_DIR / f"{name}.txt").read_text(encoding="utf-8").splitlines()]


def _read(source: PromptSource) -> Iterator[DataRow | Prompt]:
    if isinstance(source, str) and is_registered_source(source):
        name, _, rest = source.partition(":")
        yield from PROMPTS.load(name)(rest)
    elif isinstance(source, str | Path):
        yield from find_source(DataConfig(path=str(source))).rows()
    else:
        for number, row in enumerate(_list_items(source), start=1):
            where = f"prompt {number} of the list"
            if isinstance(row, Prompt):
                metadata = {name: as_json(value, f"{where}: {name}") for name, value in row.metadata.items()}
                yield replace(row, metadata=metadata)
            else:
                yield DataRow(where, row if isinstance(row, Mapping) else {"prompt": row})


def _list_items(source: object) -> list[Any]:
    """List the items of a container. Raises DataError if iterating over it gives something other than its prompts."""
    name = type(source).__name__
    if isinstance(source, Mapping):
        keys = truncate(", ".join(map(str, source)))
        raise DataError(f"prompts: a {name} is not a list of prompts; pass one split or column of it ({keys})")
    if hasattr(source, "columns"):
        raise DataError(
            f"prompts: a {name} is not a list of prompts; pass a column, or its rows: `.to_dict('records')` in pandas"
        )
    if isinstance(source, io.IOBase):
        raise DataError("prompts: an open file is not a list of prompts; pass its path")
    if isinstance(source, set | frozenset):
        raise DataError("prompts: a set has a different order in each process; pass `sorted(prompts)`")
    if not isinstance(source, Iterable):
        raise DataError(f"prompts: {short_repr(source)} is neither a list of prompts nor a file; pass one of these")
    items = list(source)
    if items and all(_is_file_name(item) for item in items):
        raise DataError(f"prompts: {short_repr(items)} lists files instead of prompts; give one file, not in a list")
    return items


def _is_file_name(item: object) -> bool:
    if isinstance(item, str):
        return " " not in item and item.endswith(tuple(READERS))
    return isinstance(item, Path)


def _options(line: str) -> dict[str, str]:
    """Read a line of a prompt file as kohya's trainers and the web UI do."""
    text, *options = _OPTION.split(line)
    if text.startswith("#"):
        return {"prompt": ""}
    settings = {f"--{name}": value for name, _, value in (option.partition(" ") for option in options)}
    return {"prompt": text, **settings}


def _find_prompt_column(row: DataRow) -> str:
    """Return the name of the column with the prompt. Raises DataError if there is none."""
    # Conversations go before `text`, in which datasets keep them templated and with their answers.
    conversations = [name for name in CONVERSATION_COLUMNS if has_messages(row, name)]
    by_lowercase = {str(name).strip().lower(): name for name in row.values}
    for name in ("prompt", *conversations, *COLUMNS):
        if name in row.values:
            return name
        if name in by_lowercase:
            return by_lowercase[name]
    names = truncate(", ".join(map(str, row.values)))
    raise DataError(f"{row.where}: none of {', '.join(COLUMNS)} among {names}; rename one")


def _prompt(row: DataRow, pictures: Collection[str], *, verbatim: bool) -> Prompt | None:
    """The prompt of a row, or None if it is empty. Columns in `pictures` have image files."""
    column = _find_prompt_column(row)
    if has_messages(row, column):
        return read_conversation_prompt(row, column)
    text = row.values[column]
    if not isinstance(text, str | None):
        raise DataError(
            f"{row.where}: {column} is {short_repr(text)}, not text; give one string or list of messages per row"
        )
    original = validate_text(text or "", row.where)
    text = original if verbatim else strip_webui_syntax(original).strip()
    if not text.strip():
        return None
    brought = {
        name: parse_input_images(value, row.folder or Path(), f"{row.where}: {name}")
        for name, value in row.values.items()
        if name in pictures
    }
    metadata = row.metadata(without=(column, *pictures))
    if not verbatim and has_emphasis(original):
        metadata.setdefault("weights", original)
    return Prompt(text=text, metadata=metadata, input_images={name: of for name, of in brought.items() if of})


def is_registered_source(source: str) -> bool:
    """Whether `source` is a registered source, such as `shapes:bare/24`, and not a file."""
    name, colon, _ = source.partition(":")
    return bool(colon) and name in PROMPTS.names()


def serialize_source(source: PromptSource, *, pictures: Collection[str] = ()) -> str | list[str]:
    """The source as a configuration can have it. Prompts with pictures or metadata are saved to the user's cache.

    Raises:
        DataError: as in `load_prompts`.
    """
    if isinstance(source, str | Path):
        return str(source)
    rows = _list_items(source)
    texts = [row for row in rows if isinstance(row, str)]
    if len(texts) == len(rows):
        return texts
    content = _to_lines(load_prompts(rows, pictures=pictures, verbatim=True))  # the run parses them
    file = get_cache_path(f"prompts/{hashlib.sha256(content).hexdigest()[:16]}.jsonl")
    write_file(file, content)
    return str(file)


def save_prompts(path: Path, prompts: Sequence[Prompt]) -> None:
    """Write prompts as JSON lines, with their metadata and the paths of their pictures. `load_prompts` reads them back
    unchanged with `verbatim`.

    Raises:
        StorageError: the file cannot be written.
    """
    write_file(path, _to_lines(prompts))


def _to_lines(prompts: Sequence[Prompt]) -> bytes:
    rows = [
        {"prompt": prompt.content, **prompt.metadata}
        | {name: [str(picture.file.absolute()) for picture in of] for name, of in prompt.input_images.items()}
        for prompt in prompts
    ]
    return "".join(json.dumps(row, ensure_ascii=False) + "\n" for row in rows).encode()
