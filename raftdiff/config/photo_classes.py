"""The classes of CIFAR-10, which `raftdiff demo photos` can teach."""

from __future__ import annotations

from typing import Any

SIGLIP = "google/siglip-base-patch16-224"
VIT = "google/vit-base-patch16-224"
IMAGENET_IDS = {  # the nearest classes of ImageNet, which has antelopes for deer
    "airplane": [404, 895, 908],
    "car": [407, 436, 468, 511, 609, 627, 656, 661, 751, 817],
    "bird": [*range(7, 25), *range(80, 101), *range(127, 147)],
    "cat": list(range(281, 288)),
    "deer": [351, 352, 353],
    "dog": list(range(151, 269)),
    "frog": [30, 31, 32],
    "horse": [339, 603],
    "ship": [403, 472, 484, 510, 554, 576, 625, 628, 724, 780, 814, 833, 871, 913, 914],
    "truck": [555, 569, 675, 717, 734, 864, 867],
}
CAPTIONS = {name: f"a photo of {'an' if name == 'airplane' else 'a'} {name}" for name in IMAGENET_IDS}


def describe_photo_class(name: str) -> dict[str, Any]:
    """Return the settings that depend on the class: the prompt, and two held-out rewards that count its images."""
    other_captions = [caption for other, caption in CAPTIONS.items() if other != name]
    siglip_options = {"model": SIGLIP, "classes": [CAPTIONS[name], *other_captions]}
    vit_options = {"model": VIT, "top1": True, "labels": IMAGENET_IDS[name]}
    held_out_rewards = [
        {"name": "zero-shot", "label": f"siglip-{name}", "options": siglip_options},
        {"name": "classifier", "label": f"vit-{name}", "options": vit_options},
    ]
    return {"prompts": {"source": [CAPTIONS[name]]}, "evaluation": {"held_out_rewards": held_out_rewards}}
