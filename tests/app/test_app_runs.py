"""Run folders in the app, and what the app starts with."""

from __future__ import annotations

import html
import os
import re
import shutil
import time
import weakref
from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from statistics import fmean
from typing import Any

import gradio as gr
import numpy as np
import pytest
import torch
from safetensors.torch import save_file

from raftdiff.app import grid
from raftdiff.app.arena.arena import NUM_BLIND_VOTES, Arena
from raftdiff.app.arena.votes import PairSide
from raftdiff.app.comparison import generate_comparison
from raftdiff.app.gallery import Gallery
from raftdiff.app.messages import reword
from raftdiff.app.models import ImageSettings, LoraFile, ModelManager
from raftdiff.app.origins import restore_record
from raftdiff.app.records import ImageRecord
from raftdiff.app.runs import RunFolder, RunIndex
from raftdiff.app.settings import ComparisonSettings, fill_image_settings
from raftdiff.app.state import AppConfig, AppState, load_app_state
from raftdiff.app.tabs import pages
from raftdiff.app.tabs.compare import CompareTab
from raftdiff.app.tabs.lora import LoraTab
from raftdiff.app.training.templates import ConfigTemplates
from raftdiff.app.training.votes import save_blind_test
from raftdiff.app.voting import Voting
from raftdiff.app.workspace import Workspace
from raftdiff.assembly.build import build
from raftdiff.config.formats import RUN_FORMAT
from raftdiff.config.loading import dump_saved_config
from raftdiff.config.schema import ModelConfig, ReferencesConfig, RewardConfig
from raftdiff.core.errors import ConfigError, ResumeError, ScoringError, WeightsError
from raftdiff.core.types import Prompt
from raftdiff.data.references import describe_references, load_references
from raftdiff.loop.rounds import run_rounds
from raftdiff.reporting.charts import build_round_curves
from raftdiff.reporting.display import PROGRESS_FILE_ENV, REFRESH_INTERVAL_S, create_display
from raftdiff.storage.blind_votes import read_blind_test
from raftdiff.storage.files import write_file
from raftdiff.storage.lock import RunLock
from raftdiff.storage.manifests import MANIFEST, is_intact, publish_folder
from raftdiff.storage.metrics import append_metrics, read_metrics
from raftdiff.storage.samples import SampleStore
from raftdiff.workflows.evaluate import evaluate_lora
from support.disk import limit_file_size
from support.references import RED, write_examples
from support.rounding import assert_different, assert_same
from support.timeouts import HANG_TIMEOUT_S
from support.tiny_app import make_run, replace_processes, run_config, save_model, write_lora
from support.tiny_runs import RecordingDisplay, make_three_weights_run, make_tiny_config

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


@pytest.fixture
def tab(copied_runs, runs) -> LoraTab:
    workspace = Workspace(AppConfig(runs=copied_runs.folder, base=str(runs.parent / "model")), "cpu")
    tab = LoraTab(workspace, Voting(workspace, ConfigTemplates(workspace.config, workspace.model)))
    with gr.Blocks():
        tab.build(gr.Button())
    return tab


def show(tab: LoraTab, name: str) -> str:
    return "".join(value for value in tab._refresh(f"?tab=lora&run={name}", None).values() if isinstance(value, str))


def click(tab: LoraTab, action: str, name: str) -> str:
    summary, _ = tab._on_click(gr.EventData(None, {"id": action, "run": name}))
    return summary


def test_page_has_the_verdict_of_the_report(tab):
    run = tab.workspace.runs.open("first")
    assert run.result.verdict.summary in run.paths.report.read_text(encoding="utf-8")
    assert run.result.verdict.cautions
    for line in run.result.verdict.lines:
        assert reword(line) in html.unescape(show(tab, "first"))


@pytest.fixture
def arena(tab) -> Arena:
    """An arena in which `first` has won its blind test 18 to 0, with two ties."""
    loaded = tab.voting.open(tab.voting.find_latest())
    prompts = [Prompt(text=str(index)) for index in range(NUM_BLIND_VOTES)]
    arena = Arena(loaded.models, loaded.votes, prompts, loaded.settings, current_model="first")
    ids = [arena.models.compute_id(model) for model in (arena.current_model, arena.predecessor)]
    left, right = (PairSide(model=model_id, seed=0, scores={}, png=b"") for model_id in ids)
    for index, prompt in enumerate(arena.prompts):
        arena.votes.record(arena.votes.issue(prompt, left, right, {}).token, "left" if index < 18 else "tie")
    return arena


def test_blind_votes_decide_the_verdict_everywhere_until_undone(tab, arena):
    paths = tab.workspace.runs.open("first").paths
    score = "won 18 and lost 0"

    def find_score() -> list[bool]:
        files = [file.read_text(encoding="utf-8") for file in (paths.report, paths.lora / "README.md")]
        return [score in text for text in (show(tab, "first"), *files)]

    modified = paths.lora.stat().st_mtime_ns
    save_blind_test(arena)
    assert find_score() == [True, True, True]
    assert is_intact(paths.lora)
    assert paths.lora.stat().st_mtime_ns == modified
    assert evaluate_lora(paths.folder).verdict.kind == "healthy"
    assert score not in evaluate_lora(paths.folder, strength=0.5).verdict.message

    arena.votes.delete(arena.votes.all()[0])
    save_blind_test(arena)
    assert find_score() == [False, False, False]


def test_blind_votes_do_not_count_for_other_weights(tab, arena, tmp_path):
    paths = tab.workspace.runs.open("first").paths
    save_blind_test(arena)
    test = read_blind_test(paths)
    with publish_folder(paths.lora, meta={"round": test.round + 1}) as staging:
        shutil.copytree(write_lora(tmp_path / "later", seed=1), staging, dirs_exist_ok=True)
    save_blind_test(arena)
    assert read_blind_test(paths) == test
    shutil.copy(paths.lora / MANIFEST, paths.round_lora(test.round))
    assert read_blind_test(paths) is None


def test_corrupt_or_unwritable_blind_test_is_tolerated(tab, arena, caplog):
    paths = tab.workspace.runs.open("first").paths
    for content in (b"", b"\xff", b"[]", b'{"test": {"round": "x"}}'):
        paths.blind_test.write_bytes(content)
        assert read_blind_test(paths) is None
    with limit_file_size(0):
        save_blind_test(arena)
    assert "cannot record" in caplog.text
    save_blind_test(arena)
    assert read_blind_test(paths).outcome == "better"


def test_keep_improving_adds_rounds_once(tab):
    assert ">waiting<" in click(tab, "improve", "first")
    assert "rd-download" in show(tab, "first")
    assert tab.queue._command("first")[-3:] == ["resume", str(tab.queue.runs / "first"), "--rounds=4"]
    with pytest.raises(ConfigError, match="still waiting"):
        click(tab, "improve", "first")
    assert ">finished<" in click(tab, "stop", "first")


@pytest.mark.parametrize("action", ["improve", "resume"])
def test_run_of_an_earlier_version_is_shown_with_advice(tab, action):
    run = tab.workspace.runs.open("first")
    run.paths.config.write_text(dump_saved_config(run.config).replace(f"format: {RUN_FORMAT}", "format: 1"))
    assert run.result.verdict.summary in show(tab, "first")
    with pytest.raises(ResumeError, match="init_from"):
        click(tab, action, "first")
    assert tab.queue.get_status("first") == "finished"


def test_unknown_action_is_rejected(tab):
    with pytest.raises(ConfigError, match="no action"):
        click(tab, "delete", "first")
    assert tab.queue.list_active() == []


@pytest.mark.parametrize("wins", [True, False])
def test_keep_improving_reports_what_it_changed(tab, wins):
    """The reward goes by the round that is scored: round 1 beats the base model, and round 2 wins or loses."""
    sign = 1 if wins else -1
    display = RecordingDisplay()

    def reward(images, prompts) -> list[float]:
        round = display._where[0]
        return [min(round, 1) + sign * (round > 1) + np.asarray(image).mean() / 255 for image in images]

    def train(rounds: int) -> None:
        evaluation = {"early_stopping": False, "verify_rewards": False}
        prompts = {"source": [f"shape {index}" for index in range(16)]}  # enough for a final evaluation
        config = make_tiny_config(tab.queue.runs, name="next", rounds=rounds, prompts=prompts, evaluation=evaluation)
        run_rounds(make_three_weights_run(config, reward=reward, display=display), resume=rounds > 1)

    def read_findings() -> str:
        return re.search(r"<p>(Round \d is .*?)</p>", show(tab, "next"))[1]

    train(1)
    before = read_findings()
    click(tab, "improve", "next")
    (tab.queue.folder / "next" / "waiting").unlink()
    train(2)
    change = re.search(r'id="rd-change">(.*?)<', show(tab, "next"))[1]
    if wins:
        assert change.startswith("Round 2 changed the file: it is now round 2 instead of round 1.")
        assert read_findings().startswith("Round 2")
    else:
        assert change == "Round 2 did not beat round 1, so the file is unchanged."
        assert read_findings() == before
        assert tab.workspace.runs.open("next").result.verdict.message != html.unescape(before)  # on fresh seeds


def test_keep_improving_works_after_a_stop_in_its_first_round(tab):
    run = tab.workspace.runs.open("first")
    click(tab, "improve", "first")
    run.paths.config.write_text(dump_saved_config(run.config.model_copy(update={"rounds": 4})))  # as `resume` does
    assert ">finished<" in click(tab, "stop", "first")
    assert ">waiting<" in click(tab, "improve", "first")


def test_run_whose_final_evaluation_fails_offers_its_file_and_a_resume(tab, runs):
    def fail_in_last_evaluation(round: int, stage: str) -> None:
        if (round, stage) == (2, "score held-out"):
            raise ScoringError("the judge is down")

    config = run_config(tab.queue.runs, "next", runs.parent / "model", evaluation={"every": 100})
    with pytest.raises(ScoringError):
        run_rounds(build(config, display=RecordingDisplay(fail_in_last_evaluation)))
    assert ">stopped<" in show(tab, "next")

    started = tab.queue.folder / "next" / "started"  # as if the app had started it
    write_file(started, b"")
    os.utime(started, (1, 1))
    page = show(tab, "next")
    assert ">failed<" in page
    assert "Resume" in page
    assert "rd-download" in page


def test_run_that_is_stopped_while_waiting_can_be_resumed(tab, runs):
    tab.queue.add(run_config(tab.queue.runs, "next", runs.parent / "model"))
    assert ">stopped<" in click(tab, "stop", "next")
    assert ">waiting<" in click(tab, "resume", "next")
    assert Path(tab.queue._command("next")[-1]).is_file()


@pytest.mark.parametrize("name", ["compare/raft-0", "first (copy)"])
def test_run_that_cannot_be_queued_offers_no_training(tab, name):
    folder = shutil.copytree(tab.queue.runs / "first", tab.queue.runs / name)
    assert "rd-download" in show(tab, name)
    assert "Keep improving" not in show(tab, name)
    shutil.rmtree(folder / "lora")
    assert ">stopped<" in show(tab, name)
    assert "Resume" not in show(tab, name)


def test_failed_run_shows_its_error(tab, monkeypatch):
    replace_processes(monkeypatch, "exit('no memory')")
    click(tab, "improve", "first")
    tab.queue.start_next()
    tab.queue._processes[0].wait()
    assert 'error">no memory<' in show(tab, "first")


def test_stage_and_time_left_reach_the_app(tab, monkeypatch, request):
    monkeypatch.setenv(PROGRESS_FILE_ENV, str(tab.queue.folder / "first" / "progress.json"))
    replace_processes(monkeypatch, f"import time; time.sleep({HANG_TIMEOUT_S})")
    tab.queue.resume("first")
    tab.queue.start_next()
    [process] = tab.queue._processes
    request.addfinalizer(process.wait)
    request.addfinalizer(process.kill)  # the last is called first
    with create_display(tab.workspace.runs.open("first").config) as display:
        display.on_forecast(3 * 3600, 3 * 3600, is_final=False)
        display.stage(1, "sample", 8)
        display.advance(4)
        deadline = time.monotonic() + HANG_TIMEOUT_S
        while tab.queue.read_progress("first").done < 4 and time.monotonic() < deadline:
            time.sleep(REFRESH_INTERVAL_S)
        page = show(tab, "first")
    assert re.search(r"generating 4/8 \(\d:\d\d\) · about 3 h left", page)
    assert 'max="8" value="4"' in page


def test_selecting_a_model_frees_the_previous_one(tab, tmp_path):
    workspace = tab.workspace
    tab.voting.open(tab.voting.find_latest()).generate_pair()
    denoiser = weakref.ref(workspace.load().denoiser)
    other = run_config(tmp_path, "other", save_model(tmp_path / "other"))
    workspace.select(other)
    assert denoiser() is None
    assert tab.voting.find_latest().base == other.model.path
    assert not workspace.load().loras
    workspace.select(workspace.runs.open("first").config)
    assert list(workspace.load().loras) == ["first"]
    workspace.config = replace(workspace.config, host="0.0.0.0")
    with pytest.raises(ConfigError, match="--base"):
        workspace.select(other)


def test_lowest_score_wins_if_the_run_has_a_negative_weight(copied_runs):
    config = copied_runs.open("first").config.model_copy(update={"rewards": [RewardConfig(name="jpeg", weight=-1)]})
    config.paths.config.write_text(dump_saved_config(config))
    write_lora(copied_runs.folder / "other", seed=0)
    loras = [str(config.folder), str(copied_runs.folder / "other")]
    models = Workspace(AppConfig(runs=copied_runs.folder, loras=loras), "cpu").load()
    settings = {"prompts": ("a cat",), "steps": 2}
    [rows] = generate_comparison(ComparisonSettings(**settings, seeds=(0, 1, 2, 3), loras=("other",)), models)
    gains = [row.images["other"].scores["jpeg"] - row.images["base"].scores["jpeg"] for row in rows]
    assert any(gains)
    assert ["jpeg" in row.best["other"] for row in rows] == [gain < 0 for gain in gains]
    [[chosen]] = generate_comparison(ComparisonSettings(**settings, best_of=4, rank_by="jpeg"), models)
    assert chosen.images["base"].scores["jpeg"] == min(row.images["base"].scores["jpeg"] for row in rows)


def test_training_samples_are_charted_by_their_raw_scores(runs):
    run = RunIndex(runs).open("first")
    curves = build_round_curves(run.reports, run.config.trained_rewards)
    assert [key for key in curves if key.startswith("samples/")] == ["samples/jpeg"]
    scores = [SampleStore(run.path).read_scores(round)["jpeg"].values() for round in (1, 2)]
    assert curves["samples/jpeg"].values == pytest.approx([fmean(values) for values in scores])


def test_page_has_one_chart_once_that_has_two_points(copied_runs, tab):
    assert re.findall(r'chart-title">(\w+)', show(tab, "first")) == ["reward"]
    metrics = copied_runs.open("first").paths.metrics
    metrics.write_bytes(metrics.read_bytes().splitlines(True)[0])
    assert "<svg" not in show(tab, "first")


def test_list_of_loras_has_thumbnails(copied_runs, tab):
    (shutil.copytree(copied_runs.folder / "first", copied_runs.folder / "without-preview") / "first.png").unlink()
    shutil.rmtree(shutil.copytree(copied_runs.folder / "first", copied_runs.folder / "still-exporting") / "lora")
    assert re.findall(r'<img src="[^"]*run=([\w-]+)&sidecar=.png', show(tab, "first")) == ["first"]


def test_warnings_of_a_run_reach_its_page(tab, monkeypatch, tmp_path):
    monkeypatch.setenv(PROGRESS_FILE_ENV, str(tab.queue.folder / "first" / "progress.json"))
    references = load_references(ReferencesConfig(path=str(write_examples(tmp_path / "photos", 3, RED))))
    with create_display(tab.workspace.runs.open("first").config):
        describe_references(references, is_trained_on=True)
        describe_references(references, is_trained_on=True)
    assert show(tab, "first").count("Warning: there are only 3 example images") == 1


def test_run_in_progress_is_recognized_and_updated(copied_runs, tab):
    folder = copied_runs.folder / "first"
    (folder / "metrics.jsonl").write_bytes(b"".join((folder / "metrics.jsonl").read_bytes().splitlines(True)[:2]))
    shutil.rmtree(folder / "lora")
    assert ">stopped<" in show(tab, "first")
    with RunLock(folder):
        for text in (">training<", "1 of 2 rounds done", "Images by round", 'data-round="1"'):
            assert text in show(tab, "first")
        signature = tab._refresh("?tab=lora", None)[tab.signature]
        assert tab.details not in tab._refresh("?tab=lora", signature)
        append_metrics(folder / "metrics.jsonl", replace(read_metrics(folder / "metrics.jsonl")[1], round=2))
        assert tab.details in tab._refresh("?tab=lora", signature)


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


def test_names_and_messages_are_escaped(copied_runs, tab):
    (copied_runs.folder / "first").rename(copied_runs.folder / "<u>")
    html = show(tab, "<u>")
    assert "<u>" not in html
    assert "<h2>&lt;u&gt;" in html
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
    with pytest.raises(WeightsError, match="there is no such file or folder"):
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
def test_unreadable_run_does_not_affect_others(copied_runs, runs, tab, kind):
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
    assert "status error" in show(tab, "hostile")
    assert "run=first" in show(tab, "hostile")
    assert "status error" not in show(tab, "first")


def test_base_model_path_expands_tilde(runs, monkeypatch):
    monkeypatch.setenv("HOME", str(runs.parent))
    assert [lora.name for lora in load_state(runs, base="~/model").loras] == ["first"]


def test_round_axis_of_grid_generates_with_each_checkpoint(runs):
    lora = LoraFile(name="first", path=runs / "first" / "lora")
    models = ModelManager(ModelConfig(path=str(runs.parent / "model")), [lora], [])

    def generate(x: grid.Axis) -> list[torch.Tensor]:
        start = ComparisonSettings(prompts=("a red circle",), loras=("first",), steps=2, guidance=1)
        cells = grid.plan_grid(models, start, x, (grid.NONE, ""))
        [rows] = grid.generate_grid(cells, models)
        return [image.sample.image for image in rows[""].values()]

    images = generate((grid.ROUND, "1, 2"))
    [exported] = generate((grid.SEED, "0"))
    assert_same(images.pop(RunIndex(runs).open("first").result.verdict.round - 1), exported)
    assert_different(images[0], exported)


@pytest.mark.parametrize("query", ["prompt=a&mix=1:first+round+1", "prompt=a&lora=first-round-1"])
def test_link_of_an_earlier_version_finds_its_round(tab, query):
    restored, problems = restore_record(tab.workspace, ImageRecord.from_query(query))
    assert problems == []
    [name] = restored.settings.lora_names
    assert tab.workspace.load().loras[name].path == tab.workspace.runs.open("first").paths.round_lora(1)


def test_uploaded_lora_is_kept_while_it_is_recent_or_in_the_gallery(tab, tmp_path):
    workspace = tab.workspace
    [file] = write_lora(tmp_path / "upload", seed=0).glob("*.safetensors")
    kept = workspace.load().loras[workspace.add_upload(file)].path
    workspace.uploads.remove_unused(lambda weights_hash: False)
    os.utime(kept.parent, (0, 0))
    workspace.uploads.remove_unused(lambda weights_hash: weights_hash == workspace.load().hash_lora(file))
    assert kept.read_bytes() == file.read_bytes()
    workspace.uploads.remove_unused(lambda weights_hash: False)
    assert not kept.exists()


def test_upload_that_does_not_fit_is_not_kept(tab, tmp_path):
    save_file({"unet.nothing.lora_A.weight": torch.zeros(2, 2)}, tmp_path / "other.safetensors")
    with pytest.raises(WeightsError):
        tab.workspace.add_upload(tmp_path / "other.safetensors")
    assert list(tab.workspace.refresh().loras) == ["first"]


@pytest.mark.parametrize("names_lora", [False, True])
def test_project_without_a_form_takes_from_a_run_only_if_the_options_name_it(copied_runs, runs, names_lora):
    loras = [str(copied_runs.folder / "first")] if names_lora else []
    workspace = Workspace(AppConfig(runs=copied_runs.folder, base=str(runs.parent / "model"), loras=loras), "cpu")
    loaded = workspace.load()
    voting = Voting(workspace, ConfigTemplates(workspace.config, workspace.model))
    arena = voting.open(voting.find_latest())
    assert ("a red circle" in arena.prompts) == names_lora
    assert arena.settings.steps == (2 if names_lora else 20)
    assert arena.ranks_loras == names_lora
    assert arena.models is loaded


@pytest.mark.parametrize("has_base_lora", [False, True])
def test_options_of_a_model_stay_with_the_run_that_has_them(copied_runs, runs, has_base_lora):
    plain = ModelConfig(path=str(runs.parent / "model"))
    loras = [str(runs / "first" / "lora")] if has_base_lora else []
    changed = ModelConfig(path=plain.path, height=24, width=24, negative_prompt="blurry", loras=loras)
    config = copied_runs.open("first").config.model_copy(update={"model": changed})
    config.paths.config.write_text(dump_saved_config(config))
    workspace = Workspace(AppConfig(runs=copied_runs.folder, base=plain.path), "cpu")
    voting = Voting(workspace, ConfigTemplates(workspace.config, workspace.model))
    assert voting.templates.find("reward", plain.path).model == plain
    project = voting.find_latest()
    assert voting.open(project).models.model == plain

    workspace.select(config)  # as “Try it” does
    assert workspace.load().model == changed
    assert voting.open(project).models.model == plain


@pytest.mark.parametrize("has_form", [False, True])
@pytest.mark.parametrize("setting", ["vae", "text_encoders", "quantization"])
def test_new_project_takes_no_component_or_quantization_of_a_run(copied_runs, runs, setting, has_form):
    plain = ModelConfig(path=str(runs.parent / "model"))
    values = {
        "vae": f"{plain.path}/vae",
        "text_encoders": {"text_encoder": f"{plain.path}/text_encoder"},
        "quantization": "fp8",
    }
    changed = plain.model_copy(update={setting: values[setting]})
    config = copied_runs.open("first").config.model_copy(update={"model": changed})
    for file in (config.paths.config, config.paths.given_config):
        file.write_text(dump_saved_config(config))

    def start_app() -> Voting:
        workspace = Workspace(AppConfig(runs=copied_runs.folder, base=plain.path), "cpu")
        assert workspace.model == changed
        return Voting(workspace, ConfigTemplates(workspace.config, workspace.model))

    voting = start_app()
    template = voting.templates.find("votes", plain.path)
    project = voting.start("taste", template, ["a"], ImageSettings()) if has_form else voting.find_latest()
    assert voting.open(project).models.model == plain
    assert start_app().find_latest().id == project.id


@pytest.mark.parametrize(("trigger", "prompt"), [(True, "zwx dog, at sea"), (False, "at sea")])
def test_links_with_triggers_lead_to_the_same_gallery_images(tab, tmp_path, trigger, prompt):
    workspace = tab.workspace
    [file] = write_lora(tmp_path / "dog", 0, {"modelspec.trigger_phrase": "zwx dog"}).glob("*.safetensors")
    compare = CompareTab(workspace, tab.voting.templates, Gallery(tmp_path / "gallery.sqlite"), tmp_path)
    with gr.Blocks() as page:
        compare.build(page, gr.Button())
    request = gr.Request(session_hash="one")
    settings = ComparisonSettings(prompts=("at sea",), loras=(workspace.add_upload(file),), steps=2, trigger=trigger)
    list(compare._generate(settings, (), request))
    images = compare.gallery.list_newest(9)
    assert [image.prompt for image in images] == [prompt] * 2
    for image in images:
        record = compare._open(request, f"?{image.query}", "")[compare.pending]
        list(compare._generate_pending(record, request))
    assert {image.id for image in compare.gallery.list_newest(9)} == {image.id for image in images}

    with pytest.raises(ConfigError, match="shorten it by 9 characters"):
        list(compare._generate(settings.model_copy(update={"prompts": ("a" * 1000,), "trigger": True}), (), request))


def test_first_project_adopts_the_runs_on_earlier_votes(copied_runs, runs, tab):
    votes = {"algorithm": {"name": "dpo", "options": {"source": "offline"}}, "data": {"path": "votes.parquet"}}
    config = run_config(copied_runs.folder, "first", runs.parent / "model", **votes)
    config.paths.config.write_text(dump_saved_config(config))
    assert tab.voting.open(tab.voting.find_latest()).current_model.name == "first"
    project = tab.voting.start("another taste", config, [], ImageSettings())
    assert tab.voting.open(project).current_model.name == "base"
    assert tab.voting.continue_from(copied_runs.open("first")).name == "first"


def test_request_defaults_to_settings_of_the_run_that_trained_its_lora(copied_runs, runs):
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
