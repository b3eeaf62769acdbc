"""The sizes of published encoders, for rewards that may load any of them."""

from __future__ import annotations

from raftdiff.core.registry import MODELS
from raftdiff.core.reward import ModelSize

VIT_L_PARAMETERS = 428e6  # of CLIP, with its text encoder
VIT_H_PARAMETERS = 986e6
KNOWN_PARAMETERS = {
    "facebook/dinov2-small": 22e6,
    "google/owlv2-base-patch16-ensemble": 155e6,
    "google/siglip-base-patch16-224": 203e6,
}


def list_encoder_sizes(*models: object) -> list[ModelSize]:
    """Return the sizes of encoders by their names or paths. Unknown ones count as ViT-L, and toy models as nothing."""
    sizes = []
    for name in map(str, models):
        if name not in MODELS.names():
            default = VIT_H_PARAMETERS if "ViT-H" in name else VIT_L_PARAMETERS
            sizes.append(ModelSize(name=name, parameters=KNOWN_PARAMETERS.get(name, default)))
    return sizes
