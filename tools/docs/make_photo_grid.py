"""Draw the held-out images of the photos demo before and after training: all for the guide, and a row for the app.

python -m tools.docs.make_photo_grid runs/photos/raft-0
"""

from __future__ import annotations

import sys
from pathlib import Path

import matplotlib.pyplot as plt
from torchvision.transforms.functional import to_pil_image
from torchvision.utils import make_grid

from raftdiff.storage.samples import open_evaluation_store

ROOT = Path(__file__).parents[2]
NUM_COLUMNS = 8


def main(run_folder: str) -> None:
    store = open_evaluation_store(Path(run_folder), guidance_scale=1.0)
    rounds = {"base model": 0, "with the LoRA": store.rounds()[-1]}
    figure, axes = plt.subplots(1, 2, figsize=(11, 3.1), layout="constrained")
    first_rows = []
    for axis, (title, round) in zip(axes, rounds.items(), strict=True):
        images = [sample.image for sample in store.read_samples(round)]
        first_rows += images[:NUM_COLUMNS]
        grid = make_grid(images, nrow=NUM_COLUMNS, padding=1, pad_value=255)
        axis.imshow(grid.permute(1, 2, 0), interpolation="lanczos")
        axis.set_title(title, fontsize=13)
        axis.set_axis_off()
    figure.savefig(ROOT / "docs" / "images" / "photos.png", dpi=90)
    example = make_grid(first_rows, nrow=NUM_COLUMNS, padding=1, pad_value=255)
    to_pil_image(example).save(ROOT / "app" / "templates" / "example.png")


if __name__ == "__main__":
    main(*sys.argv[1:])
