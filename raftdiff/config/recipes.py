"""The defaults of each algorithm, for images and for texts. docs/recipe.md has the reasons.

`fill_rounds` chooses the number and the size of the rounds first, because recipes depend on them. Any other setting
takes the first value that it finds: the user's, that in the recipe of the run's algorithm, or that in `DEFAULTS`. All
remaining settings and options have the same default for every algorithm and modality, which stands in schema.py or in
the algorithm's class. `training.batch_size` stays open unless a recipe states it, because it depends on the samples of
each round: it is 8, or less if the round would otherwise have too few steps.
"""

from __future__ import annotations

import math
from typing import Any, cast

from raftdiff.core.errors import ConfigError

from .open_settings import fill_open_settings
from .schema import AUTO, DEFAULT_COMBINE, RunConfig, list_adamw_settings, list_kfac_obstacles

Recipe = dict[str, Any]
"""Settings by dotted key. Each is a value, or a function that computes it from the `RunConfig`."""

TARGET_DRIFTS = {"image": 0.1, "text": 0.03}
DISTILLED_TARGET_DRIFT = 0.02  # the drift is relative to the denoising error, which is large for a distilled model
KFAC_TARGET_DRIFT = 0.06
SHARES_TARGET_DRIFT = 0.02  # of that step. Longer ones swing the shares past their targets, and bias single prompts
KL_WEIGHT = 0.6  # of the natural-gradient step
TEXT_KL_WEIGHT = 0.1  # of RAFT, in standard deviations of the reward per nat
PRESERVATION_WEIGHT = 0.25  # 1 costs more likeness (docs/example-images.md#other-prompts)
EARLY_STEP_FRACTION = 0.4  # later steps have the largest policy gradients, but their noise hardly changes the image
MAX_ROLLOUT_STEPS = 10  # as in the published recipes for SD 3.5 (arXiv 2505.05470)


def _choose_target_drift(config: RunConfig) -> float:
    return DISTILLED_TARGET_DRIFT if config.sampling.is_distilled else TARGET_DRIFTS["image"]


def _limit_rollout_steps(config: RunConfig) -> int | None:
    has_fixed_steps = any(config.model.call_kwargs.get(key) is not None for key in ("timesteps", "sigmas"))
    if has_fixed_steps or config.sampling.is_distilled or config.sampling.num_inference_steps <= MAX_ROLLOUT_STEPS:
        return None
    return MAX_ROLLOUT_STEPS


def _keep_half(config: RunConfig) -> int:
    if config.algorithm.options.get("selection") in ("hybrid", "pareto"):  # they accept no other value
        return 1
    return max(1, config.sampling.samples_per_prompt // 2)


def choose_dpo_source(config: RunConfig) -> str:
    """Train on the votes if the run has any, and otherwise on its own samples."""
    return "offline" if config.vote_reward else "online"


def choose_relative_beta(config: RunConfig) -> float:
    """Return DPO's beta for images.

    IPO stops at a margin of 1 / (2 beta) of the loss, so it needs a lower one. So does the natural-gradient step: on
    real weights, a single one reaches the margin of the higher beta, and the next ones only undo each other.
    """
    return 2.0 if config.algorithm.options.get("loss_type") == "ipo" or takes_natural_gradient(config) else 20.0


def _choose_timestep_fraction(config: RunConfig) -> float:
    options = config.algorithm.options
    chooses_steps = options.get("steps_per_sample") or options.get("last_step")
    return cast(float, options.get("timestep_fraction", 1.0 if chooses_steps else EARLY_STEP_FRACTION))


def _count_steps_of_eight_images(config: RunConfig) -> int:
    steps_per_sample = cast(int | None, config.algorithm.options.get("steps_per_sample"))
    num_steps = config.sampling.rollout_steps or _limit_rollout_steps(config) or config.sampling.num_inference_steps
    return 8 * (steps_per_sample or math.ceil(_choose_timestep_fraction(config) * num_steps))


# -- rounds. `Algorithm.takes_small_rounds` chooses between these two -------------------------------------------------

SMALL_ROUNDS: Recipe = {  # from 768 images for an easy task to 6,144 for a hard one
    "rounds": 96,
    "min_rounds": 12,
    "prompts.per_round": 16,
    "sampling.samples_per_prompt": 4,
    "evaluation.every": 12,
    "evaluation.num_interim_prompts": 24,
}
LARGE_ROUNDS: Recipe = {
    "rounds": 4,
    "min_rounds": None,
    "prompts.per_round": 32,
    "sampling.samples_per_prompt": 8,
    "evaluation.every": 1,
    "evaluation.num_interim_prompts": None,
}
TIMED_ROUNDS = 384  # at most, in a run that ends by its `minutes`
BALANCE_ROUNDS = 48  # its reward depends on the other samples of a round, and so cannot show that it has converged
# These two do not depend on the algorithm, so that all methods of a comparison are evaluated on the same samples.
BATCH_SIZES = {"image": 4, "text": 8}
MIN_EVALUATION_SAMPLES = {"image": 32, "text": 0}
MIN_BALANCE_SAMPLES = 128  # they measure a share to about 8 points, and those of the final evaluation to about 4
SEEDS_PER_PROMPT = 2
ROUND_SETTINGS = (*LARGE_ROUNDS, "sampling.batch_size", "evaluation.seeds_per_prompt")


def fill_rounds(
    config: RunConfig,
    *,
    small: bool = False,
    counts_shares: bool = False,
    num_prompts: float = math.inf,
    num_held_out: float = math.inf,
) -> RunConfig:
    """Choose the `ROUND_SETTINGS` that are `auto`. Fewer prompts get more samples each.

    Args:
        config: the settings of a run.
        small: whether to take `SMALL_ROUNDS` instead of `LARGE_ROUNDS`.
        counts_shares: whether a trained reward has target shares.
        num_prompts: the number of training prompts.
        num_held_out: the number of evaluation prompts.
    """
    modality = config.model.modality
    rounds = LARGE_ROUNDS
    if small:
        rounds = SMALL_ROUNDS | {"sampling.samples_per_prompt": _count_samples_of_small_round(config, num_prompts)}
        rounds |= _choose_length_of_small_rounds(config, counts_shares)
    min_samples = MIN_BALANCE_SAMPLES if counts_shares else MIN_EVALUATION_SAMPLES[modality]
    num_seeds = max(SEEDS_PER_PROMPT, math.ceil(min_samples / max(1, num_held_out)))
    num_seeds = min(num_seeds, config.evaluation.max_final_seeds or num_seeds)
    values = rounds | {"sampling.batch_size": BATCH_SIZES[modality], "evaluation.seeds_per_prompt": num_seeds}
    return fill_open_settings(config, values)


def _choose_length_of_small_rounds(config: RunConfig, counts_shares: bool) -> Recipe:
    """Return the changes to `SMALL_ROUNDS`. A run takes all the rounds that it was given."""
    if config.rounds != AUTO or counts_shares:
        return {"rounds": BALANCE_ROUNDS, "min_rounds": None}
    return {"rounds": TIMED_ROUNDS} if config.minutes else {}


def _count_samples_of_small_round(config: RunConfig, num_prompts: float) -> int:
    per_round: int = SMALL_ROUNDS["prompts.per_round"]
    num_images: int = per_round * SMALL_ROUNDS["sampling.samples_per_prompt"]
    num_winners = cast(int, config.algorithm.options.get("keep", 1))  # RAFT pairs each with a loser
    return max(math.ceil(num_images / min(num_prompts, per_round)), 2 * num_winners)


# -- all algorithms ---------------------------------------------------------------------------------------------------

DEFAULTS: Recipe = {
    "combine": DEFAULT_COMBINE,
    "adapter.targets": "linear",
    "adapter.rank": 16,
    "training.optimizer": "adamw",
    "training.epochs": 1,
    "training.schedule": "constant",
    "training.ema_decay": 0.0,
    "training.target_drift": lambda config: TARGET_DRIFTS[config.model.modality],
    "training.caption_dropout": 0.1,
    "evaluation.min_diversity": 0.5,
}

# -- losses that noise good and bad images, and learn from their difference -------------------------------------------

CONTRASTIVE: Recipe = {
    "adapter.targets": "all",  # a UNet learns layout with its convolutions
    "training.schedule": "inverse-sqrt",
    "training.ema_decay": 0.8,
    "training.target_drift": _choose_target_drift,
    "training.caption_dropout": 0.0,  # guidance subtracts the unconditional prediction, so it must not learn winners
    # Images differ most in what is decided at high noise levels. A distilled model knows only its own timesteps.
    "training.timesteps": lambda config: "sampler" if config.sampling.is_distilled else "balanced",
    "sampling.rollout_steps": _limit_rollout_steps,  # the blur of few steps is in good and bad images, and cancels
}
NATURAL_GRADIENT: Recipe = {
    "training.optimizer": "kfac",
    "training.ema_decay": 0.0,
    "training.target_drift": lambda config: min(KFAC_TARGET_DRIFT, _choose_target_drift(config)),
    "training.epochs": 1,
}
KL_PENALTY: Recipe = {
    "algorithm.options.kl_weight": lambda config: KL_WEIGHT if takes_natural_gradient(config) else 0.0
}
_PULL_TO_BASE: Recipe = {  # what keeps AdamW near the base model
    "algorithm.options.reference_weight": lambda config: 0.0 if takes_natural_gradient(config) else 0.2
}


def takes_natural_gradient(config: RunConfig) -> bool:
    """Return whether a run on pairs of images uses K-FAC: unless it needs, or learns more with, another optimizer.

    Raises:
        ConfigError: a setting of AdamW is all that speaks against K-FAC. It must not change the whole recipe unasked.
    """
    training = config.training
    if training.optimizer is not None:
        return training.optimizer == "kfac"
    is_distilled = config.sampling.is_distilled and training.timesteps != "balanced"
    if is_distilled or config.vote_reward or list_kfac_obstacles(config):
        return False
    if settings := list_adamw_settings(training):
        raise ConfigError(
            f"{', '.join(settings)}: the default optimizer, kfac, has no such setting; remove it, or set "
            "training.optimizer to adamw"
        )
    return True


def prefer_natural_gradient(recipe: Recipe, config: RunConfig) -> Recipe:
    """Add `NATURAL_GRADIENT` to a contrastive recipe, if `takes_natural_gradient`."""
    return recipe | NATURAL_GRADIENT if takes_natural_gradient(config) else recipe


# -- raft, rest. Images have a baseline, unless the run has a teacher or no sample to spare. Texts have none ----------


def _choose_kl_weight_without_baseline(config: RunConfig) -> float:
    """Penalize the model's own texts, unless the rewards keep a unit of their own."""
    ranks_own_texts = config.model.modality == "text" and not config.algorithm.teacher
    return TEXT_KL_WEIGHT if ranks_own_texts and config.combine_method != "sum" else 0.0


_TIES: Recipe = {"algorithm.options.keep_ties": lambda config: bool(config.algorithm.teacher)}
_BASELINE: Recipe = CONTRASTIVE | _TIES | KL_PENALTY | _PULL_TO_BASE | {"algorithm.options.baseline": True}
_NO_BASELINE: Recipe = _TIES | {"algorithm.options.baseline": False}

RAFT_WITH_BASELINE = _BASELINE | {"algorithm.options.keep": _keep_half, "training.epochs": 2}
RAFT_WITHOUT_BASELINE = _NO_BASELINE | {
    "algorithm.options.keep": 1,
    "algorithm.options.kl_weight": _choose_kl_weight_without_baseline,
    "training.epochs": 2,
}

_REST_EPOCHS: Recipe = {"training.epochs": lambda config: 4 if config.model.modality == "image" else 2}
REST_WITH_BASELINE = _BASELINE | _REST_EPOCHS
REST_WITHOUT_BASELINE = _NO_BASELINE | _REST_EPOCHS

# -- dpo --------------------------------------------------------------------------------------------------------------

DPO_AS_PUBLISHED: Recipe = {  # images with `relative: false`
    "algorithm.options.source": choose_dpo_source,
    "algorithm.options.pairing": "best-worst",
    "algorithm.options.relative": False,
    "algorithm.options.beta": 2500.0,  # that of Diffusion-DPO for Stable Diffusion
    "algorithm.options.nll_weight": 0.0,
}
DPO_TEXTS = DPO_AS_PUBLISHED | {
    "algorithm.options.beta": 0.1,
    "algorithm.options.nll_weight": 1.0,
    "training.epochs": 2,
}
_DPO_IMAGES: Recipe = {
    **DPO_AS_PUBLISHED,
    **CONTRASTIVE,
    "algorithm.options.relative": True,
    "algorithm.options.beta": choose_relative_beta,
    "training.epochs": 4,
}
DPO_ONLINE_IMAGES = _DPO_IMAGES | {"algorithm.options.pairing": "quartiles"}  # few prompts would give too few pairs
DPO_OFFLINE_IMAGES = _DPO_IMAGES | {  # a round takes all pairs, and generates none
    "training.epochs": 2,
    "sampling.rollout_steps": None,
}

# -- nft (images only) ------------------------------------------------------------------------------------------------

NFT = CONTRASTIVE | {"training.ema_decay": 0.9}

# -- policy-gradient --------------------------------------------------------------------------------------------------

POLICY_GRADIENT_AS_PUBLISHED: Recipe = {  # texts, and `form: score`
    "algorithm.options.clip": None,
    "algorithm.options.timestep_fraction": 1.0,
}
POLICY_GRADIENT_IMAGES: Recipe = {
    "algorithm.options.clip": 1e-2,  # within the papers' range, a round does not reach the target drift
    "algorithm.options.timestep_fraction": _choose_timestep_fraction,
    "sampling.rollout_steps": _limit_rollout_steps,
    "training.batch_size": _count_steps_of_eight_images,  # the gradient of a single step is mostly noise
    "training.schedule": "inverse-sqrt",
    "training.target_drift": _choose_target_drift,
}

# -- ppo (texts only) -------------------------------------------------------------------------------------------------

PPO: Recipe = {  # standardizing each round would hide the model's progress from the value head
    "combine": lambda config: "sum" if len(config.trained_rewards) == 1 else "weighted-linear"
}

# -- reward-gradient (images only) ------------------------------------------------------------------------------------

REWARD_GRADIENT: Recipe = {
    "algorithm.options.last_steps": 1,
    "training.schedule": "inverse-sqrt",
    "training.ema_decay": 0.95,
    "training.timesteps": "high-noise",  # where the drift is measured
}
REFL = REWARD_GRADIENT | {  # its default variant
    "algorithm.options.last_steps": lambda config: math.ceil(config.sampling.num_rollout_steps / 3)
}
ALIGNPROP = REWARD_GRADIENT | {"algorithm.options.last_steps": lambda config: config.sampling.num_rollout_steps}

# -- sft. On example images, steps and batch size are those of diffusers' DreamBooth example for SDXL -----------------


def _choose_preservation_weight(config: RunConfig) -> float:
    """Keep a subject out of the prompts without its trigger, unless regularization images are there for that."""
    has_regularization = config.references is not None and not config.has_only_example_images
    return PRESERVATION_WEIGHT if config.triggers and not has_regularization else 0.0


SFT: Recipe = {"algorithm.options.preservation_weight": _choose_preservation_weight}
SFT_EXAMPLE_IMAGES: Recipe = {
    **SFT,
    "adapter.targets": "all",  # a UNet learns a new shape only with its convolutions
    "training.steps": lambda config: math.ceil(500 / config.rounds),
    "training.batch_size": 4,
    "training.target_drift": 2.0,  # a new subject is much further from the model than its own best samples are
    "evaluation.min_diversity": 0.0,  # the run checks for near copies of the examples instead
}
