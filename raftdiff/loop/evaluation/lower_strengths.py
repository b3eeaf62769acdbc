"""Try lower strengths if the final evaluation has found harm (docs/verdicts.md#lower-strengths)."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace

from raftdiff.config.run_commands import format_resume
from raftdiff.core.types import FinalPart, PairedEvaluation
from raftdiff.loop.run import Run
from raftdiff.stages.context import Context
from raftdiff.verdict.choice import correct_for_choice
from raftdiff.verdict.faults import find_sample_fault
from raftdiff.verdict.history import History
from raftdiff.verdict.sequential import list_looks
from raftdiff.verdict.strength import LOWER_STRENGTHS, describe_harm, has_gain

from .final_evaluation import FinalEvaluation
from .interim import add_side_metrics_to_pair


def try_lower_strengths(
    run: Run,
    context: Context,
    history: History,
    final: Mapping[FinalPart, PairedEvaluation],
    load: Callable[[float], None],
    has_time_for: Callable[[Mapping[FinalPart, int]], bool],
) -> dict[FinalPart, PairedEvaluation] | None:
    """Find the highest strength that gains without harm, and confirm it on fresh seeds. All processes must call this.

    Args:
        run: the run, whose policy is left at any strength.
        context: where it runs.
        history: its interim evaluations.
        final: its final evaluation at full strength.
        load: loads the adapter of the evaluated round into the policy, at a strength.
        has_time_for: whether the time limit allows these numbers of seeds for each part.

    Returns:
        The evaluation of that strength, or else `final` with a record of the attempt. None if none is due, or if the
        time is up.
    """
    config = run.config
    full = final["held-out"]
    harm = describe_harm(config, final)
    if not harm or full.tried_strengths or not _may_gain_at_lower_strength(run, full):
        return None
    context.display.log(f"at full strength, {harm}; trying lower strengths")
    at_full_strength = FinalEvaluation.of_run(run, context, context.folder, full.round)
    seeds = {part: 2 * pair.seeds_per_prompt for part, pair in final.items()}  # for a trial and its confirmation

    def has_time_for_look(part: FinalPart, num_seeds: int) -> bool:
        return has_time_for({part: num_seeds})

    tried: list[float] = []
    for strength in LOWER_STRENGTHS:
        if not has_time_for(seeds):
            context.display.log(f"the time is up; `{format_resume(config)}` tries the lower strengths")
            return None
        tried.append(strength)
        load(strength)
        # The trial takes the seeds that showed the harm, for which the base model has its samples already.
        trial = replace(at_full_strength, strength=strength, other_prompts=())
        trial_results = dict(trial.take_remaining_looks({}, has_time_for_look))
        if describe_harm(config, trial_results):
            continue
        if not has_gain(config, trial_results["held-out"]):  # an even lower strength would gain less
            break
        confirmation = replace(at_full_strength, strength=strength, is_confirmation=True)
        results = dict(confirmation.take_remaining_looks({}, has_time_for_look))
        pair = correct_for_choice(history, results["held-out"])
        if has_gain(config, pair) and not describe_harm(config, results):
            pair = add_side_metrics_to_pair(run, context, confirmation.get_folder("held-out"), results["held-out"])
            return {**results, "held-out": replace(pair, tried_strengths=tuple(tried), full_strength_harm=harm)}
    return {**final, "held-out": replace(full, tried_strengths=tuple(tried))}


def _may_gain_at_lower_strength(run: Run, full: PairedEvaluation) -> bool:
    """Return whether a strength can be chosen and measured. Faulty samples may hide the gain of a weaker LoRA."""
    evidence = History.from_pair(run.config, full)
    if not run.policy.can_scale_adapter or not list_looks(run.config, evidence.num_scored_prompts):
        return False
    if run.config.adapter.init_from:  # a lower strength would also weaken the LoRA that the run started from
        return False
    return has_gain(run.config, full) or find_sample_fault(evidence, full.round) is not None
