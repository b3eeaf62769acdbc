"""The parts of the default recipe for images (docs/recipe.md), and how to switch each of them off."""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import NamedTuple
from unittest.mock import patch

from raftdiff.functional import colors, penalties
from raftdiff.training import natural_gradient, weights


class Switch(NamedTuple):
    """What takes a part out of the recipe."""

    settings: tuple[str, ...] = ()
    """As `training.epochs=2`."""
    attributes: tuple[tuple[object, str, object], ...] = ()
    """The owner, the name and the new value of what no setting changes."""

    @contextmanager
    def replace_attributes(self) -> Iterator[None]:
        """Context manager in which the attributes have their new values."""
        with ExitStack() as stack:
            for owner, name, value in self.attributes:
                stack.enter_context(patch.object(owner, name, value))
            yield


def _replace(owner: object, name: str, value: object) -> Switch:
    return Switch(attributes=((owner, name, value),))


SWITCHES = {
    "nothing": Switch(),
    "penalty": Switch(settings=("algorithm.options.kl_weight=0",)),
    "gain": _replace(penalties, "MAX_GAIN", 0.0),
    "saturation": _replace(penalties, "MAX_SATURATION", 1.0),
    "correlation": _replace(penalties, "CORRELATION_WEIGHT", 0.0),
    "kfac": Switch(settings=("training.optimizer=adamw",)),
    "damping": _replace(natural_gradient, "LAYER_DAMPING", 0.0),
    "high-noise": _replace(natural_gradient, "MIN_TRAINED_QUANTILE", 0.0),
    "color-cost": _replace(colors, "COLOR_COST", 1.0),
    "color-matching": _replace(colors.ColorMatcher, "match", lambda self, example: example),
    "color-pull": _replace(colors, "COLOR_PULL", 0.0),
    "shorter-steps": Switch(settings=("training.schedule=constant",)),
    "average": _replace(weights, "NUM_UNAVERAGED_UPDATES", math.inf),
}
