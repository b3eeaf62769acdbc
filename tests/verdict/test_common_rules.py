"""The rules that all parts of the final evaluation share, rewards that hardly vary, and what a verdict rests on."""

from __future__ import annotations

import math
from dataclasses import replace
from typing import Any

import numpy as np
import pytest

from benchmarks.error_rates import Case, draw_scores, evaluate, load_setup
from raftdiff.core.types import FinalPart, PairedEvaluation, RoundReport
from raftdiff.loop.early_stopping import decide
from raftdiff.verdict.sequential import choose_next_look
from raftdiff.verdict.verdict import Verdict, compute_run_verdict
from support.simulated_runs import SimulatedRun

PLACES = {
    "main": "",
    "second scale": "at guidance scale 7.5",
    "full-size": "at 1024x768 pixels",
    "other-prompts": "on other kinds of prompts",
}


def simulate(*, seeds: int = 2, **changes: Any) -> SimulatedRun:
    """Simulate 48 prompts. `changes` are added to the base model's scores, and clip gains 2 by default."""
    run = SimulatedRun(prompts=48, seeds=seeds, full_size={"height": 768, "width": 1024}, held_out_rewards=["oracle"])
    base = {"clip": run.draw_scores(0), "oracle": run.draw_scores(0)}
    changes = {"clip": 2.0, "oracle": 0.0, **changes}
    return run.add(**base).add(**{name: base[name] + changes[name] for name in base})


def noisy(mean: float, size: int = 96) -> np.ndarray:
    noise_N = np.random.default_rng(1).normal(size=size)
    return mean + noise_N - noise_N.mean()


def put(other: SimulatedRun, place: str) -> tuple[Verdict, int | None]:
    """Give a run with a clear gain the evaluation `other` in one place. Return its verdict and the next look there."""
    run = other if place == "main" else simulate()
    part: FinalPart = "held-out"
    pair = run.pair
    if place == "second scale":
        [base], [aligned] = other.pair.base, other.pair.aligned
        pair = replace(
            pair,
            base=(*pair.base, replace(base, guidance_scale=7.5)),
            aligned=(*pair.aligned, replace(aligned, guidance_scale=7.5)),
        )
    elif place != "main":
        part, pair = place, other.pair
    reports = [run.reports[0], replace(run.reports[1], final={part: pair})]
    return compute_run_verdict(run.config, reports), choose_next_look(run.config, part, pair, run.pair)


# ------------------------------------------------------------------------------------------------ further seeds


@pytest.mark.parametrize("place", PLACES)
@pytest.mark.parametrize(("loss", "seeds"), [(0.0, None), (0.15, 4), (1.5, None)])
def test_suspected_loss_in_a_held_out_reward_takes_more_seeds(place, loss, seeds):
    assert put(simulate(oracle=noisy(-loss)), place)[1] == seeds


@pytest.mark.parametrize(("gain", "seeds"), [(0.5, None), (0.0, 4), (-0.2, 4), (-1.0, None)])
def test_second_scale_takes_more_seeds_while_it_may_be_worse(gain, seeds):
    assert put(simulate(clip=noisy(gain)), "second scale")[1] == seeds


def test_harm_takes_no_more_seeds_without_a_gain():
    assert put(simulate(clip=0.0, oracle=noisy(-0.15)), "main")[1] is None


@pytest.mark.integration
def test_small_loss_at_the_second_scale_is_found():
    config = load_setup("sd15-aesthetic").config
    rng = np.random.default_rng(0)
    counts = dict.fromkeys(["requested", "scored", "failed", "skipped", "selected"], 0)
    verdicts = []
    for _ in range(40):
        mean_P = rng.normal(scale=0.3**0.5, size=48)
        scales = {
            scale: draw_scores(config, Case(), np.stack([mean_P, mean_P + gain]), 7, rng)
            for scale, gain in ((3.0, 1.0), (7.5, -0.2))
        }
        reports: list[RoundReport] = []
        num_seeds = 2
        while num_seeds:
            base = [replace(evaluate(config, s, num_seeds), guidance_scale=scale) for scale, (s, _) in scales.items()]
            aligned = [evaluate(config, s, num_seeds, b) for b, (_, s) in zip(base, scales.values(), strict=True)]
            pair = PairedEvaluation(round=1, seeds_per_prompt=num_seeds, base=tuple(base), aligned=tuple(aligned))
            reports = reports or [
                RoundReport(round=round, rewards={}, training={}, evaluations=evaluations, **counts)
                for round, evaluations in enumerate([pair.base, pair.aligned])
            ]
            num_seeds = choose_next_look(config, "held-out", pair)
        verdicts.append(compute_run_verdict(config, [reports[0], replace(reports[1], final={"held-out": pair})]))
    assert sum(verdict.summary.startswith("Do not use") for verdict in verdicts) >= 30
    assert sum("guidance scale 7.5" in verdict.summary for verdict in verdicts) >= 39


# ------------------------------------------------------------------------------------------------ failed rewards, harm


@pytest.mark.parametrize("place", PLACES)
@pytest.mark.parametrize("name", ["clip", "oracle"])
def test_reward_that_fails_on_many_samples_of_the_model_is_named(place, name):
    verdict, _ = put(simulate(**{name: np.where(np.arange(96) % 5, 2.0, math.nan)}), place)
    assert verdict.kind == ("healthy" if place == "other-prompts" else "inconclusive")
    assert f"{name} failed on many of its samples" in verdict.summary
    assert PLACES[place] in verdict.summary


def test_size_without_any_score_is_not_confirmed():
    unscored = np.full(96, math.nan)
    other = SimulatedRun(prompts=48).add(clip=unscored).add(clip=unscored)
    assert put(other, "full-size")[0].kind == "inconclusive"


@pytest.mark.parametrize("place", ["main", "second scale", "full-size"])
def test_large_loss_without_a_gain_in_return_is_harm(place):
    verdict, _ = put(simulate(clip=noisy(-0.02), oracle=-2.0), place)
    assert verdict.summary.startswith("Do not use")


@pytest.mark.parametrize("place", ["main", "second scale", "full-size"])
def test_small_loss_is_a_trade_off(place):
    verdict, _ = put(simulate(oracle=noisy(-0.19) / 10 - 0.175), place)
    assert verdict.summary.startswith("Use this LoRA if you accept the trade-off")


def test_summary_names_a_scale_without_a_clear_gain():
    verdict, _ = put(simulate(clip=noisy(0.0)), "second scale")
    assert verdict.summary == (
        "Use this LoRA: clip got better; at guidance scale 7.5, it has no clear gain; its gain is not confirmed at "
        "1024x768 pixels."
    )


def test_message_names_a_reward_that_cannot_judge_the_other_prompts():
    other = SimulatedRun(prompts=48).add(clip=0).add(clip=0)
    assert "oracle cannot judge it" in put(other, "other-prompts")[0].message


# ------------------------------------------------------------------------------------------------ constant rewards


@pytest.mark.parametrize(("unit", "weight"), [(1, 1), (100, 1), (-1, -1)])
def test_single_success_does_not_make_a_tiny_gain_useful(unit, weight):
    run = SimulatedRun({"clip": 1.0, "solved": weight}, prompts=48, seeds=7)
    score_N = run.draw_scores(0)
    run.add(clip=score_N, solved=np.zeros(run.size))
    run.add(clip=score_N + run.draw_scores(0.02, 0.05), solved=unit * np.eye(run.size)[0])
    assert run.verdict.kind == "unimproved"


def test_first_success_beside_a_flat_reward_takes_more_seeds():
    run = SimulatedRun({"clip": 1.0, "solved": 1.0}, prompts=48)
    score_N = run.draw_scores(0)
    run.add(clip=score_N, solved=np.zeros(run.size)).add(clip=score_N, solved=np.eye(run.size)[0])
    assert choose_next_look(run.config, "held-out", run.pair) == 4


@pytest.mark.parametrize(("score", "weight"), [(1.0, 1), (9.0, 1), (0.0, -1)])
@pytest.mark.parametrize("kind", ["unchanged", "unimproved"])
def test_reward_that_every_sample_earns_is_already_met(score, weight, kind):
    run = SimulatedRun({"format": weight})
    images = run.draw_images()
    scores = np.full(run.size, score)
    verdict = run.add(images, format=scores).add(images if kind == "unchanged" else None, format=scores).verdict
    assert verdict.kind == kind
    assert "already met, and there is nothing to learn" in verdict.summary
    assert "target_drift" not in verdict.advice
    assert choose_next_look(run.config, "held-out", run.pair) is None


def test_met_reward_beside_a_gain_is_named():
    run = SimulatedRun({"clip": 1.0, "format": 1.0})
    verdict = run.add(clip=0, format=np.ones(run.size)).add(clip=2, format=np.ones(run.size)).verdict
    assert verdict.summary.endswith("clip got better; the base model already meets format.")


@pytest.mark.parametrize("scores", [np.zeros(48), np.arange(48) // 2.0], ids=["never earned", "by the prompt"])
def test_ties_get_no_advice_to_take_larger_steps(scores):
    run = SimulatedRun()
    images = run.draw_images()
    advice = run.add(images, clip=scores).add(images, clip=scores).verdict.advice
    assert "same score" in advice
    assert "target_drift" not in advice


@pytest.mark.parametrize("change", [-2, 2])
@pytest.mark.parametrize("section", ["rewards", "held_out_rewards"])
def test_reward_without_a_weight_is_never_judged(section, change):
    run = SimulatedRun(held_out_rewards=[{"name": "cost", "weight": 0}] if section != "rewards" else [])
    run.add(clip=0, cost=0).add(clip=2, cost=change)
    if section == "rewards":
        unweighted = run.config.rewards[0].model_copy(update={"name": "cost", "weight": 0})
        run.config = run.config.model_copy(update={"rewards": [*run.config.rewards, unweighted]})
    assert run.verdict.kind == "healthy"
    assert "cost" not in run.verdict.summary
    assert decide(run.config, run.reports, saved_rounds=[0]).action == "continue"


# ------------------------------------------------------------------------------------------------ what it rests on


def test_summary_without_a_held_out_reward_points_to_the_images():
    assert SimulatedRun().add(clip=0).add(clip=2).verdict.summary == (
        "Use this LoRA only if its images in the report look right, because only the trained rewards confirm the "
        "gain: clip got better."
    )


def test_held_out_reward_without_scores_confirms_nothing():
    unscored = np.full(48, math.nan)
    verdict = SimulatedRun().add(clip=0, oracle=unscored).add(clip=2, oracle=unscored).verdict
    assert "only the trained rewards" in verdict.summary


def test_summary_of_texts_and_pairs_names_them():
    run = SimulatedRun({})
    run.add(run.write_texts(), right_pairs=(15, 30)).add(run.write_texts("new"), right_pairs=(29, 30))
    assert "its texts in the report look right, because only your held-out pairs confirm" in run.verdict.summary
