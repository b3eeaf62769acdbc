"""The final evaluation of the exported round (docs/troubleshooting.md#the-final-evaluation).

Each part stores its samples and scores in its own folder, and is published when it is complete. So an interrupted run
repeats at most one batch. All processes must call these functions.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial

from raftdiff.config.schema import ImageSize
from raftdiff.core.errors import ScoringError, truncate
from raftdiff.core.references import ReferenceReward
from raftdiff.core.reward import WeightedReward
from raftdiff.core.types import Evaluation, FinalPart, PairedEvaluation, RoundReport, Sample
from raftdiff.loop import sampling, scoring, time_limit
from raftdiff.loop.budget import count_full_size_ratio
from raftdiff.loop.folder.checkpointing import load_export_adapter, restore_trainer
from raftdiff.loop.folder.publishing import republish_round
from raftdiff.loop.run import Run, Session
from raftdiff.verdict.evaluation import count_samples
from raftdiff.verdict.sequential import choose_next_look, list_other_looks, needs_fresh_seeds
from raftdiff.verdict.verdict import collect_evidence, correct_for_choice

from .evaluation import add_side_metrics, evaluate_all_scales, evaluate_last_round, open_scratch_session
from .references import set_baselines

FRESH_SEED_OFFSET = 2**33


def complete_last_report(session: Session, reports: list[RoundReport]) -> None:
    """Add the evaluations that are due only at the end of a run to its last report, in place."""
    if not reports[-1].evaluations:  # the round was not known to be the last one when it was published
        reports[-1] = evaluate_last_round(session, reports)
    run = session.run
    final = collect_evidence(run.config, reports)
    chosen = final["held-out"]
    is_interim = chosen is not reports[-1].final.get("held-out")
    if is_interim and needs_fresh_seeds(run.config, len(run.held_out), chosen.num_candidates):
        del final["held-out"]

    def has_time_for(part: FinalPart, num_seeds: int) -> bool:
        latest = reports[-1].final.get(part, chosen)
        samples_per_seed = sum(map(count_samples, (*latest.base, *latest.aligned))) / latest.seeds_per_prompt
        num_stored_seeds = latest.seeds_per_prompt if part in reports[-1].final else 0
        return time_limit.get_seconds_left_after(run, reports, samples_per_seed * (num_seeds - num_stored_seeds)) >= 0

    def load_chosen_round() -> None:
        session.release_trainer()  # larger images need its memory
        # Read each time: Windows cannot replace a checkpoint while its tensors are mapped.
        run.policy.load_adapter(load_export_adapter(session.checkpoints.load(chosen.round)))

    load_chosen_round()
    for part, pair in _take_remaining_looks(session, chosen.round, final, has_time_for):
        last = reports[-1]
        parts = {**last.final, part: _keep_side_metrics(pair, chosen) if part == "held-out" else pair}
        reports[-1] = replace(last, final=parts, costs=(*last.costs, *session.collect_costs()))
        restore_trainer(session, session.checkpoints.load(last.round))  # whose checkpoint is written again
        republish_round(session, reports[-1], reports[:-1])
        load_chosen_round()


def repeat_final_evaluation(run: Run, round: int, num_candidates: int) -> dict[FinalPart, PairedEvaluation]:
    """Evaluate the policy as a run evaluates its result, on the same seeds, but without writing to its folder.

    Args:
        run: the run, with the adapter to evaluate in its policy.
        round: the round of that adapter.
        num_candidates: the number of rounds that the run has evaluated on these prompts.
    """
    config = run.config
    with open_scratch_session(run) as session:
        set_baselines(session)
        final: dict[FinalPart, PairedEvaluation] = {}
        if not needs_fresh_seeds(config, len(run.held_out), num_candidates):
            final["held-out"] = replace(_evaluate_both_models(session, round), num_candidates=num_candidates)
        final |= dict(_take_remaining_looks(session, round, final))
        held_out = final["held-out"]
        with run.policy.reference():
            base = add_side_metrics(session, 0, held_out.base)
        held_out = replace(held_out, base=base, aligned=add_side_metrics(session, round, held_out.aligned))
        return {**final, "held-out": correct_for_choice(config, held_out)}


def _take_remaining_looks(
    session: Session,
    round: int,
    taken: Mapping[FinalPart, PairedEvaluation],
    has_time_for: Callable[[FinalPart, int], bool] = lambda part, num_seeds: True,
) -> Iterator[tuple[FinalPart, PairedEvaluation]]:
    """Yield the first look at each part that `taken` lacks, and then further ones, which only take spare time."""
    run = session.run
    first_seeds: dict[FinalPart, int] = {
        "held-out": run.config.evaluation.seeds_per_prompt,
        "other-prompts": list_other_looks(run.config, len(run.other_prompts))[0],
        "full-size": 1,
    }
    latest = dict(taken)
    for part, num_seeds in first_seeds.items():
        if part not in taken and (pair := PARTS[part](session, round, num_seeds)):
            latest[part] = pair
            yield part, pair

    for part, pair in latest.items():
        while next_seeds := choose_next_look(run.config, part, pair):
            if not has_time_for(part, next_seeds):
                command = "raftdiff.evaluate_lora" if run.has_user_objects else f"raftdiff evaluate {run.config.folder}"
                run.display.log(f"the result is not clear, but the time is up; measure it with `{command}`")
                return
            run.display.log(f"the result is not clear yet, so each prompt gets {next_seeds} seeds")
            larger = PARTS[part](session, round, next_seeds)
            if larger is None or pair.aligned[0].per_sample.keys() - larger.aligned[0].per_sample.keys():
                break  # a reward has failed since the last look, whose findings must not be lost
            pair = larger
            yield part, pair


def _keep_side_metrics(new: PairedEvaluation, old: PairedEvaluation) -> PairedEvaluation:
    """Copy the results of `add_side_metrics`, which do not depend on the seeds."""

    def merge(evaluations: Sequence[Evaluation], source: Evaluation) -> tuple[Evaluation, ...]:
        first, *others = evaluations
        metrics = {name: value for name, value in source.metrics.items() if name not in source.per_sample}
        gains = {name: value for name, value in source.gains.items() if name in metrics}
        return replace(first, metrics={**first.metrics, **metrics}, gains={**first.gains, **gains}), *others

    return replace(new, base=merge(new.base, old.base[0]), aligned=merge(new.aligned, old.aligned[0]))


# -- the parts. The seeds of a look include those of the earlier ones -------------------------------------------------


def _evaluate_held_out(session: Session, round: int, num_seeds: int) -> PairedEvaluation:
    session.run.display.log(f"evaluating round {round} on {num_seeds * len(session.run.held_out)} fresh seeds")
    return _evaluate_both_models(_open_part(session, session.run, "held-out", num_seeds), round)


def _evaluate_full_size(session: Session, round: int, num_seeds: int) -> PairedEvaluation | None:
    config = session.config
    size = config.evaluation.full_size
    if size is None:
        return None
    session.run.display.log(f"evaluating round {round} at {size.width}x{size.height} pixels")
    batch_size = int(config.sampling.batch_size / count_full_size_ratio(config))  # as many pixels as in training
    changes = {"sizes": [ImageSize(height=size.height, width=size.width)], "batch_size": max(1, batch_size)}
    resized = config.model_copy(update={"sampling": config.sampling.model_copy(update=changes)})
    part = _open_part(session, replace(session.run, config=resized), "full-size", num_seeds)
    return _evaluate_both_models(part, round)


def _evaluate_other_prompts(session: Session, round: int, num_seeds: int) -> PairedEvaluation | None:
    """Evaluate with the rewards that can score both models' samples. None if the base model has no valid one."""
    if not session.run.other_prompts:
        return None
    run = replace(session.run, held_out=session.run.other_prompts, cache=None)
    run.display.log(f"evaluating round {round} on {len(run.held_out)} prompts of other kinds")
    part = _open_part(session, run, "other-prompts", num_seeds)
    jobs = sampling.make_held_out_jobs(part.config, run.held_out)
    store = part.open_evaluation_store()
    generate = partial(sampling.run_jobs, run, jobs, store, stop=part.stop, guidance_scale=part.guidance_scales[0])
    with part.stage(round, "evaluate", 2 * len(jobs) * (1 + len(run.rewards) + len(run.held_out_rewards))):
        with run.policy.reference():
            base_samples = generate(0)
        if all(sample.invalid_reason for sample in base_samples):
            run.display.log("the base model has no valid sample for these prompts, so they are left out")
            return None
        samples_by_round = {0: base_samples, round: generate(round)}
        rewards = [weighted for weighted in run.rewards if _can_judge(part, weighted, samples_by_round)]
        judges = [weighted for weighted in run.held_out_rewards if _can_judge(part, weighted, samples_by_round)]
    # Samples with NaN count against the model, and do not end the run.
    lenient = run.config.model_copy(update={"max_failed": 1.0})
    run = replace(run, config=lenient, rewards=rewards, held_out_rewards=judges)
    return _evaluate_both_models(_open_part(session, run, "other-prompts", num_seeds), round)


PARTS: dict[FinalPart, Callable[[Session, int, int], PairedEvaluation | None]] = {
    "held-out": _evaluate_held_out,
    "other-prompts": _evaluate_other_prompts,
    "full-size": _evaluate_full_size,
}


def _can_judge(session: Session, weighted: WeightedReward, samples_by_round: Mapping[int, Sequence[Sample]]) -> bool:
    """Score both models' samples. A user's reward may know only the prompts of the run, without declaring it."""
    reward = weighted.reward
    if isinstance(reward, ReferenceReward):  # other prompts need not resemble the examples
        return False
    store = session.open_evaluation_store()
    scores = {}
    try:
        for round, samples in samples_by_round.items():
            values = scoring.compute_reward_values(session.run, samples, [weighted], store, round, stop=session.stop)
            scores[round] = values[reward.name]
    except ScoringError as error:
        cause = truncate(repr(error.__cause__)) if error.__cause__ else "no scores"
        session.run.display.log(f"reward {reward.name!r} cannot judge these prompts ({cause})")
        return False
    return not scores[0].isnan().all()


def _open_part(session: Session, run: Run, part: FinalPart, num_seeds: int) -> Session:
    """Return a session of `run` on fresh seeds, in the folder of a part. Only `held-out` takes all guidance scales."""
    config = run.config
    scales = session.guidance_scales if part == "held-out" else session.guidance_scales[:1]
    evaluation = {"seeds_per_prompt": num_seeds, "num_interim_prompts": None, "guidance_scales": scales}
    changes = {
        "output": str(session.paths.final),
        "name": part,
        "seed": config.seed + FRESH_SEED_OFFSET,
        "evaluation": config.evaluation.model_copy(update=evaluation),
    }
    opened = Session(replace(run, config=config.model_copy(update=changes)), session.stop)
    opened.cost_tracker = session.cost_tracker
    return opened


def _evaluate_both_models(session: Session, round: int) -> PairedEvaluation:
    with session.run.policy.reference():
        base = evaluate_all_scales(session, 0)
    aligned = evaluate_all_scales(session, round, base)
    num_seeds = session.config.evaluation.seeds_per_prompt
    return PairedEvaluation(round=round, seeds_per_prompt=num_seeds, base=base, aligned=aligned)
