"""The doctor: from facts to findings, and that collecting facts survives what it looks at."""

from __future__ import annotations

import io
import json
import re
from importlib import metadata

import pytest
from rich.console import Console

from raftdiff.cli.doctor.command import build_environment_table
from raftdiff.cli.doctor.facts import EnvironmentInfo, PackageInfo
from raftdiff.cli.doctor.findings import diagnose
from raftdiff.cli.doctor.probes import PACKAGES, PROBES, get_import_name, probe_packages
from support.cli import run_cli

RAFTDIFF = PackageInfo(
    version="0.1.0",
    requires=(
        "torch>=2.10",
        "torchvision>=0.25",
        "numpy>=2.0",
        'xformers>=0.0.35; sys_platform == "linux" and extra == "xformers"',
        'gradio<7,>=6.20; extra == "app"',
        'tomli>=2; python_version < "3"',
    ),
)
GPU = {"name": "NVIDIA A100", "free": 79 * 10**9, "total": 80 * 10**9, "capability": "8.0", "bf16": True}
ON_CPU = {"cuda": "13.2", "gpus": [], "mps": False, "attention": ["flash", "math"]}
ON_GPU = {"cuda": "13.2", "gpus": [GPU], "mps": False, "attention": ["flash", "math"]}


def make_environment(
    *, torch="2.15.0+cu132", torchvision="0.29.2+cu132", probes=None, nvidia_gpus=(), **others
) -> EnvironmentInfo:
    packages = {
        "raftdiff": RAFTDIFF,
        "torch": PackageInfo(version=torch),
        "torchvision": PackageInfo(version=torchvision, requires=("torch>=2.14.0",)),
        "numpy": PackageInfo(version="2.4.6"),
    }
    return EnvironmentInfo(
        python="3.11.7",
        system="Linux",
        packages={name: p for name, p in (packages | others).items() if p is not None},
        probes={"torch": ON_CPU} | (probes or {}),
        nvidia_gpus=nvidia_gpus,
        memory_total=16 * 10**9,
        memory_free=8 * 10**9,
        disk_free={"/home/me/.cache/huggingface/hub": 50 * 10**9},
    )


def get_only_finding(facts: EnvironmentInfo) -> tuple[str, str, str]:
    (finding,) = diagnose(facts)
    return finding.level, finding.problem, finding.fix


def test_healthy_machine_has_no_findings():
    assert diagnose(make_environment()) == []
    assert diagnose(make_environment(probes={"torch": ON_GPU}, nvidia_gpus=("NVIDIA A100",))) == []


def test_cpu_torch_with_cuda_torchvision_is_detected():
    level, problem, fix = get_only_finding(make_environment(torch="2.15.0+cpu"))
    assert level == "fail"
    assert "torch 2.15.0+cpu and torchvision 0.29.2+cu132" in problem and "torchvision::nms" in problem
    assert fix.startswith("pip install --force-reinstall torch torchvision")


@pytest.mark.parametrize(
    ("torch", "torchvision", "wrong"),
    [
        ("2.15.0+cu126", "0.29.2+cu132", True),
        ("2.15.0+cu130", "0.29.2+cu132", False),  # minor versions of CUDA go together
        ("2.15.0+cpu", "0.29.2+cpu", False),
        ("2.15.0+rocm6.4", "0.29.2+cu132", True),
        ("2.15.0", "0.29.2+cu132", False),  # built by the user: nothing is known
        ("2.15.0a0+gitabc123", "0.29.2+cu132", False),
    ],
)
def test_builds_are_compared_by_device_and_major_version(torch, torchvision, wrong):
    assert bool(diagnose(make_environment(torch=torch, torchvision=torchvision))) == wrong


def test_failures_with_one_cause_are_one_finding():
    error = {"error": "RuntimeError: operator torchvision::nms does not exist"}
    level, problem, fix = get_only_finding(make_environment(probes={"torchvision": error, "open-clip-torch": error}))
    assert level == "fail"
    assert problem == f"torchvision, open-clip-torch cannot be imported: {error['error']}"
    assert "torch torchvision" in fix


def test_optional_packages_do_not_fail_check():
    error = {"error": "ModuleNotFoundError: No module named 'anyio'"}
    level, problem, fix = get_only_finding(
        make_environment(gradio=PackageInfo(version="6.30"), probes={"gradio": error})
    )
    assert (level, fix) == ("note", "pip install anyio")
    assert "gradio cannot be imported" in problem


def test_torchvision_version_conflict_is_detected():
    level, problem, fix = get_only_finding(make_environment(torch="2.13.0+cu130"))
    assert (level, problem) == ("fail", "torchvision requires torch>=2.14.0, and 2.13.0+cu130 is installed")
    assert "torch torchvision" in fix


def test_bound_of_extra_on_needed_package_is_no_conflict():
    raftdiff = PackageInfo(version="0.1.0", requires=("diffusers>=0.42", 'diffusers<0.46; extra == "xformers"'))
    assert diagnose(make_environment(raftdiff=raftdiff, diffusers=PackageInfo(version="0.46.0"))) == []


def test_xformers_version_conflict_is_detected():
    level, problem, fix = get_only_finding(
        make_environment(xformers=PackageInfo(version="0.0.40", requires=("torch==2.10.0",)))
    )
    assert (level, problem) == ("fail", "xformers requires torch==2.10.0, and 2.15.0+cu132 is installed")
    assert fix.startswith("pip uninstall xformers")


def test_dependency_lower_bounds_are_checked():
    level, problem, fix = get_only_finding(make_environment(numpy=PackageInfo(version="1.26.4")))
    assert (level, problem) == ("fail", "raftdiff requires numpy>=2.0, and 1.26.4 is installed")
    assert fix == "pip install --upgrade 'numpy>=2.0'"
    assert get_only_finding(make_environment(numpy=None))[1:] == (
        "raftdiff requires numpy>=2.0, which is not installed",
        "pip install 'numpy>=2.0'",
    )


def test_extras_are_checked_only_if_installed():
    assert "raftdiff requires gradio<7,>=6.20, and 5.0 is installed" in get_only_finding(
        make_environment(gradio=PackageInfo(version="5.0"))
    )
    assert diagnose(make_environment(gradio=PackageInfo(version="6.30"))) == []


def test_unused_gpu_is_detected():
    without = ON_CPU | {"cuda": None}
    builds = {"torch": "2.15.0+cpu", "torchvision": "0.29.2+cpu"}
    _, problem, fix = get_only_finding(
        make_environment(probes={"torch": without}, nvidia_gpus=("NVIDIA A100",), **builds)
    )
    assert problem == "this machine has a CUDA GPU (NVIDIA A100), and torch 2.15.0+cpu is built without CUDA"
    assert fix.startswith("pip install")
    level, problem, fix = get_only_finding(make_environment(nvidia_gpus=("NVIDIA A100",)))
    assert level == "fail" and "cannot use it" in problem and "driver to one for CUDA 13.2" in fix


def test_unsupported_gpu_architecture_is_detected():
    old = ON_GPU | {"gpus": [GPU | {"name": "Tesla K80", "capability": "3.7"}], "attention": []}
    assert (
        "cannot compute on Tesla K80 (compute capability 3.7)"
        in get_only_finding(make_environment(probes={"torch": old}))[1]
    )


def write_xformers(folder, ops: str) -> None:
    """Write a package xformers whose module `ops` has the given code."""
    (folder / "xformers").mkdir()
    (folder / "xformers" / "__init__.py").write_text("__version__ = '0.0.36'")
    (folder / "xformers" / "ops.py").write_text(ops)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("ops", "expected_level", "expected_fix"),
    [("", "note", "pip install 'raftdiff[xformers]'"), ("raise ImportError('mismatch')", "fail", "pip uninstall")],
    ids=["no-attention", "import-error"],
)
def test_broken_xformers_is_found(tmp_path, monkeypatch, ops, expected_level, expected_fix):
    write_xformers(tmp_path, ops)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    level, problem, fix = get_only_finding(
        make_environment(xformers=PackageInfo(version="0.0.36"), probes=probe_packages(["xformers"]))
    )
    assert level == expected_level
    assert "xformers" in problem
    assert fix.startswith(expected_fix)


@pytest.mark.integration
def test_crashing_import_does_not_hide_other_packages(tmp_path, monkeypatch):
    (tmp_path / "flash_attn.py").write_text("print('hello from flash_attn')")
    (tmp_path / "bitsandbytes.py").write_text("import os; os.abort()")
    (tmp_path / "gradio.py").write_text(
        "try:\n    1 / 0\nexcept ArithmeticError as e:\n    raise ImportError('x') from e"
    )
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    assert probe_packages(["flash-attn", "bitsandbytes", "gradio", "huggingface_hub"]) == {
        "flash-attn": {},
        "bitsandbytes": {"error": "the process ended with code -6"},
        "gradio": {"error": "ZeroDivisionError: division by zero"},
        "huggingface_hub": {"offline": True, "cache": probe_packages(["huggingface_hub"])["huggingface_hub"]["cache"]},
    }


def test_table_shows_install_hints_and_gpu_features():
    shown = io.StringIO()
    Console(file=shown, width=160).print(build_environment_table(make_environment(probes={"torch": ON_GPU})))
    lines = {line.split()[0]: " ".join(line.split()) for line in shown.getvalue().splitlines()}
    assert lines["gradio"] == "gradio absent pip install 'raftdiff[app]'"
    assert lines["wandb"] == "wandb absent not needed"  # by this raftdiff
    assert lines["GPU"] == "GPU 0 NVIDIA A100 79.0 GB of 80.0 GB free, compute capability 8.0, bf16"
    assert lines["disk"] == "disk 50.0 GB free /home/me/.cache/huggingface/hub"


@pytest.mark.slow
def test_current_machine_passes_without_leaking_secrets(monkeypatch):
    monkeypatch.setenv("HF_TOKEN", "hf_thisIsSecret")
    monkeypatch.setenv("WANDB_API_KEY", "thisIsSecretToo")
    output = run_cli("doctor", "--json")
    assert (output.code, output.err) == (0, "")
    assert "Secret" not in output.out
    described = json.loads(output.out)
    assert described["packages"]["torch"].startswith(metadata.version("torch"))
    assert described["probes"]["torchvision"] == {}  # it is imported, and its operators are there
    assert "math" in described["probes"]["torch"]["attention"]
    assert [finding for finding in described["findings"] if finding["level"] == "fail"] == []


@pytest.mark.integration
def test_command_fails_with_remedy(tmp_path, monkeypatch):
    error = "operator torchvision::nms does not exist"
    # Empty modules import in no time, and need no torchvision. An empty flash_attn would break xformers.
    for name in set(PACKAGES) - set(PROBES) - {"flash-attn"}:
        (tmp_path / f"{get_import_name(name)}.py").touch()
    (tmp_path / "torchvision.py").write_text(f"raise RuntimeError({error!r})")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    output = run_cli("doctor")
    assert output.code == 1
    assert re.search(rf"fail: torchvision.* cannot be imported: RuntimeError: {error}\n  fix: pip install", output.out)
    assert output.err.startswith("raftdiff: problems found: 1")
