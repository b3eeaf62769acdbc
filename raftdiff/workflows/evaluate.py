"""Compare the LoRA of a run with its base model."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, cast

from raftdiff.assembly.build import build
from raftdiff.assembly.prompts import build_prompts
from raftdiff.config.loading import has_earlier_format
from raftdiff.config.overrides import override_config
from raftdiff.config.schema import RunConfig
from raftdiff.core.errors import ConfigError, DataError
from raftdiff.core.reward import Reward
from raftdiff.core.types import Evaluation
from raftdiff.data.prompts import serialize_source
from raftdiff.loop.evaluation.final_evaluation import repeat_final_evaluation
from raftdiff.loop.evaluation.references import restore_baseline
from raftdiff.loop.folder.checkpointing import load_export_adapter
from raftdiff.loop.folder.fingerprints import check_same_examples, check_same_initial_lora
from raftdiff.loop.folder.initial_lora import restore_initial_lora
from raftdiff.loop.run import Run
from raftdiff.runtime.hub_kernels import block_hub_kernels
from raftdiff.runtime.sharding import is_sharded
from raftdiff.runtime.torch_state import default_torch_state
from raftdiff.storage.blind_votes import read_blind_test
from raftdiff.storage.checkpoints import CheckpointManager
from raftdiff.storage.files import verify_manifest
from raftdiff.storage.metrics import is_finished, read_finished_reports
from raftdiff.verdict.choice import correct_for_choice
from raftdiff.verdict.history import History
from raftdiff.verdict.verdict import Verdict, judge_model

from .progress import DisplayFactory, create_logging_display
from .runs import RunLike
from .saved_run import SavedRun, open_run

if TYPE_CHECKING:
    from raftdiff.pipelines.policy import PipelinePolicy


@dataclass(frozen=True, kw_only=True)
class LoraEvaluation:
    """The evaluations of a LoRA and its base model on the same prompts and seeds."""

    config: RunConfig
    """The settings that were used."""
    round: int
    """The round whose LoRA was evaluated."""
    base: Sequence[Evaluation]
    """The base model at each guidance scale."""
    aligned: Sequence[Evaluation]
    """The LoRA at each guidance scale, with its `gains` over the base model."""
    verdict: Verdict
    """The verdict. With the run's own settings, it is that of the run."""
    overlap_warning: str | None
    """A warning if the run was trained on some of the prompts."""


@block_hub_kernels()
@default_torch_state()
def evaluate_lora(
    run: RunLike,
    *,
    round: int | None = None,
    strength: float = 1.0,
    model: str | Path | None = None,
    pipeline: object = None,
    prompts: str | Path | Sequence[str] | None = None,
    seeds_per_prompt: int | None = None,
    guidance_scales: Sequence[float] | None = None,
    num_inference_steps: int | None = None,
    height: int | None = None,
    width: int | None = None,
    rewards: Mapping[str, Reward | Callable] | None = None,
    allow_code: bool = False,
    make_display: DisplayFactory = create_logging_display,
) -> LoraEvaluation:
    """Compare the LoRA of a run with its base model, like `raftdiff evaluate`.

    Arguments that are None keep the run's setting. Nothing is written to the run folder.

    Args:
        run: the run folder, or its configuration.
        round: the round whose LoRA to use, from 1. Defaults to the one that the run exports.
        strength: the factor that multiplies the LoRA's update; 0 is the base model.
        model: another checkpoint to use the LoRA on, such as a distilled one or a fine-tune.
        pipeline: the run's loaded base model, or a pair of a language model and its tokenizer. It is left unchanged.
        prompts: a list, a file, or a source such as `shapes:bare/24`. No other prompts are evaluated then.
        seeds_per_prompt: a fixed number of samples for each prompt. By default, more are taken while the gain is not
            clear, as in the final evaluation of a run.
        guidance_scales: the guidance scales to evaluate at.
        num_inference_steps: number of denoising steps.
        height: image height in pixels.
        width: image width in pixels.
        rewards: Reward objects or functions by name, for rewards of the run that are not registered.
        allow_code: whether names like `module:Class` may be imported.
        make_display: creates the progress display. Pass `raftdiff.create_display` for progress bars.

    Returns:
        The evaluations of both models, and the verdict.

    Raises:
        ConfigError: an argument is invalid.
        DataError: the folder is not a run, the prompts cannot be read, or its example images have changed.
        ResumeError: the run has not finished the round.
        WeightsError: the LoRA is missing or corrupt, or the model is not the one that the run was trained on.

    Examples:
        >>> result = raftdiff.evaluate_lora("runs/demo", prompts=["a red cross", "a blue circle"], seeds_per_prompt=2)
        >>> gain = result.aligned[0].gains["clip"]  # with its 95% interval: gain.mean, gain.low, gain.high
        >>> len(result.aligned[0].per_sample["clip"])
        4
    """
    with open_run(run, round=round, model=model, pipeline=pipeline) as saved:
        round = saved.find_round()
        config = override_config(
            restore_initial_lora(saved.config),
            where="evaluate",
            adapter={"targets": _list_earlier_targets(saved, round)},
            evaluation={
                "prompts": None if prompts is None else serialize_source(prompts),
                "seeds_per_prompt": seeds_per_prompt,
                "max_final_seeds": seeds_per_prompt,
                "other_prompts": None if prompts is None else [],
                "guidance_scales": guidance_scales,
            },
            sampling={
                "num_inference_steps": num_inference_steps,
                "sizes": [] if height or width else None,
            },
            model={"height": height, "width": width},
        )
        history = History.from_reports(saved.config, read_finished_reports(saved.config.folder))
        num_candidates = max(1, len(history.rounds)) if prompts is None else 1
        if prompts is not None:
            config = _unset(config, "num_interim_prompts")
        if height or width:
            config = _unset(config, "full_size")
        with make_display(config) as display:
            loaded_run = build(
                config, pipeline=saved.pipeline, rewards=rewards, allow_code=allow_code, trains=False, display=display
            )
            _load_adapter(saved, loaded_run, round, strength)
            final = repeat_final_evaluation(loaded_run, round, num_candidates)
    if prompts is None:
        final["held-out"] = correct_for_choice(history, final["held-out"])
    else:
        with suppress(DataError):  # the run's training prompts may not be on this machine
            training_prompts, _ = build_prompts(saved.config)
            loaded_run = replace(loaded_run, prompts=training_prompts)
    # Votes say nothing about another use of the LoRA.
    overrides = (prompts, guidance_scales, num_inference_steps, height, width)
    is_as_voted = strength == 1 and not saved.is_other_model and all(value is None for value in overrides)
    blind_test = read_blind_test(saved.config.paths) if is_as_voted else None
    return LoraEvaluation(
        config=config,
        round=round,
        base=final["held-out"].base,
        aligned=final["held-out"].aligned,
        verdict=judge_model(replace(history, config=config), final, blind_test),
        overlap_warning=loaded_run.overlap_warning,
    )


def _find_lora(saved: SavedRun, round: int) -> Path:
    """Return the folder of a round's LoRA. A run that is not finished has not exported its best round yet."""
    return (saved if is_finished(saved.config.folder) else replace(saved, round=round)).find_lora()


def _list_earlier_targets(saved: SavedRun, round: int) -> list[str] | None:
    """Return the denoiser's trained layers if the run is of an earlier version, where `all` and `linear` had more."""
    from raftdiff.pipelines.lora.files import find_lora_file, read_shapes
    from raftdiff.pipelines.lora.names import PEFT_PREFIX, list_layer_names

    config = saved.config
    has_lora_of_images = config.model.modality == "image" and config.adapter.method != "full"
    if not has_lora_of_images or not has_earlier_format(config.paths):
        return None
    layers = list_layer_names(read_shapes(find_lora_file(_find_lora(saved, round))))
    prefixes = ("unet.", "transformer.", PEFT_PREFIX)
    return [layer.removeprefix(prefix) for layer in layers for prefix in prefixes if layer.startswith(prefix)]


def _unset(config: RunConfig, evaluation_setting: str) -> RunConfig:
    return config.model_copy(update={"evaluation": config.evaluation.model_copy(update={evaluation_setting: None})})


def _load_adapter(saved: SavedRun, run: Run, round: int, strength: float) -> None:
    """Verify the model of a run, and load the adapter of a round and the baselines of its rewards."""
    from raftdiff.pipelines.lora.apply import scale_lora
    from raftdiff.pipelines.lora.lora import Lora
    from raftdiff.pipelines.lora.read import read_lora

    policy = cast("PipelinePolicy", run.policy)
    check_same_examples(run)
    if verify_manifest(run.config.paths.initial_lora):  # the copy is corrupt, or the run is from 0.5.0
        check_same_initial_lora(run)
    if not is_sharded(policy.denoiser):
        with run.offloading, policy.adapter.disabled():
            saved.verify(policy.pipeline)
    for reward in run.reference_rewards:
        restore_baseline(reward, saved.config.folder)
    if not isinstance(policy.adapter, Lora):
        if strength != 1 or saved.is_other_model:
            raise ConfigError("adapter.method: full trains no LoRA, so it has no strength and fits no other model")
        policy.load_adapter(load_export_adapter(CheckpointManager(saved.config.paths.checkpoints).load(round)))
        return

    lora = _find_lora(saved, round)
    policy.adapter.load_weights(scale_lora(policy.pipeline, read_lora(lora, policy.pipeline), strength))
