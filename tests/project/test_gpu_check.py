"""`make gpu-check` measures what it says, and keeps its figures when a part fails."""

from __future__ import annotations

import gzip
import json
import math
import os
import subprocess
import sys
import time
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file, save_file
from transformers import LlamaConfig, LlamaForCausalLM

import raftdiff
from benchmarks import gpu_experiment
from benchmarks.gpu_check import __main__ as command
from benchmarks.gpu_check import bare, gradients, learning, rounds, text
from benchmarks.gpu_check.part import Part
from benchmarks.gpu_check.random_weights import randomize_file
from benchmarks.gpu_check.stage_timer import StageTimer
from benchmarks.gpu_check.tables import print_beside_bare
from raftdiff.config.loading import load_preset
from raftdiff.config.overrides import override_config
from raftdiff.core.errors import ConfigError, TrainingError
from raftdiff.core.types import StageCost
from support.gpu import needs_gpu
from support.rounding import assert_all_same, assert_same
from support.tiny_models import FAMILIES

ROOT = Path(__file__).resolve().parents[2]
SHORT_ROUNDS = (
    "--prompts.per_round=2",
    "--sampling.samples_per_prompt=2",
    "--sampling.num_inference_steps=2",
    "--sampling.rollout_steps=2",
    "--evaluation.seeds_per_prompt=1",
)
TINY_LLAMA = {"hidden_size": 16, "intermediate_size": 32, "num_hidden_layers": 2, "num_attention_heads": 2}
TINY_TEXT = text.Workload(shape=TINY_LLAMA | {"vocab_size": 1536}, rows=3, prompt=8, written=5, training_rows=3)


def make_part(folder, name, **fields):
    kind, target = name.split(":")
    return Part(kind=kind, target=target, report_path=folder / "report.json", output=folder, **fields)


# -- the command -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["round:sdxl-taste"], "no part"),
        (["text:llama8b", "rounds:sdxl-tast"], "sdxl-tast"),
        (["text:llama8b", "rounds:sdxl-taste", "--sampling.batch=4"], "sampling.batch"),
    ],
)
def test_typo_fails_before_any_part_runs(tmp_path, monkeypatch, arguments, message):
    monkeypatch.setattr(sys, "argv", ["gpu_check", *arguments, f"--json={tmp_path / 'report.json'}"])
    with pytest.raises(ConfigError, match=message):
        command.main()
    assert not (tmp_path / "report.json").exists()


def test_given_setting_wins_over_default(tmp_path):
    part = make_part(tmp_path, "rounds:sdxl-taste", settings=("--seed=1",))
    config = part.load_config({"seed": "2", "rounds": "3"})
    assert (config.seed, config.rounds) == (1, 3)


def test_part_beyond_time_limit_replaces_only_its_own_figures(tmp_path):
    make_part(tmp_path, "bare:sdxl-taste").save(finished=True)
    part = make_part(tmp_path, "text:llama8b")
    part.save(finished=True, seconds=1)

    assert not command.run_part(part, limit_s=0, weights_folder=None)

    assert part.read_report() == {
        "bare:sdxl-taste": {"finished": True},
        "text:llama8b": {"finished": False, "failure": "not finished after 0 s"},
    }


@pytest.mark.slow
def test_failure_is_saved_without_its_message(tmp_path, monkeypatch):
    monkeypatch.delenv("LD_PRELOAD", raising=False)
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    part = make_part(tmp_path, "text:llama8b")
    assert not command.run_part(part, limit_s=600, weights_folder=None)
    assert part.read() == {"finished": False, "failure": "UnsupportedDeviceError"}


# -- rounds ------------------------------------------------------------------------------------------------------------


@needs_gpu
def test_command_times_and_traces_rounds_of_a_preset(tmp_path):
    options = ["--json", tmp_path / "report.json", "--trace", tmp_path, "--timed-rounds=1", *SHORT_ROUNDS]
    subprocess.run([sys.executable, "-m", "benchmarks.gpu_check", "rounds:shapes-clip", *options], cwd=ROOT, check=True)

    report = (tmp_path / "report.json").read_text()
    [figures] = json.loads(report).values()
    assert figures["finished"]
    assert figures["machine"]["gpu_is_simulated"] == ("SIMULATED_GPU_COUNT" in os.environ)
    assert "/" not in report
    start, first = figures["rounds"]
    assert {"load", "trial", "evaluate"} <= start["stages"].keys()
    assert first["samples"] == 4
    sampling = first["stages"]["sample"]
    assert sampling["passes"] == 4 * 2 * 2  # images, steps, guidance
    assert sum(batch["calls"] * batch["rows"] for batch in sampling["batches"]) == sampling["passes"]
    assert 0 < sampling["peak_gb"] < first["stages"]["train"]["peak_gb"] <= first["peak_gb"]
    events = json.loads(gzip.decompress((tmp_path / "shapes-clip.json.gz").read_bytes()))["traceEvents"]
    assert {"sample", "score", "train"} <= {event["name"] for event in events}


@needs_gpu
def test_time_outside_recorded_stages_is_other(monkeypatch):
    now = 0.0
    monkeypatch.setattr(time, "perf_counter", lambda: now)
    timer = StageTimer("load")
    now = 2.0
    timer.start_stage("train")
    now = 10.0

    figures = timer.end_round([StageCost(stage="train", seconds=3), StageCost(stage="train", seconds=4)])

    assert figures["seconds"] == 10
    assert {name: stage["seconds"] for name, stage in figures["stages"].items()} == {"load": 2, "train": 7, "other": 1}


@needs_gpu
def test_utilization_belongs_to_the_current_stage(monkeypatch):
    readings = []
    monkeypatch.setattr(torch.cuda, "utilization", lambda: readings.append(80) or 80)
    timer = StageTimer("load")
    timer.start_stage("sample")
    with timer.poll_utilization():
        while not readings:
            time.sleep(0.01)
    stages = timer.end_round([])["stages"]
    assert (stages["load"]["busy_percent"], stages["sample"]["busy_percent"]) == (None, 80)


@pytest.mark.slow
def test_planned_rounds_add_up_to_the_plan():
    plan = raftdiff.plan_run(load_preset("sd15-aesthetic"), gpu="H100")
    by_round = [rounds.get_planned_seconds(plan, round) for round in range(len(plan.rounds))]
    assert sum(sum(seconds.values()) for seconds in by_round) == pytest.approx(sum(plan.seconds.values()))
    assert by_round[1]["sample"] == pytest.approx(plan.seconds["sample"] / plan.config.rounds)


@needs_gpu
@pytest.mark.parametrize("name", ["model.safetensors", "model.pt"])
def test_random_weights_keep_the_scale_of_activations(tmp_path, name):
    zeros = {"weight": torch.zeros(64, 300).bfloat16(), "norm.weight": torch.zeros(4), "norm.bias": torch.ones(4)}
    zeros["logit_scale"] = torch.zeros(())
    path = tmp_path / name
    if path.suffix == ".pt":
        torch.save({"state_dict": zeros}, path)
    else:
        save_file(zeros, path, {"format": "pt"})

    randomize_file(path)

    weights = torch.load(path)["state_dict"] if path.suffix == ".pt" else load_file(path)
    assert float(weights["weight"].float().std()) == pytest.approx(1 / math.sqrt(3 * 300), rel=0.03)
    assert weights["norm.weight"].tolist() == [1] * 4
    assert weights["norm.bias"].tolist() == [0] * 4


# -- the bare libraries ------------------------------------------------------------------------------------------------


def test_round_is_compared_with_its_own_passes(capsys):
    stages = {
        "sample": {"seconds": 20, "decodes": 4, "batches": [{"pass": "forward", "rows": 8, "calls": 10}]},
        "train": {"seconds": 9, "batches": [{"pass": "training", "rows": 4, "calls": 5}]},
        "preview": {"seconds": 100, "decodes": 4},
        "other": {"seconds": 1},
    }
    seconds_per_row = {"decoding": 0.5, "compiled forward": 0.1, "compiled training": 0.5}
    print_beside_bare(
        {
            "rounds:a": {"settings": {"model": {"path": "a", "dtype": "bf16"}}, "rounds": [{}, {"stages": stages}]},
            "bare:a": {"model": {"path": "a"}, "seconds_per_row": seconds_per_row},
            "bare:b": {"model": {"path": "b"}, "seconds_per_row": seconds_per_row},
        }
    )
    [line] = capsys.readouterr().out.splitlines()
    assert "30.0 s, 1.50 times the 20.0 s" in line


@needs_gpu
@pytest.mark.slow
@pytest.mark.parametrize("family", ["sdxl", "sd3", "flux"])
def test_bare_passes_compile_blocks_and_train_only_b(family):
    pipeline = FAMILIES[family]().to("cuda")
    denoiser = pipeline.unet if family == "sdxl" else pipeline.transformer
    graphs = []

    def record_graph(graph, inputs):
        graphs.append(graph)
        return graph.forward

    with torch.compiler.set_stance(force_backend=record_graph):
        names = [name for name, _ in bare.time_passes(denoiser, pipeline.vae, (32, 32), training_rows=2)]

    assert names == ["decoding", "eager forward", "compiled forward", "eager training", "compiled training"]
    assert len(graphs) >= 2
    with_gradients = [name for name, parameter in denoiser.named_parameters() if parameter.grad is not None]
    assert {name.split(".")[-3] for name in with_gradients} == {"lora_B"}


# -- gradients ---------------------------------------------------------------------------------------------------------


def test_errors_match_hand_computed_values():
    expected = [torch.tensor([3.0]), torch.tensor([4.0]), torch.zeros(1)]
    errors = gradients.compute_errors([torch.tensor([3.0]), torch.tensor([-4.0]), torch.zeros(1)], expected)
    assert errors == pytest.approx(
        {"cosine": -7 / 25, "relative_error": 8 / 5, "median_tensor_error": 1, "max_tensor_error": 2}
    )


def test_gradient_is_wrong_far_above_rounding_or_if_not_finite():
    figures = {"math": (0.01, 0.02), "near": (0.015, 0.03), "far": (0.03, 0.02), "most": (0.01, 0.5)}
    figures["nan"] = (math.nan, 0.02)
    errors = {name: {"relative_error": whole, "median_tensor_error": each} for name, (whole, each) in figures.items()}
    assert gradients.list_wrong_variants(errors) == ["far", "most", "nan"]
    assert gradients.list_wrong_variants({"math": errors["most"]}) == ["math"]


@needs_gpu
@pytest.mark.parametrize(
    ("preset", "family"),
    [
        pytest.param("sdxl-taste", "sdxl", marks=pytest.mark.slow),
        ("sd3-pickscore", "sd3"),
        pytest.param("flux-pickscore", "flux", marks=pytest.mark.slow),
    ],
)
def test_gradients_in_16_bits_match_fp32(tmp_path, preset, family):
    config = make_part(tmp_path, f"gradients:{preset}").load_config(gradients.DEFAULTS)
    config = override_config(config, model={"height": 16, "width": 16})

    def make_pipeline(dtype):
        return FAMILIES[family]().to("cuda", torch.bfloat16).to("cuda", dtype)

    errors = dict(gradients.compare_gradients(config, make_pipeline, ["math", "sdpa", "xformers"]))

    assert 0 < errors["math"]["relative_error"] < 0.05
    assert gradients.list_wrong_variants(errors) == []


# -- the toy models and the language model -----------------------------------------------------------------------------


@needs_gpu
@pytest.mark.slow
@pytest.mark.verifies
def test_toy_that_does_not_learn_fails_with_its_measurements(tmp_path, monkeypatch):
    monkeypatch.setattr(learning, "COMMON_SETTINGS", gpu_experiment.COMMON_SETTINGS | gpu_experiment.TINY_SETTINGS)
    part = make_part(tmp_path, "learning:unet")

    with pytest.raises(TrainingError, match="unet"):  # two prompts prove nothing
        learning.measure(part)

    run = part.read()["run"]
    assert run["dtype"] in ("bf16", "fp16")
    assert {check["outcome"] for check in run["checks"]} == {"passed"}


@needs_gpu
@pytest.mark.slow
def test_language_model_is_measured_beside_plain_code(tmp_path):
    part = make_part(tmp_path, "text:llama8b")
    text.measure(part, TINY_TEXT)
    stages = part.read()["stages"]
    assert {stage: list(codes) for stage, codes in stages.items()} == {
        "sampling": ["ours", "plain"],
        "training": ["ours", "plain"],
    }
    assert stages["training"]["plain"]["peak_gb"] > 0


def test_llama_has_its_published_size():
    with torch.device("meta"):
        made = LlamaForCausalLM(LlamaConfig(**text.LLAMA_8B.shape))
    assert sum(p.numel() for p in made.parameters()) == 8_030_261_248


def test_baseline_text_loss_and_gradient_match_policy():
    load = TINY_TEXT
    policy = text.make_policy(load, "fp32")
    samples = text.make_completions(policy, text.make_prompts(load, 3), load.written)
    inputs = text.make_model_inputs(policy, samples)
    assert inputs["attention_mask"].sum(1).tolist() == [1 + 4 + 5, 1 + 6 + 5, 1 + 8 + 5]  # begin, prompt, completion
    losses = text.loss(policy, samples), text.plain_loss(policy, inputs)
    assert_same(*losses)
    ours, plain = (torch.autograd.grad(loss, policy.parameters(), allow_unused=True) for loss in losses)
    assert_all_same(ours, plain)
    assert [len(s.completion.tokens_T) for s in policy.sample([s.prompt for s in samples], [0, 1, 2])] == [5, 5, 5]
