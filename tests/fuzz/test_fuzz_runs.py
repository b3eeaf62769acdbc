"""Run folders with a corrupt file."""

from __future__ import annotations

import shutil
from dataclasses import replace
from pathlib import Path

import pytest
import torch
from hypothesis import event, given, settings
from hypothesis import strategies as st

from raftdiff import RunConfig, build, run_rounds
from raftdiff.app.runs import RunIndex
from raftdiff.app.tabs.lora import render_details
from support.cli import run_cli
from support.disk import CORRUPTIONS, corrupt_file
from support.fuzzing import allow_clear_error, assert_short_line, splices, temporary_folder

pytestmark = pytest.mark.slow

RUN_SETTINGS = {
    "name": "run",
    "rounds": 2,
    "tracker": "none",
    "model": {"path": "shapes"},
    "prompts": {"source": ["a red circle", "a blue square"]},
    "sampling": {"samples_per_prompt": 2, "num_inference_steps": 2},
    "rewards": [{"name": "jpeg"}, {"name": "shapes-rating"}],
    "algorithm": {"replay": 0.5},  # a resumed run then reads the samples of earlier rounds
    "training": {"steps": 1, "batch_size": 2},
}
WEIGHTS = {"jpeg": 0.5, "shapes-rating": -1.0}
REWARDS = {"rewards": [{"name": "jpeg", "weight": 0.5}, {"name": "clip", "weight": -1.0, "label": "shapes-rating"}]}
MAX_RELATIVE_ERROR = 0.01  # of the LoRA; training on other samples changes it by 0.1 or more


class FinishedRun:
    """A run of two rounds. Its model is loaded once, for all inputs."""

    def __init__(self, output: Path) -> None:
        self._run = build(RunConfig(**RUN_SETTINGS, output=str(output)))
        self._initial_adapter = self._run.policy.adapter_state()
        self.folder = run_rounds(self._run).folder

    def resume_copy(self, folder: Path) -> torch.Tensor:
        """Train a third round in a copy of the run folder, and return the flattened LoRA."""
        self._run.policy.load_adapter(self._initial_adapter)
        config = self._run.config.model_copy(update={"output": str(folder.parent), "rounds": 3})
        run_rounds(replace(self._run, config=config), resume=True)
        adapter = self._run.policy.adapter_state()
        return torch.cat([adapter[name].flatten() for name in sorted(adapter)])


@pytest.fixture(scope="module")
def run(tmp_path_factory) -> FinishedRun:
    return FinishedRun(tmp_path_factory.mktemp("finished"))


@pytest.fixture(scope="module")
def resumed_lora(run, tmp_path_factory) -> torch.Tensor:
    return run.resume_copy(shutil.copytree(run.folder, tmp_path_factory.mktemp("intact") / "run"))


def corrupt_one_file(data: st.DataObject, folder: Path) -> None:
    files = sorted(path for path in folder.rglob("*") if path.is_file())
    names = [str(path.relative_to(folder)) for path in files]
    if data.draw(st.booleans(), label="edit a text file"):
        text_names = [name for name in names if name.endswith((".yaml", ".json", ".jsonl"))]
        file = folder / data.draw(st.sampled_from(text_names), label="file")
        content = file.read_bytes()
        file.write_bytes(data.draw(splices(content)).apply(content))
    else:
        file = folder / data.draw(st.sampled_from(names), label="file")
        corruption = data.draw(st.sampled_from(CORRUPTIONS), label="corruption")
        corrupt_file(data.draw(st.randoms(note_method_calls=True)), file, files, corruption)


def check_command(command: str, *arguments: object) -> None:
    """Check that a command succeeds, or ends with an error of one short line."""
    result = run_cli(command, *arguments)
    event(f"exit code of {command}", result.code)
    if result.code != 0:
        last_line = result.err.strip().split("\n")[-1]
        assert last_line.startswith("raftdiff: "), result.err
        assert_short_line(last_line)


@settings(max_examples=settings().max_examples // 2)  # each input writes a report
@given(data=st.data())
def test_corrupt_run_is_shown_or_rejected(run, data):
    with temporary_folder() as output:
        folder = shutil.copytree(run.folder, output / "run")
        corrupt_one_file(data, folder)
        with allow_clear_error():
            run = RunIndex(output).open("run")
            render_details(run, run.result, is_training=False)
        check_command("report", folder)
        check_command("export", folder, "--round=1")


@settings(max_examples=settings().max_examples // 5)  # each input trains a round
@given(data=st.data())
def test_corrupt_run_resumes_to_same_lora_or_is_rejected(run, resumed_lora, data):
    with temporary_folder() as output, allow_clear_error():
        folder = shutil.copytree(run.folder, output / "run")
        corrupt_one_file(data, folder)
        difference = run.resume_copy(folder) - resumed_lora
        assert difference.norm() / resumed_lora.norm() < MAX_RELATIVE_ERROR
