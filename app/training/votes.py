"""Train a LoRA on the arena's votes, and have the arena compare it with the base model when it is ready."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from pathlib import Path

from raftdiff.app.arena.arena import HELD_OUT_FRACTION, NUM_BLIND_VOTES, Arena
from raftdiff.app.arena.leaderboard import Standing
from raftdiff.app.arena.votes import Vote
from raftdiff.app.state import add_new_loras
from raftdiff.assembly.prompts import MAX_HELD_OUT
from raftdiff.config.loading import load_preset
from raftdiff.config.schema import RunConfig
from raftdiff.core.errors import DataError, WeightsError
from raftdiff.core.layout import RunPaths
from raftdiff.data.prompts import serialize_source
from raftdiff.functional.intervals import MIN_COUNT
from raftdiff.reward_models.preferences.votes import MIN_VOTES, describe_vote_model

from .form import ConfigTemplates, apply_overrides
from .queue import TrainingQueue

VOTES_FILE = "votes.parquet"  # in the run's queue folder
MIN_ROUND_SAMPLES = 32  # with few prompts, each gets more seeds
MIN_EVALUATION_SAMPLES = 16
MAX_SAME_SIDE_FRACTION = 0.9  # of the votes; images are on random sides
DEFAULT_PRESET = "sdxl-votes"  # for models without a template that trains on votes


class VoteTraining:
    """Starts and monitors runs on votes. Each run trains a new LoRA on all votes so far.

    Args:
        arena: provides the votes and the base model.
        templates: the configurations to take a run's settings from.
        queue: trains the runs.
    """

    def __init__(self, arena: Arena, templates: ConfigTemplates, queue: TrainingQueue):
        self.arena = arena
        self.templates = templates
        self.queue = queue
        self._config = _choose_template(templates, arena.models.model.path)

    def start(self) -> str:
        """Export the votes and queue a run that trains on them.

        Returns:
            The name of the run.

        Raises:
            DataError: there are too few votes, or nearly all are for the same side.
        """
        arena = self.arena
        votes = arena.votes
        check_votes(votes.all(), MIN_VOTES, votes.count_for_other_models())
        name = self.queue.make_unique_name("votes")
        path = self.queue.folder / name / VOTES_FILE
        model = arena.models.model
        checkpointing = model.gradient_checkpointing or self._config.model.gradient_checkpointing
        overrides = {
            "model": model.model_copy(update={"gradient_checkpointing": checkpointing}),
            "data": {"path": str(path), "uncaptioned": "empty"},  # an unconditional model has no captions
            **self._choose_prompt_settings(),
            "sampling.num_inference_steps": arena.settings.steps,
            "sampling.guidance_scale": arena.settings.guidance,
        }
        if self._config.vote_reward is None:  # held-out votes then judge the model
            overrides |= {"data.eval_fraction": HELD_OUT_FRACTION, "rewards": []}
        config = apply_overrides(self._config, self.templates, name, overrides)
        votes.export(path)
        self.queue.add(config)
        return name

    def _choose_prompt_settings(self) -> dict[str, object]:
        """Return the settings with which a run samples the arena's prompts, and is evaluated on the held-out ones."""
        held_out = self.arena.held_out_prompts
        excluded = set(held_out)
        training = [text for text in self.arena.prompts if text not in excluded] or held_out
        min_samples = math.ceil(MIN_ROUND_SAMPLES / len(training))
        min_seeds = math.ceil(MIN_EVALUATION_SAMPLES / len(held_out))
        settings: dict[str, object] = {
            "prompts.source": self._serialize_prompts(training),
            "evaluation.prompts": None if training == held_out else self._serialize_prompts(held_out[:MAX_HELD_OUT]),
            "sampling.samples_per_prompt": max(self._config.sampling.samples_per_prompt, min_samples),
            "evaluation.seeds_per_prompt": max(self._config.evaluation.seeds_per_prompt, min_seeds),
        }
        if not any(training):  # there is no prompt for CLIP to compare with
            judges = self._config.evaluation.held_out_rewards
            settings["evaluation.held_out_rewards"] = [judge for judge in judges if judge.name != "clip"]
        return settings

    def _serialize_prompts(self, texts: Sequence[str]) -> str | list[str]:
        prompts = [self.arena.models.build_prompt(text) for text in texts]
        return serialize_source(prompts) if any(prompt.input_images for prompt in prompts) else list(texts)

    @property
    def active_run(self) -> str | None:
        """The name of any run that is currently training, or None."""
        return next((run.name for run in self.queue.list_runs().values() if run.device), None)

    def poll(self) -> str:
        """Check on the latest run, and switch the arena to its LoRA if it has finished.

        Returns:
            A status message with the number of votes and the state of the run.
        """
        num_votes = sum(vote.has_winner for vote in self.arena.votes.all())
        message = f"Votes with a winner: {num_votes}."
        if num_votes < MIN_VOTES:
            message += f" Training needs {MIN_VOTES - num_votes} more."
        return f"{message} {self._poll_latest_run()}".rstrip()

    def _poll_latest_run(self) -> str:
        name = self._find_latest_run()
        queued_runs = self.queue.list_runs()
        if name is None or name not in queued_runs:
            return ""
        if queued_runs[name].state == "waiting":
            return f"Run {name!r} is waiting for a free device. You can keep voting."
        if queued_runs[name].device:
            return f"Run {name!r} is training. You can keep voting. {self._describe_reward(name)}"

        runs = self.templates.runs
        run = runs.open(name) if name in runs.names() else None
        if run is None or run.lora is None:
            return f"Run {name!r} ended without a LoRA. See its log in the Train tab."
        if self._find_lora_name(run.lora) is None:
            add_new_loras(runs, self.arena.models)
        lora_name = self._find_lora_name(run.lora)
        if lora_name is None:  # the run used a different base model
            return ""
        self.arena.switch_model(lora_name)
        sentences = [f"New pairs are generated with the LoRA {lora_name!r}."]
        if run.verdict and run.verdict.kind != "inconclusive":  # the blind votes decide that case
            sentences.append(run.verdict.message)
        sentences.append(describe_blind_votes(self.arena.compare_with_base()))
        if self.arena.comparison_prompts != self.arena.held_out_prompts:
            sentences.append("Few prompts are held out, so the blind pairs also use the training prompts.")
        sentences.append(self._describe_reward(name))
        return " ".join(sentences)

    def _describe_reward(self, name: str) -> str:
        try:
            return describe_vote_model(RunPaths(self.templates.runs.folder / name).reward)
        except WeightsError:  # the run fits none, or has not saved it yet
            return ""

    def _find_lora_name(self, path: Path) -> str | None:
        """Return the name under which the LoRA at `path` is registered, or None."""
        return next((name for name, lora in self.arena.models.loras.items() if lora.path == path), None)

    def _find_latest_run(self) -> str | None:
        """Return the name of the most recent run that trains on votes, or None."""
        files = sorted(self.queue.folder.glob(f"*/{VOTES_FILE}"), key=lambda path: path.stat().st_mtime)
        return files[-1].parent.name if files else None


def _choose_template(templates: ConfigTemplates, model_path: str) -> RunConfig:
    """Return the first file or preset that trains the model on votes, or else `DEFAULT_PRESET`."""
    for config in templates.files_and_presets.values():
        is_offline_dpo = config.algorithm.name == "dpo" and config.algorithm.options.get("source") == "offline"
        if (config.vote_reward or is_offline_dpo) and config.model.path == model_path:
            return config
    return load_preset(DEFAULT_PRESET)


def describe_blind_votes(standing: Standing | None) -> str:
    """Describe the result of `Arena.compare_with_base`, or ask for the votes that it lacks."""
    if standing is None or standing.votes < NUM_BLIND_VOTES:
        num_missing = NUM_BLIND_VOTES - (standing.votes if standing else 0)
        return f"To find out whether you prefer it to the base model, vote on {num_missing} more blind pairs."
    if standing.low > 0:
        conclusion = "you prefer the LoRA"
    elif standing.high < 0:
        conclusion = "you prefer the base model; vote on more pairs, and train again"
    elif standing.prompts < MIN_COUNT:  # more votes on the same prompts would not narrow the interval
        conclusion = (
            f"{standing.prompts} prompts are too few to tell; vote on at least {MIN_COUNT} (`raftdiff app --prompts`)"
        )
    else:
        conclusion = "this may be chance; keep voting"
    return f"It won {standing.wins} and lost {standing.losses} blind votes against the base model: {conclusion}."


def check_votes(votes: Sequence[Vote], min_votes: int, other_models: Mapping[str, int]) -> None:
    """Check that the votes are usable for training.

    Args:
        votes: the votes for the app's base model.
        min_votes: the required number of votes with a winner.
        other_models: the number of votes for each other base model, for the error message.

    Raises:
        DataError: there are too few votes, or nearly all are for the same side.
    """
    num_votes = sum(vote.has_winner for vote in votes)
    if num_votes < min_votes:
        message = f"training needs {min_votes - num_votes} more votes with a winner ({num_votes} so far)"
        for base, count in other_models.items():
            message += f"; ignoring {count} for the base model {base}"
        raise DataError(message)
    for side in ("left", "right"):
        count = sum(vote.choice == side for vote in votes)
        if count > MAX_SAME_SIDE_FRACTION * num_votes:
            raise DataError(
                f"{count} of {num_votes} votes are for the {side} image, but sides are random: the votes reflect "
                "position rather than preference; vote on more pairs"
            )
