"""Runs that the app starts: what the browser may choose, and the queue of their processes."""

from __future__ import annotations

import os
import sys
import time
from operator import attrgetter
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import gradio as gr
import pytest

from raftdiff.app.arena.arena import Arena
from raftdiff.app.arena.votes import VoteStore
from raftdiff.app.device import DeviceQueue, SessionRequests
from raftdiff.app.models import ImageSettings, ModelManager
from raftdiff.app.runs import RunIndex
from raftdiff.app.tabs.arena import ArenaTab
from raftdiff.app.tabs.compare import CompareTab
from raftdiff.app.tabs.train import TrainTab
from raftdiff.app.training.form import (
    FORM_FIELDS,
    NO_TRIGGER,
    ConfigTemplates,
    apply_form,
    describe_reward,
    format_prompt_source,
)
from raftdiff.app.training.queue import TrainingQueue
from raftdiff.app.training.votes import VoteTraining
from raftdiff.assembly.resolve import resolve
from raftdiff.config.loading import dump_saved_config, load_config, load_preset
from raftdiff.config.schema import ModelConfig, RunConfig
from raftdiff.core.errors import ConfigError, DataError, RaftdiffError
from raftdiff.core.types import Prompt
from raftdiff.data.references import load_references
from support.references import BLUE, RED, read_training_captions, write_examples
from support.tiny_app import save_model, vote_for_red
from support.tiny_runs import make_tiny_pipeline


@pytest.fixture
def templates(tmp_path) -> ConfigTemplates:
    (tmp_path / "mine.yaml").write_text("{name: mine, prompts: {source: [a dog]}, rewards: [{name: jpeg}]}")
    return ConfigTemplates(RunIndex(tmp_path / "runs"), [tmp_path / "mine.yaml"], ModelConfig())


def submit_form(templates: ConfigTemplates, start: str, sent: str | None = None, **changes: Any) -> RunConfig:
    """Send the form as it is filled in for a configuration, with changes, or with another start."""
    config = templates.all()[start]
    form: dict[str, Any] = {
        "name": "new",
        "model": config.model.path,
        "algorithm": config.algorithm.name,
        "prompts": format_prompt_source(config.prompts.source),
        "held_out": format_prompt_source(config.evaluation.prompts),
        "rewards": [(describe_reward(reward), reward.weight) for reward in config.rewards],
        "settings": {key: attrgetter(key)(config) for key, _, _ in FORM_FIELDS},
    }
    return apply_form(templates, sent or start, **form | changes)


def test_unchanged_form_keeps_config(templates):
    expected = load_preset("demo").model_copy(update={"name": "new", "output": str(templates.runs.folder)})
    assert submit_form(templates, "preset demo") == expected


def test_form_changes_rewards_prompts_and_numbers(templates):
    rewards = [("shapes-rating", 2.0), ("clip (model shapes)", 0.5)]
    settings = {key: attrgetter(key)(load_preset("demo")) for key, _, _ in FORM_FIELDS} | {
        "sampling.samples_per_prompt": 3
    }
    changed = submit_form(
        templates, "preset demo", rewards=rewards, prompts="a cat\n\n a dog ", held_out="", settings=settings
    )
    assert changed.prompts.source == ["a cat", "a dog"] and changed.evaluation.prompts is None
    assert [(r.name, r.weight, r.options) for r in changed.rewards] == [
        ("shapes-rating", 2.0, {}),
        ("clip", 0.5, {"model": "shapes"}),
    ]
    assert [r.name for r in changed.evaluation.held_out_rewards] == ["shapes-oracle"]  # the other one is trained on now
    assert changed.sampling.samples_per_prompt == 3 and changed.training == load_preset("demo").training


def test_other_algorithm_inherits_given_settings_of_run_but_not_its_recipe(templates, tmp_path):
    examples = {"path": write_examples(tmp_path / "images", 2, RED)}
    training = {"batch_size": 4}  # which the recipe would have chosen too
    given = RunConfig(name="dog", output=templates.runs.folder, algorithm="sft", references=examples, training=training)
    given.folder.mkdir(parents=True)
    given.paths.config.write_text(dump_saved_config(resolve(given)))
    given.paths.given_config.write_text(dump_saved_config(given))
    changed = submit_form(templates, "run dog", algorithm="raft")
    assert changed.training == given.training
    assert changed.evaluation.min_diversity == given.evaluation.min_diversity


def open_form(templates: ConfigTemplates, template: str) -> tuple[TrainTab, list[Any]]:
    """Build the Train tab, and return it with the values that a browser sends for an unchanged template."""
    with gr.Blocks() as page, gr.Tab("Train") as tab:
        view = TrainTab(
            templates, TrainingQueue(templates.runs.folder, ["cpu"]), DeviceQueue(), templates.runs.folder.parent
        )
        view.build(page, tab)
    updates = view._fill_form(template) | {view.template: template}
    values = [updates.get(field) for field in view.form]
    return view, [value.value if isinstance(value, gr.Dropdown) else value for value in values]


def test_template_replaces_trigger_only_without_dropped_images(templates):
    view, _ = open_form(templates, "preset demo")
    assert view._fill_form("preset sdxl-like")[view.trigger] == ""
    assert view.trigger not in view._fill_form("preset sdxl-like", ["dog.png"])


@pytest.mark.integration
def test_dropped_images_outlast_the_uploads(templates, tmp_path):
    view, values = open_form(templates, "preset sdxl-like")
    files = [*write_examples(tmp_path / "a", 2, RED).iterdir(), *write_examples(tmp_path / "b", 2, BLUE).iterdir()]
    values[view.form.index(view.liked)] = [str(file) for file in files]  # each name is there twice
    view._read_form(values)
    assert not templates.runs.folder.exists()  # an estimate copies nothing
    config = view._read_form(values, keep_uploads=True)
    for file in files:
        file.unlink()
    assert len(load_references(config.references).liked) == 4


def test_app_deletes_dropped_images_once_no_run_needs_them(templates, tmp_path):
    view, values = open_form(templates, "preset sdxl-like")
    values[view.form.index(view.liked)] = [str(file) for file in write_examples(tmp_path / "a", 2, RED).iterdir()]
    config = view._read_form(values, keep_uploads=True)
    examples = Path(config.references.path)

    def is_kept_by_next_app() -> bool:
        open_form(templates, "preset sdxl-like")
        return examples.exists()

    assert is_kept_by_next_app()
    yesterday = time.time() - 24 * 3600
    os.utime(examples, (yesterday, yesterday))
    assert is_kept_by_next_app()  # its run may have failed before it saved anything
    os.utime(examples, (0, 0))
    view.queue.add(config)
    assert is_kept_by_next_app()
    config.folder.mkdir()
    (view.queue.folder / config.name / "run.yaml").rename(config.paths.config)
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
def test_dropped_captions_and_trigger_reach_the_data(templates, tmp_path):
    view, values = open_form(templates, "preset sdxl-like")
    folder = write_examples(tmp_path / "a", 3, RED)
    for image in list(folder.iterdir()):
        image.with_suffix(".txt").write_text("on a desk")
    files = [str(file) for file in folder.iterdir()]
    values[view.form.index(view.liked)] = files
    values[view.form.index(view.trigger)] = " sks "
    assert read_training_captions(view._read_form(values)) == ["sks, on a desk"] * 2  # one is held out

    values[view.form.index(view.liked)] = [*files, str(write_examples(tmp_path / "b", 1, BLUE) / "0.png")]
    with pytest.raises(DataError, match=r"0\.png"):
        view._read_form(values)


@pytest.mark.integration
def test_shared_tags_are_offered_as_triggers(templates, tmp_path):
    view, values = open_form(templates, "preset sdxl-like")
    assert view._offer_triggers(*values).visible is False
    folder = write_examples(tmp_path / "a", 3, RED)
    for image in list(folder.iterdir()):
        image.with_suffix(".txt").write_text(f"1girl, mirelle, place {image.stem}")
    values[view.form.index(view.liked)] = [str(file) for file in folder.iterdir()]
    assert [value for _, value in view._offer_triggers(*values).choices] == ["1girl", "mirelle", NO_TRIGGER]
    with pytest.raises(ConfigError, match="choose the trigger"):
        view._start(*values)
    for choice, triggers in (("mirelle", ["mirelle"]), (NO_TRIGGER, [])):
        values[view.form.index(view.trigger)] = choice
        assert view._read_form(values).triggers == triggers


def test_trigger_without_images_is_rejected(templates):
    view, values = open_form(templates, "preset demo")
    values[view.form.index(view.trigger)] = "sks"
    with pytest.raises(ConfigError, match="trigger"):
        view._read_form(values)


def test_disliked_images_alone_are_rejected(templates, tmp_path):
    view, values = open_form(templates, "preset demo")
    values[view.form.index(view.disliked)] = [str(file) for file in write_examples(tmp_path / "a", 2, RED).iterdir()]
    with pytest.raises(ConfigError, match="disliked"):
        view._read_form(values)


def test_form_keeps_all_rewards_of_template(tmp_path):
    rewards = [{"name": "jpeg", "label": f"jpeg-{weight}", "weight": weight} for weight in range(1, 8)]
    path = tmp_path / "many.yaml"
    path.write_text(f"{{prompts: {{source: [a dog]}}, rewards: {rewards}}}")
    view, values = open_form(ConfigTemplates(RunIndex(tmp_path / "runs"), [path], ModelConfig()), "file many.yaml")
    assert [reward.weight for reward in view._read_form(values).rewards] == [1, 2, 3, 4, 5, 6, 7]


@pytest.mark.parametrize("key", ["rounds", "sampling.samples_per_prompt"])
def test_live_estimate_skips_very_large_runs(templates, key):
    view, values = open_form(templates, "preset demo")
    keys = [key for key, _, _ in FORM_FIELDS]
    field = view.settings[keys.index(key)]
    values[view.form.index(field)] = 1_025
    assert "too large" in view._update_estimate(*values)


def test_form_rejects_paths_models_and_code(templates, tmp_path):
    secret = tmp_path / "my secret.txt"  # with a space, it could be a prompt
    secret.write_text("a secret")
    assert submit_form(templates, "file mine.yaml", prompts=str(secret)).prompts.source == [
        str(secret)
    ]  # a prompt, not a file
    for changes, message in (
        ({"prompts": "secret.txt"}, "lists files instead of prompts"),
        ({"model": str(tmp_path)}, "there is no model"),
        ({"rewards": [("os:system", 1.0)]}, "there is no reward"),
        ({"algorithm": "os:system"}, "--allow-code"),
        ({"name": "../elsewhere"}, "not a folder name"),
        ({"rewards": [("preference", 1.0)]}, "needs the option 'path'"),
    ):
        with pytest.raises(RaftdiffError, match=message):
            submit_form(templates, "file mine.yaml", **changes)
    for start in (str(secret), f"file {secret.name}", "run ../x", "preset ../../x"):
        with pytest.raises(ConfigError, match="there is no configuration"):
            submit_form(templates, "file mine.yaml", sent=start)


WAIT_FOR_STOP = "import time; from raftdiff.runtime import interrupts; interrupts.watch_stop_file(); time.sleep(60)"


@pytest.fixture
def sleeping_processes(monkeypatch) -> None:
    """Let the processes of runs only sleep."""
    monkeypatch.setattr(TrainingQueue, "_command", lambda queue, name: [sys.executable, "-c", WAIT_FOR_STOP])


def list_queue(queue: TrainingQueue) -> list[tuple]:
    return [(run.name, run.device, run.ahead) for run in queue.list_runs().values()]


def wait_for_device(queue: TrainingQueue) -> None:
    while any(run.device for run in queue.list_runs().values()):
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
        assert list_queue(later) == [("first", "cpu", None), ("second", None, 1), ("third", None, 2)]
        later.stop("second")
        assert list_queue(queue) == [("first", "cpu", None), ("third", None, 1)]
        with pytest.raises(ConfigError, match="first is still training"):
            queue.resume("first")
        later.stop("first")
        wait_for_device(queue)
        queue.resume("first")
        later.start_next()
        assert list_queue(later) == [("third", "cpu", None), ("first", None, 1)]
    finally:
        for run in queue.list_runs().values():
            if run.state != "ended":
                queue.stop(run.name)
        wait_for_device(queue)
    with pytest.raises(ConfigError, match="has ended"):
        queue.stop("third")


def test_training_process_gets_free_gpu(tmp_path, monkeypatch):
    script = f"import os; print(os.environ['CUDA_VISIBLE_DEVICES'], flush=True); {WAIT_FOR_STOP}"
    monkeypatch.setattr(TrainingQueue, "_command", lambda queue, name: [sys.executable, "-c", script])
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "4,6")
    queue = TrainingQueue(tmp_path, ["cuda:1", "cuda:0"])
    for name in ("first", "second", "third"):
        queue.add(RunConfig(name=name, output=str(tmp_path)))
    queue.start_next()
    try:
        assert list_queue(queue) == [("first", "cuda:1", None), ("second", "cuda:0", None), ("third", None, 2)]
        while not (queue.read_output("first") and queue.read_output("second")):
            time.sleep(0.02)
        assert (queue.read_output("first"), queue.read_output("second")) == ("6\n", "4\n")
    finally:
        for name in ("third", "first", "second"):
            queue.stop(name)
        wait_for_device(queue)


@pytest.fixture
def training(tmp_path) -> VoteTraining:
    model = ModelConfig(path=str(save_model(tmp_path / "model")))
    runs, prompts = RunIndex(tmp_path / "runs"), [Prompt(text=f"picture {i}") for i in range(30)]
    votes, settings = VoteStore(runs.folder / "votes.sqlite", model.path), ImageSettings(steps=3, guidance=2.0)
    arena = Arena(ModelManager(model, [], pipeline=make_tiny_pipeline()), votes, prompts, settings)
    return VoteTraining(arena, ConfigTemplates(runs, [], model), TrainingQueue(runs.folder, ["cpu"]))


@pytest.mark.integration
def test_votes_start_raft_on_the_arena_prompts(training):
    votes, queue, model = training.arena.votes, training.queue, training.arena.models.model
    vote_for_red(votes, 30)
    assert training.poll() == "Votes with a winner: 30. Training needs 20 more."
    with pytest.raises(DataError, match="20 more .*30 so far"):
        training.start()
    vote_for_red(votes, 30)
    assert training.start() == "votes" and "'votes' is waiting" in training.poll()
    config = load_config(queue.folder / "votes" / "run.yaml")
    assert (config.algorithm.name, config.model.path) == ("raft", model.path)
    assert config.rewards == [config.vote_reward]
    assert (config.sampling.num_inference_steps, config.sampling.guidance_scale) == (3, 2.0)
    assert config.evaluation.prompts == training.arena.held_out_prompts
    assert sorted([*config.prompts.source, *config.evaluation.prompts]) == sorted(training.arena.prompts)


@pytest.mark.integration
def test_votes_on_a_single_prompt_take_more_seeds(training):
    arena = training.arena
    training.arena = Arena(arena.models, arena.votes, [Prompt(text="a fox")], arena.settings)
    vote_for_red(arena.votes, 50)
    config = load_config(training.queue.folder / training.start() / "run.yaml")
    assert (config.sampling.samples_per_prompt, config.evaluation.seeds_per_prompt) == (32, 16)


@pytest.mark.integration
def test_arena_reports_waiting_for_memory_during_training(training, sleeping_processes, monkeypatch, tmp_path):
    def no_room(on_status: Any) -> None:
        raise ConfigError("the device ran out of memory with one image")

    monkeypatch.setattr(training.arena, "generate_pair", no_room)
    with gr.Blocks() as page, gr.Tab("Arena") as tab:
        view = ArenaTab(training.arena, tmp_path, training)
        view.build(page, tab)
    request: Any = SimpleNamespace(session_hash="one")
    with pytest.raises(ConfigError, match="out of memory"):
        [*view._show_next("", request)]
    vote_for_red(training.arena.votes, 60)
    name = training.start()
    training.queue.start_next()
    try:
        assert f"{name!r} is training" in training.poll()
        *_, shown = view._show_next("", request)
        assert "Waiting for the training" in shown[view.pair] and "out of memory" in shown[view.pair]
    finally:
        training.queue.stop(name)
        wait_for_device(training.queue)


def test_run_trains_and_resumes(tmp_path):
    queue = TrainingQueue(tmp_path, ["cpu"])
    assert queue._command("new")[1:] == ["-m", "raftdiff.train", str(tmp_path / ".training/new/run.yaml")]
    (tmp_path / "new").mkdir()
    (tmp_path / "new" / "config.yaml").touch()
    assert queue._command("new")[1:] == ["-m", "raftdiff", "resume", str(tmp_path / "new")]


def test_config_password_is_hidden_and_run_rejected(tmp_path):
    options = {"base_url": "https://me:sesame@example.com/v1", "reward": "clip"}
    (tmp_path / "mine.yaml").write_text(f"rewards: [{{name: remote, options: {options}}}]")
    templates = ConfigTemplates(RunIndex(tmp_path / "runs"), [tmp_path / "mine.yaml"], ModelConfig())
    assert "sesame" not in " ".join(
        [*templates.rewards(), format_prompt_source("sftp://me:sesame@example.com/prompts.parquet")]
    )
    with pytest.raises(ConfigError, match="^rewards.0.options.base_url has a password"):
        submit_form(templates, "file mine.yaml")


@pytest.mark.integration
def test_text_reward_is_rejected_without_side_effects(templates, tmp_path):
    models = ModelManager(ModelConfig(), [], pipeline=make_tiny_pipeline())
    tab = CompareTab(SimpleNamespace(models=models), None, tmp_path, None, templates, uploads=False)
    with gr.Blocks() as page:
        tab.requests = SessionRequests(page)
    with pytest.raises(ConfigError, match="length scores texts"):
        tab._add_reward("length", gr.Request(session_hash="a"))
    assert not models.rewards
