"""The format number of a run, and the migration of the settings that earlier formats have saved."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from raftdiff.core.errors import ConfigError, short_repr

from .schema import AUTO, TrainingConfig, list_adamw_settings

RUN_FORMAT = 6
"""The `format` in the config.yaml and given.yaml of a run, in its checkpoints, and in the files of `Learner.save`.

Raise it if the recipe, the training state or the files of a run change their meaning, or if a setting is removed.
0.7.0 wrote format 3, and 0.8.0 format 4."""
FORMAT_OF_0_9 = 5  # it has the present settings, and differs in the recipe, the training state and class shares
MIN_RESUMABLE_FORMAT = 3  # earlier runs open, but had another evaluation and trained other layers

REMOVED_SETTINGS = (
    "prompts.writer",
    "rewards.0.frames",
    "evaluation.held_out_rewards.0.frames",
    "sampling.draft",
    "sampling.trajectory_steps",
    "evaluation.on_reward_hacking",
    "evaluation.plateau_rounds",
    "evaluation.lpips",
    "algorithm.options.norm_weight",
    "algorithm.options.anchor_below",
)
"""What earlier formats have saved, and the schema lacks. "0" stands for every item of a list."""

EARLIER_INPUT_SETTINGS = ("adapter.drop_frozen_encoders", "references.split_near_copies", "data.split_by_prompt")
"""What `keep_earlier_inputs` sets."""


def pop_format(values: dict[str, Any], path: Path | str) -> int:
    """Remove and return the format number of saved settings, or 0 if they have none.

    Raises:
        ConfigError: this version does not know it.
    """
    number = values.pop("format", 0)
    if number not in range(RUN_FORMAT + 1):
        raise ConfigError(
            f"{path} has format {short_repr(number)}, and this version reads up to {RUN_FORMAT}; upgrade raftdiff"
        )
    return int(number)


def migrate_settings(values: dict[str, Any], number: int) -> dict[str, str]:
    """Remove, in place, the saved values that this version lacks or would read in another way.

    Returns:
        For each removed value that had an effect, a clause that names it and the reason, by its dotted key.
    """
    if number >= FORMAT_OF_0_9:
        return {}
    algorithm = _get_value(values, "algorithm.name") or "raft"
    is_text = _get_value(values, "model.modality") == "text"
    is_plugin = ":" in str(algorithm)  # its options may have any name

    reasons = {key: "was removed" for key in REMOVED_SETTINGS if not (is_plugin and key.startswith("algorithm."))}
    if _get_value(values, "training.schedule") == "agreement":
        reasons["training.schedule"] = "was removed"
    if algorithm == "raft" and not is_text:
        reasons["algorithm.options.kl_weight"] = "had no unit for images"
    if _get_value(values, "training.optimizer") == "kfac":
        reasons["training.warmup_steps"] = "counted the rounds of kfac"
        if _get_value(values, "training.learning_rate") != AUTO:
            reasons["training.learning_rate"] = "was the length of a step of kfac"
    if number < MIN_RESUMABLE_FORMAT:
        if _get_value(values, "evaluation.min_diversity") is None:
            _pop_values(values, "evaluation.min_diversity")
        if is_text:  # it was saved, but had no effect
            _pop_values(values, "sampling.num_inference_steps")

    dropped = {}
    for key, reason in reasons.items():
        for value in filter(None, _pop_values(values, key)):
            dropped[key] = f"{key}: {short_repr(value)}, which {reason}"
    return dropped


def keep_earlier_inputs(values: dict[str, Any], number: int) -> None:
    """State, in place, what an earlier run has started from and held out, where today's defaults differ.

    Its LoRA was trained on that, so neither resuming nor evaluating may change it. New runs take the defaults.
    """
    if number >= FORMAT_OF_0_9:
        return
    if _get_value(values, "adapter.init_from") and _get_value(values, "model.modality") != "text":
        values["adapter"]["drop_frozen_encoders"] = True
    if _get_value(values, "references.eval_fraction"):
        values["references"]["split_near_copies"] = True
    if _get_value(values, "data.eval_fraction"):
        values["data"]["split_by_prompt"] = True


def migrate_given_optimizer(values: dict[str, Any], used: TrainingConfig) -> None:
    """Settle, in place, the settings of AdamW in an earlier given.yaml, which the default optimizer now rejects.

    Args:
        values: the content of the file.
        used: the section `training` of the run's config.yaml.
    """
    if used.optimizer == "kfac":
        _pop_values(values, "training.warmup_steps")
    elif list_adamw_settings(used) and isinstance(values.setdefault("training", {}), dict):
        values["training"]["optimizer"] = used.optimizer


def _get_value(values: dict[str, Any], key: str) -> object:
    *section_names, name = key.split(".")
    return next(_find_sections(values, section_names), {}).get(name)


def _pop_values(values: dict[str, Any], key: str) -> list[object]:
    *section_names, name = key.split(".")
    return [section.pop(name, None) for section in _find_sections(values, section_names)]


def _find_sections(values: object, names: Sequence[str]) -> Iterator[dict[str, Any]]:
    """Yield the mappings at a path of keys, in which "0" stands for every item of a list."""
    if isinstance(values, dict) and not names:
        yield values
    elif isinstance(values, dict):
        yield from _find_sections(values.get(names[0]), names[1:])
    elif isinstance(values, list) and names and names[0] == "0":
        for item in values:
            yield from _find_sections(item, names[1:])
