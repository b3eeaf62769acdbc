"""Fill in the settings that a run leaves to its algorithm."""

from __future__ import annotations

from raftdiff.config.schema import DataConfig, RunConfig
from raftdiff.core.algorithm import Algorithm
from raftdiff.core.registry import ALGORITHMS, validate_options
from raftdiff.data.references import ExampleData


def create_algorithm(config: RunConfig, *, allow_code: bool = False) -> Algorithm:
    """Create the run's algorithm with its options as they are. Raises ConfigError if the name or one is invalid."""
    name = config.algorithm.name
    algorithm_class = ALGORITHMS.load(name, allow_code=allow_code)
    options = validate_options(
        algorithm_class, config.algorithm.options, f"algorithm.options: {name}", page="docs/extending.md#an-algorithm"
    )
    return algorithm_class(**options)


def apply_recipe(config: RunConfig, *, allow_code: bool = False) -> RunConfig:
    """Give each setting that is absent or `auto` its value in `Algorithm.recipe`, if it has one there.

    Args:
        config: the settings of a run.
        allow_code: whether names like `module:Class` may be imported.

    Returns:
        The settings that the run uses and saves. Applying the recipe again does not change them.

    Raises:
        ConfigError: the algorithm or one of its options is invalid.
    """
    recipe = create_algorithm(config, allow_code=allow_code).recipe(config)
    for key, value in recipe.items():
        section_name, _, name = key.partition(".")
        section = getattr(config, section_name)
        if name.startswith("options."):
            changes: dict[str, object] = {"options": {name.removeprefix("options."): value} | section.options}
        elif key == "adapter.targets" and (section.init_from or section.method == "full"):
            continue  # these decide the layers themselves
        elif getattr(section, name) in (None, "auto"):
            changes = {name: value}
        else:
            continue
        config = config.model_copy(update={section_name: section.model_copy(update=changes)})
    return _resolve_pruning(config, create_algorithm(config, allow_code=allow_code))


def remove_recipe(config: RunConfig) -> RunConfig:
    """Reset the settings that have their value in `Algorithm.recipe`, so that another algorithm can fill them in.

    Args:
        config: the settings that a run has saved. The algorithm's options are left as they are.

    Raises:
        ConfigError: the algorithm or one of its options is invalid.
    """
    algorithm = create_algorithm(config)
    # A resumed run may have more rounds than it had when its recipe was applied.
    recipes = [algorithm.recipe(config.model_copy(update={"rounds": rounds})) for rounds in range(1, config.rounds + 1)]
    for key in recipes[-1]:
        section_name, _, name = key.partition(".")
        section = getattr(config, section_name)
        if not name.startswith("options.") and any(getattr(section, name) == recipe.get(key) for recipe in recipes):
            default = type(section).model_fields[name].default
            config = config.model_copy(update={section_name: section.model_copy(update={name: default})})
    return config


def resolve_data(config: RunConfig, algorithm: Algorithm) -> DataConfig | None:
    """Return the data that a run trains on: `data`, or for supervised training without it, the example images.

    Raises:
        DataError: the example images cannot be used.
    """
    is_supervised = algorithm.is_offline and not algorithm.pairs
    if config.data is None and config.references and is_supervised:
        return ExampleData.from_references(config.references)
    return config.data


def _resolve_pruning(config: RunConfig, algorithm: Algorithm) -> RunConfig:
    """Turn `pruning: auto` off if the algorithm needs every sample, so that a preset takes any algorithm."""
    sampling = config.sampling
    needs_all = algorithm.num_samples_needed(sampling.samples_per_prompt) >= sampling.samples_per_prompt
    if sampling.pruning != "auto" or not needs_all:
        return config
    return config.model_copy(update={"sampling": sampling.model_copy(update={"pruning": [], "tiny_vae": None})})
