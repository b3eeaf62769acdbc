"""The user's own examples: pictures with captions, texts, and preferences, in folders, JSON lines and parquet."""

from __future__ import annotations

import io
import json
import random
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq
from PIL import Image

from raftdiff.config.schema import DataConfig
from raftdiff.data.user_data import count_images, load_images, load_texts, read_folder

from .harness import Attempt, WrongResultError, mutate_bytes, mutate_tree

SIZE = {"sizes": [(8, 8)]}


def _own(path: Path) -> DataConfig:
    return DataConfig(path=str(path))


def _png(color: tuple[int, int, int]) -> bytes:
    file = io.BytesIO()
    Image.new("RGB", (8, 8), color).save(file, "PNG")
    return file.getvalue()


RED, BLUE = _png((255, 0, 0)), _png((0, 0, 255))
NAMED: dict[str, list[dict[str, Any]]] = {
    "pictures": [{"file_name": "a.png", "text": "red"}, {"file_name": "b.png", "caption": "blue"}],
    "pairs": [
        {"chosen": "a.png", "rejected": "b.png", "text": "red"},
        {"jpg_0": "a.png", "jpg_1": "b.png", "label_0": 0.5, "caption": "blue"},
        {"jpg_0": "a.png", "jpg_1": "b.png", "label_0": 1, "caption": "blue"},
    ],
    "texts": [{"prompt": "one", "completion": "1"}, {"prompt": "two", "completion": "2"}],
    "text pairs": [{"prompt": "one", "chosen": "1", "rejected": "2"}],
}
COLUMNS: dict[str, dict[str, list]] = {
    "pictures": {"image": [RED, BLUE], "text": ["red", "blue"]},
    "pairs": {"jpg_0": [RED, BLUE], "jpg_1": [BLUE, RED], "label_0": [1.0, 0.5], "caption": ["red", "blue"]},
    "texts": {"prompt": ["one", "two"], "completion": ["1", "2"]},
    "text pairs": {"prompt": ["one", "two"], "chosen": ["1", "2"], "rejected": ["2", "1"]},
}
LOADERS: dict[str, Callable[[Path], Any]] = {
    "pictures": lambda path: load_images(_own(path), **SIZE),
    "pairs": lambda path: load_images(_own(path), pairs=True, **SIZE),
    "texts": lambda path: load_texts(_own(path)),
    "text pairs": lambda path: load_texts(_own(path), pairs=True),
}
ODD_COLUMNS = (
    pa.array([2**62, 0], pa.timestamp("ms")),
    pa.array([2**30, 0], pa.date32()),
    pa.array([None, None]),
    pa.array([b"\xff", b""]),
    pa.array([["a"], []]),
    pa.array(["\u202e", ""]),
    pa.array([float("nan"), 0.7]),
    pa.array([{"bytes": b"x", "path": None}] * 2),
)


def prepare(folder: Path) -> Attempt:
    """Every kind of example, in files and in parquet."""

    def attempt(rng: random.Random, work: Path) -> None:
        kind = rng.choice(list(LOADERS))
        in_parquet = rng.random() < 0.5
        path = _parquet(rng, work, kind) if in_parquet else _files(rng, work, kind)
        loaded = list(LOADERS[kind](path))
        if count_images(_own(path), pairs=kind == "pairs") != len(loaded):
            raise WrongResultError(f"{count_images(_own(path))} rows are counted, and {len(loaded)} are loaded")
        if kind == "pictures" and not in_parquet:
            list(read_folder(path, work / "kept")())

    return attempt


def _files(rng: random.Random, work: Path, kind: str) -> Path:
    for name, data in (("a.png", RED), ("b.png", BLUE)):
        (work / name).write_bytes(mutate_bytes(rng, data) if rng.random() < 0.1 else data)
    rows = mutate_tree(rng, NAMED[kind])
    content = "\n".join(json.dumps(row, ensure_ascii=rng.random() < 0.7) for row in rows)
    if rng.random() < 0.1:
        content += "\n" + rng.choice(("[" * 100_000, '{"text": ' + "9" * 5000 + "}"))
    data = content.encode("utf-8", "surrogatepass")
    file = work / ("metadata.jsonl" if kind in ("pictures", "pairs") else "texts.jsonl")
    file.write_bytes(mutate_bytes(rng, data) if rng.random() < 0.4 else data)
    return work if kind in ("pictures", "pairs") else file


def _parquet(rng: random.Random, work: Path, kind: str) -> Path:
    table = pa.table(COLUMNS[kind])
    if rng.random() < 0.5:
        at = rng.randrange(table.num_columns)
        table = table.set_column(at, table.column_names[at], rng.choice(ODD_COLUMNS))
    file = io.BytesIO()
    pq.write_table(table, file, compression=rng.choice(("none", "snappy", "zstd")))
    path = work / "examples.parquet"
    path.write_bytes(mutate_bytes(rng, file.getvalue()) if rng.random() < 0.7 else file.getvalue())
    return path if rng.random() < 0.5 else work
