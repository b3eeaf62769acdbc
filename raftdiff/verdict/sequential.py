"""How many seeds the final evaluation takes (docs/verdicts.md#the-final-evaluation).

It is a group sequential test with the Haybittle-Peto boundary (Haybittle, 1971; Peto et al., 1976). An early look ends
it only on overwhelming evidence, so that the last look can use the usual 95% interval.

All parts follow the same rules, at every guidance scale. A part takes further seeds while the gain is open. If there is
a gain, it also takes them while a reward seems to have fallen, while the objective may be worse at another guidance
scale, and until the gain is confirmed at the full size. Broken or collapsed samples end it, unless images have too few
seeds to be compared with the base model's best ones. With target shares, the held-out prompts take all seeds, because
the result is then how close the shares are, and not only whether they are closer.
"""

from __future__ import annotations

import math

from raftdiff.config.schema import RunConfig
from raftdiff.core.types import FinalPart, PairedEvaluation
from raftdiff.functional.intervals import CONFIDENCE_LEVEL, MIN_COUNT

from .faults import find_sample_fault
from .health import lacks_best_images
from .history import History

EARLY_LEVEL = 0.998  # of the interval that ends the test before its last look
MAX_SEED_FACTOR = 3.5  # 7 seeds of 48 prompts find a useful gain in 4 of 5 runs (docs/results.md#error-rates)
OTHER_PROMPT_SEEDS = 2  # at the first look, at most
FULL_SIZE_SEED_FACTOR = 2  # its images cost the most
MIN_SUSPECTED_LOSS = 0.4  # of a useful change. Without it, half of all sound models would take further seeds
MIN_OTHER_PROMPTS = 12  # for further looks. Fewer would not show a small loss with any number of seeds


def count_observations(num_prompts: int, seeds_per_prompt: int) -> int:
    """Count the independent observations of an evaluation: its prompts, or the seeds of the only one."""
    return seeds_per_prompt if num_prompts == 1 else num_prompts


def list_looks(config: RunConfig, num_prompts: int) -> list[int]:
    """Return the seeds for each prompt at each look, such as [2, 4, 7]. Empty if no seeds could show a gain."""
    num_seeds = config.evaluation.seeds_per_prompt
    max_seeds = config.evaluation.max_final_seeds
    if max_seeds == 0 or not config.trained_rewards or count_observations(num_prompts, num_seeds) < MIN_COUNT:
        return []
    return _double_until(num_seeds, max_seeds or math.ceil(MAX_SEED_FACTOR * num_seeds))


def list_other_looks(config: RunConfig, num_prompts: int) -> list[int]:
    """Return the same for `evaluation.other_prompts`. There is at least one look."""
    num_seeds = min(config.evaluation.seeds_per_prompt, OTHER_PROMPT_SEEDS)
    max_seeds = config.evaluation.max_final_seeds
    if max_seeds == 0 or num_prompts < MIN_OTHER_PROMPTS:
        return [num_seeds]
    return _double_until(num_seeds, math.ceil(min(max_seeds or math.inf, MAX_SEED_FACTOR * num_seeds)))


def list_full_size_looks(config: RunConfig, num_prompts: int) -> list[int]:
    """Return the same for `evaluation.full_size`. There is at least one look."""
    num_seeds = config.evaluation.seeds_per_prompt
    first_seeds = num_seeds if num_prompts == 1 else 1
    looks = list_looks(config, num_prompts)
    if not looks:
        return [first_seeds]
    return _double_until(first_seeds, max(first_seeds, min(looks[-1], FULL_SIZE_SEED_FACTOR * num_seeds)))


def _double_until(num_seeds: int, max_seeds: int) -> list[int]:
    looks = []
    while num_seeds < max_seeds:
        looks.append(num_seeds)
        num_seeds *= 2
    return [*looks, max_seeds]


def needs_fresh_seeds(config: RunConfig, num_prompts: int, num_candidates: int) -> bool:
    """Return whether the first look needs its own samples.

    An interim evaluation serves as that look if it took all `num_prompts`, and had no choice among several rounds.
    """
    is_partial = (config.evaluation.num_interim_prompts or num_prompts) < num_prompts
    return bool(list_looks(config, num_prompts)) and (num_candidates > 1 or is_partial)


def choose_next_look(
    config: RunConfig, part: FinalPart, latest: PairedEvaluation, held_out: PairedEvaluation | None = None
) -> int | None:
    """Return the seeds for each prompt at the look after `latest`, or None if this part has ended.

    Args:
        config: the settings of the run.
        part: the part of the final evaluation.
        latest: its latest look.
        held_out: the last look at the part `held-out`. Without a gain there, no harm can change the advice.
    """
    round = latest.round
    scales = [History.from_pair(config, latest, index) for index in range(len(latest.base))]
    first, *other_scales = scales
    list_part_looks = {"held-out": list_looks, "full-size": list_full_size_looks, "other-prompts": list_other_looks}
    num_prompts = first.num_prompts if part == "other-prompts" else first.num_scored_prompts
    later_looks = [seeds for seeds in list_part_looks[part](config, num_prompts) if seeds > latest.seeds_per_prompt]
    faults = [fault for evidence in scales if (fault := find_sample_fault(evidence, round))]
    is_collapse_open = lacks_best_images(first.base) and all(fault.kind == "collapsed" for fault in faults)
    if not later_looks or (faults and not is_collapse_open):
        return None

    if part == "held-out":
        held_out = latest
        if first.balancing_rewards or _is_gain_open(first, round):
            return later_looks[0]
    if held_out is not None and _lacks_gain(History.from_pair(config, held_out), round):
        return None
    if faults:  # the reward may ask for one class, whose images are as alike in the base model
        return later_looks[0]
    if part == "full-size" and first.objective and first.rules_out_gain(round):
        return later_looks[0] if _is_success_open(first, round) else None
    if part == "full-size" and first.objective == "reward" and _is_unconfirmed(first, round):
        return later_looks[0]
    is_open = any(_may_be_worse(evidence, round) for evidence in other_scales) or any(
        _is_loss_open(evidence, round, name) for evidence in scales for name in evidence.rewards
    )
    return later_looks[0] if is_open else None


def keeps_gain(evidence: History, round: int) -> bool:
    """Return whether the gain at the full size is significant, and may be useful, as at the training size."""
    gain = evidence.compare(evidence.objective, round)
    is_significant = gain.count >= MIN_COUNT and evidence.has_significant_gain(evidence.objective, round)
    return is_significant and not evidence.rules_out_gain(round)


def _is_unconfirmed(evidence: History, round: int) -> bool:
    """Return whether neither a gain nor a loss is certain enough to end the test early."""
    gain = evidence.compare_at_level("reward", round, level=EARLY_LEVEL)
    return gain.count < MIN_COUNT or not gain.excludes_zero


def _lacks_gain(evidence: History, round: int) -> bool:
    if evidence.objective != "reward":
        return False
    is_significant = evidence.compare_at_level("reward", round, level=CONFIDENCE_LEVEL).low > 0
    return not is_significant or evidence.rules_out_gain(round)


def _is_gain_open(evidence: History, round: int) -> bool:
    """Return whether the model may have no gain, and may have a useful one."""
    if evidence.is_objective_met(round):
        return False
    gain = evidence.compare_at_level("reward", round, level=EARLY_LEVEL)
    if gain.high >= evidence.useful_gain:
        return gain.low <= 0
    return _is_success_open(evidence, round)


def _is_success_open(evidence: History, round: int) -> bool:
    """Return whether the model has earned a reward that the base model never does, which may still be chance."""
    gains = [evidence.compare_at_level(name, round, level=EARLY_LEVEL) for name in evidence.list_new_successes(round)]
    return any(not gain.excludes_zero for gain in gains)


def _is_loss_open(evidence: History, round: int, name: str) -> bool:
    """Return whether a reward seems to have fallen, which may be chance, and may be a loss that matters."""
    if name in evidence.accepted_losses:
        return False
    gain = evidence.orient(name, evidence.compare_at_level(name, round, level=EARLY_LEVEL))
    useful_change = evidence.compute_useful_change(name)
    return -gain.mean > MIN_SUSPECTED_LOSS * useful_change and not gain.excludes_zero and -gain.low >= useful_change


def _may_be_worse(evidence: History, round: int) -> bool:
    """Return whether a loss in the objective is not certain, and one of half a useful gain is not excluded."""
    is_certain = evidence.compare_at_level("reward", round, level=EARLY_LEVEL).high < 0
    is_excluded = evidence.compare(evidence.objective, round).low > -evidence.useful_gain / 2
    return not is_certain and not is_excluded
