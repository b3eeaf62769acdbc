"""Errors that say what happened, in which file or value, and what to do next.

Each inherits from `RaftdiffError` and from the built-in exception that fits, so you can catch either one.
"""

import errno
import re
import reprlib

DISK_FULL_ERRNOS = (errno.ENOSPC, errno.EDQUOT, errno.EFBIG)
_VALUES = reprlib.Repr()
_VALUES.maxstring = _VALUES.maxother = 100
_VALUES.maxlong = 60


def short_repr(value: object) -> str:
    """Return the `repr` of a value for an error message, cut to about 100 characters."""
    try:
        return _VALUES.repr(value)
    except ValueError:  # Python refuses to print an integer of more than 4300 digits
        return "an integer with thousands of digits"


def truncate(text: str, most: int = 400) -> str:
    """Put a text on one line for an error message and cut it to about `most` characters."""
    line = " ".join(text.split())
    return line if len(line) <= most else f"{line[:most]}..."


# C0 except tab and line feed, DEL and C1, line and paragraph separators, marks of text direction, surrogates.
_CONTROL = re.compile(
    "[\x00-\x08\x0b-\x1f\x7f-\x9f\u2028\u2029\u061c\u200e\u200f\u202a-\u202e\u2066-\u2069\ud800-\udfff]"
)


def escape_control_characters(text: str) -> str:
    r"""Escape control characters, which could move the cursor of a terminal, change its colors or hide other text.

    >>> escape_control_characters("\x1b[2J")
    '\\x1b[2J'
    """
    return _CONTROL.sub(lambda match: match[0].encode("unicode_escape").decode(), text)


def mask_passwords(text: str) -> str:
    """Hide the password of each address in a text.

    >>> mask_passwords("cannot open sftp://me:secret@example.com/runs")
    'cannot open sftp://me:[hidden]@example.com/runs'
    """
    return re.sub(r"(://[^/:\s]*:)(?!\d+/)\S*@", r"\1[hidden]@", text)  # digits and a slash are a port


class RaftdiffError(Exception):
    """Base class of the errors of this package. The command line exits with `exit_code`."""

    exit_code = 1

    def __str__(self) -> str:
        return mask_passwords(super().__str__())


class ConfigError(RaftdiffError, ValueError):
    """A setting, a name or a combination of settings is invalid."""

    exit_code = 2


class DataError(RaftdiffError, ValueError):
    """A prompt file, an image folder or a stored sample cannot be read."""

    exit_code = 2


class WeightsError(RaftdiffError, ValueError):
    """Weights are missing, incomplete, or made for another model."""


class MissingExtraError(RaftdiffError, ImportError):
    """An optional package is missing. The message says how to install it."""


class RunLockedError(RaftdiffError, RuntimeError):
    """Another process is writing to the run folder."""


class ResumeError(RaftdiffError, RuntimeError):
    """A run folder cannot be resumed as requested."""


class SamplingError(RaftdiffError, ArithmeticError):
    """A model generates NaN or infinite values, or no valid sample."""


class ScoringError(RaftdiffError, RuntimeError):
    """Too many samples could not be scored."""


class EndpointError(RaftdiffError, ConnectionError):
    """A server does not answer."""


class TrainingError(RaftdiffError, ArithmeticError):
    """Training produced invalid values and cannot continue."""


class StorageError(RaftdiffError, OSError):
    """A file could not be written. The message names it and the bytes that it needs."""


class OutageError(StorageError):
    """An object store stayed unreachable through all retries."""


class PeerError(RaftdiffError, ConnectionError):
    """Another process of the run has exited or cannot be reached."""
