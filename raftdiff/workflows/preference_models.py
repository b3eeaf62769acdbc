"""Train a preference model for each principle, and fit their weights to overall labels (MORLAIF, arXiv 2406.07295).

The results are stored in the run folder:

    preference/<principle>/    a preference model, for the reward `preference`
    preference/weights.yaml    the weights, with the `rewards` section of a run that trains on the models

Training also stores the scores of the held-out samples beside the labels, so that fitting the weights loads no model.
That is why the modules that import transformers and accelerate are imported inside the functions.
"""

from __future__ import annotations

import json
import logging
import math
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
import yaml
from pydantic import TypeAdapter

from raftdiff.config.loading import validate_settings
from raftdiff.core.commands import format_command
from raftdiff.core.errors import ConfigError, DataError
from raftdiff.core.layout import RunPaths
from raftdiff.core.suggestions import suggest_name
from raftdiff.core.types import Interval
from raftdiff.functional.preferences import (
    ObjectiveWeight,
    Preference,
    cross_validate,
    estimate_pair_factor,
    fit_objective_weights,
    pairwise_accuracy,
    split_by_prompt,
)
from raftdiff.reward_models.preferences.config import PreferenceTrainingConfig
from raftdiff.reward_models.preferences.manifest import read_preference_meta
from raftdiff.runtime.devices.torch_state import default_torch_state
from raftdiff.runtime.network.hub_kernels import block_hub_kernels
from raftdiff.storage.checksums import CHECKSUM_PLACEHOLDER, add_checksum, read_verified, sha256
from raftdiff.storage.file_errors import check_writable
from raftdiff.storage.files import write_file
from raftdiff.storage.manifests import MANIFEST

from .feedback_store import FeedbackStore
from .runs import RunLike, resolve_run_config, resolve_run_folder

if TYPE_CHECKING:
    from raftdiff.reward_models.preferences.training import PreferenceModelReport

logger = logging.getLogger(__name__)

WEIGHTS_FILE = "weights.yaml"  # in the folder of the models
OVERALL = "overall"  # the principle that has the overall labels, by default


@block_hub_kernels()
@default_torch_state()
def train_preference_models(
    run: RunLike, *, name: str = "labels", principles: Sequence[str] = (), device: str | None = None, **settings: Any
) -> list[PreferenceModelReport]:
    """Train a preference model on the labels of each principle, like `raftdiff preference train`.

    Each model is saved to `preference/<principle>` in the run folder, which the reward `preference` takes as its
    `path`. A principle whose pairs are all ties is skipped with a warning.

    Args:
        run: the run folder, or its configuration.
        name: the name of the set of labels, as in `label_run`.
        principles: the names of the principles to train. Defaults to all that have labels.
        device: the device to train on. Defaults to a GPU if there is one.
        **settings: the fields of `PreferenceTrainingConfig`, such as `model`, `epochs` and `learning_rate`.

    Returns:
        For each model, its principle, the number of training pairs, and its accuracy on held-out prompts.

    Raises:
        ConfigError: a setting is invalid, a principle has no labels, or `model` is missing for texts.
        DataError: there are no labels, or they are all ties or all on a single prompt.
        WeightsError: the pretrained model cannot be loaded.
        StorageError: the folder of the models or of the labels is a link, or cannot be written.

    Examples:
        >>> summary = raftdiff.label_run("runs/demo", "oracle", "shapes/aesthetic")
        >>> [report] = raftdiff.train_preference_models("runs/demo", principles=["aesthetic"], epochs=20)
        >>> report.accuracy.mean > 0.5
        True
    """
    from raftdiff.assembly.devices import get_default_device
    from raftdiff.reward_models.preferences.training import train_preference_model

    config = validate_settings(PreferenceTrainingConfig, settings, where="preference models")
    if config.model is None and resolve_run_config(run).model.path == "shapes":
        config = config.model_copy(update={"model": "shapes"})
    device = device or get_default_device()
    run_folder = resolve_run_folder(run)
    store = FeedbackStore(run_folder, name)
    check_writable(folders=[RunPaths(run_folder).preference_models, RunPaths(run_folder).feedback])
    metadata = store.read_metadata()
    labeled = {principle.name: principle for principle in metadata.principles}
    for principle in principles:
        if principle not in labeled:
            raise ConfigError(f"{store.folder} has no labels for {principle!r}{suggest_name(principle, labeled)}")

    origin = {"feedback": name, "judge": metadata.judge, "options": metadata.options}
    overall_pairs = store.read_preferences(OVERALL) if OVERALL in labeled else []
    reports = []
    for principle in principles or labeled:
        preferences = store.read_preferences(principle)
        if not _can_split(preferences):
            logger.warning("%s gets no preference model, because fewer than two prompts have a decided pair", principle)
            continue
        folder = RunPaths(run_folder).preference_models / principle
        report = train_preference_model(preferences, labeled[principle], folder, config, device=device, origin=origin)
        reports.append(report)
        if _can_split(overall_pairs):
            _, held_out = split_by_prompt(overall_pairs, config.held_out, config.seed)
            _compute_differences(store, folder, held_out, device)
    if not reports:
        raise DataError(f"{store.folder}: fewer than two prompts have a pair that is not a tie; label more pairs")
    return reports


def _can_split(preferences: Sequence[Preference]) -> bool:
    """Return whether there is one prompt to train on and one to hold out."""
    return len({preference.winner.prompt.id for preference in preferences}) >= 2


def _compute_differences(
    store: FeedbackStore, model: Path, preferences: Sequence[Preference], device: str | None
) -> np.ndarray:
    """Return the score of each winner minus that of its loser, [N]. The model is loaded only if a score is missing."""
    scores = read_scores(store.folder, model)
    samples = [sample for pair in preferences for sample in (pair.winner, pair.loser)]
    missing = {sample.id: sample for sample in samples if sample.id not in scores}
    if missing:
        from raftdiff.assembly.devices import get_default_device
        from raftdiff.reward_models.preferences.reward import PreferenceReward

        reward = PreferenceReward(model, device=device or get_default_device())
        with torch.no_grad():
            scores.update(zip(missing, reward.score(list(missing.values())).tolist(), strict=True))
        path = _get_scores_path(store.folder, model)
        content = {"sha256": CHECKSUM_PLACEHOLDER.decode(), "model": sha256(model / MANIFEST), "scores": scores}
        write_file(path, add_checksum(path, json.dumps(content).encode()))
    return np.array([scores[pair.winner.id] - scores[pair.loser.id] for pair in preferences])


def read_scores(labels: Path, model: Path) -> dict[str, float]:
    """Read the stored scores of a model by sample id. Empty if they are missing or corrupt, or it has changed since."""
    with suppress(OSError, ValueError, KeyError, TypeError, RecursionError):
        content = json.loads(read_verified(_get_scores_path(labels, model)))
        if content["model"] == sha256(model / MANIFEST):  # which has the checksums of the weights
            return TypeAdapter(dict[str, float]).validate_python(content["scores"])
    return {}


def _get_scores_path(labels: Path, model: Path) -> Path:
    return labels / f"scores-{model.name}.json"


@dataclass(frozen=True, kw_only=True)
class PrincipleWeights:
    """The weight of each principle in overall preferences, and how well the preference models predict these."""

    overall: str
    """The name of the principle that has the overall labels."""
    weights: list[ObjectiveWeight]
    """The weight of each other principle, with its 95% interval."""
    pairs: int
    """Number of pairs that the weights were fitted to."""
    combined: Interval
    """Accuracy of the weighted sum, cross-validated over prompts."""
    alone: Mapping[str, Interval]
    """Accuracy of each model alone, including the one trained on overall labels if it exists."""


@block_hub_kernels()
@default_torch_state()
def fit_principle_weights(
    run: RunLike, *, name: str = "labels", overall: str = OVERALL, device: str | None = None
) -> PrincipleWeights:
    """Fit the weight of each preference model to the overall labels, like `raftdiff preference weights`.

    The weights are fitted on the prompts that the models held out, where their scores are as good as on new prompts.
    They are also written to `preference/weights.yaml` in the run folder.

    Args:
        run: the run folder, or its configuration.
        name: the name of the set of labels, as in `label_run`.
        overall: the name of the principle that has the overall labels.
        device: the device for samples that were labeled after the models were trained.
            Defaults to a GPU if there is one.

    Returns:
        The weights, and the accuracy of the weighted sum and of each model.

    Raises:
        DataError: there are no overall labels, no preference models, or too few pairs to tell any weight from 0.
        WeightsError: a preference model is corrupt.
        StorageError: the folder of the models or of the labels is a link, or cannot be written.

    Examples:
        >>> principles = ["shapes/aesthetic", "shapes/color", "shapes/overall"]
        >>> summary = raftdiff.label_run("runs/demo", "oracle", principles, judge_options={"noise": 0.3}, name="noisy")
        >>> reports = raftdiff.train_preference_models("runs/demo", name="noisy", epochs=5)
        >>> result = raftdiff.fit_principle_weights("runs/demo", name="noisy")
        >>> [weight.name for weight in result.weights]
        ['aesthetic', 'color']
    """
    run_folder = resolve_run_folder(run)
    models_folder = RunPaths(run_folder).preference_models
    store = FeedbackStore(run_folder, name)
    check_writable(folders=[models_folder, RunPaths(run_folder).feedback])
    preferences = store.read_preferences(overall)
    if not preferences:
        raise DataError(f"no pair of {run_folder} has an overall preference: label the principle {overall!r} too")
    folders = sorted(path.parent for path in models_folder.glob("*/manifest.json"))
    manifests = {folder.name: read_preference_meta(folder) for folder in folders}
    principles = [principle for principle in manifests if principle != overall]
    if not principles:
        command = format_command("raftdiff", "preference", "train", run_folder)
        raise DataError(f"{run_folder} has no preference models; `{command}` trains them")

    splits = {(meta["fit"]["held_out"], meta["fit"]["seed"]) for meta in manifests.values()}
    if len(splits) > 1:
        raise DataError(f"the preference models of {run_folder} held out different prompts; train them again together")
    held_out_fraction, seed = splits.pop()
    _, held_out = split_by_prompt(preferences, held_out_fraction, seed)
    prompt_ids = [preference.winner.prompt.id for preference in held_out]

    differences = {}
    accuracies = {}
    for principle in manifests:
        differences[principle] = _compute_differences(store, models_folder / principle, held_out, device)
        accuracies[principle] = pairwise_accuracy(differences[principle], prompt_ids)
    difference_NR = np.stack([differences[principle] for principle in principles], axis=1)
    weights = fit_objective_weights(principles, difference_NR, prompt_ids)
    combined_difference_N = cross_validate(principles, difference_NR, prompt_ids)
    if all(weight.low <= 0 <= weight.high for weight in weights):
        num_missing = max(1, math.ceil((estimate_pair_factor(weights) - 1) * len(preferences)))
        raise DataError(
            f"the interval of every weight contains 0, so the {len(preferences):,} pairs with a preference for "
            f"{overall!r} do not show which principle matters: label about {num_missing:,} more pairs, if possible of "
            "other prompts"
        )
    result = PrincipleWeights(
        overall=overall,
        weights=weights,
        pairs=len(held_out),
        combined=pairwise_accuracy(combined_difference_N, prompt_ids),
        alone=accuracies,
    )
    _write_weights(models_folder, result)
    return result


def _write_weights(models_folder: Path, result: PrincipleWeights) -> None:
    weights = {}
    rewards = []
    for weight in result.weights:
        weights[weight.name] = {**asdict(weight), "raw": weight.raw}
        reward = {
            "name": "preference",
            "label": weight.name,
            "weight": round(weight.weight, 4),
            "options": {"path": str(models_folder / weight.name)},
        }
        rewards.append(reward)
    content = {
        "overall": result.overall,
        "pairs": result.pairs,
        "accuracy": asdict(result.combined),
        "weights": weights,
        "rewards": rewards,
    }
    write_file(models_folder / WEIGHTS_FILE, yaml.safe_dump(content, sort_keys=False).encode())
