"""Train a LoRA on the arena's votes with DPO, and switch the arena to it when it is ready."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from pathlib import Path

from raftdiff.app.arena.arena import HELD_OUT_FRACTION, Arena
from raftdiff.app.arena.votes import Vote
from raftdiff.app.state import add_new_loras
from raftdiff.config.loading import load_preset
from raftdiff.config.schema import RunConfig, TrainingConfig
from raftdiff.core.errors import DataError

from .form import ConfigTemplates, apply_overrides
from .queue import TrainingQueue

VOTES_FILE = "votes.parquet"  # in the run's queue folder
NUM_PREVIEW_PROMPTS = 8  # for the before-and-after images
MIN_STEPS = 100  # of training; with fewer, the model hardly changes
MAX_SAME_SIDE_FRACTION = 0.9  # of the votes; images are on random sides
DEFAULT_PRESET = "sdxl-votes"  # for models without an offline DPO template


class VoteTraining:
    """Starts and monitors DPO runs. Each run trains a new LoRA on all votes so far.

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
        self._min_votes = compute_min_votes(self._config.training)

    def start(self) -> str:
        """Export the votes and queue a run that trains on them.

        Returns:
            The name of the run.

        Raises:
            DataError: there are too few votes, or nearly all are for the same side.
        """
        arena = self.arena
        votes = arena.votes
        check_votes(votes.all(), self._min_votes, votes.count_for_other_models())
        name = self.queue.make_unique_name("votes")
        path = self.queue.folder / name / VOTES_FILE
        model = arena.models.model
        checkpointing = model.gradient_checkpointing or self._config.model.gradient_checkpointing
        overrides = {
            "model": model.model_copy(update={"gradient_checkpointing": checkpointing}),
            "data": {"path": str(path), "eval_fraction": HELD_OUT_FRACTION},
            "rewards": [],  # the run is evaluated on held-out votes instead
            "prompts.source": arena.held_out_prompts[:NUM_PREVIEW_PROMPTS],
            "evaluation.prompts": None,
            "sampling.num_inference_steps": arena.settings.steps,
            "sampling.guidance_scale": arena.settings.guidance,
        }
        config = apply_overrides(self._config, self.templates, name, overrides)
        votes.export(path)
        self.queue.add(config)
        return name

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
        if num_votes < self._min_votes:
            message += f" Training needs {self._min_votes - num_votes} more."
        return f"{message} {self._poll_latest_run()}".rstrip()

    def _poll_latest_run(self) -> str:
        name = self._find_latest_run()
        queued_runs = self.queue.list_runs()
        if name is None or name not in queued_runs:
            return ""
        if queued_runs[name].state == "waiting":
            return f"Run {name!r} is waiting for a free device. You can keep voting."
        if queued_runs[name].device:
            return f"Run {name!r} is training. You can keep voting."

        runs = self.templates.runs
        run = runs.open(name) if name in runs.names() else None
        if run is None or run.lora is None:
            return f"Run {name!r} ended without a LoRA. See its log in the Train tab."
        if self._find_lora_name(run.lora) is None:
            add_new_loras(runs, self.arena.models)
        lora_name = self._find_lora_name(run.lora)
        if lora_name is None:  # the run used a different base model
            return ""
        self.arena.current_model = lora_name
        verdict = run.verdict.message if run.verdict else ""
        return f"New pairs are generated with the LoRA {lora_name!r}. {verdict}"

    def _find_lora_name(self, path: Path) -> str | None:
        """Return the name under which the LoRA at `path` is registered, or None."""
        return next((name for name, lora in self.arena.models.loras.items() if lora.path == path), None)

    def _find_latest_run(self) -> str | None:
        """Return the name of the most recent run that trains on votes, or None."""
        files = sorted(self.queue.folder.glob(f"*/{VOTES_FILE}"), key=lambda path: path.stat().st_mtime)
        return files[-1].parent.name if files else None


def _choose_template(templates: ConfigTemplates, model_path: str) -> RunConfig:
    """Return the first offline DPO template for the model, or else `DEFAULT_PRESET`."""
    for config in templates.all().values():
        is_offline_dpo = config.algorithm.name == "dpo" and config.algorithm.options.get("source") == "offline"
        if is_offline_dpo and config.model.path == model_path:
            return config
    return load_preset(DEFAULT_PRESET)


def compute_min_votes(training: TrainingConfig) -> int:
    """Compute how many votes are needed for `MIN_STEPS` optimizer steps.

    Returns:
        The number of votes with a winner, including those that are held out.

    Example:
        >>> compute_min_votes(TrainingConfig(batch_size=8, epochs=20))
        50
    """
    num_training_votes = MIN_STEPS * training.max_batch_size / (training.epochs or 1)
    num_votes = num_training_votes / (1 - HELD_OUT_FRACTION)
    return math.ceil(round(num_votes, 6))  # so that floating-point error cannot add a vote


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
