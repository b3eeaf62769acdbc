"""Combinations of packages and hardware that are known not to work, with their fixes."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Literal

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from raftdiff.runtime.xformers_setup import INSTALL_XFORMERS

from .facts import EnvironmentInfo, PackageInfo, find_extras
from .probes import PACKAGES

TOGETHER = "pip install --force-reinstall torch torchvision  (both from the same place, in one command)"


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
    for name in ("raftdiff", *PACKAGES):
        for requirement in facts.requirements(name):
            installed = facts.packages.get(canonicalize_name(requirement.name))
            optional = installed is not None and name == "raftdiff" and canonicalize_name(requirement.name) in PACKAGES
            if not _applies(requirement, optional=optional):
                continue
            if installed is None:
                state, fix = "which is not installed", f"pip install '{requirement.name}{requirement.specifier}'"
            elif requirement.specifier.contains(installed.version, prereleases=True):
                continue
            else:
                state, fix = f"and {installed.version} is installed", _fix_mismatch(name, requirement)
            problem = f"{name} requires {requirement.name}{requirement.specifier}, {state}"
            yield Finding(level="fail", problem=problem, fix=fix)


def _applies(requirement: Requirement, *, optional: bool = False) -> bool:
    """Whether a requirement applies to this system. Requirements of extras apply only if `optional`."""
    names = ["", *find_extras(requirement)] if optional else [""]
    return requirement.marker is None or any(requirement.marker.evaluate({"extra": name}) for name in names)


def _fix_mismatch(name: str, requirement: Requirement) -> str:
    if {name, requirement.name} == {"torch", "torchvision"}:
        return TOGETHER
    if name == "xformers":
        return "pip uninstall xformers  (torch's own attention is the default), or install the one for this torch"
    return f"pip install --upgrade '{requirement.name}{requirement.specifier}'"


def _check_builds(facts: EnvironmentInfo) -> Iterator[Finding]:
    """Find torch and torchvision built for different devices, which pip does not notice."""
    builds = {name: _build(facts.packages[name]) for name in ("torch", "torchvision") if name in facts.packages}
    if len(builds) == 2 and all(builds.values()) and builds["torch"] != builds["torchvision"]:
        versions = " and ".join(f"{name} {facts.packages[name].version}" for name in builds)
        problem = f"{versions} are built for different devices (`operator torchvision::nms does not exist`)"
        yield Finding(level="fail", problem=problem, fix=TOGETHER)


def _build(package: PackageInfo) -> str | None:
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
    gpu, version = facts.nvidia_gpus[0], facts.packages["torch"].version
    if torch.get("cuda") is None:
        problem = f"this machine has a CUDA GPU ({gpu}), and torch {version} is built without CUDA"
        yield Finding(level="fail", problem=problem, fix=TOGETHER)
    else:
        problem = f"this machine has a CUDA GPU ({gpu}), and torch {version} cannot use it"
        fix = f"update the NVIDIA driver to one for CUDA {torch['cuda']}, or install a torch for the driver's CUDA"
        yield Finding(level="fail", problem=problem, fix=fix)


def _check_gpu_kernels(facts: EnvironmentInfo) -> Iterator[Finding]:
    torch = facts.probes.get("torch", {})
    if torch.get("gpus") and "math" not in torch["attention"]:
        gpu, version = torch["gpus"][0], facts.packages["torch"].version
        problem = f"torch {version} cannot compute on {gpu['name']} (compute capability {gpu['capability']})"
        yield Finding(level="fail", problem=problem, fix="install a torch whose build supports this GPU: pytorch.org")


def _check_imports(facts: EnvironmentInfo) -> Iterator[Finding]:
    """Find packages that are installed but cannot be imported. Packages with the same error are one finding."""
    failed: dict[str, list[str]] = {}
    for name, probe in facts.probes.items():
        if "error" in probe:
            failed.setdefault(probe["error"], []).append(name)
    needed = {canonicalize_name(r.name) for r in facts.requirements("raftdiff") if _applies(r)}
    needed.add(canonicalize_name("xformers"))  # diffusers imports it if it is installed
    for error, names in failed.items():
        yield Finding(
            level="fail" if needed & set(names) else "note",
            problem=f"{', '.join(names)} cannot be imported: {error}",
            fix=_fix_import(names, error),
        )


def _fix_import(names: Sequence[str], error: str) -> str:
    if "torchvision" in error or "CUDA major versions" in error:
        return TOGETHER
    if "xformers" in names:
        return "pip uninstall xformers  (diffusers loads no model beside it)"
    if missing := re.search(r"No module named '(\w+)", error):
        return f"pip install {missing[1]}"
    return f"pip install --force-reinstall {names[0]}"


def _check_xformers(facts: EnvironmentInfo) -> Iterator[Finding]:
    if error := facts.probes.get("xformers", {}).get("attention_error"):
        fix = f"{INSTALL_XFORMERS}, or keep model.attention at sdpa"
        yield Finding(level="note", problem=error, fix=fix)
