"""Find the configuration that a new run starts from, given what it learns from and its model."""

from __future__ import annotations

import logging
import re
from collections.abc import Collection, Mapping, Sequence
from os.path import exists, expanduser, realpath
from pathlib import Path, PureWindowsPath
from typing import Literal

from raftdiff.app.runs import RunIndex
from raftdiff.app.state import AppConfig
from raftdiff.assembly.checks import check_reward_coverage, check_run
from raftdiff.assembly.prompts import build_prompts
from raftdiff.assembly.resolve import create_algorithm, resolve
from raftdiff.assembly.rewards import get_requirement
from raftdiff.assembly.triggers import list_trigger_candidates, resolve_triggers
from raftdiff.config.loading import list_presets, load_preset, parse_config, read_config_file
from raftdiff.config.open_settings import fill_open_settings
from raftdiff.config.overrides import set_setting
from raftdiff.config.schema import ModelConfig, RewardConfig, RunConfig
from raftdiff.core.errors import ConfigError, RaftdiffError
from raftdiff.core.registry import REWARDS
from raftdiff.core.types import Prompt
from raftdiff.pipelines.diffusion.loading import load_empty_pipeline, resolve_config_path
from raftdiff.pipelines.diffusion.loading.single_file import is_single_file
from raftdiff.reporting.usage import get_public_name
from raftdiff.reward_models.requirements import find_inapplicable, list_columns

logger = logging.getLogger(__name__)

Goal = Literal["reward", "votes", "photos"]
"""What a run learns from."""
DEFAULT_PRESETS = {"reward": "sdxl-taste", "votes": "sdxl-votes", "photos": "sdxl-like"}  # for models that have none
MODEL_FILES = ("path", "config", "revision", "variant")  # all that is taken from an earlier run
HUB_ID = re.compile(r"\w[\w.-]*/\w[\w.-]*")


def get_goal(config: RunConfig) -> Goal:
    """Return what a configuration learns from."""
    is_offline_dpo = config.algorithm.name == "dpo" and config.algorithm.options.get("source") == "offline"
    if config.model.modality == "image" and (config.vote_reward or is_offline_dpo):
        return "votes"
    return "photos" if config.references or any(reward.uses_run_references for reward in config.rewards) else "reward"


class ConfigTemplates:
    """The files of `--config` and the presets for images, and the models that they can be applied to.

    Args:
        config: the options of the app.
        model: the model that the app has started with.

    Raises:
        ConfigError: one of the files cannot be read.
    """

    def __init__(self, config: AppConfig, model: ModelConfig):
        self._app_config = config
        self._files = {f"file {path.name}": read_config_file(path) for path in config.configs}
        presets = [load_preset(name) for name in sorted(list_presets(), key=lambda name: name != "demo")]
        self._templates = [*self._files.values(), *(preset for preset in presets if preset.model.modality == "image")]
        self._models = {model.path: model} if config.loras else {}  # only a run that the user names is a default
        for template in self._templates:
            if template.model.modality == "image":
                self._models.setdefault(template.model.path, template.model)
        for used in (model, *(run.given_config.model for run in RunIndex(config.runs).iter_readable([]))):
            if used.modality == "image":
                self._models[used.path] = self.get_default_model(used)
        paths = dict.fromkeys([model.path, *self._models])
        self._paths_by_label = {_shorten_path(path, paths): path for path in paths}

    def list_choices(self) -> list[str]:
        """List the labels of the files and of the known models, starting with the app's model."""
        return [*self._files, *self._paths_by_label]

    def list_rewards(self, model: ModelConfig) -> dict[str, RewardConfig]:
        """Return the rewards by name, with the options that the command line or the model's templates give them."""
        rewards = [RewardConfig(name=name) for name in REWARDS.names()]
        for template in reversed(self._list_templates(model)):
            rewards += [*template.evaluation.held_out_rewards, *template.rewards]
        rewards += self._app_config.rewards
        usable = [reward for reward in rewards if not (reward.uses_run_references or reward.uses_run_votes)]
        return {reward.reported_name: reward.model_copy(update={"weight": 1.0}) for reward in usable}

    def find(self, goal: Goal, choice: str) -> RunConfig:
        """Return the configuration for a goal, and one of `list_choices`, a Hub id or a path.

        Raises:
            ConfigError: the model is not allowed, or is not a pipeline.
        """
        choice = choice.strip().strip('"')  # Windows copies paths with quotes
        if file := self._files.get(choice):
            return file if get_goal(file) == goal else self.find_for_model(goal, file.model)
        path = self._paths_by_label.get(choice, choice)
        if path not in self._models:
            self._models[path] = self._inspect_model(path)
        return self.find_for_model(goal, self._models[path])

    def get_default_model(self, model: ModelConfig) -> ModelConfig:
        """Return a model with the settings of its template, or of its family's, instead of those of a run."""
        files = {name: getattr(model, name) for name in MODEL_FILES}
        family = self._models.get(model.config or "", ModelConfig())
        return self._models.get(model.path) or family.model_copy(update=files)

    def find_for_model(self, goal: Goal, model: ModelConfig) -> RunConfig:
        """Return the model's template for a goal, or else the goal's default preset, adapted to the model."""
        templates = self._list_templates(model)
        for template in templates:
            if get_goal(template) == goal:
                return _override(template, {"model": model})
        preset = load_preset(DEFAULT_PRESETS[goal])
        available = self.list_rewards(model)
        rewards = [available.get(reward.name, reward) for reward in preset.rewards]
        overrides: dict[str, object] = {"name": goal, "model": model, "rewards": rewards}
        overrides["sampling.guidance_scale"] = None  # that of the pipeline
        if templates:
            overrides["sampling"] = templates[0].sampling
            overrides["prompts.source"] = templates[0].prompts.source
            overrides["evaluation.prompts"] = templates[0].evaluation.prompts
        config = _override(preset, overrides)
        return fill_open_settings(config, {"sampling.samples_per_prompt": preset.sampling.samples_per_prompt})

    def derive_run(self, template: RunConfig, name: str, overrides: Mapping[str, object]) -> RunConfig:
        """Apply settings by dotted key to a template, and validate the new run without loading weights.

        Raises:
            AmbiguousTriggerError: the user has to choose the trigger.
            ConfigError: a setting is invalid.
            DataError: the prompts are invalid.
        """
        location = {"name": name, "output": str(self._app_config.runs), "remote_uri": None}
        config = _override(template, {**overrides, **location})
        resolved = resolve(config)
        algorithm = check_run(resolved)
        resolve_triggers(resolved, algorithm)
        prompts, held_out = build_prompts(config, trains_on_prompts=algorithm.trains_on != "data")
        # The page has no field to remove a held-out reward that does not apply to the user's prompts.
        judges = []
        for judge in config.evaluation.held_out_rewards:
            if _can_score(resolved, judge, held_out):
                judges.append(judge)
            else:
                logger.warning("%s is not evaluated with %s, which applies to no prompt", name, judge.reported_name)
        config = _override(config, {"evaluation.held_out_rewards": judges})
        check_reward_coverage(resolve(config), algorithm, prompts, held_out, {}, allow_code=False)
        return config

    def list_trigger_candidates(self, template: RunConfig, overrides: Mapping[str, object]) -> list[str]:
        """Return the tags that could be the trigger of a run, if the user has to choose. See `derive_run`."""
        config = resolve(_override(template, overrides))
        return list_trigger_candidates(config, create_algorithm(config))

    def _list_templates(self, model: ModelConfig) -> list[RunConfig]:
        """List the templates of a model. A single file also has those of its family."""
        return [template for template in self._templates if template.model.path in (model.path, model.config)]

    def _inspect_model(self, path: str) -> ModelConfig:
        """Check a model that was typed, from its configuration files alone."""
        if not path:
            raise ConfigError("Choose a model, or type its Hub name or path.")
        self._check_allowed(path)
        model = ModelConfig(path=path)
        try:
            family = resolve_config_path(model)
            if is_single_file(path) and family in self._models:
                return self._models[family].model_copy(update={"path": path, "config": family})
            load_empty_pipeline(model)
        except (RaftdiffError, OSError) as error:
            raise ConfigError(str(error).removeprefix("model.path ")) from None
        return model

    def _check_allowed(self, path: str) -> None:
        """If other machines can reach the app, reject all but Hub ids and paths in `model_folders`."""
        config = self._app_config
        if not config.is_exposed:
            return
        if HUB_ID.fullmatch(path) and not exists(path) and not is_single_file(path):
            return
        resolved = Path(realpath(expanduser(path)))
        if not any(resolved.is_relative_to(folder.resolve()) for folder in config.model_folders):
            raise ConfigError("Type a Hub name, or a path in a folder that the app was given with --model-folder.")


def _shorten_path(path: str, paths: Collection[str]) -> str:
    """Label a model with as few of its folders as tell it from the other `paths`. A Hub id stays whole."""
    if get_public_name(path) == path:
        return path
    parts = {each: PureWindowsPath(each.partition("?")[0]).parts for each in paths}  # with both kinds of slashes
    others = [parts[each] for each in paths if get_public_name(each) != each and parts[each] != parts[path]]
    length = 1
    while any(other[-length:] == parts[path][-length:] for other in others):
        length += 1
    return "/".join(["…", *parts[path][-length:]])


def _can_score(config: RunConfig, reward: RewardConfig, prompts: Sequence[Prompt]) -> bool:
    """Return whether a reward applies to any of the prompts."""
    requirement = get_requirement(config, reward, {}, list_columns(prompts), allow_code=False)
    return not find_inapplicable(requirement, prompts).all()


def _override(config: RunConfig, overrides: Mapping[str, object]) -> RunConfig:
    values = config.model_dump(mode="json")
    for key, value in overrides.items():
        set_setting(values, key, value)
    return parse_config(values, where="settings")
