"""Names of rewards, judges, algorithms and other units, and where to import each one. A unit is imported on first use.

To add a unit, write one file and add one line to a table below. Another package adds one with an entry point:

    [project.entry-points."raftdiff.rewards"]
    my-reward = "my_package.rewards:MyReward"
"""

from __future__ import annotations

import ast
import importlib
import inspect
import math
import os
import re
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import is_dataclass
from difflib import get_close_matches
from importlib import metadata
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal, TypeVar, cast, get_args, get_origin, get_type_hints

from .errors import ConfigError, MissingExtraError, WeightsError, short_repr
from .renames import find_new_name

if TYPE_CHECKING:
    from transformers import PreTrainedConfig, PreTrainedModel

Value = TypeVar("Value")

# What other trainers call our settings and algorithms. They are suggested in errors, not accepted.
OTHER_NAMES = {
    "lr": "learning_rate",
    "lr_scheduler": "schedule",
    "lr_scheduler_type": "schedule",
    "lr_warmup_steps": "warmup_steps",
    "num_train_epochs": "epochs",
    "max_train_steps": "steps",
    "num_generations": "samples_per_prompt",
    "group_size": "samples_per_prompt",
    "max_completion_length": "max_new_tokens",
    "pretrained_model_name_or_path": "path",
    "model_name_or_path": "path",
    "resolution": "height",
    "cfg": "guidance_scale",
    "cfg_scale": "guidance_scale",
    "r": "rank",
    "reinforce": "policy-gradient",
    "flow-dppo": "policy-gradient",
    "grpo-guard": "policy-gradient",
    "refl": "reward-gradient",
    "draft": "reward-gradient",
    "alignprop": "reward-gradient",
    "best-of-n": "raft",
    "rejection-sampling": "raft",
}


def find_closest_name(name: str, names: Iterable[str]) -> str | None:
    """Return the known name that an unknown one may mean, if any is similar."""
    known = {other.lower(): other for other in names}
    close = get_close_matches(OTHER_NAMES.get(name.lower(), name.lower()), known, n=1)
    return known[close[0]] if close else None


def suggest_name(name: str, names: Collection[str]) -> str:
    """Suggest the known name nearest to an unknown one, as the end of an error message. Empty if none is similar.

    >>> suggest_name("asthetic", ["clip", "aesthetic"])
    "; did you mean 'aesthetic'?"
    """
    if new_name := find_new_name(name, names):
        return f"; it was renamed to {new_name!r}"
    found = find_closest_name(name, names)
    return f"; did you mean {found!r}?" if found else ""


def check_choice(option: str, value: object, choices: object) -> None:
    """Raise ConfigError unless the value of an option is one of `choices`, a Literal type."""
    known = get_args(choices)
    if value not in known:
        raise ConfigError(f"{option} is {value!r}{suggest_name(str(value), known)} (choose from {', '.join(known)})")


def validate_options(
    unit: Callable[..., object], options: Mapping[str, object], where: str, *, page: str
) -> dict[str, object]:
    """Validate the options of a unit and convert each to the type of its parameter.

    Args:
        unit: the class or function that takes the options.
        where: names the unit in errors.
        page: the page that documents the options.

    Raises:
        ConfigError: an option is unknown, missing or of the wrong type.
    """
    accepted = inspect.signature(unit).parameters
    takes_any = any(p.kind is p.VAR_KEYWORD for p in accepted.values())
    for name in options:
        if name not in accepted and (not takes_any or find_new_name(name, accepted)):
            raise ConfigError(
                f"{where} has no option {name!r}{suggest_name(name, accepted)} (it has {', '.join(accepted) or 'none'})"
            )
    for name, parameter in accepted.items():
        if parameter.default is parameter.empty and parameter.kind is not parameter.VAR_KEYWORD and name not in options:
            raise ConfigError(f"{where} needs the option {name!r}; see {page}")
    hints = get_type_hints(unit if is_dataclass(unit) else unit.__init__, include_extras=True)
    converted = {
        name: validate_type(value, hints.get(name, object), f"{where}: option {name!r}", parts=False)
        for name, value in options.items()
    }
    for name, value in converted.items():
        if isinstance(value, float) and math.isnan(value):  # a plain `float` lets it through
            raise ConfigError(f"{where}: option {name!r} is NaN; give a number")
        if isinstance(value, str) and Path in get_args(hints.get(name)):
            converted[name] = os.path.expanduser(value)
    return converted


def validate_type(value: object, hint: type[Value], where: str, *, parts: bool = True) -> Value:
    """Convert a value to a type with pydantic.

    Values of types that pydantic does not know are returned unchanged. With `parts`, `where` is a dotted path, and
    errors extend it to the part of the value that is wrong.

    Raises:
        ConfigError: the value is not of this type.
    """
    from pydantic import PydanticUserError, TypeAdapter, ValidationError  # not needed until a unit is built

    if get_origin(hint) is Literal:
        check_choice(where, value, hint)
    try:
        return TypeAdapter(hint).validate_python(value)
    except ValidationError as error:
        first = error.errors(include_url=False)[0]
        key = "".join(f".{part}" for part in first["loc"]) if parts else ""
        raise ConfigError(
            f"{where}{key}: {first['msg'].removeprefix('Value error, ')}, found {short_repr(first['input'])}"
        ) from None
    except PydanticUserError:  # a type that only the unit knows
        return cast(Value, value)


class Registry:
    """The units of one kind, by name: name -> "module:Class".

    `kind` names them in errors. An entry point cannot replace a built-in name.
    """

    def __init__(self, kind: str, targets: Mapping[str, str], *, entry_point_group: str) -> None:
        self._kind = kind
        self._targets = dict(targets)
        self._entry_point_group = entry_point_group

    def names(self) -> list[str]:
        """Sorted names of all units, built in or from entry points of other packages."""
        return sorted(self._all_targets())

    def load(self, name: str, *, allow_code: bool = False) -> Any:
        """Import the class or function registered as `name`. With `allow_code`, also accept "module:Class".

        Raises:
            ConfigError: the name is unknown, or "module:Class" is not allowed or does not exist.
            MissingExtraError: the unit needs a package that is not installed.
        """
        if ":" in name:
            if not allow_code:
                raise ConfigError(
                    f"{self._kind} {name!r} imports code, which a file cannot allow by itself; add --allow-code to the "
                    f"command line, or choose from {self._listing()}"
                )
            return self._import(name, name)
        if name in self._targets:  # without reading the entry points of all installed packages
            return self._import(name, self._targets[name])
        targets = self._all_targets()
        if name not in targets:
            raise ConfigError(
                f"unknown {self._kind} {name!r}{suggest_name(name, targets)} (choose from {self._listing()})"
            )
        return self._import(name, targets[name])

    def describe(self, name: str) -> str:
        """One line about a unit: the first of its docstring, or how to install the package that it needs.

        The source of a built-in unit is read, not imported, so that listing all of them is fast.

        Raises:
            ConfigError: an unknown name.
        """
        try:
            docstring = self._read_docstring(name) if name in self._targets else self.load(name).__doc__
        except MissingExtraError as error:
            return str(error)
        return (docstring or "").strip().split("\n")[0]

    def _read_docstring(self, name: str) -> str | None:
        """The docstring of a built-in unit. Raises MissingExtraError if its module could not be imported."""
        module_name, _, unit_name = self._targets[name].partition(":")
        spec = find_spec(module_name)
        assert spec is not None and spec.origin is not None
        statements = ast.parse(Path(spec.origin).read_text(encoding="utf-8")).body
        for statement in statements:
            if isinstance(statement, ast.ImportFrom) and statement.module and not statement.level:
                package = statement.module.partition(".")[0]
                if find_spec(package) is None:
                    raise self._missing_extra(name, package)
        units = (s for s in statements if isinstance(s, ast.ClassDef | ast.FunctionDef) and s.name == unit_name)
        return ast.get_docstring(next(units))

    def _all_targets(self) -> dict[str, str]:
        others = {point.name: point.value for point in metadata.entry_points(group=self._entry_point_group)}
        return others | self._targets

    def _listing(self) -> str:
        return ", ".join(self.names())

    def _import(self, name: str, target: str) -> Any:
        module_name, _, class_name = target.partition(":")
        if not all(part.isidentifier() for part in [*module_name.split("."), class_name]):
            raise ConfigError(f"{self._kind} {name!r}: {target!r} is not of the form package.module:Class")
        try:
            module = importlib.import_module(module_name)
        except ModuleNotFoundError as error:
            missing = error.name or module_name
            if f"{module_name}.".startswith(f"{missing}."):
                raise ConfigError(
                    f"{self._kind} {name!r}: there is no module {missing!r}; install its package or add its folder "
                    "to PYTHONPATH"
                ) from error
            raise self._missing_extra(name, missing) from error
        unit = getattr(module, class_name, None)
        if not callable(unit):
            raise ConfigError(
                f"{self._kind} {name!r}: module {module_name!r} has no class {class_name!r}"
                f"{suggest_name(class_name, vars(module))}"
            )
        return unit

    def _missing_extra(self, name: str, package: str) -> MissingExtraError:
        return MissingExtraError(
            f"{self._kind} {name!r} needs the package {package!r}, which is not installed: {_install_command(package)}"
        )


def _install_command(module: str) -> str:
    """The pip command that installs `module`, as an extra of this package if there is one for it."""
    package = _normalize(module.partition(".")[0])
    try:
        requirements = metadata.requires("raftdiff") or []
    except metadata.PackageNotFoundError:  # run from a checkout that is not installed
        requirements = []
    for requirement in requirements:
        match = re.match(r"([\w.-]+).*\bextra == [\"']([\w.-]+)[\"']", requirement)
        if match and _normalize(match[1]) == package:
            return f"pip install 'raftdiff[{match[2]}]'"
    return f"pip install {package}"


def _normalize(package: str) -> str:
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
        "input-similarity": "raftdiff.reward_models.editing:InputSimilarityReward",
        "clip-directional": "raftdiff.reward_models.editing:ClipDirectionalReward",
        "background-lpips": "raftdiff.reward_models.editing:BackgroundLpipsReward",
        "classifier": "raftdiff.reward_models.content.classes:ClassifierReward",
        "balance": "raftdiff.reward_models.content.classes:BalanceReward",
        "geneval": "raftdiff.reward_models.content.geneval:GenEvalReward",
        "ocr": "raftdiff.reward_models.content.ocr:OcrReward",
        "reward-model": "raftdiff.reward_models.text.reward_model:RewardModel",
        "text-similarity": "raftdiff.reward_models.text.similarity:SimilarityReward",
        "chrf": "raftdiff.reward_models.text.chrf:ChrfReward",
        "length": "raftdiff.reward_models.text.rules:LengthReward",
        "repetition": "raftdiff.reward_models.text.rules:RepetitionReward",
        "regex": "raftdiff.reward_models.text.rules:RegexReward",
        "exact-match": "raftdiff.reward_models.text.rules:ExactMatchReward",
        "generated-image": "raftdiff.assembly.generated_image_reward:GeneratedImageReward",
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
        "rwr": "raftdiff.algorithms.rwr:Rwr",
        "sft": "raftdiff.algorithms.sft:Sft",
        "policy-gradient": "raftdiff.algorithms.policy_gradient:PolicyGradient",
        "ppo": "raftdiff.algorithms.ppo:Ppo",
        "nft": "raftdiff.algorithms.forward_process.nft:Nft",
        "ram": "raftdiff.algorithms.forward_process.ram:Ram",
        "reward-gradient": "raftdiff.algorithms.reward_gradient:RewardGradient",
    },
    entry_point_group="raftdiff.algorithms",
)
ALGORITHM_ALIASES = dict.fromkeys(("grpo", "flow-grpo", "ddpo"), "policy-gradient")
"""Methods that an algorithm is with its defaults, by the names of their papers."""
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
    """Return the folder of a packaged model.

    Args:
        name: a model that ships with a package, such as `shapes`. Any other name is returned, with `~` expanded.
        part: the part that is needed: `pipeline`, `text`, `clip` or `aesthetic`.
    """
    return str(MODELS.load(name)(part)) if name in MODELS.names() else os.path.expanduser(name)


_TASKS = {  # the tasks by which transformers lists its models; a model that several lists name has the first
    "SEQ_TO_SEQ_CAUSAL_LM": "an encoder-decoder",
    "CAUSAL_LM": "a causal language model",
    "IMAGE_TEXT_TO_TEXT": "a vision-language model",
    "SEQUENCE_CLASSIFICATION": "a text classifier",
    "MASKED_LM": "a text encoder",
    "TEXT_ENCODING": "a text encoder",
    "ZERO_SHOT_IMAGE_CLASSIFICATION": "a CLIP or its like",
    "IMAGE_CLASSIFICATION": "an image classifier",
    "IMAGE": "an image encoder",
    "OBJECT_DETECTION": "an object detector",
    "ZERO_SHOT_OBJECT_DETECTION": "an object detector that reads prompts",
    "SPEECH_SEQ_2_SEQ": "a speech recognizer",
}


def describe_architecture(config: PreTrainedConfig) -> str:
    """Say what a model of transformers is by its configuration: `an encoder-decoder (T5ForConditionalGeneration)`."""
    published = _published(config)
    kind = next((words for task, words in _TASKS.items() if published in _models(task, "_NAMES")), None)
    return f"{kind or f'of type {config.model_type}'} ({published or type(config).__name__})"


def check_architecture(kind: type[PreTrainedModel], config: PreTrainedConfig, place: str) -> None:
    """Check by its configuration alone that a model is of the kind that is needed, before its weights are downloaded.

    Args:
        kind: the class of transformers that will load it, such as `AutoModelForCausalLM` or `CLIPModel`.
        config: its configuration, as transformers reads it.
        place: its hub id or folder, for the error message.

    Raises:
        WeightsError: it is of another kind.
    """
    mapping = getattr(kind, "_model_mapping", None)  # of the Auto classes
    needed = next((task for task in _TASKS if mapping is _models(task)), None)
    fits = isinstance(config, kind.config_class) if mapping is None else type(config) in mapping
    if fits and needed and _published(config) not in _models(needed, "_NAMES"):
        fits = not any(_published(config) in _models(task, "_NAMES") for task in _TASKS)  # an architecture of its own
    if not fits:
        wanted = _TASKS[needed] if needed else f"a {kind.__name__}"
        raise WeightsError(f"{place} is {describe_architecture(config)}, but {wanted} is needed here")


def _published(config: PreTrainedConfig) -> str:
    architectures: list[str] | None = getattr(config, "architectures", None)
    return architectures[0] if architectures else ""


def _models(task: str, suffix: str = "") -> Collection[object]:
    """What transformers lists for a task: model classes by configuration, or with `_NAMES` the names of the classes."""
    from transformers.models.auto import modeling_auto

    models: Mapping[object, object] = getattr(modeling_auto, f"MODEL_FOR_{task}_MAPPING{suffix}")
    return models.values() if suffix else models
