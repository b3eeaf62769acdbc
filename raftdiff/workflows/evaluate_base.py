"""Evaluate a model without a LoRA, for example to count its classes before anything is trained."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from raftdiff.assembly.build import build_sampler, load_model
from raftdiff.assembly.checks import check_rewards
from raftdiff.assembly.devices import build_accelerator, resolve_device, resolve_dtypes
from raftdiff.assembly.prompts import load_model_prompts
from raftdiff.assembly.rewards import trains_on_shares
from raftdiff.config.recipes import fill_rounds
from raftdiff.config.schema import RunConfig
from raftdiff.core.types import Evaluation
from raftdiff.loop.evaluation.references import set_reward_baselines
from raftdiff.reporting.base_report import write_base_report
from raftdiff.runtime.devices.batches import explain_out_of_memory
from raftdiff.runtime.devices.torch_state import default_torch_state
from raftdiff.runtime.network.hub_kernels import block_hub_kernels
from raftdiff.runtime.processes.interrupts import handle_stop_signals
from raftdiff.runtime.processes.peers import detect_lost_peers
from raftdiff.runtime.processes.sample_batches import make_probe_batcher
from raftdiff.runtime.processes.shared_folders import shared_temporary_directory
from raftdiff.stages.context import Context, Display
from raftdiff.stages.evaluate import evaluate
from raftdiff.storage.file_errors import wrap_os_errors

from .evaluate_any import load_rewards
from .evidence import choose_report_path


@dataclass(frozen=True, kw_only=True)
class BaseEvaluation:
    """The evaluation of a model without a LoRA."""

    config: RunConfig
    """The settings that were used."""
    base: Sequence[Evaluation]
    """The model at each guidance scale."""
    report_path: Path


@block_hub_kernels()
@default_torch_state()
@explain_out_of_memory()
@detect_lost_peers()
def evaluate_base_model(
    config: RunConfig, *, output: Path | None, allow_code: bool, display: Display
) -> BaseEvaluation:
    """Score the samples of `config.model` for `evaluation.prompts` with `config.rewards`, and write a report.

    Args:
        config: the settings.
        output: the folder of the report. By default, a new one in `runs/evaluations`.
        allow_code: whether names like `module:Class` may be imported.
        display: shows the progress.

    Raises:
        ConfigError: a reward or one of its options is invalid, or `output` is a run folder.
        DataError: the prompts cannot be read, or a reward applies to none of them.
    """
    from raftdiff.pipelines.adapted_sampler import LoraSampler
    from raftdiff.pipelines.lora.apply import AttachedLokr

    check_rewards(config, {}, needs_gradients=False, allow_code=allow_code)
    prompts = load_model_prompts(config.evaluation.prompts or [], config.model, None)
    report_path = choose_report_path(output, "base-model")
    accelerator = build_accelerator(config)
    device = resolve_device(config, accelerator, None)
    config = resolve_dtypes(config, device, reward_objects={}, allow_code=allow_code)
    counts_shares = trains_on_shares(config, {}, allow_code=allow_code)
    config = fill_rounds(config, counts_shares=counts_shares, num_held_out=len(prompts))
    rewards = load_rewards(config, prompts, {}, device=str(device), allow_code=allow_code, display=display)
    sampler = build_sampler(config, load_model(config.model, str(device)))
    sampler.check_prompts(prompts)
    display.advance()
    policy = LoraSampler(sampler, AttachedLokr(sampler.pipeline, {}))

    with shared_temporary_directory(accelerator, Path(config.output)) as scratch, handle_stop_signals() as stop:
        batcher = make_probe_batcher(config, accelerator)
        context = Context(config=config, accelerator=accelerator, batcher=batcher, display=display, stop=stop)
        folder = Path(scratch)
        set_reward_baselines([weighted.reward for weighted in rewards], policy, prompts, context, folder)
        with wrap_os_errors(report_path):  # fail now, and not after the evaluation
            report_path.parent.mkdir(parents=True, exist_ok=True)
        display.on_forecast(0.0, 0.0, is_final=True)
        base = evaluate(policy, rewards, prompts, config, round=0, folder=folder, context=context).base
        if accelerator.is_main_process:
            write_base_report(report_path, config, base, folder)
    return BaseEvaluation(config=config, base=base, report_path=report_path)
