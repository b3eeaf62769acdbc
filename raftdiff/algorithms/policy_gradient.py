"""Policy gradients over denoising steps or tokens: DDPO, Flow-GRPO and GRPO.

For diffusion models this is DDPO (Black et al., arXiv 2305.13301), for flow-matching models Flow-GRPO (Liu et al.,
arXiv 2505.05470), and for language models GRPO (Shao et al., arXiv 2402.03300).

Sampling is a chain of Gaussian steps. Each step is an action a = x_{t-1} in the state s = (prompt, t, x_t), and its
reward is that of the final image. Let r = p(x_{t-1} | x_t) / p_old(x_{t-1} | x_t) be the ratio, and A the advantage of
the image within its prompt:

    clipped:  L = -min(r A, clamp(r, 1 - clip, 1 + clip) A),   several updates on one round's samples (DDPO-IS)
    score:    L = -A log p(x_{t-1} | x_t),                     one update (DDPO-SF)

A third form bounds how far a Gaussian step may move from the one that was sampled. It uses their KL divergence,
which for equal stds is D = |mean - mean_old|^2 / (2 std^2):

    divergence:  L = -r A, without a gradient where D >= clip and (r - 1) A > 0   (Flow-DPPO, arXiv 2606.11025, eq. 18)

log p is the mean over the latent dimensions, as in both authors' code. The clip range of 1e-4 depends on that. Guidance
is part of the policy: steps are replayed with the guidance scale of sampling, with gradients through both predictions.

A text is a chain of tokens. Each token is an action in the state of all tokens before it, and log p is its
log-probability. All tokens of a text have the text's advantage, and the loss is averaged over them. A whole text is one
training example.

Departures from the papers:
- runs on images train only on the first 40% of the steps (`timestep_fraction`);
- the mean and std of a prompt's rewards are those of its K samples in the round, not running statistics as in DDPO;
- the KL penalty of a step is exact: |mean - mean_ref|^2 / (2 std^2), averaged over dimensions. Flow-GRPO's code divides
  by 2 s^2, without the dt of std^2 = s^2 |dt|, so its weight is 1 / |dt| times ours. The penalty of a token is an
  estimate (Schulman's k3);
- in the first update of a round, p_old is the replayed p itself, so that rounding cannot clip it. In 16-bit
  precision, the default clip range is widened to cover the rounding error of later updates;
- the last step of flow matching is skipped (`last_step`), as in Flow-GRPO's code. Its std is so small that it makes up
  half of the squared gradient;
- a step without noise, such as DDIM's last one to alpha_bar = 1, has no density and is not trained on;
- ratios of tokens are those of the whole distribution at the sampling temperature, even if top-p truncated it.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import Any, Literal

import numpy as np
import torch
from pydantic.dataclasses import dataclass

from raftdiff.config import recipes
from raftdiff.config.schema import NonNegativeFloat, PositiveFloat, PositiveFraction, PositiveInt, RunConfig
from raftdiff.core.algorithm import Algorithm
from raftdiff.core.errors import ConfigError, TrainingError
from raftdiff.core.policy import FP32_ROUNDING, ImagePolicy, Policy, TextPolicy
from raftdiff.core.types import Batch, Example, Group, Phase, Sample
from raftdiff.functional.losses import dppo_loss, masked_mean, ppo_clip_loss
from raftdiff.functional.selection import StdScope, group_relative_advantages
from raftdiff.runtime.checks import Check, report_check

logger = logging.getLogger(__name__)

Form = Literal["clipped", "score", "divergence"]

# The papers' clip ranges, which `clip: null` stands for
STEP_CLIP = {"clipped": 1e-4, "score": 1e-4, "divergence": 1e-5}
TOKEN_CLIP = 0.2

MAX_STEP_KL = 0.1  # of a step before the first update; it is about 1 if the sampling noise could not be reproduced
MAX_ROUNDED_FRACTION = 0.1  # of steps or tokens whose rounding error may exceed its bound
PERTURBATION = 1 / 128  # of the machine epsilon: about 1% of the perturbed values round to another number


@dataclass(frozen=True, kw_only=True)
class PolicyGradient(Algorithm):
    """DDPO, Flow-GRPO and GRPO: make steps or tokens of good samples more likely, and of bad samples less likely."""

    noise_level: PositiveFloat = 1.0
    """Noise level of the denoising steps: DDIM's eta. For flow-matching models set 0.7, Flow-GRPO's a."""
    form: Form = "clipped"
    """`clipped`: PPO's clipped objective, with several updates per round; `score`: REINFORCE, with one update per
    round; `divergence`: like `clipped`, but bounds the KL divergence of each denoising step instead of its ratio
    (Flow-DPPO)."""
    clip: PositiveFloat | None
    """Clip range: how far a ratio may move from 1, or a step diverge, before its gradient stops. `null` is the papers':
    0.2 for tokens, and for denoising steps, whose log-densities are means over dimensions, 1e-4, or 1e-5 with
    `divergence`. In 16-bit precision, `null` is widened if it is below the rounding error, and a number below it is an
    error."""
    std: StdScope = "group"
    """Normalize advantages by the std of the prompt's rewards (`group`) or of all rewards of the round (`batch`)."""
    std_floor: NonNegativeFloat = 1e-4
    """Added to the std, so that a prompt with almost equal rewards does not get huge advantages."""
    max_advantage: PositiveFloat = 5.0
    """Advantages are clipped to plus and minus this value."""
    kl_weight: NonNegativeFloat = 0.0
    """Weight of the KL penalty towards the base model: exact for a denoising step, per latent dimension, and estimated
    for a token. For flow matching it is Flow-GRPO's beta times the step size: 0.0044 for their 0.04, at 10 steps.
    0 turns it off and saves a forward pass."""
    timestep_fraction: PositiveFraction
    """Fraction of each trajectory to train on, from its noisy start. The gradients of late steps are large, but nearly
    all noise, so runs on images take 0.4 unless `steps_per_sample` or `last_step` is set. A reward for fine texture may
    need 1, as in the papers."""
    steps_per_sample: PositiveInt | None = None
    """Number of these denoising steps to train on, chosen at random for each sample. Defaults to all."""
    last_step: bool = False
    """Whether to train on the last step of flow-matching models too, where the density is by far the steepest."""

    trains_on = "own samples"
    min_samples_per_prompt = 2

    @property
    def supported_policies(self) -> tuple[type[Policy], ...]:  # type: ignore[override]
        """Image policies, and text policies for the forms that do not need Gaussian steps."""
        return (ImagePolicy,) if self._bounds_step_kl else (ImagePolicy, TextPolicy)

    @property
    def _bounds_step_kl(self) -> bool:
        return self.form == "divergence"

    @classmethod
    def recipe(cls, config: RunConfig) -> recipes.Recipe:
        """Take small, shrinking steps on large batches for an image model. See `Algorithm.recipe`."""
        if config.model.modality == "text" or config.algorithm.options.get("form", cls.form) == "score":
            return recipes.POLICY_GRADIENT_AS_PUBLISHED
        return recipes.POLICY_GRADIENT_IMAGES

    def validate(self, config: RunConfig) -> None:
        """Reject incompatible options, and settings that make training off-policy. See `Algorithm.validate`."""
        steps = math.ceil(self.timestep_fraction * config.sampling.num_rollout_steps)
        problems = []
        if self._bounds_step_kl and self.kl_weight > 0:
            problems.append(f"kl_weight must be 0 with form: {self.form}")
        if self.steps_per_sample is not None and self.steps_per_sample > steps:
            problems.append(f"steps_per_sample must be at most the {steps} sampling steps in timestep_fraction")
        if self.last_step and self.timestep_fraction < 1:
            problems.append("timestep_fraction must be 1 with last_step")
        if self.last_step and config.sampling.trajectory_sampler == "cps":
            problems.append("last_step must be false: the last step of sampling.trajectory_sampler: cps has no density")
        if self.form == "score" and config.training.steps != 1:
            problems.append(
                "training.steps must be 1 with form: score, which is only valid for one update; set "
                "training.batch_size to the number of samples in a round times their steps"
            )
        problems.extend(find_off_policy_settings(config))
        if problems:
            raise ConfigError(f"policy gradients: {'; '.join(problems)}")

    @property
    def reference_passes(self) -> float:
        """One for the KL penalty. See `Algorithm.reference_passes`."""
        return int(self.kl_weight > 0)

    def select(self, groups: Sequence[Group], *, round: int, seed: int, phase: Phase) -> list[Example]:
        """Select the steps to train on, weighted by their sample's clipped advantage. See `Algorithm.select`.

        Samples with zero advantage are skipped, because they have no policy gradient.
        """
        advantages = group_relative_advantages(groups, std_scope=self.std, eps=self.std_floor)
        samples = [scored.sample for group in groups for scored in group.scored if advantages.get(scored.sample.id)]
        num_skipped = len(advantages) - len(samples)
        if num_skipped:
            logger.info("round %d: skipping %d of %d samples with zero advantage", round, num_skipped, len(advantages))

        examples = []
        for sample in samples:
            weight = min(max(advantages[sample.id], -self.max_advantage), self.max_advantage)
            for step in self._choose_steps(sample, round, seed):
                examples.append(Example(sample=sample, weight=weight, step=step))
        return examples

    def _choose_steps(self, sample: Sample, round: int, seed: int) -> list[int | None]:
        steps = sample.steps[: math.ceil(self.timestep_fraction * len(sample.steps))]
        if not self.last_step and sample.trajectory is not None and sample.trajectory.is_flow_matching:
            last = len(sample.trajectory.log_prob_T) - 1
            earlier_steps = [step for step in steps if step != last]
            if earlier_steps:  # never drop the only step
                steps = earlier_steps
        if self.steps_per_sample is None or self.steps_per_sample >= len(steps):
            return steps
        rng = np.random.default_rng([seed, round, sample.seed])
        indices = rng.choice(len(steps), self.steps_per_sample, replace=False)
        return [steps[index] for index in sorted(indices)]

    def measure_rounding(self, policy: Any, examples: Iterable[Example]) -> float:
        """Measure the rounding error of the ratios, or of the step KL. See `Algorithm.measure_rounding`."""
        if policy.log_prob_rounding <= FP32_ROUNDING:
            return 0.0
        deviations = [self._measure_replay_deviation(policy, example) for example in examples]
        rounding = estimate_rounding(deviations, policy.log_prob_rounding)
        default_clip = TOKEN_CLIP if isinstance(policy, TextPolicy) else STEP_CLIP[self.form]
        if self.clip is not None:
            check_clip(self.clip, rounding)
        elif rounding > default_clip:
            logger.info(
                "the rounding error exceeds the default algorithm.options.clip of %.0e, so the run uses %.1e; with "
                "model.dtype and training.precision set to fp16, the error is 8 times smaller than with bf16",
                default_clip,
                rounding,
            )
        return rounding

    def _measure_replay_deviation(self, policy: Any, example: Example) -> torch.Tensor:
        """Replay an example under the model that sampled it, and return what `clip` is compared with, float32 [T]."""
        if example.step is None:
            return measure_ratio_deviation(policy, example)
        # An exact replay can reproduce the rounding errors of sampling, which no replay after an update does.
        example = _perturb_state(example, PERTURBATION * policy.log_prob_rounding)
        if not self._bounds_step_kl:
            return measure_ratio_deviation(policy, example)
        _, step_kl_BT = policy.log_prob_and_step_kl([example.sample], [example.step])
        return step_kl_BT[0].cpu()

    def loss(self, policy: Any, batch: Batch) -> tuple[torch.Tensor, dict[str, torch.Tensor]]:
        """Compute the policy gradient loss of each denoising step or completion. See `Algorithm.loss`.

        Raises:
            TrainingError: ratios differ from 1 before the first update, so another model generated the samples.
        """
        if self._bounds_step_kl:
            return self._compute_step_kl_bounded_loss(policy, batch)
        kl_BT = None
        if self.kl_weight:
            log_prob_BT, kl_BT = policy.log_prob_and_kl(batch.samples, batch.steps)
        else:
            log_prob_BT = policy.log_prob(batch.samples, batch.steps)
        old_log_prob_BT, mask_BT = get_old_log_prob(policy, batch, log_prob_BT)

        advantage_BT = batch.weight_B[:, None]
        loss_B, metrics = ppo_clip_loss(log_prob_BT, old_log_prob_BT, advantage_BT, mask_BT, clip=self._get_clip(batch))
        if self.form == "score":  # logs the same metrics
            loss_B = -batch.weight_B * masked_mean(log_prob_BT, mask_BT)
        if kl_BT is not None:
            kl_B = masked_mean(kl_BT, mask_BT)
            loss_B = loss_B + self.kl_weight * kl_B
            metrics["kl"] = kl_B.detach()
        return loss_B, metrics

    def _compute_step_kl_bounded_loss(
        self, policy: ImagePolicy, batch: Batch
    ) -> tuple[torch.Tensor, dict[str, torch.Tensor]]:
        """Compute the loss of Flow-DPPO."""
        log_prob_BT, step_kl_BT = policy.log_prob_and_step_kl(batch.samples, batch.steps)
        old_log_prob_BT, mask_BT = get_old_log_prob(policy, batch, log_prob_BT)
        if batch.updates == 0:
            largest_kl = float(step_kl_BT.detach().max())
            if largest_kl > MAX_STEP_KL:
                message = (
                    f"before the first update, a step has a KL of {largest_kl:.1e}: the sampling noise could not "
                    f"be reproduced, which form: {self.form} needs; set form: clipped"
                )
                check = Check(name="the sampling noise repeats", outcome="failed", value=largest_kl, message=message)
                report_check(check, TrainingError)
            step_kl_BT = torch.zeros_like(step_kl_BT)  # the rest is rounding

        advantage_BT = batch.weight_B[:, None]
        clip = self._get_clip(batch)
        return dppo_loss(log_prob_BT, old_log_prob_BT, advantage_BT, step_kl_BT, mask_BT, max_step_kl=clip)

    def _get_clip(self, batch: Batch) -> float:
        default_clip = TOKEN_CLIP if batch.steps[0] is None else STEP_CLIP[self.form]
        return self.clip or max(default_clip, batch.rounding)


def _perturb_state(example: Example, relative_size: float) -> Example:
    """Return the example with the latents before its step multiplied by 1 + `relative_size`."""
    trajectory = example.sample.trajectory
    assert trajectory is not None and example.step is not None
    states = trajectory.states.clone()
    states[example.step] *= 1 + relative_size
    sample = replace(example.sample, trajectory=replace(trajectory, states=states))
    return replace(example, sample=sample)


def measure_ratio_deviation(policy: ImagePolicy | TextPolicy, example: Example) -> torch.Tensor:
    """Measure how far the probability ratios of an example are from 1.

    Args:
        policy: the policy to replay the example with.
        example: a denoising step or a completion, with its log-probabilities at sampling time.

    Returns:
        |ratio - 1| of the step or of each token, float32 [T] on the CPU.
    """
    log_prob_T = policy.log_prob([example.sample], [example.step])[0].cpu()
    return (log_prob_T - example.sample.log_prob_T(example.step)).expm1().abs()


def estimate_rounding(deviations: Sequence[torch.Tensor], limit: float) -> float:
    """Estimate the rounding error of the quantity that the loss clips.

    Args:
        deviations: how far each replayed step or token is from sampling, float32 [T] for each example.
        limit: the largest deviation that rounding can explain. Larger ones and NaN count as `limit`; `check_ratio`
            reports them.

    Returns:
        The smallest clip range that at most the fraction `MAX_ROUNDED_FRACTION` of the deviations exceed.
    """
    deviation_N = torch.cat(list(deviations)).nan_to_num(nan=limit).clamp(max=limit)
    return float(deviation_N.quantile(1 - MAX_ROUNDED_FRACTION, interpolation="higher"))


def check_clip(clip: float, rounding: float) -> None:
    """Raise ConfigError if the result of `estimate_rounding` exceeds the configured clip range."""
    if rounding > clip:
        raise ConfigError(
            f"algorithm.options.clip is {clip:g}, but 10% of the ratios have a rounding error of {rounding:.1e} or "
            "more, so gradients would be dropped at random: set a larger clip in the run's config.yaml and resume, or "
            "start a new run with model.dtype and training.precision set to fp32"
        )


def find_off_policy_settings(config: RunConfig) -> list[str]:
    """Return an error message for each setting that makes the trained policy differ from the one that samples."""
    problems = []
    if config.training.ema_decay:
        problems.append("training.ema_decay must be 0: samples would come from the EMA")
    if config.adapter.dropout > 0:
        problems.append("adapter.dropout must be 0: it would change the probability ratios")
    return problems


def get_old_log_prob(
    policy: ImagePolicy | TextPolicy, batch: Batch, log_prob_BT: torch.Tensor
) -> tuple[torch.Tensor, torch.Tensor]:
    """Return `Batch.sampled_log_prob`, or before the first update the policy's own, once `check_ratio` has passed."""
    old_log_prob_BT, mask_BT = batch.sampled_log_prob()
    if batch.updates:
        return old_log_prob_BT, mask_BT
    check_ratio(log_prob_BT, old_log_prob_BT, mask_BT, policy.log_prob_rounding)
    return log_prob_BT.detach(), mask_BT  # the ratio is 1; any difference is rounding


def check_ratio(
    log_prob_BT: torch.Tensor, old_log_prob_BT: torch.Tensor, mask_BT: torch.Tensor, tolerance: float
) -> None:
    """Check that the log-probabilities before the first update match those at sampling time.

    If another model had sampled, nearly all of them would differ. The rounding error of a large model exceeds its bound
    only at a few very unlikely tokens, so a few mismatches only log a warning.

    Args:
        log_prob_BT: the log-probabilities under the policy, [B, T].
        old_log_prob_BT: the log-probabilities at sampling time, [B, T].
        mask_BT: [B, T], False for padding.
        tolerance: the largest |ratio - 1| that rounding can explain.

    Raises:
        TrainingError: more than 10% of the ratios are outside the tolerance, or one is not finite. See
            `report_check`.
    """
    ratio_BT = (log_prob_BT.detach() - old_log_prob_BT).exp()
    deviation_N = (ratio_BT - 1).abs()[mask_BT]
    is_close_N = deviation_N <= tolerance  # False for NaN
    num_mismatches = int((~is_close_N).sum())
    max_deviation = float(deviation_N.max())
    if not num_mismatches:
        return
    if num_mismatches <= MAX_ROUNDED_FRACTION * len(deviation_N) and math.isfinite(max_deviation):
        logger.warning(
            "before the first update, %d of %d probability ratios differ from 1 by up to %.1e, but rounding explains "
            "at most %.0e. This is common for very unlikely tokens in 16-bit precision, and training.precision: fp32 "
            "avoids it. The run stops if more than a tenth of the ratios are affected",
            num_mismatches,
            len(deviation_N),
            max_deviation,
            tolerance,
        )
        return
    message = (
        f"before the first update, a probability ratio differs from 1 by {max_deviation:.1e}, but rounding explains at "
        f"most {tolerance:.0e}: the model in training is not the one that sampled. Likely causes: the samples came "
        "from the EMA or another adapter, dropout is on, the samples in the run folder were generated on another "
        "device or with other package versions, or the pipeline changes guided predictions beyond u + g (c - u), which "
        "sampling.guidance_scale: 1 avoids"
    )
    value = max_deviation if math.isfinite(max_deviation) else None
    report_check(Check(name="training replays sampling", outcome="failed", value=value, message=message), TrainingError)
