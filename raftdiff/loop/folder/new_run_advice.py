"""Name the command that starts a new run in place of one that cannot resume."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from operator import attrgetter
from pathlib import Path

from raftdiff.config.loading import load_checkpoint_config, load_default_rounds, load_given_config
from raftdiff.config.open_settings import reopen_settings, replace_settings
from raftdiff.config.paths import find_unused_name
from raftdiff.config.schema import RewardConfig, RunConfig
from raftdiff.core.errors import (
    ChangedRunError,
    DeviceMemoryError,
    SamplingError,
    TrainingError,
    UnsupportedDeviceError,
)
from raftdiff.core.layout import RunPaths
from raftdiff.loop.run import Run
from raftdiff.storage.manifests import is_intact, read_meta
from raftdiff.storage.run_status import is_finished

SHAPE_SETTINGS = {"method", "rank", "targets", "text_encoders"}  # of `adapter`; `init_from` cannot change them
DEVICE_SETTINGS = ("device", "dtype", "quantization", "attention", "offload", "compile")  # of `model`
DEVICE_OPTIONS = ("device", "dtype")  # of a reward
PENALTY_OPTIONS = ("kl_weight", "kl_target", "beta")  # of an algorithm
STEP_SETTINGS = {"learning_rate", "target_drift"}  # of `training`


@contextmanager
def explain_new_run(run: Run) -> Iterator[None]:
    """Context manager that adds to a ChangedRunError how to train with the change."""
    try:
        yield
    except ChangedRunError as error:
        lora = _find_lora_to_continue(run)
        action = "continue from its LoRA" if lora else "start again"
        command = _format_command(run.given_config or run.config, lora, has_user_objects=run.has_user_objects)
        raise ChangedRunError(f"{error}. To {action} with the change, run `{command}`") from None


@contextmanager
def explain_fixed_settings(config: RunConfig, *, has_user_objects: bool = False) -> Iterator[None]:
    """Context manager that adds the command for a new run to errors whose remedy a started run would reject."""
    try:
        yield
    except UnsupportedDeviceError as error:
        if not config.paths.has_run:
            raise
        advice = advise_run_for_this_machine(config, has_user_objects=has_user_objects)
        raise UnsupportedDeviceError(f"{error}. {advice}") from error
    except (DeviceMemoryError, SamplingError, TrainingError) as error:
        if not config.paths.has_run:
            raise
        action, command = _describe_new_run(config, has_user_objects=has_user_objects)
        raise type(error)(
            f"{error}. A started run keeps its dtype, quantization, rewards and sizes. To change them and {action}, "
            f"set them in `{command}`"
        ) from error


def advise_run_for_this_machine(config: RunConfig, *, has_user_objects: bool) -> str:
    """Say how to continue a run of another machine, with the defaults of all settings that depend on the device."""

    def reset(reward: RewardConfig) -> RewardConfig:
        options = {name: value for name, value in reward.options.items() if name not in DEVICE_OPTIONS}
        return reward.model_copy(update={"options": options})

    model_keys = [f"model.{name}" for name in DEVICE_SETTINGS]
    changes = {
        "rewards": [reset(reward) for reward in config.rewards],
        "evaluation.held_out_rewards": [reset(reward) for reward in config.evaluation.held_out_rewards],
    }
    portable = reopen_settings(replace_settings(config, changes), ["training.precision", *model_keys])
    action, command = _describe_new_run(portable, has_user_objects=has_user_objects)
    return f"A started run keeps its dtype, quantization and rewards. To {action} on this machine, run `{command}`"


def _describe_new_run(config: RunConfig, *, has_user_objects: bool) -> tuple[str, str]:
    """Return what a new run on the same model would do, and the command that starts it."""
    lora = None if config.adapter.method == "full" else _find_saved_lora(config.paths)
    action = "continue from its LoRA" if lora else "start again"
    return action, _format_command(config, lora, has_user_objects=has_user_objects)


def _find_saved_lora(paths: RunPaths) -> Path | None:
    """Return the exported or else the newest LoRA that is intact."""
    candidates = [paths.lora] if is_finished(paths.folder) else []
    candidates += [paths.round_lora(round) for round in reversed(paths.list_saved_rounds())]
    return next((path for path in candidates if is_intact(path)), None)


def _find_lora_to_continue(run: Run) -> Path | None:
    """Return the saved LoRA, unless the change is to its shape, to what it started from, or to how far it may go."""
    paths = run.config.paths
    lora = _find_saved_lora(paths)
    if lora is None:
        return None
    adapter = run.config.adapter
    previous = load_checkpoint_config(paths) or run.config
    if _changes_restraint(previous, run.config):
        return None
    if read_meta(lora)["fingerprint"] != run.policy.fingerprint() and not _differs_in_rounding(previous, run.config):
        return None
    has_same_shape = adapter.model_dump(include=SHAPE_SETTINGS) == previous.adapter.model_dump(include=SHAPE_SETTINGS)
    return lora if has_same_shape and adapter.method != "full" else None


def _changes_restraint(old: RunConfig, new: RunConfig) -> bool:
    """Return whether a run is to take smaller steps, or to stay at another distance from its start.

    Continuing would keep all that the LoRA has learned, and measure the distance from there.
    """
    if old.algorithm.name != new.algorithm.name:
        return False
    if any(old.algorithm.options.get(name) != new.algorithm.options.get(name) for name in PENALTY_OPTIONS):
        return True
    before, after = (config.training.model_dump(include=STEP_SETTINGS) for config in (old, new))
    return any({type(before[name]), type(after[name])} == {float} and after[name] < before[name] for name in before)


def _differs_in_rounding(old: RunConfig, new: RunConfig) -> bool:
    """Return whether two runs start from the same weights, in another dtype or quantization."""
    has_same_start = old.model.base == new.model.base and old.adapter.init_from == new.adapter.init_from
    return has_same_start and (old.model.dtype, old.model.quantization) != (new.model.dtype, new.model.quantization)


def _format_command(config: RunConfig, lora: Path | None, *, has_user_objects: bool) -> str:
    """Return the command or the Python call that starts a run with the settings of this one."""
    name = find_unused_name(config.output, config.name)
    if has_user_objects:
        adapter = f", adapter={{'init_from': {str(lora)!r}}}" if lora else ""
        return f"align(..., name={name!r}{adapter})"

    # It does not read the edited config.yaml, which the user has to restore.
    paths = config.paths
    unedited = [key for key, value in load_default_rounds(paths).items() if attrgetter(key)(config) == value]
    settings = reopen_settings(config, unedited).model_dump(mode="json")
    settings["name"] = name
    if lora:
        settings["adapter"]["init_from"] = str(lora)
    changes = _find_changes(load_given_config(paths).model_dump(mode="json"), settings)
    options = [f"--{key}={value if isinstance(value, str) else json.dumps(value)}" for key, value in changes.items()]
    return config.format_command(
        "train", paths.given_config if paths.given_config.is_file() else paths.config, *options
    )


def _find_changes(old: Mapping[str, object], new: Mapping[str, object], prefix: str = "") -> dict[str, object]:
    """Return the overrides that turn `old` into `new`. A mapping that has gained or lost keys is replaced whole."""
    changes: dict[str, object] = {}
    for name, value in new.items():
        previous = old[name]
        if isinstance(value, dict) and isinstance(previous, dict) and value.keys() == previous.keys():
            changes |= _find_changes(previous, value, f"{prefix}{name}.")
        elif value != previous:
            changes[prefix + name] = value
    return changes
