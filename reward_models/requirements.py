"""What rewards need of a prompt, and the checks that every prompt has a reward."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from itertools import compress
from typing import Any

import torch

from raftdiff.core.errors import DataError, short_repr
from raftdiff.core.reward import PromptRequirement
from raftdiff.core.types import Prompt
from raftdiff.data.rows import find_column

MAX_LISTED_PROMPTS = 50  # that a reward leaves out

Requirements = Mapping[str, PromptRequirement | None]
"""The requirement of each reward by its name. None for a reward that applies to all prompts."""


def get_column(prompt: Prompt, name: str) -> Any:
    """Return a column of a prompt, whose name may differ in letter case and spaces, or None if there is none."""
    return prompt.metadata.get(find_column(prompt.metadata, name) or name)


def require(description: str, is_met: Callable[[Prompt], bool]) -> PromptRequirement:
    """Build a requirement from a function of one prompt."""
    return PromptRequirement(description=description, check=lambda prompts: [is_met(prompt) for prompt in prompts])


def require_columns(*names: str) -> PromptRequirement:
    """Require a value in each of these columns. A .csv file has empty texts for missing values."""

    def is_met(prompt: Prompt) -> bool:
        return all(get_column(prompt, name) not in (None, "", [], ()) for name in names)

    return require(" and ".join(f"the column `{name}`" for name in names), is_met)


def require_input_images(*arguments: str) -> PromptRequirement | None:
    """Require an input image for each of these pipeline arguments, if any are given."""
    if not arguments:
        return None
    description = " and ".join(f"the input image `{name}`" for name in arguments)
    return require(description, lambda prompt: all(prompt.input_images.get(name) for name in arguments))


def list_columns(prompts: Sequence[Prompt]) -> list[str]:
    """Return the sorted names of the columns that any of the prompts has."""
    return sorted({column for prompt in prompts for column in prompt.metadata})


def find_inapplicable(requirement: PromptRequirement | None, prompts: Sequence[Prompt]) -> torch.Tensor:
    """Return bool [N], True for each prompt that does not meet a requirement."""
    if requirement is None:
        return torch.zeros(len(prompts), dtype=torch.bool)
    return ~torch.tensor([bool(is_met) for is_met in requirement.check(prompts)], dtype=torch.bool)


def describe_coverage(requirements: Requirements, prompts: Sequence[Prompt], noun: str) -> list[str]:
    """Return a line for each reward that applies to only some prompts, which the line calls `noun`."""
    lines = []
    for name, requirement in requirements.items():
        others = list(compress(prompts, find_inapplicable(requirement, prompts).tolist()))
        if requirement and others:
            left_out = f". It leaves out {_list_texts(others)}" if requirement.skips_prompts else ""
            lines.append(
                f"reward {name!r} applies to {len(prompts) - len(others):,} of the {len(prompts):,} {noun}: it "
                f"needs {requirement.description}{left_out}"
            )
    return lines


def _list_texts(prompts: Sequence[Prompt]) -> str:
    texts = list(dict.fromkeys(prompt.text for prompt in prompts))
    listed = ", ".join(map(short_repr, texts[:MAX_LISTED_PROMPTS]))
    return listed if len(texts) <= MAX_LISTED_PROMPTS else f"{listed}, and {len(texts) - MAX_LISTED_PROMPTS:,} more"


def _find_unrewarded(requirements: Requirements, prompts: Sequence[Prompt]) -> torch.Tensor:
    """Return bool [N], True for each prompt to which none of the rewards applies."""
    has_no_reward_N = torch.ones(len(prompts), dtype=torch.bool)
    for requirement in requirements.values():
        has_no_reward_N &= find_inapplicable(requirement, prompts)
    return has_no_reward_N


def _find_skipped(requirements: Requirements, prompts: Sequence[Prompt]) -> torch.Tensor:
    """Return bool [N], True for each prompt that has no reward, and that one of them leaves out on purpose."""
    skips_prompts = any(requirement and requirement.skips_prompts for requirement in requirements.values())
    return _find_unrewarded(requirements, prompts) if skips_prompts else torch.zeros(len(prompts), dtype=torch.bool)


def drop_skipped_prompts(requirements: Requirements, prompts: Sequence[Prompt]) -> list[Prompt]:
    """Return the prompts without those that are left out. See `PromptRequirement.skips_prompts`."""
    return list(compress(prompts, (~_find_skipped(requirements, prompts)).tolist()))


def check_each_prompt_has_reward(requirements: Requirements, prompts: Sequence[Prompt], noun: str) -> None:
    """Raise DataError if a prompt has no reward, unless one leaves it out. The message calls the prompts `noun`."""
    has_no_reward_N = _find_unrewarded(requirements, prompts) & ~_find_skipped(requirements, prompts)
    if indices := has_no_reward_N.nonzero().flatten().tolist():
        raise DataError(
            f"no reward applies to {len(indices):,} of the {len(prompts):,} {noun}, such as "
            f"{short_repr(prompts[indices[0]].text)} ({_describe_needs(requirements)}): complete or remove them, or "
            "add a reward for all prompts"
        )


def check_any_prompt_has_reward(requirements: Requirements, prompts: Sequence[Prompt], noun: str) -> None:
    """Raise DataError if none of the rewards applies to any prompt. The message calls the prompts `noun`."""
    if prompts and _find_unrewarded(requirements, prompts).all():
        columns = list_columns(prompts)
        found = f" (their columns are {short_repr(columns)})" if columns else ""
        raise DataError(
            f"{_describe_needs(requirements)}, which none of the {len(prompts):,} {noun} has{found}: change the "
            "prompts or the reward"
        )


def _describe_needs(requirements: Requirements) -> str:
    needs = [f"reward {name!r} needs {needed.description}" for name, needed in requirements.items() if needed]
    return "; ".join(needs)
