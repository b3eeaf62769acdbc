"""The exceptions of raftdiff, and helpers to format their messages.

A message is one line that names the problem, the file or setting, and the remedy. Each exception inherits from
`RaftdiffError` and from the matching built-in exception, so you can catch either one.
"""

import errno
import re
import reprlib
from collections.abc import Mapping, Sequence
from typing import Any

DISK_FULL_ERRNOS = (errno.ENOSPC, errno.EDQUOT, errno.EFBIG)

_SHORT_REPR = reprlib.Repr()
_SHORT_REPR.maxstring = 100
_SHORT_REPR.maxother = 100
_SHORT_REPR.maxlong = 60

# C0 except tab and line feed, DEL and C1, line and paragraph separators, bidirectional text marks, surrogates.
_CONTROL_CHARACTERS = re.compile(
    "[\x00-\x08\x0b-\x1f\x7f-\x9f\u2028\u2029\u061c\u200e\u200f\u202a-\u202e\u2066-\u2069\ud800-\udfff]"
)


def short_repr(value: object) -> str:
    """Return the `repr` of a value for an error message, truncated to about 100 characters."""
    try:
        return _SHORT_REPR.repr(value)
    except ValueError:  # Python does not convert integers of more than 4300 digits to strings
        return "an integer with thousands of digits"


def truncate(text: str, max_length: int = 400) -> str:
    """Collapse a text to one line for an error message. Beyond `max_length` characters, it ends with "..."."""
    line = " ".join(text.split())
    return line if len(line) <= max_length else f"{line[:max_length]}..."


def escape_control_characters(text: str) -> str:
    r"""Escape control characters, which could move the cursor of a terminal, change its colors or hide other text.

    >>> escape_control_characters("\x1b[2J")
    '\\x1b[2J'

    Returns:
        Text that is safe to print. Tabs and line feeds are kept.
    """
    return _CONTROL_CHARACTERS.sub(lambda match: match[0].encode("unicode_escape").decode(), text)


def mask_passwords(text: str) -> str:
    """Replace the password of each URL in a text with `[hidden]`.

    >>> mask_passwords("cannot open sftp://me:secret@example.com/runs")
    'cannot open sftp://me:[hidden]@example.com/runs'
    """
    return re.sub(r"(://[^/:\s]*:)(?!\d+/)\S*@", r"\1[hidden]@", text)  # digits followed by a slash are a port


class RaftdiffError(Exception):
    """Base class of the errors of this package. The command line exits with `exit_code`."""

    exit_code = 1

    def __str__(self) -> str:
        # Messages quote files and the errors of other libraries.
        return escape_control_characters(mask_passwords(super().__str__()))


class ConfigError(RaftdiffError, ValueError):
    """A setting, a name or a combination of settings is invalid."""

    exit_code = 2


class InvalidSettingsError(ConfigError):
    """Settings do not fit their schema. `details` has the `type`, `loc` and `ctx` of each of pydantic's errors."""

    def __init__(self, message: str, details: Sequence[Mapping[str, Any]] = ()):
        super().__init__(message)
        self.details = details


class UnsupportedDeviceError(ConfigError):
    """A setting needs a kind of device that this machine does not have."""


class DeviceMemoryError(ConfigError, RuntimeError):
    """The device ran out of memory, and the batch cannot be made smaller."""


class DataError(RaftdiffError, ValueError):
    """A prompt file, an image folder or a stored sample cannot be read."""

    exit_code = 2


class WeightsError(RaftdiffError, ValueError):
    """Weights are missing, incomplete, or made for another model."""


class ExportMismatchError(WeightsError):
    """An adapter was saved, but does not reproduce the trained model when it is loaded. The file is kept."""

    def __init__(self, difference: str):
        super().__init__(difference)
        self.difference = difference
        """How the loaded adapter differs, or why it does not load."""

    def __str__(self) -> str:
        return f"the exported adapter is saved, but does not reproduce the trained model: {super().__str__()}"


class MissingExtraError(RaftdiffError, ImportError):
    """An optional package is missing. The message has the command that installs it."""


class RunLockedError(RaftdiffError, RuntimeError):
    """Another process is writing to the run folder."""


class ResumeError(RaftdiffError, RuntimeError):
    """A run folder cannot be resumed as requested."""


class ChangedRunError(ResumeError):
    """The settings or inputs of a run have changed, so that only a new run can train with them."""


class SamplingError(RaftdiffError, ArithmeticError):
    """A model generates NaN or infinite values, or no valid sample."""


class ScoringError(RaftdiffError, RuntimeError):
    """Too many samples could not be scored."""

    in_all_processes = False
    """Whether all processes of the run raise it at the same point, so that they can still work together."""


class EndpointError(RaftdiffError, ConnectionError):
    """A server does not respond."""


class TrainingError(RaftdiffError, ArithmeticError):
    """Training produced invalid values and cannot continue, or the trial step before it failed."""


class StorageError(RaftdiffError, OSError):
    """A file could not be written. The message names it and the bytes that it needs."""

    retry_hint: str | None = None
    """For a full disk, what to do after making room. It ends the message, and a caller can replace it."""

    def __str__(self) -> str:
        message = super().__str__()
        return f"{message}, then {mask_passwords(self.retry_hint)}" if self.retry_hint else message


class OutageError(StorageError):
    """An object store stayed unreachable through all retries."""


class PeerError(RaftdiffError, ConnectionError):
    """Another process of the run has exited or cannot be reached."""
