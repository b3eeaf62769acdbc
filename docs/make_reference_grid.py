"""Draw the examples of examples/reference_images.py, and the first held-out images of each method.

python docs/make_reference_grid.py runs/reference-images docs/images/reference-images.png
"""

from __future__ import annotations

import sys
from pathlib import Path

import matplotlib.pyplot as plt

from raftdiff.data.images import to_tensor
from raftdiff.data.references import open_reference
from raftdiff.reporting.images import make_image_grid
from raftdiff.storage.samples import open_evaluation_store

NUM_COLUMNS = 20
RUNS_AND_ROUNDS = {"base": ("raft-0", 0), "raft": ("raft-0", 2), "random": ("random-0", 2), "sft": ("sft-0", 2)}


def main(folder: str, target: str) -> None:
    rows = {"examples": [to_tensor(open_reference(file)) for file in sorted(Path(folder).glob("cars/*.png"))]}
    for label, (run, round) in RUNS_AND_ROUNDS.items():
        store = open_evaluation_store(Path(folder, run), guidance_scale=1.0)
        rows[label] = [sample.image for sample in store.read_samples(round)]
    figure, axes = plt.subplots(len(rows), figsize=(12, 3.2), layout="constrained")
    for axis, (label, images) in zip(axes, rows.items(), strict=True):
        axis.imshow(make_image_grid(images[:NUM_COLUMNS], NUM_COLUMNS, gap=1), interpolation="lanczos")
        axis.set_ylabel(label, rotation=0, ha="right", va="center")
        axis.set(xticks=[], yticks=[], frame_on=False)
    figure.savefig(target, dpi=90)


if __name__ == "__main__":
    main(*sys.argv[1:])
