"""Remove the prompt syntax of AUTOMATIC1111's web UI and ComfyUI, which diffusers pipelines would read as text."""

from __future__ import annotations

import re
from collections.abc import Iterator
from itertools import chain, islice, product

from raftdiff.core.errors import DataError, short_repr

MAX_NESTING = 8  # levels of parentheses or braces
MAX_CHOICES = 1000  # texts that one text with choices stands for
MAX_LENGTH_WITH_CHOICES = 10_000  # characters

_NETWORK_TAG = re.compile(r"<(lora|lyco|hypernet):[^<>]*>", re.IGNORECASE)
_INNERMOST_GROUP = re.compile(r"(?<!\\)\(((?:[^()\\]|\\.)*+)\)")
_DOUBLE_GROUP = re.compile(r"(?<![\w\\])\(\((?:[^()\\]|\\.)++\)\)")  # ((red)), but not f((x))
# Not next to quotes or other capitals, as in: a sign that says "BREAK", COFFEE BREAK.
_BREAK = re.compile(r"(?<![A-Z]{2} )(?<![^\s,])BREAK(?![^\s,])(?! [A-Z]{2})")
_ESCAPED_BRACKET = re.compile(r"\\([()\[\]{}])")
_CHOICE = re.compile(r'(?<!\\)\{([^{}|"]*+\|[^{}"]*+)\}')  # {red|blue}, but no JSON
_UNSUPPORTED_SYNTAX = {
    "a wildcard file": re.compile(r"(?<![^\s,])__[^\W_][\w/*-]{0,100}__(?![^\s,.])"),
    "a choice with a count or weights": re.compile(r"(?<!\\)\{[^{}$:]*+(\$\$|::)[^{}|]*+\|[^{}]*+\}"),
    "a prompt that changes between steps": re.compile(r"(?<!\\)\[[^\[\]|]*+(\|[^\[\]]*+|(?<=:0\.\d)|(?<=:0\.\d\d))\]"),
}
_WEIGHT = re.compile(
    r"""
    (?: (?<!\d) :-?\d(?:\.\d*)?     # (red:2), but not (16:9) or (age:25)
      | (?<!\b1) :\s*-?[01]?\.\d+   # (red: 1.2) and (year 2020:1.2), but not (rating: 4.5) or (lens 1:1.4)
    ) \s* (?=\))
    """,
    re.VERBOSE,
)


def strip_webui_syntax(text: str) -> str:
    r"""Convert a prompt or caption of an image model to plain text. Apply it once: it also removes escapes.

    >>> strip_webui_syntax(r"a (red:1.2) cat \(toy\)")
    'a red cat (toy)'

    Returns:
        The text without weights, emphasis, LoRA tags and backslashes before brackets, and with a comma for each
        `BREAK` and a plain space for each no-break one. Other texts are unchanged.
    """
    text = text.replace("\xa0", " ")
    if has_emphasis(text):
        text = strip_emphasis(text)
    chunks = _BREAK.split(text)
    if len(chunks) > 1:
        stripped_chunks = [chunk.strip(", \t\r\n") for chunk in chunks]
        text = ", ".join(chunk for chunk in stripped_chunks if chunk)
    return _ESCAPED_BRACKET.sub(r"\1", text)


def expand_choices(text: str, where: str) -> list[str]:
    """List the texts that one with the choices of ComfyUI and Dynamic Prompts stands for.

    >>> expand_choices("a {red|blue} circle", "line 1")
    ['a red circle', 'a blue circle']

    Raises:
        DataError: there are too many. The message begins with `where`.
    """
    texts = [text]
    for _ in range(MAX_NESTING + 1):
        if not any(map(_CHOICE.search, texts)):
            return texts
        if len(text) > MAX_LENGTH_WITH_CHOICES:
            break
        expanded = list(islice(chain.from_iterable(map(_expand_innermost, texts)), MAX_CHOICES + 1))
        if len(expanded) > MAX_CHOICES:
            break
        texts = list(dict.fromkeys(expanded))
    raise DataError(
        f"{where}: choices such as {{red|blue}} are expanded up to {MAX_CHOICES:,} combinations, {MAX_NESTING} levels "
        f"and {MAX_LENGTH_WITH_CHOICES:,} characters; split this text into several"
    )


def _expand_innermost(text: str) -> Iterator[str]:
    # The parts alternate between fixed texts and choices.
    parts = [part.split("|") if index % 2 else [part] for index, part in enumerate(_CHOICE.split(text))]
    return map("".join, product(*parts))


def check_supported_syntax(text: str, where: str) -> None:
    """Raise DataError if a prompt has syntax of a web UI that no plain text can replace."""
    for description, pattern in _UNSUPPORTED_SYNTAX.items():
        if match := pattern.search(text):
            raise DataError(
                f"{where}: {short_repr(match[0])} is the web UI's syntax for {description}, which is not supported; "
                "write the words out (a backslash before a bracket makes it plain text)"
            )


def escape_brackets(text: str) -> str:
    """Put a backslash before each bracket of a plain text, so that `strip_webui_syntax` keeps them."""
    return re.sub(r"([()\[\]{}])", r"\\\1", text)


def has_emphasis(text: str) -> bool:
    """Return whether a text has syntax that prose does not have: `(red:1.2)`, `((red))` or `<lora:flat:0.8>`."""
    return any(pattern.search(text) for pattern in (_WEIGHT, _DOUBLE_GROUP, _NETWORK_TAG))


def strip_emphasis(text: str) -> str:
    """Remove weights, LoRA tags and unescaped parentheses, and the spaces and outer commas that they leave.

    Args:
        text: a prompt that is known to be in the web UI's syntax.

    Returns:
        The text, with its escapes, which `strip_webui_syntax` removes.
    """
    text = _NETWORK_TAG.sub("", text)
    text = _WEIGHT.sub("", text)
    for _ in range(MAX_NESTING):
        text = _INNERMOST_GROUP.sub(r"\1", text)
    return " ".join(text.split()).strip(" ,")
