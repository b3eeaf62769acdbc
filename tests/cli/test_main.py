"""The command line as a whole: the table of commands, help, exit codes, and several processes."""

from __future__ import annotations

import io
import subprocess
import sys
from contextlib import redirect_stdout
from pathlib import Path

import pytest

import raftdiff
from raftdiff.cli import main as cli
from raftdiff.config.loading import list_presets
from support.cli import run_cli, run_cli_failing

OPTIONS = {
    "demo": ["{image,bias,edit,text,photos}", "--class", "--output", "--seed"],
    "train": ["run.yaml", "--preset", "--allow-code", "--rounds", "--training.learning-rate", "--adapter.rank"],
    "resume": ["folder", "--output", "--rounds", "--allow-code"],
    "data": ["path", "--columns", "--uncaptioned", "--aspect-ratio-buckets", "--size", "--limit", "--contact-sheet"],
    "plan": [
        "run.yaml",
        "--preset",
        "--allow-code",
        "--no-probe",
        "--gpu",
        "--rounds",
    ],
    "show-config": [
        "run.yaml",
        "--preset",
        "--allow-code",
        "--sampling.samples-per-prompt",
        "--tracker",
        "--data.path",
    ],
    "sample": [
        "--model",
        "--lora",
        "--quantization",
        "--prompts",
        "--seeds",
        "--first-seed",
        "--no-trigger",
        "--steps",
        "--guidance",
        "--batch-size",
        "--modality",
        "--temperature",
        "--top-p",
        "--max-new-tokens",
        "--stop",
        "--best-of",
        "--reward",
        "--option",
        "--output",
    ],
    "score": ["path", "--reward", "--option", "--allow-code"],
    "export": ["folder", "--format", "--dtype", "--merged", "--output", "--push-to-hub"],
    "evaluate": ["folder", "--prompts", "--seeds", "--guidance", "--allow-code"],
    "compare": ["file", "--allow-code"],
    "feedback": ["folder", "--principles", "--judge", "--option", "--pairs-per-prompt", "--rounds", "--name", "--seed"],
    "preference train": ["folder", "--name", "--principles", "--model", "--lora-rank", "--held-out", "--no-margins"],
    "preference weights": ["folder", "--name", "--overall"],
    "doctor": ["--json"],
    "report": ["folder"],
    "app": [
        "--runs",
        "--base",
        "--lora",
        "--reward",
        "--option",
        "--prompts",
        "--host",
        "--port",
        "--allow-host",
        "--config",
        "--allow-training",
    ],
    "serve-reward": ["reward", "--option", "--host", "--port"],
    "cache": ["--output", "--clear"],
    "list": ["rewards, judges, algorithms, policies and presets"],
}


@pytest.mark.parametrize("command", OPTIONS)
def test_command_help_lists_options(command):
    result = run_cli(*command.split(), "--help")
    assert result.code == 0
    missing = [option for option in OPTIONS[command] if option not in result.out]
    assert not missing, result.out


def test_help_lists_commands():
    result = run_cli("--help")
    assert {command.split()[0] for command in OPTIONS} == set(cli.COMMANDS)
    assert result.code == 0 and all(command in result.out for command in cli.COMMANDS)


@pytest.mark.integration
@pytest.mark.parametrize("argument", ["--help", "list"])
def test_help_and_listings_import_no_large_library(argument):
    code = f"""
import runpy, sys
sys.argv = ["raftdiff", "{argument}"]
try:
    runpy.run_module("raftdiff", run_name="__main__")
except SystemExit as end:
    print("exit code", end.code, *{{"torch", "diffusers", "transformers"}} & set(sys.modules))
"""
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True)
    assert done.stdout.endswith("\nexit code 0\n"), done.stdout + done.stderr


@pytest.mark.integration
@pytest.mark.parametrize(
    ("command", "user_setting", "expected"),
    [
        ([str(Path(sys.executable).with_name("raftdiff")), "demo"], {}, "PASSIVE"),
        ([sys.executable, "-m", "raftdiff", "demo"], {}, "PASSIVE"),
        ([sys.executable, "-m", "raftdiff.train", "--preset", "demo"], {}, "PASSIVE"),
        ([sys.executable, "-m", "raftdiff", "demo"], {"OMP_WAIT_POLICY": "ACTIVE"}, "ACTIVE"),
    ],
    ids=["script", "module", "train-module", "user-setting"],
)
def test_openmp_wait_policy_is_set_before_torch_is_imported(tmp_path, command, user_setting, expected):
    (tmp_path / "torch.py").write_text("import os\nprint(os.environ.get('OMP_WAIT_POLICY'), flush=True)\nos._exit(0)\n")
    environment = {"PYTHONPATH": str(tmp_path), **user_setting}
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True)
    assert done.stdout.split() == [expected], done.stderr


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["trian"], "there is no command 'trian'; did you mean 'train'?"),
        (["--verbose", "train"], "there is no command '--verbose'; `raftdiff --help` lists them"),
        (["demo", "--sede=1"], "`raftdiff demo` has no option '--sede'; did you mean '--seed'?"),
        (["list", "--all"], "`raftdiff list` has no option '--all'"),
        (["sample"], "the following arguments are required: --prompts; see `raftdiff sample --help`"),
        (["demo", "--seed", "x"], "argument --seed: invalid int value: 'x'"),
        (["demo", "photos", "--class", "boat"], "argument --class: invalid choice: 'boat'"),
        (["demo", "--class", "ship"], "raftdiff demo photos --class ship"),
        (["demo", "--seed=1", "--seed=2"], "--seed is given twice"),
        (["preference", "train", "runs/x", "--name=a", "--name=b"], "--name is given twice"),
    ],
)
def test_usage_error_exits_with_code_2(arguments, message):
    assert message in run_cli_failing(*arguments)


def test_no_command_prints_help():
    assert run_cli().code == 0
    assert run_cli().out == run_cli("help").out == run_cli("--help").out


def test_version_matches_package():
    assert run_cli("--version").out == f"{raftdiff.__version__}\n"


@pytest.mark.integration
def test_distributed_output_is_main_process_only_except_errors(write_run_config, monkeypatch):
    path = write_run_config()
    monkeypatch.setattr("raftdiff.runtime.processes.programs.LAUNCHER_TIMEOUT_S", 0)
    monkeypatch.setenv("RANK", "1")
    result = run_cli("train", path)
    assert (result.code, result.out, result.err) == (0, "", "")
    result = run_cli("train", path)
    assert result.code == 1 and result.out == ""
    assert result.err.startswith("raftdiff, process 1: ") and "already contains a run" in result.err
    monkeypatch.setenv("RANK", "0")
    assert run_cli_failing("train", path, code=1) == result.err.replace(", process 1", "").strip()


def test_list_shows_all_plugins_and_presets():
    result = run_cli("list")
    assert result.code == 0
    for name in ("clip", "aesthetic", "jpeg", "shapes-oracle", "raft", "image", "text", *list_presets()):
        assert name in result.out


@pytest.mark.parametrize("arguments", [["resume"], ["sample", "--prompts", "a", "--model"]])
def test_os_error_on_path_is_reported(arguments):
    assert "x...: File name too long" in run_cli_failing(*arguments, "x" * 5000, code=1)


@pytest.mark.parametrize("arguments", [["data"], ["score", "--reward", "jpeg"]])
def test_os_error_on_data_is_reported(arguments):
    assert "x...: cannot be read: File name too long" in run_cli_failing(*arguments, "x" * 5000)


def test_output_to_full_disk_is_reported(capsys):
    with io.TextIOWrapper(io.FileIO("/dev/full", "w"), write_through=True) as full, redirect_stdout(full):
        assert cli.main(["show-config", "--preset", "demo"]) == 1
    assert capsys.readouterr().err == (
        "raftdiff: cannot use the output or a temporary file: No space left on device; check the path, its permissions "
        "and its disk\n"
    )


def test_help_fits_one_screen_and_starts_with_commands_of_new_user():
    lines = run_cli("--help").out.splitlines()
    assert len(lines) <= 24
    assert max(map(len, lines)) <= 80
    assert lines.index("get started:") < lines.index("use a finished run:") < lines.index("more:")
