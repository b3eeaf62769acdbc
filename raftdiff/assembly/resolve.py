"""Turn the settings as they were given into those that a run uses and saves.

A setting takes the first value that it finds: the user's, that of the algorithm's recipe, or the one in `DEFAULTS`.
"""

from __future__ import annotations

from raftdiff.config.open_settings import TARGET_DRIFTS, complete_settings, fill_open_settings, list_default_options
from raftdiff.config.schema import (
    DEFAULT_REWARDS,
    REFERENCE_REWARD,
    DataConfig,
    ModelConfig,
    RewardConfig,
    RunConfig,
    find_reward_conflicts,
)
from raftdiff.core.algorithm import Algorithm
from raftdiff.core.errors import ConfigError
from raftdiff.core.registry import ALGORITHMS, validate_options
from raftdiff.data.references import ExampleData

DEFAULTS: dict[str, object] = {
    "adapter.targets": "linear",
    "adapter.rank": 16,
    "training.epochs": 1,
    "training.schedule": "constant",
    "training.caption_dropout": 0.1,
    "training.ema_decay": 0.0,
}
"""The values of the settings that neither the user nor `Algorithm.recipe` has chosen."""

# Another encoder than the trained reward's, which gradients can exploit. It has no contrast, because with one, any
# change of the model would count as a gain.
REFERENCE_JUDGE = RewardConfig(
    name=REFERENCE_REWARD,
    label="held-out-examples",
    options={"model": "google/siglip-base-patch16-224", "contrast": 0},
)


def resolve(config: RunConfig, *, allow_code: bool = False) -> RunConfig:
    """Choose the settings that a run leaves open. This reads no files, and gives the same result on every machine.

    What depends on the GPU is chosen later, by `resolve_dtypes` and `fit_memory`.

    Args:
        config: the settings as they were given.
        allow_code: whether names like `module:Class` may be imported.

    Returns:
        The settings that the run uses, with all options of its algorithm. Resolving them again changes nothing.

    Raises:
        ConfigError: the algorithm or one of its options is invalid, or a reward has the name of one that is added.
    """
    config = _add_reference_rewards(config)
    config = fill_open_settings(config, create_algorithm(config, allow_code=allow_code).recipe(config))
    algorithm = create_algorithm(config, allow_code=allow_code)  # with the options of its recipe
    config = fill_open_settings(config, {"training.target_drift": TARGET_DRIFTS[config.model.modality]})
    return complete_settings(config, DEFAULTS | list_default_options(type(algorithm)))


def create_algorithm(config: RunConfig, *, allow_code: bool = False) -> Algorithm:
    """Create the run's algorithm with its options as they are. Raises ConfigError if the name or one is invalid."""
    name = config.algorithm.name
    algorithm_class = ALGORITHMS.load(name, allow_code=allow_code)
    options = validate_options(
        algorithm_class, config.algorithm.options, f"algorithm.options: {name}", page="docs/extending.md#an-algorithm"
    )
    return algorithm_class(**options)


def trains_on_references(config: RunConfig, algorithm: Algorithm) -> bool:
    """Return whether the example images are the run's data set, as in supervised training without `data`."""
    is_supervised = algorithm.trains_on == "data" and not algorithm.pairs
    return is_supervised and config.data is None and config.references is not None


def has_data_only_for_reward(config: RunConfig, algorithm: Algorithm) -> bool:
    """Return whether `data` holds votes that the model learns from only through the reward."""
    return config.vote_reward is not None and algorithm.trains_on != "data"


def resolve_data(config: RunConfig, algorithm: Algorithm) -> DataConfig | None:
    """Return the data set that a run trains on, if any. Raises DataError if its example images cannot be used."""
    if config.references and trains_on_references(config, algorithm):
        return ExampleData.from_references(config.references)
    return None if has_data_only_for_reward(config, algorithm) else config.data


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
    evaluation = config.evaluation.model_copy(update={"held_out_rewards": judges})
    config = config.model_copy(update={"rewards": rewards, "evaluation": evaluation})
    if conflicts := list(find_reward_conflicts(config)):
        raise ConfigError("; ".join(conflicts))
    return config
