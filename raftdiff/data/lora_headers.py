"""Read the triggers and tags that the trainer of a LoRA has written into its safetensors header."""

from __future__ import annotations

import json
from collections.abc import Mapping
from contextlib import suppress
from pathlib import PureWindowsPath

from pydantic import BaseModel, TypeAdapter

from raftdiff.core.fields import Phrase

from .captions import FoundTriggers
from .image_folders import parse_kohya_folder
from .triggers import match_folder_name
from .webui_syntax import strip_webui_syntax

TAG_FREQUENCY = "ss_tag_frequency"  # the header entry from which web UIs suggest prompts
TRIGGER_PHRASE = "modelspec.trigger_phrase"

TagCounts = dict[str, dict[str, int]]
"""For each folder of training images, the number of captions that have each tag."""


class _Subset(BaseModel):
    """A folder in `ss_datasets`, which kohya's trainers write if they are configured with a TOML file."""

    image_dir: str | None = None
    class_tokens: str | None = None
    is_reg: bool = False


class _Dataset(BaseModel):
    subsets: list[_Subset] = []


def parse_trigger_list(text: str) -> list[str]:
    """Parse a JSON list of triggers. Raises ValueError for anything else."""
    return TypeAdapter(list[Phrase]).validate_json(text)


def parse_tag_counts(header: Mapping[str, str]) -> TagCounts:
    """Return the tags of a LoRA's captions. Empty if the header has none in the form of kohya's trainers."""
    with suppress(ValueError):
        return TypeAdapter(TagCounts).validate_json(header.get(TAG_FREQUENCY, "{}"))
    return {}


def find_header_triggers(header: Mapping[str, str]) -> FoundTriggers:
    """Read the triggers from the fields that are meant for them, or else from the names of kohya's folders.

    A header that is malformed states none.
    """
    with suppress(ValueError, LookupError, TypeError, RecursionError):
        if "raftdiff.triggers" in header:
            return FoundTriggers(parse_trigger_list(header["raftdiff.triggers"]), [])
        if phrase := header.get(TRIGGER_PHRASE, "").strip():
            return FoundTriggers([phrase], [])
        if "raftdiff.config" not in header:
            return _find_folder_triggers(header)
        trigger = json.loads(header["raftdiff.config"])["references"]["trigger"]  # up to 0.3.0
        return FoundTriggers([TypeAdapter(Phrase).validate_python(trigger)], [])
    return FoundTriggers([], [])


def _find_folder_triggers(header: Mapping[str, str]) -> FoundTriggers:
    """Find the trigger of each folder that kohya's trainers list, except those of regularization images."""
    parse_folders = TypeAdapter(dict[str, dict[str, int]]).validate_json
    folders = parse_folders(header.get("ss_dataset_dirs", "{}"))
    regularization_folders = parse_folders(header.get("ss_reg_dataset_dirs", "{}")).keys() - folders.keys()
    subsets = {}
    for dataset in TypeAdapter(list[_Dataset]).validate_json(header.get("ss_datasets", "[]")):
        for listed in dataset.subsets:
            subsets[PureWindowsPath(listed.image_dir or "").name] = listed  # it takes both kinds of slashes

    tag_counts = parse_tag_counts(header)
    stated = []
    candidates = []
    for folder in tag_counts or folders:
        subset = subsets.get(folder, _Subset())
        if folder in regularization_folders or subset.is_reg:
            continue
        counts = {strip_webui_syntax(tag).strip(): count for tag, count in tag_counts.get(folder, {}).items()}
        _, concept = parse_kohya_folder(folder) or (1, "")
        name = (subset.class_tokens or concept).strip()
        if name and (trigger := match_folder_name(name, counts)):
            stated.append(trigger)
            continue
        num_images = folders.get(folder, {}).get("img_count") or max(counts.values(), default=0)
        candidates += [tag for tag, count in counts.items() if tag and count >= max(2, num_images)]
    return FoundTriggers(list(dict.fromkeys(stated)), list(dict.fromkeys(candidates)))
