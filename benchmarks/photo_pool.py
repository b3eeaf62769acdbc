"""What a run on the photos aims at: the base model's own images of a class, and its best of N.

A perfect RAFT would only make these images more frequent. So they are the yardstick for variety and contrast.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple

import torch
from safetensors.torch import load_file, save_file
from torch.nn.functional import adaptive_avg_pool2d, normalize
from torchvision.transforms.functional import to_pil_image

import raftdiff
from raftdiff.config.loading import parse_config
from raftdiff.config.photo_classes import CAPTIONS
from raftdiff.core.types import Sample
from tools.docs.photo_outcomes import BEST_OF, OwnImages

from .datasets import write_table

BATCH_SIZE = 32
FIRST_SEED = 900_000


class Classified(NamedTuple):
    """Images with SigLIP's probability of each class."""

    images: torch.Tensor
    """float32 [N, 3, H, W] in [0, 255]."""
    prob_NC: torch.Tensor

    def select(self, class_index: int) -> torch.Tensor:
        """Return the images that are most likely of a class."""
        return self.images[self.prob_NC.argmax(1) == class_index]


def load_pool(
    settings: dict[str, Any], classify: Callable[[Sequence[Sample]], Classified], num_images: int, folder: Path
) -> Classified:
    """Return classified images of a run's base model. Each batch is generated once, and kept in a folder."""
    build = cache(lambda: raftdiff.build(parse_config(settings, where="pool")))
    folder.mkdir(parents=True, exist_ok=True)
    batches = []
    for start in range(FIRST_SEED, FIRST_SEED + num_images, BATCH_SIZE):
        path = folder / f"{start}.safetensors"
        if not path.exists():
            run = build()
            samples = run.policy.sample([run.prompts[0]] * BATCH_SIZE, range(start, start + BATCH_SIZE))
            save_file({name: value.contiguous() for name, value in classify(samples)._asdict().items()}, path)
        batches.append(Classified(**load_file(path)))
    return Classified(*map(torch.cat, zip(*batches, strict=True)))


def write_pairs(folder: Path, pool: Classified, class_name: str) -> None:
    """Write preference pairs of the quarter of a pool that is most likely of a class, and the least likely one."""
    order = pool.prob_NC[:, list(CAPTIONS).index(class_name)].argsort(descending=True)
    rows = []
    for index in range(len(order) // 4):
        row = {"text": CAPTIONS[class_name], "chosen": f"{index}-chosen.png", "rejected": f"{index}-rejected.png"}
        to_pil_image(pool.images[order[index]].byte()).save(folder / row["chosen"])
        to_pil_image(pool.images[order[-1 - index]].byte()).save(folder / row["rejected"])
        rows.append(row)
    write_table(folder, rows)


def compare_with_own_images(trained: Classified, pool: Classified, class_index: int) -> OwnImages | None:
    """Compare a run's images of a class with the base model's. None if either has fewer than two."""
    images, own_images = trained.select(class_index), pool.select(class_index)
    if min(len(images), len(own_images)) < 2:
        return None
    prob_GKC = pool.prob_NC.unflatten(0, (-1, BEST_OF))
    best_GC = prob_GKC[torch.arange(len(prob_GKC)), prob_GKC[:, :, class_index].argmax(1)]
    return OwnImages(
        count=len(own_images),
        layout_ratio=_compute_layout_variety(images) / _compute_layout_variety(own_images),
        contrast_ratio=float(images.std((2, 3)).mean() / own_images.std((2, 3)).mean()),
        best_of_n_fraction=float((best_GC.argmax(1) == class_index).float().mean()),
    )


def _compute_layout_variety(images: torch.Tensor) -> float:
    """Return the mean squared distance between thumbnails. Unlike in the verdict, a shared horizon lowers it."""
    thumbnails = adaptive_avg_pool2d(images, 8)
    layouts = normalize((thumbnails - thumbnails.mean((2, 3), keepdim=True)).flatten(1))
    return float(torch.pdist(layouts).square().mean())
