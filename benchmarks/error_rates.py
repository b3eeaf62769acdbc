"""How often is a run called improved? The verdict on simulated scores, with and without a true gain.

python -m benchmarks.error_rates
"""

from __future__ import annotations

from argparse import ArgumentParser
from collections.abc import Callable
from itertools import product
from typing import Any

import numpy as np
import torch

from raftdiff.config.schema import RunConfig
from raftdiff.core.types import Prompt, RoundReport, Sample
from raftdiff.functional.evaluation import summarize_evaluation
from raftdiff.functional.verdict import compute_run_verdict

from .common import HelpFormatter, print_table

PROMPT_COUNTS = (2, 4, 6, 12, 24, 48)
ROUND_COUNTS = (1, 2, 4, 8)
GAINS = (0.2, 0.5, 1.6)  # in stds of the base model; the last is the demo's
PROMPT_VARIANCE = 0.3  # the fraction of the variance that is between prompts
SEEDS_PER_PROMPT = 2
CONFIG = RunConfig.model_validate(
    {"rewards": [{"name": "score"}], "evaluation": {"seeds_per_prompt": SEEDS_PER_PROMPT}}
)

SCORES: dict[str, Callable[[np.ndarray], np.ndarray]] = {  # from standard normal values
    "normal": lambda z_N: z_N,
    "0 or 1": lambda z_N: (z_N > 0).astype(float),
    "skewed": lambda z_N: np.exp(1.5 * z_N),
}


def simulate_run(scores: str, prompts: int, rounds: int, gain: float, rng: np.random.Generator) -> list[RoundReport]:
    """Simulate the evaluations of a run. Each round draws new samples, and `gain` shifts them before `SCORES`."""
    jobs = product(range(prompts), range(SEEDS_PER_PROMPT))
    samples = [Sample(id="", prompt=Prompt(text=str(prompt)), seed=seed) for prompt, seed in jobs]
    difficulty_N = np.repeat(rng.normal(scale=PROMPT_VARIANCE**0.5, size=prompts), SEEDS_PER_PROMPT)
    reports: list[RoundReport] = []
    for round in range(rounds + 1):
        z_N = difficulty_N + rng.normal(gain if round else 0.0, (1 - PROMPT_VARIANCE) ** 0.5, size=len(samples))
        evaluation = summarize_evaluation(
            samples,
            {"score": torch.tensor(SCORES[scores](z_N))},
            guidance_scale=1.0,
            diversity={sample.prompt.id: np.nan for sample in samples},
            weights={"score": 1.0},
            base=reports[0].evaluations[0] if reports else None,
        )
        counts: dict[str, Any] = {"requested": 0, "scored": 0, "failed": 0, "skipped": 0, "selected": 0}
        reports.append(RoundReport(round=round, rewards={}, training={}, evaluations=(evaluation,), **counts))
    return reports


def measure_rates(scores: str, prompts: int, gain: float, *, runs: int, round_counts: tuple[int, ...]) -> list[float]:
    """Return the fraction of runs that are called `healthy` after each of `round_counts` evaluated rounds."""
    rng = np.random.default_rng(0)
    is_healthy = []
    for _ in range(runs):
        reports = simulate_run(scores, prompts, max(round_counts), gain, rng)
        verdicts = [compute_run_verdict(CONFIG, reports[: rounds + 1]) for rounds in round_counts]
        is_healthy.append([verdict.kind == "healthy" for verdict in verdicts])
    return np.mean(is_healthy, axis=0).tolist()


def main() -> None:
    parser = ArgumentParser(description=__doc__, formatter_class=HelpFormatter)
    parser.add_argument("--runs", type=int, default=300, help="simulated runs in each cell")
    runs = parser.parse_args().runs
    columns = [f"{prompts} prompts" for prompts in PROMPT_COUNTS]

    rows = []
    for scores in SCORES:
        rate_PR = [
            measure_rates(scores, prompts, 0.0, runs=runs, round_counts=ROUND_COUNTS) for prompts in PROMPT_COUNTS
        ]
        for rounds, rate_P in zip(ROUND_COUNTS, np.transpose(rate_PR), strict=True):
            rows.append([scores, str(rounds), *(f"{rate:.1%}" for rate in rate_P)])
    print_table("\nCalled improved without a gain", ["Scores", "Rounds", *columns], rows)

    rows = []
    for scores, gain in product(SCORES, GAINS):
        rates = [
            measure_rates(scores, prompts, gain, runs=runs // 2, round_counts=(2,))[0] for prompts in PROMPT_COUNTS
        ]
        rows.append([scores, f"{gain:g}", *(f"{rate:.0%}" for rate in rates)])
    print_table("\nCalled improved with a gain, after 2 evaluated rounds", ["Scores", "Gain", *columns], rows)


if __name__ == "__main__":
    main()
