"""Compare a LoRA of any origin with the model without it, by rewards that the caller chooses."""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from raftdiff.assembly.build import build_sampler, load_model
from raftdiff.assembly.checks import check_rewards
from raftdiff.assembly.devices import build_accelerator, resolve_device, resolve_dtypes
from raftdiff.assembly.prompt_check import load_prompt_check
from raftdiff.assembly.prompts import add_triggers, build_other_prompts, load_model_prompts
from raftdiff.assembly.rewards import build_reward, trains_on_shares
from raftdiff.assembly.triggers import (
    combine_triggers,
    describe_triggers,
    read_base_triggers,
    read_lora_triggers,
    warn_if_trigger_is_unstated,
)
from raftdiff.config.overrides import override_config
from raftdiff.config.paths import find_unused_name
from raftdiff.config.recipes import fill_rounds
from raftdiff.config.schema import RunConfig
from raftdiff.core.errors import ConfigError
from raftdiff.core.layout import RunPaths
from raftdiff.core.reward import Reward, WeightedReward
from raftdiff.core.types import FinalPart, PairedEvaluation, Prompt
from raftdiff.data.prompts import PromptSource
from raftdiff.loop.evaluation.final_evaluation import FinalEvaluation
from raftdiff.loop.evaluation.many_seeds import draw_many_seeds
from raftdiff.loop.evaluation.references import set_reward_baselines
from raftdiff.loop.evaluation_size import count_many_seed_images
from raftdiff.loop.trial import check_rewards_score_alone
from raftdiff.reporting.cautions import add_cautions, describe_unread_prompts
from raftdiff.reporting.report import write_evaluation_report
from raftdiff.reward_models.requirements import (
    check_any_prompt_has_reward,
    check_each_prompt_has_reward,
    describe_coverage,
    list_columns,
)
from raftdiff.runtime.checks import CheckLog
from raftdiff.runtime.processes.distributed import shared_temporary_directory
from raftdiff.runtime.processes.interrupts import handle_stop_signals
from raftdiff.runtime.processes.sample_batches import make_probe_batcher
from raftdiff.stages.context import Context, Display
from raftdiff.storage.file_errors import wrap_os_errors
from raftdiff.verdict.history import History
from raftdiff.verdict.verdict import Verdict, judge_model

from .saved_run import SavedRun
from .strengths import LoadedLora

if TYPE_CHECKING:
    from raftdiff.pipelines.adapted_sampler import LoraSampler

ADAPTER_NAME = "evaluated"


@dataclass(frozen=True, kw_only=True)
class LoraSource:
    """A LoRA, and the model that it is for."""

    file: Path | None
    """Its file or folder. None if it is loaded into `pipeline`."""
    pipeline: Any = None
    """The caller's loaded model, instead of `model.path`."""
    run: SavedRun | None = None
    """The run that trained it, if any, whose base model is verified."""

    @property
    def name(self) -> str:
        """The name of its report."""
        from raftdiff.pipelines.lora.files import name_lora

        if self.run and not self.run.is_other_file:
            return self.run.config.name
        return name_lora(self.file) if self.file else "lora"

    def describe(self, strength: float) -> str:
        """Say what is judged, for its report."""
        return f"{self.file} at strength {strength:g}" if self.file else "the LoRA that was loaded into it"


@contextmanager
def load_any_lora(
    lora: LoraSource,
    config: RunConfig,
    prompts: PromptSource,
    reward_objects: Mapping[str, Reward],
    *,
    use_trigger: bool,
    output: Path | None,
    allow_code: bool,
    display: Display,
) -> Iterator[tuple[LoadedLora, Path]]:
    """Context manager that loads a LoRA, its model and the rewards. See `evaluate_lora` for the arguments and errors.

    Yields:
        The LoRA, and the path for its report.
    """
    from raftdiff.pipelines.lora.files import find_lora_file

    file = find_lora_file(lora.file) if lora.file else None  # before the model is loaded
    check_rewards(config, reward_objects, needs_gradients=False, allow_code=allow_code)
    held_out = load_model_prompts(prompts, config.model, lora.pipeline)
    other_prompts = build_other_prompts(config, held_out, lora.pipeline)
    if use_trigger and (triggers := _read_triggers(lora, config)):
        config = override_config(config, adapter={"triggers": triggers})
        held_out = add_triggers(held_out, triggers)
        display.log(describe_triggers(triggers))
    report_path = choose_report_path(config, output, lora.name)

    accelerator = build_accelerator(config)
    device = resolve_device(config, accelerator, lora.pipeline)
    config = resolve_dtypes(
        config, device, pipeline=lora.pipeline, reward_objects=reward_objects, allow_code=allow_code
    )
    counts_shares = trains_on_shares(config, reward_objects, allow_code=allow_code)
    config = fill_rounds(config, counts_shares=counts_shares, num_held_out=len(held_out))
    rewards = load_rewards(config, held_out, reward_objects, device=str(device), allow_code=allow_code, display=display)

    trained, judges = rewards[: len(config.rewards)], rewards[len(config.rewards) :]
    checks = CheckLog()
    with (
        _load_policy(lora, file, config, str(device)) as (policy, set_strength),
        shared_temporary_directory(accelerator, Path(config.output)) as scratch,
        handle_stop_signals() as stop,
        checks.activate(strict=config.strict_checks),
    ):
        prompt_check = load_prompt_check(config, held_out, lora.pipeline, trained, judges, display, device)
        policy.sampler.check_prompts([*held_out, *other_prompts])
        display.advance()
        batcher = make_probe_batcher(config, accelerator)
        context = Context(config=config, accelerator=accelerator, batcher=batcher, display=display, stop=stop)
        folder = Path(scratch)
        set_reward_baselines([weighted.reward for weighted in rewards], policy, held_out, context, folder)
        _try_rewards(policy, rewards, held_out[0])
        with wrap_os_errors(report_path):  # fail now, and not after the evaluation
            report_path.parent.mkdir(parents=True, exist_ok=True)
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

        def judge(final: Mapping[FinalPart, PairedEvaluation]) -> Verdict:
            verdict = judge_model(History.from_pair(config, final["held-out"]), final)
            unread_warning = describe_unread_prompts([*rewards, *prompt_check.rewards], held_out)
            return add_cautions(
                verdict, checks=checks, lacks_prompt_check=prompt_check.has_failed, unread_warning=unread_warning
            )

        yield LoadedLora(name=lora.name, evaluation=evaluation, set_strength=set_strength, judge=judge), report_path


def evaluate_any_lora(
    lora: LoadedLora, strength: float, report_path: Path, description: str
) -> tuple[PairedEvaluation, Verdict]:
    """Give a LoRA the final evaluation of a run, and write a report. Returns the results on its prompts."""
    evaluation = lora.evaluation
    context = evaluation.context
    lora.set_strength(strength)
    final = dict(evaluation.take_remaining_looks({}))
    pair = final["held-out"]
    if count_many_seed_images(context.config, len(evaluation.prompts)):
        draw_many_seeds(evaluation.policy, evaluation.prompts[0], pair, context, evaluation.folder)
    verdict = lora.judge(final)
    if context.is_main:
        write_evaluation_report(
            report_path, context.config, pair, verdict, title=lora.name, lora=description, folder=evaluation.folder
        )
    return pair, verdict


def choose_report_path(config: RunConfig, output: Path | None, name: str) -> Path:
    """Return the path of the report in `output`, or else in a new folder. Raises ConfigError for a run folder."""
    if output and RunPaths(output).has_run:
        raise ConfigError(f"{output} is a run folder, whose report would be replaced: choose another output")
    return RunPaths(output or Path(config.output, find_unused_name(config.output, name))).report


def load_rewards(
    config: RunConfig,
    prompts: Sequence[Prompt],
    reward_objects: Mapping[str, Reward],
    *,
    device: str,
    allow_code: bool,
    display: Display,
) -> list[WeightedReward]:
    """Build the rewards and the held-out ones, and check that they fit the prompts."""
    reward_configs = [*config.rewards, *config.evaluation.held_out_rewards]
    display.stage(0, "load", 1 + len(reward_configs))
    options: dict[str, Any] = {"reward_objects": reward_objects, "columns": list_columns(prompts)}
    rewards = []
    for reward in reward_configs:
        rewards.append(build_reward(reward, device=device, allow_code=allow_code, **options))
        display.advance()
    _check_coverage(rewards, prompts, display)
    return rewards


def _read_triggers(lora: LoraSource, config: RunConfig) -> list[str]:
    if lora.file is None:
        return read_base_triggers(config.model)
    warn_if_trigger_is_unstated(lora.file)
    return combine_triggers([read_lora_triggers(lora.file), read_base_triggers(config.model)])


def _check_coverage(rewards: Sequence[WeightedReward], prompts: Sequence[Prompt], display: Display) -> None:
    requirements = {weighted.reward.name: weighted.reward.requirement for weighted in rewards}
    for name, requirement in requirements.items():
        check_any_prompt_has_reward({name: requirement}, prompts, "prompts")
    check_each_prompt_has_reward(requirements, prompts, "prompts")
    for line in describe_coverage(requirements, prompts, "prompts"):
        display.log(line)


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
    lora: LoraSource, file: Path | None, config: RunConfig, device: str
) -> Iterator[tuple[LoraSampler, Callable[[float], None]]]:
    """Context manager that loads the model and the weights in `file`, and yields it with a setter of their strength."""
    from raftdiff.pipelines.adapted_sampler import LoraSampler, check_has_separate_lora
    from raftdiff.pipelines.lora.apply import AttachedLokr, scale_lora
    from raftdiff.pipelines.lora.companions import use_chat_template
    from raftdiff.pipelines.lora.lokr import is_lokr, read_lokr
    from raftdiff.pipelines.lora.lora import inject_frozen_lora, list_adapters, load_frozen_lora
    from raftdiff.pipelines.lora.read import read_lora
    from raftdiff.runtime.devices.memory import list_modules, list_text_encoders

    pipeline = load_model(config.model, device) if lora.pipeline is None else lora.pipeline
    weights = {}
    updates = {}
    if file is None:
        check_has_separate_lora(pipeline)
        adapted = [module for module in list_modules(pipeline) if list_adapters(module)]
    elif any(list_adapters(module) for module in list_modules(pipeline)):
        raise ConfigError(
            f"this {type(pipeline).__name__} already has a LoRA: to evaluate that one, call evaluate_lora(pipe, ...); "
            f"to evaluate {lora.file}, call unload_lora_weights() first"
        )
    else:
        if is_lokr(file):
            updates = read_lokr(file, pipeline, 1.0)
        else:
            weights = read_lora(file, pipeline)
        adapted = [getattr(pipeline, component) for component in {name.split(".")[0] for name in (*weights, *updates)}]
        if config.model.modality == "text":
            use_chat_template(pipeline.tokenizer, file)

    # Otherwise the sampler would give both models the same cached encodings of the prompts.
    has_encoder_lora = any(encoder in adapted for encoder in list_text_encoders(pipeline))
    adapter = config.adapter.model_copy(update={"text_encoders": has_encoder_lora})
    sampler = build_sampler(config.model_copy(update={"adapter": adapter}), pipeline)
    if lora.run and config.model.quantization in (None, lora.run.config.model.quantization):
        lora.run.verify(sampler.pipeline)
    inject_frozen_lora(sampler.pipeline, copy.deepcopy(weights), ADAPTER_NAME)  # the model takes these tensors over
    for module in list_modules(sampler.pipeline):
        module.eval()  # peft adds layers in training mode
    lokr = AttachedLokr(sampler.pipeline, updates)

    def set_strength(strength: float) -> None:
        lokr.strength = strength
        load_frozen_lora(sampler.pipeline, scale_lora(sampler.pipeline, weights, strength), ADAPTER_NAME)

    try:
        yield LoraSampler(sampler, lokr), set_strength
    finally:
        lokr.remove()
