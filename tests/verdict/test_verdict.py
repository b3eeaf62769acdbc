"""The verdict on constructed evaluations: its four questions, the choice of the round, and its error rates."""

from __future__ import annotations

import math
from dataclasses import replace

import numpy as np
import pytest
import torch

from benchmarks.error_rates import CASES, Case, measure_rates
from raftdiff.assembly.resolve import resolve
from raftdiff.config.recipes import fill_rounds
from raftdiff.config.schema import RunConfig
from raftdiff.core.errors import DataError
from raftdiff.core.types import BlindTest
from raftdiff.verdict.faults import choose_rollback_round
from raftdiff.verdict.sequential import choose_next_look
from raftdiff.verdict.verdict import Verdict, compute_run_verdict
from support.simulated_runs import SimulatedRun

UNCONFIRMED = (
    "Use this LoRA only if its images in the report look right, because only the trained rewards confirm the gain"
)

# ------------------------------------------------------------------------------------------------ did it change?


@pytest.mark.parametrize("seeds", [1, 2])
@pytest.mark.parametrize(("shift", "kind"), [(0, "unchanged"), (4, "unchanged"), (20, "healthy")])
def test_accuracy_on_pairs_is_no_evidence_of_change(seeds, shift, kind):
    run = SimulatedRun({}, seeds=seeds)
    images = run.draw_images()  # two of which differ by 82 levels
    run.add(images, right_pairs=(15, 30)).add([image + shift for image in images], right_pairs=(26, 30))
    assert run.verdict.kind == kind


@pytest.mark.parametrize(
    ("shift", "gain", "kind"), [(1, 0.01, "unchanged"), (1, 1.0, "healthy"), (0, 1.0, "unchanged")]
)
def test_fine_change_counts_only_if_a_reward_clearly_sees_it(shift, gain, kind):
    run = SimulatedRun()
    images = run.draw_images()
    score_N = run.draw_scores(0)
    run.add(images, clip=score_N).add([image + shift for image in images], clip=score_N + gain)
    assert run.verdict.kind == kind


def test_change_of_case_is_a_change():
    run = SimulatedRun()
    run.add(run.write_texts(), clip=0).add([text.upper() for text in run.write_texts()], clip=2)
    assert run.verdict.kind == "healthy"


def test_run_without_recorded_distances_is_judged_by_its_reward():
    run = SimulatedRun().add(clip=0).add(clip=2)
    run.reports = [replace(r, evaluations=(replace(r.evaluations[0], statistics={}),)) for r in run.reports]
    assert run.verdict.kind == "healthy"


# ------------------------------------------------------------------------------------------------ is it broken?


@pytest.mark.parametrize(("num_empty", "kind"), [(2, "healthy"), (10, "broken"), (48, "broken")])
def test_many_invalid_samples_break_a_model(num_empty, kind):
    run = SimulatedRun().add(SimulatedRun().write_texts(), clip=0)
    score_N = run.draw_scores(4)
    score_N[:num_empty] = math.nan
    run.add([""] * num_empty + run.write_texts("new")[num_empty:], clip=score_N)
    assert run.verdict.kind == kind


@pytest.mark.parametrize("name", ["clip", "oracle"])
@pytest.mark.parametrize("failing_round", [0, 1])
@pytest.mark.parametrize("num_failed", [5, 11])
def test_failures_of_a_reward_are_left_out_for_both_models(name, failing_round, num_failed):
    run = SimulatedRun()
    images = run.draw_images()
    score_N = np.sort(run.draw_scores(0))
    for round in range(2):
        scores = {"clip": score_N.copy(), "oracle": score_N.copy()}
        if round == failing_round:
            scores[name][:num_failed] = math.nan
        run.add(images, **scores)
    assert run.verdict.kind == "unchanged"
    for metric in ("reward", "clip", "oracle"):
        assert run.exported.gains[metric].mean == 0
        assert run.history.get_mean(metric, 1) == pytest.approx(run.history.get_mean(metric, 0))


def test_failures_on_the_worst_samples_do_not_choose_the_round():
    run = SimulatedRun()
    score_N = np.sort(run.draw_scores(0))
    run.add(clip=score_N).add(clip=score_N + 1.1)
    assert run.add(clip=np.where(np.arange(run.size) < 6, math.nan, score_N + 1)).verdict.round == 1


@pytest.mark.parametrize(("num_failed", "kind"), [(3, "healthy"), (11, "inconclusive")])
def test_gain_is_not_trusted_if_many_more_samples_lack_a_score(num_failed, kind):
    run = SimulatedRun().add(clip=0)
    run.add(clip=np.where(np.arange(run.size) < num_failed, math.nan, run.draw_scores(2)))
    assert run.verdict.kind == kind


@pytest.mark.parametrize("seeds", [1, 2, 8])
@pytest.mark.parametrize(
    ("answers", "kind"),
    [
        (["yes"], "collapsed"),
        (["a red circle", "two blue squares"], "collapsed"),
        (["a red circle", "two blue squares", "one green cross"], "collapsed"),
        (["yes", "no"], "healthy"),
        ([f"the sum is {number}" for number in range(8)], "healthy"),
        ([f"translation number {number} of {number}" for number in range(16)], "healthy"),
    ],
)
def test_texts_collapse_across_prompts_but_may_have_one_right_answer(seeds, answers, kind):
    run = SimulatedRun(prompts=16, seeds=seeds)
    run.add(run.write_texts(), clip=0)
    run.add([answers[index // seeds % len(answers)] for index in range(run.size)], clip=3)
    assert run.verdict.kind == kind


@pytest.mark.parametrize(("prompts", "seeds"), [(24, 1), (24, 2), (1, 24)])
@pytest.mark.parametrize(("contrast", "kind"), [(0.4, "collapsed"), (0.6, "healthy")])
def test_images_collapse_with_any_number_of_seeds(prompts, seeds, contrast, kind):
    run = SimulatedRun(prompts=prompts, seeds=seeds).add(clip=0)
    assert run.add(run.draw_images(contrast), clip=2).verdict.kind == kind


@pytest.mark.parametrize(("base_blank", "blank", "kind"), [(0, 3, "healthy"), (0, 16, "broken"), (16, 16, "healthy")])
def test_more_blank_images_break_a_model(base_blank, blank, kind):
    run = SimulatedRun()
    gradient = torch.tensor([100, 110, 120, 130], dtype=torch.uint8).expand(3, 4, 4)
    run.add([gradient] * base_blank + run.draw_images()[base_blank:], clip=0)
    run.add([gradient] * blank + run.draw_images()[blank:], clip=2)
    assert run.verdict.kind == kind


@pytest.mark.parametrize(("follows_prompt", "kind"), [(True, "healthy"), (False, "collapsed")])
def test_short_answers_must_still_depend_on_their_prompts(follows_prompt, kind):
    run = SimulatedRun()
    run.add([f"translation {index // 2}" for index in range(run.size)], clip=0)
    labels = [f"a {(index // 2 if follows_prompt else index) % 4}" for index in range(run.size)]
    assert run.add(labels, clip=3).verdict.kind == kind


def test_images_collapse_within_prompts():
    run = SimulatedRun().add(clip=0)
    images = run.draw_images()
    assert run.add([images[index // 2] for index in range(run.size)], clip=2).verdict.kind == "collapsed"


@pytest.mark.parametrize(("algorithm", "kind"), [("raft", "collapsed"), ("sft", "healthy")])
def test_learning_a_subject_is_no_collapse(algorithm, kind):
    settings = resolve(RunConfig(algorithm=algorithm, references="images")).evaluation
    run = SimulatedRun(min_diversity=settings.min_diversity).add(clip=0)
    subject = run.draw_images()[0].float() - 128
    images = [(subject + image).to(torch.uint8) for image in run.draw_images(0.2)]  # as in docs/example-images.md
    assert run.add(images, clip=2).verdict.kind == kind


@pytest.mark.parametrize(
    ("truncated", "kind", "is_named"), [(16, "healthy", False), (26, "healthy", True), (44, "broken", True)]
)
def test_truncated_texts_are_named_with_the_gain(truncated, kind, is_named):
    run = SimulatedRun()
    run.add(run.write_texts(), clip=1, truncated=12).add(run.write_texts("new"), clip=3, truncated=truncated)
    verdict = run.verdict
    assert verdict.kind == kind
    assert "Better: clip (1 to 3)" in verdict.message
    assert (f"{truncated} of 48 texts are truncated" in verdict.message) == is_named
    assert ("`sampling.max_new_tokens: 128`, or add the reward `length`" in verdict.advice) == is_named
    assert "training." not in verdict.advice


def test_gain_of_a_truncated_round_is_named_if_another_is_exported():
    run = SimulatedRun()
    run.add(run.write_texts(), clip=0).add(run.write_texts("new"), clip=0)
    verdict = run.add(run.write_texts("long"), clip=2, truncated=48).verdict
    assert verdict.round == 1
    assert "+2" in verdict.advice
    assert "sampling.max_new_tokens" in verdict.advice


@pytest.mark.parametrize(("entropy", "kind"), [(0.1, "healthy"), (1.7, "healthy"), (3.0, "broken")])
def test_gibberish_breaks_a_model_whose_reward_rose(entropy, kind):
    run = SimulatedRun()
    run.add(run.write_texts(), clip=0)
    assert run.add(run.write_texts("new"), entropy=entropy, clip=2).verdict.kind == kind


def test_stuttering_breaks_a_model_without_any_reward():
    run = SimulatedRun({})
    run.add(run.write_texts(), right_pairs=(7, 14)).add([text * 3 for text in run.write_texts()], right_pairs=(14, 14))
    assert run.verdict.kind == "broken"


@pytest.mark.parametrize(
    ("norm", "kind", "is_named"), [(1.04, "healthy", False), (1.2, "healthy", True), (1.4, "broken", True)]
)
def test_high_prediction_norm_is_a_caution_and_then_an_alarm(norm, kind, is_named):
    verdict = SimulatedRun().add(clip=0).add(clip=2, norm=norm).verdict
    assert verdict.kind == kind
    assert ("prediction norm" in verdict.message) == is_named


# ------------------------------------------------------------------------------------------------ did it improve?


@pytest.mark.parametrize(("gain", "kind"), [(1.6, "healthy"), (0.1, "inconclusive"), (-1.6, "unimproved")])
def test_only_significant_gain_is_healthy(gain, kind):
    verdict = SimulatedRun().add(clip=0).add(clip=gain).verdict
    assert verdict.kind == kind
    assert verdict.summary.startswith("Do not use") == (gain < 0)


@pytest.mark.parametrize(
    ("gain", "kind", "end"),
    [
        (0.02, "unimproved", "is real, but too small to matter."),
        (-0.02, "unimproved", "no useful gain overall: clip did not clearly change."),
        (0.2, "healthy", "clip got better."),
    ],
)
def test_significant_change_can_be_too_small_to_matter(gain, kind, end):
    run = SimulatedRun()
    score_N = run.draw_scores(0)
    verdict = run.add(clip=score_N).add(clip=score_N + run.draw_scores(gain, 0.05)).verdict
    assert verdict.kind == kind
    assert verdict.summary.endswith(end)


def test_small_lead_on_many_pairs_is_too_small_to_matter():
    verdict = SimulatedRun({}).add(right_pairs=(0, 2000)).add(right_pairs=(1070, 2000)).verdict
    assert "too small to matter" in verdict.summary


def test_tiny_loss_in_another_reward_is_no_trade_off():
    run = SimulatedRun()
    light_N = run.draw_scores(138, 20)
    verdict = run.add(clip=0, light=light_N).add(clip=2, light=light_N - 0.2).verdict
    assert verdict.summary == "Use this LoRA: clip got better."


def test_small_combined_gain_is_useful_if_that_of_one_reward_is():
    run = SimulatedRun({"clip": 3.0, "rating": 1.0})
    clip_N, rating_N = run.draw_scores(0), run.draw_scores(0)
    assert run.add(clip=clip_N, rating=rating_N).add(clip=clip_N, rating=rating_N + 0.4).verdict.kind == "healthy"


@pytest.mark.parametrize(("noise", "is_too_early"), [(1.0, True), (0.05, False)])
def test_run_is_worth_continuing_unless_a_useful_gain_is_excluded(noise, is_too_early):
    run = SimulatedRun()
    score_N = run.draw_scores(0)
    run.add(clip=score_N).add(clip=score_N + run.draw_scores(0, noise))
    assert run.verdict.kind == ("inconclusive" if is_too_early else "unimproved")
    assert ("--rounds 4" in run.verdict.advice) == is_too_early


@pytest.mark.parametrize(
    ("options", "judges", "kind"),
    [
        ({}, {"clip": 0}, "inconclusive"),
        ({"path": "reward"}, {}, "inconclusive"),
        ({"path": "reward"}, {"clip": 0}, "healthy"),
    ],
)
def test_gain_in_a_fitted_head_is_no_evidence(options, judges, kind):
    run = SimulatedRun({"preference": 1.0}).add(preference=0, **judges).add(preference=3, **judges)
    run.config.rewards[0].options.update(options)
    assert run.verdict.kind == kind
    assert ("Vote tab" in run.verdict.advice) == (kind == "inconclusive")


@pytest.mark.parametrize(
    ("outcome", "round", "kind", "start"),
    [
        ("better", 1, "healthy", "Use this LoRA, because you preferred"),
        ("worse", 1, "unimproved", "Do not use"),
        ("open", 1, "inconclusive", "Judge"),
        ("better", 2, "inconclusive", "Judge"),
    ],
)
def test_blind_votes_on_the_exported_round_decide(outcome, round, kind, start):
    run = SimulatedRun({"preference": 1.0}).add(preference=0).add(preference=3)
    verdict = compute_run_verdict(run.config, run.reports, BlindTest(round=round, wins=18, losses=0, outcome=outcome))
    assert verdict.kind == kind
    assert verdict.summary.startswith(start)
    assert ("Vote blind" in verdict.advice) == (kind == "inconclusive")


def test_rewards_do_not_contradict_a_won_blind_test():
    run = SimulatedRun({"preference": 1.0}).add(preference=0).add(preference=0)
    verdict = compute_run_verdict(run.config, run.reports, BlindTest(round=1, wins=18, losses=0, outcome="better"))
    assert verdict.summary == "Use this LoRA, because you preferred it in blind votes."


def test_change_of_a_penalty_names_its_aim():
    run = SimulatedRun({"brightness": -1.0}).add(brightness=3).add(brightness=1)
    assert (
        "Better: brightness (3 to 1; the aim is to lower it)." in compute_run_verdict(run.config, run.reports).message
    )


@pytest.mark.parametrize(("right", "count", "kind"), [(13, 25, "inconclusive"), (208, 400, "unimproved")])
def test_only_many_random_votes_rule_out_a_gain(right, count, kind):
    verdict = SimulatedRun({}).add(right_pairs=(0, count)).add(right_pairs=(right, count)).verdict
    assert verdict.kind == kind
    assert "52%" in verdict.message


def test_gain_in_a_single_reward_is_not_dismissed():
    run = SimulatedRun()
    score_N = run.draw_scores(0)
    run.add(clip=score_N, rating=0).add(clip=score_N + run.draw_scores(0, 0.05), rating=1)
    assert run.verdict.kind == "inconclusive"
    assert "rating got better" in run.verdict.summary


def succeed(run: SimulatedRun, count: int) -> np.ndarray:
    """Return scores of 0, and 1 for `count` evenly spaced samples."""
    return np.isin(np.arange(run.size), np.linspace(0, run.size - 1, count).astype(int)).astype(float)


@pytest.mark.integration
@pytest.mark.parametrize(("unit", "weight"), [(1, 1), (0.01, 1), (100, 1), (-1, -1)])
@pytest.mark.parametrize(("prompts", "seeds"), [(48, 7), (1, 336)])
def test_rare_success_is_a_gain_if_the_base_model_has_none(unit, weight, prompts, seeds):
    run = SimulatedRun({"solved": weight}, prompts=prompts, seeds=seeds)
    run.add(solved=succeed(run, 0)).add(solved=unit * succeed(run, 10))
    assert run.verdict.kind == "healthy"


@pytest.mark.parametrize("successes", [0, 2])
@pytest.mark.parametrize(("prompts", "seeds"), [(48, 2), (1, 96)])
def test_evaluation_looks_on_for_a_success_that_the_base_model_never_has(successes, prompts, seeds):
    run = SimulatedRun({"solved": 1.0}, prompts=prompts, seeds=seeds)
    run.add(solved=succeed(run, 0)).add(solved=succeed(run, successes))
    assert choose_next_look(run.config, "held-out", run.pair) == 2 * seeds
    assert run.verdict.kind == "inconclusive"


@pytest.mark.integration
def test_flat_second_reward_does_not_hide_a_rare_success():
    run = SimulatedRun({"clip": 1.0, "solved": 1.0}, prompts=48, seeds=7)
    score_N = run.draw_scores(0)
    run.add(clip=score_N, solved=succeed(run, 0)).add(clip=score_N, solved=succeed(run, 10))
    assert run.verdict.summary.startswith(f"{UNCONFIRMED}: solved got better")


def test_reward_outranks_pairs_as_objective():
    run = SimulatedRun().add(clip=0, right_pairs=(15, 30)).add(clip=0, right_pairs=(30, 30))
    assert run.verdict.kind == "inconclusive"


@pytest.mark.parametrize("prompts", [2, 5])
def test_few_prompts_are_too_few_to_tell(prompts):
    verdict = SimulatedRun(prompts=prompts).add(clip=0).add(clip=3).verdict
    assert verdict.kind == "inconclusive"
    assert "too small to tell" in verdict.message


def test_run_without_objective_is_inconclusive_and_exports_its_last_round():
    verdict = SimulatedRun({}).add().add().add().verdict
    assert (verdict.kind, verdict.round) == ("inconclusive", 2)


def test_base_model_alone_is_inconclusive():
    verdict = SimulatedRun().add(clip=0).verdict
    assert (verdict.kind, verdict.round) == ("inconclusive", 0)


@pytest.mark.parametrize(("passed", "jitter", "loss"), [(1, 0, 0.017), (100, 0, 0.159), (1, 1e-4, 0.237)])
def test_reward_that_is_constant_in_base_model_does_not_dominate(passed, jitter, loss):
    run = SimulatedRun({"clip": 1.0, "format": 0.2})
    run.add(clip=0, format=run.draw_scores(passed, jitter))
    run.add(clip=2, format=np.where(np.arange(run.size) % 12, passed, 0.0))
    assert run.exported.gains["reward"].mean == pytest.approx(2 - loss, abs=0.01)
    assert run.verdict.kind == "healthy"


@pytest.mark.parametrize(("round", "outlier"), [(0, -1e3), (0, 1e3), (1, -1e3), (1, 1e3)])
def test_few_extreme_scores_do_not_hide_a_gain(round, outlier):
    run = SimulatedRun(prompts=48)
    scores = [run.draw_scores(0), run.draw_scores(1.6)]
    scores[round][[3, 40]] = outlier
    run.add(clip=scores[0]).add(clip=scores[1])
    assert run.exported.gains["reward"].mean == pytest.approx(1.6, abs=0.35)
    assert run.verdict.kind == "healthy"


@pytest.mark.integration
def test_noise_is_rarely_significant_on_two_prompts():
    run = SimulatedRun(prompts=2)
    for _ in range(2):
        run.add(clip=0, **{f"judge {index}": run.rng.normal(size=4) for index in range(600)})
    assert sum(gain.excludes_zero for gain in run.exported.gains.values()) == pytest.approx(30, abs=12)


@pytest.mark.integration
@pytest.mark.parametrize(("prompts", "rounds", "spread"), [(6, 1, 0.0), (12, 4, 0.2)])
def test_run_without_a_gain_is_rarely_healthy(prompts, rounds, spread):
    cases = [Case(scores, spread=spread, rounds=rounds) for scores in ("normal", "0 or 1", "skewed")]
    rates = [measure_rates(case, prompts, runs=40) for case in cases]
    assert np.mean([rate.healthy for rate in rates]) <= 0.05


@pytest.mark.integration
@pytest.mark.parametrize(
    ("truth", "runs", "low", "high"),
    [
        ("gain 0.5 at both sizes", 20, 0.9, 1),
        ("gain 1, and none at the full size", 60, 0, 0.05),
        ("gain 1, and -0.2 at the full size", 20, 0, 0),
        ("successes rise from 0 to 3%", 40, 0.7, 1),
        ("gain 0.02, measured precisely", 10, 0, 0),
    ],
)
def test_rate_of_healthy_verdicts_at_the_settings_of_a_preset(truth, runs, low, high):
    assert low <= measure_rates(CASES[truth], None, runs).healthy <= high


@pytest.mark.integration
def test_clear_gain_is_found_at_the_first_look():
    precise = CASES["gain 1 at both sizes"]._replace(correlation=0.95)  # so that the held-out reward raises no doubt
    rates = measure_rates(precise, None, runs=10)
    assert (rates.seeds_per_prompt, rates.full_size_seeds) == (2, 1)
    assert (rates.inconclusive, rates.unimproved) == (0, 0)


@pytest.mark.parametrize(("num_interim_prompts", "step"), [(None, 1), (24, 2)])
@pytest.mark.parametrize(("is_same_luck", "kind"), [(True, "inconclusive"), (False, "healthy")])
def test_luck_with_the_prompts_that_chose_the_round_is_no_gain(is_same_luck, kind, num_interim_prompts, step):
    fresh = SimulatedRun(prompts=48, seeds=1)
    base_P, luck_P, other_luck_P = fresh.draw_scores(0), fresh.draw_scores(0.33), fresh.draw_scores(0.33)
    fresh.add(clip=base_P).add(clip=base_P + (luck_P if is_same_luck else other_luck_P))  # t = 2.26
    run = SimulatedRun(prompts=48 // step, seeds=1, num_interim_prompts=num_interim_prompts)
    run.add(clip=base_P[::step]).add(clip=base_P[::step] + luck_P[::step] + 0.3)
    for _ in range(3):
        run.add(clip=base_P[::step] + run.draw_scores(0, 0.1))
    run.finish("held-out", fresh)
    assert run.verdict.kind == kind
    assert (run.exported.gains["reward"].low > 0) == (kind == "healthy")


@pytest.mark.integration
def test_choosing_the_best_of_equal_rounds_does_not_inflate_the_gain():
    assert measure_rates(Case(gain=0.5), 48, runs=60).reported_gain == pytest.approx(0.5, abs=0.04)


def test_final_evaluation_overrules_the_interim_ones():
    run = SimulatedRun().add(clip=0).add(clip=2).add(clip=1)
    run.finish("held-out", SimulatedRun(seeds=4).add(clip=0).add(clip=-1))
    assert (run.verdict.kind, run.verdict.round) == ("unimproved", 1)
    assert run.exported.gains["clip"].mean == pytest.approx(-1)


@pytest.mark.integration
def test_interval_without_final_evaluation_widens_with_candidate_rounds():
    run = SimulatedRun(prompts=48).add(clip=0).add(clip=2)
    alone = run.exported.gains["reward"]
    for _ in range(7):
        run.add(clip=1)
    chosen = run.exported.gains["reward"]
    assert chosen.mean == alone.mean
    assert (chosen.high - chosen.low) / (alone.high - alone.low) == pytest.approx(2.863 / 2.012, abs=0.01)  # t, 47


def test_other_number_of_seeds_is_rejected():
    run = SimulatedRun().add(clip=0).add(clip=2)
    with pytest.raises(DataError, match="evaluation.seeds_per_prompt"):
        compute_run_verdict(SimulatedRun(seeds=5).config, run.reports)


def test_rounds_with_different_numbers_of_scores_are_rejected():
    run = SimulatedRun().add(clip=0)
    smaller_run = SimulatedRun(prompts=12).add(clip=0).add(clip=2)
    with pytest.raises(DataError, match=r"metrics\.jsonl"):
        compute_run_verdict(run.config, [run.reports[0], smaller_run.reports[1]])


# ------------------------------------------------------------------------------------------------ what got worse?


def test_fallen_reward_is_named_although_the_sum_rose():
    run = SimulatedRun({"clip": 1.0, "aesthetic": 1.0, "length": -1.0})
    verdict = run.add(clip=0, aesthetic=0, length=0).add(clip=3, aesthetic=-0.8, length=0.8).verdict
    assert verdict.kind == "healthy"
    assert "Worse: aesthetic" in verdict.message
    assert "aesthetic, length" in verdict.advice


@pytest.mark.parametrize(("likeness", "kind"), [(0.55, "unimproved"), (0.62, "over-optimized")])
def test_subject_that_replaces_the_prompts_is_named_with_advice_to_train_less(likeness, kind):
    run = SimulatedRun({"likeness": 1.0, "clip": 1.0})
    run.add(likeness=run.draw_scores(0.18, 0.2), clip=run.draw_scores(50, 25))
    verdict = run.add(likeness=run.draw_scores(likeness, 0.05), clip=run.draw_scores(1, 1)).verdict
    assert verdict.kind == kind
    assert f"Better: likeness (0.18 to {likeness}). Worse: clip (50 to 1)." in verdict.message
    assert "training.target_drift: 0.025" in verdict.advice


def test_perfect_accuracy_does_not_excuse_a_judge_that_fell():
    run = SimulatedRun({})
    run.add(right_pairs=(7, 14), judge=run.draw_scores(0.83, 0.25), other=0)
    verdict = run.add(right_pairs=(14, 14), judge=run.draw_scores(0.03, 0.1), other=2).verdict
    assert verdict.kind == "over-optimized"
    assert "Worse: judge (0.83 to 0.03)" in verdict.message


@pytest.mark.parametrize(("other", "kind"), [(0.0, "over-optimized"), (1.0, "healthy")])
def test_small_fall_of_a_held_out_reward_is_offset_only_by_a_rising_one(other, kind):
    run = SimulatedRun(prompts=48).add(clip=0, oracle=0, other=0).add(clip=2, oracle=-0.7, other=other)
    assert run.verdict.kind == kind
    assert "Worse: oracle" in run.verdict.message


@pytest.mark.parametrize(
    ("cost", "kind", "clause"),
    [
        (-2, "healthy", "clip and cost got better"),
        (-0.7, "healthy", "clip and cost got better"),
        (2, "over-optimized", "cost got worse"),
        (0.7, "over-optimized", "cost got worse"),
    ],
)
def test_lower_held_out_cost_is_better(cost, kind, clause):
    run = SimulatedRun(prompts=48, held_out_rewards=[{"name": "cost", "weight": -1}]).add(clip=0, cost=0)
    verdict = run.add(clip=2, cost=cost).verdict
    assert verdict.kind == kind
    assert clause in verdict.summary


@pytest.mark.parametrize(("last_cost", "round"), [(-4, 2), (-1, 1)])
def test_held_out_cost_peaks_at_its_lowest(last_cost, round):
    run = SimulatedRun(held_out_rewards=[{"name": "cost", "weight": -1}])
    assert run.add(clip=0, cost=0).add(clip=2, cost=-2).add(clip=4, cost=last_cost).verdict.round == round


def test_accepted_loss_is_a_trade_off():
    assert (
        '`evaluation.accepted_losses: ["oracle"]`'
        in SimulatedRun().add(clip=0, oracle=0).add(clip=2, oracle=-2).verdict.advice
    )
    verdict = SimulatedRun(accepted_losses=["oracle"]).add(clip=0, oracle=0).add(clip=2, oracle=-2).verdict
    assert verdict.summary == "Use this LoRA if you accept the trade-off: clip got better; oracle got worse."


@pytest.mark.parametrize(
    ("scores", "norm", "end", "clause"),
    [
        ({"oracle": -2}, 1.0, "; on other kinds of prompts, oracle got worse.", "worse in oracle"),
        ({"oracle": 0}, 1.0, ".", "no loss in oracle"),
        ({}, 2.0, "; on other kinds of prompts, its samples are broken.", "prediction norm"),
        ({}, 1.0, ".", "no reward can judge"),
    ],
)
def test_loss_on_other_prompts_is_named_but_is_no_veto(scores, norm, end, clause):
    other = SimulatedRun({}).add(**dict.fromkeys(scores, 0)).add(norm=norm, **scores)
    verdict = SimulatedRun().add(clip=0).add(clip=2).finish("other-prompts", other).verdict
    assert verdict.kind == "healthy"
    assert verdict.summary.endswith(f"only the trained rewards confirm the gain: clip got better{end}")
    assert clause in verdict.message


@pytest.mark.parametrize("weight", [1.0, -1.0])
@pytest.mark.parametrize(("gain", "seeds"), [(0.1, None), (-0.1, 4), (-2.0, None)])
def test_only_a_suspected_loss_on_other_prompts_takes_more_seeds(weight, gain, seeds):
    other = SimulatedRun({"clip": weight}).add(clip=0).add(clip=weight * gain)
    assert choose_next_look(other.config, "other-prompts", other.pair) == seeds


def test_falling_with_the_objective_is_no_over_optimization():
    assert SimulatedRun().add(clip=0, oracle=0).add(clip=-2, oracle=-2).verdict.kind == "unimproved"


@pytest.mark.integration
def test_chance_peak_of_a_held_out_reward_is_rarely_an_alarm():
    num_alarms = 0
    for seed in range(40):
        run = SimulatedRun(prompts=12, seeds=1)
        run.rng = np.random.default_rng(seed)
        for round in range(6):
            run.add(clip=2.0 * round, oracle=run.rng.normal(size=run.size))
        num_alarms += "over-optimized" in run.verdict.message
    assert num_alarms <= 2


# ----------------------------------------------------------------------------------------------- other sizes and scales

OTHER_OUTCOMES = {
    "gain": {"clip": 2, "oracle": 0},
    "noise": {"clip": 0, "oracle": 0},
    "loss": {"clip": -2, "oracle": 0},
    "high norm": {"clip": 2, "oracle": 0, "norm": 2.0},
    "hacked": {"clip": 2, "oracle": -2},
}


def judge_at_full_size(other: SimulatedRun) -> Verdict:
    """Judge a run that gains in round 1, and has the two evaluations of `other` at its full size."""
    run = SimulatedRun(full_size={"height": 768, "width": 1024})
    return run.add(clip=0, oracle=0).add(clip=2, oracle=0).add(clip=1, oracle=0).finish("full-size", other).verdict


@pytest.mark.parametrize(
    ("outcome", "kind"),
    [
        ("gain", "healthy"),
        ("noise", "inconclusive"),
        ("loss", "unimproved"),
        ("high norm", "broken"),
        ("hacked", "over-optimized"),
    ],
)
def test_verdict_reads_the_full_size(outcome, kind):
    verdict = judge_at_full_size(SimulatedRun(seeds=1).add(clip=0, oracle=0).add(**OTHER_OUTCOMES[outcome]))
    assert (verdict.kind, verdict.round) == (kind, 1)
    assert (f"{kind} at 1024x768 pixels" in verdict.message) == (kind != "healthy")
    assert ("`model.height: 768` and `model.width: 1024`" in verdict.advice) == (kind != "healthy")
    assert verdict.summary.startswith("Do not use") == (kind not in ("healthy", "inconclusive"))


@pytest.mark.parametrize(
    ("gain", "kind", "seeds"),
    [
        (0.6, "healthy", None),
        (0.35, "healthy", 2),
        (0.25, "inconclusive", 2),
        (0.1, "inconclusive", 2),
        (-0.2, "unimproved", None),
    ],
)
def test_full_size_takes_more_seeds_until_the_gain_is_certain(gain, kind, seeds):
    other = SimulatedRun(prompts=48, seeds=1)
    score_N = other.draw_scores(0)
    other.add(clip=score_N).add(clip=score_N + other.draw_scores(gain))  # an interval of +-0.29
    assert judge_at_full_size(other).kind == kind
    assert choose_next_look(SimulatedRun().config, "full-size", other.pair) == seeds


@pytest.mark.parametrize(("held_out_gain", "seeds"), [(0, None), (2, 2)])
def test_full_size_takes_no_more_seeds_without_a_gain_to_confirm(held_out_gain, seeds):
    run = SimulatedRun().add(clip=0).add(clip=held_out_gain)
    other = SimulatedRun(seeds=1).add(clip=0).add(clip=0.1)
    assert choose_next_look(run.config, "full-size", other.pair, run.pair) == seeds


def test_gain_that_vanishes_at_the_full_size_is_unimproved():
    other = SimulatedRun(seeds=1)
    score_N = other.draw_scores(0)
    other.add(clip=score_N).add(clip=score_N + other.draw_scores(0, 0.05))
    assert judge_at_full_size(other).kind == "unimproved"


@pytest.mark.integration
@pytest.mark.parametrize(
    ("outcome", "kind"),
    [
        ("gain", "healthy"),
        ("noise", "healthy"),
        ("loss", "unimproved"),
        ("high norm", "broken"),
        ("hacked", "over-optimized"),
    ],
)
def test_verdict_reads_every_guidance_scale(outcome, kind):
    run = SimulatedRun().add(clip=0, oracle=0).add(clip=2, oracle=0)
    for scale, scores in ((3.0, OTHER_OUTCOMES["gain"]), (7.5, OTHER_OUTCOMES[outcome])):
        for index, report in enumerate(SimulatedRun().add(clip=0, oracle=0).add(**scores).reports):
            evaluations = (*run.reports[index].evaluations, replace(report.evaluations[0], guidance_scale=scale))
            run.reports[index] = replace(report, evaluations=evaluations)
    assert run.verdict.kind == kind
    assert ("guidance scale 7.5" in run.verdict.message) == (outcome != "gain")
    assert ("`sampling.guidance_scale: 7.5`" in run.verdict.advice) == (kind != "healthy")


@pytest.mark.parametrize(
    ("model", "evaluation", "clause"),
    [
        ({"quantization": "nf4"}, {}, "only with 4-bit weights"),
        ({"quantization": "fp8"}, {}, "only with 8-bit weights"),
        ({"vae_tiling": True}, {}, "only with images decoded in tiles"),
        ({}, {"full_size": {"height": 64, "width": 64}}, "instead of 64x64 pixels"),
    ],
)
def test_verdict_names_shortcuts_that_no_evaluation_undid(model, evaluation, clause):
    run = SimulatedRun().add(clip=0).add(clip=2)
    assert "only with" not in run.verdict.message
    verdict = compute_run_verdict(fill_rounds(RunConfig(model=model, evaluation=evaluation)), run.reports)
    assert verdict.kind == "healthy"
    assert clause in verdict.message


# ------------------------------------------------------------------------------------------------ choice of the round


def test_verdict_is_about_the_exported_round():
    run = SimulatedRun(held_out_rewards=["oracle"])
    run.add(clip=0, oracle=0).add(clip=1, oracle=2).add(clip=2, oracle=1.9)
    assert run.verdict.round == 2
    verdict = run.add(clip=3, oracle=0.5).verdict
    assert (verdict.kind, verdict.round) == ("healthy", 2)
    assert "Round 3 is over-optimized" in verdict.message


@pytest.mark.integration
def test_least_affected_round_is_exported_if_all_have_a_fault():
    run = SimulatedRun().add(clip=0, oracle=0).add(clip=3, oracle=0, norm=2)
    run.add(run.draw_images(0.4), clip=1, oracle=0).add(run.draw_images(0.1), clip=2, oracle=0)
    assert run.verdict.round == 2
    assert run.add(clip=3, oracle=-2).add(clip=4, oracle=-3).verdict.round == 4


@pytest.mark.parametrize(("norm", "advice"), [(2.0, "training.target_drift: 0.025"), (1.0, "raftdiff score")])
def test_advice_for_unchanged_round_accounts_for_the_others(norm, advice):
    run = SimulatedRun()
    images = run.draw_images()
    assert "training.target_drift: 0.4" in run.add(images, clip=0).add(images, clip=0).verdict.advice
    verdict = run.add(clip=-1, norm=norm).verdict
    assert (verdict.kind, verdict.round) == ("unchanged", 1)
    assert advice in verdict.advice


@pytest.mark.integration
def test_run_goes_back_only_to_a_sound_round_above_the_base_model():
    run = SimulatedRun().add(clip=0).add(clip=-1).add(clip=3, norm=2).add(clip=2).add(clip=1)
    assert [choose_rollback_round(run.history.until(round)) for round in range(5)] == [0, 0, 0, 3, 3]


@pytest.mark.parametrize(
    ("weight", "means", "patience", "trend"),
    [
        (1, (0, 2), 3, "rises"),
        (1, (0, 0.1), 3, "stalls"),
        (1, (0, 2, 1), 3, "falls"),
        (1, (0, 2, 2.1, 1.9, 2), 3, "stalls"),
        (1, (0, 2, 2.1, 1.9, 2), 4, "rises"),
        (1, (0, 0.3, 0.6, 0.9, 1.2), 3, "rises"),
        (-2, (0, -2), 3, "falls"),
        (-2, (0, -2, -1), 3, "rises"),
    ],
)
def test_trend_accounts_for_uncertainty(weight, means, patience, trend):
    run = SimulatedRun({"clip": weight})
    for mean in means:
        run.add(clip=mean)
    assert run.history.compute_trend("clip", patience) == trend


# ------------------------------------------------------------------------------------------------ the summary


@pytest.mark.parametrize(
    ("taste", "clip", "start", "changes"),
    [
        (2, 2, UNCONFIRMED, "taste and clip got better."),
        (2, 0, UNCONFIRMED, "taste got better; clip did not clearly change."),
        (3, -0.8, "Use this LoRA if", "taste got better; clip got worse."),
        (5, -2, "Do not use", "taste got better; clip got worse."),
        (0, 0, "Judge this LoRA", "taste and clip did not clearly change."),
        (-2, 0, "Do not use", "taste got worse; clip did not clearly change."),
    ],
)
def test_summary_has_a_recommendation_and_the_changes(taste, clip, start, changes):
    run = SimulatedRun({"taste": 1.0, "clip": 1.0}).add(taste=0, clip=0).add(taste=taste, clip=clip)
    assert run.verdict.summary.startswith(start)
    assert run.verdict.summary.partition(": ")[2] == changes


def test_summary_reports_a_lower_penalty_as_intended():
    run = SimulatedRun({"brightness": -1.0}).add(brightness=0).add(brightness=-2)
    assert compute_run_verdict(run.config, run.reports).summary == f"{UNCONFIRMED}: brightness fell as intended."


@pytest.mark.parametrize("seeds", [1, 2])
@pytest.mark.parametrize(("contrast", "is_named"), [(0.54, True), (0.64, True), (0.92, False)])
def test_summary_reports_that_images_vary_less(seeds, contrast, is_named):
    run = SimulatedRun(seeds=seeds).add(clip=0)
    verdict = run.add(run.draw_images(contrast), clip=2).verdict
    assert verdict.summary == f"{UNCONFIRMED}: clip got better{'; images vary less' if is_named else ''}."


def test_summary_reports_that_texts_vary_less():
    run = SimulatedRun()
    run.add([f"text {index} of {index}" for index in range(run.size)], clip=0)
    verdict = run.add([f"text {index // 2} of {index // 2}" for index in range(run.size)], clip=2).verdict
    assert verdict.summary.endswith(": clip got better; texts vary less.")


@pytest.mark.parametrize(
    ("part", "place"), [("full-size", "at 1024x768 pixels"), ("other-prompts", "on other kinds of prompts")]
)
def test_summary_reports_where_images_vary_less(part, place):
    other = SimulatedRun().add(clip=0)
    other.add(other.draw_images(0.6), clip=2)
    full_size = {"height": 768, "width": 1024} if part == "full-size" else None
    run = SimulatedRun(full_size=full_size).add(clip=0).add(clip=2)
    assert run.finish(part, other).verdict.summary == f"{UNCONFIRMED}: clip got better; {place}, images vary less."


@pytest.mark.parametrize(
    ("oracle", "changes"),
    [
        (0, "taste got better; it follows prompts worse (clip)."),
        (2, "taste and oracle got better; clip got worse."),
    ],
)
def test_summary_has_the_plain_meaning_of_rewards_that_agree(oracle, changes):
    run = SimulatedRun({"taste": 1.0, "clip": 1.0})
    run.meanings = dict.fromkeys(["clip", "oracle"], "follows prompts")
    run.add(taste=0, clip=0, oracle=0).add(taste=3, clip=-0.8, oracle=oracle)
    assert run.verdict.summary.partition(": ")[2] == changes


def test_message_has_enough_digits_to_show_a_change():
    run = SimulatedRun({"light": 1.0}).add(light=SimulatedRun().draw_scores(138.1, 0.1))
    assert "light (138.1 to 138.4)" in run.add(light=run.draw_scores(138.4, 0.1)).verdict.message


@pytest.mark.parametrize(("name", "prompts"), [("preference", 24), ("clip", 4)])
def test_summary_claims_no_gain_that_it_cannot_judge(name, prompts):
    verdict = SimulatedRun({name: 1.0}, prompts=prompts).add(**{name: 0}).add(**{name: 5}).verdict
    assert verdict.kind == "inconclusive"
    assert "got better" not in verdict.summary
    assert ("blind test" in verdict.summary) == (name == "preference")


def test_summary_of_a_lost_blind_test_claims_no_gain():
    run = SimulatedRun({"preference": 1.0}).add(preference=0).add(preference=3)
    verdict = compute_run_verdict(run.config, run.reports, BlindTest(round=1, wins=0, losses=18, outcome="worse"))
    assert "got better" not in verdict.summary


def test_prompts_without_a_score_do_not_count():
    run = SimulatedRun(prompts=3, seeds=8)
    is_left_out_N = np.arange(24) >= 8
    for mean in (0, 3):
        run.add(clip=np.where(is_left_out_N, np.nan, run.draw_scores(mean)))
    assert run.exported.gains["reward"].count == 8
    assert run.verdict.kind == "healthy"
