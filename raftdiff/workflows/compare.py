"""Train several methods with the same base model, prompts, rewards, seeds and compute budget, and compare them."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path

from raftdiff.assembly.checks import build_algorithm
from raftdiff.assembly.devices import build_accelerator, resolve_device, resolve_dtypes
from raftdiff.assembly.prompts import build_prompts, resolve_with_prompts
from raftdiff.assembly.resolve import create_algorithm, resolve
from raftdiff.assembly.triggers import resolve_triggers
from raftdiff.config.comparison import CompareConfig, load_compare_config
from raftdiff.config.loading import diff_configs, has_earlier_format, keep_default_rounds, load_saved_config
from raftdiff.config.open_settings import BASE_MODEL_SETTINGS, GPU_SETTINGS, fill_open_settings, reopen_settings
from raftdiff.config.paths import expand_path
from raftdiff.config.schema import RunConfig
from raftdiff.config.triggers import close_triggers
from raftdiff.core.errors import ConfigError, ResumeError
from raftdiff.core.reward import Reward
from raftdiff.loop.folder.fingerprints import check_same_evaluation
from raftdiff.loop.rounds import run_rounds
from raftdiff.loop.run import Run
from raftdiff.planning.build import build
from raftdiff.reporting.comparison import write_results
from raftdiff.reporting.comparison_report import write_comparison_report
from raftdiff.reporting.outcomes import Comparison, RunOutcome, read_outcome, summarize_methods
from raftdiff.runtime.processes.interrupts import Interrupted
from raftdiff.storage.run_status import needs_resume
from raftdiff.storage.samples import open_baseline_store, open_evaluation_store

from .progress import DisplayFactory, create_logging_display


def compare_methods(
    config: CompareConfig | str | Path,
    *,
    rewards: Mapping[str, Reward] | None = None,
    allow_code: bool = False,
    make_display: DisplayFactory = create_logging_display,
) -> Comparison:
    """Train several methods with the same budget and compare them, like `raftdiff compare`.

    Finished runs are reused and interrupted ones are resumed. The results are also written to compare.html and
    results.json in the comparison's folder.

    Args:
        config: the settings, or a YAML file with them.
        rewards: Reward objects by name, used instead of registered ones.
        allow_code: whether names like `module:Class` may be imported.
        make_display: creates the progress display of each run. Pass `raftdiff.create_display` for progress bars.

    Returns:
        The gains and costs of each method, and the individual runs.

    Raises:
        ConfigError: a setting is invalid, or the methods would be evaluated on different prompts.
        ResumeError: the folder has a run of the same name with other settings.

    Examples:
        >>> base = {
        ...     "prompts": ["a red circle", "a blue square"],
        ...     "rewards": "jpeg",
        ...     "sampling": {"samples_per_prompt": 2, "num_inference_steps": 2},
        ...     "evaluation": {"seeds_per_prompt": 2},
        ... }
        >>> methods = {"raft": {}, "dpo": {"algorithm": "dpo"}}
        >>> config = raftdiff.CompareConfig(base=base, methods=methods, budget=10, seeds=[0])
        >>> comparison = raftdiff.compare_methods(config)
        >>> gains = {result.method: result.gains["jpeg"].mean for result in comparison.methods}
        >>> print(comparison.report_path)
        runs/compare/compare.html
    """
    if not isinstance(config, CompareConfig):
        config = load_compare_config(expand_path(config))
    runs = config.runs()
    runs = _share_triggers(runs, allow_code=allow_code)
    runs = _share_reward_scale(runs, allow_code=allow_code)
    _check_same_held_out([run_config for _, run_config in runs], allow_code=allow_code)

    outcomes: list[RunOutcome] = []
    for method, given_config in runs:
        given_config = keep_default_rounds(given_config)
        device = resolve_device(given_config, build_accelerator(given_config))
        if outcomes and device.type == "cuda":
            given_config = _share_quantization(given_config, outcomes[0].config)
        resolved, _, _ = resolve_with_prompts(given_config, allow_code=allow_code)
        run_config = resolve_dtypes(resolved, device)  # as it is saved
        saved_path = run_config.paths.config
        is_started = saved_path.exists()
        if has_earlier_format(run_config.paths):
            raise ResumeError(f"{run_config.folder} holds a run of an earlier version; give the comparison a new name")
        saved_config = load_saved_config(saved_path) if is_started else run_config
        if changes := diff_configs(_ignore_speed_settings(saved_config), _ignore_speed_settings(run_config)):
            raise ResumeError(
                f"{run_config.folder} holds a run with other settings ({', '.join(changes)}); give the comparison a "
                "new name"
            )
        if needs_resume(run_config.folder):
            with make_display(run_config) as display:
                display.log(f"{run_config.name}:")
                try:
                    run = build(given_config, rewards=rewards, allow_code=allow_code, display=display)
                    if not is_started:
                        _reuse_base_samples(outcomes, run)
                    run_rounds(run, resume=is_started)
                except Interrupted as interrupted:
                    message = f"{run_config.folder} is not finished: the same command resumes it"
                    raise Interrupted(interrupted.signum, message) from None
        outcomes.append(read_outcome(method, resolve_dtypes(resolved, device)))

    comparison = Comparison(config=config, methods=summarize_methods(outcomes), outcomes=outcomes)
    write_results(config.folder, comparison.methods)
    write_comparison_report(comparison)
    return comparison


def _share_quantization(config: RunConfig, first: RunConfig) -> RunConfig:
    """Load the model as the first run did, although this method may need more or less memory."""
    if config.model.base != first.model.base or config.adapter.method != "lora":
        return config
    return fill_open_settings(config, {"model.quantization": first.model.quantization or "none"})


def _ignore_speed_settings(config: RunConfig) -> RunConfig:
    """Reopen the settings that may follow the GPU, and change results only by rounding."""
    kept = BASE_MODEL_SETTINGS if config.model.quantization else set()
    return reopen_settings(config, {*GPU_SETTINGS, "model.compile"} - kept)


def _share_triggers(runs: Sequence[tuple[str, RunConfig]], *, allow_code: bool) -> list[tuple[str, RunConfig]]:
    """Give all runs the triggers that any of them finds, so that they are evaluated on the same prompts."""
    found = []
    for _, config in runs:
        found += resolve_triggers(config, create_algorithm(config, allow_code=allow_code)).adapter.triggers or []
    shared = {"adapter.triggers": list(dict.fromkeys(found)) or None}
    return [(method, close_triggers(fill_open_settings(config, shared))) for method, config in runs]


def _share_reward_scale(runs: Sequence[tuple[str, RunConfig]], *, allow_code: bool) -> list[tuple[str, RunConfig]]:
    """Replace a default `combine: sum` if other runs standardize their rewards, so that all gains have one unit."""
    is_raw = [resolve(config, allow_code=allow_code).combine == "sum" for _, config in runs]
    return [
        (method, fill_open_settings(config, {"combine": "weighted-linear"}) if raw and not all(is_raw) else config)
        for (method, config), raw in zip(runs, is_raw, strict=True)
    ]


def _check_same_held_out(configs: Sequence[RunConfig], *, allow_code: bool) -> None:
    """Raise ConfigError if some runs hold out prompts by default, while those that train only on data do not."""
    by_default = [config for config in configs if config.evaluation.hold_out and not config.evaluation.prompts]
    sampling = [config for config in by_default if build_algorithm(config, allow_code=allow_code).trains_on != "data"]
    if not sampling or len(sampling) == len(by_default):
        return
    training, held_out = build_prompts(sampling[-1])
    if training != held_out:
        raise ConfigError(
            "methods that train only on data would be evaluated on all prompts, and the others on a held-out part: "
            "set evaluation.prompts"
        )


def _reuse_base_samples(finished: Sequence[RunOutcome], run: Run) -> None:
    """Copy the base model's evaluation samples and scores from a finished run with the same evaluation settings.

    Raises:
        ResumeError: that run has the same settings, but other evaluation prompts or other model components.
    """
    for outcome in finished:
        if _get_evaluation_settings(outcome.config) != _get_evaluation_settings(run.config):
            continue
        check_same_evaluation(outcome.config.folder, run)
        open_baseline_store(run.config.folder).copy_round(open_baseline_store(outcome.config.folder), 0)
        for evaluation in outcome.reports[0].evaluations:
            source = open_evaluation_store(outcome.config.folder, evaluation.guidance_scale)
            target = open_evaluation_store(run.config.folder, evaluation.guidance_scale)
            target.copy_round(source, 0)
        return


def _get_evaluation_settings(config: RunConfig) -> tuple[object, ...]:
    """Return the settings that the base model's evaluation samples and their scores depend on."""
    config = _ignore_speed_settings(config)
    sampling = config.sampling.model_dump(exclude={"samples_per_prompt", "rollout_steps"})
    evaluation = config.evaluation.model_dump(exclude={"every", "held_out_rewards"})
    scorers = (*config.rewards, *config.evaluation.held_out_rewards)
    rewards = {reward.reported_name: reward.model_dump(exclude={"weight"}) for reward in scorers}
    initial_lora = config.adapter.init_from if config.adapter.reference == "start" else None
    model = (config.model, initial_lora, config.training.precision)
    return model, config.seed, config.prompts.source, config.references, sampling, evaluation, rewards
