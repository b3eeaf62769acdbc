"""The one account of a run's progress, which the terminal, a log, a notebook and the app all show."""

from __future__ import annotations

import time
from collections.abc import Sequence
from dataclasses import dataclass, field

from .formatting import format_estimate, format_estimate_range

MAX_SPREAD = 1.25  # of the latest end over the earliest, up to which the time left is one number

# Stages that belong to no round.
RUN_STAGES = {
    "load": "loading the models",
    "user data": "reading your data",
    "trial": "taking a trial step",
    "encode": "encoding prompts",
    "export": "writing the LoRA and the report",
}
ROUND_STAGES = {
    "sample": "generating",
    "score": "scoring",
    "log-ratio": "comparing with the base model",
    "train": "training",
    "preview": "generating previews",
    "evaluate": "evaluating",
    "score held-out": "scoring the evaluation",
    "judge": "evaluating on your data",
}


@dataclass(frozen=True, kw_only=True)
class Progress:
    """Where a run is. Times are Unix times, so that another process can show them."""

    stage: str = "load"
    round: int = 0
    num_rounds: int | None = None
    """None if it is not known, as with a budget."""
    is_final: bool = False
    """Whether the final evaluation has begun."""
    done: int = 0
    """The finished items of the stage, such as models, samples, scores or optimizer steps."""
    total: int = 0
    started_at: float = field(default_factory=time.time)
    """When the stage began."""
    earliest_end: float | None = None
    """When the run ends if the final evaluation takes no further seeds. None until a round has been timed."""
    latest_end: float | None = None
    """When it ends if it takes all of them."""
    warnings: Sequence[str] = ()
    """The first warnings that the run has logged, for a reader who does not see its log."""

    def describe(self, now: float) -> str:
        """Describe the stage, its items, its duration so far, and the time left of the run.

        >>> Progress(stage="train", round=2, num_rounds=8, done=3, total=6, started_at=0).describe(75)
        'round 2/8 · training 3/6 (1:15)'
        """
        minutes, seconds = divmod(max(0, int(now - self.started_at)), 60)
        count = f" {self.done:,}/{self.total:,}" if self.total else ""
        stage = f"{self._describe_stage()}{count} ({minutes}:{seconds:02})"
        time_left = self.describe_time_left(now)
        return f"{stage} · {time_left}" if time_left else stage

    def describe_time_left(self, now: float) -> str:
        """Describe the time left of the run as a number or a range. Empty if it is unknown, or only the export is."""
        if self.earliest_end is None or self.latest_end is None or self.stage == "export":
            return ""
        # On a machine that has become slower, the forecast runs out before the stage does.
        stage_s = (now - self.started_at) * (self.total - self.done) / self.done if self.done else 0.0
        min_s = max(self.earliest_end - now, stage_s)
        max_s = min_s + self.latest_end - self.earliest_end
        if max_s < 1:
            return ""
        if max_s <= MAX_SPREAD * min_s:
            return f"about {format_estimate((min_s + max_s) / 2)} left"
        if min_s < 1:
            return f"up to {format_estimate(max_s)} left"
        return f"{format_estimate_range(min_s, max_s)} left"

    def describe_round(self, round: int) -> str:
        """Name a round, with the number of rounds if it is known."""
        if round == 0:
            return "base model"
        return f"round {round}/{self.num_rounds}" if self.num_rounds else f"round {round}"

    def _describe_stage(self) -> str:
        if self.stage in RUN_STAGES:
            return RUN_STAGES[self.stage]
        if not self.is_final:
            return f"{self.describe_round(self.round)} · {ROUND_STAGES.get(self.stage, self.stage)}"
        model = "trained model" if self.round else "base model"
        return f"final evaluation · {'generating with' if self.stage == 'evaluate' else 'scoring'} the {model}"
