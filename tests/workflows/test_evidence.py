"""Evaluations are saved, the card of an export is about its own weights, and strengths have one base."""

from __future__ import annotations

import html
import shutil
from pathlib import Path

import pytest
import torch
from peft.tuners.lora import LoraLayer
from PIL import Image
from safetensors.torch import load_file

import raftdiff
from raftdiff.app.downloads import Downloads
from raftdiff.app.runs import RunIndex
from raftdiff.app.tabs.lora import render_details
from raftdiff.loop.folder.migration import read_lora_meta
from raftdiff.loop.rounds import run_rounds
from raftdiff.reporting.evidence import list_saved_evaluations
from raftdiff.reporting.tables import build_metric_rows
from raftdiff.storage.manifests import is_intact, publish_folder
from raftdiff.storage.safetensors_files import write_safetensors
from support.cli import run_cli
from support.final_evaluation import PROMPTS
from support.tiny_runs import ADAPTER_FILE, make_tiny_config, make_tiny_pipeline, redness

pytestmark = pytest.mark.integration


@pytest.fixture(scope="module")
def trained(tmp_path_factory) -> Path:
    folder = tmp_path_factory.mktemp("runs")
    make_tiny_pipeline().save_pretrained(folder / "base")
    config = make_tiny_config(
        folder,
        rounds=2,
        model={"path": str(folder / "base")},
        prompts={"source": PROMPTS},
        rewards=[{"name": "image-stats", "label": "brightness", "weight": -1, "options": {"metric": "brightness"}}],
        evaluation={"seeds_per_prompt": 1, "max_final_seeds": 1, "other_prompts": []},
    )
    return run_rounds(raftdiff.build(config)).folder


@pytest.fixture
def run(trained, tmp_path, monkeypatch) -> Path:
    monkeypatch.chdir(tmp_path)
    return Path(shutil.copytree(trained, tmp_path / "runs" / "run"))


def read_card(folder: Path) -> str:
    return (folder / "README.md").read_text(encoding="utf-8").replace("\\", "")


def format_row(base, aligned) -> str:
    [row] = [row for row in build_metric_rows(base, aligned, ["brightness"]) if row.metric == "brightness"]
    return f"| {row.base} | {row.aligned} | {row.gain} | {row.interval} |"


def test_run_and_app_list_every_evaluation(run):
    first = raftdiff.evaluate_lora(run, prompts=["<b>one</b>", "two"])
    assert first.report_path == run / "evaluations" / "1" / "report.html"
    assert first.report_path.read_text(encoding="utf-8").count("<img") == 4
    assert run_cli("evaluate", run, "--round=1", "--strength=0.5", "--output=here").out.endswith("here/report.html\n")
    raftdiff.evaluate_lora(run, reward="jpeg", strength=[0.5, 1])

    saved = list_saved_evaluations(run / "evaluations")
    assert [len(each.record.results) for each in saved] == [1, 1, 2]
    assert saved[1].report.read_bytes() == Path("here/report.html").read_bytes()
    runs = RunIndex(run.parent)
    folder = runs.open("run")
    for page in ((run / "report.html").read_text(encoding="utf-8"), render_details(folder, folder.result, False)):
        assert "2: round 1 at strength 0.5" in page
    assert Downloads(runs, Path()).respond("run", evaluation="2").path == saved[1].report
    assert Downloads(runs, Path()).respond("run", evaluation="..").status_code == 404


def test_evaluation_with_more_samples_becomes_the_verdict(run):
    larger = raftdiff.evaluate_lora(run, seeds_per_prompt=3)
    assert "now the verdict of the run" in repr(larger)
    assert "3 seeds for each prompt, which replaces the one with 1" in larger.verdict.message
    assert larger.verdict.message in html.unescape((run / "report.html").read_text(encoding="utf-8"))
    assert format_row(larger.base, larger.aligned) in read_card(run / "lora")
    assert is_intact(run / "lora")

    assert "keeps its own verdict" in repr(raftdiff.evaluate_lora(run, seeds_per_prompt=2))
    assert raftdiff.evaluate_lora(run, seeds_per_prompt=3).verdict == larger.verdict
    assert run_cli("resume", run).code == 0
    assert raftdiff.rewrite_report(run).verdict.message == larger.verdict.message


@pytest.mark.parametrize(
    "options", [{"strength": 0.9}, {"prompts": PROMPTS[:7]}, {"num_inference_steps": 3}, {"reward": "jpeg"}]
)
def test_evaluation_of_another_use_leaves_the_verdict(run, options):
    before = raftdiff.rewrite_report(run).verdict
    raftdiff.evaluate_lora(run, seeds_per_prompt=2, **{"prompts": PROMPTS if "reward" in options else None} | options)
    assert raftdiff.rewrite_report(run).verdict == before


def test_card_has_figures_only_of_its_own_weights(run):
    folder = raftdiff.export_lora(run, strength=0.7)
    card = read_card(folder)
    assert "raftdiff evaluate RUNS/run --strength 0.7" in card
    assert "makes darker images" in card
    assert "**Sampling:** 2 steps, without guidance" in card
    assert "|" not in card
    assert not (folder / "before-after.webp").exists()
    assert not raftdiff.export_lora(run, strength=0.7, format="kohya").with_suffix(".png").exists()

    pair = raftdiff.evaluate_lora(run, strength=[0.7, 40]).results[0.7].pair
    raftdiff.export_lora(run, strength=0.7)
    assert format_row(pair.base, pair.aligned) in read_card(folder)
    strong = raftdiff.export_lora(run, strength=40)
    assert (folder / "before-after.webp").read_bytes() != (strong / "before-after.webp").read_bytes()
    assert Image.open(raftdiff.export_lora(run, strength=0.7, format="kohya").with_suffix(".png")).format == "PNG"
    assert "not been evaluated" in read_card(raftdiff.export_lora(run, strength=0.6))


def test_card_of_another_round_has_its_interim_evaluation(run):
    result = raftdiff.rewrite_report(run)
    round = 3 - result.exported.round
    card = read_card(raftdiff.export_lora(run, round=round, output="other"))
    [row] = build_metric_rows(result.reports[0].evaluations, result.reports[round].evaluations, ["brightness"])[1:2]
    assert f"| brightness | trained | {row.base} | {row.aligned} |" in card
    assert f"Round {round} is" in card


def test_exported_round_has_the_strength_of_the_exported_file(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    pipeline = make_tiny_pipeline()
    norms = []

    def measure_norm() -> float:
        layer = next(module for module in pipeline.unet.modules() if isinstance(module, LoraLayer))
        norms.append(0.0 if layer.disable_adapters else next(layer.lora_B.parameters()).norm().item())
        return norms[-1]

    rewards = {
        "redness": lambda images, prompts: [each + 1000.0 * (measure_norm() > 0) for each in redness(images, prompts)],
        "quality": lambda images, prompts: [
            PROMPTS.index(prompt) - 20.0 * (measure_norm() > 0.7 * max(norms)) for prompt in prompts
        ],
    }
    evaluation = {"held_out_rewards": [{"name": "quality"}], "verify_rewards": False}
    config = make_tiny_config(tmp_path, rounds=1, prompts={"source": PROMPTS}, evaluation=evaluation)
    result = run_rounds(raftdiff.build(config, pipeline=pipeline, rewards=rewards))
    assert result.strength == 0.6

    exported = load_file(result.lora_path / ADAPTER_FILE)
    for round in (None, 1):
        half = raftdiff.export_lora(result.folder, round=round, strength=0.5)
        expected = {key: value / 2 if ".lora_B." in key else value for key, value in exported.items()}
        torch.testing.assert_close(load_file(half / ADAPTER_FILE), expected)
        assert "0.5 of the run's LoRA of round 1, which is 0.3 of the trained ones" in read_card(half)
    again = raftdiff.evaluate_lora(result.folder, round=1, pipeline=pipeline, rewards=rewards)
    assert again.verdict.summary == result.verdict.summary
    assert "scaled to 0.6 of its trained weights" in again.report_path.read_text(encoding="utf-8")


def test_failed_verification_of_an_earlier_version_is_read(tmp_path):
    with publish_folder(tmp_path / "lora", meta={"round": 1, "check": "it differs"}) as staging:
        write_safetensors(staging / ADAPTER_FILE, {}, {})
    assert read_lora_meta(tmp_path / "lora") == {"round": 1, "mismatch": "it differs"}
