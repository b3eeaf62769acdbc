"""Settings are resolved once, and a run saves them both as given and as resolved."""

from __future__ import annotations

import pytest
import yaml

from raftdiff.assembly.resolve import DEFAULTS, create_algorithm, resolve
from raftdiff.config.loading import dump_config, load_given_config, load_saved_config, parse_config
from raftdiff.config.open_settings import FALLBACKS
from raftdiff.config.schema import RunConfig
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


def test_user_precedes_recipe_and_recipe_precedes_defaults(monkeypatch):
    recipe = {"adapter.rank": 8, "training.ema_decay": 0.5}
    monkeypatch.setattr(ALGORITHMS.load("sft"), "recipe", lambda self, config: recipe)
    monkeypatch.setitem(DEFAULTS, "adapter.targets", "all")
    config = resolve(RunConfig(algorithm="sft", training={"ema_decay": 0}))
    assert (config.training.ema_decay, config.adapter.rank, config.adapter.targets) == (0, 8, "all")
    assert config.adapter.alpha == 8


@pytest.mark.parametrize("adapter", [{"init_from": "lora"}, {"method": "full"}])
def test_adapter_that_has_its_own_layers_gets_no_defaults(adapter):
    given = RunConfig(adapter=adapter)
    assert resolve(given).adapter == given.adapter


def test_default_epochs_do_not_cut_given_steps_short():
    assert resolve(RunConfig(algorithm="dpo", training={"steps": 500})).training.epochs is None


def test_example_images_count_as_reward_and_judge_before_they_are_added():
    given = RunConfig(references="images", rewards=[], evaluation={"on_reward_hacking": "rollback"})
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


def test_saved_open_settings_do_not_follow_new_defaults(tmp_path, monkeypatch):
    path = tmp_path / "config.yaml"
    path.write_text(dump_config(RunConfig(algorithm="dpo")))  # as 0.3.0 did
    for key in FALLBACKS:
        monkeypatch.setitem(DEFAULTS, key, "new")
    config = resolve(load_saved_config(path))
    assert (config.adapter.targets, config.adapter.rank, config.adapter.alpha) == ("attention", 16, 16)
    assert (config.training.epochs, config.training.caption_dropout, config.training.ema_decay) == (1, 0.1, 0)


@pytest.mark.integration
def test_run_that_saved_open_settings_resumes_only_with_their_values(tmp_path):
    config = make_tiny_config(tmp_path, rounds=1, adapter={"rank": None})
    run_rounds(make_three_weights_run(config))
    adapter = {"rank": None, "targets": FALLBACKS["adapter.targets"]}
    changed = make_tiny_config(tmp_path, adapter=adapter, algorithm={"options": {"selection": "global"}})
    with pytest.raises(ResumeError, match=r"\(algorithm.options.selection: 'local' -> 'global'\)"):
        run_rounds(make_three_weights_run(resolve(changed)), resume=True)
    longer = resolve(load_saved_config(config.paths.config)).model_copy(update={"rounds": 2})
    assert run_rounds(make_three_weights_run(longer), resume=True).reports[-1].round == 2
