"""Start, find and open the projects of votes, each with its own model, prompts and LoRA."""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from pydantic import TypeAdapter

from raftdiff.app.arena.arena import Arena
from raftdiff.app.arena.database import VOTES_FILE
from raftdiff.app.arena.projects import Project, ProjectSetup, ProjectStore
from raftdiff.app.arena.votes import VoteStore
from raftdiff.app.training.form import make_run_name
from raftdiff.app.training.templates import ConfigTemplates, get_goal
from raftdiff.app.training.votes import make_vote_run
from raftdiff.assembly.prompts import inspect_pipeline, load_model_prompts
from raftdiff.config.schema import ModelConfig, RunConfig
from raftdiff.core.errors import ConfigError, DataError
from raftdiff.core.layout import RunPaths
from raftdiff.core.types import Prompt
from raftdiff.planning.planner import quantize_if_needed

from .models import BASE, ImageSettings, ModelManager
from .runs import RunFolder, find_free_name
from .settings import get_image_settings
from .state import DEFAULT_PROMPTS, copy_model_options, is_same_model, is_same_path
from .workspace import Workspace

FIRST_NAME = "votes"  # of a project that was started without the form
NEEDS_IMAGES = "This model needs input images. Start the app with --prompts and a file of prompts that have them."
NEEDS_CLASSES = "This model takes class names. Type them as the prompts, under New LoRA and “My votes”."


class MissingPromptsError(ConfigError):
    """The model takes more than texts, and nobody has chosen its prompts."""


class Voting:
    """The projects in the app's folder of runs."""

    def __init__(self, workspace: Workspace, templates: ConfigTemplates):
        self.workspace = workspace
        self.templates = templates
        self.projects = ProjectStore(workspace.runs.folder / VOTES_FILE)
        self._votes: dict[str, VoteStore] = {}

    @property
    def _has_given_prompts(self) -> bool:
        """Whether the prompts of the loaded model, and so its input images, are those of `--prompts` or `--lora`."""
        return bool(self.workspace.config.prompts) or self.workspace.has_named_loras

    def get_votes(self, project: Project) -> VoteStore:
        """Return the votes of a project, without loading its model."""
        if project.id not in self._votes:
            self._votes[project.id] = VoteStore(self.projects.path, project.id)
        return self._votes[project.id]

    def make_unique_name(self, name: str) -> str:
        """Return `name`, with a suffix such as `-2` if a project or a run already has it."""
        taken = {make_run_name(project.name) for project in self.projects.all()} | set(self.workspace.list_run_names())
        return find_free_name(name, lambda each: each in taken)

    def start(self, name: str, template: RunConfig, prompts: Sequence[str], settings: ImageSettings) -> Project:
        """Start a project, which takes nothing from other runs.

        Args:
            name: its name.
            template: has the model, and the prompts to use if neither `prompts` nor the app's options have any.
            prompts: the prompts that were typed.
            settings: the sampling settings of its images.

        Raises:
            ConfigError: another project has this name.
            MissingPromptsError: the model needs prompts that no template has.
        """
        if any(_normalize_name(project.name) == _normalize_name(name) for project in self.projects.all()):
            raise ConfigError(f"There is already a project named “{name}”. Continue it under Vote, or rename this one.")
        model = quantize_if_needed(template)
        self._check_input_images(model)
        prompts = tuple(prompts) or self._load_template_prompts(template)
        setup = ProjectSetup(
            model=model, prompts=prompts, settings=settings, ranks_loras=False, has_input_images=self._has_given_prompts
        )
        return self.projects.create(name, model.path, setup)

    def continue_from(self, run: RunFolder) -> Project:
        """Let further votes be on the LoRA of a run, and return its project. A run from elsewhere gets a new one."""
        self.workspace.select(run.config)
        projects = [project for project in self.projects.all() if _has_model(project, self.workspace.model)]
        project = next((project for project in projects if run.name in project.runs), None)
        project = project or next((project for project in projects if project.setup is None), None)
        if project is None:
            settings = get_image_settings(run.config)
            setup = ProjectSetup(model=self.workspace.model, prompts=_load_prompts(run), settings=settings)
            return self.projects.create(run.name, setup.model.path, setup, [run.name])
        project = replace(project, runs=[*(name for name in project.runs if name != run.name), run.name])
        self.projects.save(project)
        return project

    def find_latest(self, *, any_model: bool = False) -> Project:
        """Return the last used project that has the selected model and the prompts of `--prompts`, or start one.

        Args:
            any_model: whether to take the last one of any model, as long as nobody has chosen a model.
        """
        workspace = self.workspace
        config = workspace.config
        with workspace.lock:
            projects = self.projects.all()
            if projects and any_model and config.can_train and not (workspace.has_chosen_model or config.prompts):
                return projects[0]
            models = [workspace.model]
            if config.can_train:  # a new project would get this one, without the VAE of a run
                models.append(self.templates.get_default_model(workspace.model))
            projects = [project for project in projects if any(_has_model(project, model) for model in models)]
            if config.prompts:
                workspace.load()
                projects = [each for each in projects if set(self._choose_prompts(each)) == set(workspace.prompts)]
            if projects:
                return projects[0]
            return self.projects.create(self.make_unique_name(FIRST_NAME), workspace.model.path)

    def open(self, project: Project, *, ranks_loras: bool = False) -> Arena:
        """Load the model of a project and its newest LoRA, and return its arena. Callers must not keep that.

        Args:
            project: the project.
            ranks_loras: if it has no setup yet, whether it compares the model's LoRAs even without `--lora`.

        Raises:
            DeviceBusyError: a run needs the GPU.
            MissingPromptsError: it has no prompts yet, and the model needs some that no template has.
            RaftdiffError: the model cannot be selected or loaded.
        """
        workspace = self.workspace
        with workspace.lock:
            project = self.projects.get(project.id)
            model = self._choose_model(project, ranks_loras)
            workspace.select(self.templates.find_for_model("reward", model), same_quantization=True)
            models = workspace.refresh()
            project = self._complete(project, ranks_loras or workspace.has_named_loras)
            self.projects.save(project)
            assert project.setup and project.setup.settings
            current, predecessor = self._find_loras(project, models)
            arena = workspace.arenas.get(project.id)
            if arena is None or arena.current_model.name != current:
                texts = project.setup.prompts
                has_images = project.setup.has_input_images
                arena = workspace.arenas[project.id] = Arena(
                    models,
                    self.get_votes(project),
                    [models.build_prompt(text) if has_images else Prompt(text=text) for text in texts],
                    project.setup.settings,
                    current_model=current,
                    predecessor=predecessor,
                    ranks_loras=project.setup.ranks_loras,
                )
            return arena

    def get_arena(self, project: Project, *, ranks_loras: bool = False) -> Arena:
        """Like `open`, but without looking for new LoRAs if the project is open already."""
        return self.workspace.arenas.get(project.id) or self.open(project, ranks_loras=ranks_loras)

    def train(self, project_id: str) -> str:
        """Queue a run on the votes of a project, unless one is under way, and return its name. See `make_vote_run`."""
        queue = self.workspace.queue
        with self.workspace.lock:
            project = self.projects.get(project_id)
            if active := [name for name in queue.list_active() if name in project.runs]:
                return active[0]
            arena = self.open(project)
            project = self.projects.get(project_id)  # which opening may have completed
            name = queue.make_unique_name(make_run_name(project.name))
            config = make_vote_run(arena, self.templates, queue, name)
            self.projects.save(replace(project, runs=[*project.runs, name]))
            queue.add(config)
            return name

    def _is_new(self, project: Project) -> bool:
        """Return whether a project without a setup has neither votes nor runs, whose setup it would continue."""
        return not (self.get_votes(project).all() or project.runs or self._list_unowned_runs(project))

    def _choose_model(self, project: Project, ranks_loras: bool) -> ModelConfig:
        """Return the model of a project. A new one takes nothing from the run whose model is selected."""
        if project.setup:
            return project.setup.model
        model = self.workspace.model
        if not _has_model(project, model):
            model = ModelConfig(path=project.base)
        elif self.workspace.has_named_loras or not self._is_new(project):
            return model
        elif ranks_loras or not self.workspace.config.can_train:  # the LoRAs or the options allow no other weights
            return copy_model_options(model, self.templates.get_default_model(model))
        return quantize_if_needed(self.templates.find_for_model("votes", self.templates.get_default_model(model)))

    def _complete(self, project: Project, ranks_loras: bool) -> Project:
        """Fill in what a project has left to the loaded model. One without a setup adopts the earlier runs on votes."""
        setup = project.setup
        if setup is None:  # if it has votes, it is from a version in which all projects compared the LoRAs
            ranks_loras = ranks_loras or bool(self.get_votes(project).all())
            has_images = self._has_given_prompts or not self._is_new(project)
            setup = ProjectSetup(model=self.workspace.model, ranks_loras=ranks_loras, has_input_images=has_images)
        if setup.prompts and setup.settings:
            return project
        changes = {"prompts": self._choose_prompts(project), "settings": self._choose_settings(project)}
        if project.setup is None and (runs := self._list_unowned_runs(project)):
            names = [run.name for run in reversed(runs) if run.name not in project.runs]
            project = replace(project, name=re.sub(r"-\d+$", "", runs[0].name), runs=[*names, *project.runs])
        return replace(project, setup=setup.model_copy(update=changes))

    def _list_unowned_runs(self, project: Project) -> list[RunFolder]:
        """List the finished runs on votes that belong to no other project, the newest first."""
        owned = {name for other in self.projects.all() if other.id != project.id for name in other.runs}
        runs = self.workspace.list_finished_runs()
        return [run for run in runs if get_goal(run.config) == "votes" and run.name not in owned]

    def _check_input_images(self, model: ModelConfig) -> bool:
        """Return whether a model needs input images. Raises MissingPromptsError if the app's options have none."""
        signature = inspect_pipeline(model, None)
        needs_images = bool(signature and signature.required_images)
        if needs_images and not self._has_given_prompts:
            raise MissingPromptsError(NEEDS_IMAGES)
        return needs_images

    def _load_template_prompts(self, template: RunConfig) -> tuple[str, ...]:
        """Return the prompts of a template, or none if the app's options have them. Raises MissingPromptsError."""
        if self.workspace.config.prompts or self._check_input_images(template.model):
            return ()
        signature = inspect_pipeline(template.model, None)
        if signature and signature.conditioning != "text" and template.prompts.source == DEFAULT_PROMPTS:
            if signature.conditioning == "class":
                raise MissingPromptsError(NEEDS_CLASSES)
            return ("",)
        return tuple(prompt.text for prompt in load_model_prompts(template.prompts.source, template.model))

    def _choose_settings(self, project: Project) -> ImageSettings:
        """Return the settings of a project, or else those of its votes, of the runs of `--lora`, or of the preset."""
        if project.setup and project.setup.settings:
            return project.setup.settings
        if stored := self.get_votes(project).find_settings():
            return TypeAdapter(ImageSettings).validate_python(stored)
        if self.workspace.has_named_loras:
            return self.workspace.defaults.image_settings
        return get_image_settings(self.templates.find_for_model("votes", self.workspace.model))

    def _choose_prompts(self, project: Project) -> tuple[str, ...]:
        """Return the prompts of a project. Without a setup, those of its votes and runs show whether any were typed."""
        if project.setup and project.setup.prompts:
            return project.setup.prompts
        workspace = self.workspace
        defaults = tuple(workspace.prompts)
        used = [vote.prompt for vote in self.get_votes(project).all()]
        if not (project.setup or workspace.config.prompts):
            used += [text for run in self._list_unowned_runs(project)[:1] for text in _list_prompts(run)]
        if not (used or workspace.has_named_loras):
            return self._load_template_prompts(self.templates.find_for_model("votes", workspace.model)) or defaults
        is_default = all(text.endswith(defaults) for text in used)  # a trigger may stand in front
        return defaults if is_default else tuple(dict.fromkeys(used))

    def _find_loras(self, project: Project, models: ModelManager) -> tuple[str, str]:
        """Return the names of the model to vote on, and of the one from which that was trained."""
        runs = {run.name: run for run in self.workspace.list_finished_runs()}
        run = next((runs[name] for name in reversed(project.runs) if name in runs), None)
        if run is None:
            return BASE, BASE
        init_from = run.given_config.adapter.init_from
        predecessor = None
        if init_from:  # a LoRA, or a run folder
            predecessor = models.find_lora_name(init_from) or models.find_lora_name(RunPaths(Path(init_from)).lora)
        return models.find_lora_name(run.paths.lora) or BASE, predecessor or BASE


def _has_model(project: Project, model: ModelConfig) -> bool:
    return is_same_model(project.setup.model, model) if project.setup else is_same_path(project.base, model.path)


def _normalize_name(name: str) -> str:
    """Return a name without the differences that a page does not show."""
    return " ".join(unicodedata.normalize("NFC", name).split())


def _load_prompts(run: RunFolder) -> tuple[str, ...]:
    """Return the prompts of a run, also those of a file. There are none if that is gone."""
    if listed := _list_prompts(run):
        return listed
    with suppress(DataError, OSError):
        return tuple(prompt.text for prompt in load_model_prompts(run.config.prompts.source, run.config.model))
    return ()


def _list_prompts(run: RunFolder) -> tuple[str, ...]:
    """List the prompts that stand in the configuration of a run."""
    sources = (run.config.prompts.source, run.config.evaluation.prompts)
    return tuple(text for source in sources if isinstance(source, list) for text in source)
