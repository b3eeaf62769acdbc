"""What the Train tab can start: a configuration that is on this machine, with the changes of the form.

The browser chooses among names that are listed here, and gives numbers and prompts. No path, no option of a reward and
no code comes from it.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path

from raftdiff.app.runs import RunIndex, get_by_name
from raftdiff.assembly.build import check_run
from raftdiff.assembly.prompts import build_prompts
from raftdiff.config.loading import list_presets, load_config, load_preset, parse_config
from raftdiff.config.schema import ModelConfig, RewardConfig, RunConfig
from raftdiff.core.errors import mask_passwords
from raftdiff.core.registry import REWARDS

# The settings of the form: key, label, and whether it is a whole number.
FORM_FIELDS = (
    ("rounds", "Rounds", True),
    ("prompts.per_round", "Prompts per round (0: all)", True),
    ("sampling.samples_per_prompt", "Samples per prompt", True),
    ("sampling.num_inference_steps", "Denoising steps", True),
    ("training.learning_rate", "Learning rate", False),
    ("adapter.rank", "LoRA rank", True),
    ("seed", "Seed", True),
)


class ConfigTemplates:
    """The configurations that a run can start from, by name: files given to the app, presets, and those of other runs.

    Args:
        files: configurations from the command line of the app.
        model: the base model of the app, which any run can choose.
        rewards: the rewards of the app, which any run can choose.

    Raises:
        ConfigError: one of the files cannot be read.
    """

    def __init__(self, runs: RunIndex, files: Sequence[Path], model: ModelConfig, rewards: Sequence[RewardConfig] = ()):
        ordered = sorted(list_presets(), key=lambda name: name != "demo")
        self.runs, self._model, self._rewards = runs, model, list(rewards)
        self._fixed = {f"file {path.name}": load_config(path) for path in files}
        self._fixed |= {f"preset {name}": load_preset(name) for name in ordered}

    def all(self) -> dict[str, RunConfig]:
        """The configurations that can be read, by name: files, then presets, with the demo first, and runs."""
        return self._fixed | {f"run {run.name}": run.config for run in self.runs.readable([])}

    def models(self) -> dict[str, ModelConfig]:
        """The models of all configurations, by path."""
        return {self._model.path: self._model} | {config.model.path: config.model for config in self.all().values()}

    def rewards(self) -> dict[str, RewardConfig]:
        """The rewards to choose from: those of all configurations with their options, and every registered one."""
        known = [r for c in self.all().values() for r in (*c.rewards, *c.evaluation.held_out_rewards)]
        plain = [RewardConfig(name=name) for name in REWARDS.names()]
        return {describe_reward(reward): reward for reward in (*self._rewards, *known, *plain)}


def describe_reward(reward: RewardConfig) -> str:
    """Name a reward with its options.

    >>> describe_reward(RewardConfig(name="clip", options={"model": "shapes"}))
    'clip (model shapes)'
    """
    options = ", ".join(f"{name} {value}" for name, value in reward.options.items())
    return f"{reward.reported_name} ({mask_passwords(options)})" if options else reward.reported_name


def format_prompt_source(source: str | list[str] | None) -> str:
    """Show a source of prompts in the form: its name, or one prompt per line."""
    return "\n".join(source) if isinstance(source, list) else mask_passwords(source or "")


def apply_form(
    templates: ConfigTemplates,
    start: str,
    *,
    name: str,
    model: str,
    algorithm: str,
    prompts: str,
    held_out: str,
    rewards: Sequence[tuple[str, float]],
    settings: Mapping[str, float | None],
) -> RunConfig:
    """Apply the form to the configuration that it started from, and check the result without loading weights.

    Args:
        start: a name of `templates.all()`.
        prompts: one prompt per line. The text that the form started with stands for the source that it names.
        held_out: the same for the held-out prompts; empty to let `evaluation.hold_out` decide.
        rewards: names of `templates.rewards()`, with their weights.
        settings: values for keys of `FORM_FIELDS`.

    Raises:
        ConfigError, DataError: a value is not valid. The message names it.
    """
    config = get_by_name("configuration", start, templates.all())
    known = templates.rewards() | {describe_reward(reward): reward for reward in config.rewards}
    trained = [get_by_name("reward", label, known) for label, _ in rewards]
    names = {reward.reported_name for reward in trained}
    changes: dict[str, object] = {
        **settings,
        "prompts.per_round": settings["prompts.per_round"] or None,  # an empty field arrives as 0
        "prompts.source": _read_prompts(prompts, config.prompts.source),
        "rewards": [r.model_dump(mode="json") | {"weight": w} for r, (_, w) in zip(trained, rewards, strict=True)],
        "evaluation.prompts": _read_prompts(held_out, config.evaluation.prompts) or None,
        "evaluation.held_out_rewards": [r for r in config.evaluation.held_out_rewards if r.reported_name not in names],
    }
    if model != config.model.path:
        changes["model"] = get_by_name("model", model, templates.models())
    if algorithm != config.algorithm.name:
        changes["algorithm"] = {"name": algorithm}
    return apply_overrides(config, templates, name, changes)


def apply_overrides(
    config: RunConfig, templates: ConfigTemplates, name: str, changes: Mapping[str, object]
) -> RunConfig:
    """Name a new run and change settings by their dotted keys. Check the result without loading weights."""
    values = config.model_dump(mode="json")
    for key, value in {"name": name, "output": str(templates.runs.folder), "remote_uri": None, **changes}.items():
        section, _, field = key.rpartition(".")
        (values[section] if section else values)[field] = value
    changed = parse_config(values, where="settings")
    check_run(changed)
    build_prompts(changed)
    return changed


def _read_prompts(text: str, source: str | list[str] | None) -> str | list[str] | None:
    if text.strip() == format_prompt_source(source).strip():
        return source
    return [line.strip() for line in text.splitlines() if line.strip()]
