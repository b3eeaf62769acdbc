"""Write preferences for offline DPO from a run: the best and the worst sample of each prompt in each round.

    python examples/preferences_from_run.py runs/demo preferences
    raftdiff train run.yaml                          # with algorithm.options.source: offline, data.path: preferences

The folder must not exist yet.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator
from pathlib import Path

from PIL import Image

import raftdiff
from raftdiff import Example, Sample


def preferences(run: Path) -> Iterator[Example]:
    """Pair the samples of a run by its combined reward."""
    config, store = raftdiff.load_config(run / "config.yaml"), raftdiff.SampleStore(run)
    reports = raftdiff.read_metrics(run / "metrics.jsonl")
    for round in store.rounds():
        groups = raftdiff.load_scores(store, round, raftdiff.build_combination(config, reports, sampled_round=round))
        phase = raftdiff.Phase(sampled_round=round)
        yield from raftdiff.Dpo().select(groups, round=round, seed=config.seed, phase=phase)


def write(pairs: Iterator[Example], folder: Path) -> int:
    """Write both images of each pair, and a metadata.jsonl with one line per pair. Return the number of pairs."""
    folder.mkdir(parents=True)
    lines = []
    for pair in pairs:
        names = {"chosen": save(pair.sample, folder), "rejected": save(pair.others[0].sample, folder)}
        lines.append(json.dumps(names | {"text": pair.sample.prompt.text}))
    (folder / "metadata.jsonl").write_text("\n".join(lines), encoding="utf-8")
    return len(lines)


def save(sample: Sample, folder: Path) -> str:
    """Save the image of a sample. Return the name of its file."""
    [sample] = raftdiff.read_tensors([sample])
    assert sample.image is not None
    Image.fromarray(sample.image.permute(1, 2, 0).contiguous().numpy()).save(folder / f"{sample.id}.png")
    return f"{sample.id}.png"


if __name__ == "__main__":
    run, folder = map(Path, sys.argv[1:])
    print(f"{write(preferences(run), folder)} preferences in {folder}")
