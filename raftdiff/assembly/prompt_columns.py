"""Describe the columns of prompts that generation does not use."""

from __future__ import annotations

from collections.abc import Sequence

from raftdiff.core.types import Prompt
from raftdiff.data.rows import normalize_column
from raftdiff.reward_models.requirements import list_columns

# Columns with which other programs configure a single image. Their inline options begin with `--`.
PER_PROMPT_SETTINGS = (
    "negative_prompt",
    "negative_prompt_2",
    "prompt_2",
    "clip_skip",
    "width",
    "height",
    "seed",
    "steps",
    "num_inference_steps",
    "guidance_scale",
    "cfg_scale",
    "weights",
)


def list_other_columns(prompts: Sequence[Prompt]) -> list[str]:
    """List the columns that only rewards can read, apart from those of `describe_unused_settings`."""
    return [name for name in list_columns(prompts) if not _is_setting(name)]


def _is_setting(column: str) -> bool:
    return normalize_column(column) in PER_PROMPT_SETTINGS or column.startswith("--")


def describe_unused_settings(prompts: Sequence[Prompt]) -> str | None:
    """Describe the per-prompt generation settings in the metadata, which raftdiff ignores."""
    names = [name for name in list_columns(prompts) if _is_setting(name)]
    num_prompts = sum(any(name in prompt.metadata for name in names) for prompt in prompts)
    return f"{', '.join(names)} (in {num_prompts:,} of {len(prompts):,} prompts)" if names else None
