"""Combinations of packages and hardware that are known not to work, with their fixes."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Literal

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from raftdiff.core.commands import format_pip_install
from raftdiff.runtime.devices.xformers_setup import INSTALL_XFORMERS

from .facts import EnvironmentInfo, PackageInfo, find_extras
from .probes import PACKAGES

REINSTALL_TORCH = "pip install --force-reinstall torch torchvision  (both from the same place, in one command)"
INSTALL_CUDA_TORCH = (  # PyPI's torch for Windows has no CUDA
    "pip install --force-reinstall torch torchvision --index-url https://download.pytorch.org/whl/cu132"
)


@dataclass(frozen=True, kw_only=True)
class Finding:
    """A problem, and how to fix it."""

    level: Literal["fail", "note"]
    """A note is about an optional package."""
    problem: str
    fix: str


def diagnose(facts: EnvironmentInfo) -> list[Finding]:
    """List all known problems. If none of them is a `fail`, raftdiff should run."""
    checks = (
        _check_requirements,
        _check_builds,
        _check_gpu_use,
        _check_gpu_kernels,
        _check_imports,
        _check_xformers,
    )
    return [finding for check in checks for finding in check(facts)]


def _check_requirements(facts: EnvironmentInfo) -> Iterator[Finding]:
    """Find packages whose version raftdiff, or one of PACKAGES, does not accept."""
    if "raftdiff" not in facts.packages:
        problem = "raftdiff is not installed, so its requirements are not known"
        yield Finding(level="fail", problem=problem, fix="pip install -e .  (in the checkout)")
    optional_packages = set(PACKAGES) - _list_needed_packages(facts)
    for name in ("raftdiff", *PACKAGES):
        for requirement in facts.requirements(name):
            required_name = canonicalize_name(requirement.name)
            installed = facts.packages.get(required_name)
            # The version of an optional package matters once it is installed.
            include_extras = name == "raftdiff" and installed is not None and required_name in optional_packages
            if not _applies(requirement, include_extras=include_extras):
                continue
            if installed is None:
                state = "which is not installed"
                fix = format_pip_install(f"{requirement.name}{requirement.specifier}")
            elif requirement.specifier.contains(installed.version, prereleases=True):
                continue
            else:
                state = f"and {installed.version} is installed"
                fix = _suggest_version_fix(name, requirement)
            problem = f"{name} requires {requirement.name}{requirement.specifier}, {state}"
            yield Finding(level="fail", problem=problem, fix=fix)


def _list_needed_packages(facts: EnvironmentInfo) -> set[str]:
    """Return the names of the packages that raftdiff requires without extras."""
    return {canonicalize_name(requirement.name) for requirement in filter(_applies, facts.requirements("raftdiff"))}


def _applies(requirement: Requirement, *, include_extras: bool = False) -> bool:
    """Return True if the environment markers of a requirement match this system."""
    names = ["", *find_extras(requirement)] if include_extras else [""]
    return requirement.marker is None or any(requirement.marker.evaluate({"extra": name}) for name in names)


def _suggest_version_fix(name: str, requirement: Requirement) -> str:
    if {name, requirement.name} == {"torch", "torchvision"}:
        return REINSTALL_TORCH
    if name == "xformers":
        return "pip uninstall xformers  (torch's own attention is the default), or install the one for this torch"
    return format_pip_install("--upgrade", f"{requirement.name}{requirement.specifier}")


def _check_builds(facts: EnvironmentInfo) -> Iterator[Finding]:
    """Find torch and torchvision built for different devices, which pip does not notice."""
    builds = {
        name: _parse_build_target(facts.packages[name]) for name in ("torch", "torchvision") if name in facts.packages
    }
    if len(builds) == 2 and all(builds.values()) and builds["torch"] != builds["torchvision"]:
        versions = " and ".join(f"{name} {facts.packages[name].version}" for name in builds)
        problem = f"{versions} are built for different devices (`operator torchvision::nms does not exist`)"
        yield Finding(level="fail", problem=problem, fix=REINSTALL_TORCH)


def _parse_build_target(package: PackageInfo) -> str | None:
    """Read the device from the local part of a version: `cpu`, `cuda 13`, `rocm 6` or `xpu`. None if it has none."""
    local = package.version.partition("+")[2]
    if match := re.match(r"cu(\d+)\d$", local):
        return f"cuda {match[1]}"
    if match := re.match(r"rocm(\d+)", local):
        return f"rocm {match[1]}"
    return local if local in ("cpu", "xpu") else None


def _check_gpu_use(facts: EnvironmentInfo) -> Iterator[Finding]:
    torch = facts.probes.get("torch", {})
    if not facts.nvidia_gpus or "error" in torch or torch.get("gpus") or "torch" not in facts.packages:
        return
    gpu = facts.nvidia_gpus[0]
    version = facts.packages["torch"].version
    if torch.get("cuda") is None:
        problem = f"this machine has a CUDA GPU ({gpu}), and torch {version} is built without CUDA"
        fix = INSTALL_CUDA_TORCH if facts.system.startswith("Windows") else REINSTALL_TORCH
        yield Finding(level="fail", problem=problem, fix=fix)
    else:
        problem = f"this machine has a CUDA GPU ({gpu}), and torch {version} cannot use it"
        fix = f"update the NVIDIA driver to one for CUDA {torch['cuda']}, or install a torch for the driver's CUDA"
        yield Finding(level="fail", problem=problem, fix=fix)


def _check_gpu_kernels(facts: EnvironmentInfo) -> Iterator[Finding]:
    torch = facts.probes.get("torch", {})
    if torch.get("gpus") and "math" not in torch["attention"]:
        gpu = torch["gpus"][0]
        version = facts.packages["torch"].version
        problem = f"torch {version} cannot compute on {gpu['name']} (compute capability {gpu['capability']})"
        yield Finding(level="fail", problem=problem, fix="install a torch whose build supports this GPU: pytorch.org")


def _check_imports(facts: EnvironmentInfo) -> Iterator[Finding]:
    """Find packages that are installed but cannot be imported. Packages with the same error are one finding."""
    names_by_error: dict[str, list[str]] = {}
    for name, probe in facts.probes.items():
        if "error" in probe:
            names_by_error.setdefault(probe["error"], []).append(name)
    needed = _list_needed_packages(facts) | {"xformers"}  # diffusers imports it if it is installed
    for error, names in names_by_error.items():
        yield Finding(
            level="fail" if needed & set(names) else "note",
            problem=f"{', '.join(names)} cannot be imported: {error}",
            fix=_suggest_import_fix(names, error),
        )


def _suggest_import_fix(names: Sequence[str], error: str) -> str:
    if "torchvision" in error or "CUDA major versions" in error:
        return REINSTALL_TORCH
    if "xformers" in names:
        return "pip uninstall xformers  (diffusers loads no model beside it)"
    if missing := re.search(r"No module named '(\w+)", error):
        return format_pip_install(missing[1])
    return format_pip_install("--force-reinstall", names[0])


def _check_xformers(facts: EnvironmentInfo) -> Iterator[Finding]:
    if error := facts.probes.get("xformers", {}).get("attention_error"):
        fix = f"{INSTALL_XFORMERS}, or keep model.attention at sdpa"
        yield Finding(level="note", problem=error, fix=fix)
