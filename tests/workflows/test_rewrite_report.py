"""`raftdiff.rewrite_report` and `raftdiff report`, which need only the run folder."""

import shutil
import subprocess
import sys
from dataclasses import replace

import pytest

import raftdiff
from raftdiff.assembly.resolve import resolve
from support.cli import run_cli
from support.tiny_runs import make_three_weights_run, make_tiny_config

pytestmark = pytest.mark.integration


@pytest.fixture
def result(tmp_path):
    """A finished run whose model and reward cannot be built from its configuration."""
    config = resolve(make_tiny_config(tmp_path))
    snippet = f"pipe.load_lora_weights({str(config.folder / 'lora')!r})"
    return raftdiff.run_rounds(replace(make_three_weights_run(config), load_snippet=snippet))


def test_rewritten_report_equals_original(result):
    original = result.report_path.read_text()
    assert "are also training prompts" in original
    result.report_path.unlink()
    rewritten = raftdiff.rewrite_report(str(result.folder))
    assert rewritten.report_path.read_text() == original
    assert rewritten.notes == ()


def test_report_lacks_the_path_of_its_run(result):
    assert str(result.folder.parent) not in result.report_path.read_text()


def test_load_snippet_follows_moved_run(result, tmp_path):
    moved = result.folder.rename(tmp_path / "moved")
    assert raftdiff.rewrite_report(moved).load_snippet == f"pipe.load_lora_weights('{moved / 'lora'}')"


def test_report_of_unfinished_run_warns_of_overlapping_prompts(result):
    shutil.rmtree(result.lora_path)
    assert raftdiff.rewrite_report(result.folder).overlap_warning == result.overlap_warning


def test_report_without_record_names_what_it_leaves_out(result):
    result.config.paths.result.unlink()
    assert "result.json is missing" in run_cli("report", result.folder).out
    assert "Load it in Python" not in result.report_path.read_text()


def test_report_command_imports_no_model_libraries(result):
    code = "import sys; from raftdiff.cli.main import main; assert main() == 0; print(*sys.modules)"
    output = subprocess.check_output([sys.executable, "-c", code, "report", result.folder], text=True)
    assert {"diffusers", "transformers", "peft", "accelerate", "torchvision"} & set(output.split()) == set()
