"""The model card of a LoRA: what it was trained on, what that changed, and how to load it.

People share the model card and the LoRA file, so they hold no settings, local paths, prompts or captions. The run
folder keeps those. A run always writes the same bytes, without dates and durations.
"""

from __future__ import annotations

import ast
import base64
import io
import json
import re
from collections.abc import Sequence
from functools import cache
from pathlib import Path
from typing import NamedTuple

import huggingface_hub
import jinja2

from raftdiff import __version__
from raftdiff.config.schema import RunConfig
from raftdiff.core.errors import truncate
from raftdiff.core.types import JsonObject, Sample
from raftdiff.data.lora_headers import TAG_FREQUENCY
from raftdiff.data.triggers import split_tags

from .evidence import Evidence, Pictures, make_pictures
from .images import find_preview_sample, make_thumbnail
from .pages import TEMPLATES, create_environment
from .public_names import hide_local_paths, name_algorithm
from .purpose import describe_purpose
from .result import Result
from .shares import build_share_charts
from .tables import format_guidance, group_by_guidance
from .usage import PATH_PLACEHOLDER, get_public_name, is_hub_id

MODEL_CARD_FILE = "README.md"
PREVIEW_FILE = "before-after.webp"
THUMBNAIL_SIZE = (256, 256)  # as ModelSpec recommends
BASE_LORA_CALL = re.compile(r"""(load_lora\(pipe, )('(?:[^'\\]|\\.)*'|"(?:[^"\\]|\\.)*")""")
TASKS = {"image": ("diffusers", "text-to-image"), "text": ("peft", "text-generation")}


def build_provenance(config: RunConfig) -> dict[str, str]:
    """Describe a LoRA for the header of its file. `rewards` and `base_loras` are JSON, with weights by name."""
    entries = {
        "version": __version__,
        "base_model": get_public_name(config.model.path),
        "base_revision": config.model.revision or "",
        "algorithm": name_algorithm(config),
        "rewards": json.dumps({reward.reported_name: reward.weight for reward in config.rewards}),
    }
    if config.model.loras:
        entries["base_loras"] = json.dumps({get_public_name(lora.path): lora.weight for lora in config.model.loras})
    if config.trigger:
        entries["triggers"] = json.dumps(config.triggers)
        entries["modelspec.trigger_phrase"] = config.trigger
        # In the form of kohya's trainers. All are in one folder, because ComfyUI-Lora-Manager reads only the first.
        tags = dict.fromkeys(split_tags(", ".join(config.triggers)), 1)
        entries[TAG_FREQUENCY] = json.dumps({f"1_{config.triggers[0]}": tags})
    return entries


def build_modelspec(config: RunConfig, samples: Sequence[Sample]) -> dict[str, str]:
    """Describe the run for model libraries such as ComfyUI's (https://github.com/Stability-AI/ModelSpec).

    Args:
        config: the run's settings.
        samples: samples of the exported model. The first valid image that had no input image becomes the thumbnail.
    """
    description = f"Trained with raftdiff. Algorithm: {name_algorithm(config)}."
    if config.trained_rewards:
        description += f" Rewards: {', '.join(config.trained_rewards)}."
    entries = {
        "modelspec.title": config.name,
        "modelspec.description": description,
        "ss_sd_model_name": get_public_name(config.model.path),  # as rgthree's nodes read it
    }
    if sample := find_preview_sample([sample for sample in samples if not sample.prompt.input_images]):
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


def format_unverified_warning(path: Path, reason: str) -> str:
    """Describe an export that could not be verified."""
    return (
        f"{path} is saved, but not verified, because {reason}: compare its samples with those in the run's report "
        "before you use it"
    )


def format_skipped_layers(path: Path, layers: Sequence[str]) -> str:
    """Describe a kohya file that lacks some of the trained layers."""
    return (
        f"{path} lacks the layers that have no name in its format ({truncate(', '.join(layers))}); "
        "`raftdiff export --format kohya` measures how much that changes the images"
    )


class OtherWeights(NamedTuple):
    """The weights of an export, which may be other ones than those that its run has chosen."""

    round: int
    strength: float
    """The factor on the LoRA that the run has for this round."""
    scale: float
    """The factor on the weights that it has trained."""
    evidence: Evidence | None
    command: str
    """The command that evaluates them, without local paths."""


def write_model_card(
    folder: Path, result: Result, before: Sequence[Sample], after: Sequence[Sample], *, meta: JsonObject | None = None
) -> None:
    """Write README.md and, from the samples of both models, before-after.webp. `meta` is that of the manifest."""
    pictures = make_pictures(before, after)
    save_card(folder, format_model_card(result, has_preview=pictures.grid is not None, meta=meta or {}), pictures)


def save_card(folder: Path, text: str, pictures: Pictures) -> None:
    """Write a model card, and its picture if there is one."""
    if pictures.grid:
        pictures.grid.save(folder / PREVIEW_FILE, "webp", quality=90)
    (folder / MODEL_CARD_FILE).write_text(text, encoding="utf-8")


def format_model_card(
    result: Result, *, has_preview: bool, meta: JsonObject, weights: OtherWeights | None = None
) -> str:
    """Return the text of README.md. It leaves out the verdict's advice, whose commands have local paths.

    `weights` are those beside the card, if they are not the ones in the run's folder `lora`.
    """
    config = result.config
    reward_names = [reward.reported_name for reward in (*config.rewards, *config.evaluation.held_out_rewards)]
    weights = weights or OtherWeights(result.verdict.round, 1.0, result.strength, result.evidence, "")
    return render_card(
        "card.md.jinja",
        config,
        has_preview=has_preview,
        algorithm=name_algorithm(config),
        purpose=describe_purpose(config, result.base[0].meanings),
        result=result,
        trained=[(reward.reported_name, reward.weight) for reward in config.rewards if reward.weight],
        measured=[
            name
            for name in dict.fromkeys([*reward_names, *result.base[0].judges])
            if name not in config.trained_rewards
        ],
        load_snippet=_hide_snippet_paths(
            result.load_snippet.replace(repr(str(result.lora_path)), repr(PATH_PLACEHOLDER))
        ),
        meta=meta,
        weights=weights,
        is_own=(weights.round, weights.scale) == (result.verdict.round, result.strength),
    )


def render_card(template: str, config: RunConfig, *, has_preview: bool, **values: object) -> str:
    """Return the text of README.md from `card.md.jinja` or `mix_card.md.jinja`."""
    values["preview_file"] = PREVIEW_FILE if has_preview else None
    card = _create_environment().get_template(template)
    return card.render(front_matter=_build_front_matter(config), config=config, **values)


def _hide_snippet_paths(snippet: str) -> str:
    """Remove the folders of `model.loras` from the code that loads a LoRA."""
    # The snippet is from when the run last trained, so the settings may have other paths by now.
    return BASE_LORA_CALL.sub(lambda call: f"{call[1]}{get_public_name(ast.literal_eval(call[2]))!r}", snippet)


def _build_front_matter(config: RunConfig) -> str:
    library, task = TASKS[config.model.modality]
    method_tag = "full-fine-tuning" if config.adapter.method == "full" else "lora"
    metadata = huggingface_hub.ModelCardData(
        base_model=config.model.path if is_hub_id(config.model.path) else None,
        library_name=library,
        pipeline_tag=task,
        tags=[method_tag, task, "raftdiff"],
        instance_prompt=config.trigger,  # the Hub shows it as the trigger words
    )
    return metadata.to_yaml()


def escape_markdown(text: str) -> str:
    """Escape any text so that Markdown shows it unchanged, on one line."""
    return re.sub(r"([!-/:-@\[-`{-~])", r"\\\1", " ".join(text.split()))


@cache
def _create_environment() -> jinja2.Environment:
    markdown = create_environment(TEMPLATES).overlay(autoescape=False, keep_trailing_newline=True)
    markdown.globals = {**markdown.globals, "build_share_charts": build_share_charts, "is_hub_id": is_hub_id}
    markdown.filters["by_guidance"] = group_by_guidance
    markdown.filters["guidance"] = format_guidance
    markdown.filters["plain"] = escape_markdown
    markdown.filters["public_name"] = get_public_name
    markdown.filters["without_paths"] = hide_local_paths
    return markdown
