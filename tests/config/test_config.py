"""Configurations: what is rejected and with which message, and that YAML goes out and comes back the same."""

from __future__ import annotations

import re
from typing import Annotated

import pytest
import yaml

from raftdiff.assembly.checks import build_algorithm
from raftdiff.config.loading import (
    diff_configs,
    dump_config,
    is_immutable,
    list_presets,
    load_config,
    load_preset,
    parse_config,
)
from raftdiff.config.schema import TEXT_ONLY, RunConfig, SamplingConfig, find_inapplicable_settings
from raftdiff.core.errors import ConfigError


def get_error_message(values: dict) -> str:
    with pytest.raises(ConfigError) as exc_info:
        parse_config(values, where="run.yaml")
    message = str(exc_info.value)
    assert message.startswith("run.yaml: ") and "\n" not in message
    return message


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ({"roundz": 3}, "unknown key 'roundz'; did you mean 'rounds'?"),
        ({"training": {"learning_rat": 1}}, "unknown key 'training.learning_rat'; did you mean 'learning_rate'?"),
        ({"rewards": [{"nam": "clip"}]}, "unknown key 'rewards.0.nam'; did you mean 'name'?"),
        (
            {"evaluation": {"held_out_rewards": [{"name": "x", "wait": 1}]}},
            "'evaluation.held_out_rewards.0.wait'; did you mean 'weight'",
        ),
        ({"data": {"path": "x", "mix_rate": 0.1}}, "unknown key 'data.mix_rate'; did you mean 'mix_ratio'?"),
        ({"xylophone": 3}, "unknown key 'xylophone'"),
        ({"training": {"lr": 1}}, "unknown key 'training.lr'; did you mean 'learning_rate'?"),
        ({"learning_rate": 1}, "unknown key 'learning_rate'; did you mean 'training.learning_rate'?"),
        ({"batch_size": 1}, "did you mean 'sampling.batch_size' or 'training.batch_size'?"),
        (
            {"training": {"optimizer": "prodigy", "learning_rate": 1e-4}},
            "training.learning_rate: prodigy multiplies it with a",
        ),
        (
            {"adapter": {"init_from": "lora", "method": "full"}},
            "adapter.init_from is a LoRA, and adapter.method: full trains none",
        ),
        ({"rounds": "many"}, "rounds: Input should be a valid integer"),
        ({"rounds": 2.5}, "rounds: Input should be a valid integer"),
        ({"rounds": 0}, "rounds: Input should be greater than or equal to 1, found 0"),
        ({"seed": -1}, "seed: Input should be greater than or equal to 0, found -1"),
        ({"training": {"learning_rate": 0}}, "training.learning_rate: Input should be greater than 0"),
        ({"training": {"learning_rate": float("nan")}}, "training.learning_rate: Input should be"),
        ({"training": {"learning_rate": float("inf")}}, "training.learning_rate: Input should be a finite number"),
        ({"training": {"precision": "fp8"}}, "training.precision: Input should be 'auto', 'fp32', 'bf16' or 'fp16'"),
        ({"training": {"betas": [0.9]}}, "training.betas"),
        ({"training": {"caption_dropout": 1.5}}, "training.caption_dropout: Input should be less than or equal to 1"),
        ({"adapter": {"dropout": 1}}, "adapter.dropout: Input should be less than 1"),
        ({"sampling": {"guidance_scale": -1}}, "sampling.guidance_scale: Input should be greater than or equal to 0"),
        ({"evaluation": {"guidance_scales": [2, -1]}}, "evaluation.guidance_scales.1: Input should be greater than"),
        ({"evaluation": {"guidance_scales": [2, 1, 2.0]}}, "evaluation.guidance_scales: "),
        ({"training": 3}, "training: "),
        ({"rewards": 3}, "rewards.0: Input should be a valid dictionary or instance of RewardConfig, found 3"),
        ({"rewards": []}, "at least one reward needs a weight other than 0"),
        ({"rewards": [{"name": "clip", "weight": 0}]}, "at least one reward needs a weight other than 0"),
        (
            {"rewards": [{"name": "clip"}, {"name": "clip"}]},
            "two rewards are called 'clip'; give one of them a `label`",
        ),
        ({"name": "../elsewhere"}, "'../elsewhere' is not a folder name"),
        ({"name": ".."}, "'..' is not a folder name"),
        ({"name": "a\nb"}, "is not a folder name"),
        ({"algorithm": {"replay": 1.0}}, "algorithm.replay: Input should be less than 1"),
        ({"algorithm": {"replay": 0.5}, "data": {"path": "x", "mix_ratio": 0.5}}, "must be below 1 to leave room"),
        ({"model": {"device": "cpu", "dtype": "fp16"}}, "fp16 needs a GPU"),
        ({"model": {"height": 512}}, "model.height and model.width: set both"),
        ({"model": {"device": "cpu"}, "training": {"precision": "fp16"}}, "fp16 needs a GPU"),
    ],
)
def test_invalid_setting_error_names_key(values, message):
    assert message in get_error_message(values)


@pytest.mark.parametrize(
    ("short", "full"),
    [
        ({"prompts": "mine.txt"}, {"prompts": {"source": "mine.txt"}}),
        ({"prompts": ["a cat", "a dog"]}, {"prompts": {"source": ["a cat", "a dog"]}}),
        ({"rewards": "pickscore"}, {"rewards": [{"name": "pickscore"}]}),
        ({"rewards": ["clip", "jpeg"]}, {"rewards": [{"name": "clip"}, {"name": "jpeg"}]}),
        ({"rewards": {"name": "clip", "weight": 2}}, {"rewards": [{"name": "clip", "weight": 2}]}),
        ({"model": "./mine"}, {"model": {"path": "./mine"}}),
        ({"model": {"loras": "style.safetensors"}}, {"model": {"loras": [{"path": "style.safetensors"}]}}),
        ({"data": "images"}, {"data": {"path": "images"}}),
        ({"evaluation": {"guidance_scales": 2}}, {"evaluation": {"guidance_scales": [2.0]}}),
        ({"algorithm": "dpo"}, {"algorithm": {"name": "dpo"}}),
        ({"algorithm": "grpo"}, {"algorithm": {"name": "policy-gradient"}}),
        ({"algorithm": {"name": "DDPO"}}, {"algorithm": {"name": "policy-gradient"}}),
    ],
)
def test_shorthand_for_sections_and_lists(short, full):
    assert parse_config(short, where="") == parse_config(full, where="")


def test_all_errors_are_reported_together():
    message = get_error_message({"roundz": 3, "seed": "x", "training": {"epoch": 1}})
    assert "'roundz'" in message and "seed:" in message and "did you mean 'epochs'?" in message


def write(path, text: str | bytes):
    path.write_bytes(text if isinstance(text, bytes) else text.encode())
    return path


@pytest.mark.parametrize(
    ("content", "message"),
    [
        ("- 1\n- 2\n", "expected a mapping of settings, found list"),
        ("just words", "expected a mapping of settings, found str"),
        ("", "expected a mapping of settings, found NoneType"),
        ("a: [1, 2", "not a YAML file"),
        ("rounds: 3\n\trounds: 4", "not a YAML file"),
        (b"name: \xff\xfe", "not a YAML file"),
        ("a: !!python/object/apply:os.system ['true']", "not a YAML file"),
        ("1: 2", "1"),
    ],
)
def test_invalid_file_error_names_file(tmp_path, content, message):
    path = write(tmp_path / "run.yaml", content)
    with pytest.raises(ConfigError) as exc_info:
        load_config(path)
    assert str(exc_info.value).startswith(f"{path}: ") and "\n" not in str(exc_info.value)
    assert message in str(exc_info.value)


def test_missing_file_and_folder_are_rejected(tmp_path):
    with pytest.raises(ConfigError, match=r"none\.yaml: no such file; `raftdiff show-config"):
        load_config(tmp_path / "none.yaml")
    with pytest.raises(ConfigError, match="cannot be read: Is a directory"):
        load_config(tmp_path)


def test_bom_and_crlf_are_accepted(tmp_path):
    path = write(tmp_path / "run.yaml", b"\xef\xbb\xbfrounds: 7\r\nname: caf\xc3\xa9\r\n")
    assert (load_config(path).rounds, load_config(path).name) == (7, "café")


def test_yaml_numbers_are_parsed(tmp_path):
    path = write(tmp_path / "run.yaml", "training: {learning_rate: 3e-4, betas: [0.5, 0.9]}")
    assert load_config(path).training.learning_rate == 3e-4
    write(path, "model: {call_kwargs: {eta: 1e-1, name: '1e-1'}}")
    assert load_config(path).model.call_kwargs == {"eta": 0.1, "name": "1e-1"}
    assert load_config(write(path, dump_config(load_config(path)))).model.call_kwargs == {"eta": 0.1, "name": "1e-1"}


@pytest.mark.parametrize("name", list_presets())
def test_presets_are_valid_and_described(name):
    config = load_preset(name)
    assert config.name == name
    assert parse_config(yaml.safe_load(dump_config(config)), where="") == config


def test_yaml_round_trip(tmp_path):
    config = RunConfig(
        prompts={"source": ["ein Kreis", "円", "- :#'\"", "yes", "1e3"]},
        rewards=[{"name": "clip", "options": {"model": "shapes", "list": [1, None]}}],
        data={"path": "own"},
        model={"call_kwargs": {"clip_skip": 2}},
    )
    assert load_config(write(tmp_path / "run.yaml", dump_config(config))) == config


def test_configuration_is_frozen():
    with pytest.raises(ValueError, match="frozen"):
        RunConfig().rounds = 3


def test_diff_lists_changed_settings():
    old = RunConfig(rounds=2, rewards=[{"name": "clip"}])
    new = RunConfig(rounds=3, rewards=[{"name": "jpeg"}], training={"learning_rate": 0.5})
    found = diff_configs(old, new)
    assert found["rounds"] == (2, 3) and found["training.learning_rate"] == ("auto", 0.5)
    assert set(found) == {"rounds", "rewards", "training.learning_rate"}


def test_run_identity_settings():
    fixed = ["seed", "model.path", "adapter.rank", "prompts.source", "rewards", "combine", "algorithm.options"]
    fixed += ["data.path", "sampling.num_inference_steps", "sampling.guidance_scale", "evaluation.prompts"]
    free = ["rounds", "name", "output", "model.device", "training.learning_rate", "sampling.batch_size", "max_failed"]
    assert [key for key in fixed if not is_immutable(key)] == []
    assert [key for key in free if is_immutable(key)] == []


def test_every_setting_is_documented():
    def undocumented(model, prefix=""):
        for name, field in model.model_fields.items():
            nested = field.annotation
            if isinstance(nested, type) and hasattr(nested, "model_fields"):
                yield from undocumented(nested, f"{prefix}{name}.")
            elif not field.description:
                yield prefix + name

    assert list(undocumented(RunConfig)) == []
    assert re.fullmatch(r"[A-Z].*\.", RunConfig.model_fields["rounds"].description or "")


def test_modality_of_setting_comes_from_its_annotation_not_its_docstring():
    class Sampling(SamplingConfig):
        annotated: Annotated[int, TEXT_ONLY] = 0
        described: int = 0
        """Text: only the docstring mentions a modality."""

    inapplicable = find_inapplicable_settings(RunConfig(sampling=Sampling()))
    assert "sampling.annotated" in inapplicable
    assert "sampling.described" not in inapplicable
    with pytest.raises(ValueError, match="sampling.annotated"):
        RunConfig(sampling=Sampling(annotated=1))


def test_unknown_algorithm_or_option_suggests_nearest_name():
    with pytest.raises(ConfigError, match=r"unknown algorithm 'rft'; did you mean 'raft'\?"):
        build_algorithm(RunConfig.model_validate({"algorithm": {"name": "rft"}}))
    with pytest.raises(ConfigError, match=r"raft has no option 'keeep'; did you mean 'keep'\?"):
        build_algorithm(RunConfig.model_validate({"algorithm": {"options": {"keeep": 1}}}))


@pytest.mark.parametrize(
    "rewards",
    [[{"name": "clip", "label": "diversity"}], ["reward", "clip"], [{"name": "clip", "label": "reward", "weight": -1}]],
)
def test_reserved_reward_name_is_rejected(rewards):
    assert "built-in metric" in get_error_message({"rewards": rewards})
    parse_config({"rewards": ["reward"]}, where="align()")  # a single function of this name


@pytest.mark.parametrize("betas", [[0.9, 1.0], [-0.1, 0.9]])
def test_invalid_optimizer_betas_are_rejected(betas):
    assert "training.betas." in get_error_message({"training": {"betas": betas}})


def test_path_settings_expand_tilde(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    (tmp_path / "weights.yaml").write_text("rewards: [jpeg]")

    def configs(x: str) -> list[RunConfig]:
        model = {"vae": x, "scheduler": x, "text_encoders": {"text_encoder": x}, "loras": x, "embeddings": x}
        prompts = {"evaluation": {"prompts": ["~a cat~"]}}
        image = {"model": model, "adapter": {"init_from": x}, "rewards": {"from": "~/weights.yaml"}, **prompts}
        vllm = {"model": "m", "base_url": "http://localhost/v1", "adapter_folder": x}
        text = {"model": {"modality": "text"}, "sampling": {"vllm": vllm}}
        return [parse_config(values, where="") for values in (image, text)]

    assert configs("~/x") == configs(str(tmp_path / "x"))
    assert "adapter.init_from is inside" in get_error_message(
        {"output": "~/runs", "adapter": {"init_from": "~/runs/run/lora"}}
    )
