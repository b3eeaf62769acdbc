"""The plan of a run: counts by hand and against the cost tracker of real runs, and the probe."""

from __future__ import annotations

import json
import math
import re
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
from diffusers import HeunDiscreteScheduler
from PIL import Image

from raftdiff.assembly.build import build
from raftdiff.assembly.checks import build_algorithm
from raftdiff.assembly.resolve import resolve
from raftdiff.config.loading import list_presets, load_preset
from raftdiff.config.schema import ModelConfig, RunConfig
from raftdiff.core.errors import ConfigError
from raftdiff.core.registry import ALGORITHMS
from raftdiff.core.reward import DifferentiableReward
from raftdiff.core.types import Sample
from raftdiff.loop.rounds import run_rounds
from raftdiff.planning import probe
from raftdiff.planning.display import format_plan_details
from raftdiff.planning.plan import PerformanceEstimate, Plan, StageWork
from raftdiff.planning.planner import plan_run
from raftdiff.planning.probe import LONG_PROBE_STEPS, build_measured_plan
from raftdiff.planning.static_plan import build_static_plan
from raftdiff.planning.summary import format_summary, list_warnings
from raftdiff.reporting.formatting import format_bytes, format_estimate
from raftdiff.reporting.model_card import MODEL_CARD_FILE, PREVIEW_FILE
from raftdiff.shapes import WEIGHTS_DIR
from support import tiny_models
from support.cli import run_cli, run_cli_failing
from support.plans import count_reported_passes
from support.server import serve_replies
from support.tiny_runs import make_pipeline_run, make_tiny_config, make_tiny_pipeline
from support.tiny_text import TEXT_ONLY_ALGORITHMS, make_text_config, make_text_run, make_tiny_language_model
from tools.docs.make_plans import complete_preset


def plan(config: RunConfig) -> Plan:
    return build_static_plan(resolve(config), build_algorithm(config))


def list_planned_work(config: RunConfig) -> list[dict[str, StageWork]]:
    """Plan a run of the tiny pipeline, which finds no model for its prompt check in these tests."""
    return [made.work for made in replace(plan(config), has_prompt_check=False).rounds]


STAGES = ("sample", "score", "train")


# -- counts by hand


def load_short_demo():
    return load_preset("demo").model_copy(update={"rounds": 12})


def test_demo_counts_match_hand_computed_values():
    demo = load_short_demo()
    evaluation = demo.evaluation.model_copy(update={"guidance_scales": [1.5, 1.0]})
    made = plan(demo.model_copy(update={"evaluation": evaluation}))
    assert "evaluations: 2, including the base model's, on 16 prompts x 4, at guidance 1.5, 1" in format_plan_details(
        made
    )
    base, first, _, third, fourth, *_, last = (one.work for one in made.rounds)
    # 16 held-out prompts x 4 seeds at each scale, 10 steps, two rows a step at guidance 1.5; five rewards see each
    assert base["evaluate"] == last["evaluate"] == StageWork(images=2 * 64, scorings=2 * 320, passes=1280 + 640)
    # 16 prompts x 4 samples in 10 guided steps, and four rewards
    assert first["sample"] == StageWork(images=64, passes=1280)
    assert first["score"] == StageWork(images=64, scorings=256)
    # 32 pairs, each once
    assert first["train"] == third["train"] == StageWork(images=64, steps=4, passes=64 * 3)
    # the error of 4 samples, and their guided predictions: the base model's, at the start and 4 times; later twice
    assert first["drift"] == StageWork(passes=4 + 6 * 4 * 2)
    assert third["drift"] == StageWork(passes=2 * 4 * 2)
    assert first["curvature"] == StageWork(passes=32 * 3)
    assert third["curvature"] == StageWork(passes=8 * 3)
    assert fourth["preview"] == StageWork(images=4, passes=60)  # at the mean cost of the two scales
    assert list(fourth) == ["sample", "score", "log-ratio", "train", "drift", "curvature", "preview"]


@pytest.mark.parametrize(
    ("held_out", "num_rewards"),
    [([], 1 + 1), ([{"name": "image-stats"}], 2 + 1), ([{"name": "shapes-oracle"}], 2), ([{"name": "pickscore"}], 2)],
)
def test_prompt_check_is_counted_unless_a_held_out_reward_reads_prompts(tmp_path, held_out, num_rewards):
    config = make_tiny_config(tmp_path, rewards=[{"name": "jpeg"}], evaluation={"held_out_rewards": held_out})
    work = plan(config).rounds[0].work["evaluate"]
    assert work.scorings == num_rewards * work.images


ONE_EPOCH = {"steps": None, "epochs": 1}
WITH_EMA = ONE_EPOCH | {"ema_decay": 0.9}


@pytest.mark.parametrize(
    ("name", "settings", "images", "passes"),
    [
        # 3 steps of 2 rows, or an epoch on what is selected of 4 prompts x 2 samples, in 2 denoising steps
        ("raft", {}, 6, 3),
        ("rest", {"training": ONE_EPOCH}, 4, 3),
        ("dpo", {}, 6 * 2, 3 + 1),  # both sides of a pair, with the policy and with the reference
        ("policy-gradient", {"training": ONE_EPOCH}, 8 * 1, 3),  # the last step of the toy model has no noise
        ("nft", {"training": WITH_EMA}, 8, 3 + 1 + 1),
        ("nft", {"training": WITH_EMA, "algorithm": {"options": {"kl_weight": 0.0}}}, 8, 3 + 1),
        ("reward-gradient", {}, 6, 1 + 3),
        ("reward-gradient", {"algorithm": {"options": {"variant": "refl", "kl_weight": 0.1}}}, 6, 1 + 3 + 1),
    ],
)
def test_training_counts_match_hand_computed_values(tmp_path, name, settings, images, passes):
    algorithm = {"name": name} | settings.get("algorithm", {})
    train = list_planned_work(make_tiny_config(tmp_path, **settings | {"algorithm": algorithm}))[1]["train"]
    assert (train.images, train.passes) == (images, images * passes)


def test_epochs_count_replay_and_user_data(tmp_path):
    config = make_tiny_config(
        tmp_path,
        rounds=3,
        training={"steps": None, "epochs": 2},
        algorithm={"replay": 0.25},
        data={"path": "nowhere", "mix_ratio": 0.25},
    )
    made = Plan(config=config, algorithm=build_algorithm(config), prompts=4, held_out=4, data=10)
    # 4 selected and 4 * .25 / .75 = 1.3 of the data; from the second round on 4 * .25 / .5 = 2 of each
    assert [one.work["train"].images for one in made.rounds[1:]] == [2 * (4 + 1), 2 * (4 + 2 + 2), 2 * (4 + 2 + 2)]


def test_budget_ends_plan_with_evaluation(tmp_path):
    # a round: 8 images x 2 steps, and 3 optimizer steps x 2 rows x 3
    made = plan(make_tiny_config(tmp_path, rounds=9, budget=35, evaluation={"every": 5}))
    assert [list(one.work) for one in made.rounds] == [["evaluate"], [*STAGES], [*STAGES, "evaluate"]]
    assert "the run ends after 2 of 9 rounds: the budget of 35 passes is used up (68 passes)" in format_plan_details(
        made
    )


def test_rest_counts_maximum_improve_steps(tmp_path):
    algorithm = {"name": "rest", "options": {"thresholds": [0.1, 0.5]}}
    sampled = [
        "sample" in stages for stages in list_planned_work(make_tiny_config(tmp_path, rounds=4, algorithm=algorithm))
    ]
    assert sampled == [False, True, False, True, False]


def test_empty_selection_is_planned_to_last_round(tmp_path):
    algorithm = {"name": "raft", "options": {"min_reward": 9.0}}
    made = plan(make_tiny_config(tmp_path, rounds=5, algorithm=algorithm))
    assert "the run ends after 2 of 5 rounds: 2 rounds in a row selected nothing to train on" in format_plan_details(
        made
    )
    assert any(
        line.startswith("nothing would be selected from standard normal rewards") for line in format_plan_details(made)
    )


def write_captioned_images(folder: Path) -> Path:
    """Three images with captions."""
    folder.mkdir()
    for i in range(3):
        Image.new("RGB", (16, 16), (80 * i, 0, 0)).save(folder / f"{i}.png")
    rows = [json.dumps({"file_name": f"{i}.png", "text": f"red {i}"}) for i in range(3)]
    (folder / "metadata.jsonl").write_text("\n".join(rows))
    return folder


def test_offline_run_counts_user_images(tmp_path):
    data, training = {"path": str(write_captioned_images(tmp_path / "own"))}, {"steps": None, "epochs": 4}
    config = make_tiny_config(tmp_path, algorithm={"name": "sft"}, data=data, training=training)
    _, first, _ = list_planned_work(config)
    assert (first["train"].steps, first["train"].passes) == (6, 4 * 3 * 3)
    assert "sample" not in first
    assert "rounds: 2, each on 3 of your own examples" in format_plan_details(plan(config))


@pytest.mark.parametrize(("last_step", "trained"), [(False, 2), (True, 3)])
def test_policy_gradient_counts_trained_flow_steps(tmp_path, last_step, trained):
    tiny_models.FAMILIES["sd3"]().save_pretrained(tmp_path / "model")
    config = make_tiny_config(
        tmp_path,
        model={"path": str(tmp_path / "model")},
        algorithm={
            "name": "policy-gradient",
            "options": {"noise_level": 0.7, "timestep_fraction": 1, "last_step": last_step},
        },
        sampling={"num_inference_steps": 3},
        training=ONE_EPOCH,
    )
    assert list_planned_work(config)[1]["train"].images == 8 * trained


def test_last_ddim_step_counts_if_stochastic(tmp_path):
    """The toy model's ends at alpha_bar = 1, without noise."""
    settings = {"model": {"scheduler": "DDIMScheduler"}, "training": ONE_EPOCH}
    algorithm = {"name": "policy-gradient", "options": {"timestep_fraction": 1}}
    _, first, _ = list_planned_work(
        make_tiny_config(tmp_path, algorithm=algorithm, sampling={"num_inference_steps": 5}, **settings)
    )
    assert first["train"].images == 8 * 4


def test_default_guidance_is_read_without_weights(tmp_path):
    make_tiny_pipeline().save_pretrained(tmp_path / "model")
    for weights in (tmp_path / "model").rglob("*.safetensors"):
        weights.unlink()
    settings = {"model": {"path": str(tmp_path / "model")}, "sampling": {"guidance_scale": None}}
    assert list_planned_work(make_tiny_config(tmp_path, **settings))[0]["evaluate"].passes == 4 * 2 * 2


@pytest.mark.parametrize(("chat_template", "prompt_tokens"), [(False, 3), (True, 3 + 2)])
def test_tokens_of_chat_template_are_counted(tmp_path, chat_template, prompt_tokens):
    language_model = make_tiny_language_model()
    language_model.tokenizer.chat_template = "one {{ messages[0]['content'] }} two"
    language_model.save_pretrained(tmp_path / "model")
    model = {"path": str(tmp_path / "model"), "chat_template": chat_template}
    config = make_text_config(tmp_path, model=model, prompts={"source": ["a b c"]})
    assert plan(config).passes["sample"] == prompt_tokens + config.sampling.max_new_tokens


# -- counts against the cost tracker of a run

RUNS: dict[str, dict[str, Any]] = {
    "raft": {
        "rounds": 3,
        "sampling": {"guidance_scale": 2.0},
        "training": ONE_EPOCH,
        "algorithm": {"replay": 0.3, "options": {"kl_weight": 0.1}},
        "evaluation": {"guidance_scales": [2.0, 1.0], "every": 2},
        "data": write_captioned_images,
    },
    "rest": {
        "rounds": 3,
        "algorithm": {"options": {"thresholds": [0.1, 0.6], "gate": False}},
        "data": write_captioned_images,
    },
    "policy-gradient": {
        "sampling": {"guidance_scale": 2.0, "num_inference_steps": 4, "rollout_steps": 3},
        "training": ONE_EPOCH,
        "algorithm": {"options": {"steps_per_sample": 1, "kl_weight": 0.1}},
    },
    "reward-gradient": {
        "sampling": {"guidance_scale": 2.0, "num_inference_steps": 4, "rollout_steps": 3},
        "algorithm": {"options": {"variant": "draft-lv", "kl_weight": 0.1}},
    },
    "ppo": {"training": ONE_EPOCH},
}
"""Settings that exercise the count of an algorithm. One that is not listed runs with its defaults."""
COUNTED_BY_HAND = {"sft", "dpo", "nft"}


class SeedReward(DifferentiableReward):
    """Scores no two samples alike."""

    name = "seed"
    modality = None  # images and texts

    def score(self, samples: Sequence[Sample]) -> torch.Tensor:
        return torch.tensor([float(sample.seed % 1_000_003) for sample in samples])

    def score_with_gradients(self, images: torch.Tensor, prompts: Sequence[str]) -> torch.Tensor:
        return images.mean((1, 2, 3))


@pytest.fixture(scope="module")
def models(tmp_path_factory) -> dict[str, Path]:
    """An image model, and a language model without an end token: all its texts have the same length."""
    folders = {modality: tmp_path_factory.mktemp(modality) for modality in ("image", "text")}
    make_tiny_pipeline().save_pretrained(folders["image"])
    endless = make_tiny_language_model()
    endless.tokenizer.eos_token = None
    endless.transformer.config.eos_token_id = endless.transformer.generation_config.eos_token_id = None
    endless.save_pretrained(folders["text"])
    return folders


@pytest.mark.integration
@pytest.mark.parametrize("name", sorted({*ALGORITHMS.names()} - COUNTED_BY_HAND))
def test_counts_match_cost_tracker(tmp_path, models, name):
    settings, modality = RUNS.get(name, {}), "text" if name in TEXT_ONLY_ALGORITHMS else "image"
    changes = {"model": {"path": str(models[modality])}, "rewards": [{"name": "seed"}]}
    changes["algorithm"] = {"name": name} | settings.get("algorithm", {})
    if "data" in settings:
        changes["data"] = {"path": str(settings["data"](tmp_path / "own"))}
    if modality == "text":
        changes["prompts"] = {"source": ["a b c", "one red two", "two blue a"]}
    config = (make_tiny_config if modality == "image" else make_text_config)(tmp_path, **settings | changes)
    reports = run_rounds(build(config, rewards={"seed": SeedReward()})).reports
    spent = [{cost.stage: cost.passes for cost in report.costs if cost.passes} for report in reports]
    counted = [count_reported_passes(round_plan) for round_plan in plan(config).rounds]
    assert spent == counted, "if `train` differs, the algorithm's `passes` does not count what its `loss` does"


# -- the probe


@pytest.mark.integration
def test_probe_measures_every_stage_and_leaves_no_file(tmp_path):
    config = make_tiny_config(
        tmp_path,
        sampling={"num_inference_steps": LONG_PROBE_STEPS + 3},
        evaluation={"guidance_scales": [2.0, 1.0]},
        algorithm={"options": {"kl_weight": 0.1}},
    )
    made = build_measured_plan(make_pipeline_run(config))
    assert [path.name for path in tmp_path.iterdir()] == [".cache"]  # with the encoded prompts, for the run
    assert [one.work for one in made.rounds] == list_planned_work(config)  # what was measured is what was counted
    assert list(made.seconds) == ["sample", "score", "log-ratio", "train", "drift", "evaluate"]
    assert all(seconds > 0 for seconds in made.seconds.values())
    assert re.fullmatch(
        r"On this CPU: about .+, .+ of memory, .+ of disk, 16 images, 6 updates\.", format_summary(made)
    )
    assert made.speed.parameters == sum(t.numel() for t in make_pipeline_run(config).policy.adapter_state().values())


@pytest.mark.integration
@pytest.mark.verifies
def test_probe_counts_baseline_drift_and_curvature(tmp_path):
    training = ONE_EPOCH | {"learning_rate": "auto", "optimizer": "kfac"}
    config = make_tiny_config(tmp_path, training=training, algorithm={"options": {"baseline": True}})
    made = build_measured_plan(make_pipeline_run(config))
    assert made.passes["train"] == pytest.approx(3 + 1 / 2)  # with the pass of the old policy, which is skipped
    assert [one.work for one in made.rounds] == list_planned_work(config)
    pass_s = made.speed.seconds["train"] / 3.5
    assert made.seconds["curvature"] == pytest.approx((32 + 8) * 3 * pass_s)
    assert made.seconds["drift"] == pytest.approx(made.stages["drift"].passes * pass_s)
    assert made.overhead_seconds["report"] > 0


@pytest.mark.integration
def test_served_teacher_is_probed(tmp_path):
    reply = {"choices": [{"message": {"content": " good red"}, "finish_reason": "stop"}]}
    with serve_replies(lambda request: reply) as (_, url):
        algorithm = {"teacher": url, "server": {"model": "m"}}
        config = make_text_config(tmp_path, prompts={"source": ["a b c"]}, algorithm=algorithm)
        made = build_measured_plan(make_text_run(config))
    assert made.rounds[1].work["sample"].passes == 4 * (3 + 3)  # a prompt of 3 tokens, and 2 words with an end


def test_probe_describes_a_gpu_without_cuda():
    device = torch.device("mps")
    assert probe._get_device_name(device) == "GPU (mps)"
    assert probe._read_peak_bytes(device) > 0


@pytest.mark.integration
def test_probe_counts_second_order_scheduler_rows(tmp_path):
    config = make_tiny_config(tmp_path, sampling={"num_inference_steps": 20})
    pipeline = make_tiny_pipeline()
    pipeline.scheduler = HeunDiscreteScheduler.from_config(pipeline.scheduler.config)
    made = build_measured_plan(make_pipeline_run(config, pipeline=pipeline))
    assert made.passes["sample"] == 2 * 20 - 1


@pytest.mark.slow
def test_disk_estimate_matches_run(tmp_path):
    config = make_tiny_config(tmp_path, rounds=2)
    made = build_measured_plan(make_pipeline_run(config))
    images, checkpoints, _ = made.disk_bytes
    run_rounds(make_pipeline_run(config))
    for name in (MODEL_CARD_FILE, PREVIEW_FILE):  # only this tiny LoRA is not far larger than these
        (config.paths.lora / name).unlink()
    stored, kept = (
        sum(file.stat().st_size for name in names for file in (config.folder / name).rglob("*") if file.is_file())
        for names in (("samples", "evaluation"), ("checkpoints", "rounds", "lora"))
    )
    kept += config.paths.comfyui_lora.stat().st_size
    assert (images, checkpoints) == (pytest.approx(stored, rel=0.1), pytest.approx(kept, rel=0.1))


# -- times


def test_time_is_measured_seconds_times_counts(tmp_path):
    each = {"sample": 1.0, "score": 0.5, "train": 2.0, "evaluate": 3.0}
    speed = PerformanceEstimate(seconds=each, parameters=1, source="")
    # two rounds of 8 images, 8 scorings and 6 rows; three evaluations of 4 images
    made = replace(plan(make_tiny_config(tmp_path)), speed=speed)
    assert made.seconds == {"sample": 16.0, "score": 8.0, "train": 24.0, "evaluate": 36.0}


@pytest.mark.parametrize(("sample_s", "expected"), [(0.0, "about 3 to 13 min"), (8.0, "about 105 min")])
def test_summary_gives_a_range_if_the_final_evaluation_may_add_much(sample_s, expected):
    seconds = {"sample": sample_s, "score": 0.0, "log-ratio": 0.0, "train": 0.0, "evaluate": 1.0}
    disk = {"samples": 0, "evaluation": 0, "checkpoints": 0, "lora": 0}
    speed = PerformanceEstimate(
        seconds=seconds, pass_seconds={"curvature": 0, "drift": 0}, parameters=1, source="", disk=disk
    )
    # 768 samples; about 200 images in evaluations and previews, and up to 608 more
    assert f": {expected}," in format_summary(replace(plan(load_short_demo()), speed=speed))


def test_time_includes_step_size_and_fixed_costs():
    speed = PerformanceEstimate(
        seconds={"sample": 1.0, "score": 0.0, "train": 2.0, "evaluate": 0.0},
        pass_seconds={"train": 0.5, "curvature": 0.25, "drift": 0.125},
        fixed_seconds={"sample": 3.0, "evaluate": 7.0},
        parameters=1,
        source="",
    )
    seconds = replace(plan(load_short_demo()), speed=speed).seconds
    # 12 rounds of 64 images, with the counts of `test_demo_counts_match_hand_computed_values`
    assert seconds["sample"] == 12 * (64 + 3)
    assert seconds["train"] == 12 * (64 * 2 - 32 * 0.5)
    assert seconds["curvature"] == (96 + 11 * 24) * 0.25
    assert seconds["drift"] == (52 + 11 * 16) * 0.125
    assert seconds["evaluate"] == 2 * 7


@pytest.mark.parametrize(("report_s", "expected"), [(2.0, 2 * 2.0), (100.0, 0.05 * 160)])
def test_reports_take_at_most_a_twentieth_of_the_time(tmp_path, report_s, expected):
    each = {"sample": 10.0, "score": 0.0, "train": 0.0, "evaluate": 0.0}
    speed = PerformanceEstimate(seconds=each, report_seconds=report_s, parameters=1, source="")
    assert replace(plan(make_tiny_config(tmp_path)), speed=speed).overhead_seconds["report"] == expected


def test_time_includes_swapping_rewards_and_saving_weights(tmp_path):
    each = {"sample": 0.0, "score": 0.0, "train": 0.0, "evaluate": 0.0}
    disk = {"checkpoints": 2e9, "lora": 0.5e9}
    speed = PerformanceEstimate(seconds=each, swap_seconds=0.5, parameters=1, source="", disk=disk)
    made = replace(plan(make_tiny_config(tmp_path)), speed=speed)
    # two rounds and three evaluations are scored; four checkpoints, two LoRAs and the export are saved
    assert made.overhead_seconds == {"compile": 0, "swap": 2.5, "save": 19.0, "report": 0}
    assert made.total_seconds == 21.5


SDXL = {
    "name": "taste",
    "rounds": 4,
    "model": {
        "path": "stabilityai/stable-diffusion-xl-base-1.0",
        "variant": "fp16",
        "height": 1024,
        "width": 1024,
        "gradient_checkpointing": True,
    },
    "prompts": {"source": "shapes:all/2500", "per_round": None},  # 1,397 of them are not among the held-out ones
    "rewards": [{"name": "pickscore"}],
    "sampling": {"samples_per_prompt": 2, "num_inference_steps": 2, "guidance_scale": 5.0},
    "training": {"steps": 2},
    "evaluation": {"prompts": "shapes:all/2500/1", "seeds_per_prompt": 1, "every": 1, "num_interim_prompts": None},
}


@pytest.mark.slow
def test_command_prints_summary_first(monkeypatch, tmp_path):
    monkeypatch.setenv("COLUMNS", "80")
    (file := tmp_path / "run.yaml").write_text(json.dumps(SDXL), encoding="utf-8")
    shown = run_cli("plan", file, "--gpu", "rtx3090").out
    first, source, *others = shown.splitlines()
    assert re.fullmatch(
        r"On an RTX 3090: about [\d.]+ to [\d.]+ h, \d+ GB of 24, [\d.]+ GB of RAM, \d+ GB of disk, 11,176 images, "
        r"4 updates\.",
        first,
    )
    assert source.startswith("time, memory and disk: computed from the architecture of the model and the data sheet")
    warned = [line.removeprefix("warning: ").split(":")[0] for line in others if line.startswith("warning: ")]
    assert warned == [
        "the model changes little in 4 updates",
        "evaluations take 51% of all passes",
        "each round takes all 1,397 prompts, so 2,794 images",
    ]


def test_overtrained_rows_warn(tmp_path):
    demo = load_preset("demo")
    longer = demo.training.model_copy(update={"steps": 100})
    config = demo.model_copy(update={"model": ModelConfig(path=str(WEIGHTS_DIR / "pipeline")), "training": longer})
    [warning] = list_warnings(plan(config))
    assert warning.startswith("each row is trained on 25 times")  # 100 steps of 8 on 32 pairs


@pytest.mark.parametrize(
    ("algorithm", "steps", "adapter", "warns"),
    [
        ("dpo", 8, None, True),
        ("dpo", 28, None, False),
        ("dpo", 8, "owner/adapter", False),
        ("raft", 8, None, False),
        ("reward-gradient", 8, None, False),
    ],
)
def test_plain_loss_on_a_few_step_model_warns(algorithm, steps, adapter, warns):
    config = RunConfig(
        model={"path": "Tongyi-MAI/Z-Image-Turbo", "training_adapter": adapter},
        prompts="packaged:train",
        rewards=["clip"],
        algorithm=algorithm,
        sampling={"num_inference_steps": steps, "guidance_scale": 1},
    )
    assert any("model.training_adapter" in line for line in list_warnings(plan(config))) == warns


def test_invalid_options_are_rejected():
    assert "--probe" in run_cli_failing("plan", "--gpu", "H100", "--probe")
    assert "--gpu 'rtx 4091' is not known; did you mean 'RTX 4090'?" in run_cli_failing("plan", "--gpu", "rtx 4091")


@pytest.mark.parametrize(
    ("seconds", "expected"),
    [
        (0.2, "1 s"),
        (47, "50 s"),
        (107, "110 s"),
        (118, "2 min"),
        (2609, "45 min"),
        (124 * 60, "125 min"),
        (13380, "3.5 h"),
        (2e5, "2.5 days"),
        (math.nan, "?"),
    ],
)
def test_estimated_durations_are_rounded(seconds, expected):
    assert format_estimate(seconds) == expected


@pytest.mark.parametrize(("host_memory", "num_warnings"), [(16e9, 1), (32e9, 0)])
def test_plan_warns_if_host_memory_is_too_small(host_memory, num_warnings):
    speed = PerformanceEstimate(seconds={}, parameters=1, source="", host_bytes=22e9, host_memory=host_memory)
    found = list_warnings(replace(plan(load_preset("sdxl-taste")), speed=speed))
    assert ["model.offload" in line for line in found] == [True] * num_warnings


def test_byte_sizes_use_suitable_unit():
    assert [format_bytes(count) for count in (43_200_000, 1_240_000_000)] == ["43 MB", "1.2 GB"]


@pytest.mark.slow
@pytest.mark.parametrize("name", [name for name in list_presets() if load_preset(name).model.modality == "image"])
def test_previews_add_at_most_three_percent_to_a_preset(tmp_path, name):
    made = plan_run(complete_preset(name, tmp_path), probe=False)
    work = made.seconds if made.speed else {stage: work.passes for stage, work in made.stages.items()}
    previews = work.pop("preview")
    print(f"{name}: {previews / sum(work.values()):.1%}")
    assert previews <= 0.03 * sum(work.values())


def test_command_accepts_train_overrides(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    shown = run_cli("plan", "--preset", "demo", "--no-probe", "--rounds", "1", "--sampling.samples-per-prompt=8")
    assert shown.code == 0
    assert "rounds: 1, each of 16 prompts x 8 = 128 images" in shown.out
    assert list(tmp_path.iterdir()) == []
    assert "give a file or a --preset, not both" in run_cli_failing(
        "plan", "run.yaml", "--preset", "demo", "--no-probe"
    )
    ppo = run_cli_failing("plan", "--no-probe", "--algorithm.name=ppo")
    assert "algorithm ppo" in ppo and "only TextPolicy" in ppo


@pytest.mark.parametrize(
    "path",
    ["Tongyi-MAI/Z-Image", "Tongyi-MAI/Z-Image-Turbo", "Qwen/Qwen-Image", "circlestone-labs/Anima-Base-v1.0-Diffusers"],
)
def test_plan_refuses_models_that_overflow_in_fp16_on_a_gpu_without_bf16(path):
    sampling = {"num_inference_steps": 8, "guidance_scale": 1}
    with pytest.raises(ConfigError, match="NaN in fp16"):
        plan_run(RunConfig(model={"path": path}, sampling=sampling), gpu="T4")
