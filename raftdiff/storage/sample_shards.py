"""Shards of a round's samples: Arrow files that can be listed without reading any tensor.

The files are not compressed, so one sample can be read without the others. Compression would gain little: images are
stored as PNG, and noise does not compress.
"""

from __future__ import annotations

import io
import json
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import fields, replace
from functools import lru_cache
from pathlib import Path

import numpy as np
import pyarrow as pa
import torch

from raftdiff.core.errors import DataError
from raftdiff.core.layout import RunPaths
from raftdiff.core.types import (
    Completion,
    Example,
    InputImage,
    JsonObject,
    Prompt,
    Sample,
    SampleLocation,
    Trajectory,
)

from .checksums import CHECKSUM_PLACEHOLDER
from .file_errors import RESTORE_HINT
from .images import from_png, to_png

MAX_ENCODING_THREADS = 8  # a large GPU generates images about as fast as one core compresses them

INDEX_SCHEMA = pa.schema(
    {
        "sample_id": pa.string(),
        "round": pa.int32(),
        "prompt_id": pa.string(),
        "prompt": pa.string(),
        "prompt_messages": pa.string(),  # JSON
        "prompt_metadata": pa.string(),  # JSON
        "input_images": pa.string(),  # JSON: the SHA-256, height and width of each, by the argument that takes it
        "seed": pa.uint64(),
        "image_shape": pa.list_(pa.int32()),
        "latents_shape": pa.list_(pa.int32()),
        "original_size": pa.list_(pa.int32()),  # of a user's image
        "prediction_norm": pa.float64(),
        "text": pa.string(),
        "trajectory": pa.struct(
            {
                "times": pa.list_(pa.float32()),
                "log_prob": pa.list_(pa.float32()),
                "noise_level": pa.float64(),
                "guidance_scale": pa.float64(),
            }
        ),
        "completion": pa.struct(
            {
                "tokens": pa.list_(pa.int64()),
                "log_prob": pa.list_(pa.float32()),
                "temperature": pa.float64(),
                "finished": pa.bool_(),
                "value": pa.list_(pa.float32()),
                "reference_log_prob": pa.list_(pa.float32()),
            }
        ),
        "invalid_reason": pa.string(),
    }
)
TENSOR_SCHEMA = pa.schema(
    {
        "image": pa.struct({"bytes": pa.binary(), "path": pa.string()}),  # from `to_png`
        "latents": pa.binary(),  # float32, little-endian, row-major
        "states": pa.large_binary(),  # of the trajectory, in the same way, [T + 1, *latents_shape]
    }
)
SHARD_SCHEMA = pa.schema(
    [*INDEX_SCHEMA, *TENSOR_SCHEMA],
    # Tells `datasets` that this column has images. It infers the types of the others.
    metadata={
        "huggingface": json.dumps({"info": {"features": {"image": {"_type": "Image"}}}}),
        "sha256": CHECKSUM_PLACEHOLDER,
    },
)


def to_arrow(round: int, samples: Sequence[Sample]) -> bytes:
    """Serialize samples as a shard.

    Args:
        round: the round that they were sampled in.
        samples: samples with their tensors on the CPU. Of an image on the meta device, only the shape is written.
    """
    with ThreadPoolExecutor(MAX_ENCODING_THREADS, thread_name_prefix="encode") as executor:
        encoded = executor.map(_encode_tensors, samples)
        rows = [_to_index_row(round, sample) | tensors for sample, tensors in zip(samples, encoded, strict=True)]
    return _serialize(pa.RecordBatch.from_pylist(rows, schema=SHARD_SCHEMA))


def extract_rows(file: Path, rows: Sequence[int]) -> bytes:
    """Serialize some rows of a shard as `to_arrow` does, without decoding their images."""
    return _serialize(_map_shard(file).take(rows))


def _serialize(batch: pa.RecordBatch) -> bytes:
    content = io.BytesIO()
    with pa.ipc.new_file(content, batch.schema.with_metadata(SHARD_SCHEMA.metadata)) as file:
        file.write_batch(batch)
    return content.getvalue()


def list_shard(file: Path, shard: int) -> list[Sample]:
    """List the samples of a shard, without verifying it. Their tensors are on the meta device; see `read_tensors`."""
    return _list_index(_map_shard(file).drop_columns(TENSOR_SCHEMA.names), file, shard)


def list_unwritten_shard(file: Path, shard: int, round: int, samples: Sequence[Sample]) -> list[Sample]:
    """Return what `list_shard` will, once the file holds these samples."""
    rows = [_to_index_row(round, sample) for sample in samples]
    return _list_index(pa.RecordBatch.from_pylist(rows, schema=INDEX_SCHEMA), file, shard)


def _list_index(index: pa.RecordBatch, file: Path, shard: int) -> list[Sample]:
    prompts: dict[tuple[str, ...], Prompt] = {}  # samples of one prompt share the object, to save memory
    samples = []
    for row_number, row in enumerate(index.to_pylist()):
        location = SampleLocation(file, shard, row_number)
        key = (row["prompt"], row["prompt_messages"], row["prompt_metadata"], row["input_images"])
        if key not in prompts:
            prompts[key] = _to_prompt(row, location)
        samples.append(_to_sample(row, prompts[key], location))
    return samples


def list_tensors(sample: Sample) -> list[torch.Tensor]:
    """Return the image, the latents and the trajectory states that a sample has, whether they are loaded or not."""
    states = sample.trajectory.states if sample.trajectory else None
    return [tensor for tensor in (sample.image, sample.latents, states) if tensor is not None]


def count_bytes(sample: Sample) -> int:
    """Return the memory that the tensors of a sample take when they are loaded."""
    return sum(tensor.nbytes for tensor in list_tensors(sample))


def read_tensors(samples: Sequence[Sample], *, images: bool = True) -> list[Sample]:
    """Load the tensors of listed samples from disk. Pass one batch at a time to keep memory bounded.

    Args:
        samples: samples from a `SampleStore`. Tensors that are already in memory are kept.
        images: whether to read the images too. Training needs only latents and trajectories.

    Returns:
        Copies of the samples with their tensors on the CPU: uint8 images, and float32 latents and trajectory states.

    Raises:
        DataError: a file was corrupted or removed after the samples were listed.
    """
    open_shards: dict[Path, pa.RecordBatch] = {}
    return [_read_sample(sample, open_shards, images) for sample in samples]


def read_examples(examples: Sequence[Example]) -> list[Example]:
    """Load the latents and trajectories of training examples from disk.

    Returns:
        Copies of the examples with these tensors on the CPU, also in `others`. Images are not read.

    Raises:
        DataError: as in `read_tensors`.
    """
    samples = iter(read_tensors([sample for example in examples for sample in example.samples], images=False))
    loaded = []
    for example in examples:
        sample = next(samples)
        others = tuple(replace(other, sample=next(samples)) for other in example.others)
        loaded.append(replace(example, sample=sample, others=others))
    return loaded


def _map_shard(file: Path) -> pa.RecordBatch:
    """Map a shard into memory until the result is freed. Values are read from disk when they are accessed."""
    with pa.memory_map(str(file)) as source:
        # Given the file and not its buffer, Arrow waits for an I/O thread, which is slow when all cores are busy.
        return pa.ipc.open_file(source.read_buffer()).get_batch(0)


def _read_sample(sample: Sample, open_shards: dict[Path, pa.RecordBatch], images: bool) -> Sample:
    image = sample.image
    latents = sample.latents
    trajectory = sample.trajectory
    if images and image is not None and image.is_meta:
        image = _read_tensor(sample, "image", image.shape, open_shards)
    if latents is not None and latents.is_meta:
        latents = _read_tensor(sample, "latents", latents.shape, open_shards)
    if trajectory is not None and trajectory.states.is_meta:
        states = _read_tensor(sample, "states", trajectory.states.shape, open_shards)
        trajectory = replace(trajectory, states=states)
    return replace(sample, image=image, latents=latents, trajectory=trajectory)


def _read_tensor(
    sample: Sample, name: str, shape: Sequence[int], open_shards: dict[Path, pa.RecordBatch]
) -> torch.Tensor:
    """Read the column `name` of a sample, and add its memory-mapped file to `open_shards`."""
    location = sample.location
    assert location is not None
    try:
        if location.file not in open_shards:
            open_shards[location.file] = _map_shard(location.file)
        column = open_shards[location.file].column(name)
        if name == "image":
            return from_png(column.field("bytes")[location.row].as_py(), shape)
        values = np.frombuffer(column[location.row].as_buffer(), "<f4")
        return torch.from_numpy(values.astype(np.float32)).view(*shape)  # `astype` copies out of the mapped file
    except (OSError, ValueError, LookupError) as error:  # ValueError: pyarrow's, for a corrupt file
        raise DataError(
            f"{location.file} was corrupted or removed while the run was using it; {RESTORE_HINT}"
        ) from error


# ---------------------------------------------------------------------------------------------- rows and samples


@lru_cache(maxsize=64)
def _get_meta_tensor(shape: tuple[int, ...], dtype: torch.dtype) -> torch.Tensor:
    """Return a tensor without data, which all samples of this shape share."""
    return torch.empty(shape, dtype=dtype, device="meta")


@lru_cache(maxsize=64)
def _get_timesteps(times: tuple[float, ...]) -> torch.Tensor:
    """Return the timesteps of a trajectory, which all samples of a round share."""
    return torch.tensor(times)


def _to_index_row(round: int, sample: Sample) -> JsonObject:
    image = sample.image
    latents = sample.latents
    trajectory = sample.trajectory
    assert image is None or image.dtype == torch.uint8
    assert latents is None or latents.dtype == torch.float32
    assert trajectory is None or trajectory.states.dtype == torch.float32
    input_images = {}
    for argument, files in sample.prompt.input_images.items():
        input_images[argument] = [(file.sha256, *file.size) for file in files]
    return {
        "sample_id": sample.id,
        "round": round,
        "prompt_id": sample.prompt.id,
        "prompt": sample.prompt.text,
        "prompt_messages": json.dumps(sample.prompt.messages, ensure_ascii=False),
        "prompt_metadata": json.dumps(dict(sample.prompt.metadata), ensure_ascii=False),
        "input_images": json.dumps(input_images),
        "seed": sample.seed,
        "image_shape": None if image is None else list(image.shape),
        "latents_shape": None if latents is None else list(latents.shape),
        "original_size": sample.original_size,
        "prediction_norm": sample.prediction_norm,
        "text": sample.text,
        "trajectory": _to_struct(trajectory),
        "completion": _to_struct(sample.completion),
        "invalid_reason": sample.invalid_reason,
    }


def _encode_tensors(sample: Sample) -> JsonObject:
    image = sample.image
    return {
        "image": None if image is None or image.is_meta else {"bytes": to_png(image), "path": f"{sample.id}.png"},
        "latents": None if sample.latents is None else _to_bytes(sample.latents),
        "states": None if sample.trajectory is None else _to_bytes(sample.trajectory.states),
    }


def _to_prompt(row: JsonObject, location: SampleLocation) -> Prompt:
    input_images = {}
    for argument, entries in json.loads(row["input_images"]).items():
        input_images[argument] = tuple(_to_input_image(location, *entry) for entry in entries)
    return Prompt(
        text=row["prompt"],
        messages=tuple(json.loads(row["prompt_messages"] or "[]")),
        metadata=json.loads(row["prompt_metadata"]),
        input_images=input_images,
    )


def _to_sample(row: JsonObject, prompt: Prompt, location: SampleLocation) -> Sample:
    """Convert a row to a sample whose large tensors are on the meta device."""
    image_shape = row["image_shape"]
    latents_shape = row["latents_shape"]
    trajectory = row["trajectory"]
    return Sample(
        id=row["sample_id"],
        prompt=prompt,
        seed=row["seed"],
        image=None if image_shape is None else _get_meta_tensor(tuple(image_shape), torch.uint8),
        latents=None if latents_shape is None else _get_meta_tensor(tuple(latents_shape), torch.float32),
        original_size=None if row["original_size"] is None else tuple(row["original_size"]),
        prediction_norm=row["prediction_norm"],
        text=row["text"],
        completion=None if row["completion"] is None else _to_completion(row["completion"]),
        trajectory=None if trajectory is None else _to_trajectory(trajectory, latents_shape),
        invalid_reason=row["invalid_reason"],
        location=location,
    )


def _to_input_image(location: SampleLocation, sha256: str, height: int, width: int) -> InputImage:
    # The shard is `<store>/samples/<round>/<file>`, and the image is `<store>/input_images/<sha256>`.
    file = RunPaths(location.file.parents[2]).input_images / sha256
    return InputImage(file=file, sha256=sha256, size=(height, width))


def _to_struct(record: Trajectory | Completion | None) -> JsonObject | None:
    """Convert a dataclass to the value of an Arrow struct."""
    if record is None:
        return None
    struct = {}
    for field in fields(record):
        if field.name == "states":  # they have their own column
            continue
        value = getattr(record, field.name)
        if isinstance(value, torch.Tensor):
            value = value.tolist()
        struct[field.name.removesuffix("_T")] = value
    return struct


def _to_trajectory(trajectory: JsonObject, latents_shape: Sequence[int]) -> Trajectory:
    return Trajectory(
        states=_get_meta_tensor((len(trajectory["times"]), *latents_shape), torch.float32),
        times=_get_timesteps(tuple(trajectory["times"])),
        log_prob_T=torch.tensor(trajectory["log_prob"]),
        noise_level=trajectory["noise_level"],
        guidance_scale=trajectory["guidance_scale"],
    )


def _to_completion(row: JsonObject) -> Completion:
    value = row["value"]
    reference = row["reference_log_prob"]
    return Completion(
        tokens_T=torch.tensor(row["tokens"], dtype=torch.int64),
        log_prob_T=torch.tensor(row["log_prob"], dtype=torch.float32),
        temperature=row["temperature"],
        finished=row["finished"],
        value_T=None if value is None else torch.tensor(value, dtype=torch.float32),
        reference_log_prob_T=None if reference is None else torch.tensor(reference, dtype=torch.float32),
    )


def _to_bytes(tensor: torch.Tensor) -> bytes:
    return tensor.numpy().astype("<f4", copy=False).tobytes()
