"""Train on the votes of the arena, and let people vote on what the new LoRA generates."""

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

FILE = "votes.parquet"  # of a run in the queue
SHOWN = 8  # prompts of a run's images before and after
MIN_STEPS = 100  # of training; with fewer, the model hardly changes
MAX_SAME_SIDE_FRACTION = 0.9  # of the votes; images are on random sides
DIFFUSION_DPO = "sdxl-votes"  # the preset for models that have no configuration of their own


class VoteTraining:
    """Runs on the votes of an arena. Each trains the base model on all votes so far.

    Args:
        templates: the configurations to take a run's settings from.
        queue: trains the runs.
    """

    def __init__(self, arena: Arena, templates: ConfigTemplates, queue: TrainingQueue):
        self.arena, self.templates, self.queue = arena, templates, queue
        path = arena.models.model.path
        known = (c for c in templates.all().values() if c.model.path == path and _learns_from_votes(c))
        self._config = next(known, None) or load_preset(DIFFUSION_DPO)
        self._needed = fewest_votes(self._config.training)

    def start(self) -> str:
        """Put a run on all votes into the queue, and return its name.

        Raises:
            DataError: there are too few votes, or nearly all are for the same side.
        """
        votes, arena = self.arena.votes, self.arena
        check_votes(votes.all(), self._needed, votes.count_for_other_models())
        name = self.queue.free_name("votes")
        path = self.queue.folder / name / FILE
        own, checkpointing = arena.models.model, self._config.model.gradient_checkpointing
        changes = {
            "model": own.model_copy(update={"gradient_checkpointing": own.gradient_checkpointing or checkpointing}),
            "data": {"path": str(path), "eval_fraction": HELD_OUT_FRACTION},
            "rewards": [],  # held-out votes judge the model
            "prompts.source": arena.held_out[:SHOWN],
            "evaluation.prompts": None,
            "sampling.num_inference_steps": arena.settings.steps,
            "sampling.guidance_scale": arena.settings.guidance,
        }
        config = apply_overrides(self._config, self.templates, name, changes)
        votes.export(path)
        self.queue.add(config)
        return name

    @property
    def running(self) -> str | None:
        """A run that is training now, on votes or not."""
        return next((run.name for run in self.queue.queued().values() if run.device), None)

    def status(self) -> str:
        """Say in one line what the votes are good for now. A run that has finished becomes the arena's learner."""
        decided, newest = sum(vote.decided for vote in self.arena.votes.all()), self._newest()
        missing = self._needed - decided
        votes = f"{decided} votes with a winner" + (f"; training needs {missing} more." if missing > 0 else ".")
        queued = self.queue.queued().get(newest) if newest else None
        if newest is None or queued is None:
            return votes
        if queued.ahead is not None:
            return f"{votes} The run {newest} waits until a device is free. You can go on voting."
        if queued.device:
            return f"{votes} The run {newest} is training. You can go on voting."
        if newest not in self.templates.runs.names() or (run := self.templates.runs.open(newest)).lora is None:
            return f"{votes} The run {newest} has ended without a LoRA: the tab Train shows why."
        if not (learner := self._find(run.lora)):
            add_new_loras(self.templates.runs, self.arena.models)
            learner = self._find(run.lora)
        if learner is None:  # the run is on another base model
            return votes
        self.arena.learner = learner
        return f"{votes} The next pairs come from the LoRA {learner}. {run.verdict.message if run.verdict else ''}"

    def _find(self, path: Path) -> str | None:
        """The name that the app has for the LoRA at a path."""
        return next((name for name, lora in self.arena.models.loras.items() if lora.path == path), None)

    def _newest(self) -> str | None:
        """The newest run on votes."""
        files = sorted(self.queue.folder.glob(f"*/{FILE}"), key=lambda path: path.stat().st_mtime)
        return files[-1].parent.name if files else None


def _learns_from_votes(config: RunConfig) -> bool:
    return config.algorithm.name == "dpo" and config.algorithm.options.get("source") == "offline"


def fewest_votes(training: TrainingConfig) -> int:
    """The number of votes with a winner that allows `MIN_STEPS`, if `HELD_OUT_FRACTION` of them are not trained on.

    >>> fewest_votes(TrainingConfig(batch_size=8, epochs=20))
    50
    """
    return math.ceil(round(MIN_STEPS * training.batch_size / (training.epochs or 1) / (1 - HELD_OUT_FRACTION), 6))


def check_votes(votes: Sequence[Vote], needed: int, others: Mapping[str, int]) -> None:
    """Check that a model can learn from these votes.

    Args:
        needed: the number of votes with a winner that training needs.
        others: the number of votes on images of other base models.

    Raises:
        DataError: it cannot. The message says what is missing.
    """
    decided = [vote for vote in votes if vote.decided]
    if len(decided) < needed:
        elsewhere = "".join(f"; {count} others are on images of {base}" for base, count in others.items())
        missing = needed - len(decided)
        raise DataError(f"{len(decided)} votes have a winner, and training needs {missing} more{elsewhere}")
    for side in ("left", "right"):
        count = sum(vote.choice == side for vote in decided)
        if count > MAX_SAME_SIDE_FRACTION * len(decided):
            raise DataError(
                f"{count} of {len(decided)} votes are for the {side} image, but sides are random: these votes say "
                "nothing about the images"
            )
