"""Attempts with mutated input, counted: accepted, refused in one line, or failed."""

from __future__ import annotations

import json
import os
import random
import resource
import shutil
import sys
import time
import traceback
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from raftdiff.core.errors import RaftdiffError

Attempt = Callable[[random.Random, Path], None]
AttemptFactory = Callable[[Path], Attempt]

MAX_MESSAGE_LENGTH = 2000  # characters of an error's message
MAX_GROWTH_MIB = 512  # that all inputs of a kind may add to the memory of the process

HOSTILE_TEXTS = (
    *("", " ", "\0", "\n", "a\nb", "\x1b[31mred\x1b[0m", "[/x]", "[bold]", "{{7*7}}", "<script>", "\u202e", "\ud800"),
    *("../../etc/passwd", "/dev/zero", "x" * 5000, "nan", "inf", "-1", "1e999", "null", "2024-99-99", "🙂", "é" * 300),
)
HOSTILE_VALUES: tuple[Any, ...] = (
    *HOSTILE_TEXTS,
    *(None, True, False, 0, -1, 1, 2**63, 10**400, 0.5, -0.0, float("nan"), float("inf"), 1e308),
    *([], {}, [[]], [None], {"a": {}}),
)


class WrongResultError(AssertionError):
    """The input was taken, and what came of it is not what should have."""


@dataclass(frozen=True, kw_only=True)
class Outcome:
    """What became of the inputs of one kind."""

    kind: str
    tried: int
    accepted: int
    refused: int
    wrong: Sequence[str]
    """A line on each input that was taken and gave another result than it should."""
    failed: Sequence[str]
    """A line on each that ended in anything but a RaftdiffError of one short line, with where it was raised."""
    slowest_s: float
    """Seconds of the processor that one input took at most."""
    grown_mib: float
    """By how much the peak memory of this process rose."""

    @property
    def holds(self) -> bool:
        return not self.wrong and not self.failed and self.grown_mib < MAX_GROWTH_MIB


def fuzz(name: str, kind: AttemptFactory, *, count: int, seed: int, folder: Path, first: int = 0) -> Outcome:
    """Try `count` mutated inputs of a kind. Input `i` depends on the kind, the seed and `i` alone, so one that failed
    is tried again by `first=i, count=1`.

    Args:
        folder: an empty folder to work in.
    """
    (folder / "prepared").mkdir(parents=True)
    attempt = kind(folder / "prepared")
    close = getattr(attempt, "close", lambda: None)
    counts = {"accepted": 0, "refused": 0}
    wrong: list[str] = []
    failed: list[str] = []
    slowest, before = 0.0, _peak_mib()
    for number in range(first, first + count):
        work = folder / "work"
        work.mkdir()
        begun = time.process_time()
        try:
            attempt(random.Random(f"{name}:{seed}:{number}"), work)
            counts["accepted"] += 1
        except RaftdiffError as error:
            counts["refused"] += 1
            if "\n" in str(error) or len(str(error)) > MAX_MESSAGE_LENGTH:
                failed.append(f"{number}: a message of {len(str(error))} characters: {str(error)[:100]!r}")
        except WrongResultError as error:
            wrong.append(f"{number}: {error}")
        except Exception as error:
            frame = traceback.extract_tb(error.__traceback__)[-1]
            place = f"{Path(frame.filename).name}:{frame.lineno}"
            failed.append(f"{number}: {type(error).__name__} at {place}: {str(error)[:100]!r}")
        slowest = max(slowest, time.process_time() - begun)
        shutil.rmtree(work)
    close()
    grown = _peak_mib() - before
    return Outcome(kind=name, tried=count, wrong=wrong, failed=failed, slowest_s=slowest, grown_mib=grown, **counts)


def _peak_mib() -> float:
    peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    return peak / (1 << 20 if sys.platform == "darwin" else 1 << 10)


# ------------------------------------------------------------------------------------------------ mutations


def mutate_bytes(rng: random.Random, data: bytes) -> bytes:
    """Some bytes of a file changed, removed, repeated, or put in."""
    changed = bytearray(data)
    for _ in range(rng.choice((1, 1, 2, 5))):
        at = rng.randrange(len(changed) + 1)
        end = min(len(changed), at + rng.choice((1, 4, 40)))
        how = rng.choice(("flip", "cut", "remove", "repeat", "noise", "text"))
        if how == "flip" and at < len(changed):
            changed[at] ^= 1 << rng.randrange(8)
        elif how == "cut":
            del changed[at:]
        elif how == "remove":
            del changed[at:end]
        elif how == "repeat":
            changed[at:at] = changed[at:end] * rng.choice((1, 3, 100))
        elif how == "noise":
            changed[at:end] = rng.randbytes(rng.randrange(1, 20))
        elif how == "text":
            changed[at:end] = rng.choice(HOSTILE_TEXTS).encode("utf-8", "surrogatepass")
    return bytes(changed)


def mutate_tree(rng: random.Random, value: Any) -> Any:
    """A copy of nested lists and mappings in which one value is another, gone, repeated, nested, or under another
    name."""
    tree = json.loads(json.dumps(value))
    paths = list(_paths(tree))
    *way, last = rng.choice(paths) if paths else ()
    place = tree
    for step in way:
        place = place[step]
    how = rng.choice(("value", "value", "value", "remove", "rename", "nest"))
    if how == "remove":
        del place[last]
    elif how == "rename" and isinstance(place, dict):
        place[rng.choice(HOSTILE_TEXTS)] = place.pop(last)
    elif how == "nest":
        nested = place[last]
        for _ in range(rng.choice((1, 3, 50))):
            nested = [nested] if rng.random() < 0.5 else {"a": nested}
        place[last] = nested
    else:
        place[last] = rng.choice(HOSTILE_VALUES)
    return tree


def _paths(tree: Any, way: tuple = ()) -> Any:
    for key, value in tree.items() if isinstance(tree, dict) else enumerate(tree) if isinstance(tree, list) else ():
        yield (*way, key)
        yield from _paths(value, (*way, key))


def corrupt_file(rng: random.Random, path: Path, others: Sequence[Path], how: str) -> None:
    """Damage a file: its content (`flip` a bit, `cut` it off, `swap` it for another file's, `noise`), or what stands
    in its place (`folder`, `link`, `pipe`, nothing: `remove`)."""
    data = bytearray(path.read_bytes())
    if how == "flip" and data:
        data[rng.randrange(len(data))] ^= 1 << rng.randrange(8)
    elif how == "cut":
        del data[rng.randrange(len(data) + 1) :]
    elif how == "swap":
        data = bytearray(rng.choice(others).read_bytes())
    elif how == "noise":
        data = bytearray(rng.randbytes(50))
    path.unlink()
    if how == "folder":
        path.mkdir()
    elif how == "pipe":
        os.mkfifo(path)
    elif how == "link":
        aside = path.with_name("aside")
        aside.write_bytes(data)
        path.symlink_to(aside)
    elif how != "remove":
        path.write_bytes(data)


CORRUPTIONS = ("flip", "cut", "swap", "noise", "remove", "folder", "link", "pipe")
