"""The embedded world: captions, scenes and their rendering, and an exact judge of what an image shows."""

from pathlib import Path

WEIGHTS_DIR = Path(__file__).parent / "weights"
"""The embedded models: `pipeline` and `edit` (diffusers), `text` (transformers), `clip` (open_clip) and `aesthetic` (a
head in LAION's format)."""


def get_weights_path(part: str) -> Path:
    """Return the folder of an embedded model: `pipeline`, `text`, `clip` or `aesthetic`."""
    return WEIGHTS_DIR / part


def edit_weights(part: str) -> Path:
    """Return the folder of the embedded edit model for the part `pipeline`, and those of `weights` for the others."""
    return WEIGHTS_DIR / ("edit" if part == "pipeline" else part)
