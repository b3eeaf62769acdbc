"""How to use a LoRA, in the words that the terminal, the report, the model card and the app share."""

from __future__ import annotations

from raftdiff.config.schema import RunConfig


def describe_usage(config: RunConfig, file_name: str | None) -> list[str]:
    """Say where to copy the file of a run, and what else it needs to give the images of the report.

    Args:
        config: the settings of the run.
        file_name: the name of its file for ComfyUI, or None if it has none.

    Returns:
        Sentences in plain text. Empty if there is neither a file nor a trigger.
    """
    requirements = describe_requirements(config, has_file=bool(file_name))
    return [f"Copy {file_name} to ComfyUI/models/loras.", *requirements] if file_name else requirements


def describe_requirements(config: RunConfig, *, has_file: bool) -> list[str]:
    """Say what a LoRA needs to give the images of the report. `has_file` is whether it has a file for ComfyUI."""
    sentences = []
    if has_file:
        if config.adapter.method == "dora":
            sentences.append("It is a DoRA: use it only in ComfyUI, at strength 1.")
        if config.adapter.init_from:
            sentences.append("It replaces the LoRA that it was trained from.")
        for lora in config.model.loras:
            sentences.append(f"Also load the LoRA {lora.path} at strength {lora.weight:g}.")
    if config.triggers:
        triggers = " or ".join(f'"{trigger}"' for trigger in config.triggers)
        sentences.append(f"Put the trigger {triggers} in your prompts.")
    return sentences
