"""Policy gradients: the steps that led to better images become more likely, and nothing else is trained on."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import pytest
import torch
from diffusers import DPMSolverMultistepScheduler

from raftdiff.algorithms.policy_gradient import PolicyGradient, check_ratio
from raftdiff.assembly.checks import build_algorithm
from raftdiff.config.schema import RunConfig
from raftdiff.core.errors import ConfigError, TrainingError
from raftdiff.core.types import Batch, Example, Group, Phase, Prompt, Sample, ScoredSample, TrainingNoise, Trajectory
from raftdiff.functional.losses import dppo_loss, gaussian_kl
from raftdiff.functional.selection import group_relative_advantages
from raftdiff.loop.rounds import run_rounds
from raftdiff.pipelines.diffusion.schedule import gaussian_log_prob
from raftdiff.runtime.checks import CheckLog
from raftdiff.storage.samples import SampleStore
from support.algorithms import make_policy_gradient
from support.tiny_runs import (
    POLICY_GRADIENT,
    ThreeWeights,
    copy_run,
    make_pipeline_run,
    make_three_weights_run,
    make_tiny_config,
    make_tiny_pipeline,
    read_exported_adapter,
)

LOG_PROB = torch.tensor([-1.0, -2.0, -3.0, math.nan])


def make_group(text: str, *rewards: float | None) -> Group:
    """The samples of the prompt `text`, of trajectories whose last step has no density; the k-th is `text-k`."""
    prompt = Prompt(text=text)
    walk = Trajectory(states=torch.zeros(5, 2), times=torch.zeros(5), log_prob_T=LOG_PROB, noise_level=1.0)
    samples = [Sample(id=f"{text}-{k}", prompt=prompt, seed=k, trajectory=walk) for k in range(len(rewards))]
    scored = (ScoredSample(sample=s, scores={}, reward=reward) for s, reward in zip(samples, rewards, strict=True))
    return Group(prompt=prompt, samples=tuple(scored))


GROUPS = [
    make_group("a", 1.0, 2.0, 3.0),
    make_group("b", 5.0, 5.0, 5.0),
    make_group("c", 4.0, None, 8.0),
    make_group("d", None),
]


def select_rows(options: dict[str, Any], groups: Sequence[Group], *, round: int = 1, seed: int = 0) -> list[tuple]:
    examples = make_policy_gradient(**options).select(groups, round=round, seed=seed, phase=Phase(sampled_round=round))
    return [(example.sample.id, example.step, pytest.approx(example.weight)) for example in examples]


# -- advantages --------------------------------------------------------------------------------------------------------


def test_advantages_are_normalized_by_prompt_std():
    a, c = math.sqrt(1.5), 1.0  # 1 / sqrt(2 / 3), and 2 / 2
    expected = {"a-0": -a, "a-1": 0.0, "a-2": a, "b-0": 0.0, "b-1": 0.0, "b-2": 0.0, "c-0": -c, "c-2": c}
    assert group_relative_advantages(GROUPS, std_scope="group", eps=0.0) == pytest.approx(expected)


def test_advantages_normalized_by_round_std_use_prompt_means():
    deviation = math.sqrt(169 / 8 - (33 / 8) ** 2)  # of 1 2 3 5 5 5 4 8
    expected = {"a-0": -1.0, "a-1": 0.0, "a-2": 1.0, "b-0": 0.0, "b-1": 0.0, "b-2": 0.0, "c-0": -2.0, "c-2": 2.0}
    found = group_relative_advantages(GROUPS, std_scope="batch", eps=0.0)
    assert found == pytest.approx({name: value / deviation for name, value in expected.items()})


def test_std_floor_limits_advantages():
    almost = [make_group("a", 1.0, 1.0 + 1e-6)]
    assert group_relative_advantages(almost, std_scope="group", eps=0.0)["a-1"] == pytest.approx(1.0, rel=1e-6)
    assert group_relative_advantages(almost, std_scope="group", eps=1e-4)["a-1"] == pytest.approx(
        5e-7 / 1.005e-4, rel=1e-4
    )


def test_constant_rewards_give_zero_advantage_despite_rounding():
    for value in (0.1, 1 / 3, 1e9 + 0.3):
        found = group_relative_advantages([make_group("a", *[value] * 7)], std_scope="group", eps=0.0)
        assert list(found.values()) == [0.0] * 7
    assert group_relative_advantages([], std_scope="batch", eps=0.0) == {}


# -- selection ---------------------------------------------------------------------------------------------------------


def test_stochastic_steps_get_sample_advantage():
    a = math.sqrt(1.5)
    assert select_rows({"std_floor": 0.0}, GROUPS) == [
        *[("a-0", step, -a) for step in (0, 1, 2)],
        *[("a-2", step, a) for step in (0, 1, 2)],
        *[("c-0", step, -1.0) for step in (0, 1, 2)],
        *[("c-2", step, 1.0) for step in (0, 1, 2)],
    ]


def test_advantages_are_clipped():
    outlier = [make_group("a", *[0.0] * 99, 1.0)]
    weights = {weight.expected for _, _, weight in select_rows({"max_advantage": 2.0}, outlier)}
    assert max(weights) == 2.0 and min(weights) == pytest.approx(-0.01 / (math.sqrt(0.0099) + 1e-4))


def test_steps_per_sample_are_redrawn_per_sample_round_and_seed():
    def drawn(**place: int) -> list[tuple]:
        return [row[:2] for row in select_rows({"steps_per_sample": 2}, [make_group("a", *range(30))], **place)]

    first = drawn()
    assert first == drawn() and first != drawn(round=2) and first != drawn(seed=1)
    assert len(first) == len(set(first)) == 60 and {step for _, step in first} == {0, 1, 2}
    assert len({tuple(step for name, step in first if name == f"a-{k}") for k in range(30)}) == 3
    assert len(select_rows({"steps_per_sample": 4}, [make_group("a", 0.0, 1.0)])) == 6


def test_timestep_fraction_keeps_the_first_steps():
    rows = select_rows({"timestep_fraction": 0.4}, [make_group("a", 0.0, 1.0)])
    assert [step for _, step, _ in rows] == [0, 1, 0, 1]


def test_last_flow_matching_step_is_opt_in():
    """At SD 3.5's shift of 3 and 10 steps its deviation is .006, where the others have .23 to .74."""

    def steps(end: float, **options: Any) -> list[int | None]:
        times = torch.tensor([3.0, 2.0, 1.0, end])
        walk = Trajectory(states=torch.zeros(4, 2), times=times, log_prob_T=-torch.ones(3), noise_level=0.7)
        [one] = make_group("a", 1.0).samples
        sample = replace(one.sample, trajectory=walk)
        two = [replace(one, sample=replace(sample, id=str(k)), reward=float(k)) for k in range(2)]
        groups = [Group(prompt=one.sample.prompt, samples=tuple(two))]
        return [
            e.step
            for e in make_policy_gradient(**options).select(groups, round=1, seed=0, phase=Phase(sampled_round=1))[:3]
        ]

    assert steps(0.0) == [0, 1, 0]
    assert steps(0.0, last_step=True) == [0, 1, 2]
    assert steps(-1.0) == [0, 1, 2]  # DDIM, as DDPO
    assert steps(0.0, steps_per_sample=2) == [0, 1, 0]


# -- the loss ----------------------------------------------------------------------------------------------------------


class GaussianStepPolicy(ThreeWeights):
    """Whose images are one Gaussian step from noise, of deviation 1, around the color."""

    log_prob_rounding = 1e-5

    def sample(self, prompts, seeds, *, guidance_scale=None, noise_level=None) -> list[Sample]:
        samples = super().sample(prompts, seeds)
        return samples if noise_level is None else [self._with_trajectory(sample) for sample in samples]

    def _with_trajectory(self, sample: Sample) -> Sample:
        assert sample.latents is not None
        walk = Trajectory(
            states=torch.stack([torch.zeros(3, 2, 2), sample.latents]),
            times=torch.tensor([1.0, 0.0]),
            log_prob_T=self._density(sample.latents[None]).detach(),
            noise_level=1.0,
        )
        return replace(sample, trajectory=walk)

    def _density(self, x: torch.Tensor) -> torch.Tensor:
        return gaussian_log_prob(x, self.color[:, None, None], torch.ones(1, 1, 1, 1))

    def log_prob_and_kl(self, samples: Sequence[Sample], steps: Sequence[int]) -> tuple[torch.Tensor, torch.Tensor]:
        with torch.no_grad(), self.reference():
            reference = self.color[:, None, None].expand(len(samples), 3, 2, 2).clone()
        mean = self.color[:, None, None].expand(len(samples), 3, 2, 2)
        return self.log_prob(samples, steps), gaussian_kl(mean, reference, torch.ones(1, 1, 1, 1))[:, None]

    def log_prob(self, samples: Sequence[Sample], steps: Sequence[int]) -> torch.Tensor:
        assert set(steps) == {0}
        return self._density(torch.stack([s.latents for s in samples if s.latents is not None]))[:, None]


def make_walk_batch(policy: GaussianStepPolicy, *advantages: float, updates: int = 0) -> Batch:
    prompt, count = Prompt(text="a"), len(advantages)
    samples = policy.sample([prompt] * count, range(count), noise_level=1.0)
    return Batch(
        examples=[Example(sample=s, weight=a, step=0) for s, a in zip(samples, advantages, strict=True)],
        weight_B=torch.tensor(advantages),
        noise=TrainingNoise(eps=torch.zeros(count), quantile_B=torch.zeros(count), dropped_B=torch.zeros(count).bool()),
        updates=updates,
    )


@pytest.mark.parametrize("form", ["clipped", "score"])
def test_initial_gradient_matches_reinforce(form: Any):
    policy = GaussianStepPolicy()
    batch = make_walk_batch(policy, 1.5, -0.5)
    loss_B, metrics = make_policy_gradient(form=form).loss(policy, batch)
    if form == "clipped":
        assert loss_B.tolist() == pytest.approx([-1.5, 0.5])
    else:
        old = [s.trajectory.log_prob_T.item() for s in batch.samples if s.trajectory]
        assert loss_B.tolist() == pytest.approx([-1.5 * old[0], 0.5 * old[1]])
    loss_B.sum().backward()
    by_hand = sum(-a * s.latents.mean((1, 2)) / 3 for a, s in zip((1.5, -0.5), batch.samples, strict=True))
    assert policy.color.grad is not None
    torch.testing.assert_close(policy.color.grad, by_hand)
    assert metrics["ratio"].tolist() == pytest.approx([1.0, 1.0]) and metrics["clipped"].tolist() == [0.0, 0.0]
    assert set(metrics) == {"ratio", "ratio_change", "clipped"}


def test_clipped_ratio_has_no_gradient():
    policy = GaussianStepPolicy()
    batch = make_walk_batch(policy, *[1.0] * 5, updates=1)
    with torch.no_grad():
        policy.color += 0.1
    changes = [0.1 * float(s.latents.mean()) - 0.005 for s in batch.samples if s.latents is not None]
    less_likely, more_likely = 0, 4
    assert changes[less_likely] < -0.01 and changes[more_likely] > 0.01
    loss_B, metrics = make_policy_gradient(clip=0.01).loss(policy, batch)
    assert metrics["ratio"].tolist() == pytest.approx([math.exp(change) for change in changes])
    assert metrics["ratio_change"].tolist() == pytest.approx(
        [abs(math.exp(change) - 1) for change in changes], abs=1e-6
    )
    assert metrics["clipped"].tolist() == [float(abs(math.exp(change) - 1) > 0.01) for change in changes]
    assert loss_B[more_likely].item() == pytest.approx(-1.01)
    assert loss_B[less_likely].item() == pytest.approx(-math.exp(changes[less_likely]))
    [gradient] = torch.autograd.grad(loss_B[more_likely], policy.color, retain_graph=True)
    assert gradient.tolist() == [0.0] * 3
    assert torch.autograd.grad(loss_B[less_likely], policy.color)[0].abs().sum() > 0


def test_kl_penalty_is_per_dimension_step_kl():
    """Of N(c, 1) to N(0, 1) it is c^2 / 2 for each, whatever was sampled, also where c is large."""
    policy = GaussianStepPolicy()
    with torch.no_grad():
        policy.color += 0.1
    batch = make_walk_batch(policy, *[1.0] * 4)
    plain_B, _ = make_policy_gradient().loss(policy, batch)
    loss_B, metrics = make_policy_gradient(kl_weight=3.0).loss(policy, batch)
    torch.testing.assert_close(loss_B - plain_B, 3.0 * metrics["kl"])
    assert metrics["kl"].tolist() == pytest.approx([0.005] * 4)
    [gradient] = torch.autograd.grad((loss_B - plain_B).mean(), policy.color)
    assert (gradient > 0).all()  # back towards the base


@pytest.mark.parametrize(
    ("advantage", "ratio", "step_kl", "slope"),
    [
        (2.0, 1.5, 0.2, 0.0),  # beyond the limit, and on its way further
        (-2.0, 0.5, 0.2, 0.0),
        (2.0, 0.5, 0.2, -1.0),  # on its way back
        (-2.0, 1.5, 0.2, 3.0),
        (2.0, 1.5, 0.05, -3.0),  # within the limit, however far its ratio is from 1
    ],
)
def test_flow_dppo_masks_diverging_steps(advantage, ratio, step_kl, slope):
    log_prob = torch.tensor([[math.log(ratio)]], requires_grad=True)
    one, every = torch.ones(1, 1), torch.ones(1, 1, dtype=torch.bool)
    loss_B, metrics = dppo_loss(log_prob, 0 * one, advantage * one, step_kl * one, every, max_step_kl=0.1)
    assert loss_B.item() == pytest.approx(-advantage * ratio)
    [gradient] = torch.autograd.grad(loss_B.sum(), log_prob)
    assert gradient.item() == pytest.approx(slope)
    assert metrics["clipped"].item() == float(slope == 0) and metrics["step_kl"].item() == pytest.approx(step_kl)


class DivergingPolicy(GaussianStepPolicy):
    """Its step has a std of 1, and began at the color 0."""

    def log_prob_and_step_kl(self, samples: Sequence[Sample], steps: Sequence[int]) -> tuple[torch.Tensor, ...]:
        step_kl = (self.color.square().mean() / 2).expand(len(samples), 1)
        return self.log_prob(samples, steps), step_kl


def test_irreproducible_noise_stops_run():
    policy = DivergingPolicy()
    batch = make_walk_batch(policy, 1.0)
    policy.log_prob_and_step_kl = lambda *_: (policy.log_prob(*_), torch.ones(1, 1))
    with pytest.raises(TrainingError, match=r"KL of 1.0e\+00.*set form: clipped"):
        make_policy_gradient(form="divergence").loss(policy, batch)


def test_off_policy_samples_are_rejected():
    policy = GaussianStepPolicy()
    batch = make_walk_batch(policy, 1.0, -1.0)
    with torch.no_grad():
        policy.color += 1e-3
    with pytest.raises(TrainingError, match=r"differs from 1 by .*rounding explains.*EMA.*guidance_scale"):
        make_policy_gradient().loss(policy, batch)
    make_policy_gradient().loss(policy, replace(batch, updates=1))
    policy.log_prob_rounding = 0.1  # a lower precision
    make_policy_gradient().loss(policy, batch)
    policy.color.data[0] = math.nan
    with pytest.raises(TrainingError, match="differs from 1 by nan"):
        make_policy_gradient().loss(policy, batch)


def test_ratio_mismatch_warns_once_without_strict_checks(caplog):
    with CheckLog().activate(strict=False):
        for _ in range(2):
            check_ratio(torch.tensor([[1.5]]).log(), torch.zeros(1, 1), torch.tensor([[True]]), 0.25)
    assert caplog.text.count("differs from 1 by 5.0e-01") == 1


@pytest.mark.parametrize(("tokens", "off"), [(100, 0), (100, 10), (100, 11), (8, 1)])
def test_token_ratio_mismatch_warns_then_stops_above_one_tenth(tokens, off, caplog):
    old_BT, mask_BT = torch.full((2, tokens), -1.0), torch.ones(2, tokens, dtype=torch.bool)
    mask_BT[1] = False  # a row of padding hides nothing
    log_prob_BT = old_BT.clone()
    log_prob_BT[0, :off] += math.log(1.5)
    if off > tokens / 10:
        with pytest.raises(TrainingError, match=r"differs from 1 by 5\.0e-01, but rounding explains at most 2e-01"):
            check_ratio(log_prob_BT, old_BT, mask_BT, 0.25)
        return
    check_ratio(log_prob_BT, old_BT, mask_BT, 0.25)
    assert ("10 of 100 probability ratios differ from 1 by up to 5.0e-01" in caplog.text) == (off > 0)


# -- runs --------------------------------------------------------------------------------------------------------------


def train_walk(tmp_path, policy: GaussianStepPolicy, options: dict[str, Any], **settings: Any):
    config = make_tiny_config(tmp_path, algorithm={"name": "policy-gradient", "options": options}, **settings)
    return run_rounds(make_three_weights_run(config, policy=policy))


@pytest.mark.integration
@pytest.mark.parametrize(
    ("options", "training"),
    [
        ({"clip": 0.1}, {"steps": None, "epochs": 3, "batch_size": 8}),
        ({"form": "score"}, {"steps": 1, "batch_size": 64}),
        ({"clip": 0.1, "kl_weight": 0.1, "std": "batch"}, {"steps": 4, "batch_size": 16}),
    ],
)
def test_run_raises_reward(tmp_path, options, training):
    policy = GaussianStepPolicy()
    sampling = {"samples_per_prompt": 8}
    result = train_walk(tmp_path, policy, options, rounds=6, sampling=sampling, training=training)
    assert result.aligned[0].gains["redness"].low > 10  # of 255
    assert policy.color[0] > 0 > policy.color[2]
    assert all("ratio" in report.training for report in result.reports[1:])


@pytest.mark.integration
def test_pipeline_resume_is_exact(tmp_path):
    whole = run_rounds(make_pipeline_run(make_tiny_config(tmp_path / "whole", **POLICY_GRADIENT)))
    first, second = whole.reports[1:]
    selection = SampleStore(whole.folder).read_selection(1)
    assert first.selected == len(selection) == 2 * len({example.sample.id for example in selection})
    assert first.training["steps"] == math.ceil(first.selected / 4)
    assert first.training["ratio"] == pytest.approx(1, abs=0.1)
    assert second.training["kl"] > 0 and second.training["ratio_change"] > 0
    cost = {stage.stage: stage.passes for stage in first.costs}
    assert cost["sample"] == 4 * 2 * 3 * 2  # x steps of a trajectory x (with and without the prompt)
    assert cost["train"] == first.selected * 2 * (3 + 1)  # there and back, and the base model
    [sample, *_] = SampleStore(whole.folder).read_samples(1)
    assert sample.trajectory is not None and sample.trajectory.guidance_scale == 3.0

    resumed = run_rounds(make_pipeline_run(copy_run(whole.config, tmp_path / "stopped", until=1)), resume=True)
    assert read_exported_adapter(resumed.folder) == read_exported_adapter(whole.folder)
    assert [r.training for r in resumed.reports] == [r.training for r in whole.reports]


@pytest.mark.integration
def test_toy_model_default_scheduler_is_rejected_early(tmp_path):
    pipeline = make_tiny_pipeline()
    pipeline.scheduler = DPMSolverMultistepScheduler.from_config(pipeline.scheduler.config)
    with pytest.raises(ConfigError, match="set model.scheduler to DDIMScheduler"):
        make_pipeline_run(make_tiny_config(tmp_path, **POLICY_GRADIENT), pipeline=pipeline)
    assert not (tmp_path / "run").exists()


# -- errors ------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("settings", "options", "words"),
    [
        ({"sampling": {"rollout_steps": 5}}, {"steps_per_sample": 6}, "at most the 5 sampling steps"),
        ({"sampling": {"trajectory_sampler": "cps"}}, {"last_step": True}, "last_step must be false"),
        ({"training": {"ema_decay": 0.9}}, {}, "ema_decay must be 0"),
        ({"adapter": {"dropout": 0.1}}, {}, "dropout must be 0"),
        ({"training": {"steps": 2}}, {"form": "score"}, "training.steps must be 1"),
    ],
)
def test_off_policy_settings_are_rejected(settings, options, words: str):
    algorithm = settings.pop("algorithm", {}) | {"name": "policy-gradient", "options": options}
    with pytest.raises(ConfigError, match=words):
        build_algorithm(RunConfig.model_validate(settings | {"algorithm": algorithm}))


def test_algorithm_is_registered_and_requires_trajectories():
    config = RunConfig.model_validate({"algorithm": {"name": "policy-gradient", "options": {"noise_level": 0.7}}})
    algorithm = build_algorithm(config)
    assert isinstance(algorithm, PolicyGradient) and algorithm.noise_level == 0.7
    assert make_policy_gradient().noise_level == 1.0
