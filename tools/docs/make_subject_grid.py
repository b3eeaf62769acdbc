"""Draw the examples of `python -m benchmarks.subject`, and held-out images of each method with the first seed.

python -m tools.docs.make_subject_grid runs/benchmarks/subject docs/images/subject.png
"""

from __future__ import annotations

import sys
from pathlib import Path

import matplotlib.pyplot as plt

from raftdiff.data.images import to_tensor
from raftdiff.data.references import open_reference
from raftdiff.reporting.images import make_image_grid
from raftdiff.storage.samples import open_evaluation_store

NUM_COLUMNS = 8
GUIDANCE_SCALES = {"rings": 3.0, "gift": 1.0}
RUNS_AND_ROUNDS = {
    "base model": ("first", 0),
    "sft": ("first", 1),
    "then more sft": ("longer", 1),
    "then reward gradients": ("gradients", 2),
}


def main(folder: str, target: str) -> None:
    labels = ["examples", *RUNS_AND_ROUNDS]
    figure, axes = plt.subplots(len(labels), len(GUIDANCE_SCALES), figsize=(12, 3.6), layout="constrained")
    for column, (case, guidance_scale) in zip(axes.T, GUIDANCE_SCALES.items(), strict=True):
        rows = [[to_tensor(open_reference(file)) for file in sorted(Path(folder, case).glob("*.png"))]]
        for method, round in RUNS_AND_ROUNDS.values():
            store = open_evaluation_store(Path(folder, f"{case}-{method}-0"), guidance_scale)
            rows.append([sample.image for sample in store.read_samples(round) if sample.image is not None])
        for axis, images in zip(column, rows, strict=True):
            evenly_spaced = [images[index * len(images) // NUM_COLUMNS] for index in range(NUM_COLUMNS)]
            axis.imshow(make_image_grid(evenly_spaced, NUM_COLUMNS, gap=1), interpolation="lanczos")
            axis.set(xticks=[], yticks=[], frame_on=False)
    for axis, label in zip(axes[:, 0], labels, strict=True):
        axis.set_ylabel(label, rotation=0, ha="right", va="center")
    figure.savefig(target, dpi=90)


if __name__ == "__main__":
    main(*sys.argv[1:])
