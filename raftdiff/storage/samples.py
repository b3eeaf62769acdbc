"""Store the samples, scores and selections of a run as Arrow and parquet files, which pandas and `datasets` can read.

    samples/round-0003/part-00000.arrow     scores/round-0003/<reward>-00000.parquet     selections/round-0003.parquet
    input_images/<SHA-256>                  the input images of the prompts

Scores are stored apart from the samples, by `sample_id`, so scoring again never rewrites an image. Each file
has its own SHA-256 in its metadata. One that does not match it is ignored with a warning.
"""

from __future__ import annotations

import logging
import math
import re
from collections.abc import Collection, Iterable, Iterator, Sequence
from itertools import chain
from pathlib import Path
from urllib.parse import quote, unquote

import pyarrow as pa
import pyarrow.parquet as pq

from raftdiff.core.errors import DataError
from raftdiff.core.layout import RunPaths
from raftdiff.core.types import Example, JsonObject, Sample

from .checksums import CHECKSUM_PLACEHOLDER, add_checksum, read_verified
from .file_errors import RESTORE_HINT, wrap_read_errors
from .files import read_file, remove, write_file
from .images import read_image_bytes
from .sample_shards import extract_rows, list_shard, list_unwritten_shard, read_tensors, to_arrow

logger = logging.getLogger(__name__)

SCORES_SCHEMA = pa.schema({"sample_id": pa.string(), "value": pa.float64()})
CLASS_COLUMN = "class"  # only in the scores of a reward that assigns classes
SELECTION_SCHEMA = pa.schema(
    {
        "sample_id": pa.string(),
        "part": pa.int32(),  # the index of the shard in round `sampled_round`
        "weight": pa.float64(),
        "step": pa.int32(),
        "sampled_round": pa.int32(),
        "others": pa.list_(  # the other samples of a group
            pa.struct({"sample_id": pa.string(), "part": pa.int32(), "weight": pa.float64()})
        ),
    }
)

_ROUND_NAME = re.compile(r"round-(\d{4,})")
_SHARD_NAME = re.compile(r"(.+)-(\d{5,})\.(?:arrow|parquet)")


class SampleStore:
    """The samples, scores and selections of one run.

    Images, latents, texts and tokens are read back exactly as they were written. All writes are atomic and raise
    StorageError if the disk is full. Writing a shard again replaces it.

    Args:
        run_folder: the folder that contains `samples`, `scores` and `selections`.
    """

    def __init__(self, run_folder: Path) -> None:
        self.paths = RunPaths(run_folder)
        self._verified: dict[Path, tuple[int, int]] = {}
        """The size and modification time of each shard when its checksum was verified."""

    # -- samples --------------------------------------------------------------------------------------------------

    def write_samples(self, round: int, shard: int, samples: Sequence[Sample]) -> list[Sample]:
        """Write one shard of a round's samples.

        Args:
            round: the number of the round.
            shard: the index of the shard.
            samples: samples on the CPU. Images are uint8 [3, height, width], latents float32 of any shape.

        Returns:
            The samples as `list_samples` returns them, with their tensors left on disk.
        """
        self._store_input_images(samples)
        return list_shard(self._write_shard(round, shard, to_arrow(round, samples)), shard)

    def locate_samples(self, round: int, shard: int, samples: Sequence[Sample]) -> list[Sample]:
        """Return what `write_samples` will for the same arguments, but store only the input images of the prompts.

        Args:
            round: the number of the round.
            shard: the index of the shard.
            samples: samples on the CPU.
        """
        self._store_input_images(samples)
        return list_unwritten_shard(self._shard_path(round, shard), shard, round, samples)

    def copy_samples(self, round: int, shard: int, samples: Sequence[Sample]) -> None:
        """Write one shard from samples that are stored already, without decoding their images.

        Args:
            round: the number of the round, which must be theirs.
            shard: the index of the shard.
            samples: one or more samples that were listed from a single shard of any store.
        """
        locations = [sample.location for sample in samples if sample.location]
        [file] = {location.file for location in locations}
        self._store_input_images(samples)
        with wrap_read_errors(str(file)):
            content = extract_rows(file, [location.row for location in locations])
        self._write_shard(round, shard, content)

    def _write_shard(self, round: int, shard: int, content: bytes) -> Path:
        path = self._shard_path(round, shard)
        write_file(path, add_checksum(path, content))
        return path

    def _store_input_images(self, samples: Sequence[Sample]) -> None:
        """Copy the input images into the store, so that the samples can be read without the user's files."""
        for sample in samples:
            for image in chain.from_iterable(sample.prompt.input_images.values()):
                path = self.paths.input_images / image.sha256
                if not path.exists():
                    write_file(path, read_image_bytes(image))

    def shards(self, round: int) -> list[int]:
        """Return the indices of a round's shards, in order, without verifying the files.

        Args:
            round: the number of the round.
        """
        folder = _get_round_path(self.paths.samples, round)
        return [shard for _, shard, _ in _list_shard_files(folder, "part-*.arrow")]

    def list_shard(self, round: int, shard: int) -> list[Sample] | None:
        """Verify one shard and list its samples.

        Args:
            round: the number of the round.
            shard: the index of the shard.

        Returns:
            The samples as `list_samples` returns them, or None if the shard is missing or corrupt.
        """
        path = self._shard_path(round, shard)
        try:
            self._verify_shard(path)
            return list_shard(path, shard)
        except FileNotFoundError:
            return None
        except OSError as error:  # corrupt, a folder in its place, a disk that fails
            logger.warning("%s is ignored: %s", path, error.strerror)
            return None

    def list_samples(self, round: int) -> list[Sample]:
        """List the samples of a round without loading their tensors. Corrupt shards are skipped with a warning.

        Args:
            round: the number of the round.

        Returns:
            The samples in shard order. Their images, latents and trajectory states are on the meta device;
            `read_tensors` loads them.
        """
        return [sample for shard in self.shards(round) for sample in self.list_shard(round, shard) or []]

    def read_samples(self, round: int) -> list[Sample]:
        """Load all samples of a round into memory. For large rounds, use `list_samples` and `read_tensors`.

        Args:
            round: the number of the round.

        Returns:
            The samples of the intact shards, with their tensors on the CPU.
        """
        return read_tensors(self.list_samples(round))

    def rounds(self) -> list[int]:
        """List the rounds that have samples, in order. The samples may be corrupt."""
        folders = [path.name for path in self.paths.samples.glob("round-*")]
        rounds = sorted(int(match[1]) for match in map(_ROUND_NAME.fullmatch, folders) if match)
        return [round for round in rounds if self.shards(round)]

    # -- scores ---------------------------------------------------------------------------------------------------

    def write_scores(
        self,
        round: int,
        shard: int,
        reward_name: str,
        sample_ids: Sequence[str],
        values: Iterable[float | None],
        classes: Sequence[str | None] = (),
    ) -> None:
        """Write one shard of a reward's scores.

        Args:
            round: the round of the samples.
            shard: the index of the shard; see `next_score_shard`.
            reward_name: the name of the reward. It may contain any characters.
            sample_ids: the ids of the scored samples.
            values: the raw score of each, NaN if the reward failed, or None if it does not apply to the prompt.
            classes: if the reward assigns classes, that of each sample, or None if it has none.
        """
        path = _get_round_path(self.paths.scores, round) / f"{quote(reward_name, safe='')}-{shard:05d}.parquet"
        scores = [None if value is None else float(value) for value in values]
        table = pa.table([list(sample_ids), scores], schema=SCORES_SCHEMA)
        if classes:
            table = table.append_column(CLASS_COLUMN, pa.array(classes, pa.string()))
        write_table(path, table)

    def read_scores(self, round: int) -> dict[str, dict[str, float]]:
        """Read the raw scores of a round.

        Args:
            round: the round of the samples.

        Returns:
            The latest score by reward name and sample id. NaN means that every attempt failed, or that the reward does
            not apply. Samples that have not been given to a reward are absent.
        """
        scores: dict[str, dict[str, float]] = {}
        folder = _get_round_path(self.paths.scores, round)
        for name, table in read_shards(folder, "*.parquet"):
            reward_scores = scores.setdefault(unquote(name), {})
            sample_ids = table["sample_id"].to_pylist()
            values = table["value"].fill_null(math.nan).to_pylist()
            for sample_id, value in zip(sample_ids, values, strict=True):
                if sample_id not in reward_scores or not math.isnan(value):
                    reward_scores[sample_id] = value
        return scores

    def read_classes(self, round: int) -> dict[str, dict[str, str]]:
        """Read the classes that rewards have assigned to the samples of a round.

        Args:
            round: the round of the samples.

        Returns:
            The latest class by reward name and sample id. Samples without one are absent.
        """
        classes: dict[str, dict[str, str]] = {}
        for name, table in read_shards(_get_round_path(self.paths.scores, round), "*.parquet"):
            if CLASS_COLUMN in table.column_names:
                rows = zip(table["sample_id"].to_pylist(), table[CLASS_COLUMN].to_pylist(), strict=True)
                classes.setdefault(unquote(name), {}).update(row for row in rows if row[1] is not None)
        return classes

    def read_inapplicable(self, round: int) -> dict[str, set[str]]:
        """Find the samples of a round that each reward does not apply to.

        Args:
            round: the round of the samples.

        Returns:
            The sample ids by reward name.
        """
        sample_ids: dict[str, set[str]] = {}
        for name, table in read_shards(_get_round_path(self.paths.scores, round), "*.parquet"):
            null_ids = table["sample_id"].filter(table["value"].is_null()).to_pylist()
            sample_ids.setdefault(unquote(name), set()).update(null_ids)
        return sample_ids

    def next_score_shard(self, round: int, reward_name: str) -> int:
        """Return the index after a reward's last shard of scores, or 0 if it has none.

        Args:
            round: the round of the samples.
            reward_name: the name of the reward.
        """
        folder = _get_round_path(self.paths.scores, round)
        files = _list_shard_files(folder, "*.parquet")
        shards = [shard for name, shard, _ in files if unquote(name) == reward_name]
        return max(shards, default=-1) + 1

    def discard_scores(self, round: int, sample_ids: Collection[str]) -> None:
        """Delete the shards of scores that have any of these samples.

        Args:
            round: the round of the samples.
            sample_ids: the ids of samples that are generated again.
        """
        for _, _, path in _list_shard_files(_get_round_path(self.paths.scores, round), "*.parquet"):
            table = _read_table(path)
            if table is not None and any(sample_id in sample_ids for sample_id in table["sample_id"].to_pylist()):
                remove(path)

    # -- selections -----------------------------------------------------------------------------------------------

    def write_selection(self, round: int, examples: Sequence[Example], *, sampled_round: int) -> None:
        """Write the sample ids and weights of a round's training examples, in order.

        Args:
            round: the round that selected the examples.
            examples: the examples. Those with samples from elsewhere, such as the user's data, are not written.
            sampled_round: the round that generated their samples.
        """
        folder = _get_round_path(self.paths.samples, sampled_round)
        examples = [example for example in examples if _is_stored_in(example, folder)]
        # Column by column: with policy gradients, a selection has a row for each step of each sample.
        columns: dict[str, Iterable[object]] = {
            "sample_id": (example.sample.id for example in examples),
            "part": (_get_shard_index(example.sample) for example in examples),
            "weight": (float(example.weight) for example in examples),
            "step": (example.step for example in examples),
            "sampled_round": (sampled_round for _ in examples),
            "others": (_serialize_others(example) for example in examples),
        }
        arrays = [pa.array(columns[field.name], field.type, size=len(examples)) for field in SELECTION_SCHEMA]
        path = self._selection_path(round)
        write_table(path, pa.Table.from_arrays(arrays, schema=SELECTION_SCHEMA))

    def read_selection(self, round: int, rows: Sequence[int] | None = None) -> list[Example]:
        """Read the examples that `write_selection` wrote.

        Args:
            round: the round that selected them.
            rows: the indices of the examples to read, or None for all.

        Returns:
            The examples in order, with their tensors left on disk.

        Raises:
            DataError: the selection, or the shard of an example, is corrupt or missing.
        """
        table = self._read_selection(round)
        if rows is not None:
            table = table.take(rows)
        samples_by_shard: dict[tuple[int, int], dict[str, Sample]] = {}

        def find_sample(row: JsonObject, sampled_round: int) -> Sample:
            key = (sampled_round, row["part"])
            if key not in samples_by_shard:
                samples = self.list_shard(*key) or []
                samples_by_shard[key] = {sample.id: sample for sample in samples}
            if row["sample_id"] not in samples_by_shard[key]:
                raise DataError(f"{self._shard_path(*key)} is corrupt or missing; {RESTORE_HINT}")
            return samples_by_shard[key][row["sample_id"]]

        examples = []
        for row in table.to_pylist():
            sampled_round = row["sampled_round"]
            sample = find_sample(row, sampled_round)
            others = []
            for other in row["others"]:
                others.append(Example(sample=find_sample(other, sampled_round), weight=other["weight"]))
            examples.append(Example(sample=sample, weight=row["weight"], step=row["step"], others=tuple(others)))
        return examples

    def selection_size(self, round: int) -> int:
        """Return the number of examples in a selection.

        Args:
            round: the round that selected them.

        Raises:
            DataError: the selection is corrupt or missing.
        """
        return len(self._read_selection(round))

    def discard_samples(self, round: int, selections: Collection[int]) -> None:
        """Delete the samples of a round that were not selected.

        Args:
            round: the round of the samples.
            selections: the rounds whose selected samples are kept.

        Raises:
            DataError: as in `read_selection`.
        """
        selected = chain.from_iterable(map(self.read_selection, selections))
        selected_ids = {sample.id for example in selected for sample in example.samples}
        for shard in self.shards(round):
            samples = self.list_shard(round, shard) or []
            kept = [sample for sample in samples if sample.id in selected_ids]
            if not kept:
                remove(self._shard_path(round, shard))
            elif len(kept) < len(samples):
                self.copy_samples(round, shard, kept)

    def _read_selection(self, round: int) -> pa.Table:
        path = self._selection_path(round)
        table = _read_table(path)
        if table is None:
            raise DataError(
                f"{path} is corrupt or missing, and a new selection would change the adapter; {RESTORE_HINT}"
            )
        return table

    # -- files ----------------------------------------------------------------------------------------------------

    def copy_round(self, source: SampleStore, round: int) -> None:
        """Copy the samples and scores of a round from another store, with its input images.

        Args:
            source: the store to copy from.
            round: the number of the round, in both stores.
        """
        folders = (
            _get_round_path(source.paths.samples, round),
            _get_round_path(source.paths.scores, round),
            source.paths.input_images,
        )
        for folder in folders:
            for file in sorted(folder.glob("[!.]*")):  # hidden files are unfinished writes
                target = self.paths.folder / file.relative_to(source.paths.folder)
                write_file(target, read_file(file))

    def discard_round(self, round: int) -> None:
        """Delete everything stored for a round. The samples go last, because the other files depend on them.

        Args:
            round: the number of the round.
        """
        for path in (
            self._selection_path(round),
            _get_round_path(self.paths.scores, round),
            _get_round_path(self.paths.samples, round),
        ):
            remove(path)

    def _shard_path(self, round: int, shard: int) -> Path:
        return _get_round_path(self.paths.samples, round) / f"part-{shard:05d}.arrow"

    def _selection_path(self, round: int) -> Path:
        return _get_round_path(self.paths.selections, round).with_suffix(".parquet")

    def _verify_shard(self, path: Path) -> None:
        """Raise OSError if a shard does not match its checksum. An unchanged file is read only once."""
        status = path.stat()
        state = status.st_size, status.st_mtime_ns
        if self._verified.get(path) != state:
            read_verified(path)
            self._verified[path] = state


def open_evaluation_store(run_folder: Path, guidance_scale: float) -> SampleStore:
    """Open the store of a run's evaluation samples. Its round 0 has those of the base model."""
    return SampleStore(RunPaths(run_folder).evaluation_at(guidance_scale))


def open_seeds_store(run_folder: Path, guidance_scale: float, strength: float = 1.0) -> SampleStore:
    """Open the store of the many seeds of one prompt that a report shows. Its round 0 has those of the base model."""
    return open_evaluation_store(RunPaths(run_folder).final_part("seeds", strength), guidance_scale)


def open_baseline_store(run_folder: Path) -> SampleStore:
    """Open the store of the base model's samples for `ReferenceReward.set_baseline`. It has only round 0."""
    return SampleStore(RunPaths(run_folder).baseline)


def _get_round_path(folder: Path, round: int) -> Path:
    return folder / f"round-{round:04d}"


def _is_stored_in(example: Example, folder: Path) -> bool:
    return all(sample.location and sample.location.file.parent == folder for sample in example.samples)


def _serialize_others(example: Example) -> list[JsonObject]:
    return [
        {"sample_id": other.sample.id, "part": _get_shard_index(other.sample), "weight": float(other.weight)}
        for other in example.others
    ]


def _get_shard_index(sample: Sample) -> int:
    assert sample.location is not None
    return sample.location.shard


def _list_shard_files(folder: Path, pattern: str) -> list[tuple[str, int, Path]]:
    """Return the prefix, index and path of each file named `<prefix>-<index>`, sorted."""
    files = []
    for path in folder.glob(pattern):
        match = _SHARD_NAME.fullmatch(path.name)
        if match:
            prefix, index = match.groups()
            files.append((prefix, int(index), path))
    return sorted(files)


def write_table(path: Path, table: pa.Table) -> None:
    """Write a parquet file atomically, with an embedded checksum.

    Args:
        path: the file.
        table: its content. The checksum replaces the metadata of the schema.

    Raises:
        StorageError: the file cannot be written.
    """
    sink = pa.BufferOutputStream()
    pq.write_table(table.replace_schema_metadata({"sha256": CHECKSUM_PLACEHOLDER}), sink, compression="zstd")
    content = add_checksum(path, sink.getvalue().to_pybytes())
    write_file(path, content)


def read_shards(folder: Path, pattern: str) -> Iterator[tuple[str, pa.Table]]:
    """Read the files `<prefix>-<index>.parquet` that `write_table` wrote. Corrupt ones are skipped with a warning.

    Yields:
        The prefix and the table of each file, sorted by prefix and index.
    """
    for name, _, path in _list_shard_files(folder, pattern):
        table = _read_table(path)
        if table is not None:
            yield name, table


def _read_table(path: Path) -> pa.Table | None:
    """Read a table that `write_table` wrote. Returns None, with a warning, if it is corrupt or missing."""
    try:
        # `pq.read_table` would import pandas. Waiting for threads takes longer than decoding these small tables.
        return pq.ParquetFile(pa.BufferReader(read_verified(path)), pre_buffer=False).read(use_threads=False)
    except OSError as error:
        logger.warning("%s is ignored: %s", path, error.strerror)
        return None
