"""Wrappers that turn a Python function into a reward for images or texts."""

from __future__ import annotations

import copy
import logging
import re
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial
from inspect import Parameter, signature
from typing import Any, Self

import torch

from raftdiff.core.errors import ConfigError, truncate
from raftdiff.core.reward import DifferentiableReward, PromptRequirement, Reward, convert_scores
from raftdiff.core.types import Modality, Prompt, Sample
from raftdiff.data.rows import find_column

from . import outputs
from .requirements import get_column, require

logger = logging.getLogger(__name__)

OUTPUT_NAMES = ("images", "outputs")
PROMPT_NAMES = ("prompts", "prompt")
POSITIONAL_KINDS = (Parameter.POSITIONAL_ONLY, Parameter.POSITIONAL_OR_KEYWORD)
TRL_OUTPUT_NAMES = ("completions", "completion_ids")  # a function with one of these gets all arguments by name


class FunctionReward(Reward):
    """A reward that calls a Python function `f(outputs, prompts)`, which returns one number per sample.

    `outputs` is a list of PIL images in RGB mode, or of completions. `prompts` is the list of their prompts. The
    function returns anything that `convert_scores` accepts, such as a list, or a tensor of shape [B] or [B, 1]. None
    and NaN mark a sample that could not be scored. It may also return `(scores, info)`, as in ddpo-pytorch, or a
    dictionary with the scores under `avg`, as in flow_grpo.

    Arguments are matched by name, as in trl: `images` or `outputs`, `prompts`, `completions`, `completion_ids`,
    `metadata`, and each column of the prompts. Each is a list with one item per sample. For conversations, a function
    that takes `completions` gets them and `prompts` as lists of messages. In other functions, the first two parameters
    may have any names, and get the outputs and the prompts. The reward applies only to prompts that have a value in
    each column that the function takes without a default.

    >>> red = FunctionReward(lambda images, prompts: [image.getpixel((0, 0))[0] for image in images], "redness")
    >>> brief = FunctionReward(lambda texts, prompts: [-len(text) for text in texts], "brief")
    """

    modality: Modality | None = None

    def __init__(self, function: Callable[..., Any], name: str | None = None):
        """Wrap a function.

        Args:
            function: the function `f(outputs, prompts)`.
            name: the name of the reward in reports. If None, the name of the function.
        """
        self.name = name or _get_function_name(function)
        self._function = function
        self._has_warned = False
        self.requirement = _require_arguments(function, columns=())

    def with_columns(self, columns: Collection[str]) -> Self:
        """Return a copy that knows the columns of a run's prompts, which tell whether a second parameter names one."""
        reward = copy.copy(self)
        reward.requirement = _require_arguments(self._function, columns)
        return reward

    def score(self, samples: Sequence[Sample]) -> torch.Tensor:
        """Call the function once with all samples. See `Reward.score`.

        Raises:
            ConfigError: the function requires an unknown argument, or did not return one number per sample.
        """
        generated = [outputs.to_pil(sample) if sample.text is None else sample.text for sample in samples]
        parameters = _get_parameters(self._function)
        if any(sample.text is not None for sample in samples):
            self._warn_if_signature_is_hidden(parameters)
        available = _collect_columns(samples, parameters)
        if any(name in parameters for name in TRL_OUTPUT_NAMES) or _takes_outputs_in_kwargs(parameters, available):
            available |= _collect_trl_arguments(samples, generated)
            try:
                result = _call_by_name(self._function, available, self.name)
            except (TypeError, AttributeError) as error:
                if samples[0].text is None:
                    raise
                raise TypeError(f"{error}; {_describe_trl_arguments(samples[0], parameters)}") from error
        else:
            prompts = [sample.prompt.text for sample in samples]
            result = _call_with_outputs(self._function, generated, prompts, available, self.name)
        return convert_scores(_extract_scores(result), len(samples), self.name).detach().cpu()

    def _warn_if_signature_is_hidden(self, parameters: Mapping[str, Parameter]) -> None:
        """Warn once about `f(*args, **kwargs)`, which may wrap a function that takes the prompts first, as in trl."""
        kinds = [parameter.kind for parameter in parameters.values()]
        if kinds == [Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD] and not self._has_warned:
            self._has_warned = True
            logger.warning(
                "reward %r has no named parameters, so it gets the completions first and the prompts second; if it is "
                "decorated, use functools.wraps in the decorator",
                self.name,
            )


class DifferentiableFunction(DifferentiableReward):
    """A reward that calls a differentiable PyTorch function `f(images, prompts)`.

    `images` is float32 [B, 3, H, W] in [0, 1]. In a run, it is on the device of the run, in evaluation as in training.
    The function returns its scores like that of a `FunctionReward`, computed with PyTorch operations only.

    >>> redness = DifferentiableFunction(lambda images, prompts: images[:, 0].mean((1, 2)), "redness")
    """

    def __init__(self, function: Callable[[torch.Tensor, Sequence[str]], torch.Tensor], name: str | None = None):
        """Wrap a function.

        Args:
            function: the function `f(images, prompts)`.
            name: the name of the reward in reports. If None, the name of the function.
        """
        self.name = name or _get_function_name(function)
        self._function = function
        self._device: torch.device | None = None

    def to(self, device: torch.device | str) -> Self:
        """Return a copy whose function receives its images on a device. Networks in the function are not moved.

        Args:
            device: the device of the images.
        """
        reward = copy.copy(self)
        reward._device = torch.device(device)
        return reward

    @torch.no_grad()
    def score(self, samples: Sequence[Sample]) -> torch.Tensor:
        """Call the function once with all samples, whose images must have the same size. See `Reward.score`."""
        pixels = torch.stack([outputs.get_pixels(sample) for sample in samples])
        prompts = [sample.prompt.text for sample in samples]
        return self.score_with_gradients(pixels / 255, prompts).detach().cpu()

    def score_with_gradients(self, images: torch.Tensor, prompts: Sequence[str]) -> torch.Tensor:
        """Call the function with gradients. See `DifferentiableReward.score_with_gradients`."""
        result = _call_with_outputs(self._function, images.to(device=self._device), prompts, {}, self.name)
        return convert_scores(_extract_scores(result), len(images), self.name, unit="images")


def _require_arguments(function: Callable[..., Any], columns: Collection[str]) -> PromptRequirement | None:
    """Require a value for each parameter that has no default, and is one of `columns` or can only be a column."""
    parameters = _get_parameters(function)
    provided = {*OUTPUT_NAMES, *PROMPT_NAMES, *TRL_OUTPUT_NAMES, "metadata"}
    if not any(name in parameters for name in TRL_OUTPUT_NAMES):
        # The first two may get the outputs and the prompts, see `_call_with_outputs`.
        positional = [name for name, parameter in parameters.items() if parameter.kind in POSITIONAL_KINDS]
        provided.update(positional[:1])
        provided.update(name for name in positional[1:2] if find_column(columns, name) is None)
    required = []
    for name, parameter in parameters.items():
        is_variadic = parameter.kind in (Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD)
        if name not in provided and parameter.default is Parameter.empty and not is_variadic:
            required.append(name)
    if not required:
        return None

    def is_met(prompt: Prompt) -> bool:
        # Unlike in `require_columns`, an empty text or list may mean something to the function.
        return all(get_column(prompt, name) is not None for name in required)

    return require(" and ".join(f"a column for its argument `{name}`" for name in required), is_met)


def _collect_columns(samples: Sequence[Sample], parameters: Collection[str]) -> dict[str, object]:
    """Return the metadata of the prompts by column, with None for missing values, and by row as `metadata`."""
    rows = [dict(sample.prompt.metadata) for sample in samples]
    columns: dict[str, object] = {"metadata": rows}
    for name in sorted(set().union(*rows)):
        columns[name] = [row.get(name) for row in rows]
    for name in set(parameters).difference(OUTPUT_NAMES, PROMPT_NAMES, TRL_OUTPUT_NAMES):
        if column := find_column(columns, name):  # `answer` gets the column `Answer`
            columns[name] = columns[column]
    return columns


def _collect_trl_arguments(samples: Sequence[Sample], generated: Sequence[object]) -> dict[str, object]:
    """Return the prompts and completions in the form in which trl's `GRPOTrainer` passes them."""
    completions = []
    token_ids = []
    for sample, output in zip(samples, generated, strict=True):
        completions.append([{"role": "assistant", "content": output}] if sample.prompt.messages else output)
        token_ids.append(None if sample.completion is None else sample.completion.tokens_T.tolist())
    prompts = [sample.prompt.content for sample in samples]
    return {"prompts": prompts, "completions": completions, "completion_ids": token_ids}


def _describe_trl_arguments(sample: Sample, parameters: Collection[str]) -> str:
    """Name the argument that most likely has another type than a function expects."""
    if "completion_ids" in parameters and sample.completion is None:
        return "it takes `completion_ids`, but only the texts of a run have tokens"
    if sample.prompt.messages:
        return "the prompts are conversations, so each completion is a list of messages"
    return "if it takes conversations, as trl's rewards do, write each prompt as a list of messages"


def _get_parameters(function: Callable[..., Any]) -> dict[str, Parameter]:
    """Return the parameters of a function or of a module's `forward`. Without a signature, that is `*args`."""
    if isinstance(function, torch.nn.Module) and type(function).__call__ is torch.nn.Module.__call__:
        function = function.forward
    try:
        return dict(signature(function).parameters)
    except ValueError:  # compiled code
        return {"args": Parameter("args", Parameter.VAR_POSITIONAL)}


def _takes_outputs_in_kwargs(parameters: Mapping[str, Parameter], columns: Collection[str]) -> bool:
    """Return True for a signature like `f(prompts, answer, **kwargs)`, which has no parameter for the outputs."""
    other_names = [name for name in parameters if name in OUTPUT_NAMES or name not in ("prompts", *columns)]
    return len(other_names) == 1 and parameters[other_names[0]].kind is Parameter.VAR_KEYWORD


def _call_with_outputs(
    function: Callable[..., Any], generated: object, prompts: Sequence[str], columns: Mapping[str, object], name: str
) -> object:
    """Call `f(outputs, prompts)`. Whichever of the two it does not name goes to its first parameters, in this order."""
    parameters = _get_parameters(function)
    takes_args = any(parameter.kind is Parameter.VAR_POSITIONAL for parameter in parameters.values())
    if takes_args and "prompts" not in parameters:
        return function(generated, prompts)
    named = {key: generated for key in OUTPUT_NAMES if key in parameters}
    names_outputs = bool(named)
    named |= {key: prompts for key in PROMPT_NAMES if key in parameters}
    names_prompts = any(key in named for key in PROMPT_NAMES)

    positional = [key for key, parameter in parameters.items() if parameter.kind in POSITIONAL_KINDS]
    unmatched = [key for key in positional[:2] if key not in named]
    if unmatched and not names_outputs:
        named[unmatched.pop(0)] = generated
    if unmatched and not names_prompts and unmatched[0] not in columns:
        named[unmatched[0]] = prompts
    return _call_by_name(function, {**columns, "prompts": prompts, **named}, name)


def _call_by_name(function: Callable[..., Any], available: Mapping[str, object], name: str) -> object:
    """Call a function with the available values that it takes. Raises ConfigError if it requires another one."""
    parameters = _get_parameters(function)
    bound = function.keywords if isinstance(function, partial) else {}
    remaining = {key: value for key, value in available.items() if key not in bound}
    args: list[object] = []
    kwargs = {}
    for index, (key, parameter) in enumerate(parameters.items()):
        # By position where possible: a decorator may report the signature of a function and take only `*args`.
        is_next_positional = parameter.kind in POSITIONAL_KINDS and index == len(args)
        if parameter.kind is Parameter.VAR_KEYWORD:  # always the last one
            kwargs.update(remaining)
        elif key in remaining and is_next_positional:
            args.append(remaining.pop(key))
        elif key in remaining:
            kwargs[key] = remaining.pop(key)
        elif parameter.default is Parameter.empty and parameter.kind is not Parameter.VAR_POSITIONAL:
            raise ConfigError(
                f"reward {name!r} requires the argument `{key}`, but there are only {truncate(', '.join(available))}; "
                "rename it, give it a default, or add such a column to the prompts"
            )
    return function(*args, **kwargs)


def _get_function_name(function: Callable[..., Any]) -> str:
    """Return the name of a function, of the function in a `partial`, or of the class of a callable object."""
    if isinstance(function, partial):
        function = function.func
    name = getattr(function, "__name__", type(function).__name__)
    return re.sub(r"[^\w.-]", "", name)  # the name of a lambda is <lambda>


def _extract_scores(result: object) -> object:
    """Return the scores in `(scores, info)` or `{"avg": scores}`, and any other result unchanged."""
    if isinstance(result, tuple) and len(result) == 2 and isinstance(result[1], Mapping):
        result = result[0]
    if isinstance(result, Mapping) and "avg" in result:
        result = result["avg"]
    return result
