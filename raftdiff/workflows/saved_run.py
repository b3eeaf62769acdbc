"""Open a run: its settings, the LoRA of one of its rounds, and the model that it was trained on."""

from __future__ import annotations

import copy
import logging
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from raftdiff.config.overrides import is_single_file_name
from raftdiff.config.paths import expand_path
from raftdiff.config.run_commands import format_resume
from raftdiff.config.schema import WEIGHT_SETTINGS, ModelConfig, RunConfig
from raftdiff.core.commands import format_command
from raftdiff.core.errors import ConfigError, DataError, ResumeError, WeightsError
from raftdiff.core.layout import RunPaths
from raftdiff.storage.manifests import check_manifest, read_meta
from raftdiff.storage.metrics import read_finished_reports
from raftdiff.storage.run_status import is_finished
from raftdiff.verdict.verdict import compute_run_verdict

from .runs import RunLike, find_enclosing_run, names_exported_lora, names_whole_run, resolve_run_config

logger = logging.getLogger(__name__)


@dataclass(frozen=True, kw_only=True)
class SavedRun:
    """A run that `open_run` has opened. Get its model from `load_model`, configure it, and `verify` it."""

    config: RunConfig
    """The settings that rebuild its model, steps, guidance, size and rewards."""
    round: int | None = None
    """The round whose saved LoRA is meant. None is the one that the run exports."""
    path: Path | None = None
    """The file or folder of the LoRA, if the caller has named that and not the run."""
    is_other_file: bool = False
    """Whether that only lies in the run folder, like an export at another strength or the LoRA that started the run."""
    pipeline: Any = None
    """The caller's loaded model, if any."""
    is_other_model: bool = False
    """Whether `config.model` is another checkpoint than the run's, as the caller asked."""

    def find_round(self) -> int:
        """Return the requested round, or the one that the run exports.

        Raises:
            ResumeError: the run has not finished that round.
        """
        reports = read_finished_reports(self.config.folder)
        last_round = reports[-1].round
        if not last_round:
            raise ResumeError(
                f"{self.config.folder} has no finished round; `{format_resume(self.config)}` continues it"
            )
        if self.round is None:
            return compute_run_verdict(self.config, reports).round
        if not 1 <= self.round <= last_round:
            raise ResumeError(f"{self.config.folder} has no round {self.round}; choose one from 1 to {last_round}")
        return self.round

    def find_lora(self) -> Path:
        """Return the verified folder of the LoRA: that of the requested round, or the exported one.

        This is strength 1 for every command. If the run has scaled its export, that round also means the scaled file.

        Raises:
            WeightsError: it is missing or corrupt.
            ResumeError: the run has not finished that round.
            ConfigError: the caller has named another file.
        """
        if self.is_other_file:
            raise ConfigError(
                f"{self.path} is neither the LoRA of its run nor that of a round: give {self.config.folder}, and "
                "choose with --round and --strength"
            )
        if self.round is not None and not self._names_scaled_round():
            lora = self.config.paths.round_lora(self.find_round())
            try:
                check_manifest(lora)
            except OSError as error:
                saved = self.config.paths.list_saved_rounds()
                others = ", ".join(str(round) for round in saved if round != self.round) or "none"
                raise WeightsError(f"{lora} has no LoRA: {error}; choose another round (saved: {others})") from error
            return lora
        lora = self.config.paths.lora
        try:
            check_manifest(lora)
        except OSError as error:
            raise WeightsError(
                f"{lora} has no finished LoRA: {error}; `{format_resume(self.config)}` writes it, or choose a --round"
            ) from error
        if self.round is None and not is_finished(self.config.folder):
            logger.warning("%s is from before the latest rounds; `%s` updates it", lora, format_resume(self.config))
        return lora

    def _names_scaled_round(self) -> bool:
        """Return whether the run has exported the requested round at a lower strength. A path means its own file."""
        try:
            meta = read_meta(self.config.paths.lora)
        except OSError:
            return False
        return self.path is None and "strength" in meta and meta["round"] == self.round

    def load_model(self, model: ModelConfig, device: str = "cpu") -> Any:
        """Return the caller's pipeline, or else load the model, with the run's chat template. See `load_model`."""
        from raftdiff.assembly.build import load_model
        from raftdiff.pipelines.lora.companions import use_chat_template
        from raftdiff.pipelines.lora.files import list_weight_files

        pipeline = load_model(model, device) if self.pipeline is None else self.pipeline
        if model.modality == "text":
            for file in list_weight_files(self.config.paths.initial_lora):
                use_chat_template(pipeline.tokenizer, file)
        return pipeline

    def verify(self, pipeline: Any) -> None:
        """Raise WeightsError if `find_mismatch` finds one."""
        if mismatch := self.find_mismatch(pipeline):
            raise WeightsError(
                f"{mismatch}: describe the model under `model` in the run's config.yaml, or pass the trained pipeline "
                "in Python (pipeline=...); to use the LoRA on this model anyway, add "
                f"{format_command('--model', self.config.model.path)}"
            )

    def find_mismatch(self, pipeline: Any) -> str | None:
        """Return the result of `find_model_mismatch`, or None if the caller asked for another model."""
        from .model_verification import find_model_mismatch  # which imports diffusers

        return None if self.is_other_model else find_model_mismatch(self.config, pipeline)


def describe_base_strength(lora: Path) -> str:
    """Say what strength 1 is, for the result of `SavedRun.find_lora`."""
    meta = read_meta(lora)
    if "strength" in meta:
        weights = f"round {meta['round']}, scaled to {meta['strength']:g} of its trained weights"
        return f"Strength 1 is the run's exported file: {weights}."
    return f"Strength 1 is round {meta['round']}, as it was trained."


def find_saved_run(run: RunLike, round: int | None = None) -> SavedRun:
    """Find a run and the LoRA that is meant, for a caller that loads no model. See `open_run` for the arguments.

    Raises:
        DataError: the path belongs to no run, or there is no such file in it.
        ConfigError: the path names a LoRA that is not that of `round`.
    """
    if isinstance(run, RunConfig):
        return SavedRun(config=resolve_run_config(run), round=round)
    path = expand_path(run)
    folder = find_enclosing_run(path)
    saved = SavedRun(config=resolve_run_config(folder), round=round)
    if names_whole_run(path, folder):
        return saved
    if names_exported_lora(path, folder):
        return replace(saved, path=path) if round is None else saved
    if not path.exists():
        raise DataError(f"{path}: there is no such file or folder")
    paths = RunPaths(folder)
    rounds = {paths.round_lora(each): each for each in paths.list_saved_rounds()}
    saved_round = rounds.get(path, rounds.get(path.parent))
    if round not in (None, saved_round):
        raise ConfigError(f"{path} is not the LoRA of round {round}: remove the round, or give {folder}")
    return replace(saved, round=saved_round, path=path, is_other_file=saved_round is None)


@contextmanager
def open_run(
    run: RunLike, *, round: int | None = None, model: str | Path | None = None, pipeline: Any = None
) -> Iterator[SavedRun]:
    """Context manager that opens a run, for all commands that use its LoRA.

    Args:
        run: the run folder, a LoRA in it, or its configuration.
        round: the round whose LoRA to use, from 1. Defaults to the one that the run exports.
        model: another checkpoint to use the LoRA on. It is not compared with the run's, and gets the run's
            `model.loras`, embeddings and replaced components.
        pipeline: the loaded base model, with or without the LoRA of `align`: a diffusers pipeline, or a pair of a
            language model and its tokenizer. It is restored on exit.

    Raises:
        DataError: the folder is not a run.
        ConfigError: both `model` and `pipeline` are given, or neither for a run that cannot load its model.
    """
    saved = find_saved_run(run, round)
    config = saved.config
    if isinstance(pipeline, str | Path):
        raise ConfigError(f"pipeline takes a loaded model: to name a checkpoint, pass model={str(pipeline)!r}")
    if model is not None and pipeline is not None:
        raise ConfigError("model names a checkpoint to load, and pipeline is loaded already: pass only one of them")
    settings = config.model.model_dump()
    if model is not None:
        settings |= {"path": str(model), "revision": None, "variant": None}
        if not is_single_file_name(str(model)):
            settings["config"] = None
    elif pipeline is not None:  # it has the LoRAs and components of the base already
        base = ModelConfig(modality=config.model.modality, path=config.model.path)
        settings |= base.model_dump(include=set(WEIGHT_SETTINGS)) | {"quantization": None, "device": "auto"}
    else:
        _check_loadable(config)
        if config.paths.scheduler.is_dir():
            settings["scheduler"] = str(config.paths.scheduler)
    config = config.model_copy(update={"model": ModelConfig.model_validate(settings)})

    with nullcontext() if pipeline is None else borrow_pipeline(pipeline) as borrowed:
        yield replace(saved, config=config, pipeline=borrowed, is_other_model=model is not None)


def _check_loadable(config: RunConfig) -> None:
    """Raise ConfigError if `align` could record only the class of the model, as after `from_single_file`."""
    import diffusers

    path = config.model.path
    if path in dir(diffusers) and not Path(path).exists():
        raise ConfigError(
            f"{config.folder} was trained on a {path} that did not record where it was loaded from: give its file or "
            "folder with --model, or in model.path of the run's config.yaml, or pass it in Python (pipeline=...)"
        )


@contextmanager
def borrow_pipeline(pipeline: Any, *, with_lora: bool = False) -> Iterator[Any]:
    """Context manager that yields the caller's model, and restores it with its LoRAs on exit.

    Args:
        pipeline: a diffusers pipeline, or a pair of a language model and its tokenizer.
        with_lora: whether it keeps the LoRA of `align` meanwhile.
    """
    from peft import PeftModel

    from raftdiff.pipelines.language.model import LanguageModel
    from raftdiff.pipelines.lora.apply import remove_policy_lora
    from raftdiff.pipelines.state import restore_pipeline

    if isinstance(pipeline, tuple):
        model, tokenizer = pipeline
        model = model.get_base_model() if isinstance(model, PeftModel) else model  # which has the LoRA layers
        pipeline = LanguageModel(transformer=model, tokenizer=copy.copy(tokenizer))  # a LoRA may bring a template
    with restore_pipeline(pipeline, keep_lora=False):
        if not with_lora:
            remove_policy_lora(pipeline)
        yield pipeline
