"""Rewards that assign classes without a model."""

from __future__ import annotations

import torch

from raftdiff.core.class_reward import ClassReward


class Hue(ClassReward):
    """The strongest channel of an image."""

    name = "hue"
    classes = ("a red image", "a green image", "a blue image")

    def __init__(self, targets=()):
        self.targets = targets

    def classify(self, samples):
        return torch.stack([sample.image.float().mean((1, 2)) for sample in samples]).softmax(1)
