"""Turn the captions of an image into training examples: one for each alternative, with its trigger and weight."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from raftdiff.config.schema import DataConfig
from raftdiff.core.errors import DataError
from raftdiff.core.types import CAPTION_WITHOUT_TRIGGER, EXAMPLE_WEIGHT, FIRST_CAPTION

from .rows import DataRow
from .triggers import PLACEHOLDER, add_trigger, has_trigger, list_shared_tags, match_folder_name, remove_triggers
from .webui_syntax import escape_brackets


class TrainingData(DataConfig):
    """The `data` section with what a run derives from its other settings. It is never saved."""

    files: list[str] | None = None
    """For example images, those of one split."""
    triggers: list[str]
    shows_subject: bool = False
    """Whether every caption needs a trigger. Otherwise, only placeholders are filled in."""


class FoundTriggers(NamedTuple):
    """What images, or the header of a LoRA, say about their triggers."""

    stated: list[str]
    """The trigger of each subject that has one."""
    candidates: list[str]
    """For the other subjects, the tags that might be their trigger. Only the user can tell."""


def expand_captions(row: DataRow, data: DataConfig) -> Iterator[DataRow]:
    """Yield an example for each caption of an image. Together they weigh as much as the repeats of its folder.

    Raises:
        DataError: a caption has a placeholder, and there is no trigger, or the folder has 0 repeats.
    """
    is_trained_on = isinstance(data, TrainingData)  # and not only scored
    if is_trained_on and not row.repeats:
        raise DataError(f"{row.where}: the name of its folder means 0 repeats; rename the folder, or move it away")
    triggers = data.triggers if isinstance(data, TrainingData) else []
    shows_subject = isinstance(data, TrainingData) and data.shows_subject
    trigger = _find_folder_trigger(row.concept, triggers)
    index = triggers.index(trigger) if trigger else 0
    captions = row.captions or [""]
    for caption in captions:
        values = dict(row.values)
        text = caption
        if placeholder := PLACEHOLDER.search(caption):
            if is_trained_on and not triggers and row.outputs[0].is_file:  # in a web dataset, it is only text
                raise DataError(
                    f"{row.where}: the caption has {placeholder[0]}, but there is no trigger to put there; set "
                    "references.trigger, or for other data, adapter.triggers"
                )
            text = add_trigger(caption, triggers, index)
        elif shows_subject or trigger:
            text = add_trigger(caption, triggers, index)
        if text != row.caption:
            values["caption"] = escape_brackets(text)
        if triggers:
            values[CAPTION_WITHOUT_TRIGGER] = remove_triggers(text, triggers)
        if len(captions) > 1:
            values[FIRST_CAPTION] = captions[0]
        if row.repeats != len(captions):
            values[EXAMPLE_WEIGHT] = row.repeats / len(captions)
        yield replace(row, values=values)


def _find_folder_trigger(concept: str, triggers: Sequence[str]) -> str | None:
    """Return the trigger that the name of a folder stands for, such as `mirelle` for `10_mirelle woman`."""
    if concept in triggers:
        return concept
    words = f"{concept} ".replace("_", " ")
    return max((trigger for trigger in triggers if words.startswith(f"{trigger} ")), key=len, default=None)


def assign_concepts(rows: Sequence[DataRow], triggers: Sequence[str]) -> Iterator[DataRow]:
    """Give each image file the trigger that most captions of its folder have, in case its own lacks one."""
    counts: defaultdict[Path, Counter[str]] = defaultdict(Counter)
    for row in rows:
        counts[Path(row.where).parent].update(trigger for trigger in triggers if has_trigger(row.caption, trigger))
    for row in rows:
        most_common = counts[Path(row.where).parent].most_common(1)
        yield replace(row, concept=most_common[0][0]) if most_common and row.concept not in triggers else row


def find_data_triggers(rows: Iterable[DataRow], known: Sequence[str] = ()) -> FoundTriggers:
    """Read the triggers from folder names such as `10_sks dog`, and list the tags that the other images share.

    Args:
        rows: the images.
        known: triggers from elsewhere. Images whose captions use one of them need no other.
    """
    # For each concept and folder, one text for each image, with all its alternative captions.
    captions: defaultdict[str, defaultdict[Path, list[str]]] = defaultdict(lambda: defaultdict(list))
    for row in rows:
        folder = Path(row.where).parent
        texts = captions[row.concept][folder]
        if row.captions and row.captions != [folder.name]:  # the name of a class is no caption that the user wrote
            texts.append(", ".join(row.captions))
    stated = []
    candidates = []
    for concept, by_folder in sorted(captions.items()):
        texts = [text for folder_texts in by_folder.values() for text in folder_texts]
        if concept and (trigger := match_folder_name(concept, texts)):
            stated.append(trigger)
            continue
        for group in (texts, *by_folder.values()):  # subfolders may show different subjects
            if not any(_uses_trigger(text, known) for text in group):
                candidates += [concept] if concept else []
                candidates += list_shared_tags(group)
    return FoundTriggers(list(dict.fromkeys(stated)), list(dict.fromkeys(candidates)))


def _uses_trigger(caption: str, triggers: Sequence[str]) -> bool:
    return bool(PLACEHOLDER.search(caption)) or any(has_trigger(caption, trigger) for trigger in triggers)
