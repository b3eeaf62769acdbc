"""Settings are resolved once, and a run saves them both as given and as resolved."""

from __future__ import annotations

from dataclasses import dataclass
from operator import attrgetter

import pytest
import yaml

from raftdiff.assembly.resolve import create_algorithm, resolve
from raftdiff.config import recipes
from raftdiff.config.loading import dump_config, load_given_config, load_saved_config, parse_config
from raftdiff.config.open_settings import list_default_options
from raftdiff.config.schema import RunConfig
from raftdiff.core.algorithm import Algorithm
from raftdiff.core.errors import ConfigError, ResumeError
from raftdiff.core.registry import ALGORITHMS
from raftdiff.loop.rounds import run_rounds
from support.tiny_runs import make_pipeline_run, make_three_weights_run, make_tiny_config


@pytest.mark.parametrize("modality", ["image", "text"])
@pytest.mark.parametrize("algorithm", ALGORITHMS.names())
def test_resolved_settings_are_complete_and_survive_saving(algorithm, modality):
    config = resolve(RunConfig(model={"modality": modality}, algorithm=algorithm))
    values = yaml.safe_load(dump_config(config))
    assert resolve(parse_config(values, where="config.yaml")) == config
    assert values["algorithm"]["options"].keys() == type(create_algorithm(config)).__dataclass_fields__.keys()
    assert None not in [values["adapter"][name] for name in ("targets", "rank", "alpha")]
    assert config.training.epochs or config.training.steps
    assert config.training.ema_decay is not None
    assert (config.training.caption_dropout is None) == (modality == "text")


@pytest.mark.parametrize("settings", [{}, {"model": {"modality": "text"}}, {"references": "images"}])
@pytest.mark.parametrize("algorithm", ALGORITHMS.names())
def test_option_in_a_recipe_has_no_default_in_its_class_but_the_papers(algorithm, settings):
    algorithm_class = ALGORITHMS.load(algorithm)
    recipe = algorithm_class.recipe(recipes.fill_rounds(RunConfig(algorithm=algorithm, **settings)))
    # These have the papers' values in the class, which must never reach a run.
    paper_options = {"raft": ["baseline", "keep", "keep_ties"], "rest": ["baseline", "keep_ties"]}.get(algorithm, [])
    if "model" not in settings:  # what keeps an image model near its base
        paper_options += {"dpo": ["kl_weight"]}.get(
            algorithm, ["kl_weight", "reference_weight"] if paper_options else []
        )
    elif algorithm == "raft":
        paper_options.append("kl_weight")
    if algorithm == "sft":
        paper_options = ["preservation_weight"]
    in_both = recipe.keys() & list_default_options(algorithm_class).keys()
    assert in_both == {f"algorithm.options.{name}" for name in paper_options}


@pytest.mark.parametrize(
    ("settings", "kl_weight"),
    [
        ({}, 0.1),
        ({"combine": "worst-case"}, 0.1),
        ({"combine": "sum"}, 0),
        ({"algorithm": {"teacher": "shapes"}}, 0),
        ({"algorithm": {"options": {"kl_weight": 0}}}, 0),
    ],
)
def test_raft_penalizes_its_own_texts_if_the_rewards_are_standardized(settings, kl_weight):
    assert create_algorithm(resolve(RunConfig(model={"modality": "text"}, **settings))).ranking_penalty == kl_weight


def test_setting_in_a_recipe_has_no_default_in_the_schema():
    tables = [table for name, table in vars(recipes).items() if name.isupper() and isinstance(table, dict)]
    keys = {key for table in tables for key in table if key.count(".") == 1}
    assert "training.epochs" in keys
    assert {attrgetter(key)(RunConfig()) for key in keys} == {None, "auto"}


@dataclass(frozen=True, kw_only=True)
class Plugin(Algorithm):
    margin: float
    scale: float = 1.0

    @classmethod
    def recipe(cls, config):
        return {"algorithm.options.margin": 2 * config.algorithm.options["scale"], "training.steps": 7}

    def loss(self, policy, batch):
        raise NotImplementedError


def test_plugin_states_its_own_recipe():
    given = RunConfig(algorithm={"name": f"{__name__}:Plugin", "options": {"scale": "1e1"}})
    assert create_algorithm(given, allow_code=True) == Plugin(margin=20.0, scale=10.0)
    training = resolve(given, allow_code=True).training
    assert (training.steps, training.epochs) == (7, None)


class SftWithRecipe(ALGORITHMS.load("sft")):
    @classmethod
    def recipe(cls, config):
        return {"adapter.rank": lambda config: 2 * config.rounds, "training.ema_decay": 0.5}


def test_user_precedes_recipe_and_recipe_precedes_defaults(monkeypatch):
    monkeypatch.setitem(recipes.DEFAULTS, "adapter.targets", "all")
    given = RunConfig(algorithm=f"{__name__}:SftWithRecipe", rounds=4, training={"ema_decay": 0})
    config = resolve(given, allow_code=True)
    assert (config.training.ema_decay, config.adapter.rank, config.adapter.targets) == (0, 8, "all")
    assert config.adapter.alpha == 8


@pytest.mark.parametrize("adapter", [{"init_from": "lora"}, {"method": "full"}])
def test_adapter_that_has_its_own_layers_gets_no_defaults(adapter):
    given = RunConfig(adapter=adapter)
    assert resolve(given).adapter == given.adapter


def test_default_epochs_do_not_cut_given_steps_short():
    assert resolve(RunConfig(algorithm="dpo", training={"steps": 500})).training.epochs is None


def test_example_images_count_as_reward_before_they_are_added():
    given = RunConfig(references="images", rewards=[])
    assert given.rewards == []
    assert resolve(given).trained_rewards == ["reference-similarity"]


def test_added_reward_needs_an_unused_name():
    given = RunConfig(references="images", rewards=[{"name": "jpeg", "label": "reference-similarity"}])
    with pytest.raises(ConfigError, match="label"):
        resolve(given)


@pytest.mark.integration
def test_run_saves_given_settings_and_keeps_them_when_it_resumes(tmp_path):
    given = make_tiny_config(tmp_path, rounds=1)
    run_rounds(make_pipeline_run(given))
    values = yaml.safe_load(given.paths.config.read_text())
    assert (values["adapter"]["alpha"], values["algorithm"]["options"]["keep"]) == (2, 1)
    run_rounds(make_pipeline_run(load_saved_config(given.paths.config)), resume=True)
    assert load_given_config(given.paths) == given


@pytest.mark.integration
def test_option_that_a_run_did_not_save_resumes_only_with_its_default(tmp_path):
    run_rounds(make_three_weights_run(make_tiny_config(tmp_path, rounds=1)))
    changed = make_tiny_config(tmp_path, algorithm={"options": {"selection": "global"}})
    with pytest.raises(ResumeError, match=r"\(algorithm.options.selection: 'local' -> 'global'\)"):
        run_rounds(make_three_weights_run(changed), resume=True)
    same = make_tiny_config(tmp_path, algorithm={"options": {"selection": "local"}})
    assert run_rounds(make_three_weights_run(same), resume=True).reports[-1].round == 2


@pytest.mark.parametrize(
    ("settings", "combine"),
    [
        ({"algorithm": "ppo"}, "sum"),
        ({"algorithm": "ppo", "rewards": ["length", "sentiment"]}, "weighted-linear"),
        ({"algorithm": "ppo", "combine": "standardized"}, "standardized"),
        ({"algorithm": "raft"}, "standardized"),
    ],
)
def test_ppo_does_not_standardize_each_round_by_default(settings, combine):
    assert resolve(RunConfig(model={"modality": "text"}, **settings)).combine == combine


@pytest.mark.parametrize(
    ("settings", "weight"),
    [
        ({"references": {"path": "images", "trigger": "sks dog"}}, 0.25),
        ({"data": "images", "adapter": {"triggers": ["sks dog"]}}, 0.25),
        ({"references": {"path": "images", "trigger": "sks dog"}, "data": "regularization"}, 0),
        ({"references": "images"}, 0),
    ],
)
def test_sft_preserves_prompts_without_the_trigger_by_default(settings, weight):
    assert create_algorithm(RunConfig(algorithm="sft", **settings)).preservation_weight == weight
