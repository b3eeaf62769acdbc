"""The settings of `raftdiff demo photos`."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from raftdiff.assembly.devices import get_default_device
from raftdiff.config.comparison import CompareConfig, load_compare_config, merge_settings
from raftdiff.config.loading import PRESETS_DIR
from raftdiff.config.photo_classes import describe_photo_class
from raftdiff.runtime.devices.precision import is_bf16_faster_on_cpu


def load_photo_demo(output: str, seed: int, class_name: str | None = None) -> CompareConfig:
    """Return the demo as a comparison with one run, for cars or another class of CIFAR-10."""
    demo = load_compare_config(str(PRESETS_DIR / "demos" / "photos.yaml"))
    demo = demo.model_copy(update={"output": output, "seeds": (seed,)})
    if class_name:
        base = merge_settings(demo.base, describe_photo_class(class_name))
        demo = demo.model_copy(update={"name": f"{demo.name}-{class_name}", "base": base})
    [(_, run)] = demo.runs()
    return demo.model_copy(update={"base": prefer_bf16_on_cpu(demo.base, run.folder)})


def prefer_bf16_on_cpu(settings: dict[str, Any], folder: Path) -> dict[str, Any]:
    """Return the demo's settings with all models in bf16, if they run on a CPU on which that is faster.

    `auto` is fp32 on a CPU, because the toy models gain nothing from bf16. A run that resumes from its folder keeps
    the dtypes that it started with.
    """
    if folder.exists() or get_default_device() != "cpu" or not is_bf16_faster_on_cpu():
        return settings

    def in_bf16(rewards: list[dict[str, Any]]) -> list[dict[str, Any]]:
        return [reward | {"options": reward["options"] | {"dtype": "bf16"}} for reward in rewards]

    changes = {
        "model": {"dtype": "bf16"},
        "training": {"precision": "bf16"},
        "rewards": in_bf16(settings["rewards"]),
        "evaluation": {"held_out_rewards": in_bf16(settings["evaluation"]["held_out_rewards"])},
    }
    return merge_settings(settings, changes)
