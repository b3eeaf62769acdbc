"""The built-in toy domain `shapes`: captions, rendered scenes, small pretrained models, and rule-based oracles."""

from pathlib import Path

WEIGHTS_DIR = Path(__file__).parent / "weights"
"""The built-in models: `pipeline` and `edit` (diffusers), `text` (transformers), `clip` (open_clip) and `aesthetic` (a
head in LAION's format)."""


def get_weights_path(component: str) -> Path:
    """Resolve the model name `shapes`.

    Args:
        component: `pipeline`, `text`, `clip` or `aesthetic`.
    """
    return WEIGHTS_DIR / component


def edit_weights(component: str) -> Path:
    """Resolve the model name `shapes-edit`.

    Args:
        component: `pipeline`, `text`, `clip` or `aesthetic`.

    Returns:
        The folder of the editing model for `pipeline`, and otherwise that of `get_weights_path`.
    """
    return WEIGHTS_DIR / ("edit" if component == "pipeline" else component)
