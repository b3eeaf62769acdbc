"""What all tabs share: the runs, and the one base model that is in memory."""

from __future__ import annotations

import gc
from contextlib import suppress
from pathlib import Path
from threading import RLock

import gradio as gr
from accelerate.utils.memory import clear_device_cache

from raftdiff.app.arena.arena import Arena
from raftdiff.app.training.queue import TrainingQueue, list_training_devices
from raftdiff.config.schema import ModelConfig, RunConfig
from raftdiff.core.errors import ConfigError, WeightsError
from raftdiff.reporting.usage import get_public_name
from raftdiff.workflows.saved_run import open_run

from .device import BUILD_LOCK, CLOSE_TIMEOUT_S, Cancelled, DeviceQueue
from .lora_uploads import LoraUploads
from .models import LoraFile, ModelManager
from .runs import RunFolder, RunIndex
from .state import AppConfig, AppState, copy_model_options, deduplicate_name, is_same_model, load_app_state


class DeviceBusyError(ConfigError):
    """The model cannot be loaded, because a run needs its GPU."""


class Workspace:
    """The runs, and the selected base model with its LoRAs. All browsers share the selection.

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
        self.uploads = LoraUploads(config.runs)
        self.queue = TrainingQueue(config.runs, list_training_devices(device))
        self.device_queue = DeviceQueue()
        self.lock = RLock()
        """Hold it to keep other requests from changing the model."""
        self._template: RunConfig | None = None  # has the selected model, unless that is the one of `config`
        self._added_loras: dict[LoraFile, LoraFile] = {}  # rounds and uploads, and the same with unique names
        self.has_chosen_model = bool(config.base or config.loras)
        self.arenas: dict[str, Arena] = {}
        """By the id of their project. They hold the model, so `unload` drops them."""
        self.warnings: list[str] = []
        self._models: ModelManager | None = None
        self._is_closed = False
        is_gpu_reserved = self._is_gpu_reserved()
        state = load_app_state(config, self.runs, "cpu" if is_gpu_reserved else device)
        self.model = self._first_model = state.model
        if not is_gpu_reserved:
            self._models = self._load_models(state)

    @property
    def has_named_loras(self) -> bool:
        """Whether the prompts and default settings are those of the runs that `--lora` names."""
        return bool(self.config.loras) and self._template is None

    def list_run_names(self) -> list[str]:
        """List the active runs, then the others from the newest, then those that ended without a folder."""
        unstarted = [name for name in self.queue.list_runs() if not self.queue.read_progress(name).round]
        return list(dict.fromkeys([*self.queue.list_active(), *self.runs.names(), *unstarted]))

    def select(self, config: RunConfig, *, same_quantization: bool = False) -> None:
        """Select the model of a run or a template, if it makes images, with its size, negative prompt and the like.

        Weights that the app has already keep the dtype and the quantization with which they fit on this machine,
        unless the quantization has to be that of `config`.

        Raises:
            ConfigError: the app may not load other weights.
        """
        if config.model.modality != "image":
            return
        if not (self.config.can_train or is_same_model(config.model, self.model)):
            raise ConfigError(f"this app only loads {self.model.path}; restart it with another --base")
        with self.lock, open_run(config) as saved:
            model = saved.config.model
            fitted = next((each for each in (self.model, self._first_model) if is_same_model(model, each)), None)
            if not is_same_model(model, self.model):
                self._template = None if fitted else saved.config
                self._added_loras = {}
                self.has_chosen_model = True
            if fitted and same_quantization and (fitted.quantization or "none") != (model.quantization or "none"):
                fitted = None
            if fitted:
                model = copy_model_options(fitted, model)
            if model != self.model:
                self.unload()
                self.model = model

    def load(self) -> ModelManager:
        """Return the selected model, which is loaded if needed. Callers must not keep it.

        Raises:
            DeviceBusyError: the model is not loaded, and a run needs its GPU.
            Cancelled: the model is not loaded, and the app is closed.
        """
        with self.lock:
            return self._models or self.refresh()

    def refresh(self) -> ModelManager:
        """Like `load`, but also add the uploaded LoRAs, and those of runs that have finished since."""
        with self.lock:
            if self._models is None:
                if self._is_closed:
                    raise Cancelled("the app is closing")
                if self._is_gpu_reserved():
                    raise DeviceBusyError("The GPU is training. Come back when the run ends, or stop it in My LoRAs.")
                gr.Progress()(0.0, desc=f"Loading {get_public_name(self.model.path)}")
                gc.collect()  # a canceled request may have held the previous model during `unload`
                state = load_app_state(self.config, self.runs, self.device, self._template, self.model)
                self._models = self._load_models(state)
            models = self._models
            for run in self.list_finished_runs():
                if not models.find_lora_name(run.paths.lora):
                    with suppress(WeightsError):  # one corrupt file must not hide the others
                        models.add_lora(deduplicate_name(LoraFile(name=run.name, path=run.paths.lora), models.loras))
            for upload in self.uploads.list_loras(self.model.path):
                with suppress(WeightsError):
                    self._add_lora(upload)
            return models

    def list_finished_runs(self) -> list[RunFolder]:
        """List the runs that have a LoRA for the selected model, the newest first."""
        return [run for run in self.runs.iter_readable([]) if run.lora and is_same_model(run.config.model, self.model)]

    def unload(self) -> None:
        """Cancel the requests for images, and free the memory of the model and its rewards."""
        with self.lock:
            self.device_queue.close()
            if not self._is_closed:
                self.device_queue = DeviceQueue()
            self._models = None
            self.arenas = {}
            self.warnings = []
            clear_device_cache(garbage_collection=True)

    def close(self) -> None:
        """Cancel the requests for images, and wait for them and for whatever is loading. No model loads afterwards."""
        self._is_closed = True
        self.device_queue.close()
        for lock in (self.lock, BUILD_LOCK):
            if lock.acquire(timeout=CLOSE_TIMEOUT_S):
                lock.release()

    def make_room_for_training(self) -> None:
        """Unload the model if a run needs its GPU."""
        if self._is_gpu_reserved():
            self.unload()

    def _is_gpu_reserved(self) -> bool:
        """Return whether a run trains on the app's GPU, which is the last of the queue, or is about to."""
        if self.device == "cpu":
            return False
        queue = self.queue
        return len(queue.list_active()) >= len(queue.devices) or queue.devices[-1] in queue.list_running()

    def add_upload(self, path: Path) -> str:
        """Keep a LoRA file for the selected model, and return its name. Raises WeightsError if it does not fit."""
        with self.lock:
            models = self.load()
            models.check_lora(path)
            return self._add_lora(self.uploads.keep(path, models.hash_lora(path), self.model.path))

    def add_round(self, run: RunFolder, round: int) -> str:
        """Register the LoRA of a round for the selected model, and return its name. See `RunFolder.find_round_lora`."""
        name, path = run.find_round_lora(round)
        return self.load().find_lora_name(path) or self._add_lora(LoraFile(name=name, path=path))

    def _add_lora(self, file: LoraFile) -> str:
        models = self.load()
        if file not in self._added_loras:
            lora = deduplicate_name(file, models.loras)
            models.add_lora(lora)
            self._added_loras[file] = lora
        return self._added_loras[file].name

    def _load_models(self, state: AppState) -> ModelManager:
        loras = [*state.loras, *self._added_loras.values()]
        models = ModelManager(
            state.model,
            loras,
            state.rewards,
            penalties=state.penalties,
            prompts=state.prompts,
            device=self.device,
            device_queue=self.device_queue,
        )
        self.has_guidance = models.guidance.exists
        self.defaults = state.defaults
        self.warnings = [*state.warnings, *models.find_mismatched_loras(), *models.find_mismatched_runs(state.runs)]
        self.prompts = [prompt.text for prompt in state.prompts]
        return models
