"""The default recipe for images: a step size that follows the drift, going back after harm, and honest last lines."""

from __future__ import annotations

import math
import signal
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load
from torch.testing import assert_close

import raftdiff
from raftdiff.algorithms.sft import Sft
from raftdiff.assembly.build import build
from raftdiff.assembly.checks import InputCounts
from raftdiff.assembly.resolve import resolve
from raftdiff.cli.main import main
from raftdiff.config.comparison import load_compare_config
from raftdiff.config.loading import PRESETS_DIR, diff_configs
from raftdiff.config.recipes import DISTILLED_TARGET_DRIFT
from raftdiff.config.schema import RunConfig
from raftdiff.core.registry import ALGORITHMS as ALGORITHM_REGISTRY
from raftdiff.core.reward import WeightedReward
from raftdiff.core.types import Example, Moments, Prompt, Sample
from raftdiff.loop.rounds import run_rounds
from raftdiff.loop.run import Run
from raftdiff.planning.static_plan import build_static_plan
from raftdiff.reward_models.scoring import compute_differentiable_reward
from raftdiff.runtime.processes.interrupts import Interrupted
from raftdiff.storage.checkpoints import CheckpointManager
from raftdiff.training.drift import ImageDriftProbe
from support.algorithms import make_rest
from support.tiny_runs import (
    PROMPTS,
    RecordingDisplay,
    Redness,
    make_pipeline_run,
    make_tiny_config,
    make_tiny_pipeline,
    read_exported_adapter,
)

ALGORITHMS = {"raft": {"options": {"baseline": True}}, "reward-gradient": {"name": "reward-gradient"}}


def configure(output: Path, algorithm: str = "raft", **settings: Any) -> RunConfig:
    # The tiny model samples in two steps, so it would get the recipe of a distilled one.
    timesteps = {"timesteps": "balanced"} if algorithm == "raft" else {}
    training = {"learning_rate": "auto", "steps": 4} | timesteps | settings.pop("training", {})
    return make_tiny_config(output, algorithm=ALGORITHMS[algorithm], training=training, **settings)


@pytest.fixture(scope="module")
def plain_run(tmp_path_factory) -> raftdiff.Result:
    return run_rounds(make_pipeline_run(configure(tmp_path_factory.mktemp("plain"), rounds=3)))


# -- the step size ----------------------------------------------------------------------------------------------------


@pytest.mark.integration
def test_probe_reports_predictions_of_nan(tmp_path):
    run = make_pipeline_run(configure(tmp_path))
    probe = ImageDriftProbe(run.policy, run.policy.sample(run.prompts, range(4)), run.batcher)
    with torch.no_grad():
        for parameter in run.policy.parameters():
            parameter.fill_(math.nan)
    assert math.isnan(probe.measure())


@pytest.mark.parametrize(
    ("steps", "guidance_scale", "timesteps", "drift"),
    [
        (1, 0.0, "sampler", 0.02),
        (9, 1.0, "sampler", 0.02),  # Z-Image Turbo
        (8, 1.5, "sampler", 0.02),  # SDXL Lightning
        (10, 2.0, "sampler", 0.02),
        (4, None, "sampler", 0.02),  # FLUX.1 schnell
        (12, None, "balanced", 0.06),  # a quick look at SDXL, whose default is 5
        (10, 5.0, "balanced", 0.06),
        (20, 1.0, "balanced", 0.06),  # FLUX.1 dev
    ],
)
def test_distilled_model_trains_at_its_timesteps_in_smaller_steps(steps, guidance_scale, timesteps, drift):
    config = RunConfig(sampling={"num_inference_steps": steps, "guidance_scale": guidance_scale})
    training = resolve(config).training
    assert training.timesteps == timesteps
    assert training.target_drift == drift


@pytest.mark.integration
@pytest.mark.parametrize(
    ("changes", "is_logged"),
    [
        ({}, True),
        ({"sampling": {"num_inference_steps": 4, "guidance_scale": 5.0}}, False),
        ({"training": {"target_drift": 0.01}}, False),
        ({"training": {"learning_rate": 1e-4}}, False),
        ({"algorithm": "reward-gradient"}, False),
    ],
)
def test_run_logs_that_it_takes_the_drift_of_a_distilled_model(tmp_path, changes, is_logged):
    settings = {"output": str(tmp_path), "tracker": "none", "sampling": {"num_inference_steps": 4}} | changes
    display = RecordingDisplay()
    build(RunConfig.model_validate(settings), display=display)
    assert ("training.target_drift" in display.text) == is_logged


def test_photo_demo_does_not_get_the_recipe_of_a_distilled_model():
    _, config = load_compare_config(PRESETS_DIR / "demos" / "photos.yaml").runs()[0]
    training = resolve(config).training
    assert training.timesteps == "balanced"
    assert training.target_drift > DISTILLED_TARGET_DRIFT


@pytest.mark.parametrize(
    ("settings", "schedule", "drift"),
    [
        ({}, "inverse-sqrt", 0.1),
        ({"training": {"learning_rate": 3e-4}}, "inverse-sqrt", 0.1),
        ({"sampling": {"num_inference_steps": 4}}, "inverse-sqrt", 0.02),
        ({"model": {"modality": "text"}}, "constant", 0.03),
    ],
)
def test_policy_gradients_on_images_take_shrinking_steps(settings, schedule, drift):
    training = resolve(RunConfig(algorithm="policy-gradient", **settings)).training
    assert training.schedule == schedule
    assert training.target_drift == drift


@pytest.mark.parametrize(
    ("options", "fraction", "batch_size"),
    [({}, 0.4, 32), ({"timestep_fraction": 1.0}, 1.0, 80), ({"steps_per_sample": 5}, 1.0, 40)],
)
def test_policy_gradients_on_images_train_the_first_steps_of_ten(options, fraction, batch_size):
    algorithm = {"name": "policy-gradient", "options": options}
    config = resolve(RunConfig(algorithm=algorithm, sampling={"num_inference_steps": 30}))
    assert config.sampling.rollout_steps == 10
    assert config.algorithm.options["timestep_fraction"] == fraction
    assert config.training.batch_size == batch_size


@pytest.mark.integration
@pytest.mark.parametrize("algorithm", ALGORITHMS)
def test_drift_does_not_depend_on_alpha(tmp_path, algorithm):
    # The tiny model reaches this target below `MAX_LEARNING_RATE`.
    settings = {"optimizer": "adamw", "steps": 16, "target_drift": 0.002}
    training = []
    for alpha in (2, 32):
        config = configure(tmp_path / str(alpha), algorithm, rounds=1, adapter={"alpha": alpha}, training=settings)
        training.append(run_rounds(make_pipeline_run(config)).reports[1].training)
    weak, strong = training
    assert weak["learning_rate"] > 3 * strong["learning_rate"]
    assert 1 / 4 < weak["drift"] / strong["drift"] < 4  # 256 at equal rates


@pytest.mark.integration
@pytest.mark.parametrize("optimizer", ["kfac", "adamw"])
def test_rounds_with_a_baseline_end_at_their_target_drift(tmp_path, optimizer):
    config = configure(tmp_path, rounds=4, training={"optimizer": optimizer, "steps": 8, "target_drift": 0.002})
    for report in run_rounds(make_pipeline_run(config)).reports[1:]:
        assert report.training["drift"] == pytest.approx(0.002 * report.training["step_scale"] ** 2, rel=0.2)


@pytest.mark.integration
def test_ema_follows_a_rescaled_round(tmp_path, monkeypatch):
    changes = []
    for scale in (0.4, 0.2):  # both are less than the target allows
        monkeypatch.setattr("raftdiff.training.batch_optimizer.MAX_UPDATE_SCALE", scale)
        training = {"optimizer": "adamw", "steps": 8, "target_drift": 0.002}
        config = configure(tmp_path / str(scale), rounds=1, training=training)
        run_rounds(make_pipeline_run(config))
        adapter = load(read_exported_adapter(config.folder))
        changes.append(torch.cat([value.flatten() for name, value in adapter.items() if "lora_B" in name]).norm())
    assert changes[1] / changes[0] == pytest.approx(0.5, abs=0.05)


@pytest.mark.integration
def test_report_shows_the_rate_and_both_drifts(plain_run):
    report = plain_run.report_path.read_text()
    assert "training: learning_rate" in report
    assert "training: drift" in report
    assert "training: total_drift" in report


@pytest.mark.parametrize("modality", ["image", "text"])
@pytest.mark.parametrize("algorithm", ALGORITHM_REGISTRY.names())
@pytest.mark.parametrize(("name", "value"), [("learning_rate", 1e-4), ("optimizer", "prodigy")])
def test_step_size_of_the_user_changes_no_other_setting_of_adamw(modality, algorithm, name, value):
    adamw = RunConfig(algorithm=algorithm, model={"modality": modality}, training={"optimizer": "adamw"})
    changed = RunConfig(algorithm=algorithm, model={"modality": modality}, training={name: value})
    assert list(diff_configs(resolve(adamw), resolve(changed))) == [f"training.{name}"]


@pytest.mark.integration
def test_fixed_rate_is_divided_by_the_root_of_the_round(tmp_path):
    config = configure(tmp_path, training={"learning_rate": 0.003, "schedule": "inverse-sqrt"})
    reports = run_rounds(make_pipeline_run(config)).reports
    assert [report.training["learning_rate"] for report in reports[1:]] == pytest.approx([0.003, 0.003 / 2**0.5])


@pytest.mark.integration
def test_rounding_errors_do_not_count_as_drift(tmp_path):
    config = configure(tmp_path, sampling={"guidance_scale": 7.5}, training={"precision": "bf16"})
    run = make_pipeline_run(config)
    policy = run.policy
    samples = policy.sample([Prompt(text=text) for text in PROMPTS * 2], range(8))
    noise = policy.draw_noise(samples, torch.Generator().manual_seed(0))
    probe = ImageDriftProbe(policy, samples, run.batcher)
    with torch.no_grad():
        before = policy.predict(samples, noise)
        error = policy.per_sample_loss(samples, noise).mean()
        for parameter in policy.parameters():
            parameter.add_(1e-4 * torch.randn(parameter.shape, generator=torch.Generator().manual_seed(0)))
        plain_drift = float((policy.predict(samples, noise) - before).square().mean() / error)
    assert probe.measure() < 0.1 * plain_drift


class StopInRound2(RecordingDisplay):
    def advance(self, count: int = 1, metrics: Any = None) -> None:
        self.steps = getattr(self, "steps", 0) + (self._where == (2, "train"))
        if self.steps == 3:
            signal.raise_signal(signal.SIGTERM)


@pytest.mark.integration
@pytest.mark.parametrize(("algorithm", "steps"), [("raft", 6), ("reward-gradient", 6), ("raft", 3)])
def test_resuming_within_a_round_gives_the_same_adapter(tmp_path, algorithm, steps):
    settings = {"rounds": 3, "training": {"steps": steps}}  # with 3 steps, the run stops after a round's last
    whole, stopped = (configure(tmp_path / name, algorithm, **settings) for name in ("whole", "stopped"))
    expected = run_rounds(make_pipeline_run(whole))
    with pytest.raises(Interrupted):
        run_rounds(make_pipeline_run(stopped, display=StopInRound2()))
    assert CheckpointManager(stopped.folder / "checkpoints").path(1, 3).exists()
    resumed = run_rounds(make_pipeline_run(stopped), resume=True)
    assert [report.training for report in resumed.reports] == [report.training for report in expected.reports]
    assert read_exported_adapter(stopped.folder) == read_exported_adapter(whole.folder)


@pytest.mark.parametrize(("weight", "expected"), [(1.0, [True, True, False]), (-1.0, [False, True, True])])
def test_capped_rewards_have_no_gradient(weight, expected):
    images = torch.zeros(3, 3, 1, 1)
    images[:, 0, 0, 0] = torch.tensor([5.0, 13.0, 15.0]) / 255  # their redness
    images.requires_grad_()
    moments = {"redness": Moments(count=8, mean=10.0, variance=4.0)}
    rewards = [WeightedReward(reward=Redness(), weight=weight)]
    compute_differentiable_reward(rewards, "standardized", moments, images, [""] * 3, cap=2.0).sum().backward()
    assert (images.grad[:, 0, 0, 0] != 0).tolist() == expected


# -- harm -------------------------------------------------------------------------------------------------------------


class ScriptedReward(raftdiff.Reward):
    """A reward of each sample's seed, plus an offset for each round."""

    name = "redness"
    noise = 0.01  # of the gains, per round

    def __init__(self, offsets: Sequence[float]):
        self.offsets = offsets
        self.round = 0

    def score(self, samples: Sequence[Sample]) -> torch.Tensor:
        values = [sample.seed % 101 / 101 + self.noise * (sample.seed % 7 - 3) * self.round for sample in samples]
        return torch.tensor(values) + self.offsets[self.round]


def make_scripted_run(output: Path, offsets: Sequence[float], **settings: Any) -> tuple[Run, RecordingDisplay]:
    reward = ScriptedReward(offsets)
    display = RecordingDisplay(lambda round, stage: setattr(reward, "round", round))
    evaluation = {"prompts": [f"shape {index}" for index in range(16)], "verify_rewards": False}
    evaluation |= settings.pop("evaluation", {})
    config = configure(output, rounds=len(offsets) - 1, evaluation=evaluation, sampling={"batch_size": 16}, **settings)
    return build(config, pipeline=make_tiny_pipeline(), rewards={reward.name: reward}, display=display), display


@pytest.mark.integration
@pytest.mark.parametrize(("offsets", "best_round"), [([0, 1, 0.5, 2], 1), ([0, -1, -1, 2], 0)])
def test_harmful_round_is_undone_and_steps_get_smaller(tmp_path, offsets, best_round):
    run, display = make_scripted_run(tmp_path, offsets, training={"save_every_steps": 1})
    weights_at_start = {}
    record_round = display._at

    def record(round: int, stage: str) -> None:
        record_round(round, stage)
        if stage == "sample":
            weights_at_start[round] = torch.cat([parameter.detach().flatten() for parameter in run.policy.parameters()])

    display._at = record
    result = run_rounds(run)
    assert torch.equal(weights_at_start[3], weights_at_start[best_round + 1])
    assert result.reports[3].phase.lr_scale == (0.5 if best_round else 0.25)
    assert "going back to" in display.text
    assert result.exported.round == 3


@pytest.mark.integration
def test_run_stops_after_three_harmful_rounds_and_exports_the_least_harmful(tmp_path):
    run, _ = make_scripted_run(tmp_path, [0, -2, -1, -3, 0, 0])
    result = run_rounds(run)
    assert result.reports[-1].round == 3
    assert result.exported.round == 2
    assert str(result).startswith("Do not use this LoRA")
    report = result.report_path.read_text()
    assert "Do not use this LoRA" in report
    assert "Load it in Python" not in report


@pytest.mark.integration
@pytest.mark.parametrize(("early_stopping", "factor"), [(True, 0.5), (False, 1.0)])
def test_run_with_a_fixed_rate_goes_back_after_harm(tmp_path, early_stopping, factor):
    training = {"learning_rate": 1e-3, "schedule": "inverse-sqrt"}
    settings = {"training": training, "evaluation": {"early_stopping": early_stopping}}
    run, display = make_scripted_run(tmp_path, [0, -1, 1], **settings)
    assert run_rounds(run).reports[2].training["learning_rate"] == pytest.approx(factor * 1e-3 / 2**0.5)
    assert ("going back to the base model" in display.text) == early_stopping


@pytest.mark.integration
def test_run_stops_after_harm_if_it_has_no_checkpoint_to_go_back_to(tmp_path):
    run_rounds(make_scripted_run(tmp_path, [0, -1], evaluation={"early_stopping": False})[0])
    run, display = make_scripted_run(tmp_path, [0, -1, 1])
    assert run_rounds(run, resume=True).reports[-1].round == 1
    assert "stopped after round 1" in display.text


@pytest.mark.integration
def test_rest_samples_again_after_going_back_and_compares_with_the_best_round(tmp_path):
    run, _ = make_scripted_run(tmp_path, [0, 2, -1, 1.99, 3, 4], training={"learning_rate": 1e-3})
    phases = [report.phase for report in run_rounds(replace(run, algorithm=make_rest())).reports[1:]]
    # Round 3 is above the harmful round 2, but not above round 1, which it started from.
    assert [(phase.sampled_round, phase.improve) for phase in phases] == [(1, 0), (1, 1), (3, 0), (4, 0), (4, 1)]
    assert [phase.lr_scale for phase in phases] == [1, 0.5, 0.5, 0.5, 0.25]


@pytest.mark.integration
def test_offline_run_goes_back_if_its_reward_falls(tmp_path):
    run, display = make_scripted_run(tmp_path, [0, 1, -1, 2], training={"learning_rate": 1e-3})
    data = [Example(sample=sample) for sample in run.policy.sample(run.prompts, range(len(run.prompts)))]
    result = run_rounds(replace(run, algorithm=Sft(), data=data))
    assert "going back to round 1" in display.text
    assert result.reports[3].phase.lr_scale == 0.5


@pytest.mark.integration
def test_run_without_signal_stops_and_finds_nothing(tmp_path):
    run, display = make_scripted_run(tmp_path, [0] * 7)
    run.rewards[0].reward.noise = 0.001
    result = run_rounds(run)
    assert result.reports[-1].round == 3
    assert "no signal" in display.text
    assert result.verdict.summary.startswith("There is no reason to use")


@pytest.mark.integration
def test_gain_within_the_noise_does_not_stop_a_run(tmp_path):
    run, _ = make_scripted_run(tmp_path, [0] * 6)
    run.rewards[0].reward.noise = 0.05
    result = run_rounds(run)
    assert result.reports[-1].round == 5
    assert result.verdict.kind != "healthy"


@pytest.mark.integration
@pytest.mark.parametrize(
    ("block_rounds", "offsets", "evaluated_rounds"),
    [(1, [0, 1, -1, 1], [0, 2, 3]), (2, [0, 1, 1, -1, -1, 1], [0, 4, 5])],
)
def test_block_between_evaluations_is_evaluated_if_its_own_scores_fell(
    tmp_path, monkeypatch, block_rounds, offsets, evaluated_rounds
):
    monkeypatch.setattr("raftdiff.loop.blocks.SAMPLES_PER_BLOCK", 64 * block_rounds)
    evaluation = {"every": 10, "seeds_per_prompt": 3}
    run, _ = make_scripted_run(tmp_path, offsets, evaluation=evaluation)
    assert [report.round for report in run_rounds(run).reports if report.evaluations] == evaluated_rounds


@pytest.mark.integration
def test_command_ends_with_the_table_one_verdict_and_two_paths(tmp_path, capsys):
    options = ["--rounds=1", "--prompts.per_round=1", "--training.steps=1", "--training.learning_rate=1e-12"]
    evaluation = ["--evaluation.prompts=[a red cross, a blue circle]", "--sampling.num_inference_steps=2"]
    evaluation.append("--evaluation.seeds_per_prompt=2")
    main(["train", "--preset=demo", f"--output={tmp_path}", "--tracker=none", *options, *evaluation])
    output = capsys.readouterr().out
    *_, table, conclusion = output.split("\n\n")
    verdict, findings, advice, lora, report = conclusion.splitlines()
    assert len(table.splitlines()) <= 9
    assert verdict.startswith("There is no reason to use this LoRA")
    assert findings.startswith("Round 1 is unchanged")
    assert advice.endswith("docs/recipe.md#no-gain.")
    assert lora.startswith(f"LoRA    {tmp_path / 'demo' / 'demo.safetensors'} ")
    assert report == f"report  {tmp_path / 'demo' / 'report.html'}"


# -- the full size ----------------------------------------------------------------------------------------------------


@pytest.mark.integration
def test_exported_round_is_evaluated_at_the_full_size(tmp_path, plain_run):
    config = configure(tmp_path, rounds=3, evaluation={"full_size": {"height": 32, "width": 48}})
    result = run_rounds(make_pipeline_run(config))
    [base], [aligned] = result.final["full-size"].base, result.final["full-size"].aligned
    assert aligned.per_sample["prediction_norm"] != base.per_sample["prediction_norm"]
    assert base.per_sample["redness"] != result.base[0].per_sample["redness"]
    assert {sample.size for pair in result.list_final_pairs("full-size") for sample in pair} == {(32, 48)}
    assert "At 48x32 pixels" in result.report_path.read_text()

    expected = load(read_exported_adapter(plain_run.folder))
    assert_close(load(read_exported_adapter(config.folder)), expected, rtol=0, atol=0)
    assert run_rounds(make_pipeline_run(config), resume=True).reports == result.reports


@pytest.mark.integration
def test_plan_counts_the_probe_and_the_full_size(tmp_path):
    evaluation = {"every": 10, "seeds_per_prompt": 3, "full_size": {"height": 32, "width": 32}}
    training = {"steps": 9, "optimizer": "adamw"}  # the passes of K-FAC's line search are not known in advance
    run, _ = make_scripted_run(tmp_path, [0, 1, 2, 3], evaluation=evaluation, training=training)
    result = run_rounds(run)
    plan = build_static_plan(run.config, run.algorithm, counts=InputCounts(len(run.prompts), len(run.held_out), 0))
    [many_seeds] = [cost for cost in result.reports[-1].costs if cost.stage == "preview"]  # for the report
    passes = sum(cost.passes for report in result.reports for cost in report.costs)
    assert plan.total_passes == passes - many_seeds.passes
