"""Evaluation: paired gains, intervals over prompts, and diversity."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence

import pytest
import torch

from raftdiff.core.errors import DataError
from raftdiff.core.reward import Features
from raftdiff.core.types import Completion, Evaluation, Prompt, Sample
from raftdiff.verdict.diversity import compute_diversity, group_by_prompt, pairwise_distance
from raftdiff.verdict.evaluation import summarize_evaluation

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
    assert after.gains["brightness"].mean == 10.0
    assert after.gains["diversity"].mean == pytest.approx(0.0)


def test_gain_is_mean_paired_difference():
    base = summarize_samples(make_gray_samples(), {"score": torch.tensor([1.0, 2.0, 3.0, 4.0])})
    after = summarize_samples(make_gray_samples(), {"score": torch.tensor([2.0, 4.0, 3.0, 9.0])}, base=base)
    # differences 1, 2 | 0, 5: 1.5 and 2.5 for the prompts
    gain = after.gains["score"]
    assert (gain.mean, gain.count) == (2.0, 2)
    assert (gain.low, gain.high) == pytest.approx((2 - 12.706 * 0.5, 2 + 12.706 * 0.5), abs=1e-3)  # t with 1 degree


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


def test_missing_statistic_is_counted_once_and_excluded():
    values = {"clip": torch.tensor([1.0, math.nan, 1.0, 1.0]), "aesthetic": torch.tensor([5.0, math.nan, 6.0, 8.0])}
    evaluation = summarize_samples(make_gray_samples(), values)
    assert evaluation.failed == 1
    assert evaluation.metrics["clip"].mean == 1.0
    assert evaluation.metrics["aesthetic"].mean == 6.0
    assert [math.isnan(value) for value in evaluation.per_sample["clip"]] == [False, True, False, False]


def test_missing_statistic_drops_pair():
    base = summarize_samples(make_gray_samples(invalid=[1]))
    after = summarize_samples(make_gray_samples(brighter=10, invalid=[5]), base=base)
    assert (base.failed, after.failed) == (1, 1)
    # unpaired, the means over the prompts differ by 9.25
    assert (base.metrics["brightness"].mean, after.metrics["brightness"].mean) == (103.0, 112.25)
    assert after.gains["brightness"].mean == 10.0
    assert math.isnan(after.per_sample["diversity"][3])


@pytest.mark.parametrize(
    ("settings", "worst"),
    [
        ({"weights": {"brightness": 1.0}}, 101),
        ({"weights": {"brightness": -1.0}}, 113),
        ({"judges": ["brightness"]}, 101),
        ({"judges": ["brightness"], "penalties": ["brightness"]}, 113),
    ],
)
def test_invalid_sample_counts_as_worst_of_both_models(settings, worst):
    base = summarize_samples(make_gray_samples(), **settings)
    after = summarize_samples(make_gray_samples(brighter=10, invalid=[5]), base=base, **settings)
    assert after.per_sample["brightness"] == (111, 112, 113, worst)
    assert after.failed == 1


def test_gain_requires_base_score():
    base = summarize_samples(make_gray_samples())
    values = {"brightness": measure_brightness(make_gray_samples()), "clip": torch.ones(4)}
    after = summarize_samples(make_gray_samples(), values, base=base)
    assert set(after.gains) == {"brightness", "diversity"}


def test_unpaired_base_is_rejected():
    base = summarize_samples(make_gray_samples())
    with pytest.raises(DataError, match="4 samples and this model on 2"):
        summarize_samples(make_gray_samples()[:2], base=base)
