"""Names that have changed since version 0.1.0. They are not accepted; errors give the new name."""

from __future__ import annotations

from collections.abc import Collection

RENAMED = {
    # Settings and options of rewards
    "call": "call_kwargs",
    "start": "init_from",
    "share": "mix_ratio",
    "held_out": "eval_fraction",
    "sentinel": "on_reward_hacking",
    "copy_to": "remote_uri",
    "address": "base_url",
    # Rewards
    "pictures": "generated-image",
    # The command line
    "soup": "merge",
    "--card": "--gpu",
    "--beside": "--baselines",
    "--sheet": "--contact-sheet",
}


def find_new_name(name: str, known_names: Collection[str]) -> str | None:
    """Look up the new name of a renamed setting, option, reward or command.

    Args:
        name: a name that was not recognized.
        known_names: the names that are valid where `name` was given.

    Returns:
        The new name if it is one of `known_names`, and None otherwise.
    """
    new_name = RENAMED.get(name)
    return new_name if new_name in known_names else None


def describe_old_run(path: object, old_name: str, new_name: str) -> str:
    """Return the error message for a file of a run folder that has an old name in it.

    Args:
        path: the file.
        old_name: the name that was found in it.
        new_name: the name that replaces it.
    """
    return (
        f"{path} was written by an earlier version of raftdiff: {old_name!r} was renamed to {new_name!r}, among others "
        "(CHANGELOG.md). Open the run with that version, or train its LoRA further with adapter.init_from"
    )
