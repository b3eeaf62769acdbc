"""The settings that answer a finding, with values that follow from those of the run."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from typing import cast

import numpy as np

from raftdiff.config.recipes import TARGET_DRIFTS
from raftdiff.config.schema import MIN_PRODIGY_RATE, FullSize, RunConfig, TrainingConfig
from raftdiff.core.types import RoundReport

STEP_FACTOR = 2.0  # by which advice changes the size of a step
MIN_REACHED_DRIFT = 0.1  # of the target. Below it, the bounds of the learning rate decide the step size instead


def format_settings(settings: Mapping[str, object]) -> str:
    """Format settings by dotted key as YAML within a sentence, such as "`rounds: 4` and `seed: 1`"."""
    items = []
    for key, value in settings.items():
        if isinstance(value, float):
            value = np.format_float_positional(value, precision=3, fractional=False, trim="-")
        items.append(f"`{key}: {value}`")
    return " and ".join(items)


def scale_step_size(training: TrainingConfig, modality: str, factor: float = 1 / STEP_FACTOR) -> dict[str, object]:
    """Return the settings that multiply the size of the optimizer's steps by `factor`."""
    if training.follows_drift:  # the drift is quadratic in the step size
        return {"training.target_drift": factor**2 * (training.target_drift or TARGET_DRIFTS[modality])}
    rate = factor * (1.0 if training.learning_rate == "auto" else training.learning_rate)
    settings: dict[str, object] = {"training.learning_rate": rate}
    if training.optimizer == "prodigy" and rate < MIN_PRODIGY_RATE:
        return {"training.optimizer": "adamw", "training.learning_rate": "auto"}
    if training.text_encoder_learning_rate:
        settings["training.text_encoder_learning_rate"] = factor * training.text_encoder_learning_rate
    return settings


def suggest_milder_run(config: RunConfig, reports: Sequence[RoundReport]) -> dict[str, object]:
    """Return the settings for a milder run than these rounds, which may have become milder by going back."""
    training = config.training
    if training.optimizer == "kfac" and (kl_weight := cast(float, config.algorithm.options.get("kl_weight"))):
        scale = max((report.phase.kl_scale for report in reports), default=1.0)
        return {"algorithm.options.kl_weight": STEP_FACTOR * scale * kl_weight}  # the step does not set where it ends
    if drift := _find_drift_below_target(config, reports):
        training = training.model_copy(update={"target_drift": drift})
    # The Improve steps of ReST lower the rate in the next run too.
    factor = min((report.phase.lr_scale for report in reports if not report.phase.improve), default=1.0)
    return scale_step_size(training, config.model.modality, factor / STEP_FACTOR)


def suggest_more_training(config: RunConfig, reports: Sequence[RoundReport]) -> dict[str, object]:
    """Return the settings for larger steps, or for more of them if a higher target would be out of reach."""
    training = config.training
    if not _find_drift_below_target(config, reports):
        return scale_step_size(training, config.model.modality, STEP_FACTOR)
    if training.optimizer == "kfac":  # its step is short only if a round has few pairs
        return {"sampling.samples_per_prompt": 2 * config.sampling.samples_per_prompt}
    settings: dict[str, object] = {}
    if training.steps:
        settings["training.steps"] = 2 * training.steps
    if training.epochs or not training.steps:
        settings["training.epochs"] = 2 * (training.epochs or 1)
    return settings


def _find_drift_below_target(config: RunConfig, reports: Sequence[RoundReport]) -> float | None:
    """Return the largest drift of the rounds if it is far below the target that the run follows."""
    if not config.training.follows_drift:
        return None
    target = config.training.target_drift or TARGET_DRIFTS[config.model.modality]
    drifts = [report.training["drift"] for report in reports if report.training.get("drift", 0.0) > 0]
    largest = max(drifts, default=target)
    return largest if largest < MIN_REACHED_DRIFT * target else None


def suggest_accepting_losses(config: RunConfig, names: Sequence[str]) -> dict[str, object]:
    """Return the settings with which these rewards may fall."""
    accepted = list(dict.fromkeys([*config.evaluation.accepted_losses, *names]))
    return {"evaluation.accepted_losses": json.dumps(accepted, ensure_ascii=False)}


def suggest_longer_texts(config: RunConfig) -> dict[str, object]:
    """Return the settings with which fewer texts are truncated."""
    return {"sampling.max_new_tokens": 2 * config.sampling.max_new_tokens}


def suggest_training_size(config: RunConfig, size: FullSize) -> dict[str, object]:
    """Return the settings that train at an image size."""
    if config.sampling.sizes:
        return {"sampling.sizes": f"[{{height: {size.height}, width: {size.width}}}]"}
    return {"model.height": size.height, "model.width": size.width}
