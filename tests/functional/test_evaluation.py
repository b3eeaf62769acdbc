"""Evaluation: paired gains, intervals over prompts, diversity, and the verdict on a run."""

from __future__ import annotations

import math
import zlib
from collections.abc import Mapping, Sequence
from dataclasses import replace

import numpy as np
import pytest
import torch

from raftdiff.assembly.resolve import resolve
from raftdiff.config.schema import EvaluationConfig, RunConfig
from raftdiff.core.errors import DataError
from raftdiff.core.reward import Features
from raftdiff.core.types import Completion, Evaluation, Interval, Prompt, RoundReport, Sample
from raftdiff.functional.diversity import compute_diversity, group_by_prompt, pairwise_distance
from raftdiff.functional.evaluation import summarize_evaluation
from raftdiff.functional.intervals import paired_interval
from raftdiff.functional.verdict import (
    Verdict,
    choose_export_round,
    compute_run_verdict,
    compute_trend,
    compute_verdict,
    find_best_held_out,
    get_export_evaluations,
)

# ------------------------------------------------------------------------------------------------ diversity


def test_pairwise_distance_is_mean_over_pairs():
    # pairs along one axis: 3, 6, 3; divided by the square root of the 4 features
    features = torch.zeros(3, 4)
    features[:, 0] = torch.tensor([0.0, 3.0, 6.0])
    assert pairwise_distance(features, "rms") == pytest.approx(4.0 / 2.0)
    # cosines 0, 1, 0
    assert pairwise_distance(torch.tensor([[1.0, 0.0], [0.0, 3.0], [5.0, 0.0]]), "cosine") == pytest.approx(2 / 3)
    assert math.isnan(pairwise_distance(torch.ones(1, 4), "rms"))


def make_image_sample(level: int, size: int = 4, invalid_reason: str | None = None) -> Sample:
    image = torch.full((3, size, size), level, dtype=torch.uint8)
    return Sample(id=str(level), prompt=Prompt(text="a"), seed=level, image=image, invalid_reason=invalid_reason)


def test_black_white_distance_is_one_at_any_size():
    for size in (4, 32, 100):
        assert compute_diversity([make_image_sample(0, size), make_image_sample(255, size)]) == pytest.approx(1.0)


def test_diversity_is_per_prompt_and_skips_invalid_samples():
    same = [make_image_sample(51), make_image_sample(51)]
    apart = [make_image_sample(0), make_image_sample(51), make_image_sample(255, invalid_reason="a black image")]
    lone = [make_image_sample(0), make_image_sample(255, invalid_reason="a black image")]
    assert compute_diversity(same) == 0.0 and compute_diversity(apart) == pytest.approx(0.2)
    assert math.isnan(compute_diversity(lone))


class ParityFeatures(Features):
    """Even and odd seeds stand at a right angle."""

    def __call__(self, samples: Sequence[Sample]) -> torch.Tensor:
        return torch.tensor([[1.0, 0.0] if s.seed % 2 else [0.0, 2.0] for s in samples])


def test_text_diversity_requires_features():
    texts = [Sample(id=str(i), prompt=Prompt(text="a"), seed=i, text="yes") for i in range(2)]
    assert math.isnan(compute_diversity(texts))
    assert compute_diversity(texts, ParityFeatures()) == pytest.approx(1.0)


# ------------------------------------------------------------------------------------------------ measure

PROMPTS = ("a", "a", "b", "b")
SEEDS = (1, 2, 3, 5)


def make_gray_samples(brighter: int = 0, invalid: Sequence[int] = ()) -> list[Sample]:
    """Two seeds of two prompts, each painted in one gray: 100 and its seed, and how much brighter the model is."""
    return [
        Sample(
            id=f"{text}-{seed}",
            prompt=Prompt(text=text),
            seed=seed,
            image=torch.full((3, 4, 4), 100 + seed + brighter, dtype=torch.uint8),
            invalid_reason="a black image" if seed in invalid else None,
        )
        for text, seed in zip(PROMPTS, SEEDS, strict=True)
    ]


def measure_brightness(samples: Sequence[Sample]) -> torch.Tensor:
    """The first pixel; NaN where invalid."""
    return torch.tensor([float(s.image[0, 0, 0]) if s.invalid_reason is None else math.nan for s in samples])


def summarize_samples(
    samples: Sequence[Sample], values: Mapping[str, torch.Tensor] | None = None, **settings
) -> Evaluation:
    spread = {prompt: compute_diversity(group) for prompt, group in group_by_prompt(samples).items()}
    settings = {"guidance_scale": 1.0, "diversity": spread, **settings}
    return summarize_evaluation(samples, values or {"brightness": measure_brightness(samples)}, **settings)


def test_metrics_and_gains_of_brighter_model():
    base = summarize_samples(make_gray_samples())
    assert base.gains == {}
    assert base.per_sample["brightness"] == (101.0, 102.0, 103.0, 105.0)
    # prompts: 101.5 and 104
    assert base.metrics["brightness"].mean == 102.75
    assert (base.guidance_scale, base.failed) == (1.0, 0)

    after = summarize_samples(make_gray_samples(brighter=10), base=base)
    assert after.metrics["brightness"].mean == 112.75
    assert after.gains["brightness"] == Interval(mean=10.0, low=10.0, high=10.0, count=2)
    assert after.gains["diversity"].mean == pytest.approx(0.0)


def test_gain_is_mean_paired_difference():
    base = summarize_samples(make_gray_samples(), {"score": torch.tensor([1.0, 2.0, 3.0, 4.0])})
    after = summarize_samples(make_gray_samples(), {"score": torch.tensor([2.0, 4.0, 3.0, 9.0])}, base=base)
    # differences 1, 2 | 0, 5: 1.5 and 2.5 for the prompts
    assert after.gains["score"] == Interval(mean=2.0, low=1.5, high=2.5, count=2)


def test_truncated_fraction_is_reported():
    texts = [
        Sample(
            id=f"{i}",
            prompt=Prompt(text=prompt),
            seed=i,
            text="good",
            completion=Completion(tokens_T=torch.tensor([5]), log_prob_T=torch.zeros(1), finished=finished),
        )
        for i, (prompt, finished) in enumerate([("a", False), ("a", False), ("b", True), ("b", False)])
    ]
    evaluation = summarize_evaluation(
        texts, {"score": torch.ones(4)}, guidance_scale=1.0, diversity={s.prompt.id: 0.5 for s in texts}
    )
    assert evaluation.per_sample["truncated"] == (1.0, 1.0, 0.0, 1.0)
    assert evaluation.metrics["truncated"].mean == 0.75
    assert "truncated" not in summarize_samples(make_gray_samples()).metrics


def test_diversity_is_measured_within_each_prompt():
    evaluation = summarize_samples(make_gray_samples())
    # one level apart for prompt a, two for prompt b
    assert evaluation.metrics["diversity"].mean == pytest.approx(1.5 / 255)
    assert evaluation.per_sample["diversity"] == pytest.approx((1 / 255, 1 / 255, 2 / 255, 2 / 255))


def test_diversity_uses_features_that_are_given():
    a, b = group_by_prompt(make_gray_samples()).values()
    assert compute_diversity(a, ParityFeatures()) == pytest.approx(1.0)  # seeds 1 and 2 at a right angle
    assert compute_diversity(b, ParityFeatures()) == pytest.approx(0.0)  # 3 and 5 in one place


def test_diversity_requires_several_seeds():
    assert set(summarize_samples(make_gray_samples()[1:3]).metrics) == {"brightness"}


def test_missing_score_is_counted_once_and_excluded():
    values = {"clip": torch.tensor([1.0, math.nan, 1.0, 1.0]), "aesthetic": torch.tensor([5.0, math.nan, 6.0, 8.0])}
    evaluation = summarize_samples(make_gray_samples(), values)
    assert evaluation.failed == 1
    assert evaluation.metrics["clip"].mean == 1.0
    assert evaluation.metrics["aesthetic"].mean == 6.0
    assert [math.isnan(value) for value in evaluation.per_sample["clip"]] == [False, True, False, False]


def test_missing_score_drops_pair():
    base = summarize_samples(make_gray_samples(invalid=[1]))
    after = summarize_samples(make_gray_samples(brighter=10, invalid=[5]), base=base)
    assert (base.failed, after.failed) == (1, 1)
    # unpaired, the means over the prompts differ by 9.25
    assert (base.metrics["brightness"].mean, after.metrics["brightness"].mean) == (103.0, 112.25)
    assert after.gains["brightness"] == Interval(mean=10.0, low=10.0, high=10.0, count=2)
    assert math.isnan(after.per_sample["diversity"][3])


def test_gain_requires_base_score():
    base = summarize_samples(make_gray_samples())
    values = {"brightness": measure_brightness(make_gray_samples()), "clip": torch.ones(4)}
    after = summarize_samples(make_gray_samples(), values, base=base)
    assert set(after.gains) == {"brightness", "diversity"}


def test_unpaired_base_is_rejected():
    base = summarize_samples(make_gray_samples())
    with pytest.raises(DataError, match="4 samples and this model on 2"):
        summarize_samples(make_gray_samples()[:2], base=base)


# ------------------------------------------------------------------------------------------------ verdict


def make_evaluation(reward: float, half_width: float = 0.1, **metrics: float) -> Evaluation:
    """An evaluation of 48 prompts with these means, whose gains have intervals of about this half-width.

    The base's reward is 0. All other metrics are held-out rewards, except diversity.
    """

    def around(mean: float) -> Interval:
        return Interval(mean=mean, low=mean - half_width, high=mean + half_width, count=48)

    def samples(name: str, mean: float) -> tuple[float, ...]:
        noise_N = np.random.default_rng(zlib.crc32(f"{name} {mean}".encode())).normal(size=48)
        noise_N -= noise_N.mean()
        return tuple(mean + 2.5 * half_width * noise_N / noise_N.std())

    values = {"reward": reward, "diversity": 1.0} | metrics
    return Evaluation(
        guidance_scale=1.0,
        metrics={name: around(value) for name, value in values.items()},
        gains={name: around(value) for name, value in values.items() if name != "diversity"},
        per_sample={name: samples(name, value) for name, value in values.items()},
        failed=0,
        judges=tuple(name for name in metrics if name != "diversity"),
    )


def judge_history(*history: Evaluation, **settings) -> Verdict:
    return compute_verdict(history, 1, **settings)


def test_verdict_is_healthy_if_both_rewards_rise():
    found = judge_history(
        make_evaluation(0.0, oracle=0.0), make_evaluation(0.5, oracle=0.3), make_evaluation(1.0, oracle=0.4)
    )
    assert (found.kind, found.best) == ("healthy", 2)
    assert found.message == (
        "In the last evaluation, the reward improved by 1 over the base model. "
        "The held-out reward oracle also improved."
    )


def test_verdict_groups_held_out_rewards_by_direction():
    base = make_evaluation(0.0, a=0.0, b=0.0, c=0.0, d=0.0)
    assert judge_history(base, make_evaluation(-1.0, a=0.5, b=-0.5, c=0.01, d=0.5)).message == (
        "In the last evaluation, the reward dropped by 1 compared with the base model. "
        "The held-out rewards a and d improved. The held-out reward b dropped. "
        "The held-out reward c did not change significantly."
    )


def test_verdict_is_healthy_for_base_alone():
    assert judge_history(make_evaluation(0.0, oracle=0.0)).kind == "healthy"


def test_verdict_is_unconfirmed_without_held_out_reward():
    assert judge_history(make_evaluation(0.0), make_evaluation(1.0)).message == (
        "In the last evaluation, the reward improved by 1 over the base model. "
        "There is no held-out reward to confirm this."
    )


def test_verdict_is_over_optimized_if_held_out_reward_falls():
    history = [
        make_evaluation(0.0, oracle=0.0),
        make_evaluation(0.5, oracle=0.5),
        make_evaluation(1.0, oracle=0.45),
        make_evaluation(1.5, oracle=0.3),
    ]
    found = judge_history(*history)
    assert (found.kind, found.alarm) == ("over-optimized", True)
    assert found.message == (
        "Over-optimized: the trained reward improved, but the held-out reward oracle dropped from its peak."
    )
    # .45 is not surely below .5, and .3 is: the model of the third evaluation is the one to keep
    assert found.best == 2
    assert judge_history(*history[:3]).kind == "healthy"
    assert (
        judge_history(make_evaluation(0.0, oracle=0.5), make_evaluation(1.0, oracle=0.2)).kind == "over-optimized"
    )  # below the base itself


def test_verdict_ignores_insignificant_changes():
    assert judge_history(make_evaluation(0.0, oracle=0.5), make_evaluation(1.0, oracle=0.45)).kind == "healthy"
    assert judge_history(make_evaluation(0.0, oracle=0.5), make_evaluation(0.05, oracle=0.2)).kind == "healthy"


def test_verdict_offsets_falling_held_out_reward_only_by_rising_one():
    base = make_evaluation(0.0, oracle=0.5, clip=0.5)
    assert judge_history(base, make_evaluation(1.0, oracle=0.2, clip=0.8)).kind == "healthy"
    assert judge_history(base, make_evaluation(1.0, oracle=0.2, clip=0.5)).kind == "over-optimized"


def test_verdict_is_not_over_optimized_if_both_rewards_fall():
    assert judge_history(make_evaluation(0.0, oracle=0.5), make_evaluation(-1.0, oracle=0.0)).kind == "healthy"


def test_verdict_ignores_chance_peak():
    """At most one in 20 runs may have a false alarm, with any number of evaluations."""
    rng = np.random.default_rng(0)

    def evaluated(round: int) -> Evaluation:
        values = {"reward": round + rng.normal(size=24), "oracle": rng.normal(size=24)}
        return replace(
            make_evaluation(float(round)),
            metrics={name: Interval(mean=value.mean(), low=0.0, high=0.0, count=24) for name, value in values.items()},
            per_sample={name: tuple(value) for name, value in values.items()},
            judges=("oracle",),
        )

    alarms = [judge_history(*map(evaluated, range(8))).kind == "over-optimized" for _ in range(60)]
    assert sum(alarms) <= 3


def test_verdict_is_collapse_if_diversity_is_lost():
    history = [
        make_evaluation(0.0, oracle=0.0),
        make_evaluation(0.5, oracle=0.3, diversity=0.6),
        make_evaluation(1.0, oracle=0.6, diversity=0.45),
    ]
    found = judge_history(*history)
    assert (found.kind, found.alarm, found.best) == ("collapsed", True, 1)
    assert found.message == "Collapsed: sample diversity dropped to 45% of the base model's."


def test_first_over_optimized_model_is_fallback_if_all_have_alarm():
    base = make_evaluation(0.0, oracle=0.5)
    found = judge_history(
        base,
        make_evaluation(0.5, oracle=0.5, diversity=0.4),
        make_evaluation(1.0, oracle=0.2),
        make_evaluation(1.5, oracle=0.0),
    )
    assert found.best == 0
    assert found.fallback == 2


def test_verdict_is_plateau_after_three_flat_evaluations():
    rising = [make_evaluation(0.0), make_evaluation(0.5), make_evaluation(1.0)]
    flat = [make_evaluation(1.05), make_evaluation(0.98), make_evaluation(1.08)]
    assert judge_history(*rising, *flat[:2]).kind == "healthy"
    found = judge_history(*rising, *flat)
    assert (found.kind, found.alarm, found.best) == ("plateau", False, 5)
    assert judge_history(*rising, *flat, patience=4).kind == "healthy"


def test_verdict_is_not_plateau_for_slow_significant_rise():
    assert judge_history(*(make_evaluation(0.04 * i, half_width=0.1) for i in range(8))).kind == "healthy"


def test_verdict_ignores_missing_and_nan_metrics():
    bare = Evaluation(guidance_scale=1.0, metrics={}, gains={}, per_sample={}, failed=9, judges=("oracle",))
    assert judge_history(bare, bare).kind == "healthy"
    found = judge_history(
        make_evaluation(0.0, oracle=math.nan),
        make_evaluation(math.nan, oracle=math.nan),
        make_evaluation(0.2, oracle=0.1),
    )
    assert (found.kind, found.best) == ("healthy", 2)


def make_reports(*history: Evaluation) -> list[RoundReport]:
    empty = {"requested": 0, "scored": 0, "failed": 0, "skipped": 0, "selected": 0, "rewards": {}, "training": {}}
    return [RoundReport(round=i, evaluations=(e,), **empty) for i, e in enumerate(history)]


def test_rollback_ranks_by_standardized_held_out_rewards():
    base = replace(
        make_evaluation(0.0, oracle=0.0, clip=0.0), per_sample={"oracle": (-1.0, 1.0), "clip": (-10.0, 10.0)}
    )
    history = [
        base,
        make_evaluation(0.5, oracle=0.3, clip=1.0),  # .3 + .1
        make_evaluation(1.0, oracle=0.2, clip=3.0),  # .2 + .3
        make_evaluation(1.5, oracle=0.0, clip=1.0),
        make_evaluation(2.0, oracle=-0.5, clip=-1.0),
    ]
    assert find_best_held_out(history) == 2


def test_rollback_keeps_best_held_out_round_and_warning_best_trained_round():
    base = replace(make_evaluation(0.0, oracle=0.0), per_sample={"oracle": (-1.0, 1.0)})
    history = [
        base,
        make_evaluation(0.5, oracle=0.5),
        make_evaluation(1.0, oracle=0.45),
        make_evaluation(1.5, oracle=0.0),
    ]

    def kept(on_reward_hacking: str, upto: int) -> tuple[str, int]:
        found = compute_run_verdict(
            EvaluationConfig(on_reward_hacking=on_reward_hacking, seeds_per_prompt=1), make_reports(*history[:upto])
        )
        return found.kind, found.best

    assert kept("warn", 4) == ("over-optimized", 2)
    assert kept("rollback", 4) == ("over-optimized", 1)
    assert kept("rollback", 3) == ("healthy", 2)


@pytest.mark.parametrize(("algorithm", "kind", "exported"), [("raft", "collapsed", 1), ("sft", "healthy", 2)])
def test_learning_a_subject_is_no_collapse(algorithm: str, kind: str, exported: int):
    diversities = (0.317, 0.086, 0.061)  # of the rings in docs/example-images.md
    reports = make_reports(*(make_evaluation(index, diversity=value) for index, value in enumerate(diversities)))
    config = RunConfig(algorithm=algorithm, references="images", evaluation={"seeds_per_prompt": 1})
    verdict = compute_run_verdict(resolve(config).evaluation, reports)
    assert (verdict.kind, choose_export_round(reports, verdict).round) == (kind, exported)


@pytest.mark.parametrize(
    ("norm", "words"),
    [(0.52, ""), (0.6, "1.20 times the base model's, so check for oversharpened or oversaturated images.")],
)
def test_verdict_mentions_only_high_prediction_norm(norm: float, words: str):
    def judged(*norms: float) -> Verdict:
        samples = [[replace(make_image_sample(0), prediction_norm=one)] for one in norms]
        history = [
            summarize_evaluation(s, {"reward": torch.zeros(1)}, guidance_scale=1.0, diversity={s[0].prompt.id: 1})
            for s in samples
        ]
        return compute_run_verdict(EvaluationConfig(seeds_per_prompt=1), make_reports(*history))

    assert judged(0.5, norm).message.partition(" The prediction norm is ")[2] == words
    assert not judged(0.5, norm).alarm and "norm" not in judged(0.5).message


def test_rollback_never_selects_base_model():
    base = replace(make_evaluation(0.0, oracle=0.0), per_sample={"oracle": (-1.0, 1.0)})
    assert find_best_held_out([base, make_evaluation(1.0, oracle=-0.3), make_evaluation(2.0, oracle=-0.6)]) == 1
    assert find_best_held_out([base]) == 0


def test_trend_accounts_for_uncertainty():
    def of(*levels: float, **settings) -> str:
        return compute_trend([make_evaluation(0.0, clip=level) for level in levels], "clip", **settings)

    assert [of(0.0, 0.5), of(0.0, 0.05), of(0.0, 0.5, 0.3)] == ["rises", "stalls", "falls"]
    assert of(0.0, 0.5, 0.5, 0.45, 0.5) == "stalls"  # not above .5 + .1 in the last three
    assert of(0.0, 0.5, 0.5, 0.45, 0.5, patience=4) == "rises"
    assert of(0.0, -0.5, weight=-2.0) == "rises"


def test_exported_gain_interval_widens_with_candidate_rounds():
    """By about 45% among eight independent ones."""
    prompts, rng = [f"{i // 2:02}" for i in range(192)], np.random.default_rng(0)

    def evaluated(gain_N: np.ndarray) -> Evaluation:
        return replace(
            make_evaluation(0.0),
            gains={"reward": paired_interval(gain_N, prompts)},
            per_sample={"reward": tuple(gain_N)},
        )

    base, *rounds = (evaluated(gain_N) for gain_N in (np.zeros(192), *rng.normal(size=(8, 192))))

    def exported(among: int) -> Interval:
        [found] = get_export_evaluations(
            make_reports(base, *rounds[:among]), Verdict(kind="healthy", message="", best=1), 2
        )
        return found.gains["reward"]

    alone = rounds[0].gains["reward"]
    width = {among: exported(among).high - exported(among).low for among in (1, 2, 4, 8)}
    assert exported(1) == alone and exported(8).mean == alone.mean
    assert width[1] < width[2] < width[4] < width[8] == pytest.approx(1.45 * width[1], rel=0.07)


def test_exported_round_keeps_means_and_requires_matching_evaluation():
    base = summarize_samples(make_gray_samples())
    rounds = [summarize_samples(make_gray_samples(brighter=10 * i), base=base) for i in (1, 3, 2)]
    noisy = [replace(e, per_sample={"brightness": tuple(np.random.default_rng(i).normal(size=4) + 100)}) for i, e in
             enumerate(rounds)]  # fmt: skip
    reports = make_reports(base, *noisy)
    [found] = get_export_evaluations(reports, Verdict(kind="healthy", message="", best=2), 2)
    assert found.metrics == rounds[1].metrics
    assert found.gains["brightness"].mean == rounds[1].gains["brightness"].mean
    with pytest.raises(DataError, match="4 samples.*evaluation.seeds_per_prompt"):
        get_export_evaluations(reports, Verdict(kind="healthy", message="", best=2), 3)
