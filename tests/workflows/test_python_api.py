"""The examples in the docstrings of the workflows run, and print nothing but the results that they show."""

from __future__ import annotations

import doctest
import inspect
import shutil
from contextlib import chdir
from pathlib import Path
from unittest.mock import Mock

import pytest

import raftdiff
from raftdiff.config.loading import load_preset
from raftdiff.config.overrides import override_config
from support.marks import mark_slow

pytestmark = pytest.mark.integration

ROOT = Path(__file__).resolve().parents[2]
WORKFLOWS = [
    line.split()[-1]
    for line in (ROOT / "raftdiff" / "__init__.pyi").read_text().splitlines()
    if line.startswith("from .workflows.") and line.split()[-1].islower()
]


@pytest.fixture(scope="module")
def project(tmp_path_factory) -> Path:
    """A folder with runs/demo, a short run of the demo preset, and runs/jpeg, which has another reward."""
    demo = override_config(
        load_preset("demo").model_copy(update={"rounds": 1, "tracker": "none"}),
        adapter={"rank": 2, "targets": "attention"},
        prompts={"source": str(ROOT / "tests" / "support" / "mixed_prompts.txt"), "per_round": 16},
        sampling={"samples_per_prompt": 4, "num_inference_steps": 3, "rollout_steps": 3, "guidance_scale": 1.0},
        training={"steps": 1, "batch_size": 2},
        evaluation={"prompts": ["an orange circle"], "seeds_per_prompt": 1, "held_out_rewards": []},
    )
    jpeg = demo.model_copy(update={"name": "jpeg", "rewards": [raftdiff.RewardConfig(name="jpeg")]})
    folder = tmp_path_factory.mktemp("project")
    with chdir(folder):
        raftdiff.run_rounds(raftdiff.build(demo))
        raftdiff.run_rounds(raftdiff.build(override_config(jpeg, prompts={"per_round": 1})))
    return folder


@pytest.fixture
def hub(project, tmp_path, monkeypatch) -> Mock:
    """Work in a copy of the project, with a mock of the Hub's client."""
    shutil.copytree(project, tmp_path / "project")
    monkeypatch.chdir(tmp_path / "project")
    hub = Mock(create_repo=Mock(side_effect=lambda repo, **_: f"https://huggingface.co/{repo}"))
    monkeypatch.setattr("huggingface_hub.HfApi.create_repo", hub.create_repo)
    monkeypatch.setattr("huggingface_hub.HfApi.repo_info", Mock(return_value=Mock(private=True)))
    monkeypatch.setattr("huggingface_hub.HfApi.upload_folder", hub.upload_folder)
    return hub


@pytest.mark.parametrize("name", mark_slow(WORKFLOWS, except_for=set(WORKFLOWS) - {"compare_methods"}))
def test_example_runs(name, hub):
    docstring = inspect.getdoc(getattr(raftdiff, name))
    example = doctest.DocTestParser().get_doctest(docstring, {"raftdiff": raftdiff}, name, None, 0)
    results = doctest.DocTestRunner(verbose=False).run(example)
    assert results.attempted > 0
    assert results.failed == 0


@pytest.mark.parametrize("name", WORKFLOWS)
def test_workflow_is_in_api_reference(name):
    assert f"::: {getattr(raftdiff, name).__module__}.{name}\n" in (ROOT / "docs" / "reference.md").read_text()


def test_run_folder_is_not_pushed_in_place_of_its_lora(hub):
    with pytest.raises(raftdiff.ConfigError, match="`lora` folder"):
        raftdiff.push_to_hub("runs/demo", "me/demo")
    hub.create_repo.assert_not_called()


@pytest.mark.parametrize("argument", ["format", "dtype"])
def test_export_rejects_unknown_choices(argument, hub):
    with pytest.raises(raftdiff.ConfigError, match=argument):
        raftdiff.export_lora("runs/demo", **{argument: "other"})


def test_lora_file_refers_to_its_run(hub):
    assert raftdiff.export_lora("runs/demo/lora/pytorch_lora_weights.safetensors") == Path("runs/demo/lora")
