"""The optimizer loop, by hand: on a policy with two weights whose error is a square."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from contextlib import nullcontext
from copy import deepcopy
from pathlib import Path

import pytest
import torch

from raftdiff.config.schema import TrainingConfig
from raftdiff.core.errors import ConfigError, TrainingError, WeightsError
from raftdiff.core.policy import Policy
from raftdiff.core.types import Example, Prompt, Sample, TrainingNoise
from raftdiff.functional.round_size import compute_round_size
from raftdiff.training.batches import RoundBatches
from raftdiff.training.learner import Learner
from support.algorithms import make_learner, make_raft
from support.rounding import assert_same
from support.tiny_runs import ThreeWeights, make_three_weights_run, make_tiny_config


class LinearPolicy(Policy):
    """error = (w . x - noise)^2, with one number of noise a row; `memory` rows at once are all that fit."""

    modality = "image"

    def __init__(self, weight: Sequence[float] = (1.0, -1.0), *, memory: int = 1000, noisy: bool = False) -> None:
        self.weight = torch.nn.Parameter(torch.tensor(weight))
        self.passes = 0
        self.memory = memory
        self.noisy = noisy
        self.batches: list[list[str]] = []

    def sample(self, prompts, seeds, *, guidance_scale=None, noise_level=None):
        raise NotImplementedError

    def draw_noise(self, samples: Sequence[Sample], generator: torch.Generator) -> TrainingNoise:
        noise = torch.randn(len(samples), generator=generator) if self.noisy else torch.zeros(len(samples))
        return TrainingNoise(
            eps=noise, quantile_B=torch.zeros(len(samples)), dropped_B=torch.zeros(len(samples)).bool()
        )

    def per_sample_loss(self, samples: Sequence[Sample], noise: TrainingNoise) -> torch.Tensor:
        if len(samples) > self.memory:
            raise torch.OutOfMemoryError("no room")
        self.batches.append([s.id for s in samples])
        x_B2 = torch.stack([s.latents for s in samples if s.latents is not None])
        return (x_B2 @ self.weight - noise.eps).square()

    def parameters(self) -> list[torch.nn.Parameter]:
        return [self.weight]

    def reference(self):
        return nullcontext()

    def adapter_state(self) -> dict[str, torch.Tensor]:
        return {"weight": self.weight.detach().clone()}

    def load_adapter(self, state) -> None:
        with torch.no_grad():
            self.weight.copy_(state["weight"])

    def export(self, path: Path, metadata: Mapping[str, str] | None = None) -> None:
        raise NotImplementedError

    def fingerprint(self) -> str:
        return "linear"


def make_examples(*rows: tuple[float, float], weights: Sequence[float] | None = None) -> list[Example]:
    samples = [
        Sample(id=str(i), prompt=Prompt(text=""), seed=i, latents=torch.tensor(row).float())
        for i, row in enumerate(rows)
    ]
    return [Example(sample=s, weight=w) for s, w in zip(samples, weights or [1.0] * len(samples), strict=True)]


def make_trainer(policy: LinearPolicy, *, rounds: int = 1, **settings) -> Learner:
    return make_learner(
        policy,
        make_raft(),
        TrainingConfig(**{"learning_rate": 0.1, "weight_decay": 0.0, "max_grad_norm": 1e9} | settings),
        seed=3,
        rounds=rounds,
    )


SEVEN = make_examples((1, 0), (0, 1), (1, 1), (2, 0), (0, -2), (1, -1), (-1, 2), weights=[1, 2, 0.5, 1, 1, 3, 1])


def test_stub_implements_policy_protocol():
    assert isinstance(LinearPolicy(), Policy)


def test_loss_and_gradient_are_weighted_batch_means():
    # w = (1, -1): errors 1, 1, 4 for x = (1, 0), (0, 1), (2, 0); d error / d w = 2 (w.x) x
    policy = LinearPolicy()
    metrics = make_trainer(policy, batch_size=3, steps=1).train(
        make_examples((1, 0), (0, 1), (2, 0), weights=[1.0, 3.0, 0.5]), round=1
    )
    assert metrics["loss"] == pytest.approx((1 * 1 + 3 * 1 + 0.5 * 4) / 3)
    gradient = (1 * 2 * 1 + 0.5 * 2 * 2 * 2) / 3, 3 * 2 * -1 / 3
    assert metrics["gradient_norm"] == pytest.approx(math.hypot(*gradient))
    # The first step of Adam moves each weight by the learning rate against its gradient's sign.
    assert policy.weight.tolist() == pytest.approx([0.9, -0.9], abs=1e-5)


def test_gradient_norm_is_clipped():
    policy = LinearPolicy((1000.0, 0.0))
    make_trainer(policy, batch_size=1, steps=1, max_grad_norm=0.5).train(make_examples((1, 0)), round=1)
    free = LinearPolicy((1000.0, 0.0))
    loop = make_trainer(free, batch_size=1, steps=1, max_grad_norm=0.5)
    loop.train(make_examples((1, 0)), round=1)
    (moments,) = loop.optimizer.torch_optimizer.state.values()
    assert moments["exp_avg"].tolist() == pytest.approx([0.1 * 0.5, 0.0])  # (1 - beta_1) * gradient


def test_step_that_overflows_in_fp16_is_repeated_with_lower_loss_scale():
    expected = LinearPolicy()
    make_trainer(expected, batch_size=1, steps=1).train(make_examples((4, 0)), round=1)
    policy = LinearPolicy()
    policy.weight.register_hook(lambda gradient: gradient.half().float())
    loop = make_trainer(policy, batch_size=1, steps=1, precision="fp16")

    metrics = loop.train(make_examples((4, 0)), round=1)

    assert metrics["skipped_steps"] == 0
    assert metrics["gradient_norm"] == 32
    assert loop.gradients.scaler.get_scale() == 1024  # 32 * 2048 is above the largest fp16 number, 65504
    assert torch.equal(policy.weight, expected.weight)


def test_gradient_that_is_nan_at_any_loss_scale_is_skipped_and_keeps_scale():
    policy = LinearPolicy()
    policy.weight.register_hook(lambda gradient: gradient * torch.nan)
    loop = make_trainer(policy, batch_size=1, steps=1, precision="fp16")
    scale = loop.gradients.scaler.get_scale()

    metrics = loop.train(make_examples((4, 0)), round=1)

    assert metrics["skipped_steps"] == 1
    assert loop.gradients.scaler.get_scale() == scale


@pytest.mark.parametrize("micro_batch_size", [1, 2, 3, 4])
def test_gradient_accumulation_matches_full_batch(micro_batch_size):
    whole, parts = LinearPolicy(noisy=True), LinearPolicy(noisy=True)
    expected = make_trainer(whole, batch_size=4, epochs=2).train(SEVEN, round=1)
    found = make_trainer(parts, batch_size=4, epochs=2, micro_batch_size=micro_batch_size).train(SEVEN, round=1)
    assert found == pytest.approx(expected, rel=1e-5)
    assert_same(parts.weight, whole.weight)
    assert max(map(len, parts.batches)) == micro_batch_size


def test_epochs_reshuffle_and_visit_each_sample_once():
    policy = LinearPolicy()
    loop = make_trainer(policy, batch_size=3, epochs=4)
    assert loop.compute_round_size(len(SEVEN)).num_steps == 10  # 28 visits, 3 at a time
    metrics = loop.train(SEVEN, round=1)
    visits = [i for batch in policy.batches for i in batch]
    epochs = [visits[start : start + 7] for start in range(0, 28, 7)]
    assert len(visits) == 28 and all(sorted(epoch) == list("0123456") for epoch in epochs)
    assert len({tuple(epoch) for epoch in epochs}) == 4
    assert [len(batch) for batch in policy.batches] == [3] * 9 + [1]
    assert metrics["steps"] == 10


def test_partial_batch_averages_over_actual_size():
    policy = LinearPolicy()
    losses: list[float] = []
    make_trainer(policy, batch_size=2, epochs=1, learning_rate=1e-12).train(
        make_examples((1, 0), (1, 0), (1, 0)), round=1, after_step=lambda step, m: losses.append(m["loss"])
    )
    assert [len(batch) for batch in policy.batches] == [2, 1] and losses == pytest.approx([1.0, 1.0])


def test_steps_span_epochs_and_empty_set_has_none():
    policy = LinearPolicy()
    loop = make_trainer(policy, batch_size=3, steps=5)
    loop.train(SEVEN, round=1)
    assert [len(batch) for batch in policy.batches] == [3] * 5
    assert sorted([i for batch in policy.batches for i in batch][:7]) == list("0123456")
    assert loop.compute_round_size(0) == (0, 0, 3)
    assert loop.train([], round=2) == {"steps": 0.0, "skipped_steps": 0.0}


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ({"schedule": "constant"}, [1.0, 1.0, 1.0, 1.0]),
        ({"schedule": "linear"}, [1.0, 0.75, 0.5, 0.25]),
        ({"schedule": "cosine"}, [1.0, (1 + math.sqrt(0.5)) / 2, 0.5, (1 - math.sqrt(0.5)) / 2]),
        ({"schedule": "constant", "warmup_steps": 3}, [0.25, 0.5, 0.75, 1.0]),
        ({"schedule": "linear", "warmup_steps": 1}, [0.5, 0.75, 0.5, 0.25]),
    ],
)
def test_learning_rate_schedule_spans_rounds(settings, expected):
    loop = make_trainer(LinearPolicy(), rounds=2, batch_size=7, steps=2, **settings)
    rates: list[float] = []
    for round in (1, 2):
        loop.train(SEVEN, round=round, after_step=lambda step, m: rates.append(m["learning_rate"]))
    assert rates == pytest.approx([0.1 * factor for factor in expected])


def test_ema_matches_hand_computed_values():
    # The decay of step n is min(0.25, (1 + n) / (10 + n)): 2/11, 3/12, then 0.25.
    policy = LinearPolicy((1.0, 0.0))
    loop = make_trainer(policy, batch_size=1, steps=3, ema_decay=0.25)
    seen = [1.0]
    loop.train(make_examples((1, 0)), round=1, after_step=lambda step, m: seen.append(policy.weight[0].item()))
    mean = seen[0]
    for decay, weight in zip([2 / 11, 3 / 12, 0.25], seen[1:], strict=True):
        mean = decay * mean + (1 - decay) * weight
    trained = policy.weight.detach().clone()
    with loop.use_ema():
        assert policy.weight[0].item() == pytest.approx(mean, abs=1e-6)
        assert loop.policy.adapter_state()["weight"][0].item() == pytest.approx(mean, abs=1e-6)
    assert torch.equal(policy.weight, trained)
    assert loop.state()["ema"]["weight"][0].item() == pytest.approx(mean, abs=1e-6)


def make_nan_examples(*bad: int) -> list[Example]:
    return make_examples(*[(math.nan, 0) if i in bad else (1, i) for i in range(6)])


def test_nonfinite_gradient_step_is_skipped_and_counted():
    policy = LinearPolicy((1.0, 0.5))
    loop = make_trainer(policy, batch_size=1, epochs=1)
    weights = [policy.weight.tolist()]
    metrics = loop.train(
        make_nan_examples(2), round=1, after_step=lambda step, m: weights.append(policy.weight.tolist())
    )
    unmoved = [i for i in range(6) if weights[i] == weights[i + 1]]
    assert [policy.batches[i] for i in unmoved] == [["2"]]
    assert (metrics["steps"], metrics["skipped_steps"], loop.weights.num_updates) == (5, 1, 5)
    assert math.isfinite(metrics["loss"]) and math.isfinite(metrics["gradient_norm"])


def test_three_skipped_steps_stop_with_weights_unchanged():
    policy = LinearPolicy((1.0, 0.5))
    loop = make_trainer(policy, batch_size=1, epochs=1)
    with pytest.raises(TrainingError, match=r"round 1, step 2: the gradient was not finite 3 times in a row; set"):
        loop.train(make_nan_examples(*range(6)), round=1)
    assert policy.weight.tolist() == [1.0, 0.5] and not loop.optimizer.torch_optimizer.state


@pytest.mark.parametrize(
    ("settings", "num_examples", "size"),
    [
        ({}, 10, (2, 10, 8)),
        ({"epochs": 3}, 10, (4, 30, 8)),
        ({"epochs": 3, "steps": 5}, 10, (4, 30, 8)),
        ({"epochs": 3, "steps": 5}, 1000, (5, 40, 8)),
        ({"steps": 5}, 10, (5, 40, 8)),
        ({"steps": 5}, 0, (0, 0, 8)),
    ],
)
def test_training_ends_at_step_or_epoch_limit(settings, num_examples, size):
    assert compute_round_size(TrainingConfig(batch_size=8, **settings), num_examples, min_steps=16) == size


@pytest.mark.parametrize(
    ("settings", "num_examples", "size"),
    [
        ({}, 256, (32, 256, 8)),
        ({}, 96, (16, 96, 6)),
        ({"epochs": 8}, 4, (16, 32, 2)),
        ({}, 5, (5, 5, 1)),
        ({"batch_size": 8}, 32, (4, 32, 8)),
        ({"steps": 2}, 32, (2, 16, 8)),
        ({"learning_rate": 1e-4}, 32, (16, 32, 2)),
    ],
)
def test_default_batch_size_leaves_16_steps_to_follow_the_drift(settings, num_examples, size):
    assert compute_round_size(TrainingConfig(**settings), num_examples, min_steps=16) == size


@pytest.mark.parametrize(("num_examples", "sizes"), [(32, [8] * 4), (22, [5, 6, 5, 6]), (33, [6, 7, 6, 7, 7])])
def test_default_batches_are_even(num_examples, sizes):
    size = compute_round_size(TrainingConfig(), num_examples, min_steps=4)
    batches = RoundBatches(make_examples(*[(0, 0)] * num_examples), size, seed=0, round=1, by_prompt=False)
    assert [len(batches[index]) for index in range(len(batches))] == sizes
    assert sorted(row.sample.seed for index in range(len(batches)) for row in batches[index]) == [*range(num_examples)]


@pytest.mark.integration
def test_oom_halves_micro_batch_with_same_result(caplog):
    roomy, tight = LinearPolicy(noisy=True), LinearPolicy(noisy=True, memory=2)
    expected = make_trainer(roomy, batch_size=7, epochs=3).train(SEVEN, round=1)
    loop = make_trainer(tight, batch_size=7, epochs=3)
    assert loop.train(SEVEN, round=1) == pytest.approx(expected, rel=1e-5)
    assert_same(tight.weight, roomy.weight)
    assert loop.gradients.micro_batch_size == 1
    assert caplog.messages == [
        "out of memory with 7 samples at once (training.micro_batch_size); retrying with 3",
        "out of memory with 3 samples at once (training.micro_batch_size); retrying with 1",
    ]


@pytest.mark.integration
def test_oom_in_partial_batch_halves_actual_size():
    loop = make_trainer(LinearPolicy(memory=2), batch_size=32)
    loop.train(SEVEN, round=1)
    assert loop.gradients.micro_batch_size == 1  # 7, 3, 1


@pytest.mark.integration
@pytest.mark.parametrize(
    "full", [torch.OutOfMemoryError("no room"), RuntimeError("CUDA error: CUBLAS_STATUS_ALLOC_FAILED when calling")]
)
def test_oom_mid_batch_does_not_count_rows_twice(full: Exception):
    class Filling(LinearPolicy):
        def per_sample_loss(self, samples, noise):
            if len(self.batches) == 1 and len(samples) == 4:
                raise full
            return super().per_sample_loss(samples, noise)

    roomy, filling = LinearPolicy(noisy=True), Filling(noisy=True)
    expected = make_trainer(roomy, batch_size=8, steps=1).train(SEVEN, round=1)
    found = make_trainer(filling, batch_size=8, micro_batch_size=4, steps=1).train(SEVEN, round=1)
    assert found == pytest.approx(expected, rel=1e-5)
    assert_same(filling.weight, roomy.weight)


@pytest.mark.integration
def test_oom_at_batch_size_1_names_settings():
    with pytest.raises(ConfigError, match=r"\Aout of memory at batch size 1,.* \(training\.micro.*; set .*\Z"):
        make_trainer(LinearPolicy(memory=0), batch_size=4, steps=1).train(SEVEN, round=1)


@pytest.mark.parametrize("first_step", [1, 4, 6])
def test_resume_mid_round_is_exact(first_step):
    settings = {"batch_size": 3, "steps": 6, "ema_decay": 0.9, "schedule": "cosine", "warmup_steps": 4}
    whole = LinearPolicy(noisy=True)
    straight = make_trainer(whole, rounds=2, **settings)
    states = {}
    expected = straight.train(
        SEVEN, round=1, after_step=lambda step, m: states.setdefault(step, deepcopy(straight.state()))
    )
    again = LinearPolicy((9.0, 9.0), noisy=True)
    resumed = make_trainer(again, rounds=2, **settings)
    resumed.load_state(states[first_step])
    assert resumed.train(SEVEN, round=1, first_step=first_step) == expected
    assert resumed.train(SEVEN, round=2) == straight.train(SEVEN, round=2)
    for part, tensors in straight.state().items():
        for name, tensor in tensors.items():
            assert torch.equal(resumed.state()[part][name], tensor), (part, name)


def test_state_without_ema_is_rejected_by_ema_run():
    state = make_trainer(LinearPolicy()).state()
    with pytest.raises(WeightsError, match=r"training\.ema_decay to 0"):
        make_trainer(LinearPolicy(), ema_decay=0.9).load_state(state)


def test_step_depends_only_on_seed_round_and_index():
    first, second = LinearPolicy(noisy=True), LinearPolicy(noisy=True)
    make_trainer(first, batch_size=3, steps=2).train(SEVEN, round=5)
    other = make_trainer(second, batch_size=3, steps=2)
    torch.randn(100)  # whatever else draws numbers
    other.train(SEVEN, round=5)
    assert torch.equal(first.weight, second.weight)
    third = LinearPolicy(noisy=True)
    make_trainer(third, batch_size=3, steps=2).train(SEVEN, round=6)
    assert not torch.equal(first.weight, third.weight)


def test_balanced_steps_take_turns_in_the_bands_with_gradients_of_one_norm(tmp_path):
    bands = []
    norms = []

    class LossFallsWithNoise(ThreeWeights):
        def per_sample_loss(self, samples, noise):
            bands.append(set((4 * noise.quantile_B).long().tolist()))
            return 100 * 1e-6**noise.quantile_B * super().per_sample_loss(samples, noise)

    policy = LossFallsWithNoise()
    config = make_tiny_config(tmp_path, training={"timesteps": "balanced", "steps": 6})
    run = make_three_weights_run(config, policy=policy)
    learner = make_learner(policy, run.algorithm, run.config.training, seed=0)
    learner.optimizer.torch_optimizer.register_step_pre_hook(lambda *_: norms.append(float(policy.color.grad.norm())))
    learner.train([Example(sample=sample) for sample in policy.sample([Prompt(text="a fox")] * 4, range(4))], round=1)
    assert bands == [{0}, {1}, {2}, {3}, {0}, {1}]
    assert norms == pytest.approx([1.0] * 6, rel=1e-4)
