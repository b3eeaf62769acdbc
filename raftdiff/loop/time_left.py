"""Forecast how long the rest of a run takes, from the costs that its reports have measured."""

from __future__ import annotations

import math
import time
from collections.abc import Mapping, Sequence
from dataclasses import replace

from raftdiff.core.types import FinalPart, PairedEvaluation, RoundReport
from raftdiff.runtime.cost_tracker import count_training_passes
from raftdiff.stages.generation import make_jobs_without_trigger
from raftdiff.verdict.evaluation import count_samples
from raftdiff.verdict.sequential import (
    choose_next_look,
    list_full_size_looks,
    list_looks,
    list_other_looks,
    needs_fresh_seeds,
)

from .evaluation_size import count_full_size_ratio, count_look_samples, count_many_seed_images
from .run import Run

MARGIN = 0.05  # of a run's time, for checkpoints, the export and the report
NUM_RECENT_ROUNDS = 4  # that set the pace, so that it follows the load of the machine
MAX_PHASES_AHEAD = 24  # that the algorithm is asked for; later rounds are taken to sample as often


def show_time_left(run: Run, reports: Sequence[RoundReport], *, has_stopped: bool = False) -> None:
    """Show the time of the remaining rounds, their evaluations and the final one, once a round has been timed."""
    if len(reports) < 2:
        return
    config = run.config
    last_round = reports[-1].round
    round_s, round_passes = _estimate_round_cost(run, reports)
    max_rounds = 0 if has_stopped else config.rounds - last_round
    if config.budget and round_passes:
        passes_left = max(0, config.budget - count_training_passes(reports))
        max_rounds = min(max_rounds, math.ceil(passes_left / round_passes))
    min_rounds = min(max_rounds, max(1, (config.min_rounds or config.rounds) - last_round))

    sample_s = estimate_sample_seconds(reports)
    samples_per_evaluation = count_interim_samples(reports) + len(make_jobs_without_trigger(config, run.held_out))
    num_shown = count_many_seed_images(config, len(run.held_out))

    def count_evaluations(num_rounds: int) -> int:
        if not num_rounds:
            return 0 if reports[-1].evaluations else 1
        every = config.evaluation.every
        return math.ceil((last_round + num_rounds) / every) - last_round // every

    def estimate_seconds(num_rounds: int, looks: Mapping[FinalPart, int]) -> float:
        num_samples = count_evaluations(num_rounds) * samples_per_evaluation + count_final_samples(run, looks)
        return num_rounds * round_s + (num_samples + num_shown) * sample_s

    num_candidates = count_evaluations(min_rounds) + sum(bool(report.evaluations) for report in reports[1:])
    min_s = estimate_seconds(min_rounds, list_first_looks(run, num_candidates))
    max_s = estimate_seconds(max_rounds, {part: looks[-1] for part, looks in _list_final_looks(run).items()})
    _show(run, min_s, max_s, is_final=False)


def show_final_time_left(
    run: Run,
    reports: Sequence[RoundReport],
    taken: Mapping[FinalPart, PairedEvaluation],
    part: FinalPart,
    num_seeds: int,
) -> None:
    """Show the time left before a look with `num_seeds` at a part, given the latest look at each part so far."""
    certain_seeds = {}
    possible_seeds = {}
    for name, looks in _list_final_looks(run).items():
        latest = taken.get(name)
        stored = reports[-1].final.get(name) if latest else None  # an interim evaluation has other seeds
        num_stored = stored.seeds_per_prompt if stored else 0
        if latest is None or name == part:
            certain_seeds[name] = (num_seeds if name == part else looks[0]) - num_stored
        if latest is None or choose_next_look(run.config, name, latest, taken.get("held-out")):
            possible_seeds[name] = looks[-1] - num_stored
    sample_s = estimate_sample_seconds(reports)
    num_shown = count_many_seed_images(run.config, len(run.held_out))
    min_s = sample_s * (num_shown + count_final_samples(run, certain_seeds))
    _show(run, min_s, sample_s * (num_shown + count_final_samples(run, possible_seeds)), is_final=True)


def _show(run: Run, min_s: float, max_s: float, *, is_final: bool) -> None:
    limit_s = 60 * (run.config.minutes or math.inf) - (time.monotonic() - run.start_time)
    min_s, max_s = (max(0.0, min((1 + MARGIN) * seconds, limit_s)) for seconds in (min_s, max_s))
    run.display.on_forecast(min_s, max_s, is_final=is_final)


def _list_final_looks(run: Run) -> dict[FinalPart, list[int]]:
    """Return the seeds for each prompt at each look, for the parts of the final evaluation that the run has."""
    config = run.config
    looks: dict[FinalPart, list[int]] = {
        "held-out": list_looks(config, len(run.held_out)),
        "other-prompts": list_other_looks(config, len(run.other_prompts)) if run.other_prompts else [],
        "full-size": list_full_size_looks(config, len(run.held_out)) if config.evaluation.full_size else [],
    }
    return {part: seeds for part, seeds in looks.items() if seeds}


def list_first_looks(run: Run, num_candidates: int) -> dict[FinalPart, int]:
    """Return the seeds for each prompt that each part takes at least, after `num_candidates` interim evaluations."""
    first_looks = {part: looks[0] for part, looks in _list_final_looks(run).items()}
    if not needs_fresh_seeds(run.config, len(run.held_out), num_candidates):
        first_looks.pop("held-out", None)
    return first_looks


def count_final_samples(run: Run, seeds_by_part: Mapping[FinalPart, int]) -> float:
    """Count the samples of both models for these seeds per prompt. One at the full size counts by its pixels."""
    samples_per_seed = {
        "held-out": count_look_samples(run.config, len(run.held_out), 1),
        "other-prompts": 2 * len(run.other_prompts),
        "full-size": 2 * len(run.held_out) * count_full_size_ratio(run.config),
    }
    return sum(samples_per_seed[part] * num_seeds for part, num_seeds in seeds_by_part.items())


def count_interim_samples(reports: Sequence[RoundReport]) -> int:
    """Count the held-out samples of an evaluation between rounds."""
    return sum(map(count_samples, reports[0].evaluations))


def estimate_sample_seconds(reports: Sequence[RoundReport]) -> float:
    """Estimate the time to generate and score one sample, from the latest evaluation that generated any."""
    num_samples = max(1, count_interim_samples(reports))
    for report in reversed(reports):
        for cost in report.costs:
            if cost.stage != "evaluate" or not report.evaluations or not cost.passes:
                continue
            if not 0 < cost.decodes < num_samples:
                return cost.seconds / (cost.decodes or num_samples)
            # All but the first batch came from the cache. No stage takes less than the time of its passes.
            pass_s = min(each.seconds / each.passes for one in reports for each in one.costs if each.passes)
            saved_passes = cost.passes * (num_samples / cost.decodes - 1)
            return (cost.seconds + saved_passes * pass_s) / num_samples
    return 0.0


def _estimate_round_cost(run: Run, reports: Sequence[RoundReport]) -> tuple[float, float]:
    """Estimate the mean seconds and passes of the next rounds, without their evaluations."""
    trained = reports[1:]
    sampled = [report for report in trained if not report.phase.improve]
    sampling_fraction = _predict_sampling_fraction(run, reports)
    seconds = 0.0
    passes = 0.0
    for rounds, is_sampling, fraction in ((trained, False, 1.0), (sampled, True, sampling_fraction)):
        recent = rounds[1:][-NUM_RECENT_ROUNDS:] or rounds  # the first round also warms up, or compiles
        for cost in (cost for report in recent for cost in report.costs if cost.stage != "evaluate"):
            if (cost.stage in ("write", "sample", "score")) == is_sampling:
                seconds += fraction * cost.seconds / len(recent)
                passes += fraction * cost.passes / len(recent)
    return seconds, passes


def _predict_sampling_fraction(run: Run, reports: Sequence[RoundReport]) -> float:
    """Return the fraction of the next rounds that generate samples, which the Improve steps of ReST do not."""
    last = reports[-1]
    rounds = range(last.round + 1, min(run.config.rounds, last.round + MAX_PHASES_AHEAD) + 1)
    expected = list(reports)
    try:
        for round in rounds:
            expected.append(replace(last, round=round, phase=run.algorithm.phase(round, expected), evaluations=()))
    except Exception:  # a user's algorithm may need evaluations that do not exist yet
        return 1.0
    return sum(not report.phase.improve for report in expected[len(reports) :]) / max(1, len(rounds))
