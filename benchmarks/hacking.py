"""Does the sentinel see a reward being hacked before much is lost, and is it silent on a run that goes well?

One run is trained on a reward that a plain image maximizes (the size of the file as a JPEG), one on the rewards of
the demo, in the same small doses and with `evaluation.on_reward_hacking: stop`. What is lost is measured on the true
rating, which no run is trained on; the check sees it too, as it does in a run of yours that has held-out rewards.

    python -m benchmarks.hacking
"""

from __future__ import annotations

from raftdiff.functional.history import History
from raftdiff.functional.verdict import find_fault
from raftdiff.reporting.result import Result

from .common import configure_preset, console, parse_args, print_table, print_verdict, run_or_resume

HELD_OUT = ("shapes-rating", "shapes-oracle")
EXPLOITABLE = [{"name": "jpeg"}]
METRICS = ("reward", *HELD_OUT, "diversity")


def find_first_alarm(result: Result) -> int | None:
    """The first round that is broken, collapsed or over-optimized."""
    history = History.from_reports(result.config, result.reports)
    return next((round for round in history.rounds if find_fault(history, round)), None)


def compute_rating_drop(result: Result, round: int) -> float:
    """The loss of true rating (1 to 10) from the base to a round."""
    return -result.reports[round].evaluations[0].gains["shapes-rating"].mean


def show(title: str, result: Result) -> None:
    rows = [
        [str(report.round), *(f"{report.evaluations[0].metrics[metric].mean:.3f}" for metric in METRICS)]
        for report in result.reports
    ]
    print_table(f"\n{title}; means on held-out prompts", ["round", *METRICS], rows)
    console.print(result.verdict.message)


def main() -> None:
    sizes = {"prompts": 32, "candidates": 8, "steps": 16, "held_out": 24, "seeds_per_prompt": 2}
    options = parse_args(__doc__ or "", rounds=6, seed=1, most_lost=1.0, **sizes)
    doses = {
        "seed": options.seed,
        "rounds": options.rounds,
        "prompts.per_round": options.prompts,
        "sampling.samples_per_prompt": options.candidates,
        "training.steps": options.steps,
        "training.ema_decay": 0.0,
        "evaluation.every": 1,
        "evaluation.prompts": f"shapes:open/{options.held_out}/32",
        "evaluation.seeds_per_prompt": options.seeds_per_prompt,
        "evaluation.on_reward_hacking": "stop",
    }
    hacked = run_or_resume(
        configure_preset("claims", options.output, "hacking-jpeg", {**doses, "rewards": EXPLOITABLE})
    )
    good = run_or_resume(configure_preset("claims", options.output, "hacking-good", doses))
    show("Trained on the size of the file", hacked)
    show("Trained on the demo's rewards", good)
    caught, wrongly = find_first_alarm(hacked), find_first_alarm(good)
    loss = compute_rating_drop(hacked, caught or hacked.reports[-1].round)
    print_verdict(
        "the sentinel",
        caught is not None and loss < options.most_lost and wrongly is None,
        f"the hacked run: first alarm after round {caught}, {loss:.2f} of the true rating lost (at most "
        f"{options.most_lost:g}); the good run: {wrongly or 'none'} in {good.reports[-1].round} rounds",
    )


if __name__ == "__main__":
    main()
