"""`raftdiff preference`: train preference models on a judge's labels, and measure how much each counts."""

from __future__ import annotations

import logging
from argparse import Namespace
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path

import numpy as np
import yaml

from raftdiff.assembly.devices import get_default_device
from raftdiff.config.loading import validate_settings
from raftdiff.config.overrides import read_run_config
from raftdiff.core.errors import ConfigError, DataError
from raftdiff.core.registry import suggest_name
from raftdiff.core.types import Interval, Json
from raftdiff.functional.preferences import (
    ObjectiveWeight,
    cross_validate,
    fit_objective_weights,
    pairwise_accuracy,
    split_by_prompt,
)
from raftdiff.reward_models.preferences.config import PreferenceTrainingConfig
from raftdiff.reward_models.preferences.reward import PreferenceReward
from raftdiff.reward_models.preferences.training import (
    DEFAULT_CONFIG,
    PreferenceModelReport,
    compute_score_differences,
    train_preference_model,
)
from raftdiff.runtime.terminal import Console, Table
from raftdiff.storage.files import check_writable, write_file

from .feedback import FeedbackStore

logger = logging.getLogger(__name__)


def run(args: Namespace, console: Console) -> None:
    if args.action == "weights":
        weighing = fit_principle_weights(args.folder, name=args.name, overall=args.overall, device=get_default_device())
        console.print(weight_table(weighing))
        console.print(f"weights {args.folder / 'preference' / 'weights.yaml'}")
        return
    embedded = read_run_config(args.folder).model.path == "shapes"
    settings = {name: getattr(args, name) for name in PreferenceTrainingConfig.model_fields}
    settings["model"] = args.model or ("shapes" if embedded else None)
    fit = validate_settings(PreferenceTrainingConfig, settings, where="command line")
    with console.status("training the preference models"):
        fitted = train_preference_models(
            args.folder, fit, name=args.name, principles=args.principles, device=get_default_device()
        )
    console.print(accuracy_table(fitted))
    console.print(f"models  {args.folder / 'preference'}")


def train_preference_models(
    run_folder: Path,
    fit: PreferenceTrainingConfig = DEFAULT_CONFIG,
    *,
    name: str = "labels",
    principles: Sequence[str] = (),
    device: str = "cpu",
) -> list[PreferenceModelReport]:
    """Train a preference model for each principle, in RUN/preference.

    Args:
        principles: the principles to train. If empty, all that have labels. A principle whose pairs are all ties is
            skipped with a warning.

    Raises:
        ConfigError: a principle has no labels, or there is no language model for texts.
        DataError: there are no labels, or they are all on a single prompt.
        WeightsError: the pretrained model cannot be loaded.
        StorageError: the folder of the models is a link, or cannot be written.
    """
    check_writable(run_folder, folders=("preference",))
    feedback = FeedbackStore(run_folder, name)
    about = feedback.about
    known = {principle.name: principle for principle in about.principles}
    for wanted in principles:
        if wanted not in known:
            raise ConfigError(f"{feedback.folder} has no labels for {wanted!r}{suggest_name(wanted, known)}")
    origin = {"feedback": name, "judge": about.judge, "options": about.options}
    fitted = []
    for wanted in principles or known:
        if preferences := feedback.preferences(wanted):
            folder = model_folder(run_folder, wanted)
            fitted.append(train_preference_model(preferences, known[wanted], folder, fit, device=device, origin=origin))
        else:
            logger.warning("every pair is a tie for %s, so it gets no preference model", wanted)
    if not fitted:
        raise DataError(f"every pair in {feedback.folder} is a tie; label more pairs")
    return fitted


def model_folder(run_folder: Path, principle: str) -> Path:
    """Return the folder of a principle's preference model."""
    return run_folder / "preference" / principle


@dataclass(frozen=True, kw_only=True)
class PrincipleWeights:
    """The weight of each principle in overall preferences, and how well the principles' scores predict these.

    PrincipleWeights(overall="overall", weights=[Weight(...)], pairs=400, combined=Interval(...), alone={"color": ...})
    """

    overall: str
    weights: list[ObjectiveWeight]
    pairs: int
    """Number of pairs that the weights were fitted to."""
    combined: Interval
    """Accuracy of the weighted sum, cross-validated over prompts."""
    alone: Mapping[str, Interval]
    """Accuracy of each model alone, including the one trained on overall labels if it exists."""


def fit_principle_weights(
    run_folder: Path, *, name: str = "labels", overall: str = "overall", device: str = "cpu"
) -> PrincipleWeights:
    """Fit the weight of each preference model in overall preferences, and write RUN/preference/weights.yaml.

    The weights are fitted on the prompts that the models held out, where their scores are as good as on new prompts.
    Accuracy is cross-validated over the same prompts.

    Raises:
        DataError: there are no overall labels, no preference models, or too few pairs for finite weights.
        WeightsError: a preference model is damaged.
        StorageError: the folder of the models is a link, or cannot be written.
    """
    check_writable(run_folder, folders=("preference",))
    preferences = FeedbackStore(run_folder, name).preferences(overall)
    if not preferences:
        raise DataError(f"no pair of {run_folder} has an overall preference: label the principle {overall!r} too")
    folders = sorted(path.parent for path in (run_folder / "preference").glob("*/manifest.json"))
    models = {folder.name: PreferenceReward(folder, device=device) for folder in folders}
    names = [name for name in models if name != overall]
    if not names:
        raise DataError(f"{run_folder} has no preference models; `raftdiff preference train {run_folder}` makes them")
    (share, seed), *others = {(model.meta["fit"]["held_out"], model.meta["fit"]["seed"]) for model in models.values()}
    if others:
        raise DataError(f"the preference models of {run_folder} held out different prompts; train them again together")
    _, held_out = split_by_prompt(preferences, share, seed)
    differences_by_model = {name: compute_score_differences(model.score, held_out) for name, model in models.items()}
    difference_NR = np.stack([differences_by_model[name] for name in names], axis=1)
    prompts = [p.winner.prompt.id for p in held_out]
    weighing = PrincipleWeights(
        overall=overall,
        weights=fit_objective_weights(names, difference_NR, prompts),
        pairs=len(held_out),
        combined=pairwise_accuracy(cross_validate(names, difference_NR, prompts), prompts),
        alone={name: pairwise_accuracy(difference_N, prompts) for name, difference_N in differences_by_model.items()},
    )
    text = yaml.safe_dump(_as_yaml(weighing, run_folder), sort_keys=False)
    write_file(run_folder / "preference" / "weights.yaml", text.encode())
    return weighing


def _as_yaml(weighing: PrincipleWeights, run_folder: Path) -> dict[str, Json]:
    """Convert the weights for weights.yaml, with the `rewards` section of a run that trains on them."""
    return {
        "overall": weighing.overall,
        "pairs": weighing.pairs,
        "accuracy": asdict(weighing.combined),
        "weights": {weight.name: asdict(weight) | {"raw": weight.raw} for weight in weighing.weights},
        "rewards": [
            {
                "name": "preference",
                "label": weight.name,
                "weight": round(weight.weight, 4),
                "options": {"path": str(model_folder(run_folder, weight.name))},
            }
            for weight in weighing.weights
        ],
    }


def accuracy_table(fitted: Sequence[PreferenceModelReport]) -> Table:
    table = Table("principle", "trained on", "held-out accuracy", "measured on")
    for model in fitted:
        table.add_row(model.principle.name, f"{model.pairs} pairs", *_format_accuracy(model.accuracy))
    return table


def weight_table(weighing: PrincipleWeights) -> Table:
    table = Table("model", "weight", "accuracy", "measured on")
    for weight in weighing.weights:
        shown = f"{weight.weight:+.2f} ({weight.low:+.2f} to {weight.high:+.2f})"
        table.add_row(weight.name, shown, *_format_accuracy(weighing.alone[weight.name]))
    table.add_row("all, by weight", "", *_format_accuracy(weighing.combined))
    if weighing.overall in weighing.alone:
        table.add_row(f"{weighing.overall}, alone", "", *_format_accuracy(weighing.alone[weighing.overall]))
    return table


def _format_accuracy(interval: Interval) -> tuple[str, str]:
    """Format a share and its interval in percent, and the number of pairs."""
    mean, low, high = (100 * value for value in (interval.mean, interval.low, interval.high))
    return f"{mean:.1f}% ({low:.1f} to {high:.1f})", f"{interval.count} pairs"
