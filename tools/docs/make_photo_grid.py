"""Draw all held-out images of a run of the photos demo, before and after training. Take the seed with the median gain.

python -m tools.docs.make_photo_grid runs/photos/raft-1 docs/images/photos.png
"""

from __future__ import annotations

import sys
from pathlib import Path

import matplotlib.pyplot as plt
from torchvision.utils import make_grid

from raftdiff.storage.samples import open_evaluation_store


def main(run_folder: str, target: str) -> None:
    store = open_evaluation_store(Path(run_folder), guidance_scale=1.0)
    rounds = {"base model": 0, "with the LoRA": store.rounds()[-1]}
    figure, axes = plt.subplots(1, 2, figsize=(11, 3.1), layout="constrained")
    for axis, (title, round) in zip(axes, rounds.items(), strict=True):
        images = [sample.image for sample in store.read_samples(round)]
        grid = make_grid(images, nrow=8, padding=1, pad_value=255)
        axis.imshow(grid.permute(1, 2, 0), interpolation="lanczos")
        axis.set_title(title, fontsize=13)
        axis.set_axis_off()
    figure.savefig(target, dpi=90)


if __name__ == "__main__":
    main(*sys.argv[1:])
