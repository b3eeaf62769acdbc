"""Turn the settings as they were given into those that a run uses and saves.

The rounds are chosen first. Any other setting takes the first value that it finds: the user's, that of the algorithm's
recipe, or the one in `DEFAULTS`. All of these are in raftdiff/config/recipes.py.
"""

from __future__ import annotations

import math
from collections.abc import Mapping

from raftdiff.config.open_settings import fill_open_settings, list_default_options, reopen_settings, replace_settings
from raftdiff.config.recipes import DEFAULTS, SHARES_TARGET_DRIFT, fill_rounds
from raftdiff.config.schema import (
    DEFAULT_REWARDS,
    REFERENCE_REWARD,
    DataConfig,
    ModelConfig,
    RewardConfig,
    RunConfig,
    SamplingConfig,
    find_reward_conflicts,
)
from raftdiff.core.algorithm import Algorithm
from raftdiff.core.errors import ConfigError
from raftdiff.core.registry import ALGORITHMS, validate_options
from raftdiff.core.reward import Reward
from raftdiff.data.captions import TrainingData
from raftdiff.data.references import load_references

from .rewards import trains_on_shares

# Another encoder than the trained reward's, which gradients can exploit. It has no contrast, because with one, any
# change of the model would count as a gain.
REFERENCE_JUDGE = RewardConfig(
    name=REFERENCE_REWARD,
    label="held-out-examples",
    options={"model": "google/siglip-base-patch16-224", "contrast": 0},
)
HELD_OUT_EXAMPLE_FRACTION = 0.1
MIN_EXAMPLES_TO_SPLIT = 20
MAX_HELD_OUT_EXAMPLES = 64  # their loss is computed in every round


class _DistilledSampling(SamplingConfig):
    """The sampling settings as the recipes see them if the pipeline is marked as distilled."""

    @property
    def is_distilled(self) -> bool:
        return True


def resolve(
    config: RunConfig,
    *,
    num_prompts: float = math.inf,
    num_held_out: float = math.inf,
    is_distilled: bool = False,
    reward_objects: Mapping[str, Reward] | None = None,
    allow_code: bool = False,
) -> RunConfig:
    """Choose the settings that a run leaves open. This reads no files, and gives the same result on every machine.

    What depends on the GPU is chosen later, by `resolve_dtypes` and `fit_to_gpu`.

    Args:
        config: the settings as they were given.
        num_prompts: the number of training prompts. By default there are enough; `resolve_with_prompts` counts them.
        num_held_out: the same for the evaluation prompts.
        is_distilled: whether the pipeline is marked as distilled. Otherwise, its steps and guidance decide.
        reward_objects: the rewards that are not registered, by name.
        allow_code: whether names like `module:Class` may be imported.

    Returns:
        The settings that the run uses, with all options of its algorithm. Resolving them again changes nothing.

    Raises:
        ConfigError: the algorithm or one of its options is invalid, or a reward has the name of one that is added.
    """
    config = _add_reference_rewards(config)
    if config.model.quantization == "none":
        config = reopen_settings(config, ["model.quantization"])
    algorithm_class = ALGORITHMS.load(config.algorithm.name, allow_code=allow_code)
    options = _validate_algorithm_options(config, algorithm_class, allow_missing=True)
    given = config.model_copy(update={"algorithm": config.algorithm.model_copy(update={"options": options})})
    # A reward that is fitted to a few votes is exploited in a long run.
    small = algorithm_class.takes_small_rounds(fill_rounds(given)) and not given.vote_reward
    counts_shares = trains_on_shares(config, reward_objects or {}, allow_code=allow_code)
    given = fill_rounds(
        given, small=small, counts_shares=counts_shares, num_prompts=num_prompts, num_held_out=num_held_out
    )
    config = given.model_copy(update={"algorithm": config.algorithm})
    if is_distilled:
        given = given.model_copy(update={"sampling": _DistilledSampling(**dict(given.sampling))})
        if "sampling.rollout_steps" in algorithm_class.recipe(given):  # if it stayed open, it could be lowered later
            config = fill_open_settings(config, {"sampling.rollout_steps": config.sampling.num_inference_steps})
    own_recipe = algorithm_class.recipe(given)
    if counts_shares and own_recipe.get("training.optimizer") == "kfac":
        own_recipe = own_recipe | {"training.target_drift": SHARES_TARGET_DRIFT}
    for recipe in (own_recipe, DEFAULTS):
        values = {key: value(given) if callable(value) else value for key, value in recipe.items()}
        config = fill_open_settings(config, values)
    if rank := config.adapter.rank:
        config = fill_open_settings(config, {"adapter.alpha": float(rank)})
    return fill_open_settings(config, list_default_options(algorithm_class))


def create_algorithm(config: RunConfig, *, allow_code: bool = False) -> Algorithm:
    """Create the run's algorithm with its resolved options. Raises ConfigError if the name or one is invalid."""
    config = resolve(config, allow_code=allow_code)
    algorithm_class = ALGORITHMS.load(config.algorithm.name, allow_code=allow_code)
    return algorithm_class(**_validate_algorithm_options(config, algorithm_class))


def _validate_algorithm_options(
    config: RunConfig, algorithm_class: type[Algorithm], *, allow_missing: bool = False
) -> dict[str, object]:
    where = f"algorithm.options: {config.algorithm.name}"
    page = "docs/extending.md#an-algorithm"
    return validate_options(algorithm_class, config.algorithm.options, where, page=page, allow_missing=allow_missing)


def is_supervised(algorithm: Algorithm) -> bool:
    """Return whether an algorithm trains on the user's examples alone."""
    return algorithm.trains_on == "data" and not algorithm.pairs


def trains_on_references(config: RunConfig, algorithm: Algorithm) -> bool:
    """Return whether the run trains on the example images."""
    if is_supervised(algorithm):
        return config.references is not None
    takes_data = config.data is not None and not algorithm.pairs and not config.vote_reward
    return takes_data and config.has_only_example_images


def has_data_only_for_reward(config: RunConfig, algorithm: Algorithm) -> bool:
    """Return whether `data` holds votes that the model learns from only through the reward."""
    return config.vote_reward is not None and algorithm.trains_on != "data"


def resolve_data(config: RunConfig, algorithm: Algorithm) -> TrainingData | None:
    """Return the data set that a run trains on, if any. Raises DataError if its example images cannot be used."""
    settings = (config.data or DataConfig()).model_dump()
    references = config.references
    given_trigger = references.trigger if references else None
    settings["triggers"] = [given_trigger] if given_trigger else config.triggers
    if references and trains_on_references(config, algorithm):
        files = sorted(str(image.path) for image in load_references(references).train)
        if not config.has_only_example_images:  # these describe the regularization images
            settings |= {"columns": {}, "limit": None, "uncaptioned": None}
        settings |= {"path": references.path, "uncaptioned": settings["uncaptioned"] or "empty"}
        return TrainingData(**settings, files=files, shows_subject=True)
    if config.data is None or has_data_only_for_reward(config, algorithm):
        return None
    return TrainingData(**settings, shows_subject=is_supervised(algorithm) and bool(config.triggers))


def choose_eval_fraction(config: RunConfig, algorithm: Algorithm, num_examples: int) -> float:
    """Return the fraction of the examples in `data.path` to hold out. Example images have their own."""
    if config.data and config.data.eval_fraction is not None:
        return config.data.eval_fraction
    if not is_supervised(algorithm) or config.references or num_examples < MIN_EXAMPLES_TO_SPLIT:
        return 0.0
    return min(HELD_OUT_EXAMPLE_FRACTION, MAX_HELD_OUT_EXAMPLES / num_examples)


def resolve_regularization_data(config: RunConfig, algorithm: Algorithm) -> TrainingData | None:
    """Return the images in `data.path` if the run also trains on example images. They get no trigger."""
    if config.data is None or config.has_only_example_images or not trains_on_references(config, algorithm):
        return None
    return TrainingData(**config.data.model_dump(), triggers=[])


def resolve_held_out_examples(config: RunConfig, algorithm: Algorithm) -> TrainingData | None:
    """Return the example images on which supervised training measures its loss, if it holds out any."""
    data = resolve_data(config, algorithm)
    if not (config.references and data and data.files and is_supervised(algorithm)):
        return None
    files = sorted(str(image.path) for image in load_references(config.references).held_out)
    return data.model_copy(update={"files": files, "uncaptioned": "empty", "limit": None}) if files else None


def _add_reference_rewards(config: RunConfig) -> RunConfig:
    """Add a reward for the example images and a judge for the held-out ones, unless the run lists them."""
    references = config.references
    rewards = config.rewards
    if references and not any(reward.uses_run_references for reward in rewards):
        is_toy_model = config.model.path == ModelConfig().path
        if rewards == DEFAULT_REWARDS and not is_toy_model:  # the toy model's CLIP is of no use to other models
            rewards = []
        rewards = [*rewards, RewardConfig(name=REFERENCE_REWARD)]

    judges = config.evaluation.held_out_rewards
    if not references or not references.eval_fraction:
        # It is there if these settings come from the config.yaml of a run that held out examples.
        judges = [judge for judge in judges if judge.label != REFERENCE_JUDGE.label or not judge.uses_run_references]
    elif not any(judge.uses_run_references for judge in judges):
        judges = [*judges, REFERENCE_JUDGE]

    if rewards == config.rewards and judges == config.evaluation.held_out_rewards:
        return config
    config = replace_settings(config, {"rewards": rewards, "evaluation.held_out_rewards": judges})
    if conflicts := list(find_reward_conflicts(config)):
        raise ConfigError("; ".join(conflicts))
    return config
