"""Preferences and the models that learn them: hand-computed accuracies, scales and weights; heads and language models
that learn what they are shown, are published whole, and load as rewards."""

from __future__ import annotations

import math
from dataclasses import replace
from functools import partial
from pathlib import Path
from unittest.mock import Mock

import numpy as np
import pytest
import torch
from PIL.PngImagePlugin import PngImageFile
from scipy.special import expit
from scipy.stats import binomtest

from raftdiff.assembly.rewards import build_reward
from raftdiff.config.schema import RewardConfig
from raftdiff.core.errors import DataError, TrainingError, WeightsError
from raftdiff.core.reward import Reward
from raftdiff.core.types import Prompt, Sample
from raftdiff.functional.losses import bradley_terry_loss
from raftdiff.functional.preferences import (
    ObjectiveWeight,
    Preference,
    cross_validate,
    estimate_pair_factor,
    fit_calibration,
    fit_linear_preference,
    fit_objective_weights,
    pairwise_accuracy,
    split_by_prompt,
)
from raftdiff.principles import Principle
from raftdiff.reward_models.preferences.config import PreferenceTrainingConfig
from raftdiff.reward_models.preferences.reward import HEAD_FILE, PreferenceReward, compute_features
from raftdiff.reward_models.preferences.training import compute_score_differences, train_preference_model
from raftdiff.reward_models.scoring import score_in_batches
from raftdiff.reward_models.text.reward_model import RewardModel
from raftdiff.storage.samples import SampleStore
from support.gpu import assert_scores_as_on_a_cpu, needs_gpu
from support.gradients import check_gradients
from support.tiny_text import WORDS, make_tiny_language_model, make_tiny_tokenizer

BRIGHT = Principle(name="bright", modality="image", direction="more", wording="light")
GOOD = Principle(name="good", modality="text", direction="more", wording="goodness")
TOY_CONFIG = PreferenceTrainingConfig(model="shapes")


def make_image_sample(prompt: str, k: int, brightness: int) -> Sample:
    generator = torch.Generator().manual_seed(1000 * brightness + k)
    image = torch.randint(0, 60, (3, 32, 32), generator=generator) + brightness
    return Sample(id=f"0001-{prompt}-{k:02d}", prompt=Prompt(text=prompt), seed=k, image=image.to(torch.uint8))


def make_brightness_preferences(prompts: int = 10, pairs: int = 4) -> list[Preference]:
    return [
        Preference(
            winner=make_image_sample(f"p{i}", 2 * k, 150), loser=make_image_sample(f"p{i}", 2 * k + 1, 20), margin=1.0
        )
        for i in range(prompts)
        for k in range(pairs)
    ]


def test_bradley_terry_loss_with_margin():
    loss_B, metrics = bradley_terry_loss(torch.tensor([2.0, 0.0]), torch.tensor([1.0, 3.0]), torch.tensor([0.0, 0.5]))
    assert loss_B.tolist() == pytest.approx([math.log(1 + math.exp(-1.0)), math.log(1 + math.exp(3.5))])
    assert metrics["accuracy"].tolist() == [1.0, 0.0]


def test_split_is_by_prompt_and_shared_across_principles():
    preferences = make_brightness_preferences(prompts=40)
    train, held_out = split_by_prompt(preferences, 0.25)
    sides = [{p.winner.prompt.text for p in side} for side in (train, held_out)]
    assert sides[0].isdisjoint(sides[1]) and len(train) + len(held_out) == 160
    assert 4 <= len(sides[1]) <= 17  # of 40 at .25: within two and a half deviations
    fewer = [p for p in preferences if p.winner.prompt.text[-1] in "02468"]
    kept = {p.winner.prompt.text for p in split_by_prompt(fewer, 0.25)[1]}
    assert kept == {text for text in sides[1] if text[-1] in "02468"}
    assert {p.winner.prompt.text for p in split_by_prompt(preferences, 0.25, seed=1)[1]} != sides[1]


def test_split_requires_two_prompts():
    two = make_brightness_preferences(prompts=2)
    assert [len(side) for fraction in (0.0, 1.0) for side in split_by_prompt(two, fraction)] == [4, 4, 4, 4]
    with pytest.raises(DataError, match="preferences for 1 prompts, but at least 2 are needed"):
        split_by_prompt(make_brightness_preferences(prompts=1), 0.5)


def test_accuracy_interval_is_clustered_by_prompt():
    right_PK = np.array([[1.0] * 4, [1.0, -1.0, 1.0, -1.0], [-1.0] * 4] * 8)
    prompts = [f"p{i}" for i in range(24) for _ in range(4)]
    found = pairwise_accuracy(right_PK.ravel(), prompts)
    assert (found.mean, found.count) == (0.5, 96)
    # of 24 prompts 1, .5 or 0: the standard error is the deviation .417 over the square root of 24, .085
    assert (found.low, found.high) == (pytest.approx(0.5 - 0.176, abs=0.02), pytest.approx(0.5 + 0.176, abs=0.02))
    separate = pairwise_accuracy(right_PK.ravel(), make_distinct_prompts(96))
    assert (separate.low, separate.high) == (pytest.approx(0.4, abs=0.01), pytest.approx(0.6, abs=0.01))
    assert math.isnan(pairwise_accuracy(np.array([]), []).mean)


def test_accuracy_counts_tie_as_half():
    assert pairwise_accuracy(np.array([1.0, 0.0, 0.0, -1.0, 2.0]), list("abcde")).mean == pytest.approx(0.6)


def test_perfect_accuracy_uses_wilson_interval():
    found = pairwise_accuracy(np.ones(40), [str(i % 10) for i in range(40)])
    assert (found.mean, found.high) == (1.0, 1.0)
    assert found.low == pytest.approx(10 / (10 + 3.84146), abs=1e-4)
    assert pairwise_accuracy(np.ones(40), ["p"] * 40).low == pytest.approx(1 / (1 + 3.84146), abs=1e-4)


@pytest.mark.integration
def test_accuracy_interval_has_nominal_coverage():
    rng = np.random.default_rng(0)
    prompts, held, wilson = [f"p{i}" for i in range(24) for _ in range(28)], 0, 0
    for _ in range(200):
        right_N = np.repeat(rng.beta(1.5, 1.0, size=24), 28) > rng.random(24 * 28)  # .6 of all
        found = pairwise_accuracy(np.where(right_N, 1.0, -1.0), prompts)
        held += found.low <= 0.6 <= found.high
        independent = binomtest(int(right_N.sum()), len(right_N)).proportion_ci(method="wilson")
        wilson += independent.low <= 0.6 <= independent.high
    assert 184 <= held <= 196
    assert wilson < 120  # as if pairs of one prompt were independent


def test_calibrated_scale_gives_log_odds():
    rng = np.random.default_rng(0)
    difference_N = rng.normal(size=20_000)
    winner_N = np.where(rng.random(20_000) < expit(0.7 * difference_N), difference_N, -difference_N)
    assert fit_calibration(winner_N) == pytest.approx(0.7, abs=0.04)
    assert fit_calibration(5 * winner_N) == pytest.approx(0.14, abs=0.008)
    assert 0 < fit_calibration(np.ones(10)) == pytest.approx(math.log(11.0), rel=1e-3)  # of Platt's target 11/12
    assert fit_calibration(-np.ones(10)) < 0.01


def simulate_differences(rng: np.random.Generator, true_R: np.ndarray, count: int = 4000) -> np.ndarray:
    """Differences of scores, of the one that is preferred less the other's, where log-odds are linear in them."""
    x_NR = rng.normal(size=(count, len(true_R))) * np.array([1.0, 5.0, 2.0])
    return np.where(rng.random(count) < expit(x_NR @ true_R), 1, -1)[:, None] * x_NR


def make_distinct_prompts(count: int) -> list[str]:
    """Pairs of a prompt each."""
    return [str(i) for i in range(count)]


def test_fitted_weights_recover_simulated_weights():
    weights = fit_objective_weights(
        ["a", "useless", "opposed"],
        simulate_differences(np.random.default_rng(0), np.array([1.5, 0, -0.4])),
        make_distinct_prompts(4000),
    )
    assert [w.raw for w in weights] == pytest.approx([1.5, 0.0, -0.4], abs=0.1)
    assert [w.deviation for w in weights] == pytest.approx([1.0, 5.0, 2.0], rel=0.05)
    a, useless, opposed = weights
    assert a.low > 0 and useless.low < 0 < useless.high and opposed.high < 0
    assert all(w.weight == pytest.approx(w.raw * w.deviation) for w in weights)


@pytest.mark.slow
def test_weight_interval_has_nominal_coverage():
    rng = np.random.default_rng(1)
    held = 0
    for _ in range(100):
        difference_NR = simulate_differences(rng, np.array([0.8, 0.1, 0.0]), count=200)
        weight = fit_objective_weights(["a", "b", "c"], difference_NR, make_distinct_prompts(200))[0]
        held += weight.low / weight.deviation <= 0.8 <= weight.high / weight.deviation
    assert 88 <= held <= 100


def make_differences(rng: np.random.Generator, weight_N: np.ndarray) -> np.ndarray:
    """Differences of one score [N, 1], of the one that is preferred, each pair with a weight of its own."""
    x_N = rng.normal(size=len(weight_N))
    return np.where(rng.random(len(x_N)) < expit(weight_N * x_N), x_N, -x_N)[:, None]


@pytest.mark.slow
def test_weight_interval_is_clustered_by_prompt():
    rng = np.random.default_rng(2)
    overall = fit_objective_weights(
        ["a"], make_differences(rng, 0.5 + rng.normal(size=20_000)), make_distinct_prompts(20_000)
    )[0].weight
    prompts, held, independent = [f"p{i}" for i in range(30) for _ in range(28)], 0, 0
    for _ in range(100):
        difference_N1 = make_differences(rng, np.repeat(0.5 + rng.normal(size=30), 28))
        by_prompt, by_pair = (
            fit_objective_weights(["a"], difference_N1, of)[0] for of in (prompts, make_distinct_prompts(840))
        )
        held += by_prompt.low <= overall <= by_prompt.high
        independent += by_pair.low <= overall <= by_pair.high
    assert held >= 90 and independent < 75


def test_cross_validation_groups_by_prompt():
    x_NR = np.array([[1.0], [1.0], [1.0], [-1.0], [-1.0], [1.0], [2.0], [-3.0]])
    prompts = ["p", "p", "p", "p", "q", "q", "r", "r"]
    sum_N = cross_validate(["a"], x_NR, prompts)
    without_p = fit_objective_weights(["a"], x_NR[4:], prompts[4:])[0].raw
    assert sum_N[:4].tolist() == pytest.approx([without_p, without_p, without_p, -without_p])
    without_r = fit_objective_weights(["a"], x_NR[:6], prompts[:6])[0].raw
    assert sum_N[6:].tolist() == pytest.approx([2 * without_r, -3 * without_r])
    with pytest.raises(DataError, match="held-out pairs of 1 prompts, but at least 2 are needed"):
        cross_validate(["a"], x_NR[:2], ["p", "p"])


def test_weights_without_finite_optimum_are_rejected():
    with pytest.raises(DataError, match="linearly separable"):
        fit_objective_weights(["a"], np.array([[1.0], [2.0], [0.5]]), make_distinct_prompts(3))
    with pytest.raises(DataError, match="b: all pairs have equal scores"):
        fit_objective_weights(["a", "b"], np.array([[1.0, 0.0], [-1.0, 0.0]]), make_distinct_prompts(2))


def test_linear_preference_matches_refitting_without_shared_samples():
    rng = np.random.default_rng(0)
    feature_MD = rng.normal(size=(40, 30))
    pairs = [tuple(rng.permutation(40)[:2]) for _ in range(40)] * 2  # two people vote alike
    difference_ND = np.array([feature_MD[winner] - feature_MD[loser] for winner, loser in pairs])
    penalty_DD = 3 * np.linalg.norm(difference_ND, axis=1).mean() ** 2 * np.eye(30)

    def fit(rows_ND):
        return np.linalg.solve(rows_ND.T @ rows_ND + penalty_DD, rows_ND.sum(axis=0))

    is_right = []
    for pair, difference_D in zip(pairs, difference_ND, strict=True):
        is_unrelated = [set(pair).isdisjoint(other) for other in pairs]
        is_right.append(difference_D @ fit(difference_ND[is_unrelated]) > 0)
    weight_D, accuracy = fit_linear_preference(feature_MD, pairs)
    assert weight_D == pytest.approx(fit(difference_ND))
    assert accuracy == pytest.approx(np.mean(is_right))


@pytest.fixture(scope="module")
def brightness_model(tmp_path_factory):
    """A head that was trained to prefer bright images."""
    folder = tmp_path_factory.mktemp("models") / "bright"
    return folder, train_preference_model(
        make_brightness_preferences(), BRIGHT, folder, TOY_CONFIG, origin={"judge": "me"}
    )


def test_clip_head_learns_preferences(brightness_model):
    _, fitted = brightness_model
    assert fitted.accuracy.mean == 1.0 and fitted.accuracy.count == 40 - fitted.pairs >= 4


def test_features_are_computed_in_batches(tmp_path, monkeypatch):
    store = SampleStore(tmp_path)
    store.write_samples(1, 0, [make_image_sample("new", k, 20) for k in range(3)])
    calls = Mock()
    calls.read.side_effect = PngImageFile.__init__
    calls.encode.side_effect = lambda samples: torch.ones(len(samples), 2)
    calls.encode.text_features.return_value = torch.ones(3, 2)
    monkeypatch.setattr(PngImageFile, "__init__", lambda image, file: calls.read(image, file))
    compute_features(calls.encode, store.list_samples(1), batch_size=2)
    assert [name for name, _, _ in calls.mock_calls[:5]] == ["read", "read", "encode", "read", "encode"]


def test_preference_model_folder_loads_as_reward(brightness_model):
    folder, _ = brightness_model
    reward = build_reward(RewardConfig(name="preference", options={"path": str(folder)})).reward
    assert isinstance(reward, Reward) and reward.modality == "image"
    value_N = score_in_batches([make_image_sample("new", 0, 150), make_image_sample("new", 1, 20)], reward)
    assert value_N[0] > value_N[1]
    assert PreferenceReward(folder).name == "bright"
    preferences = make_brightness_preferences()
    samples = [s for p in split_by_prompt(preferences, TOY_CONFIG.held_out)[0] for s in (p.winner, p.loser)]
    assert PreferenceReward(folder).score(samples).mean().item() == pytest.approx(0.0, abs=1e-3)


def test_preference_model_has_gradients(brightness_model):
    check_gradients(PreferenceReward(brightness_model[0]), 32, within=0.05)


def test_training_is_deterministic(brightness_model, tmp_path):
    folder, _ = brightness_model
    train_preference_model(
        make_brightness_preferences(), BRIGHT, tmp_path / "again", TOY_CONFIG, origin={"judge": "me"}
    )
    assert (tmp_path / "again" / HEAD_FILE).read_bytes() == (folder / HEAD_FILE).read_bytes()


def test_manifest_describes_model(brightness_model):
    meta = PreferenceReward(brightness_model[0]).meta
    assert (meta["principle"], meta["labels"]) == (BRIGHT.model_dump(), {"judge": "me"})
    assert meta["encoder"] == {"model": "shapes", "pretrained": None}
    assert meta["held_out"]["mean"] == 1.0 and meta["fit"]["epochs"] == 30
    assert meta["scale"] > 0


def test_corrupt_or_missing_model_is_rejected(brightness_model, tmp_path):
    folder, _ = brightness_model
    with pytest.raises(WeightsError, match="is not a preference model: manifest.json is missing; `raftdiff preference"):
        PreferenceReward(tmp_path)
    copy = tmp_path / "copy"
    copy.mkdir()
    for file in folder.iterdir():
        (copy / file.name).write_bytes(file.read_bytes())
    data = bytearray((copy / HEAD_FILE).read_bytes())
    data[-1] ^= 1
    (copy / HEAD_FILE).write_bytes(data)
    with pytest.raises(WeightsError, match=f"{HEAD_FILE} is corrupt"):
        PreferenceReward(copy)


def test_nonfinite_loss_stops_training(tmp_path):
    preferences = [
        Preference(winner=p.winner, loser=p.loser, margin=math.inf) for p in make_brightness_preferences(prompts=3)
    ]
    with pytest.raises(TrainingError, match="not finite; lower --learning-rate"):
        train_preference_model(preferences, BRIGHT, tmp_path / "m", TOY_CONFIG)
    assert not (tmp_path / "m").exists()
    fit = PreferenceTrainingConfig(model="shapes", epochs=1, batch_size=8, margins=False)
    assert train_preference_model(preferences, BRIGHT, tmp_path / "m", fit).pairs > 0


def test_differences_are_winner_minus_loser():
    def score(samples):
        return torch.tensor([float(s.id[-2:]) for s in samples])

    pair = Preference(winner=make_image_sample("p", 7, 100), loser=make_image_sample("p", 3, 100))
    assert compute_score_differences(score, [pair]).tolist() == [4.0]


@pytest.fixture(scope="module")
def language_model(tmp_path_factory) -> Path:
    """One with absolute positions and without a padding token."""
    folder = tmp_path_factory.mktemp("language") / "model"
    model = make_tiny_language_model("gpt2").transformer
    model.config.pad_token_id = None
    model.save_pretrained(folder)
    make_tiny_tokenizer(pad=None).save_pretrained(folder)
    return folder


def make_text_preferences() -> list[Preference]:
    def make_text_sample(i: int, k: int, word: str) -> Sample:
        text = " ".join([WORDS[(i + k) % 3], word, "."])
        return Sample(id=f"0001-{i}-{k}-{word}", prompt=Prompt(text=f"c {i}"), seed=0, text=text)

    return [
        Preference(winner=make_text_sample(i, k, "good"), loser=make_text_sample(i, k, "bad"))
        for i in range(6)
        for k in range(4)
    ]


@pytest.mark.integration
@pytest.mark.parametrize("lora_rank", [None, 4])
def test_llm_preference_model_learns_and_loads_as_reward(language_model, tmp_path, lora_rank):
    fit = PreferenceTrainingConfig(
        model=str(language_model), lora_rank=lora_rank, epochs=8, learning_rate=0.02, batch_size=8
    )
    folder = tmp_path / "good"
    assert train_preference_model(make_text_preferences(), GOOD, folder, fit).accuracy.mean == 1.0
    winners, losers = ([getattr(p, side) for p in make_text_preferences()] for side in ("winner", "loser"))
    reward, plain = PreferenceReward(folder), RewardModel(folder)
    assert (reward.score(winners) > reward.score(losers)).all() and reward.modality == "text"
    assert torch.allclose(
        reward.score(winners), reward.meta["scale"] * (plain.score(winners) - reward.meta["mean"]), atol=1e-4
    )
    longer = replace(winners[0], text="a good b good c .")
    assert torch.allclose(reward.score([winners[0], longer])[0], reward.score(winners[:1]), atol=1e-4)
    assert not list(folder.glob("*.bin"))  # safetensors alone


@needs_gpu
def test_preference_model_on_gpu_matches_cpu(brightness_model):
    assert_scores_as_on_a_cpu(
        partial(PreferenceReward, brightness_model[0]),
        [make_image_sample("new", 0, 150), make_image_sample("new", 1, 20)],
    )


def test_interval_that_is_twice_too_wide_needs_four_times_the_pairs():
    weak = ObjectiveWeight(name="weak", weight=0.1, low=-0.9, high=1.1, deviation=1.0)
    strong = ObjectiveWeight(name="strong", weight=-0.5, low=-1.5, high=0.5, deviation=1.0)
    assert estimate_pair_factor([weak, strong]) == pytest.approx(4)
