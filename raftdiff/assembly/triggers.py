"""Collect the triggers that the settings, images and LoRAs of a run state, and ask where they state none."""

from __future__ import annotations

import logging
from collections.abc import Iterable, Sequence
from contextlib import suppress
from itertools import islice, product
from pathlib import Path

from raftdiff.algorithms.sft import Sft
from raftdiff.config.open_settings import fill_open_settings
from raftdiff.config.schema import ModelConfig, RunConfig
from raftdiff.config.triggers import close_triggers
from raftdiff.core.algorithm import Algorithm
from raftdiff.core.errors import ConfigError, WeightsError, truncate
from raftdiff.data.captions import FoundTriggers, find_data_triggers
from raftdiff.data.lora_headers import TRIGGER_PHRASE, find_header_triggers, parse_trigger_list
from raftdiff.data.references import iter_reference_rows
from raftdiff.data.sources import find_source, is_remote
from raftdiff.data.triggers import split_tags

from .resolve import is_supervised, resolve_data

logger = logging.getLogger(__name__)

TRIGGERS_FILE = "triggers.json"  # in a merged export
MAX_TABLE_ROWS = 2000  # whose captions are compared; a table may have millions


class AmbiguousTriggerError(ConfigError):
    """No trigger is stated, but there are `candidates`, among which the user has to choose."""

    def __init__(self, message: str, candidates: Sequence[str] = ()):
        super().__init__(message)
        self.candidates = list(candidates)


def resolve_triggers(config: RunConfig, algorithm: Algorithm) -> RunConfig:
    """Fill in `adapter.triggers` if it is absent.

    Raises:
        AmbiguousTriggerError: the captions, or those of `adapter.init_from`, share tags, and none is stated to be the
            trigger.
        ConfigError: output preservation is requested, and there is no trigger.
        DataError: the images cannot be read.
    """
    if config.adapter.triggers is None and config.model.modality == "image":
        triggers = _collect_triggers(config, algorithm)
        if triggers != config.triggers:
            config = fill_open_settings(config, {"adapter.triggers": triggers})
        config = close_triggers(config)
    if isinstance(algorithm, Sft) and algorithm.preservation_weight and not config.triggers:
        raise ConfigError("algorithm.options.preservation_weight needs a trigger; set references.trigger, or remove it")
    return config


def list_trigger_candidates(config: RunConfig, algorithm: Algorithm) -> list[str]:
    """Return the tags among which `resolve_triggers` would ask the user to choose. Empty if it would not ask."""
    try:
        resolve_triggers(config, algorithm)
    except AmbiguousTriggerError as error:
        return error.candidates
    return []


def _collect_triggers(config: RunConfig, algorithm: Algorithm) -> list[str]:
    initial_lora = config.adapter.init_from
    inherited = find_header_triggers(read_lora_header(initial_lora) if initial_lora else {})
    triggers = config.triggers
    if not triggers:
        found = _find_data_triggers(config, algorithm, inherited.stated)
        stated = [*found.stated, *inherited.stated]
        if found.candidates:
            raise _ask_for_trigger(config, "the captions and folders of your images", [*stated, *found.candidates])
        if inherited.candidates and not stated:
            raise _ask_for_trigger(config, f"the captions of the LoRA {initial_lora}", inherited.candidates)
        triggers = found.stated
    if initial_lora:
        warn_if_trigger_is_unstated(initial_lora)
    triggers = list(dict.fromkeys([*triggers, *inherited.stated]))
    if is_supervised(algorithm):  # the user's images do not show the subjects of the base model's LoRAs
        return triggers
    for lora in config.model.loras:
        warn_if_trigger_is_unstated(lora.path)
    base_triggers = read_base_triggers(config.model)
    return combine_triggers([triggers, base_triggers]) if base_triggers else triggers


def _find_data_triggers(config: RunConfig, algorithm: Algorithm, known: Sequence[str]) -> FoundTriggers:
    data = resolve_data(config, algorithm)
    if data and data.files:
        return find_data_triggers(iter_reference_rows(data), known)  # with the held-out images
    if data is None or not is_supervised(algorithm) or is_remote(data.path):
        return FoundTriggers([], [])
    if not Path(data.path).exists():  # reading the data reports it
        return FoundTriggers([], [])
    source = find_source(data)
    return find_data_triggers(islice(source.rows(), data.limit if source.folder else MAX_TABLE_ROWS), known)


def _ask_for_trigger(config: RunConfig, origin: str, candidates: Sequence[str]) -> AmbiguousTriggerError:
    candidates = list(dict.fromkeys(candidates))
    setting = "references.trigger" if config.references else "adapter.triggers"
    return AmbiguousTriggerError(
        f"{origin} share {format_candidates(candidates)}. Which is the trigger? Name it with --{setting}=..., several "
        "with --adapter.triggers='[..., ...]', or none with --adapter.triggers='[]'",
        candidates,
    )


def format_candidates(candidates: Sequence[str]) -> str:
    """List possible triggers in one line."""
    return truncate(", ".join(map(repr, candidates)), 1000)


def warn_if_trigger_is_unstated(lora: str | Path) -> None:
    """Warn if the captions of a LoRA share tags, and its header does not say which of them is the trigger."""
    if candidates := find_header_triggers(read_lora_header(lora)).candidates:
        logger.warning(
            "%s does not state its trigger, and its captions share %s: if one is needed, put it in your prompts",
            lora,
            format_candidates(candidates),
        )


def describe_triggers(triggers: Sequence[str], texts: str = "prompts") -> str:
    """Return a line that says what is added to the texts."""
    if len(triggers) == 1:
        return f"the trigger {triggers[0]!r} is added to the {texts} that lack it"
    return f"the triggers {', '.join(map(repr, triggers))} are added to the {texts} that have none"


def combine_triggers(loras: Iterable[Sequence[str]]) -> list[str]:
    """Return the triggers of several LoRAs that are used together.

    Example:
        >>> combine_triggers([["sks dog", "zwx cat"], [], ["ink style"]])
        ['sks dog, ink style', 'zwx cat, ink style']
    """
    combined = []
    for choice in product(*filter(None, loras)):
        phrases = [phrase for trigger in choice for phrase in split_tags(trigger)]
        combined.append(", ".join(dict.fromkeys(phrases)))
    return list(dict.fromkeys(filter(None, combined)))


def read_base_triggers(model: ModelConfig) -> list[str]:
    """Return the triggers of the LoRAs that are part of a model: `model.loras`, and those of a merged export."""
    loras = [read_lora_triggers(lora.path) for lora in model.loras if lora.weight > 0]
    with suppress(OSError, ValueError):
        loras.append(parse_trigger_list(Path(model.path, TRIGGERS_FILE).read_text(encoding="utf-8")))
    return combine_triggers(loras)


def read_lora_triggers(path: str | Path) -> list[str]:
    """Return the trigger of each subject that the header of a LoRA states. See `read_lora_header` for the path."""
    return find_header_triggers(read_lora_header(path)).stated


def read_lora_header(path: str | Path) -> dict[str, str]:
    """Read the header of a LoRA of any trainer. If it states no trigger, that of a file beside it is added.

    Returns:
        Its entries. Empty if the LoRA cannot be read, which loading it reports.
    """
    from raftdiff.pipelines.lora.companions import read_companion_trigger
    from raftdiff.pipelines.lora.files import find_lora_file, read_header

    with suppress(WeightsError, OSError, ValueError):
        file = find_lora_file(path)
        header = read_header(file)
        if not header.get(TRIGGER_PHRASE, "").strip() and (trigger := read_companion_trigger(file)):
            header[TRIGGER_PHRASE] = trigger
        return header
    return {}
