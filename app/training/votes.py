"""Train a LoRA on the arena's votes, and describe and record the blind test of the result."""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Sequence
from functools import partial
from threading import Lock

from raftdiff.app.arena.arena import HELD_OUT_FRACTION, NUM_BLIND_VOTES, Arena
from raftdiff.app.arena.blind_votes import MAX_MISSING_VOTES
from raftdiff.app.arena.votes import Vote
from raftdiff.app.device import BUILD_LOCK, StatusFn
from raftdiff.app.models import BASE
from raftdiff.assembly.prompts import MAX_HELD_OUT
from raftdiff.assembly.resolve import resolve
from raftdiff.assembly.rewards import bind_to_run, build_reward
from raftdiff.config.schema import RewardConfig, RunConfig
from raftdiff.core.errors import DataError, RaftdiffError, WeightsError
from raftdiff.core.layout import RunPaths
from raftdiff.core.types import BlindTest
from raftdiff.data.prompts import serialize_source
from raftdiff.functional.intervals import MIN_COUNT
from raftdiff.reporting.usage import get_public_name
from raftdiff.reward_models.preferences.reward import VOTE_ENCODER, load_vote_encoder
from raftdiff.reward_models.preferences.votes import MIN_VOTES
from raftdiff.storage.files import write_file
from raftdiff.storage.manifests import read_meta
from raftdiff.workflows.report import record_blind_test
from raftdiff.workflows.runs import find_enclosing_run, resolve_run_config

from .queue import TrainingQueue
from .templates import ConfigTemplates

logger = logging.getLogger(__name__)
_save_lock = Lock()  # so that an older count never replaces a newer one

VOTES_FILE = "votes.parquet"  # in the run's queue folder
MIN_ROUND_SAMPLES = 32  # with few prompts, each gets more seeds
MIN_EVALUATION_SAMPLES = 16
MAX_SAME_SIDE_FRACTION = 0.9  # of the votes; images are on random sides
MISSING_DOWNLOAD = (
    "Training needs the model {name}, which could not be downloaded. You can vote, but connect to the internet before "
    "you train. The app's terminal has the details."
)


def make_vote_run(arena: Arena, templates: ConfigTemplates, queue: TrainingQueue, name: str) -> RunConfig:
    """Export the votes with a winner, and return the configuration of a run that continues the arena's model on them.

    Raises:
        DataError: there are too few new votes, or nearly all are for the same side.
    """
    model = arena.models.model
    check_votes(arena.list_new_votes())
    template = templates.find_for_model("votes", model)
    path = queue.folder / name / VOTES_FILE
    overrides = {
        "model": model,
        "model.gradient_checkpointing": model.gradient_checkpointing or template.model.gradient_checkpointing,
        "data": {"path": str(path), "uncaptioned": "empty"},  # an unconditional model has no captions
        **_choose_prompt_settings(arena, resolve(template)),
        "sampling.num_inference_steps": arena.settings.steps,
        "sampling.guidance_scale": arena.settings.guidance,
    }
    if arena.current_model.name != BASE:
        lora = arena.models.loras[arena.current_model.name].path
        overrides |= {"adapter.init_from": str(lora), "adapter.rank": None, "adapter.targets": None}
        # Another seed, so that it does not train on the same noise again.
        overrides["seed"] = resolve_run_config(find_enclosing_run(lora)).seed + 1
    if template.vote_reward is None:  # held-out votes then judge the model
        overrides |= {"data.eval_fraction": HELD_OUT_FRACTION, "rewards": []}
    config = templates.derive_run(template, name, overrides)
    write_file(path, arena.votes.export(with_ties=False))
    return config


def _choose_prompt_settings(arena: Arena, template: RunConfig) -> dict[str, object]:
    """Return the settings with which a run samples the arena's prompts, and is evaluated on the held-out ones."""

    def serialize(texts: Sequence[str]) -> str | list[str]:
        prompts = [arena.build_prompt(text) for text in texts]
        return serialize_source(prompts) if any(prompt.input_images for prompt in prompts) else list(texts)

    held_out = arena.held_out_prompts
    excluded = set(held_out)
    training = [text for text in arena.prompts if text not in excluded] or held_out
    min_samples = math.ceil(MIN_ROUND_SAMPLES / len(training))
    min_seeds = math.ceil(MIN_EVALUATION_SAMPLES / len(held_out))
    settings: dict[str, object] = {
        "prompts.source": serialize(training),
        "evaluation.prompts": None if training == held_out else serialize(held_out[:MAX_HELD_OUT]),
        "sampling.samples_per_prompt": max(template.sampling.samples_per_prompt, min_samples),
        "evaluation.seeds_per_prompt": max(template.evaluation.seeds_per_prompt, min_seeds),
    }
    return settings | {"evaluation.held_out_rewards": _list_judges(arena, template)}


def _list_judges(arena: Arena, template: RunConfig) -> list[RewardConfig]:
    """List the held-out rewards of a run. CLIP needs a prompt to compare with."""
    return [judge for judge in template.evaluation.held_out_rewards if any(arena.prompts) or judge.name != "clip"]


def find_missing_download(arena: Arena, templates: ConfigTemplates, on_status: StatusFn) -> str:
    """Download and load the reward models that a run on the votes needs. Returns the first problem, or nothing."""
    template = templates.find_for_model("votes", arena.models.model)
    loaders: dict[str, Callable[[], object]] = {}
    if template.vote_reward:
        encoder = str(template.vote_reward.options.get("model") or VOTE_ENCODER)
        loaders[get_public_name(encoder)] = partial(load_vote_encoder, encoder, device="cpu", dtype="fp32")
    for judge in _list_judges(arena, template):
        loaders[judge.reported_name] = partial(build_reward, bind_to_run(template, judge), device="cpu")
    with arena.models.device_queue.acquire(on_status):  # loading changes torch's default dtype for all threads
        for name, load in loaders.items():
            on_status(f"Downloading {name}, which training needs", 0.0)
            try:
                with BUILD_LOCK:
                    load()
            except WeightsError as error:
                logger.warning("%s", error)
                return MISSING_DOWNLOAD.format(name=name)
    return ""


def describe_blind_test(arena: Arena) -> str:
    """Describe the result of the blind test, or ask for the votes that it lacks. Empty for the base model."""
    if arena.current_model.name == BASE:
        return ""
    tally = arena.compare_with_predecessor()
    if arena.is_blind_test:
        num_left = max(1, NUM_BLIND_VOTES - tally.votes)
        return f"Blind test: vote on {num_left} more to find out whether training helped."
    if tally.outcome == "better":
        conclusion = "you prefer the LoRA"
    elif tally.outcome == "worse":
        conclusion = "it is worse; vote on more pairs, and train again"
    elif tally.prompts < MIN_COUNT:  # more votes on the same prompts could not decide
        conclusion = f"{tally.prompts} prompts are too few to tell; vote on at least {MIN_COUNT}"
    elif num_missing := arena.count_missing_votes():
        conclusion = f"this may be chance; about {num_missing} more votes between the two should tell"
    else:
        conclusion = f"they are so close that even {MAX_MISSING_VOTES} more votes may not tell"
    score = f"won {tally.wins} and lost {tally.losses} blind votes"
    text = f"“{arena.current_model.name}” {score} against “{arena.predecessor.name}”: {conclusion}."
    if len(arena.comparison_prompts) > len(arena.held_out_prompts):
        text += " Few prompts are held out, so the test also used training prompts."
    return text


def save_blind_test(arena: Arena) -> None:
    """Record the blind test in the run of the arena's LoRA, once its result is shown. A failure is only logged."""
    if arena.current_model.name == BASE:
        return
    paths = RunPaths(arena.models.loras[arena.current_model.name].path.parent)
    try:
        with _save_lock:
            round = read_meta(paths.lora)["round"]
            tally = arena.compare_with_predecessor()
            test = BlindTest(round=round, wins=tally.wins, losses=tally.losses, outcome=tally.outcome)
            if tally.votes:  # a run that was copied from elsewhere keeps its result
                record_blind_test(paths, None if arena.is_blind_test else test)
    except (RaftdiffError, OSError) as error:
        logger.warning("cannot record the blind test in %s: %s", paths.folder, error)


def check_votes(votes: Sequence[Vote]) -> None:
    """Raise DataError if these votes, which have winners, are too few, or if nearly all are for the same side."""
    num_votes = len(votes)
    if num_votes < MIN_VOTES:
        raise DataError(f"training needs {MIN_VOTES - num_votes} more votes with a winner ({num_votes} so far)")
    for side in ("left", "right"):
        count = sum(vote.choice == side for vote in votes)
        if count > MAX_SAME_SIDE_FRACTION * num_votes:
            raise DataError(
                f"{count} of {num_votes} votes are for the {side} image, but sides are random: the votes reflect "
                "position rather than preference; vote on more pairs"
            )
