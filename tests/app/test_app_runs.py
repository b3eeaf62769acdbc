"""Run folders in the app, and what the app starts with."""

from __future__ import annotations

import os
import re
import shutil
from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from statistics import fmean
from typing import Any

import gradio as gr
import pytest
import torch

from raftdiff.app import grid
from raftdiff.app.comparison import ComparisonSettings, fill_image_settings
from raftdiff.app.models import ImageSettings, LoraFile, ModelManager
from raftdiff.app.runs import RunFolder, RunIndex, draw_run_charts
from raftdiff.app.state import AppConfig, AppState, load_app_state
from raftdiff.app.tabs import pages
from raftdiff.app.tabs.runs import RunsTab
from raftdiff.assembly.build import build
from raftdiff.config.loading import dump_saved_config
from raftdiff.config.schema import ModelConfig, RewardConfig
from raftdiff.core.errors import ConfigError, WeightsError
from raftdiff.loop.rounds import run_rounds
from raftdiff.reporting.charts import build_round_curves
from raftdiff.storage.lock import RunLock
from raftdiff.storage.metrics import append_metrics, read_metrics
from raftdiff.storage.samples import SampleStore
from support.rounding import assert_different, assert_same
from support.tiny_app import make_run, run_config, save_model

pytestmark = pytest.mark.integration


@pytest.fixture(scope="module")
def runs(tmp_path_factory) -> Path:
    """A model, and a finished run of it named `first`."""
    folder = tmp_path_factory.mktemp("app")
    save_model(folder / "model")
    make_run(folder / "runs", "first", folder / "model")
    return folder / "runs"


@pytest.fixture
def copied_runs(runs, tmp_path) -> RunIndex:
    shutil.copytree(runs, tmp_path / "runs")
    return RunIndex(tmp_path / "runs")


def test_run_verdict_and_charts_match_report(runs, monkeypatch):
    run = RunIndex(runs).open("first")
    result = run_rounds(build(run.config.model_copy(update={"output": str(runs)})), resume=True)
    assert run.verdict == result.verdict
    assert run.rounds == [1, 2]
    assert run.state == "finished, 2 of 2 rounds" and run.lora == runs / "first" / "lora"
    titles = {chart.title: chart.role for chart in draw_run_charts([run])}
    assert titles["reward"] == "trained" and titles["jpeg"] == "trained"
    assert titles["shapes-rating"] == "not trained on"
    assert "training: loss" in titles
    other = RunIndex(runs).open("first")
    other.name = "second"
    for chart in draw_run_charts([run, other]):
        assert chart.title in titles and [drawing.label for drawing in chart.drawings] == ["first", "second"]


def test_training_samples_are_charted_by_their_raw_scores(runs):
    run = RunIndex(runs).open("first")
    curves = build_round_curves(run.reports, run.config.trained_rewards)
    assert [key for key in curves if key.startswith("samples/")] == ["samples/jpeg"]
    scores = [SampleStore(run.path).read_scores(round)["jpeg"].values() for round in (1, 2)]
    assert curves["samples/jpeg"].values == pytest.approx([fmean(values) for values in scores])


def test_metric_has_one_chart_whatever_its_roles(runs):
    run = RunIndex(runs).open("first")
    offline = RunIndex(runs).open("first")
    offline.name = "offline"
    last = offline.reports[-1]
    offline.reports[-1] = replace(last, evaluations=tuple(replace(each, is_offline=True) for each in last.evaluations))
    for shown, role in (([offline], "judged by"), ([run, offline], "judged by or trained")):
        assert [chart.role for chart in draw_run_charts(shown) if chart.title == "jpeg"] == [role]


def test_train_tab_charts_rewards_loss_and_drift(runs):
    run = RunIndex(runs).open("first")
    run.reports[-1] = replace(run.reports[-1], training={"loss": 1.0, "drift": 0.1, "grad_norm": 2.0})
    html = pages.render_training("first", {}, run, "")
    titles = {title.strip() for title in re.findall(r'class="chart-title">([^<]+)', html)}
    expected = {"reward", "jpeg", "samples: jpeg", "training: loss", "training: drift"}
    assert titles == expected


def test_grid_uses_same_seed_across_rounds(runs):
    rounds, rows = RunIndex(runs).open("first").list_samples_by_round()
    assert rounds == [0, 1, 2] and len(rows) == 4
    for _, samples in rows:
        assert len({sample.seed for sample in samples if sample}) == 1 and None not in samples
    assert [text for text, _ in RunIndex(runs).open("first").list_samples_by_round(["a blue square"])[1]] == [
        "a blue square"
    ]


def test_best_and_worst_samples_follow_scores(runs):
    run = RunIndex(runs).open("first")
    scores = SampleStore(run.path).read_scores(2)["jpeg"]
    extremes = run.find_best_and_worst(2)
    assert len(extremes) == 4
    for text, best, worst in extremes:
        values = [scores[s.id] for s in SampleStore(run.path).read_samples(2) if s.prompt.text == text]
        assert best.scores["jpeg"] == max(values)
        assert worst.scores["jpeg"] == min(values)
    assert [text for text, _, _ in run.find_best_and_worst(1, ["a red circle"])] == ["a red circle"]


def test_run_in_progress_is_recognized_and_updated(copied_runs):
    folder = copied_runs.folder / "first"
    (folder / "metrics.jsonl").write_bytes(b"".join((folder / "metrics.jsonl").read_bytes().splitlines(True)[:2]))
    shutil.rmtree(folder / "lora")
    before = copied_runs.open("first")
    assert before.state == "not finished, 1 of 2 rounds done"
    with RunLock(folder):
        assert copied_runs.open("first").state == "training, 1 of 2 rounds done"
    append_metrics(folder / "metrics.jsonl", replace(read_metrics(folder / "metrics.jsonl")[1], round=2))
    assert copied_runs.open("first").signature != before.signature


def test_run_listing_is_confined_to_folder(copied_runs, tmp_path):
    compared = copied_runs.folder / "compare" / "raft-0"
    compared.mkdir(parents=True)
    shutil.copy(copied_runs.folder / "first" / "config.yaml", compared)
    (tmp_path / "outside").mkdir()
    shutil.copy(copied_runs.folder / "first" / "config.yaml", tmp_path / "outside")
    (copied_runs.folder / "link").symlink_to(tmp_path / "outside")
    assert copied_runs.names() == ["first", "compare/raft-0"]
    for name in ("../outside", "link", "/etc", "first/../first", "", "frist"):
        with pytest.raises(ConfigError, match="there is no run"):
            copied_runs.open(name)


def test_names_and_messages_are_escaped(copied_runs):
    run = copied_runs.open("first")
    run.name = "<script>alert(1)</script>"
    html = pages.render_runs([run], None, None)
    assert "<script>" not in html and "&lt;script&gt;alert(1)" in html
    assert "<img src=x" not in pages.render_status("<img src=x onerror=alert(1)>", "error")


# ------------------------------------------------------------------------------------------------ opening the app


def load_state(runs: Path, **options: Any) -> AppState:
    return load_app_state(AppConfig(runs=runs, **options), RunIndex(runs))


def test_startup_loads_finished_runs_of_base_model(runs):
    model = str(runs.parent / "model")
    app_state = load_state(runs, base=model)
    assert [lora.name for lora in app_state.loras] == ["first"] and app_state.model.path == model
    assert [reward.name for reward in app_state.rewards] == ["jpeg", "shapes-rating"]
    assert app_state.defaults.loras == ("first",) and app_state.defaults.steps == 2 and app_state.defaults.guidance == 1
    assert app_state.prompts[0].text == "a red circle" and app_state.warnings == []


def test_startup_without_runs_uses_toy_or_given_model(runs, tmp_path):
    app_state = load_state(tmp_path, rewards=[RewardConfig(name="jpeg")])
    assert app_state.model.path == "shapes" and app_state.loras == [] and app_state.prompts and app_state.warnings == []
    assert [reward.name for reward in app_state.rewards] == ["jpeg"]
    other = load_state(tmp_path, base=str(runs.parent / "model"))
    assert other.model.path == str(runs.parent / "model") and len(other.prompts) > 200 and other.warnings == []
    assert load_state(tmp_path, base="stabilityai/stable-diffusion-xl-base-1.0").model.variant == "fp16"


@pytest.mark.parametrize("rewards", [[], [RewardConfig(name="preference")]])
def test_vote_run_keeps_app_prompts_and_rewards(copied_runs, rewards):
    path, model = copied_runs.folder / "first" / "config.yaml", copied_runs.folder.parent / "model"
    votes = {"algorithm": {"name": "dpo", "options": {"source": "offline"}}, "data": {"path": "votes.parquet"}}
    config = run_config(copied_runs.folder, "first", model, **votes).model_copy(update={"rewards": rewards})
    path.write_text(dump_saved_config(config))
    app_state = load_state(copied_runs.folder, base=str(model))
    assert [lora.name for lora in app_state.loras] == ["first"] and len(app_state.prompts) > 200


def test_loras_come_from_run_folders_lora_folders_and_files(runs, tmp_path):
    file = tmp_path / "mine.safetensors"
    shutil.copy(runs / "first" / "lora" / "pytorch_lora_weights.safetensors", file)
    app_state = load_state(tmp_path, loras=[str(runs / "first"), str(runs / "first" / "lora"), str(file)])
    assert [lora.name for lora in app_state.loras] == ["first", "first-2", "mine"]
    assert app_state.model.path == str(runs.parent / "model")  # from the run of the first LoRA
    with pytest.raises(WeightsError, match="has no LoRA; give a run folder"):
        load_state(tmp_path, loras=[str(tmp_path / "none")])


def test_missing_prompts_and_rewards_are_reported(copied_runs):
    path = copied_runs.folder / "first" / "config.yaml"
    config = run_config(copied_runs.folder, "first", copied_runs.folder.parent / "model")
    rewards = [RewardConfig(name="jpeg"), RewardConfig(name="of-another-package")]
    prompts = config.evaluation.model_copy(update={"prompts": "gone.txt"})
    path.write_text(dump_saved_config(config.model_copy(update={"rewards": rewards, "evaluation": prompts})))
    app_state = load_state(copied_runs.folder, base=str(copied_runs.folder.parent / "model"))
    assert "Cannot read the prompts of first" in app_state.warnings[0]
    assert "Cannot score with of-another-package" in app_state.warnings[1]
    assert isinstance(copied_runs.open("first"), RunFolder)


BOMB = "a: &a [x]\n" + "\n".join(f"{b}: &{b} [{', '.join([f'*{a}'] * 9)}]" for a, b in pairwise("abcdefghij"))
HOSTILE = {
    "invalid YAML": ("config.yaml", "name: [\n"),
    "nested YAML": ("config.yaml", "[" * 5000),
    "alias bomb": ("config.yaml", BOMB),
    "duplicate key": ("config.yaml", "name: a\nname: b\n"),
    "nested JSON": ("metrics.jsonl", "[" * 100_000 + "\n"),
    "invalid JSON": ("metrics.jsonl", "nonsense\n"),
    "missing fields": ("metrics.jsonl", '{"round": 0}\n'),
    "settings in a pipe": ("config.yaml", None),
    "metrics in a pipe": ("metrics.jsonl", None),
}


@pytest.mark.parametrize("kind", HOSTILE)
def test_unreadable_run_does_not_affect_others(copied_runs, runs, kind):
    file, content = HOSTILE[kind]
    shutil.copytree(copied_runs.folder / "first", copied_runs.folder / "hostile")
    if content is None:
        (copied_runs.folder / "hostile" / file).unlink()
        os.mkfifo(copied_runs.folder / "hostile" / file)
    else:
        (copied_runs.folder / "hostile" / file).write_text(content, encoding="utf-8")
    app_state = load_state(copied_runs.folder, base=str(runs.parent / "model"))
    assert [lora.name for lora in app_state.loras] == ["first"]
    assert [note for note in app_state.warnings if note.startswith("Cannot read the run hostile: ")]
    with gr.Blocks() as page, gr.Tab("Runs") as tab:
        view = RunsTab(copied_runs)
        view.build(page, tab)
    shown = view._refresh("hostile", "(none)", "(all)", "(last)", None)
    assert "error" in shown[view.view] and set(dict(shown[view.name].choices)) == {"first", "hostile"}
    assert "error" not in view._refresh("first", "(none)", "(all)", "(last)", None)[view.view][:200]


def test_round_without_weighted_reward_has_no_best_samples(copied_runs):
    run = copied_runs.open("first")
    rewards = [RewardConfig(name="jpeg", weight=0), RewardConfig(name="clip")]  # which has not scored yet
    run.config = run.config.model_copy(update={"rewards": rewards, "combine": "worst-case"})
    assert run.find_best_and_worst(1) == []


def test_base_model_path_expands_tilde(runs, monkeypatch):
    monkeypatch.setenv("HOME", str(runs.parent))
    assert [lora.name for lora in load_state(runs, base="~/model").loras] == ["first"]


def test_round_axis_of_grid_generates_with_each_checkpoint(runs):
    lora = LoraFile(name="first", path=runs / "first" / "lora")
    models = ModelManager(ModelConfig(path=str(runs.parent / "model")), [lora], [])

    def generate(x: grid.Axis) -> list[torch.Tensor]:
        start = ComparisonSettings(prompts=("a red circle",))
        cells = grid.plan_grid(models, "a red circle", "first", start, x, (grid.NONE, ""))
        [rows] = grid.generate_grid(cells, models)
        return [image.sample.image for image in rows[""].values()]

    images = generate((grid.ROUND, "1, 2"))
    [exported] = generate((grid.SEED, "0"))
    assert_same(images.pop(RunIndex(runs).open("first").verdict.round - 1), exported)
    assert_different(images[0], exported)


def test_request_and_grid_default_to_settings_of_the_run_that_trained_their_lora(copied_runs, runs):
    model = runs.parent / "model"
    sampling = {"num_inference_steps": 3, "guidance_scale": 2.0, "sizes": [{"height": 24, "width": 16}]}
    make_run(copied_runs.folder, "tall", model, rounds=1, sampling=sampling)
    loras = [LoraFile(name=name, path=copied_runs.folder / name / "lora") for name in ("first", "tall")]
    models = ModelManager(ModelConfig(path=str(model)), loras)
    defaults = ComparisonSettings(prompts=("a",), steps=7)

    def fill(**request: Any) -> ImageSettings:
        settings = ComparisonSettings(prompts=("a",), **request)
        return fill_image_settings(settings, models, defaults.image_settings).image_settings

    trained = ImageSettings(steps=3, guidance=2.0, height=24, width=16)
    assert fill(loras=("tall",)) == trained
    assert fill(mix={"tall": 0.5}, steps=25) == replace(trained, steps=25)
    assert fill(loras=("first",)) == ImageSettings(steps=2, guidance=1.0)
    assert fill() == ImageSettings(steps=7)
    cells = grid.plan_grid(models, "a", "tall", defaults, (grid.STEPS, "5"), (grid.NONE, ""))
    assert [cell.image_settings for cell in cells[""].values()] == [replace(trained, steps=5)]
