"""Draw the same seeds with the base model of the photos and with some runs' LoRAs, for README and for the app.

    python -m tools.docs.make_photo_grid runs/benchmarks/photos/current-raft-{car-1,ship-0}

The runs are those of `benchmarks.photos`. Only diffusers and peft generate the images, as on a user's machine.
"""

from __future__ import annotations

import sys
from pathlib import Path

import matplotlib.pyplot as plt
import torch
from diffusers import DDPMPipeline, DPMSolverMultistepScheduler
from peft import PeftModel
from torchvision.transforms.functional import to_pil_image, to_tensor
from torchvision.utils import make_grid

from benchmarks.photo_outcomes import OUTCOME_FILE, Outcome

ROOT = Path(__file__).parents[2]
NUM_IMAGES = 16
NUM_APP_IMAGES = 8  # of the base model and of the first run


def generate(lora: Path | None) -> list[torch.Tensor]:
    """Generate the images of seed 0, each [3, 32, 32] in [0, 1]."""
    pipe = DDPMPipeline.from_pretrained("google/ddpm-cifar10-32")
    pipe.scheduler = DPMSolverMultistepScheduler.from_config(pipe.scheduler.config)
    if lora:
        pipe.unet = PeftModel.from_pretrained(pipe.unet, lora).merge_and_unload()
    images = pipe(NUM_IMAGES, generator=torch.Generator().manual_seed(0), num_inference_steps=10).images
    return [to_tensor(image) for image in images]


def main(folders: list[Path]) -> None:
    rows = {"base model": generate(None)}
    for folder in folders:
        outcome = Outcome.model_validate_json((folder / OUTCOME_FILE).read_bytes())
        label = f'"{outcome.class_name}"\n{outcome.images[-1]} images, {outcome.minutes[-1]:.0f} min'
        rows[label] = generate(folder / "lora")
    figure, axes = plt.subplots(len(rows), figsize=(12, 0.75 * len(rows)), gridspec_kw={"hspace": 0.05})
    for axis, (label, images) in zip(axes, rows.items(), strict=True):
        grid = make_grid(images, nrow=NUM_IMAGES, padding=1, pad_value=1)
        axis.imshow(grid.permute(1, 2, 0), interpolation="lanczos")
        axis.text(-0.01, 0.5, label, transform=axis.transAxes, ha="right", va="center", fontsize=11)
        axis.set_axis_off()
    figure.savefig(ROOT / "docs" / "images" / "photos.png", dpi=100, bbox_inches="tight")

    base, first, *_ = rows.values()
    example = make_grid(base[:NUM_APP_IMAGES] + first[:NUM_APP_IMAGES], nrow=NUM_APP_IMAGES, padding=1, pad_value=1)
    to_pil_image(example).save(ROOT / "app" / "templates" / "example.png")


if __name__ == "__main__":
    main([Path(folder) for folder in sys.argv[1:]])
