"""Record the outputs of a pipeline's `encode_prompt` for each prompt, and replay them for any batch."""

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
"""The texts of one row of a batch by argument name, such as `prompt` and `negative_prompt`."""

GUIDANCE_THRESHOLDS = {
    "do_classifier_free_guidance": 0,  # SD, SDXL, SD3 and most others
    "guidance_scale": 1,  # Bria FIBO
}
"""Arguments of `encode_prompt` that make it encode the negative prompt too, and the values above which they do."""
NON_KEY_ARGUMENTS = (*GUIDANCE_THRESHOLDS, "batch_size")
"""Arguments of `encode_prompt` that are left out of cache keys."""


class PromptCache:
    """A cache of the outputs of `encode_prompt` for each prompt, kept on the CPU.

    The other arguments of `encode_prompt`, such as the number of tokens, are part of the key.

    Args:
        signature: the signature of the pipeline's `encode_prompt`.
        batched: whether `encode_prompt` is faster for a batch than for its prompts one by one.
        trains_encoders: whether the text encoders are trained or switch LoRAs. Encodings are then cached for a single
            call only, and may have gradients.
    """

    def __init__(self, signature: inspect.Signature, *, batched: bool = True, trains_encoders: bool = False):
        self.identify_lora: Callable[[], str] = str
        """Returns a hash of the frozen LoRA that the text encoders apply now, or "". A policy replaces it."""
        self._batched = batched
        self._signature = signature
        self._last_batch_size = 1
        self._guidance_argument = next((name for name in GUIDANCE_THRESHOLDS if name in signature.parameters), None)
        self.trains_encoders = trains_encoders
        self.negative_by_second_call = self._guidance_argument is None
        """Whether the pipeline encodes the negative prompt in a second call, like any prompt (FLUX, Qwen-Image)."""
        self.reset()

    def reset(self, folder: Path | None = None) -> None:
        """Forget the encodings in memory. With a `folder`, share them there with other runs and processes."""
        self.encodings = EncodingCache(folder)
        self._row_encoders: dict[tuple, _RowEncoder] = {}

    def replay(self, encode: Callable[..., Any], device: torch.device, /, *args, **kwargs) -> Any:
        """Compute `encode(*args, **kwargs)` from the cache, encoding only the prompts that are new.

        On a CPU, prompts are encoded one at a time, because batching could change the bits of a row there.

        Args:
            encode: the pipeline's original `encode_prompt`.
            device: the device that the pipeline computes on.
            *args: positional arguments of `encode`.
            **kwargs: keyword arguments of `encode`. However it is passed, a prompt that is None gets the encoding of
                its negative prompt.

        Returns:
            The outputs of `encode` for the batch, on `device`.

        Raises:
            RaggedBatchError: the encodings have different lengths.
        """
        bound = self._signature.bind(*args, **kwargs)
        bound.apply_defaults()
        arguments = bound.arguments
        if isinstance(arguments["prompt"], str):  # one negative prompt for all rows of the previous call
            arguments["prompt"] = [arguments["prompt"]] * self._last_batch_size
        self._last_batch_size = len(arguments["prompt"])
        guidance_argument = self._guidance_argument
        guided = guidance_argument is not None and arguments[guidance_argument] > GUIDANCE_THRESHOLDS[guidance_argument]

        def encode_rows(*rows: Texts, guided: bool) -> tuple:
            """Call `encode` with the texts of these rows and the other arguments unchanged."""
            overrides: dict[str, Any] = {}
            for name in rows[0]:
                overrides[name] = [row[name] for row in rows]
            if guidance_argument is not None:
                threshold = GUIDANCE_THRESHOLDS[guidance_argument]
                overrides[guidance_argument] = threshold + 1 if guided else threshold
            if "batch_size" in arguments:  # HunyuanImage
                overrides["batch_size"] = len(rows)
            call = inspect.BoundArguments(self._signature, OrderedDict(arguments, **overrides))
            # Trained encoders run outside of the autocast of training, as they do in sampling.
            context = torch.autocast(device.type, enabled=False) if self.trains_encoders else torch.no_grad()
            with context:
                outputs = encode(*call.args, **call.kwargs)
            if not isinstance(outputs, tuple):
                outputs = (outputs,)
            return outputs if self.trains_encoders else move_to_device(outputs, torch.device("cpu"))

        row_encoder = self._get_row_encoder(_extract_settings(arguments))
        rows = _extract_rows(arguments)
        if self._batched and device.type != "cpu":
            row_encoder.prefill(encode_rows, rows)
        encoded_rows = [row_encoder.encode_row(encode_rows, row, guided) for row in rows]
        branches_in_batch = guided and not row_encoder.has_negative_outputs
        batch = collate_rows(encoded_rows, branches_in_batch=branches_in_batch)
        outputs = move_to_device(batch, device)
        return outputs if len(outputs) > 1 else outputs[0]

    def _get_row_encoder(self, settings: tuple) -> _RowEncoder:
        if self.trains_encoders:
            return _RowEncoder(EncodingCache(), settings)
        if lora := self.identify_lora():
            settings = (*settings, ("lora", lora))
        return self._row_encoders.setdefault(settings, _RowEncoder(self.encodings, settings))


def _extract_rows(arguments: dict[str, Any]) -> list[Texts]:
    """Transpose the lists of prompts among the arguments of `encode_prompt` to one dictionary per row."""
    columns = {name: value for name, value in arguments.items() if "prompt" in name and isinstance(value, list)}
    return [dict(zip(columns, texts, strict=True)) for texts in zip(*columns.values(), strict=True)]


def _extract_settings(arguments: dict[str, Any]) -> tuple:
    """Return the (name, value) pairs of the arguments that belong in a cache key, other than the prompts."""
    settings: list[tuple[str, object]] = []
    for name, value in arguments.items():
        if "prompt" in name or name in NON_KEY_ARGUMENTS:
            continue
        if isinstance(value, (bool, int, float, str)):
            settings.append((name, value))
    if arguments.get("image") is not None:  # Qwen-Image-Edit and others encode the input image with the prompt
        settings.append(("image", content_hash(arguments["image"])))
    return tuple(settings)


class _RowEncoder:
    """Cached encoding of single rows, for fixed values of the other arguments of `encode_prompt`.

    With guidance, `encode_prompt` also returns outputs for the negative prompt. Without guidance, these are None or
    empty, which identifies them whatever the family calls them. The positive and the negative outputs are cached
    separately and recombined. So a negative prompt is encoded only once, together with the empty prompt.

    The `encode` argument of the methods takes rows and `guided`, and returns the outputs of `encode_prompt`.
    """

    def __init__(self, cache: EncodingCache, settings: tuple) -> None:
        self._cache = cache
        self._settings = settings
        self._negative_mask: list[bool] = []
        """For each output, whether it belongs to the negative prompt. Empty until a prompt has been encoded."""
        self._pads_to_fixed_length = True
        """False once a batch has shown that the shape of the outputs depends on the prompts."""

    @property
    def has_negative_outputs(self) -> bool:
        """Whether the negative prompt has separate outputs. Some families return both branches in one tensor."""
        return any(self._negative_mask)

    def prefill(self, encode: Callable[..., tuple], rows: Sequence[Texts]) -> None:
        """Encode and cache the new prompts of these rows in one batch, unless batching changes their encodings.

        It does not if the empty prompt alone has the shape of a row of the batch: every prompt is then padded to that
        length, regardless of the others.
        """
        rows_by_key = {self._make_key("prompt", row): row for row in rows if row["prompt"] is not None}
        new_rows = {key: row for key, row in rows_by_key.items() if self._cache.get(key) is None}
        if len(new_rows) < 2 or not self._pads_to_fixed_length:
            return
        empty_outputs = self._encode_positive(encode, dict.fromkeys(rows[0], ""))
        batch_outputs = encode(*new_rows.values(), guided=False)
        columns = []
        for batch_output, empty_output in zip(batch_outputs, empty_outputs, strict=True):
            column = _split_batch(batch_output, empty_output, len(new_rows))
            if column is None:
                self._pads_to_fixed_length = False
                return
            columns.append(column)
        for key, outputs in zip(new_rows, zip(*columns, strict=True), strict=True):
            self._cache.add(key, outputs)

    def encode_row(self, encode: Callable[..., tuple], row: Texts, guided: bool) -> tuple:
        """Return the outputs of `encode_prompt` for one row. A prompt that is None selects the negative prompt."""
        unconditional = row["prompt"] is None
        if not self._negative_mask and (guided or unconditional):  # encode any prompt to find the negative outputs
            self._encode_positive(encode, dict.fromkeys(row, "") if unconditional else row)
        if not self.has_negative_outputs:
            if unconditional:
                row = row | {"prompt": row.get("negative_prompt") or ""}
            return self._encode_jointly(encode, row) if guided else self._encode_positive(encode, row)
        if unconditional:
            return self._encode_unconditional(encode, row)

        positive = self._encode_positive(encode, row)
        if not guided:
            return positive
        negative = self._encode_negative(encode, row)
        if _get_lengths(positive) != _get_lengths(negative) and self._pads_jointly(encode, row, negative):
            return self._encode_jointly(encode, row)
        remaining = iter(negative)
        outputs = []
        for output, is_negative in zip(positive, self._negative_mask, strict=True):
            outputs.append(next(remaining) if is_negative else output)
        return tuple(outputs)

    def _encode_positive(self, encode: Callable[..., tuple], row: Texts) -> tuple:
        """Return the outputs without guidance, and update the mask of the negative outputs."""
        outputs = self._cache.get_or_encode(self._make_key("prompt", row), lambda: encode(row, guided=False))
        self._negative_mask = [output is None or (isinstance(output, list) and not output) for output in outputs]
        return outputs

    def _encode_negative(self, encode: Callable[..., tuple], row: Texts) -> tuple:
        """Return only the outputs that belong to the negative prompt."""
        negative_texts = {name: text for name, text in row.items() if name.startswith("negative")}
        empty_row = _clear_positive_texts(row)

        def encode_with_empty_prompt() -> tuple:
            outputs = encode(empty_row, guided=True)
            positive = []
            for output, is_negative in zip(outputs, self._negative_mask, strict=True):
                positive.append(None if is_negative else output)
            self._cache.add(self._make_key("prompt", empty_row), tuple(positive))
            return self._select_negative(outputs)

        return self._cache.get_or_encode(self._make_key("negative", negative_texts), encode_with_empty_prompt)

    def _encode_jointly(self, encode: Callable[..., tuple], row: Texts) -> tuple:
        """Return the outputs with guidance, from one call for the prompt and its negative prompt."""
        return self._cache.get_or_encode(self._make_key("both", row), lambda: encode(row, guided=True))

    def _encode_unconditional(self, encode: Callable[..., tuple], row: Texts) -> tuple:
        """Return the outputs without guidance, with those of the negative prompt in place of the positive ones."""
        negative = list(self._encode_negative(encode, row))
        outputs = []
        if len(negative) == self._negative_mask.count(False):
            for is_negative in self._negative_mask:
                outputs.append(None if is_negative else negative.pop(0))
            return tuple(outputs)
        # Some outputs are shared by both branches. Take those from the empty prompt, and match the others by `ndim`.
        for output in self._encode_positive(encode, _clear_positive_texts(row)):
            if negative and _get_ndim(output) == _get_ndim(negative[0]):
                outputs.append(negative.pop(0))
            else:
                outputs.append(output)
        return tuple(outputs)

    def _pads_jointly(self, encode: Callable[..., tuple], row: Texts, negative: tuple) -> bool:
        """Return True if both branches are padded to a common length (Bria FIBO), so neither can be encoded alone."""

        def compare_lengths() -> tuple[bool]:
            joint_negative = self._select_negative(self._encode_jointly(encode, row))
            return (_get_lengths(joint_negative) != _get_lengths(negative),)

        [lengths_differ] = self._cache.get_or_encode(self._make_key("one length", {}), compare_lengths)
        return bool(lengths_differ)

    def _select_negative(self, outputs: tuple) -> tuple:
        return tuple(output for output, is_negative in zip(outputs, self._negative_mask, strict=True) if is_negative)

    def _make_key(self, entry_type: str, texts: Texts) -> tuple:
        return (entry_type, *texts.items(), *self._settings)


def _clear_positive_texts(row: Texts) -> Texts:
    return {name: text if name.startswith("negative") else "" for name, text in row.items()}


def _split_batch(batch_output: Any, single_output: Any, batch_size: int) -> list[Any] | None:
    """Split an output for a batch into rows. Return None if they differ in shape from the output for one prompt."""
    if isinstance(single_output, torch.Tensor) and batch_output.shape != single_output.shape:
        if batch_output.shape != (batch_size, *single_output.shape[1:]):
            return None
        return [row.clone() for row in batch_output.split(1)]
    if isinstance(single_output, list) and single_output:
        if {row.shape for row in batch_output} != {single_output[0].shape}:
            return None
        return [[row] for row in batch_output]
    return [batch_output] * batch_size  # it has no batch axis


def _get_ndim(output: Any) -> int | None:
    return output.dim() if isinstance(output, torch.Tensor) else None


def _get_shapes(outputs: Iterable[Any]) -> tuple[torch.Size, ...]:
    return tuple(output.shape for output in outputs if isinstance(output, torch.Tensor))


def _get_lengths(outputs: Iterable[Any]) -> set[int]:
    """Return the sequence lengths, in tokens, of the embeddings among the outputs."""
    return {shape[-2] for shape in _get_shapes(outputs) if len(shape) > 2}


def collate_rows(rows: Sequence[tuple], *, branches_in_batch: bool = False) -> tuple:
    """Join the outputs of `encode_prompt` for single prompts.

    Args:
        rows: the outputs for each prompt.
        branches_in_batch: whether the batch axis of each row holds both guidance branches.

    Raises:
        RaggedBatchError: the encodings have different lengths.
    """
    check_shapes([_get_shapes(outputs) for outputs in rows])
    return tuple(_collate(values, branches_in_batch=branches_in_batch) for values in zip(*rows, strict=True))


def _collate(values: Sequence[Any], *, branches_in_batch: bool) -> Any:
    """Join one output of `encode_prompt` over the rows of a batch."""
    first = values[0]
    if isinstance(first, list) and first:  # without guidance, a negative output is an empty list or None
        if len(first) == 1:  # one item per prompt
            return [item for value in values for item in value]
        return [_collate(layer, branches_in_batch=branches_in_batch) for layer in zip(*values, strict=True)]
    if isinstance(first, torch.Tensor) and first.dim() > 0:
        if branches_in_batch:
            return interleave(values)
        if 1 in first.shape[:2]:  # HiDream stacks hidden layers before the batch axis
            return torch.cat(list(values), first.shape.index(1))
    return first  # it has no batch axis, and is the same in all rows
