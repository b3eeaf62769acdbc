"""Gradients of rewards through the sampler: against finite differences, and in runs."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import pytest
import torch

from raftdiff.algorithms.reward_gradient import RewardGradient
from raftdiff.assembly.build import build
from raftdiff.assembly.checks import build_algorithm
from raftdiff.config.schema import AdapterConfig, RunConfig
from raftdiff.core.errors import ConfigError, TrainingError
from raftdiff.core.reward import Reward
from raftdiff.core.types import Prompt, Sample
from raftdiff.loop.rounds import run_rounds
from raftdiff.loop.run import Run
from raftdiff.pipelines.diffusion.policy import DiffusionPolicy
from raftdiff.reward_models.function import FunctionReward
from support import families, tiny_models
from support.rounding import assert_same, list_modules
from support.tiny_runs import Redness, copy_run, make_tiny_config, make_tiny_pipeline, read_exported_adapter, redness

pytestmark = pytest.mark.integration

SAMPLES = [
    Sample(id=str(seed), prompt=Prompt(text=text), seed=seed)
    for seed, text in enumerate(["a red circle", "a blue square"])
]


def make_perturbed_policy(
    family: str, *, steps: int = 3, rollout_steps: int | None = None, guidance: float = 2.0
) -> DiffusionPolicy:
    """A tiny pipeline with a LoRA that already changes its images."""
    policy = DiffusionPolicy(
        tiny_models.FAMILIES[family](),
        AdapterConfig(rank=2, targets="attention"),
        call_kwargs={"height": 16, "width": 16},
        num_inference_steps=steps,
        rollout_steps=rollout_steps,
        guidance_scale=guidance,
    )
    policy.check_run(RewardGradient(last_steps=1))
    generator = torch.Generator().manual_seed(0)
    with torch.no_grad():
        for parameter in policy.parameters():
            parameter += 0.05 * torch.randn(parameter.shape, generator=generator)
    return policy


def compute_slopes(policy: DiffusionPolicy, images: Callable[[], torch.Tensor], size: float) -> tuple[float, float]:
    """The slope of a random sum over the images in the direction of its gradient: by the gradient, and by a difference
    over this distance. Pixels near black and white, where images are clipped, are left out."""
    weights, generator = policy.parameters(), torch.Generator().manual_seed(1)
    with torch.no_grad():
        inside = (images() - 0.5).abs() < 0.4
    pattern = torch.randn(inside.shape, generator=generator).double() * inside
    gradient = torch.autograd.grad((images().double() * pattern).sum(), weights)
    norm = float(torch.cat([g.flatten() for g in gradient]).norm())
    values = []
    for step in (size / 2, -size):
        with torch.no_grad():
            for parameter, g in zip(weights, gradient, strict=True):
                parameter += step * g / norm
            values.append(float((images().double() * pattern).sum()))
    return norm, (values[0] - values[1]) / size


@pytest.mark.parametrize("family", ["sd-eps", "sd-v", "sd3"])
@pytest.mark.parametrize(("way", "guidance"), [("rollout", 2.0), ("one_step_rollout", 1.0)])
def test_gradient_matches_full_rollout(family: str, way: str, guidance: float):
    policy = make_perturbed_policy(family, guidance=guidance)
    for module in list_modules(policy.pipeline):
        module.double()  # a difference of two images in fp32 is mostly rounding, which depends on the processor
    policy.runner.prompts.reset()  # it has the empty prompt in fp32
    every = torch.tensor([3, 3])  # a leap over all steps starts from noise, which has no gradient
    exact, measured = compute_slopes(policy, lambda: getattr(policy, way)(SAMPLES, every)[0], 0.01)
    assert exact == pytest.approx(measured, rel=2e-3)  # the images themselves are rounded to fp32: 2e-4


@pytest.mark.parametrize("family", ["sd-eps", "sd3", "flux"])
def test_rollout_matches_sampling_and_truncates_backprop_per_row(family: str):
    policy = make_perturbed_policy(family)
    sampled = torch.stack([s.image for s in policy.sample([s.prompt for s in SAMPLES], [0, 1]) if s.image is not None])

    def gradients(last: list[int], row: int) -> torch.Tensor:
        images, kl_B = policy.rollout(SAMPLES, torch.tensor(last), with_kl=True)
        torch.testing.assert_close(images * 255, sampled.float(), atol=0.51, rtol=0)
        assert (kl_B > 0).all()
        parts = torch.autograd.grad(images[row].sum(), policy.parameters(), allow_unused=True)
        return torch.cat([part.flatten() for part in parts if part is not None])

    one, three = gradients([1, 1], 0), gradients([3, 3], 0)
    both = gradients([1, 3], 0), gradients([1, 3], 1)
    assert_same(both[0], one, 1e-3)
    assert_same(both[1], gradients([3, 3], 1), 1e-3)
    assert (one - three).norm() > 0.01 * three.norm()


@pytest.mark.parametrize("way", ["rollout", "one_step_rollout"])
def test_rollout_uses_rollout_steps(way: str):
    num_grad_steps_B = torch.tensor([1, 1])
    fewer, _ = getattr(make_perturbed_policy("sd-eps", rollout_steps=2), way)(SAMPLES, num_grad_steps_B)
    as_many, _ = getattr(make_perturbed_policy("sd-eps", steps=2), way)(SAMPLES, num_grad_steps_B)
    default, _ = getattr(make_perturbed_policy("sd-eps"), way)(SAMPLES, num_grad_steps_B)
    torch.testing.assert_close(fewer, as_many, atol=1e-4, rtol=0)
    assert (fewer - default).abs().mean() > 1e-3


@pytest.mark.parametrize("family", ["sd-eps", "sd3", "flux"])
def test_leap_predicts_image_from_current_or_renoised_latents(family: str):
    policy = make_perturbed_policy(family)
    whole, _ = policy.rollout(SAMPLES, torch.tensor([1, 1]))
    last, _ = policy.one_step_rollout(SAMPLES, torch.tensor([1, 1]))
    again, kl_N = policy.one_step_rollout(SAMPLES, torch.tensor([1, 1]), noisings=3, with_kl=True)
    assert again.shape == (6, *whole.shape[1:]) and kl_N.shape == (6,)
    assert not torch.equal(again[0], again[1])
    # the noise of the last step is low in the schedules of these models, except for flow matching in 3 steps
    assert (last - whole).abs().mean() < 0.01
    if not policy.schedule.is_flow_matching:
        assert (again - whole.repeat_interleave(3, 0)).abs().mean() < 0.1


@pytest.mark.parametrize("family", ["sd-eps", "sd3", "flux"])
@pytest.mark.parametrize("guidance", [1.0, 2.0])
def test_leap_computes_shared_step_once(family: str, guidance: float):
    policy = make_perturbed_policy(family, guidance=guidance)

    def first_row(last: list[int]) -> tuple[torch.Tensor, torch.Tensor, int]:
        before = policy.passes
        images, _ = policy.one_step_rollout(SAMPLES, torch.tensor(last))
        parts = torch.autograd.grad(images[0].sum(), policy.parameters(), materialize_grads=True)
        return images[0], torch.cat([part.flatten() for part in parts]), policy.passes - before

    apart, together = first_row([2, 3]), first_row([2, 2])
    assert_same(together[0], apart[0], 1e-3)
    assert_same(together[1], apart[1], 1e-3)
    if guidance == 1:
        assert (together[2], apart[2]) == (2 * (1 + 3), 2 * (2 + 3))


@pytest.mark.parametrize(
    ("way", "last", "calls"),
    [
        ("rollout", [1, 1], 3),
        ("rollout", [1, 2], 3 + 2),
        ("one_step_rollout", [2, 2], 2),
        ("one_step_rollout", [2, 3], 2 + 1),
    ],
)
def test_denoiser_is_recomputed_only_for_multi_step_backprop(way, last, calls):
    policy, seen = make_perturbed_policy("sd-eps", guidance=1.0), []
    policy.predictor.row_by_row = False  # measuring it takes a pass
    policy.denoiser.conv_in.register_forward_hook(lambda *_: seen.append(1))
    getattr(policy, way)(SAMPLES, torch.tensor(last))[0].sum().backward()
    assert len(seen) == calls


@pytest.mark.parametrize("family", ["sd-img2img", "sdxl-img2img", "sd3-img2img", "qwen-image-2.1"])
def test_last_step_gradient_survives_step_skipping_and_cache(family: str):
    policy = families.make_policy(family, num_inference_steps=5)
    samples = [Sample(id=str(i), prompt=prompt, seed=i) for i, prompt in enumerate(families.make_prompts(family)[:2])]

    def gradient(way: str, last: list[int]) -> torch.Tensor:
        images, _ = getattr(policy, way)(samples, torch.tensor(last))
        parts = torch.autograd.grad(images[0].sum(), policy.parameters(), materialize_grads=True)
        return torch.cat([part.flatten() for part in parts])

    on_its_own = gradient("one_step_rollout", [1, 5])  # a step that is computed again, outside of the pipeline's loop
    assert_same(gradient("one_step_rollout", [1, 1]), on_its_own, 5e-3)
    assert torch.cosine_similarity(gradient("rollout", [1, 5]), on_its_own, 0) > 0.99


def test_leap_is_rejected_if_pipeline_decodes_only_last_step():
    with pytest.raises(ConfigError, match="LatentConsistencyModelPipeline decodes only finished images"):
        families.make_policy("lcm").one_step_rollout(SAMPLES, torch.tensor([1, 1]))


# -- runs --------------------------------------------------------------------------------------------------------------


def run_of(output: Path, reward: Reward | None = None, **settings: Any) -> Run:
    """A run of the tiny pipeline towards red images."""
    training = {"learning_rate": 0.01, "schedule": "constant", "save_every_steps": 2}
    plain = {"algorithm": {"name": "reward-gradient"}, "training": training}
    plain |= {"evaluation": {"seeds_per_prompt": 4}}  # `redness` is a whole number, so small gains need a mean
    live = {"redness": reward or Redness()}
    return build(make_tiny_config(output, **plain | settings), pipeline=make_tiny_pipeline(), rewards=live)


def test_run_raises_reward_and_resume_is_exact(tmp_path: Path):
    whole = run_rounds(run_of(tmp_path / "whole"))
    first = whole.reports[1]
    assert whole.aligned[0].gains["redness"].low > 0
    assert first.requested == 0 and first.selected == 8  # prompts with seeds
    assert not (whole.folder / "samples").exists()
    assert "**Trained on:** redness" in (whole.lora_path / "README.md").read_text()
    assert {"reward", "loss"} <= first.training.keys() and "kl" not in first.training

    copy_run(whole.config, tmp_path / "stopped", until=1)
    resumed = run_rounds(run_of(tmp_path / "stopped"), resume=True)
    assert read_exported_adapter(resumed.folder) == read_exported_adapter(whole.folder)
    assert [r.training for r in resumed.reports] == [r.training for r in whole.reports]


def test_training_is_micro_batch_invariant(tmp_path: Path):
    options = {"variant": "alignprop", "last_steps": 2, "kl_weight": 0.1}
    settings = {"rounds": 1, "algorithm": {"name": "reward-gradient", "options": options}}
    adapters = []
    for size in (4, 1):
        run = run_of(tmp_path / str(size), training={"batch_size": 4, "steps": 1, "micro_batch_size": size}, **settings)
        adapters.append(run_rounds(run).reports[1].training)
    assert adapters[0] == pytest.approx(adapters[1], rel=1e-3)


# -- errors ------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("function", "words"),
    [
        (lambda images, prompts: images.mean(), r"returned a single number for \d images"),
        (lambda images, prompts: images.mean((2, 3)), "returned 1x3 for 1 images"),
        (lambda images, prompts: images.detach().mean((1, 2, 3)), "have no gradient"),
    ],
)
def test_reward_without_per_image_gradient_is_rejected(function: Callable, words: str, tmp_path: Path):
    class Mistaken(Redness):
        def score_with_gradients(self, images: torch.Tensor, prompts: Sequence[str]) -> torch.Tensor:
            return function(images, prompts)

    with pytest.raises(ConfigError, match=words):
        run_rounds(run_of(tmp_path, Mistaken()))


def test_nonfinite_gradients_are_skipped_until_third_stops_run(tmp_path: Path):
    class Spoiled(Redness):
        def score_with_gradients(self, images: torch.Tensor, prompts: Sequence[str]) -> torch.Tensor:
            return torch.nan * super().score_with_gradients(images, prompts)

    with pytest.raises(TrainingError, match="not finite 3 times in a row"):
        run_rounds(run_of(tmp_path, Spoiled()))


def test_nondifferentiable_reward_is_rejected_early(tmp_path: Path):
    with pytest.raises(ConfigError, match="redness has none: give it weight 0"):
        run_of(tmp_path, FunctionReward(redness, "redness"))
    changes = {"model": {"path": "nowhere"}, "algorithm": {"name": "reward-gradient"}}
    for reward, words in (
        ({"name": "jpeg"}, "jpeg has none"),
        ({"name": "image-stats", "options": {"metric": "edge-density"}}, "metric edge-density .* has no gradient"),
    ):
        with pytest.raises(ConfigError, match=words):
            build(make_tiny_config(tmp_path, rewards=[reward], **changes))


@pytest.mark.parametrize(
    ("settings", "words"),
    [
        ({"algorithm": {"options": {"last_steps": 21}}}, "at most the 20 sampling steps"),
        (
            {"sampling": {"rollout_steps": 5}, "algorithm": {"options": {"last_steps": 6}}},
            "at most the 5 sampling steps",
        ),
        ({"algorithm": {"options": {"last_steps": 2, "variant": "draft-lv"}}}, "must be 1 with variant: draft-lv"),
    ],
)
def test_incompatible_settings_are_rejected(settings: dict, words: str):
    settings["algorithm"] = {"name": "reward-gradient"} | settings.get("algorithm", {})
    with pytest.raises(ConfigError, match=words):
        build_algorithm(RunConfig.model_validate(settings))
