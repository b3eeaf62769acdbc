"""Names resolve to plugins lazily, and an error about a name says what to write instead."""

from __future__ import annotations

import re
import subprocess
import sys
from collections.abc import Iterator
from importlib import metadata
from pathlib import Path
from typing import Literal
from unittest.mock import Mock

import pytest
import torch

from raftdiff.core.errors import ConfigError, MissingExtraError
from raftdiff.core.registry import ALGORITHMS, POLICIES, REWARDS, Registry, validate_options
from raftdiff.core.suggestions import suggest_name


@pytest.fixture
def other_package(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """Another package as pip installs it: a module with plugins, and an entry point to one of them."""
    module = "package_with_a_reward"
    (tmp_path / f"{module}.py").write_text(
        'class Loudness:\n    """How loud an image is.\n\n    More."""\n\nvalue = 3\n'
    )
    (tmp_path / f"{module}_broken.py").write_text("import a_package_that_nobody_has.part\n")
    info = tmp_path / f"{module}-1.0.dist-info"
    info.mkdir()
    (info / "METADATA").write_text(f"Metadata-Version: 2.1\nName: {module}\nVersion: 1.0\n")
    (info / "entry_points.txt").write_text(
        f"[raftdiff.rewards]\nloudness = {module}:Loudness\nclip = {module}:Loudness\nbroken = {module}_broken:Plugin\n"
    )
    monkeypatch.syspath_prepend(str(tmp_path))
    yield module
    for name in (module, f"{module}_broken"):
        sys.modules.pop(name, None)


@pytest.mark.parametrize(
    ("registry", "name"),
    [(registry, name) for registry in (REWARDS, ALGORITHMS, POLICIES) for name in registry.names()],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_plugins_are_classes_with_descriptions(registry: Registry, name: str):
    assert registry.load(name).__name__[0].isupper()
    assert registry.describe(name)


@pytest.mark.parametrize(
    ("registry", "pages"), [(REWARDS, ["rewards"]), (ALGORITHMS, ["algorithms", "language-models"])]
)
def test_rewards_and_algorithms_are_documented(registry: Registry, pages: list[str]):
    text = "".join((Path(__file__).parents[2] / "docs" / f"{page}.md").read_text(encoding="utf-8") for page in pages)
    assert [name for name in registry.names() if f"`{name}`" not in text] == []


def test_listing_imports_no_plugin():
    code = (
        "import sys; from raftdiff.core.registry import *; "
        "print(REWARDS.names(), ALGORITHMS.names(), POLICIES.names()); "
        "assert 'torch' not in sys.modules and 'diffusers' not in sys.modules"
    )
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    assert "'shapes-oracle'" in done.stdout and "'raft'" in done.stdout and "'text'" in done.stdout


@pytest.mark.slow
def test_package_import_is_silent():
    done = subprocess.run([sys.executable, "-c", "import raftdiff; raftdiff.load_lora"], capture_output=True, text=True)
    assert (done.returncode, done.stdout, done.stderr) == (0, "", "")


def test_unknown_name_suggests_nearest_and_lists_all():
    with pytest.raises(ConfigError, match=r"unknown reward 'asthetic'; did you mean 'aesthetic'\?.*clip.*jpeg"):
        REWARDS.load("asthetic")


def test_nearest_suggests_nothing_for_distant_name():
    assert suggest_name("zzz", ["clip", "jpeg"]) == ""


CPU = torch.device("cpu")


class Plugin:
    def __init__(self, size: float, *, way: Literal["up", "down"] = "up", device: torch.device = CPU) -> None: ...


def test_options_are_converted_to_parameter_types():
    options = {"size": "1e3", "way": "down", "device": "cpu"}
    read = validate_options(Plugin, options, "the plugin", page="docs/plugin.md")
    assert read == {"size": 1000.0, "way": "down", "device": "cpu"}  # the last one is for the plugin to read


@pytest.mark.parametrize(
    ("options", "line"),
    [
        ({"size": 1, "devise": 0}, "the plugin has no option 'devise'; did you mean 'device'? (it has size, way"),
        ({}, "the plugin needs the option 'size'; see docs/plugin.md"),
        ({"size": 1, "way": "dwn"}, "the plugin: option 'way' is 'dwn'; did you mean 'down'? (choose from up, down)"),
        ({"size": "big"}, "the plugin: option 'size': Input should be a valid number, unable to parse"),
    ],
)
def test_invalid_plugin_options_are_rejected(options: dict, line: str):
    with pytest.raises(ConfigError, match=re.escape(line)):
        validate_options(Plugin, options, "the plugin", page="docs/plugin.md")


def test_choices_of_an_option_may_be_numbers():
    class Signed:
        def __init__(self, sign: Literal[1, -1] = 1) -> None: ...

    with pytest.raises(ConfigError, match=re.escape("option 'sign' is 0 (choose from 1, -1)")):
        validate_options(Signed, {"sign": 0}, "the plugin", page="docs/plugin.md")


def test_custom_code_requires_flag(other_package: str):
    with pytest.raises(ConfigError, match="--allow-code"):
        REWARDS.load(f"{other_package}:Loudness")
    assert other_package not in sys.modules
    assert REWARDS.load(f"{other_package}:Loudness", allow_code=True).__name__ == "Loudness"


def test_installed_packages_are_read_once(other_package: str, monkeypatch: pytest.MonkeyPatch):
    entry_points = Mock(wraps=metadata.entry_points)
    monkeypatch.setattr(metadata, "entry_points", entry_points)
    for _ in range(2):
        assert "loudness" in REWARDS.names()
    assert entry_points.call_count == 1


def test_entry_points_do_not_shadow_built_in_names(other_package: str):
    assert "loudness" in REWARDS.names() and "loudness" not in ALGORITHMS.names()
    assert REWARDS.load("loudness").__module__ == other_package
    assert REWARDS.describe("loudness") == "How loud an image is."
    assert REWARDS.names().count("clip") == 1
    assert Registry("reward", {"clip": "pathlib:Path"}, entry_point_group="raftdiff.rewards").load("clip") is Path


def test_missing_package_error_gives_install_command(other_package: str):
    with pytest.raises(MissingExtraError, match="needs the package.*pip install a-package-that-nobody-has"):
        REWARDS.load("broken")
    assert "pip install" in REWARDS.describe("broken")


@pytest.mark.parametrize(
    ("name", "words"),
    [
        ("no_such_module_at_all:Plugin", "there is no module 'no_such_module_at_all'"),
        ("pathlib.nowhere:Plugin", "there is no module 'pathlib.nowhere'"),
        ("pathlib:Pth", r"has no class or function 'Pth'; did you mean 'Path'\?"),
        ("pathlib:os", "has no class or function 'os'"),
        ("pathlib:", "not of the form file.py:name"),
        ("../pathlib:Path", "not of the form file.py:name"),
        ("nowhere.py:warmth", "there is no file"),
        ("warm.py", "as in warm.py:NAME"),
    ],
)
def test_missing_custom_code_is_rejected(name: str, words: str):
    with pytest.raises(ConfigError, match=words):
        REWARDS.load(name, allow_code=True)


def test_float_option_rejects_nan():
    class Scaled:
        def __init__(self, *, scale: float = 1.0) -> None: ...

    with pytest.raises(ConfigError, match="the plugin: option 'scale' is NaN"):
        validate_options(Scaled, {"scale": float("nan")}, "the plugin", page="docs/plugin.md")


def test_path_options_expand_tilde(tmp_path, monkeypatch):
    class PathPlugin:
        def __init__(self, tokenizer: str | Path | None, pattern: str) -> None: ...

    monkeypatch.setenv("HOME", str(tmp_path))
    options = validate_options(PathPlugin, {"tokenizer": "~/x", "pattern": "~/x"}, "plugin", page="")
    assert options == {"tokenizer": str(tmp_path / "x"), "pattern": "~/x"}


@pytest.mark.parametrize("name", ["clip", "aesthetic", "pickscore", "input-similarity", "text-similarity", "remote"])
def test_reward_rejects_batch_size_of_0(name):
    options = {"batch_size": 0} | ({"base_url": "http://localhost/v1", "reward": "jpeg"} if name == "remote" else {})
    with pytest.raises(ConfigError, match=r"batch_size.* greater than or equal to 1"):
        validate_options(REWARDS.load(name), options, name, page="")


def test_options_of_function_plugin_are_type_checked():
    def make_reward(size: int = 1): ...

    assert validate_options(make_reward, {"size": "2"}, "mine", page="") == {"size": 2}
    with pytest.raises(ConfigError, match="option 'size'"):
        validate_options(make_reward, {"size": "large"}, "mine", page="")


def test_annotations_that_only_type_checkers_resolve_are_skipped():
    def make_reward(size: int = 1, model=None): ...

    make_reward.__annotations__ |= {"model": "NotImported", "return": "NotImported"}
    assert validate_options(make_reward, {"size": "2", "model": "3"}, "mine", page="") == {"size": 2, "model": "3"}
