"""The configuration on the command line: files, presets, and settings over them."""

from __future__ import annotations

import pytest
import yaml

from raftdiff.cli.main import parse_args
from raftdiff.config.loading import load_config, parse_config
from raftdiff.config.overrides import read_rewards
from raftdiff.config.schema import RunConfig
from support.cli import run_cli, run_cli_failing


@pytest.mark.integration
def test_show_config_round_trips(write_run_config):
    path = write_run_config()
    shown = run_cli("show-config", path)
    assert shown.code == 0 and shown.err == ""
    assert parse_config(yaml.safe_load(shown.out), where="") == load_config(path)
    assert yaml.safe_load(run_cli("show-config", "--preset", "demo").out)["name"] == "demo"
    assert parse_config(yaml.safe_load(run_cli("show-config").out), where="") == RunConfig()


def test_overrides_replace_file_settings(write_run_config):
    shown = run_cli(
        "show-config", write_run_config(), "--rounds", 8, "--training.learning-rate", "3e-4", "--model.dtype", "bf16"
    )
    config = parse_config(yaml.safe_load(shown.out), where="")
    assert (config.rounds, config.training.learning_rate, config.model.dtype) == (8, 3e-4, "bf16")
    assert config.training.steps == 2


@pytest.mark.integration
def test_model_override_resets_model_specific_settings(write_run_config):
    def model(*arguments: object) -> dict[str, object]:
        values = yaml.safe_load(run_cli("show-config", *arguments).out)["model"]
        return {name: values[name] for name in ("path", "config", "variant")}

    sdxl, preset = "stabilityai/stable-diffusion-xl-base-1.0", ("--preset", "sdxl-taste")
    assert model(*preset) == {"path": sdxl, "config": None, "variant": "fp16"}
    assert model(*preset, "--model.path=./mine") == {"path": "./mine", "config": None, "variant": None}
    mine = "./mine.safetensors"
    assert model(*preset, f"--model.path={mine}") == {"path": mine, "config": sdxl, "variant": "fp16"}
    assert model(*preset, "--model.path", mine, "--model.config=other")["config"] == "other"
    assert model("--preset", "demo", f"--model.path={mine}")["config"] is None
    assert model(write_run_config(model={"path": "./first.safetensors"}), f"--model.path={mine}")["config"] is None


def test_overrides_create_missing_sections(write_run_config):
    full_size = ("--evaluation.full-size.height", "64", "--evaluation.full-size.width=48")
    shown = run_cli(
        "show-config",
        write_run_config(),
        "--data.path=mine",
        "--data.mix-ratio",
        "0.5",
        *full_size,
        "--evaluation.prompts",
        "a",
    )
    config = parse_config(yaml.safe_load(shown.out), where="")
    assert config.data is not None and (config.data.path, config.data.mix_ratio) == ("mine", 0.5)
    assert config.evaluation.full_size is not None and config.evaluation.full_size.width == 48
    over = run_cli("show-config", write_run_config(data={"path": "theirs"}), "--data.mix-ratio", "0.5")
    assert yaml.safe_load(over.out)["data"] == {
        "split_by_prompt": None,
        "path": "theirs",
        "limit": None,
        "mix_ratio": 0.5,
        "eval_fraction": None,
        "background": "white",
        "aspect_ratio_buckets": None,
        "columns": {},
        "uncaptioned": None,
    }
    assert "data.path: set it" in run_cli_failing("show-config", write_run_config(), "--data.mix-ratio", "0.5")


@pytest.mark.parametrize(
    ("arguments", "place", "value"),
    [
        (['--model.call-kwargs={"clip_skip":1}'], "model.call_kwargs", {"clip_skip": 1}),
        (
            ["--model.call-kwargs={clip_skip: 2, eta: 0.5, sizes: [1, 2]}"],
            "model.call_kwargs",
            {"clip_skip": 2, "eta": 0.5, "sizes": [1, 2]},
        ),
        (["--model.call-kwargs", '{"clip_skip": 1}', "--rounds", "8"], "model.call_kwargs", {"clip_skip": 1}),
        (["--model.call-kwargs={}"], "model.call_kwargs", {}),
        (
            ["--model.call-kwargs={clip_skip: 1}", "--model.call-kwargs.clip-skip", "3"],
            "model.call_kwargs",
            {"clip_skip": 3},
        ),
        (["--rewards.0.options={limit: 5}"], "rewards.0.options", {"limit": 5}),
        (["--algorithm.options={beta: 2}"], "algorithm.options", {"beta": 2}),
        (["--data={path: mine, mix_ratio: 0.5}"], "data.mix_ratio", 0.5),
        (["--data={path: mine}", "--data.mix-ratio", "0.5"], "data.path", "mine"),
        (["--data", "null"], "data", None),
        (["--rewards=[{name: clip}, {name: aesthetic, weight: 2}]", "--rewards.1.weight=3"], "rewards.1.weight", 3.0),
        (["--evaluation.held_out_rewards=[{name: aesthetic}]"], "evaluation.held_out_rewards.0.name", "aesthetic"),
        (["--rewards=pickscore"], "rewards.0.name", "pickscore"),
        (["--rewards=pickscore", "--rewards.0.weight=2"], "rewards.0.weight", 2.0),
        (["--rewards", "clip", "jpeg"], "rewards.1.name", "jpeg"),
        (["--prompts=mine.txt"], "prompts.source", "mine.txt"),
        (["--prompts.per-round=4", "--prompts", "a", "b: c"], "prompts.source", ["a", "b: c"]),
        (["--prompts.per-round=4", "--prompts", "a", "b: c"], "prompts.per_round", 4),
        (["--algorithm=dpo"], "algorithm.name", "dpo"),
        (["--adapter.targets=attention"], "adapter.targets", "attention"),
        (["--adapter.targets=to_q"], "adapter.targets", ["to_q"]),
        (["--sampling.sizes={height: 64, width: 32}"], "sampling.sizes.0.width", 32),
        (["--evaluation.guidance-scales", "1", "2.5"], "evaluation.guidance_scales", [1.0, 2.5]),
        (["--model.gradient-checkpointing=true"], "model.gradient_checkpointing", True),
        (["--model.gradient-checkpointing"], "model.gradient_checkpointing", True),
        (["--model.no-channels-last"], "model.channels_last", False),
        (["--model.channels-last=false"], "model.channels_last", False),
        (["--training.learning_rate=1e-5"], "training.learning_rate", 1e-5),
        (["--adapter.rank=null"], "adapter.rank", None),
        (["--adapter.rank=None"], "adapter.rank", None),
        (["--model.call-kwargs.clip-skip=2"], "model.call_kwargs.clip_skip", 2),
        (["--model.negative-prompt=[deformed], bad: #1"], "model.negative_prompt", "[deformed], bad: #1"),
        (["--name=123"], "name", "123"),
    ],
    ids=lambda value: " ".join(map(str, value)) if isinstance(value, list) else "",
)
def test_overrides_accept_yaml_and_json(write_run_config, arguments, place, value):
    shown = run_cli("show-config", write_run_config(), *arguments)
    assert shown.code == 0, shown.err
    found = yaml.safe_load(shown.out)
    for part in place.split("."):
        found = found[int(part) if part.isdecimal() else part]
    assert found == value


def test_rewards_load_from_other_file(tmp_path):
    weights, run = tmp_path / "weights.yaml", tmp_path / "run.yaml"
    weights.write_text("accuracy: 0.9\nrewards: [{name: jpeg, weight: 0.5}, {name: clip, options: {model: shapes}}]\n")
    run.write_text(f"rewards: {{from: {weights}}}")
    for arguments in ([run], [f"--rewards={{from: {weights}}}"]):
        rewards = yaml.safe_load(run_cli("show-config", *arguments, "--rewards.1.weight", 2).out)["rewards"]
        assert [(reward["name"], reward["weight"]) for reward in rewards] == [("jpeg", 0.5), ("clip", 2.0)]
    weights.write_text("weights: {}\n")
    assert "run.yaml: rewards: " in run_cli_failing("show-config", run)
    assert "weights.yaml has no list `rewards`" in run_cli_failing("show-config", f"--rewards={{from: {weights}}}")
    weights.unlink()
    assert "weights.yaml: no such file; `raftdiff preference weights` writes one" in run_cli_failing("show-config", run)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["--model.call-kwargs={clip_skip: 1"], "--model.call-kwargs: not YAML: line 1: "),
        (["--model.call-kwargs=3"], "model.call_kwargs: Input should be a valid dictionary, found '3'"),
        (["--model.call-kwargs"], "--model.call-kwargs needs a value"),
        (["--model.call-kwargs", "--rounds=8"], "--model.call-kwargs needs a value"),
        # what a shell makes of {"clip_skip":1} without quotes around it
        (["--model.call-kwargs={clip_skip:1}"], "--model.call-kwargs: put it in quotes, with a space after each colon"),
        (["--rewards=[{name: clip, wait: 1}]"], "unknown key 'rewards.0.wait'; did you mean 'weight'?"),
        (["--data={mix_ratio: 0.5}"], "data.path: set it"),
        (["--training.lr=1"], "there is no setting --training.lr; did you mean --training.learning-rate?"),
        (["--learning-rate=1"], "there is no setting --learning-rate; did you mean --training.learning-rate?"),
        (["--batch-size=1"], "did you mean --sampling.batch-size or --training.batch-size?"),
        (["--rewards.0.wait=1"], "did you mean --rewards.0.weight?"),
        (["--rewards.1.weight=1"], "--rewards.1.weight: there is no rewards.1 to change"),
        (["--rounds=2", "--rounds=3"], "--rounds is given twice"),
        (["--training.learning-rate=1", "--training.learning_rate", "2"], "is given twice"),
        (["--rounds=2", "run.yaml"], "'run.yaml' is not an option: give the file first"),
        (["--rounds"], "--rounds needs a value"),
        (["--model.no-vae"], "--model.vae needs a value"),
    ],
    ids=lambda value: " ".join(map(str, value)) if isinstance(value, list) else "",
)
def test_malformed_mapping_override_is_rejected(write_run_config, arguments, message):
    shown = run_cli("show-config", write_run_config(), *arguments)
    assert shown.code == 2 and message in shown.err and shown.err.count("\n") == 1, shown.err


def test_invalid_override_exits_with_code_2(write_run_config):
    path = write_run_config()
    for option, value in (("--rounds", "many"), ("--rounds", "0"), ("--training.learning-rate", "-1")):
        result = run_cli("show-config", path, option, value)
        assert result.code == 2 and result.out == "" and "Traceback" not in result.err
        assert option.rpartition(".")[2].strip("-").replace("-", "_") in result.err.replace("-", "_")


def test_help_is_short_and_uses_config_descriptions(monkeypatch):
    monkeypatch.setenv("COLUMNS", "100")
    listed = run_cli("plan", "--help").out
    assert listed.count("\n") < 100 and max(map(len, listed.split("\n"))) <= 100
    for word in ("sampling", "samples-per-prompt"):
        assert "K: samples for each prompt in a round." in run_cli("train", "--help", word).out
    assert "--training.precision=auto|fp32|bf16|fp16\n" in run_cli("train", "--help", "training").out
    assert "there is no setting learnin_rat; did you mean" in run_cli_failing("train", "--help", "learnin-rat")


def test_help_shows_modality_of_setting():
    assert "Image models only." in run_cli("train", "--help", "vae-slicing").out
    assert "Text models only." in run_cli("train", "--help", "sampling.top-p").out
    assert "models only." not in run_cli("train", "--help", "samples-per-prompt").out


def test_missing_file_or_preset_is_rejected(tmp_path, write_run_config):
    assert "unknown preset 'dmo'; did you mean 'demo'?" in run_cli_failing("train", "--preset", "dmo")
    assert "give a file or a --preset, not both" in run_cli_failing("train", write_run_config(), "--preset", "demo")
    assert "no such file; `raftdiff show-config" in run_cli_failing("train", tmp_path / "none.yaml")


def test_dotted_reward_name_takes_options():
    args = parse_args(["score", "images", "--reward", "hpsv2.1", "--option", "hpsv2.1.dtype=bf16"])
    assert [reward.options for reward in read_rewards(args)] == [{"dtype": "bf16"}]


@pytest.mark.parametrize(
    "line",
    [
        "demo text --seed -1",
        "sample --prompts cat --seeds 0",
        f"sample --prompts cat --first-seed {2**64}",
        "data images --size 0",
        "data images --limit 0",
    ],
)
def test_count_or_seed_out_of_range_is_rejected(line, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert f"argument {line.split()[-2]}: must be " in run_cli_failing(*line.split())
