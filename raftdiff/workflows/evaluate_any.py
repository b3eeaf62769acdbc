"""Compare a LoRA of any origin with the model without it, by rewards that the caller chooses."""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from itertools import chain, compress
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch

from raftdiff.assembly.build import build_sampler, load_model
from raftdiff.assembly.checks import check_rewards
from raftdiff.assembly.devices import build_accelerator, resolve_device, resolve_dtypes
from raftdiff.assembly.prompt_check import PromptCheck, load_prompt_check
from raftdiff.assembly.prompts import add_triggers, build_other_prompts, load_model_prompts
from raftdiff.assembly.rewards import as_reward, build_reward, trains_on_shares
from raftdiff.assembly.triggers import describe_triggers
from raftdiff.config.overrides import override_config
from raftdiff.config.recipes import fill_rounds
from raftdiff.config.schema import RunConfig
from raftdiff.core.errors import ConfigError
from raftdiff.core.reward import Reward, WeightedReward
from raftdiff.core.types import Prompt
from raftdiff.loop.evaluation.final_evaluation import FinalEvaluation
from raftdiff.loop.evaluation.references import set_reward_baselines
from raftdiff.loop.folder.fingerprints import is_evaluated_on
from raftdiff.loop.trial import check_rewards_score_alone
from raftdiff.reporting.cautions import add_cautions, describe_unread_prompts
from raftdiff.reporting.run_record import read_run_record
from raftdiff.reward_models.requirements import (
    check_any_prompt_has_reward,
    check_each_prompt_has_reward,
    describe_coverage,
    list_columns,
)
from raftdiff.runtime.checks import CheckLog
from raftdiff.runtime.processes.interrupts import handle_stop_signals
from raftdiff.runtime.processes.sample_batches import make_probe_batcher
from raftdiff.runtime.processes.shared_folders import shared_temporary_directory
from raftdiff.stages.context import Context, Display
from raftdiff.verdict.history import History
from raftdiff.verdict.verdict import Verdict, judge_model
from raftdiff.verdict.wording import join_names

from .evidence import choose_report_path
from .loaded_lora import EvaluationOptions, Final, LoadedLora
from .lora_source import LoraSource, describe_strengths, get_host, name_mix, name_sources, read_triggers

if TYPE_CHECKING:
    from raftdiff.pipelines.adapted_sampler import LoraSampler

ADAPTER_NAME = "evaluated"


@contextmanager
def load_any_lora(loras: Sequence[LoraSource], config: RunConfig, options: EvaluationOptions) -> Iterator[LoadedLora]:
    """Context manager that loads a LoRA or those of a mix, the model and the rewards. `options` must have prompts."""
    assert options.prompts is not None
    lora = get_host(loras)
    reward_objects = {name: as_reward(value) for name, value in options.reward_objects.items()}
    allow_code = options.allow_code
    files = [each.weights_file for each in loras if each.file]  # before the model is loaded
    check_rewards(config, reward_objects, needs_gradients=False, allow_code=allow_code)
    held_out = load_model_prompts(options.prompts, config.model, lora.pipeline)
    other_prompts = build_other_prompts(config, held_out, lora.pipeline)
    triggers = read_triggers(loras, config.model) if options.use_trigger else []
    if triggers:
        config = override_config(config, adapter={"triggers": triggers})
        held_out = add_triggers(held_out, triggers)
    report_path = choose_report_path(options.output, name_mix(loras))

    accelerator = build_accelerator(config)
    device = resolve_device(config, accelerator, lora.pipeline)
    config = resolve_dtypes(
        config, device, pipeline=lora.pipeline, reward_objects=reward_objects, allow_code=allow_code
    )
    counts_shares = trains_on_shares(config, reward_objects, allow_code=allow_code)
    config = fill_rounds(config, counts_shares=counts_shares, num_held_out=len(held_out))

    checks = CheckLog()
    with ExitStack() as stack:
        display = stack.enter_context(options.make_display(config))
        if triggers:
            display.log(describe_triggers(triggers))
        rewards = _load_rewards(config, held_out, reward_objects, str(device), display, allow_code=allow_code)
        trained, judges = rewards[: len(config.rewards)], rewards[len(config.rewards) :]
        policy, set_strengths = stack.enter_context(_load_policy(lora, files, config, str(device)))
        folder = Path(stack.enter_context(shared_temporary_directory(accelerator, Path(config.output))))
        stop = stack.enter_context(handle_stop_signals())
        stack.enter_context(checks.activate(strict=config.strict_checks))
        prompt_check = PromptCheck([])
        if not lora.is_base_model:
            prompt_check = load_prompt_check(config, held_out, lora.pipeline, trained, judges, display, device)
        policy.sampler.check_prompts([*held_out, *other_prompts])
        display.advance()
        batcher = make_probe_batcher(config, accelerator)
        context = Context(config=config, accelerator=accelerator, batcher=batcher, display=display, stop=stop)
        set_reward_baselines([weighted.reward for weighted in rewards], policy, held_out, context, folder)
        _try_rewards(policy, rewards, held_out[0])
        display.on_forecast(0.0, 0.0, is_final=True)
        evaluation = FinalEvaluation(
            policy=policy,
            rewards=trained,
            held_out_rewards=[*judges, *prompt_check.rewards],
            prompts=held_out,
            other_prompts=other_prompts,
            is_offline=True,  # what the LoRA was trained on is not known
            context=context,
            folder=folder,
            round=1,
            name="the LoRA",
        )

        own_prompts = [each.run is not None and is_evaluated_on(each.run.config.folder, held_out) for each in loras]
        records = [read_run_record(each.run.config.paths) for each in compress(loras, own_prompts) if each.run]
        overlap_warning = next(
            (record.overlap_warning for record in records if record and record.overlap_warning), None
        )

        def judge(final: Final) -> Verdict:
            verdict = judge_model(History.from_pair(config, final["held-out"]), final)
            unread_warning = describe_unread_prompts([*rewards, *prompt_check.rewards], held_out)
            return add_cautions(
                verdict,
                checks=checks,
                lacks_prompt_check=prompt_check.has_failed,
                unread_warning=unread_warning,
                overlap_warning=overlap_warning,
            )

        yield LoadedLora(
            name=name_mix(loras),
            subject=join_names(name_sources(loras)) if len(loras) > 1 else lora.describe(),
            strength_note=describe_strengths(loras),
            parts=[each.identify() for each in loras if each.file],
            runs=[each.run.config.paths for each in loras if each.run],
            is_held_out=all(own_prompts) and not overlap_warning,
            evaluation=evaluation,
            set_strengths=set_strengths,
            judge=judge,
            report_path=report_path,
            overlap_warning=overlap_warning,
        )


def _load_rewards(
    config: RunConfig,
    prompts: Sequence[Prompt],
    reward_objects: Mapping[str, Reward],
    device: str,
    display: Display,
    *,
    allow_code: bool,
) -> list[WeightedReward]:
    """Build the rewards and the held-out ones, and check that they fit the prompts."""
    reward_configs = [*config.rewards, *config.evaluation.held_out_rewards]
    display.stage(0, "load", 1 + len(reward_configs))
    options: dict[str, Any] = {"reward_objects": reward_objects, "columns": list_columns(prompts)}
    rewards = []
    for reward in reward_configs:
        rewards.append(build_reward(reward, device=device, allow_code=allow_code, **options))
        display.advance()
    requirements = {weighted.reward.name: weighted.reward.requirement for weighted in rewards}
    for name, requirement in requirements.items():
        check_any_prompt_has_reward({name: requirement}, prompts, "prompts")
    check_each_prompt_has_reward(requirements, prompts, "prompts")
    for line in describe_coverage(requirements, prompts, "prompts"):
        display.log(line)
    return rewards


def _try_rewards(policy: LoraSampler, rewards: Sequence[WeightedReward], prompt: Prompt) -> None:
    """Check the rewards as the trial step of a run does."""
    for weighted in rewards:
        weighted.reward.probe_server()
    with policy.reference():
        [sample] = policy.sample([prompt], [0])
    if sample.invalid_reason is None:
        check_rewards_score_alone(rewards, sample)


@contextmanager
def _load_policy(
    lora: LoraSource, files: Sequence[Path], config: RunConfig, device: str
) -> Iterator[tuple[LoraSampler, Callable[[Sequence[float]], None]]]:
    """Context manager that loads the model and the LoRAs in `files`, and yields it with a setter of their strengths."""
    from raftdiff.pipelines.adapted_sampler import LoraSampler, check_has_separate_lora
    from raftdiff.pipelines.lora.apply import AttachedLokr, scale_lora
    from raftdiff.pipelines.lora.companions import use_chat_template
    from raftdiff.pipelines.lora.lokr import is_lokr, read_lokr
    from raftdiff.pipelines.lora.lora import inject_frozen_lora, list_adapters, load_frozen_lora
    from raftdiff.pipelines.lora.mixing import mix_loras
    from raftdiff.pipelines.lora.read import read_lora
    from raftdiff.runtime.devices.memory import list_modules, list_text_encoders

    pipeline = load_model(config.model, device) if lora.pipeline is None else lora.pipeline
    parts = []
    updates = {}
    if not files:
        if not lora.is_base_model:
            check_has_separate_lora(pipeline)
        adapted = [module for module in list_modules(pipeline) if list_adapters(module)]
    elif any(list_adapters(module) for module in list_modules(pipeline)):
        raise ConfigError(
            f"this {type(pipeline).__name__} already has a LoRA: to evaluate that one, call evaluate_lora(pipe, ...); "
            f"to evaluate {lora.file}, call unload_lora_weights() first"
        )
    else:
        if is_lokr(files[0]):  # a mix has none
            updates = read_lokr(files[0], pipeline, 1.0)
        else:
            parts = [read_lora(file, pipeline) for file in files]
        components = {name.split(".")[0] for name in chain(updates, *parts)}
        adapted = [getattr(pipeline, component) for component in components]
        if config.model.modality == "text":
            for file in reversed(files):  # so that the first template stays
                use_chat_template(pipeline.tokenizer, file)

    # Otherwise the sampler would give both models the same cached encodings of the prompts.
    has_encoder_lora = any(encoder in adapted for encoder in list_text_encoders(pipeline))
    adapter = config.adapter.model_copy(update={"text_encoders": has_encoder_lora})
    sampler = build_sampler(config.model_copy(update={"adapter": adapter}), pipeline)
    if lora.run and config.model.quantization in (None, lora.run.config.model.quantization):
        lora.run.verify(sampler.pipeline)

    def compute_weights(strengths: Sequence[float]) -> dict[str, torch.Tensor]:
        if len(parts) > 1:
            return mix_loras(parts, strengths)
        return scale_lora(sampler.pipeline, parts[0], strengths[0]) if parts else {}

    # The model takes these tensors over.
    inject_frozen_lora(sampler.pipeline, copy.deepcopy(compute_weights([1.0] * len(parts))), ADAPTER_NAME)
    for module in list_modules(sampler.pipeline):
        module.eval()  # peft adds layers in training mode
    lokr = AttachedLokr(sampler.pipeline, updates)

    def set_strengths(strengths: Sequence[float]) -> None:
        lokr.strength = strengths[0]
        load_frozen_lora(sampler.pipeline, compute_weights(strengths), ADAPTER_NAME)

    try:
        yield LoraSampler(sampler, lokr), set_strengths
    finally:
        lokr.remove()
