"""What all tabs share: the runs, and the one base model that is in memory."""

from __future__ import annotations

import gc
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from threading import RLock

import gradio as gr
from accelerate.utils.memory import clear_device_cache

from raftdiff.app.arena.arena import Arena
from raftdiff.app.arena.votes import VoteStore
from raftdiff.app.training.queue import TrainingQueue, list_training_devices
from raftdiff.app.training.templates import get_goal
from raftdiff.config.schema import ModelConfig, RunConfig
from raftdiff.core.errors import ConfigError, WeightsError
from raftdiff.core.layout import RunPaths
from raftdiff.workflows.runs import resolve_run_folder
from raftdiff.workflows.saved_run import open_run

from .device import DeviceQueue
from .models import BASE, LoraFile, ModelManager
from .runs import RunFolder, RunIndex
from .state import AppConfig, deduplicate_name, is_same_model, load_app_state

VOTES_FILE = "votes.sqlite"


class DeviceBusyError(ConfigError):
    """The model cannot be loaded, because a run needs its GPU."""


class Workspace:
    """The runs, and the selected base model with its LoRAs and votes. All browsers share the selection.

    The model of `config` is loaded immediately, unless a run needs its GPU. One that is selected later replaces it
    when images are needed.

    Raises:
        RaftdiffError: see `load_app_state` and `ModelManager`.
    """

    model: ModelConfig
    """The selected model, which may not be loaded yet."""

    def __init__(self, config: AppConfig, device: str):
        self.config = config
        self.device = device
        self.runs = RunIndex(config.runs)
        self.queue = TrainingQueue(config.runs, list_training_devices(device))
        self.device_queue = DeviceQueue()
        self._lock = RLock()
        self._template: RunConfig | None = None  # has the selected model, unless that is the one of `config`
        self._added_loras: list[LoraFile] = []
        self.vote_on(None)
        self.warnings: list[str] = []
        self._arena: Arena | None = None
        if self._is_gpu_reserved():
            self.model = load_app_state(config, self.runs).model
        else:
            self._arena = self._load_arena()
        self._first_model = self.model

    def list_run_names(self) -> list[str]:
        """List the active runs, then the others from the newest, then those that ended without a folder."""
        unstarted = [name for name in self.queue.list_runs() if not self.queue.read_progress(name).round]
        return list(dict.fromkeys([*self.queue.list_active(), *self.runs.names(), *unstarted]))

    def select(self, config: RunConfig) -> None:
        """Select the model of a run or a template, if it makes images. Raises ConfigError if that is not allowed."""
        if config.model.modality != "image" or is_same_model(config.model, self.model):
            return
        if not self.config.can_train:
            raise ConfigError(f"this app only loads {self.model.path}; restart it with another --base")
        with self._lock, open_run(config) as saved:
            self.unload()
            self.model = saved.config.model
            self._template = None if is_same_model(self.model, self._first_model) else saved.config
            self._added_loras = []
            self.vote_on(None)

    def vote_on(self, run: str | None, prompts: Sequence[str] = (), name: str = "votes") -> None:
        """Choose what the arena shows after the next `refresh`.

        Args:
            run: the name of a run on votes, `BASE`, or None for the newest such run.
            prompts: the prompts. Defaults to those of the run, or of the model.
            name: that of the first LoRA from the votes.
        """
        self._vote_run = run
        self._vote_prompts = list(prompts)
        self.vote_name = name

    def load(self) -> Arena:
        """Return the arena of the selected model, which is loaded if needed. Callers must not keep it.

        Raises:
            DeviceBusyError: the model is not loaded, and a run needs its GPU.
        """
        with self._lock:
            return self._arena or self.refresh()

    def refresh(self) -> Arena:
        """Like `load`, but also add the LoRAs of runs that have finished since, and apply `vote_on`."""
        with self._lock:
            if self._arena is None:
                if self._is_gpu_reserved():
                    raise DeviceBusyError("The GPU is training. Come back when the run ends, or stop it in My LoRAs.")
                gr.Progress()(0.0, desc=f"Loading {self.model.path}")
                gc.collect()  # a canceled request may have held the previous model during `unload`
                self._arena = self._load_arena()
            models = self._arena.models
            runs = [run for run in self.runs.iter_readable([]) if is_same_model(run.config.model, self.model)]
            for run in runs:
                if run.lora and not models.find_lora_name(run.lora):
                    with suppress(WeightsError):  # one corrupt file must not hide the others
                        models.add_lora(deduplicate_name(LoraFile(name=run.name, path=run.lora), models.loras))
            vote_runs = [run for run in runs if run.lora and get_goal(run.config) == "votes"]
            chosen = next((run for run in vote_runs if self._vote_run in (None, run.name)), None)
            self._arena = self._update_arena(self._arena, chosen)
            return self._arena

    def unload(self) -> None:
        """Cancel the requests for images, and free the memory of the model and its rewards."""
        with self._lock:
            self.device_queue.close()
            self.device_queue = DeviceQueue()
            self._arena = None
            self.warnings = []
            clear_device_cache(garbage_collection=True)

    def make_room_for_training(self) -> None:
        """Unload the model if a run needs its GPU."""
        if self._is_gpu_reserved():
            self.unload()

    def _is_gpu_reserved(self) -> bool:
        """Return whether a run trains on the app's GPU, which is the last of the queue, or is about to."""
        if self.device == "cpu":
            return False
        devices = [run.device for run in self.queue.list_runs().values() if run.state != "ended"]
        return len(devices) >= len(self.queue.devices) or self.queue.devices[-1] in devices

    def add_upload(self, path: Path) -> str:
        """Register a LoRA file for the selected model, and return its name. See `ModelManager.add_lora`."""
        return self._add_lora(LoraFile(name=path.stem, path=path))

    def add_round(self, run: RunFolder, round: int) -> str:
        """Register the LoRA of a round for the selected model, and return its name. See `RunFolder.find_round_lora`."""
        name, path = run.find_round_lora(round)
        return self.load().models.find_lora_name(path) or self._add_lora(LoraFile(name=name, path=path))

    def _add_lora(self, file: LoraFile) -> str:
        models = self.load().models
        lora = deduplicate_name(file, models.loras)
        models.add_lora(lora)
        self._added_loras.append(lora)
        return lora.name

    def _load_arena(self) -> Arena:
        state = load_app_state(self.config, self.runs, self.device, self._template)
        loras = [*state.loras, *self._added_loras]
        models = ModelManager(
            state.model,
            loras,
            state.rewards,
            penalties=state.penalties,
            prompts=state.prompts,
            device=self.device,
            device_queue=self.device_queue,
        )
        self.model = state.model
        self.has_guidance = models.guidance.exists
        self.defaults = state.defaults
        self.warnings = [*state.warnings, *models.find_mismatched_loras(), *models.find_mismatched_runs(state.runs)]
        self._model_prompts = [prompt.text for prompt in state.prompts]
        votes = VoteStore(self.runs.folder / VOTES_FILE, state.model.path)
        return Arena(models, votes, state.prompts, state.defaults.image_settings)

    def _update_arena(self, arena: Arena, run: RunFolder | None) -> Arena:
        """Return an arena for the LoRA of a run, or for the base model. It is `arena` itself if that fits."""
        models = arena.models
        current = predecessor = BASE
        texts = self._vote_prompts or self._model_prompts
        if run:
            current = models.find_lora_name(run.paths.lora) or BASE
            if init_from := run.given_config.adapter.init_from:
                predecessor = models.find_lora_name(RunPaths(resolve_run_folder(init_from)).lora) or BASE
            sources = (run.config.prompts.source, run.config.evaluation.prompts)
            run_texts = [text for source in sources if isinstance(source, list) for text in source]
            if not self.config.prompts and not set(run_texts) <= set(texts):
                texts = run_texts
        if current == arena.current_model.name and set(texts) == set(arena.prompts):
            return arena
        prompts = [models.build_prompt(text) for text in texts]
        return Arena(models, arena.votes, prompts, arena.settings, current_model=current, predecessor=predecessor)
