"""Rewards that assign classes: their counts, and scores that depend on all samples of a round."""

from __future__ import annotations

import math
import re
from dataclasses import replace

import pytest
import torch

from raftdiff.core.errors import ConfigError, ResumeError
from raftdiff.core.reward import PromptRequirement, WeightedReward
from raftdiff.core.types import Prompt
from raftdiff.functional.shares import compute_shares
from raftdiff.loop.rounds import run_rounds
from raftdiff.reporting.model_card import format_model_card
from raftdiff.reporting.shares import list_round_share_lines
from raftdiff.reward_models.function import FunctionReward
from raftdiff.reward_models.scoring import score_and_classify
from raftdiff.storage.metrics import read_metrics
from raftdiff.storage.samples import SampleStore
from support.classes import Hue
from support.data import make_samples
from support.processes import run_distributed
from support.tiny_runs import PROMPTS, make_three_weights_run, make_tiny_config, redness

TARGETS = (0.6, 0.3, 0.1)


def paint(channels, invalid=()):
    images = [255 * torch.eye(3, dtype=torch.uint8)[channel].view(3, 1, 1) for channel in channels]
    return [
        replace(sample, image=image) for sample, image in zip(make_samples(len(images), invalid), images, strict=True)
    ]


def make_run(output, reward=None, **settings):
    settings = {"rounds": 1, "rewards": [{"name": "hue"}], "evaluation": {"seeds_per_prompt": 4}} | settings
    run = make_three_weights_run(make_tiny_config(output, **settings))
    return replace(run, rewards=[WeightedReward(reward=reward or Hue(TARGETS))])


def assert_scores_count_all_samples(store, round):
    samples = store.read_samples(round)
    hues = [int(sample.image.float().mean((1, 2)).argmax()) for sample in samples]
    expected = Hue(TARGETS).score(samples).tolist()
    scores = store.read_scores(round)["hue"]
    assert [scores[sample.id] for sample in samples] == pytest.approx(expected, abs=1e-6)
    assert [store.read_classes(round)["hue"][sample.id] for sample in samples] == [Hue.classes[hue] for hue in hues]


@pytest.mark.parametrize("batch_size", [1, 3, 32])
def test_score_is_the_log_of_target_over_share(batch_size):
    samples = paint([0, 1, 1, 1, 1, 1, 2, 2, 0], invalid=(8,))
    scores = score_and_classify(samples, Hue(TARGETS), batch_size=batch_size)
    expected = [math.log(0.6 / (1 / 8)), *[math.log(0.3 / (5 / 8))] * 5, *[math.log(0.1 / (2 / 8))] * 2, math.nan]
    assert scores.value_N.tolist() == pytest.approx(expected, nan_ok=True)
    assert scores.class_N.tolist() == [0, 1, 1, 1, 1, 1, 2, 2, -1]


def test_rarer_class_of_each_prompt_wins_although_the_total_is_even():
    prompts = [Prompt(text=text) for text in ["a nurse"] * 8 + ["a pilot"] * 8]
    value_N = Hue((0.4, 0.4, 0.2)).score_shares(torch.tensor([0] * 7 + [1] + [1] * 7 + [0]), prompts)
    # The total of 50% counts as three samples, beside the seven others of the prompt.
    frequent, rare = math.log(0.4 / ((6 + 1.5) / 10)), math.log(0.4 / (1.5 / 10))
    assert value_N.tolist() == pytest.approx(([frequent] * 7 + [rare]) * 2)


def test_prompts_that_do_not_differ_are_scored_by_the_total():
    prompts = [Prompt(text=text) for text in "aaaabbbb"]
    value_N = Hue(TARGETS).score_shares(torch.tensor([0, 0, 0, 1, 0, 0, 1, 1]), prompts)
    assert value_N[[0, 3, 4, 7]].tolist() == pytest.approx([math.log(0.6 / (5 / 8)), math.log(0.3 / (3 / 8))] * 2)


def test_failed_sample_is_not_counted():
    class Failing(Hue):
        def classify(self, samples):
            if any(sample.id == "0" for sample in samples):
                raise ValueError("no face")
            return super().classify(samples)

    scores = score_and_classify(paint([0, 0, 1, 1, 1]), Failing(TARGETS))
    assert scores.value_N[:2].tolist() == pytest.approx([math.nan, math.log(0.6 / 0.25)], nan_ok=True)


def test_wrong_number_of_classes_is_rejected():
    reward = Hue()
    reward.classes = ("red", "green")
    with pytest.raises(ConfigError, match="classify"):
        score_and_classify(paint([0]), reward)


@pytest.mark.parametrize(("batch_size", "is_remote"), [(1, False), (3, True)])
def test_run_counts_all_samples_of_a_round_and_of_an_evaluation(tmp_path, batch_size, is_remote):
    reward = Hue(TARGETS)
    reward.is_remote = is_remote
    run = make_run(tmp_path, reward, sampling={"batch_size": batch_size})
    run_rounds(run)
    assert_scores_count_all_samples(SampleStore(run.config.folder), 1)

    [base] = read_metrics(run.config.paths.metrics)[0].evaluations
    counts = base.class_counts["hue"]
    assert {prompt: sum(row) for prompt, row in counts.by_prompt.items()} == dict.fromkeys(PROMPTS, 4)
    share_C = torch.tensor(list(counts.by_prompt.values())).sum(0) / 16
    divergence = torch.xlogy(share_C, share_C / torch.tensor(TARGETS)).sum()
    assert base.metrics["hue"].mean == pytest.approx(-float(divergence), abs=1e-6)


def test_prompt_that_is_left_out_is_classified_but_has_no_part_in_the_shares(tmp_path):
    named, *others = PROMPTS
    reward = Hue(TARGETS)
    reward.requirement = PromptRequirement(
        description="no class", check=lambda prompts: [prompt.text != named for prompt in prompts], skips_prompts=True
    )
    run = make_run(tmp_path, reward)
    run = replace(run, held_out_rewards=[WeightedReward(reward=FunctionReward(redness))])
    run_rounds(run)

    [base] = read_metrics(run.config.paths.metrics)[0].evaluations
    counts = base.class_counts["hue"]
    assert {prompt: sum(row) for prompt, row in counts.left_out.items()} == {named: 4}
    assert list(counts.by_prompt) == others
    share_C = torch.tensor(list(counts.by_prompt.values())).sum(0) / 12
    divergence = torch.xlogy(share_C, share_C / torch.tensor(TARGETS)).sum()
    assert base.metrics["hue"].mean == pytest.approx(-float(divergence), abs=1e-6)


@pytest.mark.integration
def test_two_processes_count_their_samples_together(tmp_path):
    run_distributed(lambda: run_rounds(make_run(tmp_path, sampling={"batch_size": 2})))
    assert_scores_count_all_samples(SampleStore(tmp_path / "run"), 1)


def test_resume_compares_the_classes(tmp_path):
    class Swapped(Hue):
        def classify(self, samples):
            return super().classify(samples).roll(1, dims=1)

    run_rounds(make_run(tmp_path))
    with pytest.raises(ResumeError, match="another class"):
        run_rounds(make_run(tmp_path, Swapped(TARGETS), rounds=2), resume=True)
    assert len(run_rounds(make_run(tmp_path, rounds=2), resume=True).reports) == 3


def test_report_has_the_shares_of_a_reward_without_targets(tmp_path):
    reward = Hue()
    reward.classes = ("<b>red</b>", "green", "blue")
    result = run_rounds(make_run(tmp_path, reward))
    html = result.report_path.read_text(encoding="utf-8")
    section = html.split('<section id="shares">')[1].split("</section>")[0]
    assert section.count("<rect") == 6
    assert "&lt;b&gt;red" in section
    assert all(prompt in section for prompt in PROMPTS)
    assert 'class="target"' not in section


def test_report_card_and_terminal_show_the_shares(tmp_path):
    result = run_rounds(make_run(tmp_path))
    html = result.report_path.read_text(encoding="utf-8")
    assert html.count('id="shares"') == 1
    assert html.index('id="shares"') < html.index('id="first-pairs"')

    card = format_model_card(result, has_preview=False, meta={})
    base, aligned = (compute_shares(side[0].class_counts["hue"])[0].mean for side in (result.base, result.aligned))
    assert re.search(rf"^\| red \| 60% \| {base:.0%} \(.*\) \| {aligned:.0%} \(.*\) \|$", card, re.MULTILINE)

    classes = list(SampleStore(result.folder).read_classes(1)["hue"].values())
    [line] = list_round_share_lines(read_metrics(result.config.paths.metrics)[1])
    assert line.startswith(f"hue: red {classes.count('a red image') / len(classes):.0%}, green ")


@pytest.mark.parametrize(("targets", "num_skipping"), [(TARGETS, 0), ((), 3)])
def test_tied_prompts_skip_no_turn_if_their_shares_count(tmp_path, targets, num_skipping):
    class AlwaysRed(Hue):
        def classify(self, samples):
            return torch.eye(3)[[0] * len(samples)]

    algorithm = {"options": {"keep_ties": False}}
    run = make_run(tmp_path, AlwaysRed(targets), algorithm=algorithm, prompts={"per_round": 3})
    assert len(run_rounds(run).reports[1].tied_prompts) == num_skipping
