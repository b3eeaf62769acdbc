"""Compare a policy with its base model on the same prompts and seeds. Every evaluation goes through `evaluate`."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import ExitStack, nullcontext
from dataclasses import dataclass, replace
from functools import cached_property
from pathlib import Path
from typing import cast

from accelerate import Accelerator

from raftdiff.config.loading import parse_config
from raftdiff.config.open_settings import replace_settings
from raftdiff.config.recipes import fill_rounds
from raftdiff.config.schema import RewardConfig, RunConfig
from raftdiff.core.class_reward import ClassReward, has_targets
from raftdiff.core.errors import ConfigError
from raftdiff.core.policy import AdaptedSampler, Policy, TextPolicy
from raftdiff.core.reward import WeightedReward
from raftdiff.core.types import ClassCounts, Evaluation, PairedEvaluation, Prompt, Sample
from raftdiff.functional.shares import count_classes
from raftdiff.reward_models.requirements import check_any_prompt_has_reward, check_each_prompt_has_reward
from raftdiff.reward_models.scoring import BatchedFeatures, mask_inapplicable
from raftdiff.runtime.devices.batches import explain_out_of_memory
from raftdiff.runtime.devices.torch_state import default_torch_state
from raftdiff.runtime.processes.sample_batches import make_probe_batcher
from raftdiff.runtime.processes.shared_folders import shared_temporary_directory
from raftdiff.storage.samples import SampleStore
from raftdiff.verdict.diversity import Signature
from raftdiff.verdict.evaluation import compute_statistics, summarize_evaluation
from raftdiff.verdict.history import History
from raftdiff.verdict.validity import check_any_valid, check_finite
from raftdiff.verdict.verdict import Verdict, judge_model

from .arguments import PromptLike, RewardLike, as_prompts, as_rewards, check_config, check_round
from .context import Context
from .distances import DistanceCollector, read_signatures
from .generation import list_stored_jobs, make_evaluation_jobs, run_jobs
from .log_ratios import compute_text_log_ratios
from .reward_values import compute_reward_values, read_class_indices


@dataclass(frozen=True, kw_only=True)
class PolicyEvaluation:
    """The evaluations of a policy and its base model on the same prompts and seeds."""

    config: RunConfig
    """The settings that were used."""
    pair: PairedEvaluation

    @property
    def base(self) -> tuple[Evaluation, ...]:
        """The base model at each guidance scale."""
        return self.pair.base

    @property
    def aligned(self) -> tuple[Evaluation, ...]:
        """The policy at each guidance scale, with its `gains` over the base model."""
        return self.pair.aligned

    @cached_property
    def verdict(self) -> Verdict:
        """Whether the policy has changed, has a fault, and is better, by these samples alone."""
        return judge_model(History.from_pair(self.config, self.pair), {"held-out": self.pair})


@explain_out_of_memory()
@default_torch_state()
def evaluate(
    policy: AdaptedSampler,
    rewards: Sequence[RewardLike],
    prompts: Sequence[PromptLike],
    config: RunConfig | None = None,
    *,
    held_out_rewards: Sequence[RewardLike] = (),
    seeds_per_prompt: int | None = None,
    seed: int | None = None,
    guidance_scales: Sequence[float] = (),
    round: int | None = None,
    folder: str | Path | None = None,
    is_offline: bool = False,
    context: Context | None = None,
    base: Sequence[Evaluation] = (),
    base_folder: Path | None = None,
) -> PolicyEvaluation:
    """Compare a policy with its base model on the same prompts and seeds, and judge it. All processes must call this.

    Samples go through files, so memory does not grow with their number.

    Args:
        policy: the model, with the adapter to evaluate. The base model is `policy.reference()`, which by default
            includes the LoRA `adapter.init_from`. The verdict then says so.
        rewards: those that should have improved: Reward objects with or without a weight, or functions
            `f(images, prompts) -> scores`.
        prompts: a list, as for `align`. Use some that were not trained on, and at least 12 for a clear verdict.
        config: the settings, such as `sampling.batch_size` and `combine`. By default, those of a default run.
        held_out_rewards: rewards that were not trained on, and only judge. Any reward with a weight of 0 is only shown.
        seeds_per_prompt: the number of samples for each prompt, instead of `evaluation.seeds_per_prompt`.
        seed: fixes the seeds of the samples, instead of `config.seed`.
        guidance_scales: those to evaluate at, instead of `evaluation.guidance_scales` or else the policy's own.
        round: the number under which the policy's samples are stored and reported, by default 1. With 0, only the base
            model is evaluated.
        folder: where to keep the samples and scores, instead of a temporary folder. Those that it has for the base
            model or for `round` are reused, by the name of their reward. So each model needs its own `round`.
        is_offline: whether the policy was trained on data instead of the rewards. See `Evaluation.is_offline`.
        context: in a run, its processes, progress display and stop request.
        base: in a run, its evaluations of the base model on these prompts and seeds.
        base_folder: where to keep the base model's samples, if not in `folder`.

    Returns:
        The evaluations of both models, and the verdict.

    Raises:
        ConfigError: an argument is out of range, a prompt or the name of a reward is repeated, or `folder` lacks a
            `round` or has another `seed`.
        DataError: a prompt is invalid, or does not fit the model or the rewards.
        SamplingError: a model generates NaN, or the base model no valid sample.
        ScoringError: a reward failed on more samples than `max_failed` allows.

    Examples:
        >>> import raftdiff
        >>> run = raftdiff.build(raftdiff.RunConfig(sampling={"num_inference_steps": 2}))
        >>> result = raftdiff.evaluate(run.policy, run.rewards, ["a red cross", "a blue circle"], seeds_per_prompt=2)
        >>> result.verdict.kind  # nothing has been trained
        'unchanged'
    """
    if folder and round is None:
        raise ConfigError("evaluate(): `folder` reuses its samples, so pass a `round` that only this model has")
    if base and context is None:
        raise ConfigError("evaluate(): `base` is for runs; to reuse the samples of the base model, pass a `folder`")
    round = 1 if round is None else round
    if round != 0:
        check_round(round)
    checked_prompts = as_prompts(prompts, policy) if context is None else cast(Sequence[Prompt], prompts)
    config = config or RunConfig.model_validate({"model": {"modality": policy.modality}})
    check_config(config)
    trained = as_rewards(rewards, checked_prompts)
    counts_shares = any(weighted.weight and has_targets(weighted.reward) for weighted in trained)
    config = fill_rounds(config, counts_shares=counts_shares, num_held_out=len(checked_prompts))
    held_out = as_rewards(held_out_rewards, checked_prompts)
    if context is None:
        config = _name_rewards(config, trained, held_out)
        checked = _validate_arguments(config, policy, seeds_per_prompt, seed, guidance_scales, is_offline=is_offline)
        seeds_per_prompt = checked.evaluation.seeds_per_prompt
        seed = checked.seed
        guidance_scales = checked.evaluation.guidance_scales
        _check_coverage(trained, held_out, checked_prompts)
        if policy.reference_lora:  # so that the verdict names it
            config = replace_settings(
                config, {"adapter.init_from": policy.reference_lora, "adapter.reference": "start"}
            )
        accelerator = Accelerator()
        context = Context(config=config, accelerator=accelerator, batcher=make_probe_batcher(config, accelerator))
    seeds_per_prompt = seeds_per_prompt or config.evaluation.seeds_per_prompt
    jobs = make_evaluation_jobs(
        checked_prompts,
        seeds_per_prompt,
        seed=config.seed if seed is None else seed,
        sizes=config.sampling.sizes,
    )
    scales = guidance_scales or config.evaluation.guidance_scales or [policy.guidance_scale]

    with ExitStack() as stack:
        folder = folder or stack.enter_context(shared_temporary_directory(context.accelerator, config.folder.parent))
        context = replace(context, config=config)
        folders = Path(folder), Path(base_folder or folder)
        evaluator = _Evaluator(policy, trained, held_out, jobs, scales, *folders, context, is_offline)
        if not base:
            with policy.reference():
                base = evaluator.evaluate(0)
        aligned = evaluator.evaluate(round, base) if round else base
    pair = PairedEvaluation(round=round, seeds_per_prompt=seeds_per_prompt, base=tuple(base), aligned=tuple(aligned))
    return PolicyEvaluation(config=config, pair=pair)


def _name_rewards(
    config: RunConfig, trained: Sequence[WeightedReward], held_out: Sequence[WeightedReward]
) -> RunConfig:
    """Put the names and weights of the rewards into the settings, where the verdict reads them."""
    names = [weighted.reward.name for weighted in (*trained, *held_out)]
    if len(set(names)) < len(names):
        raise ConfigError(f"evaluate(): the rewards are called {', '.join(names)}; give each its own name")
    known = {reward.reported_name: reward for reward in (*config.rewards, *config.evaluation.held_out_rewards)}

    def describe(weighted: WeightedReward) -> RewardConfig:
        reward = known.get(weighted.reward.name) or RewardConfig(name=weighted.reward.name)
        return reward.model_copy(update={"weight": weighted.weight})

    changes = {"rewards": list(map(describe, trained)), "evaluation.held_out_rewards": list(map(describe, held_out))}
    return replace_settings(config, changes)


def _validate_arguments(
    config: RunConfig,
    policy: AdaptedSampler,
    seeds_per_prompt: int | None,
    seed: int | None,
    guidance_scales: Sequence[float],
    *,
    is_offline: bool,
) -> RunConfig:
    """Validate the arguments and the names of the rewards in `config` as the settings of a run, and return those."""

    def describe(reward: RewardConfig) -> dict[str, object]:
        # The name is only a label here: a function called `preference` is not the built-in reward.
        return {"name": "object", "label": reward.reported_name, "weight": reward.weight}

    evaluation = {
        "seeds_per_prompt": config.evaluation.seeds_per_prompt if seeds_per_prompt is None else seeds_per_prompt,
        "guidance_scales": guidance_scales,
        "held_out_rewards": [describe(reward) for reward in config.evaluation.held_out_rewards],
    }
    settings = {
        "model": {"modality": policy.modality},
        "seed": config.seed if seed is None else seed,
        "rewards": [describe(reward) for reward in config.rewards],
        "evaluation": evaluation,
        "data": {"path": "data"} if is_offline else None,  # training on data needs no reward
    }
    return parse_config(settings, where="evaluate()")


def _check_coverage(
    trained: Sequence[WeightedReward], held_out: Sequence[WeightedReward], prompts: Sequence[Prompt]
) -> None:
    """Raise DataError if a prompt has no reward, or if the trained rewards or a held-out one have no prompt."""
    requirements = {weighted.reward.name: weighted.reward.requirement for weighted in (*trained, *held_out)}
    names = [weighted.reward.name for weighted in trained if weighted.weight]
    for name, requirement in requirements.items():
        if name not in names:
            check_any_prompt_has_reward({name: requirement}, prompts, "prompts")
    if names:
        check_any_prompt_has_reward({name: requirements[name] for name in names}, prompts, "prompts")
        check_each_prompt_has_reward(requirements, prompts, "prompts")


@dataclass(frozen=True)
class _Evaluator:
    """What both models of an evaluation have in common."""

    policy: AdaptedSampler
    trained: Sequence[WeightedReward]
    held_out: Sequence[WeightedReward]
    jobs: Sequence[Sample]
    scales: Sequence[float]
    folder: Path
    base_folder: Path
    context: Context
    is_offline: bool

    def evaluate(self, round: int, base: Sequence[Evaluation] = ()) -> list[Evaluation]:
        """Evaluate the policy as it is now at each scale, with its gains over `base`, which is empty in round 0."""
        with self.context.cost_tracker.stage("evaluate"):
            return [
                self._evaluate_at(scale, round, base[index] if base else None)
                for index, scale in enumerate(self.scales)
            ]

    def _evaluate_at(self, scale: float, round: int, base: Evaluation | None) -> Evaluation:
        context = self.context
        config = context.config
        rewards = [*self.trained, *self.held_out]
        base_store = context.open_evaluation_store(self.base_folder, scale)
        store = base_store if base is None else context.open_evaluation_store(self.folder, scale)
        context.display.stage(round, "evaluate", len(self.jobs))
        use_cache = context.cache_base_images if base is None else None
        with use_cache(context, self.jobs, store, scale) if use_cache else nullcontext():
            samples = run_jobs(context, self.policy, self.jobs, store, round, rewards=rewards, guidance_scale=scale)
            if base is None or isinstance(self.policy, Policy):  # NaN ends training, and makes any other LoRA `broken`
                check_finite(samples, config, trained_rounds=round)
        if any(sample.seed != job.seed for sample, job in zip(samples, self.jobs, strict=True)):
            raise ConfigError(f"{self.folder} has samples of these prompts with another seed; choose another folder")
        if base is None:
            check_any_valid(samples)

        has_log_ratios = base is not None and isinstance(self.policy, TextPolicy)
        context.display.stage(round, "score held-out", len(samples) * (len(rewards) + has_log_ratios))
        features = next((weighted.reward.features for weighted in rewards if weighted.reward.features), None)
        collector = DistanceCollector(samples, features and BatchedFeatures(features, config.sampling.batch_size))

        def on_read(batch: Sequence[Sample]) -> None:
            collector.add(batch)
            if context.on_read_held_out and scale == self.scales[0]:
                context.on_read_held_out(batch)

        values = compute_reward_values(context, samples, rewards, store, round, is_evaluation=True, on_read=on_read)
        signatures, diversity = collector.gather()
        base_signatures: list[Signature] = []
        if base is None:
            context.base_signatures[store.paths.folder] = signatures
        else:
            base_signatures = load_base_signatures(context, self.policy, self.jobs, base_store, scale)

        weights = {weighted.reward.name: weighted.weight for weighted in self.trained}
        judges = [each.reward.name for each in self.held_out if each.weight and not each.reward.is_statistic]
        evaluation = summarize_evaluation(
            samples,
            values,
            weights=weights,
            combine=config.combine_method,
            statistics=compute_statistics(samples, signatures, base_signatures),
            guidance_scale=scale,
            diversity=diversity,
            kl=compute_text_log_ratios(context, self.policy, samples, is_base=base is None),
            judges=judges,
            penalties=config.penalties,
            meanings={each.reward.name: each.reward.meaning for each in rewards if each.reward.meaning},
            is_offline=self.is_offline,
            base=base,
            inapplicable=mask_inapplicable(samples, rewards),
            class_counts=_count_classes(samples, rewards, store, round),
        )
        if base is None:
            evaluation = collector.add_best_statistics(evaluation)
        return evaluation


def _count_classes(
    samples: Sequence[Sample], rewards: Sequence[WeightedReward], store: SampleStore, round: int
) -> dict[str, ClassCounts]:
    """Count the stored classes of each reward that has assigned any."""
    prompts = [sample.prompt for sample in samples]
    counts = {}
    for reward in (weighted.reward for weighted in rewards):
        if isinstance(reward, ClassReward):
            counts[reward.name] = count_classes(reward, prompts, read_class_indices(samples, reward, store, round))
    return {name: each for name, each in counts.items() if each.by_prompt}


def load_base_samples(
    context: Context, policy: AdaptedSampler, jobs: Sequence[Sample], store: SampleStore, guidance_scale: float
) -> list[Sample]:
    """List the base model's samples. Those that are corrupt or missing are generated again."""
    is_complete = len(list_stored_jobs(context, jobs, store, 0, keeps_other_samples=True)) == len(jobs)
    if not is_complete:
        context.base_signatures.pop(store.paths.folder, None)
    with nullcontext() if is_complete else policy.reference():
        return run_jobs(context.quiet, policy, jobs, store, 0, guidance_scale=guidance_scale)


def load_base_signatures(
    context: Context, policy: AdaptedSampler, jobs: Sequence[Sample], store: SampleStore, guidance_scale: float
) -> list[Signature]:
    """Return the signatures of `load_base_samples`, whose images are read only once."""
    samples = load_base_samples(context, policy, jobs, store, guidance_scale)
    if store.paths.folder not in context.base_signatures:
        context.base_signatures[store.paths.folder] = read_signatures(samples, context.accelerator)
    return context.base_signatures[store.paths.folder]
