"""RAFT's baseline for images: which samples it pairs, and that selecting at random has no expected gradient."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import nullcontext
from dataclasses import replace
from functools import partial
from unittest.mock import Mock

import pytest
import torch
from pydantic.dataclasses import dataclass

from raftdiff.algorithms.raft import Raft
from raftdiff.assembly.build import build
from raftdiff.assembly.checks import build_algorithm
from raftdiff.assembly.resolve import resolve
from raftdiff.config.schema import RunConfig
from raftdiff.core.algorithm import Algorithm
from raftdiff.core.errors import ConfigError
from raftdiff.core.types import Batch, Example, Group, Phase, Prompt, Sample, ScoredSample
from raftdiff.runtime.processes.sharding import swap_parameters
from support.algorithms import make_raft
from support.tiny_runs import PROMPTS, Denoiser, Redness, make_pipeline_run, make_tiny_config, make_tiny_pipeline


def select(raft: Raft, rewards: Sequence[float | None], round: int = 1) -> list[Example]:
    prompt = Prompt(text="a red circle")
    scored = [
        ScoredSample(sample=Sample(id=str(k), prompt=prompt, seed=k), scores={}, reward=reward)
        for k, reward in enumerate(rewards)
    ]
    groups = [Group(prompt=prompt, samples=tuple(scored))]
    return raft.select(groups, round=round, seed=0, phase=Phase(sampled_round=round))


def select_pairs(raft: Raft, rewards: Sequence[float | None], round: int = 1) -> list[tuple[int, int]]:
    examples = select(raft, rewards, round)
    return [(example.sample.seed, example.others[0].sample.seed) for example in examples]


@pytest.mark.parametrize(
    ("keep", "rewards", "pairs"),
    [
        (1, [0.2, 0.9, -1.0, 0.5], [(1, 2)]),
        (2, [0.2, 0.9, -1.0, 0.5], [(1, 2), (3, 0)]),
        (3, [0.2, 0.9, -1.0, 0.5], [(1, 2), (3, 2), (0, 2)]),
        (1, [None, 0.9, None, 0.5], [(1, 3)]),  # failed
        (1, [None, 0.9, None, None], []),
        (1, [0.5, 0.5, 0.5, 0.5], []),
    ],
)
def test_best_samples_are_paired_with_the_worst(keep, rewards, pairs):
    assert select_pairs(make_raft(baseline=True, keep=keep), rewards) == pairs


def test_pairs_are_weighted_by_their_gap():
    examples = select(make_raft(baseline=True, keep=2), [12.0, 18.0, 10.0, 14.0])
    assert [example.weight for example in examples] == [1.0, 0.25]


def test_random_pairs_do_not_depend_on_the_rewards():
    raft = make_raft(baseline=True, selection="random")
    rising = [select_pairs(raft, [0, 1, 2, 3], round) for round in range(40)]
    falling = [select_pairs(raft, [3, 2, 1, 0], round) for round in range(40)]
    assert rising == falling
    assert {loser for [(_, loser)] in rising} == {0, 1, 2, 3}


@pytest.mark.parametrize(("reference_weight", "loser_target"), [(0.0, -1.0), (0.25, -1.5)])
def test_loss_matches_hand_computed_values(reference_weight, loser_target):
    policy = Denoiser()  # predicts its color, and its target is the sample
    policy.color.data.fill_(1.5)
    prompt = Prompt(text="a red circle")
    winner, loser = (Sample(id="", prompt=prompt, seed=0, latents=torch.full((3, 2, 2), x)) for x in (4.0, 3.0))
    examples = [Example(sample=winner), Example(sample=winner, others=(Example(sample=loser),))]
    batch = Batch(
        examples=examples,
        weight_B=torch.tensor([1.0, 2.0]),
        noise=policy.draw_noise([winner, winner], torch.Generator()),
        updates=1,
        use_old_policy=partial(swap_parameters, policy.parameters(), [torch.ones(3)]),
    )
    loss_B, _ = make_raft(baseline=True, reference_weight=reference_weight).loss(policy, batch)
    # The loser's target is 3 mirrored between the old prediction 1 and the reference's 0. The first has no loser.
    assert loss_B.tolist() == [2.5**2, 2 * (2.5**2 + (1.5 - loser_target) ** 2)]


def test_first_step_takes_the_old_prediction_from_its_own_pass():
    policy = Denoiser()
    policy.color.data.fill_(1.5)
    prompt = Prompt(text="a red circle")
    winner, loser = (Sample(id="", prompt=prompt, seed=0, latents=torch.full((3, 2, 2), x)) for x in (4.0, 3.0))
    use_old_policy = Mock(side_effect=nullcontext)
    first = Batch(
        examples=[Example(sample=winner, others=(Example(sample=loser),))],
        weight_B=torch.ones(1),
        noise=policy.draw_noise([winner], torch.Generator()),
        updates=0,
        use_old_policy=use_old_policy,
    )

    def compute_gradient(batch: Batch) -> torch.Tensor:
        loss_B, _ = make_raft(baseline=True).loss(policy, batch)
        return torch.autograd.grad(loss_B.sum(), policy.color)[0]

    gradient = compute_gradient(first)
    use_old_policy.assert_not_called()
    torch.testing.assert_close(gradient, compute_gradient(replace(first, updates=1)))
    use_old_policy.assert_called_once()


@pytest.mark.integration
@pytest.mark.parametrize("baseline", [True, False])
def test_gradient_of_random_selection_is_zero_only_with_the_baseline(tmp_path, baseline):
    policy = make_pipeline_run(make_tiny_config(tmp_path, sampling={"guidance_scale": 5.0})).policy
    first, second = policy.sample([Prompt(text=PROMPTS[0])] * 2, [0, 1])
    noise = replace(policy.draw_noise([first], torch.Generator().manual_seed(0)), dropped_B=torch.tensor([False]))
    gradients = []
    for winner, loser in ((first, second), (second, first)):  # equally likely
        example = Example(sample=winner, others=(Example(sample=loser),) if baseline else ())
        loss_B, _ = make_raft(baseline=baseline).loss(
            policy, Batch(examples=[example], weight_B=torch.ones(1), noise=noise, updates=0)
        )
        parts = torch.autograd.grad(loss_B.sum(), policy.parameters())
        gradients.append(torch.cat([part.flatten() for part in parts]))
    bias = float(sum(gradients).norm() / gradients[0].norm())
    assert bias < 1e-3 if baseline else bias > 0.5


@pytest.mark.parametrize(
    ("settings", "baseline"),
    [
        ({}, True),
        ({"algorithm": {"options": {"baseline": False}}}, False),
        ({"model": {"modality": "text"}}, False),
        ({"algorithm": {"teacher": "shapes"}}, False),
        ({"algorithm": {"options": {"selection": "random", "keep": 8}}}, False),
    ],
)
def test_baseline_is_the_default_for_images(settings, baseline):
    assert build_algorithm(RunConfig.model_validate(settings)).baseline is baseline


@pytest.mark.parametrize(
    ("sampling", "keep"), [({}, 2), ({"samples_per_prompt": 8}, 4), ({"samples_per_prompt": 3}, 1)]
)
def test_better_half_is_kept_by_default(sampling, keep):
    assert build_algorithm(RunConfig(sampling=sampling)).keep == keep


@pytest.mark.parametrize("algorithm", ["raft", "rest", "dpo", "nft"])
@pytest.mark.parametrize(("steps", "timesteps"), [(1, "sampler"), (8, "sampler"), (20, "balanced")])
def test_few_step_model_trains_at_its_own_timesteps(algorithm, steps, timesteps):
    config = resolve(RunConfig(algorithm=algorithm, sampling={"num_inference_steps": steps}))
    assert config.training.timesteps == timesteps


def test_recipe_fills_only_the_settings_that_are_left_open():
    default = resolve(RunConfig())
    assert (default.adapter.targets, default.training.epochs, default.training.caption_dropout) == ("all", 1, 0)
    assert resolve(default) == default

    training = {"steps": 5, "timesteps": "uniform", "caption_dropout": 0.1}
    explicit = RunConfig.model_validate({"adapter": {"targets": "attention"}, "training": training})
    assert resolve(explicit).adapter.targets == "attention"
    assert resolve(explicit).training.model_dump(include={*training, "epochs"}) == training | {"epochs": None}
    assert resolve(RunConfig.model_validate({"adapter": {"init_from": "lora"}})).adapter.targets is None


@pytest.mark.integration
@pytest.mark.parametrize(
    ("algorithm", "guidance_scale", "warns"),
    [
        ({"options": {"baseline": False}}, 5.0, True),
        ({"name": "rest"}, 5.0, True),
        ({"name": "rest"}, 1.5, False),
        ({"options": {"baseline": True}}, 5.0, False),
        ({"name": "dpo"}, 5.0, False),
    ],
)
def test_training_on_guided_samples_without_a_baseline_warns(tmp_path, caplog, algorithm, guidance_scale, warns):
    make_pipeline_run(make_tiny_config(tmp_path, algorithm=algorithm, sampling={"guidance_scale": guidance_scale}))
    assert ("without a baseline" in caplog.text) is warns


@dataclass(frozen=True, kw_only=True)
class PlainImitation(Algorithm):
    def loss(self, policy, batch):
        return policy.per_sample_loss(batch.samples, batch.noise), {}


@pytest.mark.integration
def test_any_algorithm_that_imitates_guided_samples_warns(tmp_path, caplog):
    algorithm = {"name": f"{__name__}:PlainImitation"}
    config = make_tiny_config(tmp_path, algorithm=algorithm, sampling={"guidance_scale": 5.0})
    build(config, pipeline=make_tiny_pipeline(), rewards={"redness": Redness()}, allow_code=True)
    assert "without a baseline" in caplog.text


@pytest.mark.parametrize("name", ["raft", "rest", "dpo", "nft", "policy-gradient", "reward-gradient"])
def test_no_default_imitates_images(name):
    assert not build_algorithm(RunConfig(algorithm=name)).imitates_samples


def test_loss_of_a_later_step_needs_the_old_weights():
    policy = Denoiser()
    sample = Sample(id="", prompt=Prompt(text="a"), seed=0, latents=torch.ones(3, 2, 2))
    batch = Batch(
        examples=[Example(sample=sample, others=(Example(sample=sample),))],
        weight_B=torch.ones(1),
        noise=policy.draw_noise([sample], torch.Generator()),
        updates=1,
    )
    with pytest.raises(ConfigError, match="Learner"):
        make_raft(baseline=True).loss(policy, batch)
