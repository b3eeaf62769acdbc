"""Find the triggers of a run: in its images' captions and folders, and in the LoRAs that it builds on."""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from itertools import islice, product
from pathlib import Path

from pydantic import TypeAdapter

from raftdiff.algorithms.sft import Sft
from raftdiff.config.schema import ModelConfig, RunConfig
from raftdiff.core.algorithm import Algorithm
from raftdiff.core.errors import ConfigError, WeightsError
from raftdiff.core.fields import Phrase
from raftdiff.core.layout import RunPaths
from raftdiff.data.captions import detect_triggers
from raftdiff.data.references import iter_reference_rows
from raftdiff.data.sources import find_source
from raftdiff.data.triggers import MAX_TRIGGER_WORDS, MIN_CAPTION_FRACTION, find_shared_phrase, is_made_up, split_tags

from .resolve import is_supervised, resolve_data, trains_on_references

TRIGGERS_FILE = "triggers.json"  # in a merged export
MAX_SUBJECT_IMAGES = 2000  # a larger data set is not searched for triggers


def resolve_triggers(config: RunConfig, algorithm: Algorithm) -> RunConfig:
    """Fill in `adapter.triggers` if it is absent and there are any.

    Raises:
        ConfigError: output preservation is requested, and there is no trigger.
        DataError: the images cannot be read.
    """
    config = _fill_triggers(config, algorithm)
    if isinstance(algorithm, Sft) and algorithm.preservation_weight and not config.triggers:
        raise ConfigError("algorithm.options.preservation_weight needs a trigger; set references.trigger, or remove it")
    return config


def _fill_triggers(config: RunConfig, algorithm: Algorithm) -> RunConfig:
    if config.adapter.triggers is not None or config.model.modality != "image":
        return config
    inherited = read_lora_triggers(config.adapter.init_from) if config.adapter.init_from else []
    triggers = config.triggers
    if not triggers:
        triggers = _detect_data_triggers(config, algorithm)
        # An ordinary word is only a guess, which suits a new subject.
        if inherited or not trains_on_references(config, algorithm):
            triggers = [trigger for trigger in triggers if is_made_up(trigger)]
    triggers = list(dict.fromkeys([*triggers, *inherited]))
    # The user's images do not show the subjects of the base model's LoRAs.
    if not is_supervised(algorithm) and (base_triggers := read_base_triggers(config.model)):
        triggers = combine_triggers([triggers, base_triggers])
    if triggers == config.triggers:
        return config
    return config.model_copy(update={"adapter": config.adapter.model_copy(update={"triggers": triggers})})


def _detect_data_triggers(config: RunConfig, algorithm: Algorithm) -> list[str]:
    data = resolve_data(config, algorithm)
    if data and data.files:
        return detect_triggers(iter_reference_rows(data))  # with the held-out images
    if data is None or not is_supervised(algorithm) or not Path(data.path).is_dir():
        return []
    source = find_source(data)
    if not source.folder and not source.table_folder:
        return []
    rows = list(islice(source.rows(), MAX_SUBJECT_IMAGES + 1))
    return detect_triggers(rows) if len(rows) <= MAX_SUBJECT_IMAGES else []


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
        loras.append(_parse_triggers(Path(model.path, TRIGGERS_FILE).read_text(encoding="utf-8")))
    return combine_triggers(loras)


def read_lora_triggers(path: str | Path) -> list[str]:
    """Read the triggers from the header of a LoRA of any trainer.

    Args:
        path: a safetensors file, a folder with one, or a run folder.

    Returns:
        The trigger of each subject. Empty if the LoRA names none, or cannot be read, which loading it reports.
    """
    from raftdiff.pipelines.lora.files import list_weight_files, read_header

    paths = RunPaths(Path(path))
    with suppress(WeightsError, OSError, ValueError, LookupError, TypeError, RecursionError):
        [file] = list_weight_files(paths.lora if paths.has_run else Path(path))
        return _parse_header(read_header(file))
    return []


def _parse_header(header: Mapping[str, str]) -> list[str]:
    if "raftdiff.triggers" in header:
        return _parse_triggers(header["raftdiff.triggers"])
    if phrase := header.get("modelspec.trigger_phrase", "").strip():
        return [phrase]
    if "raftdiff.config" in header:  # up to 0.3.0
        return TypeAdapter(list[Phrase]).validate_python(
            [json.loads(header["raftdiff.config"])["references"]["trigger"]]
        )
    return _parse_tag_frequency(header)


def _parse_tag_frequency(header: Mapping[str, str]) -> list[str]:
    """Find the trigger of each folder that kohya's trainers list, except those of regularization images."""
    parse = TypeAdapter(dict[str, dict[str, int]]).validate_json
    folders = parse(header.get("ss_dataset_dirs", "{}"))
    regularization_folders = parse(header.get("ss_reg_dataset_dirs", "{}")).keys() - folders.keys()
    triggers = []
    for folder, counts in parse(header["ss_tag_frequency"]).items():
        if folder in regularization_folders:
            continue
        highest = max(counts.values(), default=0)
        tags = [tag.strip() for tag, count in counts.items() if count == highest and tag.strip()]
        candidates = [find_shared_phrase(tags) or ""]  # captions in sentences are counted as one tag each
        if highest >= max(2, MIN_CAPTION_FRACTION * folders.get(folder, {}).get("img_count", 0)):
            candidates += [tag for tag in tags if len(tag.split()) <= MAX_TRIGGER_WORDS]
        triggers += tags if len(counts) == 1 else list(filter(is_made_up, candidates))[:1]
    return list(dict.fromkeys(triggers))


def _parse_triggers(text: str) -> list[str]:
    return TypeAdapter(list[Phrase]).validate_json(text)
