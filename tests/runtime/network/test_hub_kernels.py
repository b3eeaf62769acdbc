"""No library loads a kernel from the Hub while raftdiff runs, unless the user opts in."""

from __future__ import annotations

import json
import subprocess
import sys
from types import ModuleType

import pytest

from raftdiff.runtime.network.hub_kernels import OPT_IN_VARIABLES, block_hub_kernels
from support.align import align
from support.cli import run_cli
from support.tiny_runs import PROMPTS, make_tiny_pipeline, redness
from support.tiny_text import make_tiny_language_model

kernels = pytest.importorskip("kernels")
loader = pytest.importorskip("kernels._internals.load")


@pytest.fixture
def requests(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The repositories that `kernels` was about to download."""
    repo_ids = []

    def record(*, kernel, **kwargs):
        repo_ids.append(kernel.repo_id)
        raise FileNotFoundError(kernel.repo_id)

    monkeypatch.setattr(loader, "get_kernel_with_resolver", record)
    for name in OPT_IN_VARIABLES:
        monkeypatch.delenv(name, raising=False)
    return repo_ids


def kernelize_for_gpu() -> None:
    """Do what `from_pretrained` and `train` of transformers do to a model on a GPU."""
    make_tiny_language_model().transformer.set_use_kernels(True, device_map={"": "cuda:0"})


def align_with_kernelizing_reward(tmp_path) -> None:
    def reward(images, prompts):
        kernelize_for_gpu()
        return redness(images, prompts)

    align(
        make_tiny_pipeline(),
        PROMPTS[:1],
        reward,
        rounds=1,
        output=str(tmp_path),
        tracker="none",
        progress=False,
        sampling={"samples_per_prompt": 2, "num_inference_steps": 1},
        training={"steps": 1},
        evaluation={"seeds_per_prompt": 1},
    )


@pytest.fixture
def gpu_capability(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("torch.cuda.get_device_capability", lambda device=None: (8, 9))


@pytest.mark.integration
@pytest.mark.usefixtures("gpu_capability")
def test_align_blocks_kernels_only_while_it_runs(tmp_path, requests):
    align_with_kernelizing_reward(tmp_path)
    assert requests == []

    kernelize_for_gpu()
    assert requests


@pytest.mark.integration
@pytest.mark.usefixtures("gpu_capability")
@pytest.mark.parametrize("variable", ["USE_HUB_KERNELS", "DIFFUSERS_TRUST_REMOTE_KERNELS"])
def test_user_can_opt_in(tmp_path, requests, monkeypatch, variable):
    monkeypatch.setenv(variable, "true")
    align_with_kernelizing_reward(tmp_path)
    assert requests


@pytest.mark.usefixtures("requests")
def test_reference_imported_between_two_calls_is_blocked(monkeypatch):
    library = ModuleType("library")
    monkeypatch.setitem(sys.modules, "library", library)
    with block_hub_kernels():
        pass
    library.load_kernel = kernels.get_kernel

    with block_hub_kernels(), pytest.raises(FileNotFoundError, match="USE_HUB_KERNELS"):
        library.load_kernel("kernels-community/activation", version=1)
    assert library.load_kernel is kernels.get_kernel


def test_command_rejects_kernel_named_by_model_config(tmp_path, requests):
    model = make_tiny_language_model()
    model.transformer.save_pretrained(tmp_path / "model")
    model.tokenizer.save_pretrained(tmp_path / "model")
    config_path = tmp_path / "model" / "config.json"
    config = json.loads(config_path.read_text())
    config["attn_implementation"] = "kernels-community/flash-attn2"
    config_path.write_text(json.dumps(config))

    result = run_cli(
        "sample",
        "--modality",
        "text",
        "--prompts",
        "a b",
        "--model",
        tmp_path / "model",
        "--output",
        tmp_path / "samples",
    )

    assert requests == []
    assert "USE_HUB_KERNELS" in result.err


IMPORT_SCRIPT = """
import sys

import kernels


class Finder:
    def find_spec(self, name, *args):
        if name == "bitsandbytes.backends.cpu.ops":
            print("allowed" if kernels.get_kernel.__module__.startswith("kernels") else "blocked")


sys.meta_path.insert(0, Finder())
from raftdiff import align
"""


@pytest.mark.slow
@pytest.mark.usefixtures("requests")
def test_importing_align_blocks_kernel_of_bitsandbytes():
    pytest.importorskip("bitsandbytes")
    result = subprocess.run([sys.executable, "-c", IMPORT_SCRIPT], capture_output=True, text=True, check=True)
    assert set(result.stdout.split()) == {"blocked"}
