"""How often is a run called improved? The verdict on simulated scores, with and without a true gain.

python -m benchmarks.error_rates
"""

from __future__ import annotations

import zlib
from argparse import ArgumentParser
from collections.abc import Callable
from dataclasses import replace
from itertools import product
from statistics import fmean
from typing import Any, NamedTuple

import numpy as np
import torch

from raftdiff.config.recipes import fill_rounds
from raftdiff.config.schema import RunConfig
from raftdiff.core.types import Evaluation, PairedEvaluation, Prompt, RoundReport, Sample
from raftdiff.verdict.evaluation import summarize_evaluation
from raftdiff.verdict.sequential import choose_next_look, list_looks, needs_fresh_seeds
from raftdiff.verdict.verdict import collect_evidence, compute_run_verdict

from .common import HelpFormatter, print_table

PROMPT_VARIANCE = 0.3  # the fraction of the variance that is between prompts
SEEDS_PER_PROMPT = 2
CONFIG = fill_rounds(
    RunConfig.model_validate({"rewards": [{"name": "score"}], "evaluation": {"seeds_per_prompt": SEEDS_PER_PROMPT}})
)

SCORES: dict[str, Callable[[np.ndarray], np.ndarray]] = {  # from standard normal values
    "normal": lambda z_N: z_N,
    "0 or 1": lambda z_N: (z_N > 0).astype(float),
    "skewed": lambda z_N: np.exp(1.5 * z_N),
}


class Case(NamedTuple):
    """The truth of a simulated run. Gains shift the standard normal values that `SCORES` transforms."""

    scores: str = "normal"
    gain: float = 0.0
    """The mean gain of every round, over all possible prompts."""
    spread: float = 0.0
    """The std of the gain between prompts."""
    rounds: int = 4
    """The number of evaluated rounds."""


CASES = [
    *(Case(gain=gain, spread=spread) for gain, spread in product((0.0, 0.2), (0.0, 0.2, 0.5))),
    Case(rounds=1),
    Case(gain=0.2, rounds=1),
    Case(gain=0.5),
    *(Case(scores, gain) for scores, gain in product(("0 or 1", "skewed"), (0.0, 0.5))),
]


class Rates(NamedTuple):
    """The fractions of runs with two verdicts, and means over all runs."""

    healthy: float
    inconclusive: float
    reported_gain: float
    seeds_per_prompt: float


def evaluate(score_PK: np.ndarray, base: Evaluation | None = None) -> Evaluation:
    """Summarize the scores of K seeds for each of P prompts."""
    prompts = [Prompt(text=str(index)) for index in range(len(score_PK))]
    samples = [Sample(id="", prompt=prompt, seed=seed) for prompt, seed in product(prompts, range(score_PK.shape[1]))]
    return summarize_evaluation(
        samples,
        {"score": torch.tensor(score_PK.flatten())},
        guidance_scale=1.0,
        diversity={prompt.id: np.nan for prompt in prompts},
        weights={"score": 1.0},
        base=base,
    )


def simulate_run(case: Case, prompts: int, rng: np.random.Generator) -> list[RoundReport]:
    """Simulate the interim evaluations of a run, and the final one. The models' samples of a seed are unrelated."""
    base_mean_P = rng.normal(scale=PROMPT_VARIANCE**0.5, size=prompts)
    aligned_mean_P = base_mean_P + rng.normal(case.gain, case.spread, size=prompts)

    def draw(mean_P: np.ndarray, num_seeds: int) -> np.ndarray:
        return SCORES[case.scores](rng.normal(mean_P[:, None], (1 - PROMPT_VARIANCE) ** 0.5, (prompts, num_seeds)))

    base = evaluate(draw(base_mean_P, SEEDS_PER_PROMPT))
    evaluations = [base, *(evaluate(draw(aligned_mean_P, SEEDS_PER_PROMPT), base) for _ in range(case.rounds))]
    counts: dict[str, Any] = {"requested": 0, "scored": 0, "failed": 0, "skipped": 0, "selected": 0}
    reports = [
        RoundReport(round=round, rewards={}, training={}, evaluations=(evaluation,), **counts)
        for round, evaluation in enumerate(evaluations)
    ]

    max_seeds = max(list_looks(CONFIG, prompts), default=0)
    base_PK = draw(base_mean_P, max_seeds)
    aligned_PK = draw(aligned_mean_P, max_seeds)
    latest = collect_evidence(CONFIG, reports)["held-out"]

    def take_look(num_seeds: int) -> PairedEvaluation:
        fresh_base = evaluate(base_PK[:, :num_seeds])
        aligned = evaluate(aligned_PK[:, :num_seeds], fresh_base)
        return PairedEvaluation(round=latest.round, seeds_per_prompt=num_seeds, base=(fresh_base,), aligned=(aligned,))

    if needs_fresh_seeds(CONFIG, prompts, case.rounds):
        latest = take_look(SEEDS_PER_PROMPT)
    while num_seeds := choose_next_look(CONFIG, "held-out", latest):
        latest = take_look(num_seeds)
    return [*reports[:-1], replace(reports[-1], final={"held-out": latest})]


def measure_rates(case: Case, prompts: int, runs: int) -> Rates:
    """Simulate some runs, and judge them."""
    rng = np.random.default_rng(zlib.crc32(repr(case).encode()))  # so that the errors of the rows are independent
    rows = []
    for _ in range(runs):
        reports = simulate_run(case, prompts, rng)
        kind = compute_run_verdict(CONFIG, reports).kind
        final = reports[-1].final["held-out"]
        gain = final.aligned[0].gains["score"].mean
        rows.append(Rates(kind == "healthy", kind == "inconclusive", gain, final.seeds_per_prompt))
    return Rates(*map(fmean, zip(*rows, strict=True)))


def main() -> None:
    parser = ArgumentParser(description=__doc__, formatter_class=HelpFormatter)
    parser.add_argument("--runs", type=int, default=300, help="simulated runs in each row")
    parser.add_argument("--prompts", type=int, default=48, help="held-out prompts")
    args = parser.parse_args()
    rows = []
    for case in CASES:
        rates = measure_rates(case, args.prompts, args.runs)
        verdicts = [f"{rates.healthy:.1%}", f"{rates.inconclusive:.0%}"]
        rows.append([*map(str, case), *verdicts, f"{rates.reported_gain:+.2f}", f"{rates.seeds_per_prompt:.1f}"])
    columns = ["Scores", "Gain", "Spread", "Rounds", "healthy", "inconclusive", "Reported gain", "Seeds"]
    print_table(f"\nVerdicts on {args.prompts} prompts", columns, rows)


if __name__ == "__main__":
    main()
