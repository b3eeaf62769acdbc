"""Compare a LoRA with its base model."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, overload

from raftdiff.assembly.devices import get_default_device
from raftdiff.assembly.rewards import assign_reward_names, list_weighted_rewards
from raftdiff.config.loading import validate_settings
from raftdiff.config.overrides import GENERATION_SETTINGS, override_config
from raftdiff.config.paths import expand_path
from raftdiff.config.schema import WEIGHT_SETTINGS, RewardConfig, RunConfig
from raftdiff.core.errors import ConfigError, WeightsError
from raftdiff.core.layout import RunPaths
from raftdiff.core.reward import Reward
from raftdiff.core.types import Evaluation, Modality
from raftdiff.data.prompts import PromptSource, serialize_source
from raftdiff.pipelines.lora.files import find_lora_file
from raftdiff.reporting.base_report import BaseEvaluation, write_base_report
from raftdiff.reporting.strengths import MixComparison, StrengthComparison
from raftdiff.runtime.devices.batches import explain_out_of_memory
from raftdiff.runtime.devices.torch_state import default_torch_state
from raftdiff.runtime.network.hub_kernels import block_hub_kernels
from raftdiff.runtime.processes.peers import detect_lost_peers
from raftdiff.stages.evaluate import evaluate
from raftdiff.storage.run_status import is_finished
from raftdiff.verdict.verdict import Verdict

from .evaluate_any import load_any_lora
from .evaluate_run import LoadedRun, load_run
from .evidence import REPORTS_FOLDER, can_keep, choose_report_path, choose_run_folder
from .loaded_lora import EvaluationOptions, LoadedLora
from .lora_source import (
    LoraSource,
    check_strengths,
    describe_model,
    get_host,
    is_lora_list,
    is_run,
    list_mixes,
    open_lora,
    open_loras,
)
from .mix_goals import collect_prompts, collect_rewards
from .progress import DisplayFactory, create_logging_display
from .runs import RunLike
from .saved_run import SavedRun, find_saved_run, open_run


@dataclass(frozen=True, kw_only=True, repr=False)
class LoraEvaluation:
    """The evaluations of a LoRA and its base model on the same prompts and seeds. Printed, it is the verdict."""

    config: RunConfig
    """The settings that were used."""
    round: int | None
    """The round of the run that was evaluated, or None if the LoRA was judged by a `reward` of the caller's."""
    base: Sequence[Evaluation]
    """The base model at each guidance scale."""
    aligned: Sequence[Evaluation]
    """The LoRA at each guidance scale, with its `gains` over the base model."""
    verdict: Verdict
    """The verdict. With the run's own settings, it is that of the run."""
    overlap_warning: str | None = None
    """A warning if the run was trained on some of the prompts."""
    report_path: Path
    """The report with pairs of samples."""
    notes: tuple[str, ...] = ()
    """What strength 1 is, and whether this evaluation has become the verdict of its run."""

    def list_closing_lines(self) -> list[str]:
        """Return the lines that end `raftdiff evaluate`: the verdict, the notes, and the path of the report."""
        return [*self.verdict.lines, *filter(None, self.notes), f"report  {self.report_path}"]

    def __repr__(self) -> str:
        return "\n".join(self.list_closing_lines())


@overload
def evaluate_lora(lora: None, **options: Any) -> BaseEvaluation: ...
@overload
def evaluate_lora(lora: list[Any], **options: Any) -> MixComparison: ...
@overload
def evaluate_lora(lora: object, *, strength: Sequence[float], **options: Any) -> StrengthComparison: ...
@overload
def evaluate_lora(lora: object, *, strength: float = 1.0, **options: Any) -> LoraEvaluation: ...
@block_hub_kernels()  # type: ignore[misc]  # it names the options
@default_torch_state()
@explain_out_of_memory()
@detect_lost_peers()
def evaluate_lora(
    lora: RunLike | object,
    *,
    reward: str | Callable | Reward | Sequence[Any] | Mapping[Any, float] | None = None,
    held_out_rewards: Sequence[str | Callable | Reward] = (),
    prompts: PromptSource | None = None,
    model: str | Path | None = None,
    pipeline: object = None,
    round: int | None = None,
    strength: float | Sequence[float] | Sequence[Sequence[float]] | None = None,
    seeds_per_prompt: int | None = None,
    guidance_scales: Sequence[float] | None = None,
    num_inference_steps: int | None = None,
    height: int | None = None,
    width: int | None = None,
    max_new_tokens: int | None = None,
    modality: Modality | None = None,
    quantization: str | None = None,
    use_trigger: bool = True,
    output: str | Path | None = None,
    rewards: Mapping[str, Reward | Callable] | None = None,
    allow_code: bool = False,
    make_display: DisplayFactory = create_logging_display,
) -> LoraEvaluation | StrengthComparison | MixComparison | BaseEvaluation:
    """Compare a LoRA with the model without it, on the same prompts and seeds, like `raftdiff evaluate`.

    With `reward`, it judges any LoRA. Without it, it repeats the final evaluation of a run or of
    one of its rounds. Another LoRA in a run folder, such as an export, is judged like any, by the run's rewards.

        pipe.load_lora_weights("ink.safetensors")
        result = evaluate_lora(pipe, reward="pickscore", prompts="prompts.txt")
        result = evaluate_lora("ink.safetensors", model="sdxl.safetensors", reward="pickscore", prompts="prompts.txt")

    With a list of runs or files, it compares their mixes by the rewards of all runs, and by `reward`.

        mixes = evaluate_lora(["runs/dark", "runs/sharp"])
        export_lora(["runs/dark", "runs/sharp"], strength=mixes.recommended)

    For the LoRA of a run, arguments that are None keep the run's setting. Each evaluation is saved with a report, and
    the run keeps it in its folder `evaluations`. If it has the run's own settings and more samples than the final
    evaluation, it becomes the verdict of the run.

    Args:
        lora: a run folder or its configuration, or the file or folder of a LoRA in the format of diffusers, kohya or
            peft. Or a diffusers pipeline with a LoRA loaded, or a pair of such a language model and its tokenizer.
            All its active LoRAs are then judged together, and it is left unchanged. Or a list of runs and files
            to mix, which generate with the settings of the first run, on the held-out prompts of all. Or None, to
            score `model` itself, for example to count its classes before anything is trained.
        reward: what to judge it by, in any form that `align` takes, or as `RewardConfig` objects with options.
        held_out_rewards: with `reward`, further rewards that must not fall.
        prompts: a list, a file, or a source such as `shapes:bare/24`. Take at least 12 for a clear verdict. Without
            `reward`, no prompts of other kinds are evaluated then.
        model: the checkpoint to use the LoRA on. For a run, another one than its own, such as a fine-tune.
        pipeline: the loaded base model instead, or a pair of a language model and its tokenizer. It is left unchanged.
        round: the round of a run whose LoRA to use, from 1. Defaults to the one that the run exports.
        strength: the factor that multiplies the LoRA's update; 0 is the base model. With a list, the model is
            loaded once, and evaluated at each strength on the same seeds. For a mix, one for each LoRA, or a list of
            such mixes. By default it is 1, and mixes go from each LoRA alone to all together.
        seeds_per_prompt: a fixed number of samples for each prompt. By default, more are taken while the result is not
            clear, as in the final evaluation of a run.
        guidance_scales: the guidance scales to evaluate at.
        num_inference_steps: number of denoising steps.
        height: image height in pixels.
        width: image width in pixels.
        max_new_tokens: the maximum length of a text.
        modality: with `reward`, what `model` generates, if not images.
        quantization: with `reward`, `nf4`, `int8` or `fp8`, for a `model` that does not fit otherwise.
        use_trigger: with `reward`, whether the prompts of both models get the trigger that the file states.
        output: the folder of the report, instead of one in the run folder or in `runs/evaluations`.
        rewards: without `reward`, Reward objects or functions by name, for rewards of the run that are not registered.
        allow_code: whether names like `module:Class` may be imported.
        make_display: creates the progress display. Pass `raftdiff.create_display` for progress bars.

    Returns:
        The evaluations of both models, the verdict, and the path of the report. For a list of strengths, a
        `StrengthComparison` with the `results` at each, and the `recommended` one. For a list of LoRAs, a
        `MixComparison`. Without a LoRA, only the evaluations of the `base` model and the path of the report.

    Raises:
        ConfigError: an argument is invalid or missing, or the pipeline has no LoRA that can be turned off.
        DataError: the prompts cannot be read, or the example images of the run have changed.
        ResumeError: the run has not finished the round.
        WeightsError: the LoRA is missing, corrupt or for another model, or the model is not the one that the run was
            trained on.

    Examples:
        >>> result = raftdiff.evaluate_lora("runs/demo", prompts=["a red cross", "a blue circle"], seeds_per_prompt=2)
        >>> gain = result.aligned[0].gains["clip"]  # with its 95% interval: gain.mean, gain.low, gain.high
        >>> len(result.aligned[0].per_sample["clip"])
        4
    """
    options = EvaluationOptions(
        prompts=prompts,
        overrides={
            "evaluation": {
                "seeds_per_prompt": seeds_per_prompt,
                "max_final_seeds": seeds_per_prompt,
                "guidance_scales": guidance_scales,
            },
            "sampling": {
                "num_inference_steps": num_inference_steps,
                "sizes": [] if height or width else None,
                "max_new_tokens": max_new_tokens,
            },
            "model": {"height": height, "width": width, "quantization": quantization},
        },
        reward_objects=rewards or {},
        use_trigger=use_trigger and lora is not None,
        output=None if output is None else expand_path(output),
        allow_code=allow_code,
        make_display=make_display,
    )
    stack = ExitStack()

    def load_any(sources: Sequence[LoraSource], reward: object, held_out_rewards: Sequence[object]) -> LoadedLora:
        config, completed = _configure(sources, options, reward, held_out_rewards, model=model, modality=modality)
        return stack.enter_context(load_any_lora(sources, config, completed))

    with stack:
        if lora is None:
            if not (model and reward and prompts) or pipeline is not None or held_out_rewards:
                raise ConfigError("name a run or a LoRA, or give --model, --reward and --prompts to evaluate a model")
            if round is not None or strength not in (None, 1) or not use_trigger:
                raise ConfigError("--round, --strength and --no-trigger need a LoRA: name one, or remove them")
            return _evaluate_base_model(load_any([LoraSource(file=None)], reward, ()))

        if is_lora_list(lora):
            sources = stack.enter_context(open_loras(lora, round=round, model=model, pipeline=pipeline))
            mixes = list_mixes(strength, len(sources))
            arguments = [each.folder if isinstance(each, RunConfig) else each for each in lora]
            arguments += ["--model", model] if model else []
            return load_any(sources, reward or [], held_out_rewards).compare_mixes(mixes, arguments)

        is_sweep = isinstance(strength, Iterable)
        strengths = check_strengths(
            strength if isinstance(strength, Iterable) else [1 if strength is None else strength]
        )
        if reward is None:
            run = _require_run(lora)
            saved = find_saved_run(run, round)
            if not _is_in_history(saved):
                reward, held_out_rewards = _get_run_rewards(saved, held_out_rewards)
        if reward is None:
            if held_out_rewards or modality or quantization or not use_trigger:
                raise ConfigError(
                    "a run is evaluated with its own rewards, model and triggers: to change these, add --reward (in "
                    "Python, reward=...)"
                )
            report_path = _choose_run_report(saved.config, options.output, is_sweep=is_sweep)
            saved = stack.enter_context(open_run(run, round=round, model=model, pipeline=pipeline))
            loaded: LoadedLora = stack.enter_context(load_run(saved, strengths, options, report_path))
        elif rewards:
            raise ConfigError("rewards=... supplies those of a run, and reward=... replaces them: pass only one")
        else:
            source = open_lora(lora, round=round, strengths=strengths, model=model, pipeline=pipeline)
            loaded = load_any([stack.enter_context(source)], reward, held_out_rewards)
        if is_sweep:
            return loaded.compare_strengths(strengths)
        result, note = loaded.evaluate(strengths[0])
    return LoraEvaluation(
        config=loaded.evaluation.context.config,
        round=result.pair.round if isinstance(loaded, LoadedRun) else None,
        base=result.pair.base,
        aligned=result.pair.aligned,
        verdict=result.verdict,
        overlap_warning=loaded.overlap_warning,
        report_path=loaded.report_path,
        notes=(loaded.strength_note, note),
    )


def _evaluate_base_model(loaded: LoadedLora) -> BaseEvaluation:
    final = loaded.evaluation
    context = final.context
    evaluations = evaluate(
        final.policy, final.rewards, final.prompts, context.config, round=0, folder=final.folder, context=context
    )
    result = BaseEvaluation(config=context.config, base=evaluations.base, report_path=loaded.report_path)
    if context.is_main:
        write_base_report(result, final.folder)
    return result


def _choose_run_report(config: RunConfig, output: Path | None, *, is_sweep: bool) -> Path:
    """Return the path of the report. That of one strength is among the evaluations of its run by default."""
    if is_sweep and not config.trained_rewards:
        raise ConfigError("this run has no reward to compare strengths by: add --reward (in Python, reward=...)")
    if output is None and not is_sweep and can_keep(config.paths):
        output = choose_run_folder(config.paths)
    return choose_report_path(output, config.name)


def _require_run(lora: object) -> RunLike:
    if not isinstance(lora, RunLike):
        raise ConfigError("a loaded model has no rewards of its own: pass reward=... and prompts=...")
    if isinstance(lora, RunConfig) or is_run(lora):
        return lora
    folder = expand_path(lora)
    try:
        find_lora_file(folder)
    except WeightsError:
        if not RunPaths(folder).has_run:
            return lora  # opening it reports that it is no run
        raise
    raise ConfigError(
        f"{lora} belongs to no run, so name its model and how to judge it: add --model, --reward and --prompts "
        "(in Python, model=..., reward=... and prompts=...)"
    )


def _is_in_history(saved: SavedRun) -> bool:
    """Return whether the run's own evaluation is of this LoRA. Its export is outdated once it trains further."""
    is_export = saved.path is not None and saved.round is None
    return not saved.is_other_file and (not is_export or is_finished(saved.config.folder))


def _get_run_rewards(saved: SavedRun, held_out_rewards: Sequence[Any]) -> tuple[list[RewardConfig], list[Any]]:
    """Return the trained and the held-out rewards of a run, to judge another file in its folder by."""
    config = saved.config
    rewards = [*config.rewards, *config.evaluation.held_out_rewards]
    needs_run = any(reward.uses_run_references or reward.uses_run_votes for reward in rewards)
    if needs_run or not config.trained_rewards or config.paths.user_objects.exists():
        raise ConfigError(
            f"{saved.path} is not the LoRA that its run evaluates: add --reward (in Python, reward=...), or give "
            f"{config.folder}, and choose with --round and --strength"
        )
    return list(config.rewards), [*config.evaluation.held_out_rewards, *held_out_rewards]


def _describe_rewards(
    reward: object, held_out_rewards: Sequence[object]
) -> tuple[list[RewardConfig], list[RewardConfig], dict[str, Reward]]:
    """Return the settings of the rewards and of the held-out ones, and the objects among them by name."""
    values, weights = list_weighted_rewards(reward)
    values += held_out_rewards
    weights += [1.0] * len(held_out_rewards)
    names, objects = assign_reward_names([each.name if isinstance(each, RewardConfig) else each for each in values])
    settings = [
        value
        if isinstance(value, RewardConfig)
        else validate_settings(RewardConfig, {"name": name, "weight": weight}, where="evaluate")
        for value, name, weight in zip(values, names, weights, strict=True)
    ]
    num_trained = len(settings) - len(held_out_rewards)
    return settings[:num_trained], settings[num_trained:], objects


def _configure(
    sources: Sequence[LoraSource],
    options: EvaluationOptions,
    reward: object,
    held_out_rewards: Sequence[object],
    *,
    model: str | Path | None,
    modality: Modality | None,
) -> tuple[RunConfig, EvaluationOptions]:
    """Return the settings that any LoRA or a mix is judged with, and the options with its prompts and rewards."""
    host = get_host(sources)
    if options.overrides["model"]["quantization"] and host.pipeline is not None:
        raise ConfigError("quantization is for a model that raftdiff loads: remove it, or pass model=...")
    values = _describe_generation(host, model, modality)
    trained, held_out, objects = _describe_rewards(reward, held_out_rewards)
    prompts = options.prompts
    if len(sources) > 1:  # all mixes take the same seeds, and may trade one goal for another
        trained, held_out = collect_rewards(sources, trained, held_out)
        values["evaluation"] |= {"max_final_seeds": 0, "accepted_losses": [goal.reported_name for goal in trained]}
    elif prompts is None and host.run:
        prompts = host.run.config.evaluation.prompts or None
    if len(sources) > 1 or host.is_base_model:
        values["evaluation"]["other_prompts"] = []
    if prompts is None:
        prompts = collect_prompts(sources)
    if isinstance(prompts, str | Path) or all(isinstance(prompt, str) for prompt in prompts):
        values["evaluation"]["prompts"] = serialize_source(prompts)
    values["evaluation"]["held_out_rewards"] = held_out
    config = validate_settings(RunConfig, {**values, "rewards": trained, "output": REPORTS_FOLDER}, where="evaluate")
    completed = replace(options, prompts=prompts, reward_objects={**objects, **options.reward_objects})
    return override_config(config, "evaluate", **options.overrides), completed


def _describe_generation(source: LoraSource, model: str | Path | None, modality: Modality | None) -> dict[str, Any]:
    """Return the settings that a LoRA generates with: those of its run, or else the defaults."""
    if source.run:
        names: dict[str, Any] = {
            "model": {"modality", *WEIGHT_SETTINGS, *GENERATION_SETTINGS["model"]},
            "sampling": {"batch_size", "sizes", *GENERATION_SETTINGS["sampling"]},
            "evaluation": {"guidance_scales"},
        }
        if get_default_device() != "cpu":  # the model may fit into this GPU only as it did in the run
            names["model"] |= {"quantization", "offload"}
        return source.run.config.model_dump(mode="json", include=names)
    return {"model": describe_model(source, model, modality), "evaluation": {}}
