"""What an installation holds: every package, every data file, every library that the code imports."""

from __future__ import annotations

import ast
import os
import pkgutil
import re
import shutil
import subprocess
import sys
import tarfile
import tomllib
import zipfile
from importlib import metadata
from pathlib import Path

import diffusers
import pytest
import yaml
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name
from packaging.version import Version

import raftdiff

ROOT = Path(__file__).resolve().parents[2]
PYPROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())
PROJECT, SETUPTOOLS = PYPROJECT["project"], PYPROJECT["tool"]["setuptools"]
FOLDERS = {"raftdiff": "raftdiff", **{f"raftdiff.{name}": name for name in ("pipelines", "reward_models", "app")}}

# Where a library is imported under another name than it is installed by.
DISTRIBUTIONS = {"PIL": "pillow", "yaml": "pyyaml", "open_clip": "open-clip-torch"}

DEVELOPMENT_EXTRAS = ("test", "browser", "lint", "docs", "dev")


def find_package_folders() -> dict[str, Path]:
    """Every folder with Python files below the four top-level ones, by the name it is imported under."""
    found = {}
    for package, folder in FOLDERS.items():
        for parent in {path.parent for path in (ROOT / folder).rglob("*.py")}:
            found[".".join([package, *parent.relative_to(ROOT / folder).parts])] = parent
    return found


def find_data_files() -> set[Path]:
    return {
        path
        for folder in FOLDERS.values()
        for path in (ROOT / folder).rglob("*")
        if path.is_file() and path.suffix not in {".py", ".pyc"} and not path.name.startswith(".")
    }


def find_packaged_data() -> set[Path]:
    folders = find_package_folders()
    return {
        path
        for package, patterns in SETUPTOOLS["package-data"].items()
        for pattern in patterns
        for path in folders[package].glob(pattern)
        if path.is_file() and not path.name.startswith(".")
    }


def read_requirements() -> dict[str, list[Requirement]]:
    """Dependencies by extra; "" is what every installation has."""
    groups = {"": PROJECT["dependencies"], **PROJECT["optional-dependencies"]}
    return {extra: expand_extras(lines) for extra, lines in groups.items()}


def expand_extras(lines: list[str]) -> list[Requirement]:
    """Parse requirements, and replace each `raftdiff[extra]` with the requirements of that extra."""
    expanded = []
    for requirement in map(Requirement, lines):
        if requirement.name != "raftdiff":
            expanded.append(requirement)
            continue
        for extra in requirement.extras:
            expanded += expand_extras(PROJECT["optional-dependencies"][extra])
    return expanded


def read_pins() -> dict[str, str]:
    lines = [line for line in (ROOT / "constraints.txt").read_text().splitlines() if not line.startswith("#")]
    return {canonicalize_name(name): version for name, _, version in (line.partition("==") for line in lines)}


def find_imported_libraries(source: str) -> tuple[set[str], set[str]]:
    """The top-level names of other people's libraries imported in `source`: when it loads, and at any time."""
    tree = ast.parse(source)
    inside = {
        child
        for node in ast.walk(tree)
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) or _is_type_checking(node)
        for child in ast.walk(node)
    }
    at_load, ever = set(), set()
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            names = {alias.name.partition(".")[0] for alias in node.names}
        elif isinstance(node, ast.ImportFrom) and node.level == 0 and node.module:
            names = {node.module.partition(".")[0]}
        else:
            continue
        names -= {"raftdiff", "tools", *sys.stdlib_module_names}
        ever |= names
        if node not in inside:
            at_load |= names
    return at_load, ever


def _is_type_checking(node: ast.AST) -> bool:
    return isinstance(node, ast.If) and isinstance(node.test, ast.Name) and node.test.id == "TYPE_CHECKING"


def get_distribution(library: str) -> str:
    return canonicalize_name(DISTRIBUTIONS.get(library, library))


def test_package_list_matches_source_folders():
    assert sorted(find_package_folders()) == sorted(SETUPTOOLS["packages"])
    assert [str(path) for path in find_package_folders().values() if not (path / "__init__.py").is_file()] == []


def test_every_data_file_is_packaged():
    assert sorted(map(str, find_data_files() - find_packaged_data())) == []


@pytest.mark.parametrize(
    "needed", ["raftdiff/py.typed", "raftdiff/shapes/weights", "raftdiff/presets", "raftdiff/reporting/templates"]
)
def test_runtime_assets_are_packaged(needed):
    assert any(path.is_relative_to(ROOT / needed) for path in find_packaged_data()), f"nothing of {needed} is packaged"


def run_python(*arguments: str, folder: Path, **environment: str) -> str:
    """Run Python in a folder, and return what it prints."""
    command, variables = [sys.executable, *arguments], os.environ | environment
    return subprocess.run(command, cwd=folder, env=variables, check=True, capture_output=True, text=True).stdout


@pytest.fixture(scope="module")
def wheel(tmp_path_factory):
    """A wheel that was built from the source distribution, as pip builds it."""
    checkout = tmp_path_factory.mktemp("checkout")
    for folder in FOLDERS.values():
        shutil.copytree(ROOT / folder, checkout / folder, ignore=shutil.ignore_patterns("__pycache__", ".*"))
    for name in ("pyproject.toml", "README.md", "LICENSE"):
        shutil.copy(ROOT / name, checkout / name)
    run_python("-c", "from setuptools.build_meta import build_sdist; build_sdist('.')", folder=checkout)
    (sdist,) = checkout.glob("*.tar.gz")
    with tarfile.open(sdist) as archive:
        archive.extractall(checkout, filter="data")
    source = checkout / sdist.name.removesuffix(".tar.gz")
    run_python("-c", "from setuptools.build_meta import build_wheel; build_wheel('.')", folder=source)
    (wheel,) = source.glob("*.whl")
    return wheel


@pytest.mark.slow
def test_wheel_has_one_top_level_package(wheel):
    with zipfile.ZipFile(wheel) as archive:
        held = {name for name in archive.namelist() if ".dist-info/" not in name}
    data = find_data_files()
    expected = {
        f"{package.replace('.', '/')}/{path.relative_to(ROOT / folder).as_posix()}"
        for package, folder in FOLDERS.items()
        for path in (ROOT / folder).rglob("*")
        if path in data or path.suffix == ".py"
    }
    assert held == expected
    assert wheel.name.startswith(f"raftdiff-{raftdiff.__version__}-")


@pytest.mark.slow
def test_wheel_works_outside_checkout(wheel, tmp_path):
    site = tmp_path / "site"
    with zipfile.ZipFile(wheel) as archive:
        archive.extractall(site)
    code = (
        "import raftdiff, raftdiff.pipelines, raftdiff.reward_models, raftdiff.app; "
        "from raftdiff.cli.main import main; "
        "print(raftdiff.__file__, raftdiff.pipelines.__file__, raftdiff.app.__file__, "
        "raftdiff.model_path('shapes', 'pipeline'), sep='\\n'); "
        "main(['show-config', '--preset', 'demo'])"
    )
    *paths, config = run_python("-c", code, folder=tmp_path, PYTHONPATH=str(site)).split("\n", 4)
    assert all(Path(path).is_relative_to(site) and Path(path).exists() for path in paths)
    assert config.startswith("name: demo")


def test_pins_have_versions_and_no_urls():
    lines = [line for line in (ROOT / "constraints.txt").read_text().splitlines() if not line.startswith("#")]
    assert [line for line in lines if not re.fullmatch(r"[A-Za-z0-9._-]+==[0-9][0-9a-z.]*", line)] == []
    assert len(read_pins()) == len(lines)


def test_core_and_test_dependencies_are_pinned_within_bounds():
    pinned = read_pins()
    for requirement in (*read_requirements()[""], *read_requirements()["dev"]):
        name = canonicalize_name(requirement.name)
        if name == "setuptools":  # the build backend, which pip fetches apart from the constraints
            continue
        if requirement.marker and not requirement.marker.evaluate({"sys_platform": "linux"}):  # the pins are Linux's
            continue
        assert name in pinned, f"constraints.txt lacks {name}"
        assert requirement.specifier.contains(pinned[name]), f"{requirement} excludes {name}=={pinned[name]}"


def test_only_xformers_extra_has_upper_bounds():
    groups = read_requirements()
    bounded = {r for group in groups.values() for r in group if {s.operator for s in r.specifier} != {">="}}
    assert bounded == {r for r in groups["xformers"] if "win32" not in str(r.marker)}


@pytest.mark.parametrize(
    ("extra", "name", "version"),
    [("xformers", "xformers", "0.0.36"), ("xformers", "diffusers", "0.46.0"), ("s3", "s3fs", "0.4.2")],
)
def test_extras_exclude_releases_that_do_not_work(extra, name, version):
    assert not find_requirement(extra, name, "linux").specifier.contains(version)


def test_xformers_extra_keeps_the_release_that_runs_on_windows():
    assert find_requirement("xformers", "xformers", "win32").specifier.contains("0.0.36")


def find_requirement(extra, name, platform):
    named = [r for r in read_requirements()[extra] if r.name == name]
    (requirement,) = [r for r in named if not r.marker or r.marker.evaluate({"sys_platform": platform})]
    return requirement


def test_auto_pipelines_import_with_pinned_versions():
    if Version(metadata.version("torch")).public != read_pins()["torch"]:
        pytest.skip("torch is not the pinned version")
    for name in ("AutoPipelineForText2Image", "AutoPipelineForImage2Image", "AutoPipelineForInpainting"):
        assert getattr(diffusers, name).__module__ == "diffusers.pipelines.auto_pipeline"


def test_changelog_and_citation_match_version_and_date():
    changelog, citation = (ROOT / "CHANGELOG.md").read_text(), yaml.safe_load((ROOT / "CITATION.cff").read_text())
    newest = re.findall(r"^## (\S+) - (\S+)$", changelog, re.MULTILINE)[0]
    assert newest == (raftdiff.__version__, str(citation["date-released"]))
    assert citation["version"] == raftdiff.__version__


@pytest.mark.integration
def test_imported_libraries_are_declared():
    for_users = [group for extra, group in read_requirements().items() if extra not in DEVELOPMENT_EXTRAS]
    declared = {canonicalize_name(requirement.name) for group in for_users for requirement in group}
    undeclared = {
        f"{path.relative_to(ROOT)} imports {library}"
        for folder in (*FOLDERS.values(), "tools")
        for path in (ROOT / folder).rglob("*.py")
        if path.parent != ROOT / "tools" / "docs"  # these need the extras for development
        for library in find_imported_libraries(path.read_text())[1]
        if get_distribution(library) not in declared
    }
    assert sorted(undeclared) == []


def test_core_imports_without_extras():
    always = {canonicalize_name(requirement.name) for requirement in read_requirements()[""]}
    at_load = {
        f"{path.relative_to(ROOT)} imports {library} at its top"
        for path in (ROOT / "raftdiff").glob("*.py")
        for library in find_imported_libraries(path.read_text())[0]
        if get_distribution(library) not in always
    }
    assert sorted(at_load) == []


@pytest.mark.parametrize("name", raftdiff.__all__)
def test_public_names_load(name):
    assert getattr(raftdiff, name) is not None
    assert name in dir(raftdiff)


def test_reference_documents_only_public_names():
    page = (ROOT / "docs" / "reference.md").read_text(encoding="utf-8")
    paths = re.findall(r"^::: (\S+)", page, re.MULTILINE)
    assert paths
    for path in paths:
        assert getattr(raftdiff, path.rpartition(".")[2]) is pkgutil.resolve_name(path)
    for name in re.findall(r"`raftdiff\.(?!NAME)(\w+)", page):
        assert name in raftdiff.__all__


def test_unknown_public_name_is_rejected():
    with pytest.raises(AttributeError, match="attribute Rafft"):
        raftdiff.Rafft  # noqa: B018
