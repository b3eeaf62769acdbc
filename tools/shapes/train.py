"""Train the toy models from scratch: `python -m tools.shapes train`."""

from __future__ import annotations

from pathlib import Path

from diffusers import AutoencoderKL, StableDiffusionPipeline

from raftdiff.shapes import WEIGHTS_DIR

from .diffusion import save_pipeline, train_base, train_layout_vae, train_vae
from .editing import train_edit
from .flow import train_flow
from .language import save_text, train_text
from .scorers import save_clip, train_aesthetic, train_clip


def train(work: Path, out: Path, *, stage: str = "all", compile: bool = False) -> None:
    """Train the models in order and write them to `out`, with fp16 weights as in the package.

    Args:
        work: folder of the training state. Interrupted stages resume there, and finished ones are not repeated.
        stage: `vae`, `base`, `edit`, `flow`, `clip`, `aesthetic`, `text` or `all`. `edit` or `flow` alone starts from
            the base in the package.
        compile: compile the denoiser with `torch.compile`.
    """
    work.mkdir(parents=True, exist_ok=True)
    if stage in ("vae", "base", "all"):
        layout_vae = train_layout_vae(work)
        vae = train_vae(work, layout_vae)
        if stage != "vae":
            pipeline = train_base(work, layout_vae, compile=compile)
            pipeline.vae = vae
            save_pipeline(pipeline, out / "pipeline")
    base_folder = (out if stage == "all" else WEIGHTS_DIR) / "pipeline"
    if stage in ("edit", "all"):
        base = StableDiffusionPipeline.from_pretrained(base_folder)
        save_pipeline(train_edit(work, base, compile=compile), out / "edit")
    if stage in ("flow", "all"):
        vae = AutoencoderKL.from_pretrained(base_folder / "vae")
        save_pipeline(train_flow(work, vae, compile=compile), out / "flow")
    if stage in ("clip", "all"):
        save_clip(*train_clip(work), out / "clip")
    if stage in ("aesthetic", "all"):
        train_aesthetic(out / "aesthetic", out / "clip")
    if stage in ("text", "all"):
        save_text(*train_text(work), out / "text")
