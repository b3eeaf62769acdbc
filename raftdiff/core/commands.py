"""Write the commands that messages ask the user to run, so that they can be pasted into the user's shell."""

from __future__ import annotations

import os
import re
import shlex
import sys
from pathlib import PurePath


def format_command(*arguments: object) -> str:
    """Join a program and its arguments, quoted for a POSIX shell, or on Windows for cmd and PowerShell."""
    is_posix_shell = sys.platform != "win32" or "MSYSTEM" in os.environ  # Git Bash sets it
    quote = shlex.quote if is_posix_shell else _quote_for_windows
    return " ".join(quote(_format_argument(argument)) for argument in arguments)


def format_pip_install(*arguments: str) -> str:
    """Return the command that installs a requirement, such as `raftdiff[app]`."""
    return format_command("pip", "install", *arguments)


def advise_download(path: PurePath, repo_type: str) -> str:
    """Return a clause that says how to download a missing path if it looks like a Hub id. Empty otherwise."""
    is_id = re.fullmatch(r"\w[\w.-]*/\w[\w.-]*", path.as_posix()) and not os.path.exists(path.parent)
    if not is_id or path.parts[0] == "runs":  # the default `output`
        return ""
    command = format_command("hf", "download", path.as_posix(), "--repo-type", repo_type, "--local-dir", path)
    return f"; if it is a {repo_type} on the Hugging Face Hub, download it first with `{command}`"


def _format_argument(argument: object) -> str:
    text = str(argument)
    looks_like_option = isinstance(argument, PurePath) and text.startswith("-")
    return f"./{text}" if looks_like_option else text


def _quote_for_windows(argument: str) -> str:
    """Quote an argument with double quotes, which cmd and PowerShell both understand."""
    if re.fullmatch(r"[\w.:/\\=+-]+", argument):
        return argument
    is_powershell = "PROMPT" not in os.environ  # cmd sets it
    if is_powershell and re.search("[$`]", argument):  # PowerShell expands these between double quotes
        return "'" + argument.replace("'", "''") + "'"
    escaped = re.sub(r'(\\+)(?="|\Z)', r"\1\1", argument)  # or they would escape the quote that follows
    return '"' + escaped.replace('"', '""') + '"'
