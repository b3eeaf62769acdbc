"""The commands, options and settings that messages name exist, and following the advice removes the problem."""

from __future__ import annotations

import ast
import re
import shlex
from collections.abc import Iterator
from functools import cache
from pathlib import Path

import pytest
from PIL import Image

from raftdiff.cli.main import COMMANDS
from raftdiff.config.formats import REMOVED_SETTINGS
from raftdiff.config.loading import list_settings, load_config
from raftdiff.config.schema import RunConfig
from support.cli import run_cli, run_cli_failing
from support.gpu import write_images

ROOT = Path(__file__).resolve().parents[2]
SETTINGS = list_settings(RunConfig)
SECTIONS = "|".join({key.partition(".")[0] for key in SETTINGS if "." in key})
OPTION = re.compile(r"(?<![\w-])--[a-z][\w.-]*\w")
OPTIONS_OF_OTHER_PROGRAMS = {
    *("--use_fsdp", "--fsdp_version", "--use_deepspeed", "--multi_gpu", "--nproc-per-node"),  # the launchers
    *("--force-reinstall", "--index-url", "--upgrade", "--no-deps"),  # pip
    *("--repo-type", "--local-dir", "--revisions"),  # hf
    *("--enable-lora", "--query-gpu"),  # vLLM and nvidia-smi
}


def iter_strings() -> Iterator[tuple[str, str]]:
    """Yield the location and the text of each string in the product, except docstrings."""
    for folder in ("raftdiff", "pipelines", "reward_models", "app"):
        for path in (ROOT / folder).rglob("*.py"):
            nodes = list(ast.walk(ast.parse(path.read_bytes())))
            docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
            for node in nodes:
                if isinstance(node, ast.Constant) and isinstance(node.value, str) and node not in docstrings:
                    yield f"{path.relative_to(ROOT)}:{node.lineno}", node.value


@pytest.fixture(scope="module")
def strings() -> list[tuple[str, str]]:
    return list(iter_strings())


@cache
def list_options(command: str) -> set[str]:
    subcommands = [["train"], ["weights"]] if command == "preference" else [[]]
    return {option for words in subcommands for option in OPTION.findall(run_cli(command, *words, "--help").out)}


def test_named_settings_exist(strings):
    unknown = []
    for where, text in strings:
        for key in re.findall(rf"(?<![\w./-])(?:{SECTIONS})\.[a-z_][\w.]*\w", text):
            is_free_form = key.startswith(("algorithm.options.", "data.columns.", "model.call_kwargs."))
            is_file = key.endswith((".json", ".jinja", ".safetensors"))
            if key not in (*SETTINGS, *REMOVED_SETTINGS) and not is_free_form and not is_file:
                unknown.append((where, key))
    assert unknown == []


def test_named_options_exist(strings):
    known = {"--version", *OPTIONS_OF_OTHER_PROGRAMS}.union(*map(list_options, COMMANDS))
    messages = [(where, text) for where, text in strings if not re.search(r"var\(--|--[\w-]+:", text)]  # unlike CSS
    assert [(where, option) for where, text in messages for option in OPTION.findall(text) if option not in known] == []


def test_quoted_commands_take_their_options(strings):
    for where, text in strings:
        for command, rest in re.findall(r"`raftdiff ([a-z][a-z-]*)([^`]*)", text):
            assert command in COMMANDS, where
            assert set(OPTION.findall(rest)) <= list_options(command), where


def find_command(message: str, program: str = "raftdiff") -> list[str]:
    """Return the arguments of the first command that a message quotes."""
    return shlex.split(re.findall(rf"`{program} ([^`]+)`", " ".join(message.split()))[0])


def test_advised_command_writes_a_missing_configuration(tmp_path):
    *arguments, _, name = find_command(run_cli_failing("show-config", tmp_path / "none.yaml"))
    (tmp_path / name).write_text(run_cli(*arguments).out, encoding="utf-16")  # as `>` does in Windows PowerShell
    assert load_config(tmp_path / name).model.path == "shapes"


@pytest.mark.integration
@pytest.mark.parametrize("command", ["evaluate", "export"])
def test_lora_on_the_hub_is_to_be_downloaded(command, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert find_command(run_cli_failing(command, "owner/name"), "hf")[:2] == ["download", "owner/name"]
    assert "Hub" not in run_cli_failing(command, "runs/missing")


@pytest.mark.integration
def test_checkpoint_is_not_taken_for_a_run(finished_run, tmp_path):
    checkpoint = max((finished_run / "checkpoints").iterdir())
    assert run_cli_failing("resume", checkpoint).endswith(f"give {finished_run}")
    assert f"give {finished_run}, and choose with --round" in run_cli_failing("export", checkpoint)
    assert run_cli("export", finished_run, "--round", 1, "--output", tmp_path / "lora").code == 0


@pytest.mark.integration
def test_feedback_does_not_advise_an_option_that_it_lacks(finished_run):
    assert "entry point" in run_cli_failing("feedback", finished_run, "--judge", "mine.py:Judge", "--principles=shapes")


@pytest.mark.integration
def test_evaluate_takes_the_advised_example_images(finished_run, tmp_path):
    folder = write_images(tmp_path / "images")["path"]
    command = [
        "evaluate",
        finished_run,
        "--reward",
        "reference-similarity",
        "--option",
        "reference-similarity.model=shapes",
    ]
    command += ["--seeds", 1, "--output", tmp_path / "evaluation"]
    [option] = re.findall(r"--option (\S+=)FOLDER", run_cli_failing(*command))
    result = run_cli(*command, "--option", f"{option}{folder}")
    assert result.code == 0, result.err


@pytest.mark.integration
def test_advised_command_shows_the_images_as_the_run_reads_them(write_run_config, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("images").mkdir()
    for name in "ab":
        Image.new("RGB", (90, 30), "red").save(f"images/{name}.png")
    Path("images/metadata.csv").write_text("file_name,title\na.png,a red circle\nb.png,\n")
    data = {"path": "images", "columns": {"caption": "title"}, "uncaptioned": "empty", "aspect_ratio_buckets": False}
    trained = run_cli("train", write_run_config(algorithm="sft", data=data))
    shown = run_cli(*find_command(trained.out[trained.out.index("2 cropped") :]))
    assert shown.code == 0, shown.err
    assert "2 lose more than" in shown.out
