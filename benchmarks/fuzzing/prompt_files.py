"""Prompt files of every suffix: what is taken must come back from the store and from a prompt file as it was."""

from __future__ import annotations

import csv
import datetime
import decimal
import io
import json
import random
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq

from raftdiff.core.types import Sample
from raftdiff.data.prompts import load_prompts, save_prompts
from raftdiff.storage.samples import SampleStore

from .harness import HOSTILE_TEXTS, Attempt, WrongResultError, mutate_bytes, mutate_tree

MOMENT = datetime.datetime(2024, 1, 31, 12, 30, tzinfo=datetime.UTC)
ROWS: list[dict[str, Any]] = [
    {"prompt": f"a red circle {i}", "tag": "x", "count": i, "include": [{"class": "cat", "count": 2}], "share": 0.5}
    for i in range(8)
]
ODD_COLUMNS = (
    pa.array([MOMENT] * 8, pa.timestamp("us", "UTC")),
    pa.array([2**62] * 8, pa.timestamp("ms")),
    pa.array([MOMENT.date()] * 8),
    pa.array([2**30] * 8, pa.date32()),
    pa.array([decimal.Decimal("1.50")] * 8),
    pa.array([2**62] * 8, pa.duration("ms")),
    pa.array([[("a", 1)]] * 8, pa.map_(pa.string(), pa.int64())),
    pa.array(["x"] * 8).dictionary_encode(),
    pa.array([b"x"] * 8).dictionary_encode(),
    pa.array([b"\xff"] * 8),
    pa.array([float("nan")] * 8),
    pa.array([{"bytes": b"x", "path": None}] * 8),
    pa.array([None] * 8),
)


def prepare(folder: Path) -> Attempt:
    """One of each suffix."""

    def attempt(rng: random.Random, work: Path) -> None:
        suffix = rng.choice((".txt", ".jsonl", ".csv", ".parquet"))
        content = {".txt": _text, ".jsonl": _lines, ".csv": _csv, ".parquet": _parquet}[suffix](rng)
        if rng.random() < 0.6:
            content = mutate_bytes(rng, content)
        file = work / f"prompts{suffix}"
        file.write_bytes(content)
        prompts = load_prompts(file)
        save_prompts(work / "again.jsonl", prompts)
        samples = [Sample(id=str(i), prompt=prompt, seed=0, text="x") for i, prompt in enumerate(prompts)]
        store = SampleStore(work / "run")
        store.write_samples(1, 0, samples)
        # compared as text: NaN is not itself
        if repr(load_prompts(work / "again.jsonl", verbatim=True)) != repr(prompts):
            raise WrongResultError("the prompts that are written are others")
        if repr([sample.prompt for sample in store.read_samples(1)]) != repr(prompts):
            raise WrongResultError("the prompts that are stored are others")

    return attempt


def _text(rng: random.Random) -> bytes:
    lines = [row["prompt"] for row in ROWS]
    lines.insert(rng.randrange(8), rng.choice(HOSTILE_TEXTS))
    return "\n".join(lines).encode(rng.choice(("utf-8", "utf-8-sig", "utf-16", "utf-32")), "surrogatepass")


def _lines(rng: random.Random) -> bytes:
    rows = mutate_tree(rng, ROWS)
    text = "\n".join(json.dumps(row, ensure_ascii=rng.random() < 0.7) for row in rows)
    if rng.random() < 0.2:
        text += "\n" + rng.choice(('{"prompt": ' + "[" * 3000, '{"prompt": "a", "n": ' + "9" * 5000 + "}", "[" * 200))
    return text.encode("utf-8", "surrogatepass")


def _csv(rng: random.Random) -> bytes:
    file = io.StringIO()
    rows = [row for row in mutate_tree(rng, ROWS) if isinstance(row, dict)]
    columns = list(dict.fromkeys(name for row in rows for name in row))
    writer = csv.DictWriter(file, columns, lineterminator=rng.choice(("\n", "\r\n", "\r")))
    writer.writeheader()
    writer.writerows(rows)
    return file.getvalue().encode("utf-8", "surrogatepass")


def _parquet(rng: random.Random) -> bytes:
    table = pa.Table.from_pylist(ROWS)
    for _ in range(rng.choice((0, 1, 3))):
        name = rng.choice(("odd", "prompt", "caption", *(text for text in HOSTILE_TEXTS if "\ud800" not in text)))
        table = table.append_column(name, rng.choice(ODD_COLUMNS))
    file = io.BytesIO()
    pq.write_table(table, file, compression=rng.choice(("none", "snappy", "zstd")))
    return file.getvalue()
