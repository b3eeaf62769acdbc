"""The arena, the grid and training on votes, with a subject's LoRA and with models that take other inputs than text."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import Any

import pytest

from raftdiff.app.arena.arena import Arena
from raftdiff.app.arena.votes import VoteStore
from raftdiff.app.grid import SEED, STEPS, plan_grid
from raftdiff.app.models import ImageSettings, LoraFile, ModelManager
from raftdiff.app.settings import ComparisonSettings
from raftdiff.app.state import AppConfig
from raftdiff.app.training.queue import TrainingQueue
from raftdiff.app.training.templates import ConfigTemplates
from raftdiff.app.training.votes import make_vote_run
from raftdiff.app.voting import MissingPromptsError, Voting
from raftdiff.app.workspace import Workspace
from raftdiff.assembly.build import build
from raftdiff.config.overrides import override_config
from raftdiff.config.schema import ModelConfig
from raftdiff.core.types import Prompt
from raftdiff.loop.run import Run
from support.families import make_pipeline
from support.families.image_conditioned import add_input_images
from support.families.labels import make_ddpm, make_dit
from support.tiny_app import save_model, vote_for_red, write_lora
from support.tiny_runs import make_tiny_pipeline

pytestmark = pytest.mark.integration

EDITOR = "instruct-pix2pix"


@pytest.fixture(scope="module")
def lora(tmp_path_factory) -> LoraFile:
    folder = tmp_path_factory.mktemp("subject") / "lora"
    return LoraFile(name="dog", path=write_lora(folder, 0, {"modelspec.trigger_phrase": "zwx dog"}))


def make_arena(folder: Path, models: ModelManager, prompts: list[Prompt]) -> Arena:
    return Arena(models, VoteStore(folder / "votes.sqlite", models.model.path), prompts, ImageSettings(steps=2))


def build_vote_run(folder: Path, model: ModelConfig, prompts: list[Prompt]) -> Run:
    """Build the run that "Train on the votes" queues, with a reward model that needs no download."""
    arena = make_arena(folder, ModelManager(model, [], prompts=prompts), prompts)
    arena.votes.record(arena.generate_pair().token, "left")
    vote_for_red(arena.votes, 49)
    queue = TrainingQueue(folder / "runs", ["cpu"])
    config = make_vote_run(arena, ConfigTemplates(AppConfig(runs=queue.runs), model), queue, "votes")
    config.rewards[0].options["model"] = "shapes"
    return build(override_config(config, evaluation={"held_out_rewards": []}))


def test_arena_adds_the_triggers_of_the_models_in_a_pair(lora, tmp_path):
    models = ModelManager(ModelConfig(path="tiny"), [], pipeline=make_tiny_pipeline())
    arena = make_arena(tmp_path, models, [Prompt(text="at sea")])
    assert arena.generate_pair().prompt == "at sea"
    models.add_lora(lora)
    arena = Arena(models, arena.votes, [Prompt(text="at sea")], arena.settings, current_model=lora.name)
    assert arena.generate_pair().prompt == "zwx dog, at sea"


def test_grid_shows_the_prompt_with_its_trigger_and_without_weights(lora):
    models = ModelManager(ModelConfig(path="tiny"), [lora], pipeline=make_tiny_pipeline())
    grid = plan_grid(
        models, ComparisonSettings(prompts=("at (sea:1.2)",), loras=(lora.name,)), (STEPS, "2"), (SEED, "0")
    )
    assert grid["seed 0"]["steps 2"].prompts == ("zwx dog, at sea",)


def test_prompt_with_a_trigger_keeps_its_input_image(lora):
    prompts = [add_input_images(EDITOR, Prompt(text=text), seed) for seed, text in enumerate(["red", "blue"])]
    models = ModelManager(ModelConfig(path="tiny"), [lora], prompts=prompts, pipeline=make_pipeline(EDITOR))
    expected = Prompt(text="zwx dog, blue", input_images=prompts[1].input_images)
    assert models.build_prompt(models.add_triggers("blue", [lora.name])) == expected


def test_votes_on_a_subject_keep_its_trigger(lora, tmp_path):
    model = ModelConfig(path=str(save_model(tmp_path / "model")), loras=[str(lora.path)])
    run = build_vote_run(tmp_path, model, [Prompt(text="at sea")])
    assert [prompt.text for prompt in run.prompts] == ["zwx dog, at sea"]


def test_votes_on_an_unconditional_model(tmp_path):
    make_ddpm().save_pretrained(tmp_path / "model")
    run = build_vote_run(tmp_path, ModelConfig(path=str(tmp_path / "model")), [Prompt(text="")])
    assert [prompt.text for prompt in run.prompts] == [""]


def open_project(folder: Path, pipeline: Any, of_newest_run: str) -> Arena:
    pipeline.save_pretrained(folder / "model")
    workspace = Workspace(AppConfig(runs=folder / "runs", base=str(folder / "model")), "cpu")
    workspace.prompts = [of_newest_run]
    voting = Voting(workspace, ConfigTemplates(workspace.config, workspace.model))
    return voting.open(voting.find_latest())


def test_project_of_an_unconditional_model_has_no_prompt(tmp_path):
    assert open_project(tmp_path, make_ddpm(), "a car").prompts == [""]


@pytest.mark.parametrize(("make", "remedy"), [(make_dit, "class names"), (partial(make_pipeline, EDITOR), "--prompts")])
def test_project_asks_for_prompts_that_no_preset_has(tmp_path, make, remedy):
    with pytest.raises(MissingPromptsError, match=remedy):
        open_project(tmp_path, make(), "0")


def test_votes_on_one_instruction_take_more_seeds(tmp_path):
    make_pipeline(EDITOR).save_pretrained(tmp_path / "model")
    prompts = [add_input_images(EDITOR, Prompt(text="make it red"), seed) for seed in range(10)]
    run = build_vote_run(tmp_path, ModelConfig(path=str(tmp_path / "model")), prompts)
    assert [prompt.id for prompt in run.prompts] == [prompts[-1].id]
    assert run.config.sampling.samples_per_prompt == 32
