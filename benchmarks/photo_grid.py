"""Show the first held-out images of some runs on the photos, for README and for the app.

    python -m benchmarks.photo_grid runs/benchmarks/photos/current-raft-{car,horse,frog}-0

The runs are those of `benchmarks.photos`, for different classes. The first row has the base model's images for the
first run's seeds. Above each run are the base model's own images of its class.
"""

from __future__ import annotations

import sys
from pathlib import Path

import matplotlib.pyplot as plt
import torch
from safetensors.torch import load_file
from torchvision.transforms.functional import to_pil_image
from torchvision.utils import make_grid

from raftdiff.config.photo_classes import CAPTIONS
from raftdiff.storage.samples import open_evaluation_store
from tools.docs.photo_outcomes import OUTCOME_FILE, Outcome

from .photo_pool import Classified

ROOT = Path(__file__).parents[1]
NUM_IMAGES = 16
NUM_APP_IMAGES = 8  # of the base model and of the first run


def read_images(folder: Path, index: int) -> torch.Tensor:
    """Read the held-out images of one of a run's evaluations, [N, 3, 32, 32] in [0, 255]."""
    store = open_evaluation_store(folder, guidance_scale=1.0)
    samples = store.read_samples(store.rounds()[index])
    return torch.stack([sample.image for sample in samples if sample.image is not None]).float()


def main(folders: list[Path]) -> None:
    pool = [Classified(**load_file(path)) for path in sorted((folders[0].parent / "pool").iterdir())]
    num_drawn = sum(len(batch.images) for batch in pool)
    base = read_images(folders[0], 0)
    rows = {"base model": base}
    for folder in folders:
        name = Outcome.model_validate_json((folder / OUTCOME_FILE).read_bytes()).class_name
        own_images = torch.cat([batch.select(list(CAPTIONS).index(name)) for batch in pool])
        rows[f"its own {name}s,\namong {num_drawn}"] = own_images
        rows[f"with a LoRA\nfor {name}s"] = read_images(folder, -1)
    figure, axes = plt.subplots(len(rows), figsize=(12, 0.75 * len(rows)), gridspec_kw={"hspace": 0.05})
    for axis, (label, images) in zip(axes, rows.items(), strict=True):
        grid = make_grid(images[:NUM_IMAGES] / 255, nrow=NUM_IMAGES, padding=1, pad_value=1)
        axis.imshow(grid.permute(1, 2, 0), interpolation="lanczos")
        axis.set_anchor("W")
        axis.annotate(label, (0, 0.5), (-8, 0), "axes fraction", "offset points", ha="right", va="center", fontsize=11)
        axis.set_axis_off()
    figure.savefig(ROOT / "docs" / "images" / "photos.png", dpi=100, bbox_inches="tight")

    example = torch.cat([images[:NUM_APP_IMAGES] for images in (base, read_images(folders[0], -1))])
    grid = make_grid(example / 255, nrow=NUM_APP_IMAGES, padding=1, pad_value=1)
    to_pil_image(grid).save(ROOT / "app" / "templates" / "example.png")


if __name__ == "__main__":
    main([Path(folder) for folder in sys.argv[1:]])
