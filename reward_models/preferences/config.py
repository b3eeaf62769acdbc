"""Settings for training a preference model, which `raftdiff preference train` has as options."""

from __future__ import annotations

from raftdiff.config.sections import BaseConfig
from raftdiff.core.errors import ConfigError


class PreferenceTrainingConfig(BaseConfig):
    model: str | None = None
    """Images: a CLIP, by default OpenAI's ViT-L/14, or the embedded one. Texts: a language model, which is required."""
    pretrained: str | None = None
    """Images: the name of the CLIP weights in open_clip, such as openai."""
    hidden: int = 64
    """Images: width of the hidden layer on top of CLIP."""
    lora_rank: int = 0
    """Texts: rank of a LoRA on all linear layers, which is merged at the end. 0 trains all weights."""
    epochs: int = 0
    """Passes over the labels. 0 means 30 for images, and 1 for texts."""
    learning_rate: float = 0.0
    """Learning rate of AdamW. 0 means 1e-3 for images, and 1e-4 for texts."""
    batch_size: int = 0
    """Pairs in a step. 0 means 64 for images, and 16 for texts."""
    weight_decay: float = 1e-2
    """Weight decay of AdamW."""
    margins: bool = True
    """Use how strongly the judge prefers a sample."""
    held_out: float = 0.25
    """Share of the prompts that are held out to measure accuracy."""
    seed: int = 0
    """Random seed of the split and of training."""

    def of(self, modality: str) -> PreferenceTrainingConfig:
        """The same with the defaults for images or texts. Raises ConfigError if texts have no language model."""
        if modality == "text" and self.model is None:
            raise ConfigError("a preference model of texts starts from a language model: choose one with --model")
        defaults = (30, 1e-3, 64) if modality == "image" else (1, 1e-4, 16)
        missing = dict(zip(("epochs", "learning_rate", "batch_size"), defaults, strict=True))
        return self.model_copy(update={name: value for name, value in missing.items() if not getattr(self, name)})
