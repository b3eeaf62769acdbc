"""Write the command that resumes or evaluates a run, or the Python call if the command line cannot build that run."""

from __future__ import annotations

from pathlib import Path

from raftdiff.core.commands import format_command
from raftdiff.core.errors import ConfigError
from raftdiff.core.layout import RunPaths

from .loading import load_saved_config
from .schema import RunConfig


def format_resume(run: RunConfig | Path, *, rounds: int | None = None, has_user_objects: bool = False) -> str:
    """Return the command or the call that resumes a run.

    Args:
        run: its settings, or its folder.
        rounds: a new total number of rounds.
        has_user_objects: whether to return the call even if the folder does not ask for it.
    """
    folder = run.folder if isinstance(run, RunConfig) else run
    if has_user_objects or RunPaths(folder).user_objects.exists():
        argument = f", rounds={rounds}" if rounds else ""
        return f"align(..., name={run.name!r}{argument}, resume=True)"
    options = ["--rounds", rounds] if rounds else []
    try:
        config = run if isinstance(run, RunConfig) else load_saved_config(RunPaths(folder).config)
    except ConfigError:  # resuming reports that
        return format_command("raftdiff", "resume", folder, *options)
    return config.format_command("resume", folder, *options)


def format_evaluate(config: RunConfig, *, seeds: int | None = None) -> str:
    """Return the command or the call that evaluates a run's LoRA, with `seeds` samples per prompt if given."""
    if config.paths.user_objects.exists():
        argument = f", seeds_per_prompt={seeds}" if seeds else ""
        return f"raftdiff.evaluate_lora({str(config.folder)!r}{argument}, pipeline=..., rewards=...)"
    options = ["--seeds", seeds] if seeds else []
    return config.format_command("evaluate", config.folder, *options)
