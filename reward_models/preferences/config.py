"""Settings for training a preference model, which are also the options of `raftdiff preference train`."""

from __future__ import annotations

from pydantic import Field

from raftdiff.config.schema import BaseConfig
from raftdiff.core.errors import ConfigError

_IMAGE_DEFAULTS = {"epochs": 30, "learning_rate": 1e-3, "batch_size": 64}
_TEXT_DEFAULTS = {"epochs": 1, "learning_rate": 1e-4, "batch_size": 16}


class PreferenceTrainingConfig(BaseConfig):
    """Settings for training a preference model on images or texts."""

    model: str | None = None
    """Images: a CLIP model. The default is OpenAI's ViT-L/14, or the toy CLIP for runs of the `shapes` model. Texts: a
    language model, which is required."""
    pretrained: str | None = None
    """Images: the name of the CLIP weights in open_clip, such as openai."""
    hidden: int = 64
    """Images: width of the hidden layer on top of CLIP."""
    lora_rank: int | None = Field(default=None, gt=0)
    """Texts: rank of a LoRA on all linear layers, which is merged after training. By default, all weights are
    trained."""
    epochs: int | None = Field(default=None, gt=0)
    """Number of passes over the labels. The default is 30 for images, and 1 for texts."""
    learning_rate: float | None = Field(default=None, gt=0)
    """Learning rate of AdamW. The default is 1e-3 for images, and 1e-4 for texts."""
    batch_size: int | None = Field(default=None, gt=0)
    """Number of pairs in a training step. The default is 64 for images, and 16 for texts."""
    weight_decay: float = 1e-2
    """Weight decay of AdamW."""
    margins: bool = True
    """Use the strength of the judge's preference as a margin in the loss."""
    held_out: float = 0.25
    """Fraction of the prompts that are held out to measure accuracy."""
    seed: int = 0
    """Random seed of the split and of training."""

    def resolve_defaults(self, modality: str) -> PreferenceTrainingConfig:
        """Fill in the defaults that depend on the modality.

        Raises:
            ConfigError: the modality is `text` and `model` is not set.
        """
        if modality == "text" and self.model is None:
            raise ConfigError("a preference model of texts starts from a language model: choose one with --model")
        defaults = _IMAGE_DEFAULTS if modality == "image" else _TEXT_DEFAULTS
        updates = {name: value for name, value in defaults.items() if getattr(self, name) is None}
        return self.model_copy(update=updates)
