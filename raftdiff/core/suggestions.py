"""Suggest a valid name in the error for a misspelled one."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from difflib import get_close_matches
from typing import get_args

from .errors import ConfigError

# What other trainers call our settings and algorithms. They are suggested in errors, not accepted.
_SYNONYMS = {
    "lr": "learning_rate",
    "lr_scheduler": "schedule",
    "lr_scheduler_type": "schedule",
    "lr_warmup_steps": "warmup_steps",
    "num_train_epochs": "epochs",
    "max_train_steps": "steps",
    "num_generations": "samples_per_prompt",
    "group_size": "samples_per_prompt",
    "max_completion_length": "max_new_tokens",
    "pretrained_model_name_or_path": "path",
    "model_name_or_path": "path",
    "resolution": "height",
    "cfg": "guidance_scale",
    "cfg_scale": "guidance_scale",
    "r": "rank",
    "kl_beta": "kl_weight",
    "kl_coef": "kl_weight",
    "kl_coefficient": "kl_weight",
    "reinforce": "policy-gradient",
    "flow-dppo": "policy-gradient",
    "grpo-guard": "policy-gradient",
    "dreambooth": "sft",
    "refl": "reward-gradient",
    "draft": "reward-gradient",
    "alignprop": "reward-gradient",
    "best-of-n": "raft",
    "rejection-sampling": "raft",
}


def find_closest_name(name: str, names: Iterable[str]) -> str | None:
    """Find the one of `names` that a misspelled name or a synonym may mean, ignoring case. None if none is similar."""
    by_lowercase = {candidate.lower(): candidate for candidate in names}
    query = _SYNONYMS.get(name.lower(), name.lower())
    matches = get_close_matches(query, by_lowercase, n=1)
    return by_lowercase[matches[0]] if matches else None


def suggest_name(name: str, names: Collection[str]) -> str:
    """Return a suffix for an error message that suggests the most similar of `names`, or "" if none is similar.

    >>> suggest_name("asthetic", ["clip", "aesthetic"])
    "; did you mean 'aesthetic'?"
    """
    closest = find_closest_name(name, names)
    return f"; did you mean {closest!r}?" if closest else ""


def check_choice(option: str, value: object, choices: object) -> None:
    """Check that an option has one of the values of `choices`, a `Literal` type.

    Raises:
        ConfigError: the value is not one of `choices`.
    """
    allowed = get_args(choices)
    if value not in allowed:
        names = [str(choice) for choice in allowed]
        raise ConfigError(f"{option} is {value!r}{suggest_name(str(value), names)} (choose from {', '.join(names)})")
