"""Compare a LoRA with its base model."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, overload

from raftdiff.assembly.devices import get_default_device
from raftdiff.assembly.rewards import as_reward, assign_reward_names, list_weighted_rewards
from raftdiff.config.loading import validate_settings
from raftdiff.config.overrides import GENERATION_SETTINGS, override_config
from raftdiff.config.paths import expand_path
from raftdiff.config.schema import WEIGHT_SETTINGS, RewardConfig, RunConfig
from raftdiff.core.errors import ConfigError, WeightsError
from raftdiff.core.layout import RunPaths
from raftdiff.core.reward import Reward
from raftdiff.core.types import Evaluation, Modality
from raftdiff.data.prompts import PromptSource, serialize_source
from raftdiff.reporting.mixes import MixComparison
from raftdiff.reporting.strengths import StrengthComparison
from raftdiff.runtime.devices.batches import explain_out_of_memory
from raftdiff.runtime.devices.torch_state import default_torch_state
from raftdiff.runtime.network.hub_kernels import block_hub_kernels
from raftdiff.runtime.processes.peers import detect_lost_peers
from raftdiff.storage.run_status import is_finished
from raftdiff.verdict.verdict import Verdict

from .evaluate_any import evaluate_any_lora, load_any_lora
from .evaluate_mix import collect_prompts, collect_rewards, compare_mixes, list_mixes
from .evaluate_run import Sections, choose_run_report, evaluate_run, load_run
from .evidence import REPORTS_FOLDER, choose_report_path
from .loaded_lora import LoadedLora, compare_strengths
from .lora_source import (
    LoraSource,
    check_strengths,
    describe_model,
    get_host,
    is_lora_list,
    is_run,
    name_sources,
    open_lora,
    open_loras,
)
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
) -> LoraEvaluation | StrengthComparison | MixComparison:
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
            to mix, which generate with the settings of the first run, on the held-out prompts of all.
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
        `MixComparison`.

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
    output = None if output is None else expand_path(output)
    overrides: Sections = {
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
        "model": {"height": height, "width": width},
    }

    @contextmanager
    def load_any(
        sources: Sequence[LoraSource],
        trained: Sequence[RewardConfig],
        held_out: Sequence[RewardConfig],
        reward_objects: Mapping[str, Reward],
        prompts: PromptSource,
        **evaluation: object,
    ) -> Iterator[LoadedLora]:
        host = get_host(sources)
        if quantization and host.pipeline is not None:
            raise ConfigError("quantization is for a model that raftdiff loads: remove it, or pass model=...")
        values = _describe_generation(host, model, modality)
        values["evaluation"] |= {"held_out_rewards": held_out, **evaluation}
        if isinstance(prompts, str | Path) or all(isinstance(prompt, str) for prompt in prompts):
            values["evaluation"]["prompts"] = serialize_source(prompts)
        settings = {**values, "rewards": trained, "output": REPORTS_FOLDER}
        config = validate_settings(RunConfig, settings, where="evaluate")
        overrides["model"]["quantization"] = quantization
        config = override_config(config, "evaluate", **overrides)
        with (
            make_display(config) as display,
            load_any_lora(
                sources,
                config,
                prompts,
                reward_objects,
                use_trigger=use_trigger,
                output=output,
                allow_code=allow_code,
                display=display,
            ) as loaded,
        ):
            yield loaded

    if is_lora_list(lora):
        with open_loras(lora, round=round, model=model, pipeline=pipeline) as sources:
            mixes = list_mixes(strength, len(sources))
            given, given_held_out, reward_objects = _describe_rewards(reward or [], held_out_rewards)
            goals, checks = collect_rewards(sources, given, given_held_out)
            reward_objects |= {name: as_reward(value) for name, value in (rewards or {}).items()}
            prompts = collect_prompts(sources) if prompts is None else prompts
            # All mixes take the same seeds, and may trade one goal for another.
            accepted = [goal.reported_name for goal in goals]
            settings = {"max_final_seeds": 0, "other_prompts": [], "accepted_losses": accepted}
            arguments = [each.folder if isinstance(each, RunConfig) else each for each in lora]
            arguments += ["--model", model] if model else []
            with load_any(sources, goals, checks, reward_objects, prompts, **settings) as loaded:
                return compare_mixes(loaded, mixes, names=name_sources(sources), export_arguments=arguments)

    has_several_strengths = isinstance(strength, Iterable)
    strengths = check_strengths(strength if isinstance(strength, Iterable) else [1 if strength is None else strength])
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
        if has_several_strengths and not saved.config.trained_rewards:
            raise ConfigError("this run has no reward to compare strengths by: add --reward (in Python, reward=...)")
        if has_several_strengths:
            report_path = choose_report_path(output, saved.config.name)
        else:
            report_path = choose_run_report(saved, output)
        with (
            open_run(run, round=round, model=model, pipeline=pipeline) as saved,
            load_run(
                saved,
                strengths,
                prompts,
                overrides,
                rewards,
                report_path=report_path,
                allow_code=allow_code,
                make_display=make_display,
            ) as loaded_run,
        ):
            if has_several_strengths:
                return compare_strengths(loaded_run.lora, strengths)
            result, note = evaluate_run(loaded_run, strengths[0])
        return LoraEvaluation(
            config=loaded_run.run.config,
            round=result.pair.round,
            base=result.pair.base,
            aligned=result.pair.aligned,
            verdict=result.verdict,
            overlap_warning=loaded_run.run.overlap_warning,
            report_path=report_path,
            notes=(loaded_run.lora.strength_note, note),
        )

    if rewards:
        raise ConfigError("rewards=... supplies those of a run, and reward=... replaces them: pass only one of them")
    trained, held_out, reward_objects = _describe_rewards(reward, held_out_rewards)
    with open_lora(lora, round=round, strengths=strengths, model=model, pipeline=pipeline) as source:
        if prompts is None:
            prompts = (source.run and source.run.config.evaluation.prompts) or collect_prompts([source])
        with load_any([source], trained, held_out, reward_objects, prompts) as loaded:
            if has_several_strengths:
                return compare_strengths(loaded, strengths)
            result = evaluate_any_lora(loaded, strengths[0])
    return LoraEvaluation(
        config=loaded.evaluation.context.config,
        round=None,
        base=result.pair.base,
        aligned=result.pair.aligned,
        verdict=result.verdict,
        report_path=loaded.report_path,
        notes=(loaded.strength_note,),
    )


# ------------------------------------------------------------------------------------------------ any LoRA


def _require_run(lora: object) -> RunLike:
    from raftdiff.pipelines.lora.files import find_lora_file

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


def _describe_generation(source: LoraSource, model: str | Path | None, modality: Modality | None) -> Sections:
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
