"""The model card of a LoRA: what it was trained on, what that changed, and how to load it.

A run always writes the same bytes: no dates, no durations, and no local paths except those in its settings.
"""

from __future__ import annotations

import base64
import io
import json
import re
from collections import Counter
from collections.abc import Sequence
from functools import cache
from pathlib import Path
from textwrap import shorten

import huggingface_hub
import jinja2

from raftdiff import __version__
from raftdiff.config.schema import RunConfig
from raftdiff.config.yaml_io import dump_yaml
from raftdiff.core.errors import truncate
from raftdiff.core.types import Example, Sample
from raftdiff.data.lora_headers import TAG_FREQUENCY, TagCounts
from raftdiff.data.triggers import has_trigger, split_tags

from .images import find_preview_sample, make_pair_grid, make_thumbnail, pair_samples
from .pages import TEMPLATES, create_environment
from .report import redact_settings
from .result import Result
from .tables import group_by_guidance

MODEL_CARD_FILE = "README.md"
PREVIEW_FILE = "before-after.webp"
PATH_PLACEHOLDER = "folder-or-repository"  # placeholder for the location of the LoRA
VERDICT_PREFIX = "- **Result:** "
MAX_PAIRS = 8  # prompts in the image
MAX_TEXT_LENGTH = 400  # characters of a prompt or completion
THUMBNAIL_SIZE = (256, 256)  # as ModelSpec recommends
MAX_TAGS = 100  # for each trigger
TASKS = {"image": ("diffusers", "text-to-image"), "text": ("peft", "text-generation")}


def build_provenance(
    config: RunConfig, data: Sequence[Example] = (), initial_tags: TagCounts | None = None
) -> dict[str, str]:
    """Describe a run for the safetensors header of an exported file.

    Args:
        config: the run's settings.
        data: the user's examples. If the run has a trigger, the tags of their captions are counted.
        initial_tags: those of the LoRA that the run continues, which are kept.

    Returns:
        The header entries. `rewards` (weights by name) and `config` are JSON.
    """
    entries = {
        "version": __version__,
        "base_model": config.model.path,
        "base_revision": config.model.revision or "",
        "algorithm": config.algorithm.name,
        "rewards": json.dumps({reward.reported_name: reward.weight for reward in config.rewards}),
        "config": json.dumps(redact_settings(config), sort_keys=True),
    }
    if config.trigger:
        entries["triggers"] = json.dumps(config.triggers)
        entries["modelspec.trigger_phrase"] = config.trigger
    if tags := _count_tags(config.triggers, data, initial_tags or {}):
        entries[TAG_FREQUENCY] = json.dumps(tags)
    return entries


def _count_tags(triggers: Sequence[str], data: Sequence[Example], initial_tags: TagCounts) -> TagCounts:
    """Add the tags of the subjects' captions, in the form of kohya's trainers.

    All are in one folder, with the triggers first, because ComfyUI-Lora-Manager reads only the first folder.
    """
    inherited = sum((Counter(tags) for tags in initial_tags.values()), Counter[str]())
    all_captions = [example.sample.prompt.text for example in data] if triggers else []
    counts: Counter[str] = Counter()
    for caption in all_captions:
        if present := [trigger for trigger in triggers if has_trigger(caption, trigger)]:
            counts.update(dict.fromkeys(split_tags(", ".join([*present, caption])), 1))
    for trigger in triggers:
        if not has_trigger(", ".join([*counts, *inherited]), trigger):
            counts.update(split_tags(trigger))
    trigger_tags = Counter({tag: counts[tag] for tag in split_tags(", ".join(triggers))})
    most_common = Counter(dict(counts.most_common(MAX_TAGS * len(triggers))))
    tags = (trigger_tags | most_common) + inherited
    if not tags:
        return {}
    folder = next(iter(initial_tags)) if initial_tags else f"1_{triggers[0]}"
    return {folder: dict(tags)}


def build_modelspec(config: RunConfig, samples: Sequence[Sample]) -> dict[str, str]:
    """Describe the run for model libraries such as ComfyUI's (https://github.com/Stability-AI/ModelSpec).

    Args:
        config: the run's settings.
        samples: samples of the exported model. The first valid image, if any, becomes the thumbnail.
    """
    description = f"Trained with raftdiff. Algorithm: {config.algorithm.name}."
    if config.trained_rewards:
        description += f" Rewards: {', '.join(config.trained_rewards)}."
    model = config.model.path
    entries = {
        "modelspec.title": config.name,
        "modelspec.description": description,
        "ss_sd_model_name": model if _is_hub_id(model) else Path(model).name,  # as rgthree's nodes read it
    }
    if sample := find_preview_sample(samples):
        height, width = sample.size
        thumbnail = make_thumbnail(sample)
        thumbnail.thumbnail(THUMBNAIL_SIZE)
        jpeg = io.BytesIO()
        thumbnail.save(jpeg, "jpeg", quality=90)
        entries["modelspec.resolution"] = f"{width}x{height}"
        entries["modelspec.thumbnail"] = f"data:image/jpeg;base64,{base64.b64encode(jpeg.getvalue()).decode()}"
    return entries


def format_mismatch_warning(path: Path, difference: str) -> str:
    """Describe an export that failed verification."""
    return (
        f"{path} is kept, but loaded again it does not reproduce the trained model ({difference}): compare its samples "
        "with those in the run's report before you use it"
    )


def format_skipped_layers(path: Path, layers: Sequence[str]) -> str:
    """Describe a kohya file that lacks some of the trained layers."""
    return (
        f"{path} lacks the layers that have no name in its format ({truncate(', '.join(layers))}); "
        "`raftdiff export --format kohya` measures how much that changes the images"
    )


def write_model_card(
    folder: Path, result: Result, before: Sequence[Sample], after: Sequence[Sample], *, difference: str | None = None
) -> None:
    """Write README.md and, for image models, before-after.webp.

    Args:
        folder: the folder of the exported adapter.
        result: the result of the run.
        before: the evaluation samples of the base model.
        after: those of the aligned model.
        difference: how the reloaded model differs from the trained one, if verification failed.
    """
    config = result.config
    image_pairs = []
    text_rows = []
    for base, aligned in pair_samples(before, after, MAX_PAIRS):
        if base.image is not None:
            image_pairs.append((base, aligned))
        if base.text is not None and aligned.text is not None:
            text_rows.append([shorten(text, MAX_TEXT_LENGTH) for text in (base.prompt.text, base.text, aligned.text)])
    if image_pairs:
        make_pair_grid(image_pairs).save(folder / PREVIEW_FILE, "webp", quality=90)

    image_prompts = [base.prompt.text for base, _ in image_pairs if base.prompt.text]
    reward_names = [reward.reported_name for reward in (*config.rewards, *config.evaluation.held_out_rewards)]
    settings = dump_yaml(redact_settings(config))
    text = _load_template().render(
        front_matter=_build_front_matter(config),
        config=config,
        on_hub=_is_hub_id(config.model.path),
        result=result,
        verdict_line=_format_verdict(result),
        is_offline=result.is_offline,
        trained=[(reward.reported_name, reward.weight) for reward in config.rewards if reward.weight],
        measured=[name for name in reward_names if name not in config.trained_rewards],
        tables=group_by_guidance(result.rows),
        preview_file=PREVIEW_FILE if image_pairs else None,
        prompts=list(dict.fromkeys(image_prompts)),
        texts=text_rows,
        load_snippet=result.load_snippet.replace(str(result.lora_path), PATH_PLACEHOLDER),
        difference=difference,
        settings=settings,
        fence=_choose_code_fence(settings),
        version=__version__,
    )
    (folder / MODEL_CARD_FILE).write_text(text, encoding="utf-8")


def replace_verdict(card: str, result: Result) -> str:
    """Return the text of a model card with the verdict of `result` in place of its own."""
    lines = [_format_verdict(result) if line.startswith(VERDICT_PREFIX) else line for line in card.split("\n")]
    return "\n".join(lines)


def _format_verdict(result: Result) -> str:
    return VERDICT_PREFIX + escape_markdown(f"{result.verdict.summary} {result.verdict.message}")


def _is_hub_id(model_path: str) -> bool:
    return bool(re.fullmatch(r"\w[\w.-]*/\w[\w.-]*", model_path)) and not Path(model_path).exists()


def _build_front_matter(config: RunConfig) -> str:
    library, task = TASKS[config.model.modality]
    method_tag = "full-fine-tuning" if config.adapter.method == "full" else "lora"
    metadata = huggingface_hub.ModelCardData(
        base_model=config.model.path if _is_hub_id(config.model.path) else None,
        library_name=library,
        pipeline_tag=task,
        tags=[method_tag, task, "raftdiff"],
        instance_prompt=config.trigger,  # the Hub shows it as the trigger words
    )
    return metadata.to_yaml()


def _choose_code_fence(code: str) -> str:
    """Return a Markdown fence that is longer than any run of backticks in `code`."""
    longest = max((len(backticks) for backticks in re.findall("`+", code)), default=0)
    return "`" * max(3, longest + 1)


def escape_markdown(text: str) -> str:
    """Escape any text so that Markdown shows it unchanged, on one line."""
    return re.sub(r"([!-/:-@\[-`{-~])", r"\\\1", " ".join(text.split()))


@cache
def _load_template() -> jinja2.Template:
    markdown = create_environment(TEMPLATES).overlay(autoescape=False, keep_trailing_newline=True)
    markdown.filters["plain"] = escape_markdown
    return markdown.get_template("card.md.jinja")
