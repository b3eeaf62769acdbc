"""The prompts of a run, with the pictures that its model needs."""

from __future__ import annotations

import heapq
import logging
from collections.abc import Sequence

from raftdiff.config.schema import RunConfig
from raftdiff.config.sections import ModelConfig
from raftdiff.core.errors import ConfigError, DataError, truncate
from raftdiff.core.types import Prompt
from raftdiff.data.input_images import check_mask
from raftdiff.data.prompts import PromptSource, load_prompts

logger = logging.getLogger(__name__)

SETTINGS = ("negative_prompt", "width", "height", "seed", "steps", "num_inference_steps", "guidance_scale", "cfg_scale")
"""Columns of other programs that set how a single image is generated. Options begin with `--`."""
NO_PROMPTS: tuple[list[str], ...] = ([], [""])  # sources for a model that reads none
MASKS = 100  # read before the model loads; a wrong column shows in the first ones

HELD_OUT_FRACTION = 0.2
MIN_HELD_OUT = 8  # intervals over fewer prompts say little
MAX_HELD_OUT = 48  # as many as the presets evaluate on


def build_prompts(
    config: RunConfig, pipeline: object = None, *, trains: bool = True, trains_on_prompts: bool = True
) -> tuple[list[Prompt], list[Prompt]]:
    """Load the prompts to train on and those to evaluate on. If none are held out, they are the same.

    Args:
        pipeline: the pipeline, if it is loaded already.
        trains: False to only evaluate. Training prompts are then not read if others are held out.
        trains_on_prompts: False if the algorithm trains only on the user's data, so that none need to be held out.

    Raises:
        ConfigError: every training prompt is also held out.
        DataError: as in `load_model_prompts`.
    """
    if config.evaluation.prompts and not trains:
        return [], load_model_prompts(config.evaluation.prompts, config.model, pipeline)
    prompts = load_model_prompts(config.prompts.source, config.model, pipeline, varied=True)
    if not config.evaluation.prompts:
        if config.evaluation.hold_out and trains_on_prompts:
            return _split_prompts(prompts)
        return prompts, prompts
    held_out = load_model_prompts(config.evaluation.prompts, config.model, pipeline)
    excluded = {p.id for p in held_out}
    prompts = [p for p in prompts if p.id not in excluded]
    if not prompts:
        raise ConfigError("every training prompt is also held out: change prompts.source or evaluation.prompts")
    return prompts, held_out


def _split_prompts(prompts: list[Prompt]) -> tuple[list[Prompt], list[Prompt]]:
    """Split prompts into training and held-out ones. If there are too few, both are all of them."""
    num_held_out = min(int(HELD_OUT_FRACTION * len(prompts)), MAX_HELD_OUT)
    if num_held_out < MIN_HELD_OUT:
        return prompts, prompts
    # Ids are hashes, so this is a random choice that depends neither on the order of the file nor on the run's seed.
    held_out_ids = set(heapq.nsmallest(num_held_out, (prompt.id for prompt in prompts)))
    training = [prompt for prompt in prompts if prompt.id not in held_out_ids]
    held_out = [prompt for prompt in prompts if prompt.id in held_out_ids]
    return training, held_out


def load_model_prompts(
    source: PromptSource, model: ModelConfig, pipeline: object = None, *, varied: bool = False
) -> list[Prompt]:
    """Load prompts with `load_prompts`, and the pictures that the model's pipeline takes. No weights are loaded.

    Args:
        pipeline: the pipeline, if it is loaded already.
        varied: as in `load_prompts`.

    Raises:
        DataError: as in `load_prompts`, or a prompt lacks a picture or has one that does not fit.
    """
    if model.modality == "text":
        return load_prompts(source, verbatim=True, varied=varied)
    from raftdiff.pipelines.diffusion.label_pipelines import is_unconditional
    from raftdiff.pipelines.diffusion.loading import get_pipeline_class
    from raftdiff.pipelines.diffusion.prompts.arguments import list_image_arguments, list_required_images

    kind = type(pipeline) if pipeline is not None else get_pipeline_class(model)
    if kind is None:  # loading the model says why
        return [Prompt(text="")] if source in NO_PROMPTS else load_prompts(source, varied=varied)
    if is_unconditional(kind):
        return _text_for_rewards(source, kind.__name__)
    names = list_image_arguments(kind)
    prompts = load_prompts(source, pictures=names, varied=varied)
    if unused := describe_unused_settings(prompts):
        logger.warning(
            "%s: not used: %s; model.negative_prompt, model.height and the settings of sampling are for all prompts",
            source if isinstance(source, str) else "the list of prompts",
            unused,
        )
    needed = [name for name in list_required_images(pipeline or kind) if name not in model.call_kwargs]
    _check_pictures(prompts, names, needed, kind.__name__)
    if "image" in names and not any(prompt.input_images for prompt in prompts):
        logger.info("no prompt has an `image`: %s makes images from the texts alone", kind.__name__)
    return prompts


def _text_for_rewards(source: PromptSource, pipeline: str) -> list[Prompt]:
    """The only prompt of a model that reads none. Raises ConfigError if there are several."""
    prompts = [Prompt(text="")] if source in NO_PROMPTS else load_prompts(source, limit=2)
    if len(prompts) > 1:
        raise ConfigError(
            f"{pipeline} reads no prompts, so it cannot tell several apart: give one text for the rewards to read "
            "(prompts: [a photo of a car]), or none (prompts: [])"
        )
    return prompts


def describe_unused_settings(prompts: Sequence[Prompt]) -> str | None:
    """Say how many prompts bring settings of their own, which are not used, and which. None if there are none."""
    found = [
        [name for name in prompt.metadata if name in (*SETTINGS, "weights") or name.startswith("--")]
        for prompt in prompts
    ]
    if not any(found):
        return None
    return f"{', '.join(sorted(set().union(*found)))} (in {sum(map(bool, found)):,} of {len(prompts):,} prompts)"


def _check_pictures(prompts: Sequence[Prompt], names: Sequence[str], needed: Sequence[str], pipeline: str) -> None:
    for number, prompt in enumerate(prompts):
        pictures, problem = prompt.input_images, ""
        if missing := [name for name in needed if name not in pictures]:
            problem = (
                f" has no `{missing[0]}`, and {pipeline} makes images from pictures: add a column `{missing[0]}` with "
                "the path of an image file"
            )
        elif unknown := [name for name in pictures if name not in names]:
            takes = f"takes {', '.join(names)}" if names else "takes no pictures"
            problem = f" has a picture `{unknown[0]}`, but {pipeline} {takes}"
        elif {"image", "mask_image"} <= pictures.keys():
            [image, *_], [mask, *_] = pictures["image"], pictures["mask_image"]
            if image.size != mask.size:
                sizes = [f"{width}x{height}" for height, width in (image.size, mask.size)]
                problem = f": its image has {sizes[0]} pixels and its mask {sizes[1]}; give them the same size"
            elif number < MASKS:
                check_mask(mask)
        if problem:
            raise DataError(f"the prompt {truncate(prompt.text)!r}{problem}")
