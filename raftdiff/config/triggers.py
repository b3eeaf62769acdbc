"""Mark the triggers of a run as known. `raftdiff/assembly/triggers.py` finds them."""

from __future__ import annotations

from .open_settings import fill_open_settings
from .schema import RunConfig


def close_triggers(config: RunConfig) -> RunConfig:
    """Record that a run has found no triggers in its images and LoRAs, so that it does not look again on resuming."""
    has_sources = config.algorithm.name == "sft" or config.references or config.adapter.init_from or config.model.loras
    return fill_open_settings(config, {"adapter.triggers": []}) if has_sources else config
