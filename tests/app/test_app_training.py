"""Runs that the app starts: what the browser may choose, and the queue of their processes."""

from __future__ import annotations

import json
import os
import re
import time
import weakref
from dataclasses import replace
from functools import reduce
from multiprocessing.context import SpawnProcess
from operator import getitem
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import gradio as gr
import pytest
import torch
from diffusers import DiffusionPipeline
from safetensors.torch import save_file

from raftdiff.app.arena.arena import Arena
from raftdiff.app.arena.votes import PairSide
from raftdiff.app.gallery import Gallery
from raftdiff.app.messages import reword, reword_advice
from raftdiff.app.models import ImageSettings
from raftdiff.app.runs import RunIndex
from raftdiff.app.state import AppConfig
from raftdiff.app.tabs.compare import CompareTab
from raftdiff.app.tabs.start import StartTab
from raftdiff.app.tabs.vote import VoteTab
from raftdiff.app.training.drafts import DraftStore
from raftdiff.app.training.estimate import Estimate
from raftdiff.app.training.form import JUDGE, NO_TRIGGER
from raftdiff.app.training.queue import TrainingQueue
from raftdiff.app.training.templates import ConfigTemplates, get_goal
from raftdiff.app.voting import Voting
from raftdiff.app.workspace import Workspace
from raftdiff.assembly.resolve import resolve
from raftdiff.config.loading import PRESETS_DIR, dump_config, dump_saved_config, load_config, load_preset
from raftdiff.config.schema import ModelConfig, RunConfig
from raftdiff.core.errors import ConfigError, DataError, RaftdiffError
from raftdiff.data.references import load_references
from raftdiff.storage.files import write_file
from raftdiff.verdict.advice import format_settings, suggest_milder_run, suggest_more_training
from support.references import BLUE, RED, read_training_captions, save_tiny_dino, write_examples
from support.tiny_app import WAIT_FOR_STOP, replace_processes, save_model, vote_for_red, write_lora
from support.tiny_runs import make_tiny_config


def open_form(folder: Path, **options: Any) -> StartTab:
    """Build the start page, without loading a model."""
    config = AppConfig(runs=folder / "runs", **options)
    queue = TrainingQueue(config.runs, ["cpu"])
    workspace: Any = SimpleNamespace(config=config, runs=RunIndex(config.runs), queue=queue)
    templates = ConfigTemplates(config, ModelConfig())
    tab = StartTab(workspace, templates, Voting(workspace, templates), folder)
    with gr.Blocks() as page:
        tab.build(page, page.load(lambda: None))
    return tab


@pytest.fixture(scope="module")
def tab(tmp_path_factory) -> StartTab:
    return open_form(tmp_path_factory.mktemp("form"))


def fill(tab: StartTab, **values: Any) -> dict:
    """Return what a browser sends, after the fields with these names or dotted keys were changed."""
    form = {field: field.value or "" for field in tab.form} | {tab.goal: "reward"}
    return form | {tab.settings.get(name) or getattr(tab, name): value for name, value in values.items()}


def write_photos(folder: Path, color: tuple[int, int, int] = RED, caption: str = "") -> list[str]:
    for image in list(write_examples(folder, 3, color).iterdir()):
        if caption:
            image.with_suffix(".txt").write_text(caption.format(image.stem))
    return [str(file) for file in folder.iterdir()]


def test_unchanged_form_keeps_config(tab):
    assert tab._read_form(fill(tab)) == load_preset("demo").model_copy(
        update={"output": str(tab.workspace.runs.folder)}
    )


def test_form_changes_rewards_prompts_and_numbers(tab):
    config = tab._read_form(fill(tab, reward="clip", weights="shapes-rating=2", prompts="a cat\n\n a dog ", rounds="3"))
    assert config.prompts.source == ["a cat", "a dog"]
    assert config.evaluation.prompts is None
    assert [(reward.name, reward.weight) for reward in config.rewards] == [("clip", 1), ("shapes-rating", 2)]
    assert config.rewards[0].options["model"] == "shapes"
    assert "shapes-rating" not in [judge.name for judge in config.evaluation.held_out_rewards]
    assert config.rounds == 3


def test_form_shows_and_keeps_a_negative_weight(tab):
    assert "less brightness" in tab._show_template(fill(tab))[tab.reward].info
    assert tab._read_form(fill(tab, weights="brightness")).penalties == ["brightness"]


def test_judge_is_asked_about_the_principle(tab):
    [judge] = tab._read_form(fill(tab, reward=JUDGE, principle="It is {blue}.")).rewards
    assert "It is {blue}?" in judge.options["question"]
    assert "{prompt}" in judge.options["question"]


@pytest.mark.parametrize(("prompts", "is_kept"), [("a red circle", True), ("a cat", False)])
def test_held_out_reward_is_dropped_if_it_applies_to_no_prompt(tab, caplog, prompts, is_kept):
    overrides = {"prompts.source": [prompts], "evaluation.prompts": None}
    judges = tab.templates.derive_run(load_preset("shapes-aesthetic"), "new", overrides).evaluation.held_out_rewards
    assert ("shapes-oracle" in [judge.name for judge in judges]) == is_kept
    assert ("shapes-oracle" in caplog.text) != is_kept


@pytest.mark.parametrize(("prompts", "is_dropped"), [("a red circle", False), ("a cat", True)])
def test_estimate_names_a_dropped_held_out_reward(tmp_path, prompts, is_dropped):
    tab = open_form(tmp_path, configs=[PRESETS_DIR / "shapes-aesthetic.yaml"])
    form = fill(tab, model="file shapes-aesthetic.yaml", prompts=prompts)
    plan = tab._render_plan(form, tab._read_form(form), Estimate(["one hour"]))
    assert ("shapes-oracle fits no prompt" in plan) == is_dropped


def test_folded_sections_name_what_they_hold(tab):
    def read_titles(**values: Any) -> list[str]:
        return [section.label for section in tab._show_folded(fill(tab, **values))]

    assert read_titles() == ["Algorithm and other settings", "Images to avoid (optional)"]
    advanced, avoid = read_titles(goal="photos", algorithm="dpo", rounds="3", disliked=["a.png"])
    assert advanced.endswith("(Algorithm: dpo; Rounds: 3)")
    assert avoid.endswith("(1)")


@pytest.mark.parametrize(
    ("typed", "name"),
    [
        (" Mushroom  v1", "Mushroom-v1"),
        ("Anna's dog", "Annas-dog"),
        ("../elsewhere", "elsewhere"),
        ("Zoe\N{COMBINING DIAERESIS} & 猫", "Zoë-猫"),
        ("aux.v2", "lora-aux.v2"),
        ("\N{DOG}", "lora"),
        ("1984", "1984"),
        ("น้ำตาล สีเข้ม", "น้ำตาล-สีเข้ม"),
        ("मेरी बिल्ली \N{HEAVY BLACK HEART}\N{VARIATION SELECTOR-16}", "मेरी-बिल्ली"),
        ("猫" * 100, "猫" * 50),
    ],
    ids=range(10),
)
def test_any_name_becomes_a_folder_name(tab, typed, name):
    assert tab._read_form(fill(tab, name=typed)).name == name


@pytest.mark.parametrize("suggest", [suggest_milder_run, suggest_more_training])
def test_setting_that_advice_names_reaches_the_run(tab, suggest):
    [(key, value)] = suggest(resolve(tab._read_form(fill(tab))), []).items()
    advice = reword_advice(
        f"Start a new run with {format_settings({key: value})}.", is_from_votes=False, buttons=["improve"]
    )
    label, text = re.search("“(.*?)” set to ([0-9.]*[0-9])", advice).groups()
    [field] = [field for field in tab.settings.values() if field.label == label]
    changed = tab._read_form(fill(tab) | {field: text}).model_dump()
    assert reduce(getitem, key.split("."), changed) == pytest.approx(value)


@pytest.mark.parametrize(
    ("advice", "is_from_votes", "expected"),
    [
        ("Continue it with `raftdiff resume /my/runs/a --rounds 8`.", False, "Continue it with “Keep improving”."),
        ("Measure it with `raftdiff evaluate /my/runs/a --seeds 8`.", False, "“Evaluation seeds” set to 8."),
        ("Set `evaluation.min_diversity: 0.2`.", False, "no field for evaluation.min_diversity"),
        ("Start a new run with `training.target_drift: 0.1`.", True, "vote on more pairs"),
    ],
)
def test_advice_names_the_controls_of_the_page(advice, is_from_votes, expected):
    assert expected in reword_advice(advice, is_from_votes=is_from_votes, buttons=["improve"])


NO_GAIN = "To learn more, read “No gain” in recipe.md, in the docs folder of raftdiff."


@pytest.mark.parametrize(
    ("buttons", "expected"),
    [
        (["improve"], "Continue it with “Keep improving”. " + NO_GAIN),
        (["resume"], "The run has not finished, so this may still change: click “Resume”."),
        (["stop"], ""),
        ([], "Continue it with `raftdiff resume a`. " + NO_GAIN),
    ],
)
def test_advice_names_only_buttons_that_the_page_has(buttons, expected):
    advice = "Continue it with `raftdiff resume /my/runs/a`. See docs/recipe.md#no-gain."
    assert reword_advice(advice, is_from_votes=False, buttons=buttons) == expected


@pytest.mark.parametrize(
    ("message", "expected"),
    [
        ("runs/.training/a/votes.parquet: 1 tie", "votes.parquet: 1 tie"),
        ("It gains nothing (docs/recipe.md#no-gain), so far.", f"It gains nothing, so far. {NO_GAIN}"),
        ("it has no examples; docs/data.md shows the forms", "it has no examples; docs/data.md shows the forms"),
    ],
)
def test_messages_name_no_internal_folder_and_cite_the_manual_in_sentences(message, expected):
    assert reword(message) == expected


def test_weights_may_have_a_decimal_comma(tab):
    config = tab._read_form(fill(tab, reward="clip", weights="clip=0,5, jpeg=-1,25,brightness"))
    assert [reward.weight for reward in config.rewards] == [0.5, -1.25, 1]


def test_names_that_lead_to_one_folder_are_both_accepted(tmp_path):
    tab = open_form(tmp_path)
    tab.workspace.queue.add(tab._read_form(fill(tab, name="Dark & moody")))
    assert tab._read_form(fill(tab, name="Dark, moody")).name == "Dark-moody-2"


def test_drafts_of_earlier_versions_open_and_old_ones_expire_with_their_photos(tmp_path):
    folder = tmp_path / "runs" / ".drafts" / "browser"
    for name, photo in (("form", "a/0.png"), ("old", "b/1.png")):  # 0.9.0 has stored form.json
        write_file(folder / photo, b"photo")
        write_file(folder / f"{name}.json", json.dumps({"texts": {"name": name}, "files": {"liked": [photo]}}).encode())
    os.utime(folder / "old.json", (0, 0))
    _, draft = DraftStore(tmp_path / "runs", tmp_path / "uploads").load("browser", ["old"])
    assert draft.texts == {"name": "form"}
    assert draft.files["liked"][0].read_bytes() == b"photo"
    assert sorted(path.name for path in folder.iterdir()) == ["a", "form.json"]


@pytest.mark.parametrize(("algorithm", "is_used"), [("recommended", False), ("sft", False), ("raft", True)])
def test_settings_that_photos_ignore_are_hidden_and_not_read(tab, tmp_path, algorithm, is_used):
    left_over = {"prompts.per_round": "7", "held_out": "a dog"}
    form = fill(tab, goal="photos", liked=write_photos(tmp_path), algorithm=algorithm, prompts="a cat", **left_over)
    assert tab._show_fields(form)[tab.settings["prompts.per_round"]].visible == is_used
    assert ("Prompts per round" in tab._show_folded(form)[0].label) == is_used
    config = tab._read_form(form)
    assert (config.prompts.per_round == 7) == is_used
    assert config.evaluation.prompts == (["a dog"] if is_used else None)


@pytest.mark.integration
def test_edited_captions_reach_the_data_and_leave_the_uploads(tab, tmp_path):
    files = write_photos(tmp_path, caption="as uploaded")
    form = fill(tab, goal="photos", liked=files, trigger="sks")
    keys = re.findall(r'data-key="([^"]*)"', tab._show_photos(form))
    form[tab.captions] = json.dumps({keys[0]: "</textarea> edited", keys[1]: "", "another.png:1": "unused"})
    assert re.findall(r">([^>]*)</textarea>", tab._show_photos(form)) == ["&lt;/textarea&gt; edited", "", "as uploaded"]
    config = tab.uploads.keep(tab._read_form(form))
    config = config.model_copy(update={"references": config.references.model_copy(update={"eval_fraction": 0})})
    assert sorted(read_training_captions(config)) == ["sks", "sks, </textarea> edited", "sks, as uploaded"]
    assert {path.read_text() for path in tmp_path.glob("*.txt")} == {"as uploaded"}


def test_toy_model_learns_from_photos_without_a_download(tab, tmp_path):
    config = resolve(tab._read_form(fill(tab, goal="photos", liked=write_photos(tmp_path / "photos"))))
    assert {reward.options["model"] for reward in (*config.rewards, *config.evaluation.held_out_rewards)} == {"shapes"}


def test_ocr_needs_prompts_with_quotes(tab):
    pytest.importorskip("rapidocr")
    with pytest.raises(RaftdiffError, match="double quotes"):
        tab._read_form(fill(tab, reward="ocr"))
    assert tab._read_form(fill(tab, reward="ocr", prompts='a sign "OPEN"')).trained_rewards == ["ocr"]


@pytest.mark.parametrize(("reward", "algorithm"), [("clip", "reward-gradient"), (JUDGE, "raft")])
def test_recommended_algorithm_suits_the_reward(tab, reward, algorithm):
    form = fill(tab, model=load_preset("klein").model.path, reward=reward, principle="It is blue")
    assert tab._read_form(form).algorithm.name == algorithm


def test_each_model_has_a_template_for_each_goal(tab):
    for model in tab.templates.list_choices():
        steps = tab.templates.find("reward", model).sampling.num_inference_steps
        for goal in ("reward", "votes", "photos"):
            config = tab.templates.find(goal, model)
            assert (get_goal(config), config.model.path, config.sampling.num_inference_steps) == (goal, model, steps)


def test_choices_have_only_the_folders_that_tell_models_apart(tmp_path):
    paths = {f"…/{name}": str(tmp_path / name) for name in ("a/merged", "b/merged", "shapes")}
    files = [tmp_path / f"{index}.yaml" for index in range(len(paths))]
    for file, path in zip(files, paths.values(), strict=True):
        file.write_text(dump_saved_config(load_preset("demo").model_copy(update={"model": ModelConfig(path=path)})))
    templates = ConfigTemplates(AppConfig(runs=tmp_path / "runs", configs=files), ModelConfig())
    assert {*paths, "shapes"} <= set(templates.list_choices())
    assert {label: templates.find("reward", label).model.path for label in paths} == paths


def test_checkpoint_takes_the_preset_of_its_family(tab, tmp_path):
    path = tmp_path / "mine.safetensors"
    save_file({"model.diffusion_model.label_emb.0.0.weight": torch.zeros(1, 2816)}, path)
    config = tab.templates.find("reward", f'"{path}"')
    preset = load_preset("sdxl-taste")
    assert (config.model.path, config.model.config) == (str(path), preset.model.path)
    assert config.sampling == preset.sampling


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ({"prompts": "shapes:open/144/11\na cat"}, "names a set of prompts"),
        ({"held_out": "packaged:train\na cat"}, "names a set of prompts"),
        ({"prompts": "secret.txt"}, "lists files instead of prompts"),
        ({"model": "/no/such/model"}, "no such folder"),
        ({"model": "model.ckpt"}, "pickle"),
        ({"weights": "math:sqrt"}, "there is no reward"),
        ({"algorithm": "math:sqrt"}, "--allow-code"),
        ({"algorithm.options.kl_weight": "much"}, "KL weight"),
        ({"goal": "photos", "captions": "[1]"}, "captions"),
        ({"rounds": "many"}, "rounds"),
        ({"reward": JUDGE}, "principle"),
        ({"goal": "photos"}, "photos"),
        ({"goal": "photos", "disliked": ["0.png"]}, "disliked"),
    ],
)
def test_invalid_form_is_rejected(tab, values, message):
    with pytest.raises(RaftdiffError, match=message):
        tab._read_form(fill(tab, **values))


def test_typed_prompt_is_never_read_as_a_file(tab, tmp_path):
    secret = tmp_path / "my secret.txt"
    secret.write_text("a secret")
    assert tab._read_form(fill(tab, reward="clip", prompts=str(secret))).prompts.source == [str(secret)]


def test_typed_model_runs_no_code(tab, tmp_path):
    (tmp_path / "model_index.json").write_text(json.dumps({"_class_name": ["custom", "CustomPipeline"]}))
    (tmp_path / "custom.py").write_text(f"open({str(tmp_path / 'imported')!r}, 'w').close()")
    assert "CustomPipeline" in tab._show_template(fill(tab, model=str(tmp_path)))[tab.model_error]
    assert not (tmp_path / "imported").exists()


@pytest.mark.integration
@pytest.mark.parametrize("exposed", [{"host": "0.0.0.0"}, {"allow_hosts": ["proxy.example.org"]}])
def test_exposed_app_takes_paths_only_from_its_model_folders(tmp_path, monkeypatch, exposed):
    monkeypatch.chdir(tmp_path)
    allowed = save_model(tmp_path / "models" / "mine")
    private = save_model(tmp_path / "private" / "model")
    (tmp_path / "models" / "link").symlink_to(private)
    templates = ConfigTemplates(AppConfig(model_folders=[Path("models")], **exposed), ModelConfig())
    assert templates.find("reward", str(allowed)).model.path == str(allowed)
    for path in (str(private), "private/model", "models/../private/model", "models/link", "/no/such/model"):
        with pytest.raises(ConfigError, match="--model-folder"):
            templates.find("reward", path)


@pytest.mark.integration
def test_dropped_images_outlast_the_uploads(tmp_path):
    tab = open_form(tmp_path)
    files = write_photos(tmp_path / "a") + write_photos(tmp_path / "b", BLUE)  # each name is there twice
    form = fill(tab, goal="photos", liked=files, disliked=write_photos(tmp_path / "c", (90, 90, 90)))
    tab._read_form(form)
    assert not (tmp_path / "runs" / ".examples").exists()  # an estimate copies nothing
    config = tab.uploads.keep(tab._read_form(form))
    for file in files:
        os.unlink(file)
    references = load_references(config.references)
    assert (len(references.liked), len(references.disliked)) == (6, 3)


@pytest.mark.integration
def test_app_deletes_dropped_images_once_no_run_needs_them(tmp_path):
    tab = open_form(tmp_path)
    queue = tab.workspace.queue
    config = tab.uploads.keep(tab._read_form(fill(tab, goal="photos", liked=write_photos(tmp_path / "a"))))
    examples = Path(config.references.path)

    def is_kept_by_next_app() -> bool:
        StartTab(tab.workspace, tab.templates, tab.voting, tmp_path)
        return examples.exists()

    assert is_kept_by_next_app()
    yesterday = time.time() - 24 * 3600
    os.utime(examples, (yesterday, yesterday))
    assert is_kept_by_next_app()  # its run may have failed before it saved anything
    os.utime(examples, (0, 0))
    queue.add(config)
    assert is_kept_by_next_app()
    config.folder.mkdir()
    (queue.folder / config.name / "run.yaml").rename(config.paths.config)
    assert is_kept_by_next_app()
    moved = config.folder.with_name("old") / config.name
    moved.parent.mkdir()
    config.folder.rename(moved)
    assert is_kept_by_next_app()
    moved = moved.rename(tmp_path / "on another disk")
    config.folder.symlink_to(moved)
    assert is_kept_by_next_app()
    (moved / "config.yaml").unlink()
    assert not is_kept_by_next_app()


@pytest.mark.integration
def test_dropped_captions_and_trigger_reach_the_data(tab, tmp_path):
    files = write_photos(tmp_path / "a", caption="on a desk")
    config = tab._read_form(fill(tab, goal="photos", liked=files, trigger=" sks "))
    assert read_training_captions(config) == ["sks, on a desk"] * 2  # one is held out
    with pytest.raises(DataError, match=r"\d\.png"):
        tab._read_form(fill(tab, goal="photos", liked=files + write_photos(tmp_path / "b", BLUE)))


@pytest.mark.integration
def test_shared_tags_are_offered_as_triggers(tab, tmp_path):
    form = fill(tab, goal="photos", liked=write_photos(tmp_path, caption="1girl, mirelle, place {}"))
    assert [value for _, value in tab._offer_triggers(form).choices] == ["1girl", "mirelle", NO_TRIGGER]
    with pytest.raises(ConfigError, match="choose the trigger"):
        tab._read_form(form)
    for choice, triggers in (("mirelle", ["mirelle"]), (NO_TRIGGER, [])):
        assert tab._read_form(form | {tab.trigger: choice}).triggers == triggers


@pytest.mark.parametrize("key", ["rounds", "sampling.samples_per_prompt"])
def test_live_estimate_skips_very_large_runs(tab, key):
    assert "too large" in tab._render_estimate(fill(tab, **{key: "1025"}))


@pytest.fixture
def sleeping_processes(monkeypatch) -> None:
    """Let the processes of runs only sleep."""
    replace_processes(monkeypatch, WAIT_FOR_STOP)


def list_queue(queue: TrainingQueue) -> list[tuple]:
    devices = {name: device for device, name in queue.list_running().items()}
    return [(name, devices.get(name)) for name in queue.list_active()]


def wait_for_device(queue: TrainingQueue) -> None:
    while queue.list_running():
        time.sleep(0.02)


def test_training_queue_is_serial_and_shared_between_apps(tmp_path, sleeping_processes):
    queue = TrainingQueue(tmp_path, ["cpu"])
    for name in ("first", "second", "third"):
        queue.add(RunConfig(name=name, output=str(tmp_path)))
    queue.start_next()
    try:
        with pytest.raises(ConfigError, match="already"):
            queue.add(RunConfig(name="second", output=str(tmp_path)))
        later = TrainingQueue(tmp_path, ["cpu"])
        later.start_next()
        assert list_queue(later) == [("first", "cpu"), ("second", None), ("third", None)]
        later.stop("second")
        assert list_queue(queue) == [("first", "cpu"), ("third", None)]
        with pytest.raises(ConfigError, match="first is still training"):
            queue.resume("first")
        later.stop("first")
        wait_for_device(queue)
        queue.resume("first")
        later.start_next()
        assert list_queue(later) == [("third", "cpu"), ("first", None)]
    finally:
        for name in queue.list_active():
            queue.stop(name)
        wait_for_device(queue)
    with pytest.raises(ConfigError, match="has ended"):
        queue.stop("third")


def test_run_can_have_the_name_of_a_device(tmp_path, sleeping_processes):
    (tmp_path / ".training").mkdir()
    (tmp_path / ".training" / "cpu").write_text('["earlier", 1]')  # as 0.8.0 has left it
    queue = TrainingQueue(tmp_path, ["cpu"])
    queue.add(RunConfig(name="cpu", output=str(tmp_path)))
    queue.start_next()
    try:
        assert list_queue(queue) == [("cpu", "cpu")]
    finally:
        queue.stop("cpu")
        wait_for_device(queue)


def test_training_process_gets_free_gpu(tmp_path, monkeypatch):
    script = f"import os; print(os.environ['CUDA_VISIBLE_DEVICES'], flush=True); {WAIT_FOR_STOP}"
    replace_processes(monkeypatch, script)
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "4,6")
    queue = TrainingQueue(tmp_path, ["cuda:1", "cuda:0"])
    for name in ("first", "second", "third"):
        queue.add(RunConfig(name=name, output=str(tmp_path)))
    queue.start_next()
    try:
        assert list_queue(queue) == [("first", "cuda:1"), ("second", "cuda:0"), ("third", None)]
        while not (queue.read_output("first") and queue.read_output("second")):
            time.sleep(0.02)
        assert (queue.read_output("first"), queue.read_output("second")) == ("6\n", "4\n")
    finally:
        for name in ("third", "first", "second"):
            queue.stop(name)
        wait_for_device(queue)


def open_vote_tab(config: AppConfig) -> VoteTab:
    workspace = Workspace(config, "cpu")
    tab = VoteTab(workspace, Voting(workspace, ConfigTemplates(config, workspace.model)))
    with gr.Blocks() as page:
        tab.build(page, gr.Button())
    return tab


@pytest.fixture
def voting(tmp_path) -> VoteTab:
    tab = open_vote_tab(AppConfig(runs=tmp_path / "runs", base=str(save_model(tmp_path / "model"))))
    start_project(tab, "votes", [f"picture {index}" for index in range(30)])
    return tab


def start_project(tab: VoteTab, name: str, prompts: list[str]) -> None:
    template = tab.voting.templates.find_for_model("votes", tab.workspace.model)
    tab.voting.start(name, template, prompts, ImageSettings(steps=3, guidance=2.0))


def open_arena(tab: VoteTab) -> Arena:
    return tab.voting.open(tab.voting.find_latest(any_model=True))


def train_on_votes(tab: VoteTab) -> RunConfig:
    name = tab._train(tab.voting.find_latest().id).rpartition("=")[2]
    return load_config(tab.workspace.queue.folder / name / "run.yaml")


def make_request() -> gr.Request:
    return gr.Request(session_hash="one", cookies={})


@pytest.mark.integration
def test_project_keeps_its_model_prompts_and_settings_in_an_app_without_options(voting):
    arena = open_arena(voting)
    restarted = open_arena(open_vote_tab(AppConfig(runs=voting.workspace.config.runs)))
    assert restarted.models.model == arena.models.model
    assert restarted.prompts == arena.prompts
    assert restarted.settings == ImageSettings(steps=3, guidance=2.0)


@pytest.mark.integration
@pytest.mark.parametrize("were_typed", [True, False])
def test_migrated_project_gets_the_prompts_that_were_voted_on(voting, were_typed):
    workspace = voting.workspace
    project = voting.voting.projects.create("migrated", workspace.model.path)
    votes = voting.voting.get_votes(project)
    prompt = "a typed prompt" if were_typed else workspace.prompts[3]
    side = PairSide(model="base", seed=0, scores={}, png=b"")
    votes.record(votes.issue(prompt, side, side, {"steps": 5}).token, "left")
    assert open_arena(voting).prompts == ([prompt] if were_typed else workspace.prompts)
    assert open_arena(voting).settings == ImageSettings(steps=5)


@pytest.mark.integration
def test_prompts_option_chooses_or_starts_the_project_with_these_prompts(voting, tmp_path):
    (tmp_path / "prompts.txt").write_text("a fox\nan owl")
    config = replace(voting.workspace.config, prompts=str(tmp_path / "prompts.txt"))
    first, second = (open_arena(open_vote_tab(config)) for _ in range(2))
    assert first.prompts == ["a fox", "an owl"]
    assert first.votes.project == second.votes.project


@pytest.mark.integration
def test_votes_start_one_run_on_the_arena_prompts(voting):
    arena = open_arena(voting)
    vote_for_red(arena.votes, 30)
    with pytest.raises(DataError, match="20 more .*30 so far"):
        train_on_votes(voting)
    vote_for_red(arena.votes, 20)
    config = train_on_votes(voting)
    assert train_on_votes(voting) == config
    assert voting.workspace.queue.list_active() == ["votes"]
    assert config.model.path == arena.models.model.path
    assert config.vote_reward in config.rewards
    assert (config.sampling.num_inference_steps, config.sampling.guidance_scale) == (3, 2.0)
    assert config.evaluation.prompts == arena.held_out_prompts
    assert sorted([*config.prompts.source, *config.evaluation.prompts]) == sorted(arena.prompts)


@pytest.mark.integration
def test_further_votes_continue_the_lora_and_test_it_against_its_predecessor(voting):
    workspace = voting.workspace

    def finish(config: RunConfig) -> Arena:
        workspace.queue.stop(config.name)
        write_lora(config.paths.lora, config.seed)
        config.paths.config.write_text(dump_saved_config(config))
        config.paths.given_config.write_text(dump_saved_config(config))
        config.paths.metrics.touch()
        return open_arena(voting)

    vote_for_red(open_arena(voting).votes, 50)
    first = train_on_votes(voting)
    arena = finish(first)
    with pytest.raises(DataError, match="50 more"):
        train_on_votes(voting)
    vote_for_red(arena.votes, 50, arena.models.compute_id(arena.current_model))
    second = train_on_votes(voting)
    assert Path(second.adapter.init_from) == first.paths.lora
    assert second.seed != first.seed
    pair = finish(second).generate_pair()
    assert {side.model.partition("@")[0] for side in (pair.left, pair.right)} == {"votes", "votes-2"}


@pytest.mark.integration
def test_votes_on_a_single_prompt_take_more_seeds(voting):
    start_project(voting, "foxes", ["a fox"])
    vote_for_red(open_arena(voting).votes, 50)
    config = train_on_votes(voting)
    assert (config.sampling.samples_per_prompt, config.evaluation.seeds_per_prompt) == (32, 16)


@pytest.mark.integration
def test_arena_reports_waiting_for_memory_during_training(voting, tmp_path):
    voting.workspace.load().denoiser.register_forward_pre_hook(Mock(side_effect=torch.OutOfMemoryError))
    project = voting.voting.find_latest()
    with pytest.raises(ConfigError, match="out of memory"):
        list(voting._vote("left", project.id, "", "", make_request()))
    voting.workspace.queue.add(RunConfig(output=str(tmp_path)))
    *_, shown = voting._vote("left", project.id, "", "", make_request())
    assert "Waiting for the training" in shown[voting.pair]


class ModelLoad(BaseException):
    """Ends a call where it would load a model onto a GPU that this machine lacks."""


@pytest.mark.integration
def test_model_is_not_loaded_onto_a_gpu_that_trains(voting, tmp_path, monkeypatch):
    workspace = voting.workspace
    compare = CompareTab(workspace, voting.voting.templates, Gallery(tmp_path / "gallery.sqlite"), tmp_path)
    with gr.Blocks() as page:
        compare.build(page, gr.Button())
    monkeypatch.setattr(DiffusionPipeline, "from_pretrained", Mock(side_effect=ModelLoad))
    workspace.device = "mps"
    workspace.queue.add(RunConfig(name="busy", output=str(tmp_path)))
    workspace.make_room_for_training()

    *_, shown = voting._open("", "", "", make_request())
    assert "GPU is training" in shown[voting.pair]
    voting._prefetch(voting.voting.find_latest().id)
    assert "GPU is training" in compare._open(make_request(), "", "")[compare.results]
    restarted = Workspace(workspace.config, "mps")
    assert restarted.model == workspace.model
    workspace.queue.stop("busy")
    with pytest.raises(ModelLoad):
        workspace.load()


@pytest.mark.integration
def test_vote_counts_while_a_run_holds_the_gpu_and_can_be_undone_afterwards(voting, tmp_path):
    workspace = voting.workspace
    project = voting.voting.find_latest()
    token = open_arena(voting).generate_pair().token
    votes = voting.voting.get_votes(project)
    workspace.device = "mps"
    workspace.queue.add(RunConfig(name="busy", output=str(tmp_path)))
    workspace.make_room_for_training()

    *_, shown = voting._vote("left", project.id, token, "", make_request())
    assert "GPU is training" in shown[voting.pair]
    *_, shown = voting._undo(project.id, "", "", make_request())
    assert "when the run has ended" in shown[voting.progress]
    assert [vote.token for vote in votes.all()] == [token]

    workspace.queue.stop("busy")
    workspace.device = "cpu"
    *_, shown = voting._undo(project.id, "", "", make_request())
    assert token in shown[voting.pair]
    assert votes.all() == []


@pytest.mark.integration
def test_training_is_refused_until_its_download_is_there(tmp_path):
    model = str(save_model(tmp_path / "model"))
    reward = {"name": "preference", "options": {"model": str(tmp_path / "dino")}}
    file = tmp_path / "votes.yaml"
    file.write_text(dump_config(make_tiny_config(tmp_path, model=model, data="votes.parquet", rewards=[reward])))
    tab = open_vote_tab(AppConfig(runs=tmp_path / "runs", base=model, configs=[file]))
    *_, shown = tab._open("", "", "", make_request())
    assert "Training needs the model dino" in shown[tab.download_warning]
    vote_for_red(open_arena(tab).votes, 50)
    with pytest.raises(ConfigError, match="Training needs the model dino"):
        train_on_votes(tab)
    save_tiny_dino(tmp_path / "dino")
    assert train_on_votes(tab).name == "votes"


@pytest.mark.integration
def test_measuring_frees_the_gpu_first(voting, tmp_path, monkeypatch):
    tab = open_form(tmp_path)
    tab.workspace = voting.workspace
    tab.workspace.device = "cuda"
    denoiser = weakref.ref(tab.workspace.load().denoiser)

    def start_worker(process: SpawnProcess) -> None:
        assert denoiser() is None
        raise ModelLoad

    monkeypatch.setattr(SpawnProcess, "start", start_worker)
    with pytest.raises(ModelLoad):
        tab._measure(fill(tab), gr.Request(session_hash="one"))


def test_config_password_is_hidden_and_run_rejected(tmp_path):
    options = {"base_url": "https://me:sesame@example.com/v1", "reward": "clip"}
    (tmp_path / "mine.yaml").write_text(f"rewards: [{{name: remote, options: {options}}}]")
    tab = open_form(tmp_path, configs=[tmp_path / "mine.yaml"])
    message = tab._render_estimate(fill(tab))
    assert "base_url has a password" in message
    assert "sesame" not in message


@pytest.mark.integration
def test_text_reward_is_rejected_without_side_effects(voting, tmp_path):
    tab = CompareTab(voting.workspace, voting.voting.templates, Gallery(tmp_path / "gallery.sqlite"), tmp_path)
    tab.requests = voting.requests
    with pytest.raises(ConfigError, match="length scores texts"):
        tab._add_reward("length", gr.Request(session_hash="a"))
    assert not voting.workspace.load().rewards
