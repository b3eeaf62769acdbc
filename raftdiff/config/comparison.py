"""The settings of a comparison of methods, and those of each of its runs."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Any

from pydantic import Field

from .key_hosts import check_backup_confirmed
from .loading import get_section_class, load_preset, parse_config, validate_settings
from .paths import expand_path
from .schema import BaseConfig, PositiveInt, RunConfig, ShorthandConfig
from .yaml_io import read_yaml

FolderName = Annotated[str, Field(pattern=r"^\w[\w.-]*$")]
MAX_ROUNDS = 10_000  # if a method does not set `rounds`; the budget ends it earlier
# A comparison reads the last round of each run, so nothing is chosen that a final evaluation would have to confirm.
LAST_ROUND_EVALUATION: dict[str, Any] = {
    "evaluation": {"num_interim_prompts": None, "max_final_seeds": 0, "other_prompts": []}
}


class _MethodOptions(BaseConfig):
    """The keys of a method that are not settings of a run."""

    seeds: PositiveInt | None


class CompareConfig(BaseConfig):
    """The settings of a comparison of methods."""

    name: str = "compare"
    """The comparison's folder inside `output`."""
    output: str = "runs"
    """The folder to create it in."""
    budget: PositiveInt | None
    """Denoiser passes (for a language model, tokens) for each method and seed. A row costs 1 forward, and 3 forward and
    backward. Evaluations do not count. The round that reaches the budget is finished. With `null`, each method
    takes its `rounds`."""
    seeds: Annotated[tuple[int, ...], Field(min_length=1)] = (0, 1, 2)
    """Training seeds; every method runs once with each. With one seed, the intervals do not show how much runs of the
    same method differ."""
    preset: str | None = None
    """The preset that `base` changes."""
    base: dict[str, object] = Field(default_factory=dict)
    """Settings that all methods share."""
    methods: Annotated[dict[FolderName, dict[str, object]], Field(min_length=1)]
    """The name of each method, and the settings in which it differs from `base`. With `seeds: N`, it takes only the
    first N seeds."""

    @property
    def folder(self) -> Path:
        """The folder that contains the runs and the report."""
        return expand_path(self.output) / self.name

    def runs(self) -> list[tuple[str, RunConfig]]:
        """Build the configuration of every run.

        Returns:
            The method's name and the configuration, for each method and seed.

        Raises:
            ConfigError: a setting is unknown or invalid.
        """
        defaults = load_preset(self.preset).model_dump(mode="json") if self.preset else {}
        if self.budget:
            defaults["rounds"] = MAX_ROUNDS
        shared = merge_settings(defaults, LAST_ROUND_EVALUATION, self.base)

        configs = []
        for method, settings in self.methods.items():
            where = f"compare, method {method}"
            overrides = dict(settings)
            options = validate_settings(_MethodOptions, {"seeds": overrides.pop("seeds", None)}, where=where)
            for seed in self.seeds[: options.seeds]:
                fixed = {"name": f"{method}-{seed}", "output": str(self.folder), "budget": self.budget, "seed": seed}
                configs.append((method, parse_config(merge_settings(shared, overrides, fixed), where=where)))
        return configs


def load_compare_config(path: Path | str) -> CompareConfig:
    """Read the settings of a comparison.

    Raises:
        ConfigError: the file cannot be read, a key is unknown or invalid, or a `remote_uri` is not confirmed.
    """
    values = read_yaml(path, if_missing="docs/algorithms.md has an example")
    config = validate_settings(CompareConfig, values, where=str(path))
    for settings in (config.base, *config.methods.values()):
        check_backup_confirmed(str(settings.get("remote_uri") or ""), path)
    return config


def merge_settings(*settings: Mapping[str, object]) -> dict[str, object]:
    """Merge the nested settings of a run.

    Args:
        *settings: the mappings to merge. Later ones take precedence.

    Returns:
        The merged settings. The `options` of an algorithm are replaced as a whole.
    """
    merged: dict[str, object] = {}
    for values in settings:
        for key, value in values.items():
            previous = merged.get(key)
            field = RunConfig.model_fields.get(key)
            section = get_section_class(field.annotation) if field else None
            if isinstance(value, Mapping) and section and issubclass(section, ShorthandConfig):
                # Expand the shorthand, so that `prompts: [a cat]` keeps its source when merged with `{per_round: 2}`.
                previous = section.from_text(previous)  # type: ignore[operator]
            if isinstance(previous, Mapping) and isinstance(value, Mapping) and key != "options":
                value = merge_settings(previous, value)
            merged[key] = value
    return merged
