"""Turn the captions of an image into training examples: one for each alternative, with its trigger and weight."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from pathlib import Path

from raftdiff.config.schema import DataConfig
from raftdiff.core.errors import DataError
from raftdiff.core.types import CAPTION_WITHOUT_TRIGGER, EXAMPLE_WEIGHT, FIRST_CAPTION

from .rows import DataRow
from .triggers import PLACEHOLDER, add_trigger, find_shared_phrase, has_trigger, is_made_up, remove_triggers
from .webui_syntax import escape_brackets


class TrainingData(DataConfig):
    """The `data` section with what a run derives from its other settings. It is never saved."""

    files: list[str] | None = None
    """For example images, those of one split."""
    triggers: list[str]
    shows_subject: bool = False
    """Whether every caption needs a trigger. Otherwise, only placeholders are filled in."""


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
    index = triggers.index(row.concept) if row.concept in triggers else 0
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
        elif shows_subject or row.concept in triggers:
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


def assign_concepts(rows: Sequence[DataRow], triggers: Sequence[str]) -> Iterator[DataRow]:
    """Give each image file the trigger that most captions of its folder have, in case its own lacks one."""
    counts: defaultdict[Path, Counter[str]] = defaultdict(Counter)
    for row in rows:
        counts[Path(row.where).parent].update(trigger for trigger in triggers if has_trigger(row.caption, trigger))
    for row in rows:
        most_common = counts[Path(row.where).parent].most_common(1)
        yield replace(row, concept=most_common[0][0]) if most_common and row.concept not in triggers else row


def detect_triggers(rows: Iterable[DataRow]) -> list[str]:
    """Find the trigger of each subject in the captions of images, or in folder names such as `10_sks dog`."""
    captions_by_concept: dict[str, list[str]] = {}
    for row in rows:
        captions_by_concept.setdefault(row.concept, []).extend(row.captions)
    triggers = []
    for concept, captions in sorted(captions_by_concept.items()):
        triggers += _detect_concept_triggers(concept, captions)
    return list(dict.fromkeys(triggers))


def _detect_concept_triggers(concept: str, captions: Sequence[str]) -> list[str]:
    from_folder = [concept] if concept else []
    if any(PLACEHOLDER.search(caption) for caption in captions):
        return from_folder
    if is_made_up(concept) and any(has_trigger(caption, concept) for caption in captions):
        return from_folder
    shared = find_shared_phrase(captions)
    if shared and is_made_up(shared):
        return [shared]
    if several := _detect_several_subjects(captions):
        return several
    is_folder_meant = is_made_up(concept) or any(has_trigger(caption, concept) for caption in captions)
    if concept and is_folder_meant:
        return from_folder
    return [shared] if shared else []  # the folder may be called `10_images`


def _detect_several_subjects(captions: Sequence[str]) -> list[str]:
    """Return the triggers if each caption has a made-up word that it shares with another."""
    captions_by_word: dict[str, list[str]] = {}
    for caption in captions:
        words = [word.strip(",.").lower() for word in caption.split()]
        captions_by_word.setdefault(next(filter(is_made_up, words), ""), []).append(caption)
    phrases = [find_shared_phrase(group) or "" for group in captions_by_word.values()]
    return phrases if all(map(is_made_up, phrases)) else []
