"""Damaged and hostile input, kind by kind: `python -m benchmarks.fuzz` tries many, the tests a few of each.

A kind is a function that gets an empty folder, prepares there what its inputs are made of, and returns an attempt:
`attempt(rng, folder)` makes one mutated input in an empty folder and hands it to raftdiff. An attempt may return
(accepted), raise a RaftdiffError with one short line (refused), or raise `harness.WrongResultError` where what
came out is not what should. Anything else is a failure.
"""

from . import (
    configurations,
    example_files,
    image_files,
    loras,
    principles,
    prompt_files,
    replies,
    requests,
    run_folders,
)
from .harness import AttemptFactory

KINDS: dict[str, AttemptFactory] = {
    "configurations": configurations.prepare,
    "prompts": prompt_files.prepare,
    "examples": example_files.prepare,
    "pictures": image_files.prepare,
    "run-folders": run_folders.prepare,
    "resumed-runs": run_folders.prepare_resumed,
    "replies": replies.prepare_judge,
    "replies-of-teachers": replies.prepare_teacher,
    "principles": principles.prepare,
    "loras": loras.prepare,
    "requests": requests.prepare,
}
