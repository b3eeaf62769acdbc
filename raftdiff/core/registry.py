"""The registries of plugins (rewards, algorithms, judges, policies, prompts, models), and validation of their options.

A plugin is imported on first use. To add one, write one file and add one line to a table below. Another package adds
one with an entry point:

    [project.entry-points."raftdiff.rewards"]
    my-reward = "my_package.rewards:MyReward"
"""

from __future__ import annotations

import ast
import hashlib
import importlib
import inspect
import math
import os
import re
import sys
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import is_dataclass
from functools import cache
from importlib import metadata
from importlib.util import find_spec
from pathlib import Path
from types import ModuleType, SimpleNamespace
from typing import Any, Literal, TypeVar, cast, get_args, get_origin, get_type_hints

from .commands import format_pip_install
from .errors import ConfigError, MissingExtraError, short_repr, truncate
from .suggestions import check_choice, suggest_name

_ValueT = TypeVar("_ValueT")


def validate_options(
    plugin: Callable[..., object], options: Mapping[str, object], where: str, *, page: str, allow_missing: bool = False
) -> dict[str, object]:
    """Validate the options of a plugin against its signature.

    Returns:
        The options, each converted to the type of its parameter. `~` is expanded where that type includes `Path`.

    Raises:
        ConfigError: an option is unknown, missing, NaN or of the wrong type.
    """
    parameters = inspect.signature(plugin).parameters
    takes_kwargs = any(parameter.kind is parameter.VAR_KEYWORD for parameter in parameters.values())
    for name in options:
        if name not in parameters and not takes_kwargs:
            available = ", ".join(parameters) or "none"
            raise ConfigError(f"{where} has no option {name!r}{suggest_name(name, parameters)} (it has {available})")
    for name, parameter in parameters.items():
        is_required = parameter.default is parameter.empty and parameter.kind is not parameter.VAR_KEYWORD
        if is_required and name not in options and not allow_missing:
            raise ConfigError(f"{where} needs the option {name!r}; see {page}")

    hints = _get_option_types(plugin)
    converted = {
        name: validate_type(value, hints.get(name, object), f"{where}: option {name!r}", show_location=False)
        for name, value in options.items()
    }
    for name, value in converted.items():
        if isinstance(value, float) and math.isnan(value):  # pydantic accepts NaN for a plain `float`
            raise ConfigError(f"{where}: option {name!r} is NaN; give a number")
        if isinstance(value, str) and Path in get_args(hints.get(name)):
            converted[name] = os.path.expanduser(value)
    return converted


def _get_option_types(plugin: Callable[..., object]) -> dict[str, Any]:
    """Return the types of a plugin's parameters, except those that are imported only under `TYPE_CHECKING`."""
    if is_dataclass(plugin):
        return get_type_hints(plugin, include_extras=True)
    function = inspect.unwrap(plugin.__init__ if inspect.isclass(plugin) else plugin)
    namespace = getattr(function, "__globals__", {})
    hints: dict[str, Any] = {}
    for name, annotation in inspect.get_annotations(function).items():
        with suppress(NameError):
            hints |= get_type_hints(SimpleNamespace(__annotations__={name: annotation}), namespace, include_extras=True)
    return hints


def validate_type(value: object, hint: type[_ValueT], where: str, *, show_location: bool = True) -> _ValueT:
    """Convert a value to a type with pydantic.

    Args:
        value: the value to convert.
        hint: the type.
        where: the name of the value in error messages.
        show_location: append the dotted path of the invalid item to `where`, as in `include.0.count`.

    Returns:
        The converted value, or `value` itself if pydantic does not support the type.

    Raises:
        ConfigError: the value is not of this type.
    """
    from pydantic import PydanticUserError, TypeAdapter, ValidationError  # imported late, for a fast start

    if get_origin(hint) is Literal:
        check_choice(where, value, hint)
    try:
        return TypeAdapter(hint).validate_python(value)
    except ValidationError as error:
        details = error.errors(include_url=False)[0]
        location = "".join(f".{key}" for key in details["loc"]) if show_location else ""
        message = details["msg"].removeprefix("Value error, ")
        raise ConfigError(f"{where}{location}: {message}, found {short_repr(details['input'])}") from None
    except PydanticUserError:  # an unsupported type, which the plugin validates itself
        return cast(_ValueT, value)


@cache
def _read_entry_points(group: str, search_path: tuple[str, ...]) -> metadata.EntryPoints:
    """Read a group's entry points once for each value of `sys.path`, because that opens every installed package."""
    return metadata.entry_points(group=group)


def parse_file_target(name: str) -> tuple[str, str] | None:
    """Split a name like `folder/file.py:function` into the file and the attribute. Return None for other names."""
    file, _, attribute = name.rpartition(":")  # a path on Windows may have a colon too
    return (file, attribute) if file.endswith(".py") else None


def _import_file(path: Path) -> ModuleType:
    """Run a Python file as a module, once for each version of it. Like a script, it can import its neighbors."""
    source = path.read_bytes()
    module_name = f"_raftdiff_file_{hashlib.sha256(bytes(path) + source).hexdigest()[:16]}"
    if module_name in sys.modules:
        return sys.modules[module_name]
    if str(path.parent) not in sys.path:
        sys.path.append(str(path.parent))  # last, so that its files hide no installed package
    module = ModuleType(module_name)
    module.__file__ = str(path)
    sys.modules[module_name] = module  # dataclasses look up their module while it runs
    try:
        exec(compile(source, path, "exec", dont_inherit=True), vars(module))
    except BaseException:
        del sys.modules[module_name]
        raise
    return module


class Registry:
    """A table of plugins that are imported by name.

    Args:
        kind: what error messages call the plugins, such as "reward".
        targets: the "module:Class" of each built-in plugin, by name.
        entry_point_group: the group in which other packages register plugins. They cannot replace built-in ones.
    """

    def __init__(self, kind: str, targets: Mapping[str, str], *, entry_point_group: str) -> None:
        self._kind = kind
        self._targets = dict(targets)
        self._entry_point_group = entry_point_group

    def names(self) -> list[str]:
        """Return the sorted names of all plugins, built in or from other packages."""
        return sorted(self._find_all_targets())

    def is_builtin(self, name: str) -> bool:
        """Return True if raftdiff itself provides the plugin of this name."""
        return name in self._targets

    def load(self, name: str, *, allow_code: bool = False) -> Any:
        """Import a plugin.

        Args:
            name: a registered name, "file.py:name" or "module:name".
            allow_code: whether the last two are allowed. Importing them runs arbitrary code.

        Raises:
            ConfigError: the name is unknown, or its code is not allowed, does not exist or cannot be imported.
            MissingExtraError: the plugin needs a package that is not installed.
        """
        if ":" in name:
            if not allow_code:
                raise ConfigError(
                    f"{self._kind} {name!r} imports code, which a file cannot allow by itself; add --allow-code to the "
                    f"command line (allow_code=True in Python), or choose from {self._format_names()}"
                )
            if file_target := parse_file_target(name):
                return self._import_from_file(name, *file_target)
            return self._import(name, name)
        if name in self._targets:  # avoids reading the entry points of all installed packages
            return self._import(name, self._targets[name])
        targets = self._find_all_targets()
        if name not in targets and name.endswith(".py"):
            raise ConfigError(f"{self._kind} {name!r}: add the name of what to take from the file, as in {name}:NAME")
        if name not in targets:
            raise ConfigError(
                f"unknown {self._kind} {name!r}{suggest_name(name, targets)} (choose from {self._format_names()})"
            )
        return self._import(name, targets[name])

    def describe(self, name: str) -> str:
        """Return the first line of a plugin's docstring or, if it needs a missing package, how to install that.

        The source of a built-in plugin is parsed instead of imported, so that listing all of them is fast.

        Raises:
            ConfigError: the name is unknown.
        """
        try:
            docstring = self._read_docstring(name) if name in self._targets else self.load(name).__doc__
        except MissingExtraError as error:
            return str(error)
        return (docstring or "").strip().split("\n")[0]

    def _read_docstring(self, name: str) -> str | None:
        """Parse the docstring of a built-in plugin. Raises MissingExtraError if its module needs a missing package."""
        module_name, _, class_name = self._targets[name].partition(":")
        spec = find_spec(module_name)
        assert spec is not None and spec.origin is not None
        source = Path(spec.origin).read_text(encoding="utf-8")
        definitions = {}
        for statement in ast.parse(source).body:
            if isinstance(statement, ast.ClassDef | ast.FunctionDef):
                definitions[statement.name] = statement
            elif isinstance(statement, ast.ImportFrom) and statement.module and not statement.level:
                package = statement.module.partition(".")[0]
                if find_spec(package) is None:
                    raise self._missing_extra_error(name, package)
        return ast.get_docstring(definitions[class_name])

    def _find_all_targets(self) -> dict[str, str]:
        entry_points = _read_entry_points(self._entry_point_group, tuple(sys.path))
        external = {entry_point.name: entry_point.value for entry_point in entry_points}
        return external | self._targets

    def _format_names(self) -> str:
        return ", ".join(self.names())

    def _import(self, name: str, target: str) -> Any:
        module_name, _, class_name = target.partition(":")
        identifiers = [*module_name.split("."), class_name]
        if not all(identifier.isidentifier() for identifier in identifiers):
            raise ConfigError(
                f"{self._kind} {name!r}: {target!r} is not of the form file.py:name or package.module:name"
            )
        try:
            module = importlib.import_module(module_name)
        except ModuleNotFoundError as error:
            missing = error.name or module_name
            if module_name == missing or module_name.startswith(f"{missing}."):  # the plugin itself, not a dependency
                raise ConfigError(
                    f"{self._kind} {name!r}: there is no module {missing!r}; install its package, or give its file, "
                    f"as in {module_name.replace('.', '/')}.py:{class_name}"
                ) from error
            raise self._missing_extra_error(name, missing) from error
        return self._get_attribute(name, module, class_name)

    def _import_from_file(self, name: str, file: str, attribute: str) -> Any:
        path = Path(os.path.expanduser(file)).absolute()
        if not os.path.isfile(path):
            raise ConfigError(f"{self._kind} {name!r}: there is no file {path}")
        try:
            module = _import_file(path)
        except Exception as error:  # the user's code can raise anything
            cause = truncate(f"{type(error).__name__}: {error}")
            raise ConfigError(f"{self._kind} {name!r}: {file} cannot be imported ({cause})") from error
        return self._get_attribute(name, module, attribute)

    def _get_attribute(self, name: str, module: ModuleType, attribute: str) -> Any:
        plugin = getattr(module, attribute, None)
        if not callable(plugin) and not hasattr(plugin, "score"):  # a decorator may turn a function into a reward
            raise ConfigError(
                f"{self._kind} {name!r}: the module has no class or function {attribute!r}"
                f"{suggest_name(attribute, vars(module))}"
            )
        return plugin

    def _missing_extra_error(self, name: str, package: str) -> MissingExtraError:
        command = _get_install_command(package)
        return MissingExtraError(
            f"{self._kind} {name!r} needs the package {package!r}, which is not installed: {command}"
        )


def _get_install_command(module: str) -> str:
    """Return the pip command that installs `module`, through an extra of raftdiff if one includes it."""
    package = _normalize_package_name(module.partition(".")[0])
    try:
        requirements = metadata.requires("raftdiff") or []
    except metadata.PackageNotFoundError:  # run from a checkout that is not installed
        requirements = []
    for requirement in requirements:
        match = re.match(r"(?P<package>[\w.-]+).*\bextra == [\"'](?P<extra>[\w.-]+)[\"']", requirement)
        if match and _normalize_package_name(match["package"]) == package:
            return format_pip_install(f"raftdiff[{match['extra']}]")
    return format_pip_install(package)


def _normalize_package_name(package: str) -> str:
    return re.sub(r"[-_.]+", "-", package).lower()


REWARDS = Registry(
    "reward",
    {
        "clip": "raftdiff.reward_models.clip:ClipReward",
        "aesthetic": "raftdiff.reward_models.aesthetic:AestheticReward",
        "jpeg": "raftdiff.reward_models.image_stats:JpegReward",
        "image-stats": "raftdiff.reward_models.image_stats:ImageStatsReward",
        "pickscore": "raftdiff.reward_models.clip:PickScoreReward",
        "hpsv2": "raftdiff.reward_models.clip:HpsV2Reward",
        "hpsv2.1": "raftdiff.reward_models.clip:HpsV21Reward",
        "image-reward": "raftdiff.reward_models.image_reward:ImageReward",
        "hpsv3": "raftdiff.reward_models.hpsv3:HpsV3Reward",
        "vqa-score": "raftdiff.reward_models.judges.vision:VqaScoreReward",
        "written-score": "raftdiff.reward_models.judges.vision:WrittenScoreReward",
        "reference-similarity": "raftdiff.reward_models.reference_similarity:ReferenceSimilarityReward",
        "input-similarity": "raftdiff.reward_models.editing:InputSimilarityReward",
        "clip-directional": "raftdiff.reward_models.editing:ClipDirectionalReward",
        "classifier": "raftdiff.reward_models.content.classes:ClassifierReward",
        "balance": "raftdiff.reward_models.content.classes:BalanceReward",
        "zero-shot": "raftdiff.reward_models.content.classes:ZeroShotReward",
        "geneval": "raftdiff.reward_models.content.geneval:GenEvalReward",
        "ocr": "raftdiff.reward_models.content.ocr:OcrReward",
        "reward-model": "raftdiff.reward_models.text.reward_model:RewardModel",
        "text-similarity": "raftdiff.reward_models.text.similarity:SimilarityReward",
        "chrf": "raftdiff.reward_models.text.chrf:ChrfReward",
        "length": "raftdiff.reward_models.text.rules:LengthReward",
        "repetition": "raftdiff.reward_models.text.rules:RepetitionReward",
        "regex": "raftdiff.reward_models.text.rules:RegexReward",
        "exact-match": "raftdiff.reward_models.text.rules:ExactMatchReward",
        "sentiment": "raftdiff.reward_models.text.sentiment:SentimentReward",
        "remote": "raftdiff.reward_models.remote.reward:RemoteReward",
        "judge": "raftdiff.reward_models.judges.judge:JudgeReward",
        "preference": "raftdiff.reward_models.preferences.reward:PreferenceReward",
        "shapes-oracle": "raftdiff.shapes.rewards:ShapesOracleReward",
        "shapes-rating": "raftdiff.shapes.rewards:ShapesRatingReward",
        "shapes-edit": "raftdiff.shapes.rewards:ShapesEditReward",
        "shapes-translation": "raftdiff.shapes.rewards:ShapesTranslationReward",
    },
    entry_point_group="raftdiff.rewards",
)
ALGORITHMS = Registry(
    "algorithm",
    {
        "raft": "raftdiff.algorithms.raft:Raft",
        "dpo": "raftdiff.algorithms.dpo:Dpo",
        "rest": "raftdiff.algorithms.rest:Rest",
        "sft": "raftdiff.algorithms.sft:Sft",
        "policy-gradient": "raftdiff.algorithms.policy_gradient:PolicyGradient",
        "ppo": "raftdiff.algorithms.ppo:Ppo",
        "nft": "raftdiff.algorithms.nft:Nft",
        "reward-gradient": "raftdiff.algorithms.reward_gradient:RewardGradient",
    },
    entry_point_group="raftdiff.algorithms",
)
ALGORITHM_ALIASES = dict.fromkeys(("grpo", "flow-grpo", "ddpo"), "policy-gradient")
"""Names from papers, each mapped to the registered algorithm that implements the paper with its default options."""
JUDGES = Registry(
    "judge",
    {
        "endpoint": "raftdiff.reward_models.judges.endpoint:EndpointJudge",
        "local": "raftdiff.reward_models.judges.local:LocalJudge",
        "yes-no": "raftdiff.reward_models.judges.pointwise:YesNoJudge",
        "entailment": "raftdiff.reward_models.judges.pointwise:EntailmentJudge",
        "oracle": "raftdiff.shapes.rewards:OracleJudge",
    },
    entry_point_group="raftdiff.judges",
)
POLICIES = Registry(
    "modality",
    {
        "image": "raftdiff.pipelines.diffusion.policy:DiffusionPolicy",
        "text": "raftdiff.pipelines.language.policy:LanguagePolicy",
    },
    entry_point_group="raftdiff.policies",
)
PROMPTS = Registry(
    "prompt source",
    {
        "packaged": "raftdiff.data.prompts:load_packaged_prompts",
        "shapes": "raftdiff.shapes.prompts:captions",
        "shapes-edit": "raftdiff.shapes.prompts:edits",
        "shapes-text": "raftdiff.shapes.prompts:texts",
    },
    entry_point_group="raftdiff.prompts",
)
MODELS = Registry(
    "packaged model",
    {"shapes": "raftdiff.shapes:get_weights_path", "shapes-edit": "raftdiff.shapes:edit_weights"},
    entry_point_group="raftdiff.models",
)


def model_path(name: str, part: str) -> str:
    """Resolve the name of a packaged model to its folder.

    Args:
        name: a model that ships with a package, such as `shapes`, or any path or Hub id.
        part: the component of a packaged model: `pipeline`, `text`, `clip` or `aesthetic`.

    Returns:
        The folder of that component. If `name` is not a packaged model, `name` itself with `~` expanded.
    """
    if name not in MODELS.names():
        return os.path.expanduser(name)
    get_folder = MODELS.load(name)
    return str(get_folder(part))
