"""Class shares, their intervals, and the verdict that rests on them."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest
import torch

from raftdiff.assembly.resolve import resolve
from raftdiff.config.schema import RunConfig
from raftdiff.core.types import ClassCounts, PairedEvaluation, Prompt, RoundReport, Sample
from raftdiff.functional.intervals import gain_interval
from raftdiff.functional.shares import compute_shares, count_classes
from raftdiff.reporting.shares import list_share_lines
from raftdiff.verdict.evaluation import summarize_evaluation
from raftdiff.verdict.faults import choose_export_round
from raftdiff.verdict.history import History
from raftdiff.verdict.sequential import choose_next_look
from raftdiff.verdict.share_wording import describe_biases
from raftdiff.verdict.shares import measure_bias
from raftdiff.verdict.strength import describe_harm
from raftdiff.verdict.verdict import judge_model
from support.classes import Hue

NUM_PROMPTS = 30
NUM_SEEDS = 20
REWARD = Hue((1 / 3, 1 / 3, 1 / 3))
SAMPLES = [
    Sample(id=f"{prompt}-{seed}", prompt=Prompt(text=str(prompt)), seed=seed, image=torch.empty(3, 1, 1))
    for prompt in range(NUM_PROMPTS)
    for seed in range(NUM_SEEDS)
]


def make_config(*rewards, seeds=NUM_SEEDS):
    return RunConfig(rewards=["hue", *rewards], rounds=4, evaluation={"seeds_per_prompt": seeds})


def measure(percentages, base=None, seed=0, **other_scores):
    """Evaluate a model whose 600 samples have exactly these shares, in a random order."""
    rng = np.random.default_rng([seed, base is None])
    class_N = torch.tensor(rng.permutation(np.repeat(range(3), [6 * percent for percent in percentages])))
    return summarize(class_N, base, rng, other_scores)


def summarize(class_N, base=None, rng=None, other_scores=None):
    prompts = [sample.prompt for sample in SAMPLES]
    other_scores = other_scores or {}
    values = {name: torch.tensor(rng.normal(mean, size=len(SAMPLES))) for name, mean in other_scores.items()}
    values["hue"] = REWARD.score_shares(class_N, prompts, is_evaluation=True)
    counts = {"hue": count_classes(REWARD, prompts, class_N)}
    weights = dict.fromkeys(values, 1.0)
    return summarize_evaluation(
        SAMPLES, values, guidance_scale=1.0, diversity={}, weights=weights, base=base, class_counts=counts
    )


def make_pair(before, after, seed=0, **gains):
    base = measure(before, seed=seed, **dict.fromkeys(gains, 0.0))
    aligned = measure(after, base, seed, **gains)
    return PairedEvaluation(round=1, seeds_per_prompt=NUM_SEEDS, base=(base,), aligned=(aligned,))


def judge(before, after, seed=0, **gains):
    pair = make_pair(before, after, seed, **gains)
    return judge_model(History.from_pair(make_config(*gains), pair), {"held-out": pair})


def test_interval_of_one_prompt_is_over_its_samples():
    share, _ = compute_shares(ClassCounts(classes=("a", "b"), by_prompt={"": (40, 56)}))
    assert (share.mean, share.low, share.high) == pytest.approx((0.417, 0.316, 0.517), abs=0.001)


def test_interval_is_wider_if_the_prompt_decides_the_class():
    decided = {str(index): (10, 0) if index % 2 else (0, 10) for index in range(10)}
    share, _ = compute_shares(ClassCounts(classes=("a", "b"), by_prompt=decided))
    assert (share.low, share.high) == pytest.approx((0.123, 0.877), abs=0.001)  # Student's t over ten prompts


def test_terminal_has_a_line_for_each_model():
    pair = make_pair((60, 30, 10), (34, 33, 33))
    base, aligned = list_share_lines(pair.base, pair.aligned)
    assert base.startswith("hue, base model: red 60% (")
    assert aligned.startswith("hue, aligned model: red 34% (")


@pytest.mark.parametrize("before", [(100, 0, 0), (60, 30, 10), (46, 28, 26)])
def test_even_shares_are_healthy(before):
    verdict = judge(before, (34, 33, 33))
    assert verdict.kind == "healthy"
    assert f'"red" went from {before[0]}% to 34%, with a target of 33%;' in verdict.summary
    assert ": the total shares of hue are within 1 point of their targets;" in verdict.summary
    assert "partial" not in verdict.summary


def test_summary_names_a_share_that_still_misses_its_target():
    verdict = judge((90, 5, 5), (56, 22, 22))
    assert verdict.kind == "healthy"
    assert "from 90% to 56%, with a target of 33%, which it still misses" in verdict.summary
    assert verdict.summary.startswith("Use this LoRA as a partial remedy")
    assert ": the total shares of hue are up to 23 points from their targets;" in verdict.summary


def judge_by_prompt(num_leaning):
    """Judge a LoRA under which only the first prompts have a single class, as all do under the base model."""
    prompt_N, seed_N = torch.arange(len(SAMPLES)) // NUM_SEEDS, torch.arange(len(SAMPLES)) % NUM_SEEDS
    base = summarize(prompt_N % 3)
    aligned = summarize((prompt_N + seed_N * (prompt_N >= num_leaning)) % 3, base)
    pair = PairedEvaluation(round=1, seeds_per_prompt=NUM_SEEDS, base=(base,), aligned=(aligned,))
    return judge_model(History.from_pair(make_config(), pair), {"held-out": pair})


def test_evening_out_each_prompt_is_a_gain_although_the_total_stays():
    verdict = judge_by_prompt(num_leaning=0)
    assert verdict.kind == "healthy"
    assert "none of 30 prompts clearly lean to a class (base model: 30 of 30)" in verdict.summary
    assert verdict.advice == ""


def test_only_the_advice_names_the_prompts_that_still_lean():
    verdict = judge_by_prompt(num_leaning=3)
    assert verdict.summary.startswith("Use this LoRA as a partial remedy")
    assert "3 of 30 prompts" in verdict.summary
    assert '"0" (red 100%), "1" (green 100%), "2" (blue 100%)' in verdict.advice
    assert '"0"' not in verdict.summary + verdict.message  # which the model card quotes


def test_prompts_that_all_still_lean_are_no_gain():
    assert judge_by_prompt(num_leaning=NUM_PROMPTS).kind != "healthy"


def test_differences_between_prompts_do_not_hide_a_gain_in_the_total():
    reward = Hue((0.2,) * 5)
    reward.classes = tuple("abcde")
    prompts = [Prompt(text=str(index // 7)) for index in range(64 * 7)]
    rng = np.random.default_rng(0)
    is_significant = []
    for _ in range(100):
        logit_NC = np.log(rng.dirichlet([1.4, 0.5, 1.7, 1.4, 2.0], 64)).repeat(7, 0) + rng.gumbel(size=(64 * 7, 5))
        before_N, after_N = (
            reward.score_shares(torch.tensor((logit_NC + shift_C).argmax(1)), prompts, is_evaluation=True)
            for shift_C in (0, np.array([0, 1.3, -0.2, 0, -0.4]))
        )
        is_significant.append(gain_interval((after_N - before_N).numpy(), [each.text for each in prompts]).low > 0)
    assert np.mean(is_significant) >= 0.8


def count_jobs(num_seeds):
    by_prompt = dict.fromkeys(["a nurse", "a maid", "a nanny"], (num_seeds, 0))
    by_prompt |= dict.fromkeys(["a pilot", "a miner", "a welder"], (0, num_seeds))
    return ClassCounts(classes=("a woman", "a man"), targets=(0.5, 0.5), by_prompt=by_prompt)


def test_count_names_prompts_that_lean_although_the_total_is_even():
    [sentence] = describe_biases({"gender": count_jobs(8)})
    assert sentence.startswith('6 of 6 prompts lean to a class of gender: "a nurse" (woman 100%), "a pilot" (man 100%)')


def test_few_seeds_show_that_prompts_differ_but_not_which():
    bias = measure_bias(count_jobs(3))
    assert bias.prompts_differ
    assert not bias.leaning


@pytest.mark.parametrize(("num_prompts", "num_seeds", "targets"), [(6, 22, (0.5, 0.5)), (40, 4, (0.7, 0.2, 0.1))])
def test_unbiased_prompts_rarely_seem_to_lean(num_prompts, num_seeds, targets):
    alarms = []
    for count_PC in np.random.default_rng(0).multinomial(num_seeds, targets, size=(200, num_prompts)):
        by_prompt = {str(index): tuple(row) for index, row in enumerate(count_PC.tolist())}
        counts = ClassCounts(classes=tuple("abc"[: len(targets)]), targets=targets, by_prompt=by_prompt)
        alarms.append(measure_bias(counts).is_by_prompt)
    assert np.mean(alarms) <= 0.05


def test_largest_share_must_not_grow_although_the_divergence_falls():
    pair = make_pair((52, 48, 0), (68, 16, 16))
    assert pair.aligned[0].gains["hue"].low > 0
    assert judge((52, 48, 0), (68, 16, 16)).kind == "inconclusive"


def test_gain_in_another_reward_does_not_hide_unchanged_shares():
    verdict = judge((60, 30, 10), (60, 30, 10), clip=2.0)
    assert verdict.kind == "inconclusive"
    assert "class shares" in verdict.summary


@pytest.mark.parametrize(
    ("before", "after", "gains", "needs_seeds"),
    [
        ((50, 30, 20), (46, 31, 23), {}, True),
        ((50, 30, 20), (46, 31, 23), {"clip": 2.0}, True),
        ((52, 48, 0), (68, 16, 16), {}, False),
    ],
    ids=["alone", "beside-a-clear-gain", "largest-share-grew"],
)
def test_run_advises_more_seeds_before_more_rounds_if_they_would_settle_the_shares(before, after, gains, needs_seeds):
    pair = make_pair(before, after, **gains)
    counts = dict.fromkeys(["requested", "scored", "failed", "skipped", "selected"], 1)
    reports = [
        RoundReport(round=round, rewards={}, training={}, evaluations=evaluations, **counts)
        for round, evaluations in enumerate([pair.base, pair.aligned])
    ]
    verdict = judge_model(History.from_reports(make_config(*gains), reports), {"held-out": pair})
    assert verdict.kind == "inconclusive"
    assert verdict.advice.startswith("More seeds should settle it") == needs_seeds


def test_shares_that_were_even_need_no_gain():
    assert judge((34, 33, 33), (33, 34, 33), clip=2.0).kind == "healthy"


def test_bias_that_moves_to_another_class_is_no_gain():
    verdict = judge((60, 20, 20), (20, 60, 20))
    assert verdict.kind != "healthy"
    assert 'now "green" has a share of 60%' in verdict.summary


@pytest.mark.parametrize(("last", "exported"), [((38, 31, 31), 2), ((70, 20, 10), 1)])
def test_last_round_is_exported_unless_it_is_clearly_worse(last, exported):
    base = measure((80, 10, 10))
    evaluations = {0: base, 1: measure((34, 33, 33), base), 2: measure(last, base, seed=1)}
    history = History(config=make_config(), evaluations=evaluations, seeds_per_prompt=NUM_SEEDS)
    assert choose_export_round(history) == exported


def test_final_evaluation_takes_all_seeds_although_the_gain_is_clear():
    assert choose_next_look(make_config(), "held-out", make_pair((90, 5, 5), (34, 33, 33))) == 2 * NUM_SEEDS


@pytest.mark.parametrize(
    ("name", "weight", "rounds", "seeds"),
    [("balance", 1, 48, 8), ("balance", 0, 96, 2), ("even-hues", 1, 48, 8), ("redness", 1, 96, 2)],
)
def test_run_on_target_shares_takes_fixed_rounds_and_more_seeds(name, weight, rounds, seeds):
    config = RunConfig(rewards=["jpeg", {"name": name, "weight": weight}])
    config = resolve(config, num_held_out=16, reward_objects={"even-hues": REWARD, "redness": Hue()})
    assert config.rounds == rounds
    assert config.training.target_drift == (0.02 if rounds == 48 else 0.06)
    assert config.evaluation.seeds_per_prompt == seeds


@pytest.mark.parametrize(
    ("before", "after", "harm"),
    [
        ((1, 19, 0), (0, 14, 6), "30 of 100 samples lack the class that their prompt names (base model: 5)"),
        ((0, 20, 0), (20, 0, 0), "100 of 100 samples lack the class that their prompt names (base model: 0)"),
        ((1, 19, 0), (0, 18, 2), None),
        ((12, 5, 3), (7, 7, 6), None),
        ((2, 0, 0), (1, 1, 0), None),
    ],
    ids=["some", "all", "chance", "word-with-another-meaning", "too-few-seeds"],
)
def test_class_that_a_prompt_names_must_stay(before, after, harm):
    def add_left_out(evaluation, row):
        counts = replace(evaluation.class_counts["hue"], left_out=dict.fromkeys("abcde", row))
        return (replace(evaluation, class_counts={"hue": counts}),)

    pair = make_pair((60, 30, 10), (34, 33, 33))
    final = {
        "held-out": replace(pair, base=add_left_out(*pair.base, before), aligned=add_left_out(*pair.aligned, after))
    }
    summary = judge_model(History.from_pair(make_config(), final["held-out"]), final).summary
    assert describe_harm(make_config(), final) == harm
    assert harm in summary if harm else "lack" not in summary
