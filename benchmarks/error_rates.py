"""How often is a run called improved? The verdict on simulated scores, at the evaluation settings of the presets.

python -m benchmarks.error_rates
python -m benchmarks.error_rates --repeat 8 14 28 56   # evaluate each run again with these seeds, until it is healthy
"""

from __future__ import annotations

import zlib
from argparse import ArgumentParser
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import cache
from itertools import product
from statistics import NormalDist, fmean
from typing import Any, NamedTuple

import numpy as np
import torch

from raftdiff.assembly.prompts import build_other_prompts, build_prompts
from raftdiff.assembly.resolve import resolve
from raftdiff.config.loading import load_preset
from raftdiff.config.schema import RunConfig
from raftdiff.core.types import Evaluation, FinalPart, PairedEvaluation, Prompt, RoundReport, Sample
from raftdiff.functional.seeds import take_evenly
from raftdiff.verdict.evaluation import summarize_evaluation
from raftdiff.verdict.repetition import combine_evaluations, has_more_samples
from raftdiff.verdict.sequential import (
    choose_next_look,
    list_full_size_looks,
    list_looks,
    list_other_looks,
    needs_fresh_seeds,
)
from raftdiff.verdict.verdict import collect_evidence, compute_run_verdict

from .common import HelpFormatter, print_table

PROMPT_VARIANCE = 0.3  # the fraction of the variance that is between prompts
RARE_THRESHOLD = 5.0  # which the base model exceeds in 3 of 10 million samples

SCORES: dict[str, Callable[[np.ndarray], np.ndarray]] = {  # from standard normal values
    "normal": lambda z_N: z_N,
    "0 or 1": lambda z_N: (z_N > 0).astype(float),
    "skewed": lambda z_N: np.exp(1.5 * z_N),
    "rare": lambda z_N: (z_N > RARE_THRESHOLD).astype(float),
}


class Case(NamedTuple):
    """The truth of a simulated run. Gains shift the standard normal values that `SCORES` transforms.

    All trained rewards have the same scores. Held-out rewards are independent of them, and do not change.
    """

    scores: str = "normal"
    gain: float = 0.0
    """The mean gain of every round, over all possible prompts."""
    spread: float = 0.0
    """The std of the gain between prompts. Each round has its own gain on a prompt."""
    rounds: int | None = None
    """The number of evaluated rounds, if not the preset's."""
    preset: str = "sd15-aesthetic"
    full_size_gain: float | None = None
    """The mean gain at `evaluation.full_size`, if not `gain`."""
    correlation: float = 0.0
    """Between the two models' noise for the same seed."""


CASES = {
    "no gain": Case(),
    "gain 0.2": Case(gain=0.2),
    "gain 0.5": Case(gain=0.5),
    "gain 0.2, spread 0.5": Case(gain=0.2, spread=0.5),
    "no gain, spread 0.5": Case(spread=0.5),
    "no gain, spread 0.5, 4 evaluations": Case(spread=0.5, rounds=4, preset="shapes-aesthetic"),
    "no gain, spread 0.5, 12 evaluations": Case(spread=0.5, rounds=12, preset="shapes-aesthetic"),
    "gain 0.2 at both sizes": Case(gain=0.2, preset="flux-pickscore"),
    "gain 0.5 at both sizes": Case(gain=0.5, preset="flux-pickscore"),
    "gain 1 at both sizes": Case(gain=1.0, preset="flux-pickscore"),
    "gain 1, and none at the full size": Case(gain=1.0, full_size_gain=0.0, preset="flux-pickscore"),
    "gain 1, and -0.2 at the full size": Case(gain=1.0, full_size_gain=-0.2, preset="flux-pickscore"),
    "successes rise from 0 to 3%": Case("rare", RARE_THRESHOLD + NormalDist().inv_cdf(0.03)),
    "gain 0.02, measured precisely": Case(gain=0.02, correlation=0.993),
    "no gain, scores of 0 or 1": Case("0 or 1"),
    "no gain, skewed scores": Case("skewed"),
}


class Setup(NamedTuple):
    """What a preset evaluates."""

    config: RunConfig
    num_prompts: int
    num_other_prompts: int


class Rates(NamedTuple):
    """The fractions of runs with three verdicts, and means over all runs."""

    healthy: float
    inconclusive: float
    unimproved: float
    reported_gain: float
    seeds_per_prompt: float
    full_size_seeds: float


Scores = Mapping[str, np.ndarray]
"""The scores of K seeds for each of P prompts, [P, K], by reward."""


@cache
def load_setup(preset: str) -> Setup:
    """Read the settings of a preset, and count its prompts."""
    config = resolve(load_preset(preset))
    _, held_out = build_prompts(config, inspect=lambda model, pipeline: None)
    other_prompts = build_other_prompts(config, held_out, inspect=lambda model, pipeline: None)
    return Setup(config, len(held_out), len(other_prompts))


@cache
def _make_samples(num_prompts: int, num_seeds: int) -> list[Sample]:
    pairs = product(range(num_prompts), range(num_seeds))
    return [Sample(id="", prompt=Prompt(text=str(index)), seed=seed) for index, seed in pairs]


def evaluate(config: RunConfig, scores: Scores, num_seeds: int, base: Evaluation | None = None) -> Evaluation:
    """Summarize the first seeds of each prompt."""
    samples = _make_samples(len(scores[config.trained_rewards[0]]), num_seeds)
    return summarize_evaluation(
        samples,
        {name: torch.tensor(score_PK[:, :num_seeds].flatten()) for name, score_PK in scores.items()},
        guidance_scale=1.0,
        diversity={},
        weights={reward.reported_name: reward.weight for reward in config.rewards},
        combine=config.combine_method,
        judges=[name for name in scores if name not in config.trained_rewards],
        base=base,
    )


def draw_scores(
    config: RunConfig, case: Case, mean_MP: np.ndarray, num_seeds: int, rng: np.random.Generator
) -> list[Scores]:
    """Draw the scores of M models on the same seeds, from their mean for each prompt. The first is the base model."""

    def add_noise(mean_MP: np.ndarray) -> np.ndarray:
        shared_PK = rng.normal(size=(mean_MP.shape[1], num_seeds))
        own_MPK = rng.normal(size=(*mean_MP.shape, num_seeds))
        noise_MPK = case.correlation**0.5 * shared_PK + (1 - case.correlation) ** 0.5 * own_MPK
        return mean_MP[:, :, None] + (1 - PROMPT_VARIANCE) ** 0.5 * noise_MPK

    scores = dict.fromkeys(config.trained_rewards, SCORES[case.scores](add_noise(mean_MP)))
    for judge in config.evaluation.held_out_rewards:
        judge_mean_P = rng.normal(scale=PROMPT_VARIANCE**0.5, size=mean_MP.shape[1])
        scores[judge.reported_name] = add_noise(np.broadcast_to(judge_mean_P, mean_MP.shape))
    return [{name: score_MPK[model] for name, score_MPK in scores.items()} for model in range(len(mean_MP))]


def simulate_run(case: Case, setup: Setup, rng: np.random.Generator, repeat: Sequence[int] = ()) -> list[RoundReport]:
    """Simulate the interim evaluations of a run that does not stop early, and every part of its final one.

    While it is not `healthy`, it is evaluated again with each number of seeds in `repeat`. These include the earlier
    seeds, and leave `rng` as it is, so that the same runs can be compared with and without them.
    """
    config, num_prompts, num_other_prompts = setup
    settings = config.evaluation
    num_rounds = case.rounds or -(-config.rounds // settings.every)
    base_mean_P = rng.normal(scale=PROMPT_VARIANCE**0.5, size=num_prompts)
    gain_RP = rng.normal(case.gain, case.spread, size=(num_rounds, num_prompts))
    mean_MP = np.vstack([base_mean_P, base_mean_P + gain_RP])

    interim_prompts = take_evenly(range(num_prompts), settings.num_interim_prompts)
    base_scores, *round_scores = draw_scores(config, case, mean_MP[:, interim_prompts], settings.seeds_per_prompt, rng)
    base = evaluate(config, base_scores, settings.seeds_per_prompt)
    evaluations = [base, *(evaluate(config, scores, settings.seeds_per_prompt, base) for scores in round_scores)]
    counts: dict[str, Any] = {"requested": 0, "scored": 0, "failed": 0, "skipped": 0, "selected": 0}
    reports = [
        RoundReport(round=round, rewards={}, training={}, evaluations=(evaluation,), **counts)
        for round, evaluation in enumerate(evaluations)
    ]
    chosen = collect_evidence(config, reports)["held-out"]
    final: dict[FinalPart, PairedEvaluation] = {}
    look_takers: dict[FinalPart, Callable[[int], PairedEvaluation]] = {}

    def take_looks(part: FinalPart, mean_MP: np.ndarray, looks: list[int], first: PairedEvaluation | None) -> None:
        base_scores, aligned_scores = draw_scores(config, case, mean_MP, max(looks, default=0), rng)
        further = draw_scores(config, case, mean_MP, max(repeat, default=0), rng.spawn(1)[0])
        base_scores, aligned_scores = (
            {name: np.hstack([scores[name], more[name]]) for name in scores}
            for scores, more in zip((base_scores, aligned_scores), further, strict=True)
        )

        def take_look(num_seeds: int) -> PairedEvaluation:
            base = evaluate(config, base_scores, num_seeds)
            aligned = evaluate(config, aligned_scores, num_seeds, base)
            return PairedEvaluation(round=chosen.round, seeds_per_prompt=num_seeds, base=(base,), aligned=(aligned,))

        look_takers[part] = take_look
        final[part] = first or take_look(looks[0])
        while num_seeds := choose_next_look(config, part, final[part], final["held-out"]):
            final[part] = take_look(num_seeds)

    chosen_MP = mean_MP[[0, chosen.round]]
    first = None if needs_fresh_seeds(config, num_prompts, num_rounds) else chosen
    take_looks("held-out", chosen_MP, list_looks(config, num_prompts), first)
    if num_other_prompts:  # on which the model does not change
        other_mean_P = rng.normal(scale=PROMPT_VARIANCE**0.5, size=num_other_prompts)
        take_looks("other-prompts", np.stack([other_mean_P] * 2), list_other_looks(config, num_other_prompts), None)
    if settings.full_size:
        shift = 0.0 if case.full_size_gain is None else case.full_size_gain - case.gain
        take_looks("full-size", chosen_MP + np.array([[0.0], [shift]]), list_full_size_looks(config, num_prompts), None)
    reports[-1] = replace(reports[-1], final=final)
    for num_seeds in repeat:
        if compute_run_verdict(config, reports).kind == "healthy":
            break
        repeated = {part: look_takers[part](num_seeds) for part in final if part != "other-prompts"}
        if has_more_samples(repeated["held-out"], reports[-1].final["held-out"]):
            combined = combine_evaluations(reports[-1].final, repeated, was_healthy=False)
            reports[-1] = replace(reports[-1], final=combined)
    return reports


def measure_rates(case: Case, prompts: int | None, runs: int, repeat: Sequence[int] = ()) -> Rates:
    """Simulate some runs, and judge them. `prompts` replaces the preset's number of held-out prompts."""
    setup = load_setup(case.preset)
    setup = setup._replace(num_prompts=prompts or setup.num_prompts)
    rng = np.random.default_rng(zlib.crc32(repr(case).encode()))  # so that the errors of the rows are independent
    rows = []
    for _ in range(runs):
        reports = simulate_run(case, setup, rng, repeat)
        kind = compute_run_verdict(setup.config, reports).kind
        final = reports[-1].final
        rows.append(
            Rates(
                healthy=kind == "healthy",
                inconclusive=kind == "inconclusive",
                unimproved=kind == "unimproved",
                reported_gain=final["held-out"].aligned[0].gains[setup.config.trained_rewards[0]].mean,
                seeds_per_prompt=final["held-out"].seeds_per_prompt,
                full_size_seeds=final["full-size"].seeds_per_prompt if "full-size" in final else 0,
            )
        )
    return Rates(*map(fmean, zip(*rows, strict=True)))


def main() -> None:
    parser = ArgumentParser(description=__doc__, formatter_class=HelpFormatter)
    parser.add_argument("--runs", type=int, default=300, help="simulated runs in each row")
    parser.add_argument("--prompts", type=int, help="held-out prompts, instead of the preset's")
    parser.add_argument("--cases", nargs="+", choices=CASES, default=list(CASES), metavar="TRUTH", help="the rows")
    parser.add_argument("--repeat", type=int, nargs="+", default=[], metavar="SEEDS", help="of later evaluations")
    args = parser.parse_args()
    rows = []
    for truth in args.cases:
        case = CASES[truth]
        rates = measure_rates(case, args.prompts, args.runs, args.repeat)
        verdicts = [f"{rates.healthy:.1%}", f"{rates.inconclusive:.0%}", f"{rates.unimproved:.0%}"]
        seeds = [f"{rates.seeds_per_prompt:.1f}", f"{rates.full_size_seeds:.1f}" if rates.full_size_seeds else ""]
        rows.append([truth, f"`{case.preset}`", *verdicts, f"{rates.reported_gain:+.2f}", *seeds])
    verdict_columns = ["`healthy`", "`inconclusive`", "`unimproved`"]
    print_table("\nVerdicts", ["Truth", "Preset", *verdict_columns, "Reported gain", "Seeds", "At full size"], rows)


if __name__ == "__main__":
    main()
