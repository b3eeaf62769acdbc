"""Harm that a person sees at once: one pose, blank images, and prompts that are no longer followed."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import torch

from raftdiff.config.schema import PROMPT_CHECK
from raftdiff.core.reward import FOLLOWS_PROMPTS
from raftdiff.core.types import Prompt, Sample
from raftdiff.reporting.strengths import StrengthComparison, StrengthResult
from raftdiff.stages.distances import DistanceCollector
from raftdiff.verdict.diversity import compute_layout_distance, compute_signature, is_blank
from raftdiff.verdict.evaluation import AMONG_BEST, LAYOUT_DISTANCE, PROMPT_DISTANCE, list_best_seeds
from raftdiff.verdict.health import find_least_variety
from raftdiff.verdict.sequential import choose_next_look
from support.simulated_runs import SimulatedRun


def recolor(pattern: torch.Tensor, run: SimulatedRun) -> list[torch.Tensor]:
    """Return one pattern in a random color and contrast for each sample."""
    colors = run.rng.uniform(60, 195, (run.size, 3, 1, 1))
    contrasts = run.rng.uniform(0.2, 0.6, (run.size, 1, 1, 1))
    return list(torch.tensor(colors + contrasts * (pattern.numpy() - 128.0)).to(torch.uint8))


def test_layout_distance_ignores_color_contrast_and_the_horizon():
    left = torch.zeros(3, 32, 32)
    left[:, :, :16] = 100
    checks = (left - left.mT).abs()
    images = {"left": left, "brighter": 2 * left + 30, "sky": left + left.mT, "right": left.flip(-1), "checks": checks}
    prompt = Prompt(text="")
    signatures = {
        name: compute_signature(Sample(id="", prompt=prompt, seed=0, image=image.to(torch.uint8)))
        for name, image in images.items()
    }
    distances = [compute_layout_distance([signatures["left"], other], ["", ""]) for other in signatures.values()]
    assert distances == pytest.approx([0, 0, 0, 4, 2], abs=1e-4)


def test_one_pose_in_many_colors_is_a_collapse():
    run = SimulatedRun(prompts=1, seeds=32).add(clip=0)
    verdict = run.add(recolor(run.draw_images()[0], run), clip=2).verdict
    assert verdict.kind == "collapsed"
    assert "layout" in verdict.summary


def test_varied_subjects_between_one_sky_and_one_sea_are_no_collapse():
    run = SimulatedRun(prompts=1, seeds=32).add(clip=0)
    scene = torch.linspace(65, -65, 4)[:, None]
    verdict = run.add([(image + scene).to(torch.uint8) for image in run.draw_images(0.6)], clip=2).verdict
    assert verdict.kind == "healthy"
    assert "layout" not in verdict.summary


@pytest.mark.parametrize(("is_rewarded", "kind"), [(True, "healthy"), (False, "collapsed")])
def test_class_that_the_reward_asks_for_may_be_as_alike_as_in_the_base_model(is_rewarded, kind):
    run = SimulatedRun(prompts=1, seeds=36)
    pattern = run.draw_images(0.7)[0].float()

    def draw_class() -> list[torch.Tensor]:
        return [(pattern + image.float() - 128).to(torch.uint8) for image in run.draw_images(0.4)]

    images = [*draw_class()[:6], *run.draw_images()[6:]]
    is_in_class = np.arange(run.size) < 6
    run.add(images, clip=run.draw_scores(0, 0.1) + (is_in_class if is_rewarded else -1.0 * is_in_class))
    samples = [Sample(id=str(index), prompt=run.prompts[0], seed=0, image=image) for index, image in enumerate(images)]
    collector = DistanceCollector(samples, None)
    collector.add(samples)
    collector.gather()
    base = collector.add_best_statistics(run.reports[0].evaluations[0])
    run.reports[0] = replace(run.reports[0], evaluations=(base,))

    verdict = run.add(draw_class(), clip=2).verdict
    assert verdict.kind == kind
    assert ("vary less" in verdict.summary or "alike" in verdict.summary) == (not is_rewarded)


@pytest.mark.parametrize(
    ("prompts", "seeds", "count"), [(48, 3, 0), (48, 4, 2), (48, 8, 2), (6, 4, 2), (5, 4, 0), (1, 8, 4), (1, 36, 6)]
)
def test_best_seeds_are_taken_wherever_they_give_enough_pairs(prompts, seeds, count):
    run = SimulatedRun(prompts=prompts, seeds=seeds)
    images = run.draw_images()
    run.add(images, clip=np.tile(np.arange(seeds, dtype=float), prompts))
    samples = [Sample(id=str(n), prompt=run.prompts[n], seed=0, image=image) for n, image in enumerate(images)]
    expected = [index for index in range(run.size) if index % seeds >= seeds - count]
    assert sorted(list_best_seeds(samples, run.reports[0].evaluations[0])) == expected


def with_best_statistics(run: SimulatedRun, fraction: float) -> SimulatedRun:
    """Give the base model's best images a fraction of the variety of all its images."""
    [base] = run.reports[0].evaluations
    measures = {name: base.statistics[name] for name in (PROMPT_DISTANCE, LAYOUT_DISTANCE)}
    measures["diversity"] = base.metrics["diversity"].mean
    among_best = {AMONG_BEST + name: fraction * value for name, value in measures.items()}
    run.reports[0] = replace(run.reports[0], evaluations=(replace(base, statistics=base.statistics | among_best),))
    return run


@pytest.mark.parametrize(("gain", "next_seeds"), [(2, 4), (-2, None)])
def test_collapse_with_a_gain_takes_the_seeds_that_show_the_best_images_of_the_base_model(gain, next_seeds):
    run = SimulatedRun(seeds=2).add(clip=0)
    assert run.add(run.draw_images(0.4), clip=gain).verdict.kind == "collapsed"
    assert choose_next_look(run.config, "held-out", run.pair) == next_seeds


def test_collapse_against_the_best_images_takes_no_more_seeds():
    run = with_best_statistics(SimulatedRun(seeds=4).add(clip=0), 0.9)
    assert run.add(run.draw_images(0.4), clip=2).verdict.kind == "collapsed"
    assert choose_next_look(run.config, "held-out", run.pair) is None


@pytest.mark.parametrize(("fraction", "ratio"), [(0.8, 0.5), (1.2, 0.4)])
def test_loss_of_variety_names_its_standard(fraction, ratio):
    run = with_best_statistics(SimulatedRun().add(clip=0), fraction)
    pair = run.add(run.draw_images(0.4), clip=2).pair
    variety = find_least_variety(pair.aligned[0], pair.base[0])
    assert variety.ratio == pytest.approx(ratio, abs=0.03)
    assert ("best images" in variety.describe()) == (fraction < 1)


def test_prompts_that_become_alike_are_not_reported_as_the_diversity_of_the_table():
    run = SimulatedRun()

    def draw(spread: float) -> list[torch.Tensor]:
        colors = np.repeat(np.linspace(-spread, spread, run.size // 2), 2)
        return [(image + color).to(torch.uint8) for image, color in zip(run.draw_images(0.4), colors, strict=True)]

    message = run.add(draw(80), clip=0).add(draw(40), clip=2).verdict.message
    assert not run.exported.gains["diversity"].excludes_zero
    assert "diversity among all its samples" in message


@pytest.mark.parametrize(("shape", "expected"), [(0, True), (64, False)])
def test_artifacts_of_a_vae_are_blank_and_a_dim_small_object_is_not(shape, expected):
    image = torch.zeros(3, 32, 32, dtype=torch.uint8)
    image[2] = 30
    image[2, 4::5] = 72  # as the streaks in the toy model's empty dark images
    image[1, 12:16, 12:16] = shape
    assert is_blank(compute_signature(Sample(id="", prompt=Prompt(text=""), seed=0, image=image))) == expected


def with_blanks(run: SimulatedRun, count: int) -> list[torch.Tensor]:
    images = run.draw_images()
    for index in range(0, 4 * count, 4):
        images[index] = torch.zeros_like(images[index])
    return images


def test_open_loss_and_blank_images_are_in_the_first_sentence():
    run = SimulatedRun()
    run.meanings = {"oracle": FOLLOWS_PROMPTS}
    before = np.where(np.arange(run.size) % 6 == 5, 0.75, 1.0)
    after = np.where(np.arange(run.size) < 6, 0.0, before)
    verdict = run.add(clip=0, oracle=before).add(with_blanks(run, 4), clip=2, oracle=after).verdict
    assert not run.exported.gains["oracle"].excludes_zero
    assert verdict.summary == (
        "Use this LoRA with care: clip got better; it possibly follows prompts worse, by oracle (0.96 to 0.84); "
        "4 of 48 images are blank (base model: 0)."
    )
    assert "neither better nor worse" not in verdict.message


def test_open_loss_is_not_repeated_after_a_certain_one_with_its_meaning():
    run = SimulatedRun()
    run.meanings = {"oracle": FOLLOWS_PROMPTS, "vqa": FOLLOWS_PROMPTS}
    before = np.where(np.arange(run.size) % 6 == 5, 0.75, 1.0)
    after = np.where(np.arange(run.size) < 6, 0.0, before)
    summary = run.add(clip=0, vqa=0, oracle=before).add(clip=2, vqa=-2, oracle=after).verdict.summary
    assert "it follows prompts worse (vqa)" in summary
    assert "possibly" not in summary


def test_blank_images_of_the_base_model_are_not_blamed_on_the_lora():
    run = SimulatedRun()
    assert "blank" not in run.add(with_blanks(run, 4), clip=0).add(with_blanks(run, 6), clip=2).verdict.summary


@pytest.mark.parametrize(
    ("change", "start"),
    [
        (2, "Use this LoRA: "),
        (0, "Use this LoRA only if its images in the report look right"),
        (-0.7, "Use this LoRA if you accept the trade-off"),
        (-2, "Do not use this LoRA"),
    ],
)
def test_prompt_check_finds_harm_and_confirms_only_by_rising(change, start):
    run = SimulatedRun(prompts=96).add(clip=0, **{PROMPT_CHECK: 0}).add(clip=2, **{PROMPT_CHECK: change})
    assert run.verdict.summary.startswith(start)


def test_lora_that_ignores_other_prompts_is_recommended_only_for_its_own():
    other = SimulatedRun()
    other.meanings = {"oracle": FOLLOWS_PROMPTS}
    other.add(clip=0, oracle=0).add(clip=2, oracle=-2)
    verdict = SimulatedRun().add(clip=0, oracle=0).add(clip=2, oracle=0).finish("other-prompts", other).verdict
    assert verdict.summary.startswith("Use this LoRA only for prompts like those it was trained on")


def test_recommended_strength_has_the_highest_gain_without_harm():
    results = {}
    for strength, gain, oracle in [(0.2, 0.1, 0), (0.5, 1, 0), (0.8, 2, 0), (1.0, 3, -0.9)]:
        run = SimulatedRun().add(clip=0, oracle=0).add(clip=gain, oracle=oracle)
        results[strength] = StrengthResult(final={"held-out": run.pair}, verdict=run.verdict)
    assert StrengthComparison(config=run.config, results=results, report_path=Path()).recommended == 0.8


@pytest.mark.parametrize(("contrast", "is_named"), [(0.6, True), (1.0, False)])
def test_recommended_strength_names_its_loss_of_diversity(contrast, is_named):
    run = SimulatedRun().add(clip=0)
    run.add(run.draw_images(contrast), clip=2)
    results = {0.8: StrengthResult(final={"held-out": run.pair}, verdict=run.verdict)}
    comparison = StrengthComparison(config=run.config, results=results, report_path=Path())
    assert comparison.recommended == 0.8
    assert ("images vary less" in comparison.summary) == is_named
