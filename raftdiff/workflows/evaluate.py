"""Compare a LoRA with its base model."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import dataclass, replace
from numbers import Real
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast, overload

from raftdiff.assembly.devices import get_default_device
from raftdiff.assembly.prompts import build_prompts
from raftdiff.assembly.rewards import assign_reward_names, list_weighted_rewards
from raftdiff.config.formats import MIN_RESUMABLE_FORMAT
from raftdiff.config.loading import has_earlier_format, validate_settings
from raftdiff.config.overrides import GENERATION_SETTINGS, override_config
from raftdiff.config.paths import expand_path
from raftdiff.config.schema import WEIGHT_SETTINGS, RewardConfig, RunConfig
from raftdiff.core.errors import ConfigError, DataError, WeightsError, short_repr
from raftdiff.core.layout import RunPaths
from raftdiff.core.reward import Reward
from raftdiff.core.types import Evaluation, FinalPart, Modality, PairedEvaluation, RoundReport
from raftdiff.data.prompts import PromptSource, serialize_source
from raftdiff.loop.evaluation.final_evaluation import open_final_evaluation, repeat_final_evaluation
from raftdiff.loop.evaluation.references import restore_baseline
from raftdiff.loop.folder.checkpointing import load_export_adapter
from raftdiff.loop.folder.fingerprints import check_same_examples, check_same_initial_lora
from raftdiff.loop.folder.initial_lora import restore_initial_lora
from raftdiff.loop.run import Run
from raftdiff.planning.build import build
from raftdiff.reporting.cautions import add_cautions
from raftdiff.reporting.run_record import read_run_record
from raftdiff.reporting.strengths import StrengthComparison
from raftdiff.runtime import _compat
from raftdiff.runtime.devices.batches import explain_out_of_memory
from raftdiff.runtime.devices.torch_state import default_torch_state
from raftdiff.runtime.network.hub_kernels import block_hub_kernels
from raftdiff.runtime.processes.distributed import detect_lost_peers
from raftdiff.runtime.processes.sharding import is_sharded
from raftdiff.storage.blind_votes import read_blind_test
from raftdiff.storage.checkpoints import CheckpointManager
from raftdiff.storage.manifests import is_intact
from raftdiff.storage.metrics import read_finished_reports
from raftdiff.storage.reference_matches import MatchStore
from raftdiff.storage.run_status import is_finished
from raftdiff.verdict.choice import correct_for_choice
from raftdiff.verdict.history import History
from raftdiff.verdict.verdict import Verdict, collect_evidence, judge_model, list_standing_reports

from .evaluate_any import LoraSource, choose_report_path, evaluate_any_lora, load_any_lora
from .progress import DisplayFactory, create_logging_display
from .runs import RunLike, find_enclosing_run
from .saved_run import SavedRun, borrow_pipeline, find_saved_run, open_run
from .strengths import LoadedLora, compare_strengths

if TYPE_CHECKING:
    from raftdiff.pipelines.policy import PipelinePolicy

REPORTS_FOLDER = "runs/evaluations"

Sections = dict[str, dict[str, Any]]
"""Settings by section and name."""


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
    report_path: Path | None = None
    """The report with pairs of samples. It is written only for a `reward` of the caller's: a run has its own."""

    def list_closing_lines(self) -> list[str]:
        """Return the lines that end `raftdiff evaluate`: the verdict, and the path of the report."""
        lines = self.verdict.lines
        if self.report_path:
            lines.append(f"report  {self.report_path}")
        return lines

    def __repr__(self) -> str:
        return "\n".join(self.list_closing_lines())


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
    strength: float | Sequence[float] = 1.0,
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
) -> LoraEvaluation | StrengthComparison:
    """Compare a LoRA with the model without it, on the same prompts and seeds, like `raftdiff evaluate`.

    With `reward`, it judges any LoRA, and writes a report. Without it, it repeats the final evaluation of a run or of
    one of its rounds. Another LoRA in a run folder, such as an export, is judged like any, by the run's rewards.

        pipe.load_lora_weights("ink.safetensors")
        result = evaluate_lora(pipe, reward="pickscore", prompts="prompts.txt")
        result = evaluate_lora("ink.safetensors", model="sdxl.safetensors", reward="pickscore", prompts="prompts.txt")

    For the LoRA of a run, arguments that are None keep the run's setting. Nothing is written to the run folder.

    Args:
        lora: a run folder or its configuration, or the file or folder of a LoRA in the format of diffusers, kohya or
            peft. Or a diffusers pipeline with a LoRA loaded, or a pair of such a language model and its tokenizer.
            All its active LoRAs are then judged together, and it is left unchanged.
        reward: what to judge it by, in any form that `align` takes, or as `RewardConfig` objects with options.
        held_out_rewards: with `reward`, further rewards that must not fall.
        prompts: a list, a file, or a source such as `shapes:bare/24`. Take at least 12 for a clear verdict. Without
            `reward`, no prompts of other kinds are evaluated then.
        model: the checkpoint to use the LoRA on. For a run, another one than its own, such as a fine-tune.
        pipeline: the loaded base model instead, or a pair of a language model and its tokenizer. It is left unchanged.
        round: the round of a run whose LoRA to use, from 1. Defaults to the one that the run exports.
        strength: the factor that multiplies the LoRA's update; 0 is the base model. With a list, the model is
            loaded once, and evaluated at each strength on the same seeds.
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
        output: with `reward` or several strengths, the folder of the report, instead of one in `runs/evaluations`.
        rewards: without `reward`, Reward objects or functions by name, for rewards of the run that are not registered.
        allow_code: whether names like `module:Class` may be imported.
        make_display: creates the progress display. Pass `raftdiff.create_display` for progress bars.

    Returns:
        The evaluations of both models, the verdict, and the path of the report. For a list of strengths, a
        `StrengthComparison` with the `results` at each, and the `recommended` one.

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
    has_several_strengths = isinstance(strength, Iterable)
    strengths = _check_strengths(strength if isinstance(strength, Iterable) else [strength])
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
    if reward is None:
        run = _require_run(lora)
        saved = find_saved_run(run, round)
        if not _is_in_history(saved):
            reward, held_out_rewards = _get_run_rewards(saved, held_out_rewards)
    if reward is None:
        if held_out_rewards or modality or quantization or (output and not has_several_strengths) or not use_trigger:
            raise ConfigError(
                "a run is evaluated with its own rewards, model and triggers, and has its own report: to change these, "
                "add --reward (in Python, reward=...)"
            )
        with (
            open_run(run, round=round, model=model, pipeline=pipeline) as saved,
            _load_run(saved, strengths, prompts, overrides, rewards, allow_code, make_display) as (loaded_run, loaded),
        ):
            if not has_several_strengths:
                return _evaluate_run(saved, loaded_run, loaded, strengths[0], has_own_prompts=prompts is None)
            if not loaded_run.config.trained_rewards:
                raise ConfigError(
                    "this run has no reward to compare strengths by: add --reward (in Python, reward=...)"
                )
            in_reports_folder = loaded_run.config.model_copy(update={"output": REPORTS_FOLDER})
            return compare_strengths(loaded, strengths, choose_report_path(in_reports_folder, output, loaded.name))

    if rewards:
        raise ConfigError("rewards=... supplies those of a run, and reward=... replaces them: pass only one of them")
    trained, held_out, reward_objects = _describe_rewards(reward, held_out_rewards)
    with _open_lora(lora, round=round, strengths=strengths, model=model, pipeline=pipeline) as source:
        values = _describe_generation(source, model, modality)
        if prompts is None:
            prompts = _get_run_prompts(source)
        if isinstance(prompts, str | Path) or all(isinstance(prompt, str) for prompt in prompts):
            values["evaluation"]["prompts"] = serialize_source(prompts)
        values["evaluation"]["held_out_rewards"] = held_out
        overrides["model"]["quantization"] = quantization
        if quantization and source.pipeline is not None:
            raise ConfigError("quantization is for a model that raftdiff loads: remove it, or pass model=...")
        config = validate_settings(
            RunConfig, {**values, "rewards": trained, "output": REPORTS_FOLDER}, where="evaluate"
        )
        config = override_config(config, "evaluate", **overrides)
        with (
            make_display(config) as display,
            load_any_lora(
                source,
                config,
                prompts,
                reward_objects,
                use_trigger=use_trigger,
                output=output,
                allow_code=allow_code,
                display=display,
            ) as (loaded, report_path),
        ):
            if has_several_strengths:
                return compare_strengths(loaded, strengths, report_path)
            pair, verdict = evaluate_any_lora(loaded, strengths[0], report_path, source.describe(strengths[0]))
    return LoraEvaluation(
        config=loaded.evaluation.context.config,
        round=None,
        base=pair.base,
        aligned=pair.aligned,
        verdict=verdict,
        report_path=report_path,
    )


def _check_strengths(values: Iterable[object]) -> list[float]:
    given = list(values)
    strengths = [float(value) for value in given if isinstance(value, Real) and math.isfinite(value)]
    if not given or len(strengths) < len(given):
        raise ConfigError(f"strength is {short_repr(given)}: give a number, or a list such as [0.6, 0.8, 1]")
    return strengths


# ------------------------------------------------------------------------------------------------ any LoRA


def _is_run(lora: RunLike) -> bool:
    return isinstance(lora, RunConfig) or RunPaths(find_enclosing_run(lora)).is_run


def _require_run(lora: object) -> RunLike:
    from raftdiff.pipelines.lora.files import find_lora_file

    if not isinstance(lora, RunLike):
        raise ConfigError("a loaded model has no rewards of its own: pass reward=... and prompts=...")
    if isinstance(lora, RunConfig) or _is_run(lora):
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
) -> tuple[list[object], list[object], dict[str, Reward]]:
    """Return the settings of the rewards and of the held-out ones, and the objects among them by name."""
    values, weights = list_weighted_rewards(reward)
    values += held_out_rewards
    weights += [1.0] * len(held_out_rewards)
    names, objects = assign_reward_names([each.name if isinstance(each, RewardConfig) else each for each in values])
    settings: list[object] = [
        value if isinstance(value, RewardConfig) else {"name": name, "weight": weight}
        for value, name, weight in zip(values, names, weights, strict=True)
    ]
    num_trained = len(settings) - len(held_out_rewards)
    return settings[:num_trained], settings[num_trained:], objects


@contextmanager
def _open_lora(
    lora: object, *, round: int | None, strengths: Sequence[float], model: str | Path | None, pipeline: object
) -> Iterator[LoraSource]:
    """Context manager that finds a LoRA and its model, and restores a model of the caller's on exit."""
    if isinstance(lora, RunLike) and _is_run(lora):
        with open_run(lora, round=round, model=model, pipeline=pipeline) as saved:
            yield LoraSource(file=saved.path or saved.find_lora(), pipeline=saved.pipeline, run=saved)
        return
    if round is not None:
        raise ConfigError("a round chooses among the LoRAs of a run: give its folder, or remove the round")
    if isinstance(lora, str | Path):
        if (model is None) == (pipeline is None):
            raise ConfigError(
                f"{lora} belongs to no run, so name its model with --model (in Python, model=... or pipeline=...)"
            )
        with nullcontext() if pipeline is None else borrow_pipeline(_check_loaded(pipeline)) as borrowed:
            yield LoraSource(file=expand_path(lora), pipeline=borrowed)
        return
    if model is not None or pipeline is not None or strengths != [1]:
        raise ConfigError(
            "a model with a LoRA loaded is evaluated as it is: remove model, pipeline and strength, and scale its LoRA "
            "with set_adapters()"
        )
    with borrow_pipeline(_check_loaded(lora), with_lora=True) as borrowed:
        yield LoraSource(file=None, pipeline=borrowed)


def _check_loaded(pipeline: object) -> object:
    if hasattr(pipeline, "generate"):
        raise ConfigError(f"{type(pipeline).__name__} is a language model: pass a pair, (model, tokenizer)")
    if not isinstance(pipeline, tuple) and (isinstance(pipeline, Path) or not hasattr(pipeline, "__dict__")):
        raise ConfigError(f"{short_repr(pipeline)} is no loaded model: to name a checkpoint, pass model=...")
    return pipeline


def _describe_generation(source: LoraSource, model: str | Path | None, modality: Modality | None) -> Sections:
    """Return the settings that a LoRA generates with: those of its run, or else the defaults."""
    from raftdiff.pipelines.language.model import LanguageModel

    if source.run:
        names: dict[str, Any] = {
            "model": {"modality", *WEIGHT_SETTINGS, *GENERATION_SETTINGS["model"]},
            "sampling": {"batch_size", "sizes", *GENERATION_SETTINGS["sampling"]},
            "evaluation": {"guidance_scales"},
        }
        if get_default_device() != "cpu":  # the model may fit into this GPU only as it did in the run
            names["model"] |= {"quantization", "offload"}
        return source.run.config.model_dump(mode="json", include=names)
    if source.pipeline is not None:
        is_text = isinstance(source.pipeline, LanguageModel)
        loaded = source.pipeline.transformer if is_text else source.pipeline
        model = _compat.get_name_or_path(loaded) or type(loaded).__name__
        modality = "text" if is_text else "image"
    return {"model": {"path": str(model), "modality": modality or "image"}, "evaluation": {}}


def _get_run_prompts(source: LoraSource) -> PromptSource:
    if source.run is None or not source.run.config.evaluation.prompts:
        raise ConfigError("name the prompts to evaluate on with --prompts (in Python, prompts=...)")
    return source.run.config.evaluation.prompts


# ------------------------------------------------------------------------------------------------ the LoRA of a run


@contextmanager
def _load_run(
    saved: SavedRun,
    strengths: Sequence[float],
    prompts: PromptSource | None,
    overrides: Sections,
    rewards: Mapping[str, Reward | Callable] | None,
    allow_code: bool,
    make_display: DisplayFactory,
) -> Iterator[tuple[Run, LoadedLora]]:
    """Context manager that builds a run for its evaluation, and yields it with its LoRA."""
    round = saved.find_round()
    targets = _list_earlier_targets(saved, round)
    config = override_config(restore_initial_lora(saved.config), "evaluate", adapter={"targets": targets})
    config = override_config(config, "evaluate", **overrides)
    if prompts is not None:
        evaluation = {"prompts": serialize_source(prompts), "other_prompts": []}
        config = _unset(override_config(config, "evaluate", evaluation=evaluation), "num_interim_prompts")
    if overrides["model"]["height"] or overrides["model"]["width"]:
        config = _unset(config, "full_size")
    history = History.from_reports(saved.config, _read_reports(saved))
    record = read_run_record(saved.config.paths)
    # Votes say nothing about another use of the LoRA.
    changes = (prompts, overrides["evaluation"]["guidance_scales"], *overrides["sampling"].values())
    is_as_voted = strengths == [1] and not saved.is_other_model and all(value is None for value in changes)
    blind_test = read_blind_test(saved.config.paths) if is_as_voted else None

    def judge(final: Mapping[FinalPart, PairedEvaluation]) -> Verdict:
        held_out = correct_for_choice(history, final["held-out"]) if prompts is None else final["held-out"]
        return add_cautions(
            judge_model(replace(history, config=config), {**final, "held-out": held_out}, blind_test),
            checks=run.checks,
            lacks_prompt_check=run.lacks_prompt_check,
            unread_warning=run.unread_warning,
            overlap_warning=run.overlap_warning,
            matches=MatchStore(saved.config.folder) if is_as_voted else None,
        )

    with make_display(config) as display:
        run = build(
            config, pipeline=saved.pipeline, rewards=rewards, allow_code=allow_code, trains=False, display=display
        )
        run.checks.extend(record.checks if record else ())
        if prompts is not None:
            with suppress(DataError):  # the run's training prompts may not be on this machine
                training_prompts, _ = build_prompts(saved.config)
                run = replace(run, prompts=training_prompts)
        set_strength = _prepare_adapter(saved, run, round, strengths)
        with open_final_evaluation(run, round) as final_evaluation:
            yield run, LoadedLora(name=config.name, evaluation=final_evaluation, set_strength=set_strength, judge=judge)


def _read_reports(saved: SavedRun) -> Sequence[RoundReport]:
    """Read the reports that have chosen the round to evaluate."""
    reports = read_finished_reports(saved.config.folder)
    return list_standing_reports(reports) if saved.round is None else reports


def _evaluate_run(
    saved: SavedRun, run: Run, lora: LoadedLora, strength: float, *, has_own_prompts: bool
) -> LoraEvaluation:
    reports = _read_reports(saved)
    history = History.from_reports(saved.config, reports)
    # A LoRA that is exported at a lower strength has its verdict from the seeds of the confirmation.
    exported = collect_evidence(saved.config, reports)["held-out"]
    evaluation = replace(lora.evaluation, is_confirmation=saved.round is None and exported.strength != 1)
    lora.set_strength(strength)
    final = repeat_final_evaluation(run, evaluation, max(1, len(history.rounds)) if has_own_prompts else 1)
    if strength != 1:
        final["held-out"] = replace(final["held-out"], strength=strength)
    elif saved.round is None:  # the verdict says how the run has chosen the strength of its file
        final["held-out"] = replace(
            final["held-out"],
            strength=exported.strength,
            tried_strengths=exported.tried_strengths,
            full_strength_harm=exported.full_strength_harm,
        )
    pair = correct_for_choice(history, final["held-out"]) if has_own_prompts else final["held-out"]
    return LoraEvaluation(
        config=run.config,
        round=evaluation.round,
        base=pair.base,
        aligned=pair.aligned,
        verdict=lora.judge(final),
        overlap_warning=run.overlap_warning,
    )


def _find_lora(saved: SavedRun, round: int) -> Path:
    """Return the folder of a round's LoRA. A run that is not finished has not exported its best round yet."""
    return (saved if is_finished(saved.config.folder) else replace(saved, round=round)).find_lora()


def _list_earlier_targets(saved: SavedRun, round: int) -> list[str] | None:
    """Return the denoiser's trained layers if the run is of 0.6.0 or earlier, where `all` and `linear` had more."""
    from raftdiff.pipelines.lora.files import find_lora_file, read_shapes
    from raftdiff.pipelines.lora.names import PEFT_PREFIX, list_layer_names

    config = saved.config
    has_lora_of_images = config.model.modality == "image" and config.adapter.method != "full"
    if not has_lora_of_images or not has_earlier_format(config.paths, than=MIN_RESUMABLE_FORMAT):
        return None
    layers = list_layer_names(read_shapes(find_lora_file(_find_lora(saved, round))))
    prefixes = ("unet.", "transformer.", PEFT_PREFIX)
    return [layer.removeprefix(prefix) for layer in layers for prefix in prefixes if layer.startswith(prefix)]


def _unset(config: RunConfig, evaluation_setting: str) -> RunConfig:
    return config.model_copy(update={"evaluation": config.evaluation.model_copy(update={evaluation_setting: None})})


def _prepare_adapter(saved: SavedRun, run: Run, round: int, strengths: Sequence[float]) -> Callable[[float], object]:
    """Verify the model of a run, and restore its rewards. Returns a function that loads its adapter at a strength."""
    from raftdiff.pipelines.lora.apply import scale_lora
    from raftdiff.pipelines.lora.lora import Lora
    from raftdiff.pipelines.lora.read import read_lora

    policy = cast("PipelinePolicy", run.policy)
    check_same_examples(run)
    if not is_intact(run.config.paths.initial_lora):  # the copy is corrupt, or the run is from 0.5.0
        check_same_initial_lora(run)
    if not is_sharded(policy.denoiser):
        with run.offloading, policy.adapter.disabled():
            saved.verify(policy.pipeline)
    for reward in run.reference_rewards:
        restore_baseline(reward, saved.config.folder)
    adapter = policy.adapter
    if not isinstance(adapter, Lora):
        if strengths != [1] or saved.is_other_model:
            raise ConfigError("adapter.method: full trains no LoRA, so it has no strength and fits no other model")
        policy.load_adapter(load_export_adapter(CheckpointManager(saved.config.paths.checkpoints).load(round)))
        return lambda strength: None

    weights = read_lora(_find_lora(saved, round), policy.pipeline)
    return lambda strength: adapter.load_weights(scale_lora(policy.pipeline, weights, strength))
