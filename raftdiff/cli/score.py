"""`raftdiff score`: score the user's images and texts, as a table and as a CSV file."""

from __future__ import annotations

import math
from argparse import Namespace
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from tempfile import TemporaryDirectory

from raftdiff.assembly.devices import get_default_device
from raftdiff.assembly.rewards import build_reward
from raftdiff.config.overrides import read_rewards
from raftdiff.config.schema import DataConfig
from raftdiff.core.types import Sample
from raftdiff.data.user_data import load_texts, read_folder
from raftdiff.functional.intervals import paired_interval
from raftdiff.loop.scoring import score_in_batches
from raftdiff.reporting.tables import write_csv
from raftdiff.runtime.terminal import Console, Table


def run(args: Namespace, console: Console) -> None:
    """Score all samples with each reward in turn. A reward may fail on any number of samples: their cells are empty."""
    rewards, path = read_rewards(args), args.path
    seen: dict[str, tuple[str, str, str]] = {}  # of each sample: its prompt's id and text, and its file or completion
    scores: dict[str, list[float | None]] = {}
    table = Table("reward", "mean", "95% interval", "scored")
    are_texts = path.suffix in (".jsonl", ".parquet")
    with TemporaryDirectory() as pictures:
        read = read_texts(path) if are_texts else read_folder(path, Path(pictures))

        def samples() -> Iterator[Sample]:
            for sample, output in read():
                seen[sample.id] = sample.prompt.id, sample.prompt.text, output
                yield sample

        for config in rewards:
            reward = build_reward(config, device=get_default_device()).reward
            values = score_in_batches(samples(), reward, max_failed=1.0).tolist()
            interval = paired_interval(values, [prompt for prompt, _, _ in seen.values()])
            scores[reward.name] = [None if math.isnan(value) else value for value in values]
            scored = f"{len(values) - scores[reward.name].count(None)}/{len(values)}"
            table.add_row(reward.name, f"{interval.mean:.4g}", f"{interval.low:.4g} to {interval.high:.4g}", scored)
    console.print(table)
    _, texts, outputs = zip(*seen.values(), strict=True)
    about = {"prompt": texts, "completion": outputs} if are_texts else {"file_name": outputs, "text": texts}
    file = path.with_name(f"{path.stem}-scores.csv") if are_texts else path / "scores.csv"
    write_csv(file, [*about, *scores], zip(*about.values(), *scores.values(), strict=True))
    console.print(f"scores of each sample: {file}")


def read_texts(path: Path) -> Callable[[], Iterable[tuple[Sample, str]]]:
    """Read a .jsonl or parquet file of texts with prompts. Returns a function that lists them as samples, each with its
    completion.

    Raises:
        DataError: the file is missing or cannot be read. The message has the line or row.
    """
    rows = enumerate(load_texts(DataConfig(path=str(path))))
    samples = [(Sample(id=f"{i:06d}", prompt=prompt, seed=0, text=text), text) for i, (prompt, *[text]) in rows]
    return lambda: samples
