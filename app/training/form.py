"""Build a run configuration from a template and the values of the Train form.

The browser only selects from names that the server lists, and sends numbers, prompts and example images. It cannot
supply paths, reward options or code.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path

from raftdiff.app.runs import RunIndex, get_by_name
from raftdiff.assembly.checks import check_run
from raftdiff.assembly.prompts import build_prompts
from raftdiff.assembly.resolve import resolve
from raftdiff.assembly.triggers import AmbiguousTriggerError, format_candidates, resolve_triggers
from raftdiff.config.loading import list_presets, load_config, load_preset, parse_config
from raftdiff.config.schema import ModelConfig, RewardConfig, RunConfig
from raftdiff.core.errors import ConfigError, mask_passwords
from raftdiff.core.registry import REWARDS

# The numeric fields of the form: dotted key, label, and whether the value is an integer.
FORM_FIELDS = (
    ("rounds", "Rounds", True),
    ("prompts.per_round", "Prompts per round (0 = all)", True),
    ("sampling.samples_per_prompt", "Samples per prompt", True),
    ("sampling.num_inference_steps", "Inference steps", True),
    ("training.learning_rate", "Learning rate (0 = automatic)", False),
    ("adapter.rank", "LoRA rank", True),
    ("seed", "Seed", True),
)
NO_TRIGGER = "(no trigger)"  # an empty field leaves the trigger open


class ConfigTemplates:
    """The configurations that a new run can start from: files, presets and earlier runs.

    Args:
        runs: the earlier runs. New runs are saved in the same folder.
        files: the configuration files passed with `--config`.
        model: the base model of the app, which any run can choose.
        rewards: the rewards of the app, which any run can choose.

    Raises:
        ConfigError: one of the files cannot be read.
    """

    def __init__(self, runs: RunIndex, files: Sequence[Path], model: ModelConfig, rewards: Sequence[RewardConfig] = ()):
        presets = sorted(list_presets(), key=lambda name: name != "demo")
        self.runs = runs
        self.files = list(files)
        self._model = model
        self._rewards = list(rewards)
        self.files_and_presets = {f"file {path.name}": load_config(path) for path in files}
        self.files_and_presets |= {f"preset {name}": load_preset(name) for name in presets}

    def all(self) -> dict[str, RunConfig]:
        """Return all readable templates by label: files, then presets (the demo first), then runs."""
        return self.files_and_presets | {f"run {run.name}": run.given_config for run in self.runs.iter_readable([])}

    def models(self) -> dict[str, ModelConfig]:
        """Return the app's model and the models of all templates, by path."""
        return {self._model.path: self._model} | {config.model.path: config.model for config in self.all().values()}

    def rewards(self) -> dict[str, RewardConfig]:
        """Return the selectable rewards by label: those of the app and the templates, and all registered ones."""
        rewards = list(self._rewards)
        for config in self.all().values():
            rewards.extend(config.rewards)
            rewards.extend(config.evaluation.held_out_rewards)
        rewards.extend(RewardConfig(name=name) for name in REWARDS.names())
        return {describe_reward(reward): reward for reward in rewards}


def describe_reward(reward: RewardConfig) -> str:
    """Format a reward as a dropdown label.

    Returns:
        Its name and options, with passwords masked.

    Example:
        >>> describe_reward(RewardConfig(name="clip", options={"model": "shapes"}))
        'clip (model shapes)'
    """
    options = ", ".join(f"{name} {value}" for name, value in reward.options.items())
    return f"{reward.reported_name} ({mask_passwords(options)})" if options else reward.reported_name


def format_prompt_source(source: str | list[str] | None) -> str:
    """Return the text box content for a prompt source: its name with passwords masked, or one prompt per line."""
    return "\n".join(source) if isinstance(source, list) else mask_passwords(source or "")


def format_trigger(config: RunConfig) -> str:
    """Return the text box content for the trigger of a template."""
    if config.references and config.references.trigger:
        return config.references.trigger
    return NO_TRIGGER if config.adapter.triggers == [] else ""


def apply_form(
    templates: ConfigTemplates,
    template: str,
    *,
    name: str,
    model: str,
    algorithm: str,
    prompts: str,
    held_out: str,
    rewards: Sequence[tuple[str, float]],
    settings: Mapping[str, float | None],
    references: Mapping[str, str | None] | None = None,
    trigger: str = "",
) -> RunConfig:
    """Apply the form to its template, and validate the result without loading weights.

    Args:
        templates: the available templates.
        template: a key of `templates.all()`.
        name: the name of the new run.
        model: a key of `templates.models()`.
        algorithm: the name of a registered algorithm.
        prompts: one training prompt per line. If the text is unchanged, the template's prompt source is kept.
        held_out: the evaluation prompts, in the same format. If empty, `evaluation.hold_out` applies.
        rewards: keys of `templates.rewards()`, with their weights.
        settings: a value for each key of `FORM_FIELDS`.
        references: the result of `ExampleUploads.make_folders`. If empty, the template's example images are kept.
        trigger: the word that stands for the example images, `NO_TRIGGER`, or an empty string.

    Raises:
        AmbiguousTriggerError: the user has to choose the trigger.
        ConfigError: a setting is invalid.
        DataError: the prompts are invalid.
    """
    config = get_by_name("configuration", template, templates.all())
    available_rewards = templates.rewards() | {describe_reward(reward): reward for reward in config.rewards}
    training_rewards = []
    held_out_rewards = list(config.evaluation.held_out_rewards)
    for label, weight in rewards:
        reward = get_by_name("reward", label, available_rewards)
        training_rewards.append(reward.model_dump(mode="json") | {"weight": weight})
        held_out_rewards = [other for other in held_out_rewards if other.reported_name != reward.reported_name]
    overrides: dict[str, object] = {
        **settings,
        "prompts.per_round": settings["prompts.per_round"] or None,  # an empty field arrives as 0
        "training.learning_rate": settings["training.learning_rate"] or "auto",
        "prompts.source": _parse_prompts(prompts, config.prompts.source),
        "rewards": training_rewards,
        "evaluation.prompts": _parse_prompts(held_out, config.evaluation.prompts) or None,
        "evaluation.held_out_rewards": held_out_rewards,
    }
    examples = config.references.model_dump() if config.references else {}
    examples.update(references or {})
    trigger = trigger.strip()
    if trigger == NO_TRIGGER:
        trigger = ""
        overrides["adapter.triggers"] = []
    elif config.adapter.triggers == []:
        overrides["adapter.triggers"] = None
    if examples:
        overrides["references"] = examples | {"trigger": trigger or None}
        if config.data and config.has_only_example_images:
            overrides["data.path"] = ""  # so that it follows the dropped images
    elif trigger and (config.data or config.adapter.init_from):
        overrides["adapter.triggers"] = [trigger]
    elif trigger:
        raise ConfigError("a trigger word stands for example images: drop some, or remove it")
    if model != config.model.path:
        overrides["model"] = get_by_name("model", model, templates.models())
    if algorithm != config.algorithm.name:
        overrides["algorithm"] = {"name": algorithm}
    try:
        return apply_overrides(config, templates, name, overrides)
    except AmbiguousTriggerError as error:  # its message names options of the command line
        message = f'the captions share {format_candidates(error.candidates)}: choose the trigger under "Example images"'
        raise AmbiguousTriggerError(message, error.candidates) from None


def apply_overrides(
    config: RunConfig, templates: ConfigTemplates, name: str, overrides: Mapping[str, object]
) -> RunConfig:
    """Derive a new run from a configuration, and validate it without loading weights.

    Args:
        config: the configuration to start from.
        templates: provides the output folder.
        name: the name of the new run.
        overrides: new values by dotted key, such as `training.learning_rate`.

    Raises:
        ConfigError: a setting is invalid.
        DataError: the prompts are invalid.
    """
    values = config.model_dump(mode="json")
    values.update(name=name, output=str(templates.runs.folder), remote_uri=None)
    for key, value in overrides.items():
        section, _, field = key.rpartition(".")
        parent = values[section] if section else values
        parent[field] = value
    new_config = parse_config(values, where="settings")
    resolved = resolve(new_config)
    resolve_triggers(resolved, check_run(resolved))
    build_prompts(new_config)
    return new_config


def _parse_prompts(text: str, source: str | list[str] | None) -> str | list[str] | None:
    if text.strip() == format_prompt_source(source).strip():
        return source
    return [line.strip() for line in text.splitlines() if line.strip()]
