"""The final evaluation of the exported round (docs/verdicts.md#the-final-evaluation).

Each part stores its samples and scores in its own folder, and is published when it is complete. So an interrupted run
repeats at most one batch. All processes must call these functions.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

from raftdiff.config.open_settings import replace_settings
from raftdiff.config.run_commands import format_evaluate
from raftdiff.config.schema import ImageSize
from raftdiff.core.errors import ScoringError, truncate
from raftdiff.core.layout import RunPaths
from raftdiff.core.policy import AdaptedSampler
from raftdiff.core.references import ReferenceReward
from raftdiff.core.reward import WeightedReward
from raftdiff.core.types import FinalPart, PairedEvaluation, Prompt, Sample
from raftdiff.loop.evaluation_size import count_full_size_ratio
from raftdiff.loop.run import Run
from raftdiff.runtime.devices.batches import explain_out_of_memory
from raftdiff.runtime.processes.interrupts import handle_stop_signals
from raftdiff.runtime.processes.peers import detect_lost_peers
from raftdiff.runtime.processes.shared_folders import shared_temporary_directory
from raftdiff.stages.context import Context
from raftdiff.stages.evaluate import evaluate
from raftdiff.stages.generation import make_evaluation_jobs, run_jobs
from raftdiff.stages.reward_values import compute_reward_values
from raftdiff.storage.samples import SampleStore, open_evaluation_store
from raftdiff.verdict.sequential import choose_next_look, list_full_size_looks, list_other_looks, needs_fresh_seeds

from .interim import add_side_metrics_to_pair, evaluate_interim
from .references import set_baselines

FRESH_SEED_OFFSET = 2**33
CONFIRMATION_SEED_OFFSET = 2**34


@contextmanager
def open_final_evaluation(run: Run, round: int) -> Iterator[FinalEvaluation]:
    """Context manager that prepares the final evaluation of a round in a temporary folder, instead of the run's."""
    with (
        explain_out_of_memory(),
        detect_lost_peers(),
        shared_temporary_directory(run.accelerator, run.config.folder.parent) as scratch,
        handle_stop_signals() as stop,
        run.offloading,
    ):
        context = run.create_context(stop)
        set_baselines(run, context, Path(scratch))
        yield FinalEvaluation.of_run(run, context, Path(scratch), round)


def repeat_final_evaluation(
    run: Run, evaluation: FinalEvaluation, num_candidates: int
) -> dict[FinalPart, PairedEvaluation]:
    """Evaluate the policy as a run evaluates its result, on the same seeds.

    The policy must have the adapter to evaluate. The run has evaluated `num_candidates` rounds on these prompts.
    """
    context = evaluation.context
    folder = evaluation.get_folder("held-out")
    final: dict[FinalPart, PairedEvaluation] = {}
    if not needs_fresh_seeds(run.config, len(run.held_out), num_candidates) and not evaluation.is_confirmation:
        interim = evaluate_interim(run, context, evaluation.folder, evaluation.round)
        final["held-out"] = replace(interim, num_candidates=num_candidates)
    final |= dict(evaluation.take_remaining_looks(final))
    return {**final, "held-out": add_side_metrics_to_pair(run, context, folder, final["held-out"])}


@dataclass(frozen=True, kw_only=True)
class FinalEvaluation:
    """The parts of the final evaluation of a model, with or without a run. All take fresh seeds."""

    policy: AdaptedSampler
    """The model, with the adapter to evaluate."""
    rewards: Sequence[WeightedReward]
    held_out_rewards: Sequence[WeightedReward]
    prompts: Sequence[Prompt]
    other_prompts: Sequence[Prompt]
    is_offline: bool
    """See `Evaluation.is_offline`."""
    context: Context
    folder: Path
    """The run folder, or one in its place."""
    round: int
    """The number under which the model's samples are stored."""
    name: str
    """What messages call the model."""
    strength: float = 1.0
    """The factor by which the policy's adapter is scaled, if several strengths are evaluated in `folder`."""
    is_confirmation: bool = False
    """Whether to take other seeds than those that have chosen the strength."""

    @classmethod
    def of_run(cls, run: Run, context: Context, folder: Path, round: int) -> FinalEvaluation:
        """Prepare the evaluation of a round, whose adapter the policy has."""
        return cls(
            policy=run.policy,
            rewards=run.rewards,
            held_out_rewards=run.held_out_rewards,
            prompts=run.held_out,
            other_prompts=run.other_prompts,
            is_offline=run.algorithm.trains_on == "data",
            context=context,
            folder=folder,
            round=round,
            name=f"round {round}",
        )

    def get_folder(self, part: FinalPart, *, of_base: bool = False) -> Path:
        """Return the folder of a part's samples. All strengths share those of the base model."""
        strength = 1.0 if of_base else self.strength
        return RunPaths(self.folder).final_part(part, strength, is_confirmation=self.is_confirmation)

    def list_samples(self, part: FinalPart) -> tuple[list[Sample], list[Sample]]:
        """List the stored samples of the base model and of the adapter, at the first guidance scale."""
        folders = [self.get_folder(part, of_base=True), self.get_folder(part)]
        if part == "held-out" and not folders[1].exists():  # `repeat_final_evaluation` has taken no fresh seeds
            folders = [self.folder, self.folder]
        base_store, store = (open_evaluation_store(folder, self._first_scale) for folder in folders)
        return base_store.list_samples(0), store.list_samples(self.round)

    def take_remaining_looks(
        self,
        taken: Mapping[FinalPart, PairedEvaluation],
        has_time_for: Callable[[FinalPart, int], bool] = lambda part, num_seeds: True,
        before_look: Callable[[Mapping[FinalPart, PairedEvaluation], FinalPart, int], None] = lambda *look: None,
    ) -> Iterator[tuple[FinalPart, PairedEvaluation]]:
        """Yield the first look at each part that `taken` lacks, and then further ones, which only take spare time."""
        config = self.context.config
        display = self.context.display
        first_seeds: dict[FinalPart, int] = {
            "held-out": config.evaluation.seeds_per_prompt,
            "other-prompts": list_other_looks(config, len(self.other_prompts))[0],
            "full-size": list_full_size_looks(config, len(self.prompts))[0],
        }
        latest = dict(taken)
        for part, num_seeds in first_seeds.items():
            if part in taken:
                continue
            before_look(latest, part, num_seeds)
            if pair := self._take_look(part, num_seeds):
                latest[part] = pair
                yield part, pair

        for part, pair in latest.items():
            while next_seeds := choose_next_look(config, part, pair, latest["held-out"]):
                if not has_time_for(part, next_seeds):
                    command = format_evaluate(config)
                    display.log(f"the result is not clear, but the time is up; measure it with `{command}`")
                    return
                display.log(f"the result is not clear yet, so each prompt gets {next_seeds} seeds")
                before_look(latest, part, next_seeds)
                larger = self._take_further_look(part, next_seeds, pair)
                if larger is None:
                    display.log(f"the verdict rests on the {pair.seeds_per_prompt} seeds that all rewards have scored")
                    break
                latest[part] = pair = larger
                yield part, pair

    def _take_further_look(self, part: FinalPart, num_seeds: int, last: PairedEvaluation) -> PairedEvaluation | None:
        """Return None if a reward has failed since the last look, whose findings must not be lost."""
        try:
            pair = self._take_look(part, num_seeds)
        except ScoringError as error:
            if not error.in_all_processes:
                raise
            self.context.display.log(str(error))
            return None
        return None if pair is None or last.aligned[0].per_sample.keys() - pair.aligned[0].per_sample.keys() else pair

    def _take_look(self, part: FinalPart, num_seeds: int) -> PairedEvaluation | None:
        """Take a look at a part, or return None if there is none. Its seeds include those of the earlier looks."""
        if part == "full-size":
            return self._evaluate_full_size(num_seeds)
        if part == "other-prompts":
            return self._evaluate_other_prompts(num_seeds)
        self._log(f"on {num_seeds * len(self.prompts)} fresh seeds")
        return self._evaluate(part, num_seeds)

    @property
    def _seed(self) -> int:
        return self.context.config.seed + (CONFIRMATION_SEED_OFFSET if self.is_confirmation else FRESH_SEED_OFFSET)

    @property
    def _first_scale(self) -> float:
        return next(iter(self.context.config.evaluation.guidance_scales), self.policy.guidance_scale)

    def _log(self, where: str) -> None:
        name = self.name if self.strength == 1 else f"{self.name} at strength {self.strength:g}"
        self.context.display.log(f"{'confirming' if self.is_confirmation else 'evaluating'} {name} {where}")

    def _evaluate(self, part: FinalPart, num_seeds: int, **changes: Any) -> PairedEvaluation:
        with_defaults = partial(
            evaluate,
            self.policy,
            rewards=self.rewards,
            prompts=self.prompts,
            config=self.context.config,
            held_out_rewards=self.held_out_rewards,
            seeds_per_prompt=num_seeds,
            seed=self._seed,
            round=self.round,
            folder=self.get_folder(part),
            base_folder=self.get_folder(part, of_base=True),
            is_offline=self.is_offline,
            context=self.context,
        )
        return replace(with_defaults(**changes).pair, strength=self.strength)

    def _evaluate_full_size(self, num_seeds: int) -> PairedEvaluation | None:
        config = self.context.config
        size = config.evaluation.full_size
        if size is None:
            return None
        self._log(f"at {size.width}x{size.height} pixels")
        batch_size = int(config.sampling.batch_size / count_full_size_ratio(config))  # as many pixels as in training
        sizes = [ImageSize(height=size.height, width=size.width)]
        resized = replace_settings(config, {"sampling.sizes": sizes, "sampling.batch_size": max(1, batch_size)})
        return self._evaluate("full-size", num_seeds, config=resized, guidance_scales=[self._first_scale])

    def _evaluate_other_prompts(self, num_seeds: int) -> PairedEvaluation | None:
        """Evaluate with the rewards that can score both models' samples. None if the base model has no valid one."""
        context = self.context
        if not self.other_prompts:
            return None
        self._log(f"on {len(self.other_prompts)} prompts of other kinds")
        scale = self._first_scale
        jobs = make_evaluation_jobs(self.other_prompts, num_seeds, seed=self._seed, sizes=context.config.sampling.sizes)
        stores = {
            round: context.open_evaluation_store(self.get_folder("other-prompts", of_base=round == 0), scale)
            for round in (0, self.round)
        }

        def generate(round: int) -> list[Sample]:
            context.display.stage(round, "evaluate", len(jobs))
            return run_jobs(context, self.policy, jobs, stores[round], round, guidance_scale=scale)

        with context.cost_tracker.stage("evaluate"):
            with self.policy.reference():
                base_samples = generate(0)
            if all(sample.invalid_reason for sample in base_samples):
                context.display.log("the base model has no valid sample for these prompts, so they are left out")
                return None
            samples = {0: base_samples, self.round: generate(self.round)}
            usable = _find_usable_rewards([*self.rewards, *self.held_out_rewards], context, stores, samples)
        return self._evaluate(
            "other-prompts",
            num_seeds,
            context=replace(context, cache_base_images=None),
            prompts=self.other_prompts,
            rewards=[weighted for weighted in self.rewards if weighted.reward.name in usable],
            held_out_rewards=[weighted for weighted in self.held_out_rewards if weighted.reward.name in usable],
            guidance_scales=[scale],
            # Samples with NaN count against the model, and do not end the run.
            config=context.config.model_copy(update={"max_failed": 1.0}),
        )


def _find_usable_rewards(
    rewards: Sequence[WeightedReward],
    context: Context,
    stores: Mapping[int, SampleStore],
    samples: Mapping[int, Sequence[Sample]],
) -> set[str]:
    """Score both models' samples, by round. A user's reward may know only the prompts of the run."""
    # Other prompts need not resemble the example images.
    rewards = [each for each in rewards if not isinstance(each.reward, ReferenceReward)]

    def score(rewards: Sequence[WeightedReward]) -> set[str]:
        values = {}
        for round, each in samples.items():
            context.display.stage(round, "score held-out", len(each) * len(rewards))
            values[round] = compute_reward_values(context, each, rewards, stores[round], round, is_evaluation=True)
        return {name for name, value_N in values[0].items() if not value_N.isnan().all()}

    with suppress(ScoringError):
        return score(rewards)  # together, so that each image is decoded once
    usable = set()
    for weighted in rewards:
        try:
            usable |= score([weighted])
        except ScoringError as error:
            cause = truncate(repr(error.__cause__)) if error.__cause__ else "no scores"
            context.display.log(f"reward {weighted.reward.name!r} cannot judge these prompts ({cause})")
    return usable
