"""The image of docs/index.md: evenly spaced held-out prompts, from the base and the aligned model with the same seeds.

python -m tools.docs.make_before_after runs/demo docs/images/demo.png
"""

from __future__ import annotations

import sys
from pathlib import Path
from textwrap import fill

import matplotlib.pyplot as plt

from raftdiff.storage.metrics import read_metrics
from raftdiff.storage.sample_shards import read_tensors
from raftdiff.storage.samples import open_evaluation_store

COLUMNS = 8


def main(run_folder: str, target: str) -> None:
    evaluation = next(r.evaluations[0] for r in read_metrics(Path(run_folder) / "metrics.jsonl"))
    store = open_evaluation_store(Path(run_folder), evaluation.guidance_scale)
    base, aligned = (store.read_samples(round) for round in (store.rounds()[0], store.rounds()[-1]))
    stride = len(base) // COLUMNS
    figure, axes = plt.subplots(2, COLUMNS, figsize=(13, 4), layout="constrained")
    for row, samples, label in zip(axes, (base, aligned), ("base model", "with the LoRA"), strict=True):
        row[0].set_ylabel(label, fontsize=13)
        for axis, sample in zip(row, read_tensors(samples[: COLUMNS * stride : stride]), strict=True):
            assert sample.image is not None
            axis.imshow(sample.image.permute(1, 2, 0))
            axis.set(xticks=[], yticks=[])
    for axis, sample in zip(axes[1], base[::stride], strict=False):
        axis.set_xlabel(fill(sample.prompt.text, 18), fontsize=11)
    figure.savefig(target, dpi=120)


if __name__ == "__main__":
    main(*sys.argv[1:])
