"""Find the LoRAs that a caller names, with their runs and their model."""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, replace
from functools import cached_property
from numbers import Real
from pathlib import Path
from typing import Any, TypeGuard

from raftdiff.config.paths import expand_path
from raftdiff.config.schema import ModelConfig, RunConfig
from raftdiff.core.errors import ConfigError, short_repr
from raftdiff.core.layout import RunPaths
from raftdiff.core.types import Modality
from raftdiff.pipelines.lora.files import find_lora_file, name_lora
from raftdiff.reporting.evidence import Part
from raftdiff.storage.checksums import sha256
from raftdiff.storage.manifests import read_meta
from raftdiff.verdict.mixes import Mix, list_default_mixes

from .evidence import identify_round
from .runs import RunLike, find_enclosing_run
from .saved_run import SavedRun, borrow_pipeline, describe_base_strength, find_saved_run, open_run

MAX_NAME_LENGTH = 100  # of a mix, which becomes that of a folder


@dataclass(frozen=True, kw_only=True)
class LoraSource:
    """A LoRA, and the model that it is for."""

    file: Path | None
    """Its file or folder. None if it is loaded into `pipeline`, or if there is none."""
    pipeline: Any = None
    """The caller's loaded model, instead of `model.path`."""
    run: SavedRun | None = None
    """The run that trained it, if any, whose base model is verified."""

    @property
    def is_base_model(self) -> bool:
        """Whether it stands for the model without a LoRA."""
        return self.file is None and self.pipeline is None

    @property
    def name(self) -> str:
        """The name of its report."""
        if self.run and not self.run.is_other_file:
            return self.run.config.name
        if self.file:
            return name_lora(self.file)
        return "base-model" if self.is_base_model else "lora"

    @cached_property
    def weights_file(self) -> Path:
        """The file with its weights, which it must have. See `find_lora_file` for errors."""
        assert self.file is not None
        return find_lora_file(self.file)

    @cached_property
    def run_lora(self) -> Path | None:
        """The folder `lora` of its run or that of a round, if it is the LoRA in one of them."""
        return self.run.find_lora() if self.run and not self.run.is_other_file else None

    def identify(self) -> Part:
        """Identify its weights. It must have a file."""
        if self.run and (lora := self.run_lora):
            return identify_round(self.run.config, lora)
        return Part(sha256(self.weights_file), 1.0, self.name)

    def describe(self) -> str:
        """Say what it is, without a path, because reports and the app show this."""
        if lora := self.run_lora:
            return f"round {read_meta(lora)['round']}"
        return self.name if self.file or self.run else "the LoRA that was loaded into it"

    def describe_strength(self) -> str:
        """Say what strength 1 is."""
        if lora := self.run_lora:
            return describe_base_strength(lora)
        return "Strength 1 is the file as it is." if self.file else ""


def is_run(lora: RunLike) -> bool:
    """Return whether this is a run, or a LoRA in one."""
    return isinstance(lora, RunConfig) or RunPaths(find_enclosing_run(lora)).is_run


def check_strengths(values: Iterable[object]) -> list[float]:
    """Return the strengths. Raises ConfigError unless all are finite numbers."""
    given = list(values)
    strengths = [float(value) for value in given if isinstance(value, Real) and math.isfinite(value)]
    if not given or len(strengths) < len(given):
        raise ConfigError(f"strength is {short_repr(given)}: give a number, or a list such as [0.6, 0.8, 1]")
    return strengths


@contextmanager
def open_lora(
    lora: object, *, round: int | None, strengths: Sequence[float], model: str | Path | None, pipeline: object
) -> Iterator[LoraSource]:
    """Context manager that finds a LoRA and its model, and restores a model of the caller's on exit."""
    if isinstance(lora, RunLike) and is_run(lora):
        with open_run(lora, round=round, model=model, pipeline=pipeline) as saved:
            yield LoraSource(file=saved.path or saved.find_lora(), pipeline=saved.pipeline, run=saved)
        return
    if round is not None:
        raise ConfigError("a round chooses among the LoRAs of a run: give its folder, or remove the round")
    if isinstance(lora, str | Path):
        if (model is None) == (pipeline is None):
            raise ConfigError(
                f"{lora} belongs to no run, so name its model with --model (in Python, model=... or pipeline=...)"
            )
        with nullcontext() if pipeline is None else borrow_pipeline(_check_loaded(pipeline)) as borrowed:
            yield LoraSource(file=expand_path(lora), pipeline=borrowed)
        return
    if model is not None or pipeline is not None or strengths != [1]:
        raise ConfigError(
            "a model with a LoRA loaded is evaluated as it is: remove model, pipeline and strength, and scale its LoRA "
            "with set_adapters()"
        )
    with borrow_pipeline(_check_loaded(lora), with_lora=True) as borrowed:
        yield LoraSource(file=None, pipeline=borrowed)


def read_triggers(sources: Sequence[LoraSource], model: ModelConfig) -> list[str]:
    """Read the triggers that the LoRAs and their base model need together."""
    from raftdiff.assembly.triggers import (
        combine_triggers,
        read_base_triggers,
        read_lora_triggers,
        warn_if_trigger_is_unstated,
    )

    files = [source.file for source in sources if source.file]
    for file in files:
        warn_if_trigger_is_unstated(file)
    return combine_triggers([*map(read_lora_triggers, files), read_base_triggers(model)])


def _check_loaded(pipeline: object) -> object:
    if hasattr(pipeline, "generate"):
        raise ConfigError(f"{type(pipeline).__name__} is a language model: pass a pair, (model, tokenizer)")
    if not isinstance(pipeline, tuple) and (isinstance(pipeline, Path) or not hasattr(pipeline, "__dict__")):
        raise ConfigError(f"{short_repr(pipeline)} is no loaded model: to name a checkpoint, pass model=...")
    return pipeline


def describe_model(source: LoraSource, model: str | Path | None, modality: Modality | None) -> dict[str, Any]:
    """Return the section `model` for a LoRA without a run."""
    from raftdiff.pipelines.language.model import LanguageModel
    from raftdiff.runtime import _compat

    if source.pipeline is not None:
        is_text = isinstance(source.pipeline, LanguageModel)
        loaded = source.pipeline.transformer if is_text else source.pipeline
        model = _compat.get_name_or_path(loaded) or type(loaded).__name__
        modality = "text" if is_text else "image"
    return {"path": str(model), "modality": modality or "image"}


# ------------------------------------------------------------------------------------------------ several LoRAs


def is_lora_list(lora: object) -> TypeGuard[Sequence[RunLike]]:
    """Return whether an argument lists runs or files, unlike a pair of a language model and its tokenizer."""
    return isinstance(lora, list | tuple) and all(isinstance(each, RunLike) for each in lora)


def check_mix(strengths: object, num_loras: int) -> Mix:
    """Return the strengths of a mix. Raises ConfigError unless there is one for each LoRA."""
    mix = check_strengths(strengths if isinstance(strengths, Iterable) else [strengths])
    if len(mix) != num_loras:
        example = " ".join([f"{1 / num_loras:.2g}"] * num_loras)
        raise ConfigError(
            f"a mix of {num_loras} LoRAs takes one strength for each, such as --strength {example}; to evaluate "
            "several mixes, repeat the option (in Python, pass a list of lists)"
        )
    return tuple(mix)


def list_mixes(strength: object, num_loras: int) -> list[Mix]:
    """Read the argument `strength`: None for the default mixes, the strengths of one mix, or a list of such."""
    if strength is None:
        return list_default_mixes(num_loras)
    given = list(strength) if isinstance(strength, Iterable) else [strength]
    is_nested = bool(given) and all(isinstance(each, Iterable) for each in given)
    return list(dict.fromkeys(check_mix(each, num_loras) for each in (given if is_nested else [given])))


def find_source(lora: RunLike, round: int | None = None) -> LoraSource:
    """Find a run's LoRA or a file, for a caller that loads no model."""
    if isinstance(lora, RunConfig) or is_run(lora):
        saved = find_saved_run(lora, round)
        return LoraSource(file=saved.path or saved.find_lora(), run=saved)
    return LoraSource(file=expand_path(lora))


def check_sources(sources: Sequence[LoraSource]) -> None:
    """Raise ConfigError or WeightsError unless the LoRAs can be mixed. See `check_mixable`."""
    from raftdiff.pipelines.lora.mixing import check_mixable

    if len(sources) < 2:
        raise ConfigError("a mix takes two or more runs or LoRA files: add one, or name it without a list")
    check_mixable({name: source.weights_file for name, source in zip(name_sources(sources), sources, strict=True)})


@contextmanager
def open_loras(
    loras: Sequence[RunLike], *, round: int | None, model: str | Path | None, pipeline: object
) -> Iterator[list[LoraSource]]:
    """Context manager that finds the LoRAs of a mix. Their model is that of `get_host`, unless the caller names one."""
    if round is not None:
        raise ConfigError("the runs of a mix have their own rounds: name each as RUN/rounds/round-0003 instead")
    sources = [find_source(lora) for lora in loras]
    check_sources(sources)
    index = sources.index(get_host(sources))
    with open_lora(loras[index], round=None, strengths=[1], model=model, pipeline=pipeline) as host:
        sources[index] = host
        yield [replace(source, pipeline=host.pipeline) for source in sources]


def get_host(sources: Sequence[LoraSource]) -> LoraSource:
    """Return the LoRA whose settings all are used with: the first one of a run, or else the first."""
    return next((source for source in sources if source.run), sources[0])


def name_sources(sources: Sequence[LoraSource]) -> list[str]:
    """Name the LoRAs of a mix. Those that share a name get their positions."""
    names = [source.name for source in sources]
    return [f"{name}-{number}" if names.count(name) > 1 else name for number, name in enumerate(names, start=1)]


def name_mix(sources: Sequence[LoraSource]) -> str:
    """Name a LoRA, or a mix after its LoRAs."""
    name = "+".join(name_sources(sources))
    return name if len(sources) == 1 else name[:MAX_NAME_LENGTH]


def describe_strengths(sources: Sequence[LoraSource]) -> str:
    """Say what strength 1 is for each LoRA."""
    names_by_sentence: dict[str, list[str]] = {}
    for name, source in zip(name_sources(sources), sources, strict=True):
        names_by_sentence.setdefault(source.describe_strength(), []).append(name)
    if len(names_by_sentence) == 1:
        return next(iter(names_by_sentence))
    return " ".join(f"{', '.join(names)}: {sentence}" for sentence, names in names_by_sentence.items())
