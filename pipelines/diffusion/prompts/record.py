"""Prompt encodings, recorded once and replayed."""

from __future__ import annotations

import inspect
from collections import OrderedDict
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Any

import torch

from .encodings import EncodingCache, interleave, move_to_device
from .image_encodings import content_hash
from .ragged import check_shapes

Texts = dict[str, str | None]
"""The prompts of one row, by the names of the arguments."""


class PromptCache:
    """The encodings that `encode_prompt` returned for each prompt, kept on the CPU.

    Its other arguments, such as the number of tokens, are part of the key.

    Args:
        folder: where to keep them on disk, so that other runs and processes find them.
    """

    def __init__(self, signature: inspect.Signature, folder: Path | None = None):
        self.trains_encoders = False
        """Whether text encoders are trained, or switch their LoRAs. Encodings are then kept for a single call, and may
        have gradients."""
        self._signature = signature
        self._rows = 1
        """The prompts of the latest call."""
        self.encodings = EncodingCache(folder)
        self._with_settings: dict[tuple, _WithSettings] = {}
        self._switch = next((name for name in GUIDED if name in signature.parameters), None)
        self.negative_by_second_call = self._switch is None
        """Whether the family encodes a negative prompt by a call of its own, as it does any prompt."""

    def replay(self, encode: Callable[..., Any], device: torch.device, /, *args, **kwargs) -> Any:
        """Return `encode(*args, **kwargs)` from the record, and encode only new prompts. A prompt that is None gets the
        encoding of its negative prompt.

        Prompts are encoded one by one on a CPU, where the bits of a row could otherwise depend on its batch.

        Raises:
            Ragged: the encodings have different lengths.
        """
        bound = self._signature.bind(*args, **kwargs)
        bound.apply_defaults()
        if isinstance(prompt := bound.arguments["prompt"], str):  # one negative prompt for all rows
            bound.arguments["prompt"] = [prompt] * self._rows
        columns = {k: v for k, v in bound.arguments.items() if "prompt" in k and isinstance(v, list)}
        self._rows = len(bound.arguments["prompt"])
        guided = self._switch is not None and bound.arguments[self._switch] > GUIDED[self._switch]

        def encode_with(*rows: Texts, guided: bool) -> tuple:
            changed: dict[str, Any] = {name: [row[name] for row in rows] for name in rows[0]}
            if self._switch is not None:
                changed[self._switch] = GUIDED[self._switch] + guided
            if "batch_size" in bound.arguments:
                changed["batch_size"] = len(rows)
            arguments = inspect.BoundArguments(self._signature, OrderedDict(bound.arguments, **changed))
            # Trained encoders compute outside of the autocast of training, as in sampling.
            with torch.autocast(device.type, enabled=False) if self.trains_encoders else torch.no_grad():
                values = encode(*arguments.args, **arguments.kwargs)
            values = values if isinstance(values, tuple) else (values,)
            return values if self.trains_encoders else move_to_device(values, torch.device("cpu"))

        settings = tuple(
            (name, value)
            for name, value in bound.arguments.items()
            if isinstance(value, (bool, int, float, str)) and "prompt" not in name and name not in NO_SETTING
        )
        if bound.arguments.get("image") is not None:  # some families encode the picture with the prompt
            settings += (("image", content_hash(bound.arguments["image"])),)
        encodings = _WithSettings(EncodingCache() if self.trains_encoders else self.encodings, settings)
        if not self.trains_encoders:
            encodings = self._with_settings.setdefault(settings, encodings)
        rows = [dict(zip(columns, texts, strict=True)) for texts in zip(*columns.values(), strict=True)]
        if device.type != "cpu":
            encodings.add_at_once(encode_with, rows)
        encoded = [encodings.row(encode_with, row, guided) for row in rows]
        check_shapes([tuple(v.shape for v in row if isinstance(v, torch.Tensor)) for row in encoded])
        stacked = _stack(encoded, device, sides=guided and not encodings.has_places)
        return stacked if len(stacked) > 1 else stacked[0]


GUIDED = {"do_classifier_free_guidance": 0, "guidance_scale": 1}
"""The arguments by which families also ask for the negative prompt, and the values above which they do."""
NO_SETTING = (*GUIDED, "lora_scale", "batch_size")


class _WithSettings:
    """The encodings of prompts under one setting of `encode_prompt`.

    With guidance it also returns the values of the negative prompt; without, it leaves their places empty. That tells
    the two sides apart, whatever the family calls them. They are recorded apart and put together again. The negative
    side of all prompts is encoded once, beside the empty prompt.
    """

    def __init__(self, encodings: EncodingCache, settings: tuple) -> None:
        self._encodings, self._settings = encodings, settings
        self._places: list[bool] = []
        """For each returned value, whether it belongs to the negative prompt. Empty until a prompt is encoded."""
        self._pads = True
        """Whether all prompts may be padded to one length."""

    def add_at_once(self, encode: Callable[..., tuple], rows: Sequence[Texts]) -> None:
        """Encode the new prompts of these rows in one batch, if that does not change their encodings.

        It does not if the empty prompt alone is encoded to the shape of the batch: then each prompt is padded to that
        length, whatever is beside it.
        """
        known = {self._key("prompt", row): row for row in rows if row["prompt"] is not None}
        new = {key: row for key, row in known.items() if self._encodings.get(key) is None}
        if len(new) < 2 or not self._pads:
            return
        shortest = self._prompt(encode, dict.fromkeys(rows[0], ""))
        batch = encode(*new.values(), guided=False)
        found = [_rows(value, alone, len(new)) for value, alone in zip(batch, shortest, strict=True)]
        columns = [column for column in found if column is not None]
        self._pads = len(columns) == len(found)
        if self._pads:
            for key, values in zip(new, zip(*columns, strict=True), strict=True):
                self._encodings.add(key, values)

    @property
    def has_places(self) -> bool:
        """Whether the values of the negative prompt have places of their own. Some families return both sides in one
        tensor."""
        return any(self._places)

    def row(self, encode: Callable[..., tuple], row: Texts, guided: bool) -> tuple:
        if not self._places and (guided or row["prompt"] is None):
            self._prompt(encode, dict.fromkeys(row, "") if row["prompt"] is None else row)
        if not self.has_places and row["prompt"] is None:
            row = row | {"prompt": row.get("negative_prompt") or ""}
        if not self.has_places and guided:
            return self._together(encode, row)
        if row["prompt"] is None:
            return self._unprompted(encode, row)
        prompt = self._prompt(encode, row)
        if not guided:
            return prompt
        negative = self._negative(encode, row)
        if _lengths(prompt) != _lengths(negative) and self._needs_one_length(encode, row, negative):
            return self._together(encode, row)
        values = iter(negative)
        return tuple(next(values) if place else value for value, place in zip(prompt, self._places, strict=True))

    def _together(self, encode: Callable[..., tuple], row: Texts) -> tuple:
        return self._known("both", row, lambda: encode(row, guided=True))

    def _needs_one_length(self, encode: Callable[..., tuple], row: Texts, negative: tuple) -> bool:
        """Whether the family pads the two sides of guidance to one length, so that neither can be encoded alone."""

        def compare() -> tuple[bool]:
            beside = [v for v, place in zip(self._together(encode, row), self._places, strict=True) if place]
            return (_lengths(beside) != _lengths(negative),)

        return bool(self._known("one length", {}, compare)[0])

    def _unprompted(self, encode: Callable[..., tuple], row: Texts) -> tuple:
        """The values of the negative prompt in the places of a prompt's. Some of these are the same for both."""
        negative = list(self._negative(encode, row))
        places = len(self._places) - sum(self._places)
        if len(negative) == places:
            return tuple(None if place else negative.pop(0) for place in self._places)
        empty = self._prompt(encode, self._empty(row))
        return tuple(negative.pop(0) if negative and _rank(value) == _rank(negative[0]) else value for value in empty)

    @staticmethod
    def _empty(row: Texts) -> Texts:
        return {name: text if name.startswith("negative") else "" for name, text in row.items()}

    def _prompt(self, encode: Callable[..., tuple], row: Texts) -> tuple:
        values = self._known("prompt", row, lambda: encode(row, guided=False))
        self._places = [value is None or (isinstance(value, list) and not value) for value in values]
        return values

    def _negative(self, encode: Callable[..., tuple], row: Texts) -> tuple:
        negative = {name: text for name, text in row.items() if name.startswith("negative")}
        empty = self._empty(row)

        def encode_both() -> tuple:
            both = encode(empty, guided=True)
            prompt = tuple(None if place else value for value, place in zip(both, self._places, strict=True))
            self._encodings.add(self._key("prompt", empty), prompt)
            return tuple(value for value, place in zip(both, self._places, strict=True) if place)

        return self._known("negative", negative, encode_both)

    def _known(self, side: str, texts: Texts, encode: Callable[[], tuple]) -> tuple:
        """The encoded values of one side for these texts. They are computed only if they are not in the record."""
        return self._encodings.find(self._key(side, texts), encode)

    def _key(self, side: str, texts: Texts) -> tuple:
        return (side, *texts.items(), *self._settings)


def _rows(value: Any, alone: Any, count: int) -> list[Any] | None:
    """Take a value that was returned for `count` prompts apart. None if a row has another shape than the value that was
    returned for one prompt `alone`."""
    if isinstance(alone, torch.Tensor) and value.shape != alone.shape:
        return [row.clone() for row in value.split(1)] if value.shape == (count, *alone.shape[1:]) else None
    if isinstance(alone, list) and alone:
        return [[row] for row in value] if {row.shape for row in value} == {alone[0].shape} else None
    return [value] * count


def _rank(value: Any) -> int | None:
    return value.dim() if isinstance(value, torch.Tensor) else None


def _lengths(values: Iterable[Any]) -> set[int]:
    """The numbers of tokens of encoded prompts."""
    return {value.shape[-2] for value in values if isinstance(value, torch.Tensor) and value.dim() > 2}


def _stack(rows: list[tuple], device: torch.device, *, sides: bool) -> tuple:
    """Join rows of encodings into one batch.

    Args:
        sides: whether each row has the values with and without the prompt in its batch axis.
    """
    return move_to_device(tuple(_joined(values, sides=sides) for values in zip(*rows, strict=True)), device)


def _joined(values: Sequence[Any], *, sides: bool) -> Any:
    """One of the values that were returned for each row, for all of them."""
    first = values[0]
    if isinstance(first, list) and first:  # without guidance, the place of the negative prompt is empty or None
        if len(first) == 1:  # an item for each prompt
            return [item for value in values for item in value]
        return [_joined(layers, sides=sides) for layers in zip(*values, strict=True)]
    if isinstance(first, torch.Tensor) and first.dim() > 0:
        if sides:
            return interleave(values)
        if 1 in first.shape[:2]:  # some families stack hidden layers before the batch axis
            return torch.cat(list(values), first.shape.index(1))
    return first  # without a batch axis it is the same in all rows
