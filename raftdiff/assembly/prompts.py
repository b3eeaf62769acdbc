"""Load the prompts of a run with the input images that its model needs, and hold some out for evaluation."""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from itertools import islice
from operator import attrgetter
from pathlib import Path
from typing import Literal, NamedTuple

from raftdiff.config.formats import FORMAT_OF_0_9
from raftdiff.config.loading import has_earlier_format
from raftdiff.config.schema import ModelConfig, RunConfig
from raftdiff.core.errors import ConfigError, DataError
from raftdiff.core.reward import Reward
from raftdiff.core.types import Prompt
from raftdiff.data.columns import report_unused_columns
from raftdiff.data.input_images import check_input_images
from raftdiff.data.prompts import PromptSource, is_registered_source, load_prompts
from raftdiff.data.triggers import add_trigger
from raftdiff.functional.seeds import take_evenly
from raftdiff.functional.spellings import get_spelling_key
from raftdiff.loop.folder.fingerprints import is_evaluated_on, is_trained_on
from raftdiff.reward_models.requirements import list_columns

from .prompt_columns import describe_unused_settings, list_other_columns
from .resolve import create_algorithm, resolve
from .triggers import resolve_triggers

logger = logging.getLogger(__name__)

EMPTY_SOURCES: tuple[list[str], ...] = ([], [""])  # for unconditional models

HELD_OUT_FRACTION = 0.2
MIN_HELD_OUT = 8  # confidence intervals over fewer prompts are too wide to be useful
MIN_TRAINING_PROMPTS = 12  # that must remain
MAX_HELD_OUT = 48  # as many as the presets evaluate on
EARLIER_MIN_PROMPTS_TO_SPLIT = 40  # up to 0.8.0
MAX_OTHER_PROMPTS = 24
GENERAL_PROMPTS = {"image": "packaged:held-out", "text": "packaged:general-text"}


class PipelineSignature(NamedTuple):
    """The inputs that a pipeline class takes."""

    name: str
    conditioning: Literal["text", "class", "none"]
    image_arguments: list[str]
    required_images: list[str]


Split = tuple[list[Prompt], list[Prompt]]
"""The training prompts and the evaluation prompts."""
InspectFn = Callable[[ModelConfig, object], PipelineSignature | None]


def inspect_pipeline(model: ModelConfig, pipeline: object) -> PipelineSignature | None:
    """Return the signature of a loaded `pipeline`, or else of `model.path`, or None if that cannot be read."""
    from raftdiff.pipelines.diffusion.families import get_family
    from raftdiff.pipelines.diffusion.introspection import reject_video_pipeline
    from raftdiff.pipelines.diffusion.loading import get_pipeline_class
    from raftdiff.pipelines.diffusion.prompts.arguments import list_image_arguments, list_required_images

    pipeline_class = type(pipeline) if pipeline is not None else get_pipeline_class(model)
    if pipeline_class is None:
        return None
    reject_video_pipeline(pipeline_class)  # before its weights are downloaded
    conditioning = get_family(pipeline_class).conditioning
    if conditioning == "none":
        return PipelineSignature(pipeline_class.__name__, conditioning, image_arguments=[], required_images=[])
    return PipelineSignature(
        pipeline_class.__name__,
        conditioning,
        image_arguments=list_image_arguments(pipeline_class),
        required_images=list_required_images(pipeline or pipeline_class),
    )


def is_marked_distilled(config: RunConfig, pipeline: object) -> bool:
    """Return whether the configuration of a loaded `pipeline`, or else of `model.path`, marks it as distilled."""
    from raftdiff.pipelines.diffusion.distillation import is_distilled

    # By stating a guidance scale, the user says whether a model with the timesteps of a Turbo model is one.
    return is_distilled(config.model, pipeline, trusts_schedule=config.sampling.guidance_scale is None)


def resolve_with_prompts(
    config: RunConfig,
    pipeline: object = None,
    *,
    trains: bool = True,
    inspect: InspectFn = inspect_pipeline,
    read_mark: Callable[[RunConfig, object], bool] = is_marked_distilled,
    reward_objects: Mapping[str, Reward] | None = None,
    allow_code: bool = False,
) -> tuple[RunConfig, list[Prompt], list[Prompt]]:
    """Resolve the settings as they were given, with the triggers, the number of prompts and the pipeline's marks.

    `read_mark` is `is_marked_distilled`, or a cached version of it. The other arguments and the errors are those of
    `build_prompts`, `resolve` and `resolve_triggers`.

    Returns:
        The settings that the run uses, its training prompts and its evaluation prompts.
    """
    algorithm = create_algorithm(config, allow_code=allow_code)
    config = resolve_triggers(config, algorithm)
    prompts, held_out = build_prompts(
        config, pipeline, trains=trains, trains_on_prompts=algorithm.trains_on != "data", inspect=inspect
    )
    num_prompts = len(prompts) if trains else math.inf
    is_distilled = config.model.modality == "image" and not config.sampling.is_distilled and read_mark(config, pipeline)
    config = resolve(
        config,
        num_prompts=num_prompts,
        num_held_out=len(held_out),
        is_distilled=is_distilled,
        reward_objects=reward_objects,
        allow_code=allow_code,
    )
    return config, prompts, held_out


def build_prompts(
    config: RunConfig,
    pipeline: object = None,
    *,
    trains: bool = True,
    trains_on_prompts: bool = True,
    inspect: InspectFn = inspect_pipeline,
) -> tuple[list[Prompt], list[Prompt]]:
    """Load the training and evaluation prompts of a run.

    Args:
        config: the settings of the run.
        pipeline: the pipeline, if it is loaded already.
        trains: False to only evaluate. Training prompts are then not read if `evaluation.prompts` is set.
        trains_on_prompts: False if the algorithm trains only on the user's data, so that none need to be held out.
        inspect: `inspect_pipeline`, or a cached version of it.

    Returns:
        The training prompts and the evaluation prompts. If none are held out, they are the same.

    Raises:
        ConfigError: every training prompt is also held out.
        DataError: as in `load_model_prompts`.
    """

    def load(source: PromptSource, *, require_variety: bool = False) -> list[Prompt]:
        return load_model_prompts(source, config.model, pipeline, inspect=inspect, require_variety=require_variety)

    if config.evaluation.prompts and not trains:
        return [], add_triggers(load(config.evaluation.prompts), config.triggers)
    prompts = add_triggers(load(config.prompts.source, require_variety=True), config.triggers)
    if config.evaluation.prompts:
        given_held_out = load(config.evaluation.prompts)
        held_out = add_triggers(given_held_out, config.triggers)
        excluded = list(held_out)
        for trigger in config.triggers:  # a prompt is held out for all subjects
            excluded += add_triggers(given_held_out, [trigger])

        def split(key: Callable[[Prompt], str]) -> Split:
            return _exclude(prompts, excluded, key), held_out

    elif config.evaluation.hold_out and trains_on_prompts and not _has_trained_on_all(config, prompts):

        def split(key: Callable[[Prompt], str]) -> Split:
            return _split_prompts(prompts, key)

    else:
        return prompts, prompts

    if config.paths.has_run:  # up to 0.9.0, only equal texts were one prompt, and a run keeps its split
        earlier_split = split(attrgetter("id"))
        if is_trained_on(config.folder, earlier_split[0]):
            return earlier_split
    training, evaluation = split(get_spelling_key)
    if not training:
        raise ConfigError("every training prompt is also held out: change prompts.source or evaluation.prompts")
    return training, evaluation


def _exclude(prompts: Sequence[Prompt], excluded: Sequence[Prompt], key: Callable[[Prompt], str]) -> list[Prompt]:
    excluded_keys = set(map(key, excluded))
    return [prompt for prompt in prompts if key(prompt) not in excluded_keys]


def _has_trained_on_all(config: RunConfig, prompts: Sequence[Prompt]) -> bool:
    """Return whether a run has started without holding out any of its prompts, so that none can be held out now."""
    if has_earlier_format(config.paths, than=FORMAT_OF_0_9) and len(prompts) < EARLIER_MIN_PROMPTS_TO_SPLIT:
        return True
    return is_evaluated_on(config.folder, prompts)


def build_other_prompts(
    config: RunConfig, held_out: Sequence[Prompt], pipeline: object = None, *, inspect: InspectFn = inspect_pipeline
) -> list[Prompt]:
    """Load `evaluation.other_prompts`, or choose general prompts of other kinds than `held_out`. None has a trigger."""
    from raftdiff.shapes.captions import parse_caption, try_parse
    from raftdiff.shapes.prompts import list_other_kinds

    model = config.model
    source = config.evaluation.other_prompts
    if source is not None:
        return load_model_prompts(source, model, pipeline, inspect=inspect) if source else []
    if (config.evaluation.prompts or config.prompts.source) in ("packaged:train", *GENERAL_PROMPTS.values()):
        return []
    if any(prompt.input_images for prompt in held_out):
        return []
    if model.modality == "image" and (signature := inspect(model, pipeline)) and signature.conditioning != "text":
        return []

    count = min(max(len(held_out), MIN_HELD_OUT), MAX_OTHER_PROMPTS)
    # A copy of the toy model has any path, but understands only the grammar of its captions.
    has_toy_captions = model.modality == "image" and all(try_parse(parse_caption, prompt.text) for prompt in held_out)
    if has_toy_captions or (model.path == "shapes" and pipeline is None):
        return list_other_kinds(held_out, model.modality, count)
    return take_evenly(load_prompts(GENERAL_PROMPTS[model.modality]), count)


def add_triggers(prompts: Sequence[Prompt], triggers: Sequence[str]) -> list[Prompt]:
    """Give each prompt one of the triggers, if there are any, and remove the duplicates that this creates."""
    if not triggers:
        return list(prompts)
    triggered = [
        replace(prompt, text=add_trigger(prompt.text, triggers, index)) for index, prompt in enumerate(prompts)
    ]
    return list({prompt.id: prompt for prompt in triggered}.values())


def _split_prompts(prompts: list[Prompt], key: Callable[[Prompt], str]) -> Split:
    """Hold out some prompts, each for all with its `key`. If there are too few, both lists have all prompts."""
    # Ids are hashes, so this is a random choice that depends neither on the order of the file nor on the run's seed.
    distinct: dict[str, str] = {}
    for prompt in sorted(prompts, key=attrgetter("id")):
        distinct.setdefault(key(prompt), prompt.id)
    num_held_out = min(max(int(HELD_OUT_FRACTION * len(distinct)), MIN_HELD_OUT), MAX_HELD_OUT)
    if len(distinct) - num_held_out < MIN_TRAINING_PROMPTS:
        return prompts, prompts
    held_out_ids = set(islice(distinct.values(), num_held_out))
    held_out = [prompt for prompt in prompts if prompt.id in held_out_ids]
    return _exclude(prompts, held_out, key), held_out


def load_model_prompts(
    source: PromptSource,
    model: ModelConfig,
    pipeline: object = None,
    *,
    require_variety: bool = False,
    inspect: InspectFn = inspect_pipeline,
) -> list[Prompt]:
    """Load prompts with the input images that the model's pipeline takes. No weights are loaded.

    Returns:
        The distinct prompts, in order. An unconditional model has a single one, which only rewards read.

    Raises:
        ConfigError: an unconditional model is given several prompts.
        DataError: as in `load_prompts`, or an input image is missing or unsuitable for the pipeline.
    """
    if model.modality == "text":
        prompts = load_prompts(source, verbatim=True, system_messages=True, require_variety=require_variety)
        _report_columns(source, list_columns(prompts))
        return prompts
    signature = inspect(model, pipeline)
    if signature is None:  # loading the model reports the reason
        return [Prompt(text="")] if source in EMPTY_SOURCES else load_prompts(source, require_variety=require_variety)
    pipeline_name = signature.name
    if signature.conditioning == "none":
        return _load_unconditional_prompt(source, pipeline_name)
    image_arguments = signature.image_arguments
    prompts = load_prompts(source, image_arguments=image_arguments, require_variety=require_variety)
    if any(prompt.messages for prompt in prompts):
        raise DataError(
            f"the prompts are lists of messages, which {pipeline_name} does not take: give texts, or set "
            "model.modality to text for a language model"
        )
    if unused := describe_unused_settings(prompts):
        logger.warning(
            "%s: not used: %s; model.negative_prompt, model.height and the sampling settings apply to all prompts",
            source if isinstance(source, str) else "the list of prompts",
            unused,
        )
    _report_columns(source, list_other_columns(prompts))
    required = [name for name in signature.required_images if name not in model.call_kwargs]
    check_input_images(prompts, image_arguments, required, pipeline_name)
    if "image" in image_arguments and not any(prompt.input_images for prompt in prompts):
        logger.info("no prompt has an `image`: %s generates images from the texts alone", pipeline_name)
    return prompts


def _report_columns(source: PromptSource, columns: Sequence[str]) -> None:
    if isinstance(source, str | Path) and not is_registered_source(str(source)):
        report_unused_columns(source, columns)


def _load_unconditional_prompt(source: PromptSource, pipeline_name: str) -> list[Prompt]:
    """Load the single prompt of an unconditional model. Raises ConfigError if there are several."""
    if source in EMPTY_SOURCES:
        return [Prompt(text="")]
    prompts = load_prompts(source, limit=2)
    if len(prompts) > 1:
        raise ConfigError(
            f"{pipeline_name} is unconditional and reads no prompts: give one text for the rewards to read "
            "(prompts: [a photo of a car]), or none (prompts: [])"
        )
    return prompts
