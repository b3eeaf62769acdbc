"""Following the advice of a verdict does what it promises."""

from __future__ import annotations

import re
from dataclasses import replace
from functools import reduce
from operator import getitem
from typing import Any

import pytest
import yaml

from raftdiff.assembly.resolve import resolve
from raftdiff.cli.main import parse_args
from raftdiff.config.schema import FullSize, RunConfig
from raftdiff.core.errors import SamplingError
from raftdiff.core.types import NON_FINITE_LATENTS, Phase, Prompt, Sample
from raftdiff.functional.preferences import choose_held_out_prompts
from raftdiff.functional.round_size import compute_round_size
from raftdiff.loop.rounds import run_rounds
from raftdiff.runtime.cost_tracker import count_training_passes
from raftdiff.storage.samples import SampleStore
from raftdiff.verdict.advice import format_settings, suggest_training_size
from raftdiff.verdict.validity import check_finite
from raftdiff.verdict.verdict import compute_run_verdict
from support.simulated_runs import SimulatedRun
from support.tiny_runs import make_pipeline_run, make_three_weights_run, make_tiny_config
from support.tiny_text import make_text_config, make_text_run


def follow(config: RunConfig, advice: str, name: str = "advised") -> RunConfig:
    """Return the configuration with the settings that the advice names."""
    settings = re.findall(r"`([\w.]+): ([^`]+)`", advice)
    assert settings
    values = config.model_dump(mode="json") | {"name": name}
    for key, text in settings:
        *sections, field = key.split(".")
        reduce(getitem, sections, values)[field] = yaml.safe_load(text)
    return RunConfig.model_validate(values)


def advise(config: RunConfig, run: SimulatedRun, **last_report: Any) -> str:
    """Return the advice for a run with these settings that had the evaluations of `run`."""
    *earlier, last = run.reports
    return compute_run_verdict(resolve(config), [*earlier, replace(last, **last_report)]).advice


def simulate(outcome: str) -> SimulatedRun:
    run = SimulatedRun(seeds=1)
    images = run.draw_images()
    score_N = run.draw_scores(0)
    run.add(images, clip=score_N, oracle=score_N)
    outcomes: dict[str, dict[str, Any]] = {
        "broken": {"norm": 2.0},
        "collapsed": {"outputs": run.draw_images(0.35), "clip": 2},
        "over-optimized": {"clip": 2, "oracle": -2},
        "worse": {"clip": -2},
        "unchanged": {"outputs": images},
        "too early": {"clip": 0},
        "no signal": {},
    }
    return run.add(**{"clip": score_N, "oracle": score_N} | outcomes[outcome])


@pytest.mark.integration
@pytest.mark.parametrize("training", [{"learning_rate": "auto", "target_drift": 1e-6}, {"learning_rate": 1e-3}])
def test_advice_changes_the_step_size_of_every_round(tmp_path, training):
    config = make_tiny_config(tmp_path, algorithm={"options": {"baseline": True}}, training=training | {"steps": 4})
    outcomes = ("broken", "over-optimized", "worse")
    advice = {advise(config, simulate(outcome)).partition(" To accept")[0] for outcome in outcomes}
    assert len(advice) == 1
    configs = [follow(config, advice.pop(), "smaller"), config, follow(config, advise(config, simulate("unchanged")))]
    runs = [run_rounds(make_pipeline_run(variant)).reports[1:] for variant in configs]
    for reports in zip(*runs, strict=True):
        # Each run has its own agreement, which scales the rate further.
        smaller, same, larger = (report.training["learning_rate"] / report.training["step_scale"] for report in reports)
        assert smaller < same < larger


@pytest.mark.parametrize(
    ("training", "expected"),
    [
        ({"target_drift": 0.1}, {"target_drift": 0.025, "learning_rate": "auto"}),
        ({"learning_rate": 1e-4}, {"learning_rate": 5e-5}),
        ({"learning_rate": 1e-4, "text_encoder_learning_rate": 1e-5}, {"text_encoder_learning_rate": 5e-6}),
        ({"optimizer": "prodigy"}, {"learning_rate": 0.5}),
        ({"optimizer": "prodigy", "learning_rate": 0.1}, {"optimizer": "adamw", "learning_rate": "auto"}),
    ],
)
def test_smaller_steps_are_valid_settings_for_each_kind_of_rate(tmp_path, training, expected):
    config = make_tiny_config(tmp_path, adapter={"text_encoders": True}, training={"learning_rate": "auto"} | training)
    with pytest.raises(SamplingError) as divergence:
        samples = [Sample(id="0", prompt=Prompt(text=""), seed=0, invalid_reason=NON_FINITE_LATENTS)]
        check_finite(samples, config, trained_rounds=1)
    for advice in (advise(config, simulate("broken")), str(divergence.value)):
        assert follow(config, advice).training.model_dump(include=set(expected)) == expected


def test_advised_steps_are_smaller_than_those_after_going_back(tmp_path):
    config = make_tiny_config(tmp_path, training={"learning_rate": 0.008})
    run = simulate("broken").add(clip=0, oracle=0, norm=2.0)
    advice = advise(config, run, phase=Phase(sampled_round=2, lr_scale=0.5))
    assert follow(config, advice).training.learning_rate == 0.002


@pytest.mark.parametrize("limits", [{"steps": 4}, {"steps": None}, {"steps": 4, "epochs": 1}])
def test_advice_does_not_rely_on_a_target_that_is_out_of_reach(tmp_path, limits):
    config = make_tiny_config(tmp_path, training={"learning_rate": "auto", "target_drift": 0.1} | limits)
    longer = follow(config, advise(config, simulate("unchanged"), training={"drift": 0.004}))
    assert (
        compute_round_size(resolve(longer).training, 8, min_steps=16).num_steps
        == 2 * compute_round_size(resolve(config).training, 8, min_steps=16).num_steps
    )
    smaller = follow(config, advise(config, simulate("broken"), training={"drift": 0.004}))
    assert smaller.training.target_drift == 0.001


def test_natural_gradient_is_advised_the_settings_that_act_on_it(tmp_path):
    training = {"learning_rate": "auto", "optimizer": "kfac"}
    config = resolve(make_tiny_config(tmp_path, training=training, algorithm={"options": {"baseline": True}}))
    longer = follow(config, advise(config, simulate("unchanged"), training={"drift": 0.0004}))
    assert longer.sampling.samples_per_prompt == 2 * config.sampling.samples_per_prompt
    milder = follow(config, advise(config, simulate("broken"), phase=Phase(sampled_round=2, kl_scale=2.0)))
    assert milder.algorithm.options["kl_weight"] == pytest.approx(4 * config.algorithm.options["kl_weight"])


def test_advised_diversity_accepts_few_right_answers(tmp_path):
    config = make_tiny_config(tmp_path)
    run = simulate("collapsed")
    assert compute_run_verdict(follow(config, advise(config, run)), run.reports).kind == "healthy"


@pytest.mark.integration
@pytest.mark.parametrize("limit", [{"rounds": 1}, {"budget": 1}])
def test_advice_to_continue_gets_past_what_ended_the_run(tmp_path, limit):
    config = make_tiny_config(tmp_path, training={"learning_rate": 1e-9}, **limit)
    reports = run_rounds(make_three_weights_run(config)).reports
    assert len(reports) == 2
    if config.budget:  # as large as one round
        config = config.model_copy(update={"budget": count_training_passes(reports)})
    advice = advise(config, simulate("too early"))
    evaluate, command = re.findall(r"`raftdiff (.+?)`", advice)
    assert parse_args(evaluate.split()).seeds > config.evaluation.seeds_per_prompt
    args = parse_args(command.split())
    assert str(args.folder) == str(config.folder)
    continued = follow(config, f"{advice} `rounds: {args.rounds}`", config.name)
    assert len(run_rounds(make_three_weights_run(continued), resume=True).reports) == 3


@pytest.mark.integration
def test_advice_names_python_calls_while_the_run_needs_user_objects(tmp_path):
    config = make_tiny_config(tmp_path, rounds=1)
    run_rounds(replace(make_three_weights_run(config), has_user_objects=True))
    evaluate, resume = re.findall(r"`(.+?)`", advise(config, simulate("too early")))
    call = f"raftdiff.evaluate_lora({str(config.folder)!r}, seeds_per_prompt=N, pipeline=..., rewards=...)"
    assert re.sub(r"(?<=prompt=)\d+", "N", evaluate) == call
    assert resume == "align(..., name='run', rounds=2, resume=True)"
    run_rounds(make_three_weights_run(config), resume=True)
    assert f"`raftdiff resume {config.folder} --rounds 2`" in advise(config, simulate("too early"))


@pytest.mark.integration
def test_advised_samples_widen_the_lead_of_the_best(tmp_path):
    config = make_tiny_config(tmp_path, rounds=1, combine="sum", prompts={"source": list(map(str, range(24)))})
    leads = []
    for variant in (config, follow(config, advise(config, simulate("no signal")))):
        rewards = run_rounds(make_three_weights_run(variant)).reports[1].rewards
        leads.append(rewards["best_of_group"] - rewards["reward"])
    assert leads[1] > leads[0]


@pytest.mark.integration
def test_advised_seeds_are_enough_for_a_single_prompt(tmp_path):
    config = make_tiny_config(tmp_path, rounds=1, prompts={"source": ["a fox"]}, evaluation={"seeds_per_prompt": 2})
    verdict = run_rounds(make_three_weights_run(config)).verdict
    assert "too small to tell" in verdict.message
    assert "too small" not in run_rounds(make_three_weights_run(follow(config, verdict.advice))).verdict.message


def test_advised_fraction_holds_out_enough_pairs():
    config = RunConfig(rewards=[], algorithm="sft", data={"path": "pairs", "eval_fraction": 0.05})
    run = SimulatedRun({}).add(right_pairs=(2, 4)).add(right_pairs=(3, 4))
    fraction = follow(config, advise(config, run)).data.eval_fraction
    assert len(choose_held_out_prompts(map(str, range(80)), fraction)) >= 30


@pytest.mark.integration
@pytest.mark.parametrize("sampling", [{}, {"sizes": [{"height": 16, "width": 16}]}])
def test_advised_size_is_trained_at(tmp_path, sampling):
    config = make_tiny_config(tmp_path, rounds=1, keep_samples="all", sampling=sampling, training={"steps": 1})
    advised = follow(config, format_settings(suggest_training_size(config, FullSize(height=24, width=32))))
    run_rounds(make_pipeline_run(advised))
    assert {sample.size for sample in SampleStore(advised.folder).list_samples(1)} == {(24, 32)}


def test_advised_guidance_scale_is_trained_at_and_chooses_the_round(tmp_path):
    config = make_tiny_config(tmp_path, rounds=1, evaluation={"guidance_scales": [1, 7.5]})
    reports = [
        replace(good, evaluations=(*good.evaluations, replace(bad.evaluations[0], guidance_scale=7.5)))
        for good, bad in zip(simulate("no signal").reports, simulate("broken").reports, strict=True)
    ]
    run = make_pipeline_run(follow(config, compute_run_verdict(config, reports).advice))
    assert run.policy.guidance_scale == 7.5
    assert run.config.evaluation.guidance_scales == [7.5]


@pytest.mark.integration
def test_advice_on_truncation_lets_more_texts_end(tmp_path):
    settings = {"rounds": 1, "sampling": {"samples_per_prompt": 16, "batch_size": 64}}
    settings |= {"training": {"steps": 8}, "evaluation": {"seeds_per_prompt": 16}}
    config = make_text_config(tmp_path, **settings)
    run = SimulatedRun(seeds=16, prompts=6)
    advice = advise(config, run.add(run.write_texts(), clip=0).add(run.write_texts("new"), clip=2, truncated=48))
    [added] = re.findall(r"add the reward `(\w+)`", advice)
    with_reward = make_text_config(tmp_path, name="short", rewards=["goodness", added], **settings)

    results = [run_rounds(make_text_run(variant)) for variant in (config, follow(config, advice), with_reward)]
    plain, longer, shorter = (result.aligned[0].metrics["truncated"].mean for result in results)
    assert results[1].base[0].metrics["truncated"].mean < results[0].base[0].metrics["truncated"].mean
    assert longer <= plain
    assert shorter < plain
