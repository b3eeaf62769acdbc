"""Policy gradients through denoising steps: DDPO (Black et al., arXiv 2305.13301) and, for flow-matching models,
Flow-GRPO (Liu et al., arXiv 2505.05470). For texts, through tokens: GRPO (Shao et al., arXiv 2402.03300).

Sampling is a chain of Gaussian steps. Each step is an action a = x_{t-1} in the state s = (prompt, t, x_t), and its
reward is that of the final image. Let r = p(x_{t-1} | x_t) / p_old(x_{t-1} | x_t) be the ratio, and A the advantage of
the image within its prompt:

    clipped:  L = -min(r A, clamp(r, 1 - clip, 1 + clip) A),   several updates on one round's samples (DDPO-IS)
    score:    L = -A log p(x_{t-1} | x_t),                     one update (DDPO-SF)

Two more forms bound how far a Gaussian step may drift from the one that was sampled. With equal stds, its drift is D =
|mean - mean_old|^2 / (2 std^2):

    divergence:  L = -r A, without a gradient where D >= clip and (r - 1) A > 0   (Flow-DPPO, arXiv 2606.11025, eq. 18)
    normalized:  the clipped loss with r = exp(std (log p - log p_old + D))       (GRPO-Guard, arXiv 2510.22319, eq. 8)

The second removes the bias of the log-ratio, whose mean is -D and not 0, and its dependence on the std. Its loss is
divided by the length of the step, so that all steps count alike.

log p is the mean over the latent dimensions, as in both authors' code. The clip range of 1e-4 depends on that. Guidance
is part of the policy: steps are replayed with the guidance scale of sampling, with gradients through both predictions.

A text is a chain of tokens. Each token is an action in the state of all tokens before it, and log p is its
log-probability. All tokens of a text have the text's advantage, and the loss is averaged over them. A whole text is one
row of training.

Departures from the papers:
- the mean and std of a prompt's rewards are those of its K samples in the round, not running statistics as in DDPO;
- the KL penalty of a step is exact: |mean - mean_ref|^2 / (2 std^2), averaged over dimensions. Flow-GRPO's code divides
  by 2 s^2, without the dt of std^2 = s^2 |dt|, so its weight is 1 / |dt| times ours. The penalty of a token is an
  estimate (Schulman's k3);
- in the first update of a round, p_old is the replayed p itself, so that rounding cannot clip it. In 16 bits, the
  default clip range is widened to what rounding alone reaches in later updates;
- the last step of flow matching is skipped (`last_step`), as in Flow-GRPO's code. Its std is so small that it makes up
  half of the squared gradient;
- GRPO-Guard divides by lengths in time. Here they are relative to the mean step, which leaves the scale of the loss;
- a step without noise, such as DDIM's last one to alpha_bar = 1, has no density and is not trained on;
- ratios of tokens are those of the whole distribution at the sampling temperature, even if top-p cut it off.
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

from raftdiff.config.schema import RunConfig
from raftdiff.config.sections import NonNegativeFloat, PositiveFloat, PositiveInt
from raftdiff.core.algorithm import Algorithm
from raftdiff.core.errors import ConfigError, TrainingError
from raftdiff.core.policy import ImagePolicy, Policy, TextPolicy
from raftdiff.core.types import Batch, Example, Group, NoiseLevel, Phase, Sample
from raftdiff.functional.losses import dppo_loss, masked_mean, ppo_clip_loss
from raftdiff.functional.selection import StdScope, group_relative_advantages

logger = logging.getLogger(__name__)

Form = Literal["clipped", "score", "divergence", "normalized"]

STEP_CLIP = {"clipped": 1e-4, "score": 1e-4, "divergence": 1e-5, "normalized": 2e-6}
TOKEN_CLIP = 0.2
MAX_DRIFT = 0.1  # of a step before the first update; about 1 if its noise could not be drawn again
MAX_ROUNDED_FRACTION = 0.1  # of steps or tokens that rounding may change beyond its bound
FP32_ROUNDING = 1e-4  # the largest `log_prob_rounding` of a policy that computes in fp32
PERTURBATION = 1 / 128  # of the machine epsilon: about 1% of the perturbed values round to another number


@dataclass(frozen=True, kw_only=True)
class PolicyGradient(Algorithm):
    """DDPO, Flow-GRPO and GRPO: make steps or tokens of good samples more likely, and of bad samples less likely."""

    noise_level: PositiveFloat = 1.0
    """Noise level of the denoising steps: DDIM's eta. For flow-matching models set .7, Flow-GRPO's a."""
    form: Form = "clipped"
    """`clipped`: importance sampling, with several updates a round; `score`: one update a round; `divergence`: as
    `clipped`, but bounds the divergence of each denoising step instead of its ratio (Flow-DPPO); `normalized`: as
    `clipped`, with ratios on one scale for all denoising steps (GRPO-Guard)."""
    clip: PositiveFloat | None = None
    """How far a ratio may move from 1, or a step diverge, before its gradient stops. If absent, .2 for tokens. For
    denoising steps, whose log-densities are means over dimensions, 1e-4, or 1e-5 for `divergence` and 2e-6 for
    `normalized`; in 16 bits, more if rounding alone exceeds that. A given value that rounding exceeds is rejected."""
    std: StdScope = "group"
    """Std to divide advantages by: of the prompt's rewards (`group`) or of all rewards of the round (`batch`)."""
    std_floor: NonNegativeFloat = 1e-4
    """Added to the std, so that a prompt with almost equal rewards does not get huge advantages."""
    max_advantage: PositiveFloat = 5.0
    """Advantages are clipped to plus and minus this value."""
    kl_beta: NonNegativeFloat = 0.0
    """Weight of the KL penalty towards the base model: exact for a denoising step, per latent dimension, and estimated
    for a token. For flow matching it is Flow-GRPO's beta times the length of a step: .0044 for their .04, at 10 steps.
    0 turns it off and saves a forward pass."""
    steps_per_sample: PositiveInt | None = None
    """Number of denoising steps to train on in each trajectory, chosen at random for each sample. All if absent."""

    last_step: bool = False
    """Whether to train on the last step of flow-matching models too, where the density is by far the steepest."""
    window: PositiveInt | None = None
    """Number of consecutive steps that have noise and are trained on. The others are deterministic (MixGRPO, arXiv
    2507.21802). All steps if absent."""
    window_rounds: PositiveInt = 1
    """Rounds before the window moves on by one step. After the last position it returns to the first."""

    trains_on = "own samples"
    min_samples_per_prompt = 2

    @property
    def supported_policies(self) -> tuple[type[Policy], ...]:  # type: ignore[override]
        return (ImagePolicy,) if self._bounds_drift else (ImagePolicy, TextPolicy)

    @property
    def _bounds_drift(self) -> bool:
        return self.form in ("divergence", "normalized")

    def validate(self, config: RunConfig) -> None:
        """Raise ConfigError if the trained policy would not be the one that sampled, or would have nothing to learn."""
        steps = config.trajectory_length
        refused = {
            f"kl_beta must be 0 with form: {self.form}": self._bounds_drift and self.kl_beta > 0,
            f"steps_per_sample must be at most the {steps} sampling steps": (self.steps_per_sample or 0) > steps,
            f"window must be at most {self._max_window(steps)} of the {steps} sampling steps": (self.window or 0)
            > self._max_window(steps),
            "last_step must be false: the last step of sampling.trajectory_sampler: cps has no density": self.last_step
            and config.sampling.trajectory_sampler == "cps",
            "training.steps must be 1 with form: score, which is only valid for one update; set training.batch_size "
            "to the number of samples in a round times their steps": self.form == "score"
            and config.training.steps != 1,
        }
        if reasons := [reason for reason, applies in refused.items() if applies] + find_off_policy_settings(config):
            raise ConfigError(f"policy gradients: {'; '.join(reasons)}")

    def passes(self, steps: int) -> int:
        """Those of the policy and, for the KL penalty, of the base model."""
        return 3 + (self.kl_beta > 0)

    def select(self, groups: Sequence[Group], *, round: int, seed: int, phase: Phase) -> list[Example]:
        """The steps of each sample to train on, weighted by the sample's advantage. Samples with an advantage of 0 are
        skipped, because they would teach nothing."""
        advantage = group_relative_advantages(groups, deviation=self.std, floor=self.std_floor)
        samples = [scored.sample for group in groups for scored in group.scored if advantage.get(scored.sample.id)]
        if skipped := len(advantage) - len(samples):
            logger.info("round %d: %d of %d samples have no advantage over others", round, skipped, len(advantage))
        limit = self.max_advantage
        return [
            Example(sample=sample, weight=min(max(advantage[sample.id], -limit), limit), step=step)
            for sample in samples
            for step in self._choose_steps(sample, round, seed)
        ]

    def noise(self, round: int, steps: int) -> NoiseLevel:
        """The noise level of each step. With a window, only the steps in the round's window have noise."""
        if self.window is None:
            return self.noise_level
        first = (round - 1) // self.window_rounds % (self._max_window(steps) - self.window + 1)
        return [self.noise_level if first <= step < first + self.window else 0.0 for step in range(steps)]

    def _max_window(self, steps: int) -> int:
        """Number of steps that a window can cover."""
        return steps if self.last_step else max(1, steps - 1)

    def _choose_steps(self, sample: Sample, round: int, seed: int) -> list[int | None]:
        steps = sample.steps
        if not self.last_step and sample.trajectory is not None and sample.trajectory.is_flow_matching:
            last = len(sample.trajectory.log_prob_T) - 1
            steps = [step for step in steps if step != last] or steps  # keep a single step
        if self.steps_per_sample is None or self.steps_per_sample >= len(steps):
            return steps
        rng = np.random.default_rng([seed, round, sample.seed])
        return [steps[i] for i in sorted(rng.choice(len(steps), self.steps_per_sample, replace=False))]

    def measure_rounding(self, policy: Any, examples: Iterable[Example]) -> float:
        if policy.log_prob_rounding <= FP32_ROUNDING:
            return 0.0
        changes = [self._replay_change(policy, example) for example in examples]
        rounding = estimate_rounding(changes, policy.log_prob_rounding)
        default = TOKEN_CLIP if isinstance(policy, TextPolicy) else STEP_CLIP[self.form]
        if self.clip is not None:
            check_clip(self.clip, rounding)
        elif rounding > default:
            logger.info(
                "rounding alone exceeds the default algorithm.options.clip of %.0e, so the run uses %.1e; "
                "model.dtype and training.precision: fp16 round 8 times finer than bf16",
                default,
                rounding,
            )
        return rounding

    def _replay_change(self, policy: Any, example: Example) -> torch.Tensor:
        """Replay an example under the model that sampled it, and return what `clip` is compared with, float32 [T]."""
        if example.step is None:
            return measure_ratio_deviation(policy, example)
        # A replay can repeat every rounding of sampling, which no replay after an update does.
        example = _perturb_state(example, PERTURBATION * policy.log_prob_rounding)
        if not self._bounds_drift:
            return measure_ratio_deviation(policy, example)
        log_prob_BT, drift_BT, std_BT = policy.log_prob_and_drift([example.sample], [example.step])
        if self.form == "divergence":
            return drift_BT[0].cpu()
        old_T = example.sample.log_prob_T(example.step).to(log_prob_BT.device)
        return (std_BT * (log_prob_BT - old_T + drift_BT))[0].expm1().abs().cpu()

    def loss(self, policy: Any, batch: Batch) -> tuple[torch.Tensor, dict[str, torch.Tensor]]:
        """The loss of each step or completion, and how far its ratios have moved.

        Raises:
            TrainingError: ratios differ from 1 before the first update, so another model generated the samples.
        """
        if self._bounds_drift:
            return self._bounded_loss(policy, batch)
        kl_BT = None
        if self.kl_beta:
            log_prob_BT, kl_BT = policy.log_prob_and_kl(batch.samples, batch.steps)
        else:
            log_prob_BT = policy.log_prob(batch.samples, batch.steps)
        old_BT, mask_BT = batch.sampled_log_prob()
        if batch.updates == 0:
            check_ratio(log_prob_BT, old_BT, mask_BT, policy.log_prob_rounding)
            old_BT = log_prob_BT.detach()  # the ratio is 1; any difference is rounding
        loss_B, metrics = ppo_clip_loss(log_prob_BT, old_BT, batch.weight_B[:, None], mask_BT, clip=self._clip(batch))
        if self.form == "score":
            loss_B = -batch.weight_B * masked_mean(log_prob_BT, mask_BT)
        if kl_BT is not None:
            kl_B = masked_mean(kl_BT, mask_BT)
            loss_B = loss_B + self.kl_beta * kl_B
            metrics["kl"] = kl_B.detach()
        return loss_B, metrics

    def _bounded_loss(self, policy: ImagePolicy, batch: Batch) -> tuple[torch.Tensor, dict[str, torch.Tensor]]:
        """The loss of Flow-DPPO or GRPO-Guard."""
        log_prob_BT, drift_BT, std_BT = policy.log_prob_and_drift(batch.samples, batch.steps)
        old_BT, mask_BT = batch.sampled_log_prob()
        if batch.updates == 0:
            check_ratio(log_prob_BT, old_BT, mask_BT, policy.log_prob_rounding)
            if (most := float(drift_BT.detach().max())) > MAX_DRIFT:
                raise TrainingError(
                    f"before the first update, a step has drifted by {most:.1e}: the noise of sampling could not be "
                    f"drawn again for form: {self.form}; set form: clipped"
                )
            old_BT = log_prob_BT.detach()  # the ratio is 1 and the drift 0; any difference is rounding
            drift_BT = torch.zeros_like(drift_BT)
        advantage_BT, clip = batch.weight_B[:, None], self._clip(batch)
        if self.form == "divergence":
            return dppo_loss(log_prob_BT, old_BT, advantage_BT, drift_BT, mask_BT, limit=clip)
        log_ratio_BT = std_BT * (log_prob_BT - old_BT + drift_BT)
        loss_B, metrics = ppo_clip_loss(log_ratio_BT, torch.zeros_like(old_BT), advantage_BT, mask_BT, clip=clip)
        length_B = batch.weight_B.new_tensor([_relative_length(e) for e in batch.examples])
        return loss_B / length_B, metrics | {"drift": masked_mean(drift_BT.detach(), mask_BT)}

    def _clip(self, batch: Batch) -> float:
        default = TOKEN_CLIP if batch.steps[0] is None else STEP_CLIP[self.form]
        return self.clip or max(default, batch.rounding)


def _perturb_state(example: Example, relative_size: float) -> Example:
    """Return the example with the latents before its step multiplied by 1 + `relative_size`."""
    trajectory = example.sample.trajectory
    assert trajectory is not None and example.step is not None
    states = trajectory.states.clone()
    states[example.step] *= 1 + relative_size
    return replace(example, sample=replace(example.sample, trajectory=replace(trajectory, states=states)))


def measure_ratio_deviation(policy: ImagePolicy | TextPolicy, example: Example) -> torch.Tensor:
    """Return |ratio - 1| of an example's denoising step or tokens, float32 [T] on the CPU."""
    log_prob_T = policy.log_prob([example.sample], [example.step])[0].cpu()
    return (log_prob_T - example.sample.log_prob_T(example.step)).expm1().abs()


def estimate_rounding(changes: Sequence[torch.Tensor], limit: float) -> float:
    """Return the smallest clip range that at most the fraction `MAX_ROUNDED_FRACTION` of the changes exceed.

    Args:
        changes: how far each replayed step or token is from sampling, float32 [T] for each example.
        limit: the most that rounding explains. `check_ratio` reports what is beyond it.
    """
    change_N = torch.cat(list(changes)).nan_to_num(nan=limit).clamp(max=limit)
    return float(change_N.quantile(1 - MAX_ROUNDED_FRACTION, interpolation="higher"))


def check_clip(clip: float, rounding: float) -> None:
    """Raise ConfigError if rounding alone exceeds the clip range, which would then drop gradients at random."""
    if rounding > clip:
        raise ConfigError(
            f"algorithm.options.clip is {clip:g}, but rounding alone moves a tenth of the ratios by {rounding:.1e} or "
            "more, so gradients would be dropped at random: set a larger clip in the run's config.yaml and resume, or "
            "start a new run with model.dtype and training.precision set to fp32"
        )


def _relative_length(example: Example) -> float:
    """The length of an example's denoising step in time, where the mean step of its trajectory has 1."""
    assert example.sample.trajectory is not None and example.step is not None
    length_T = -example.sample.trajectory.times.diff()
    return float(length_T[example.step] / length_T.mean())


def find_off_policy_settings(config: RunConfig) -> list[str]:
    """List the settings of a run under which the trained policy would not be the one that sampled."""
    refused = {
        "training.ema_decay must be 0: the moving average would be sampled": config.training.ema_decay > 0,
        "adapter.dropout must be 0: it would change the ratios": config.adapter.dropout > 0,
    }
    return [reason for reason, applies in refused.items() if applies]


def check_ratio(
    log_prob_BT: torch.Tensor, old_log_prob_BT: torch.Tensor, mask_BT: torch.Tensor, tolerance: float
) -> None:
    """Check that likelihoods before the first update are those of sampling.

    If another model had sampled, nearly all of them would differ. Rounding in a large model exceeds its bound only at a
    few very unlikely tokens.

    Raises:
        TrainingError: more than a tenth of the ratios differ from 1 by more than rounding explains. For fewer, log a
            warning.
    """
    change_N = ((log_prob_BT.detach() - old_log_prob_BT).exp() - 1).abs()[mask_BT]
    beyond, worst = int((~(change_N <= tolerance)).sum()), float(change_N.max())
    if not beyond:
        return
    if beyond <= MAX_ROUNDED_FRACTION * len(change_N) and math.isfinite(worst):
        logger.warning(
            "before the first update, %d of %d probability ratios differ from 1 by up to %.1e, but rounding explains "
            "at most %.0e. This is common for very unlikely tokens in 16 bits, and training.precision: fp32 avoids it. "
            "The run stops if more than a tenth of the ratios do",
            *(beyond, len(change_N), worst, tolerance),
        )
        return
    raise TrainingError(
        f"before the first update, a probability ratio differs from 1 by {worst:.1e}, but rounding explains at most "
        f"{tolerance:.0e}: the model in training is not the one that sampled. Likely causes: a moving average or "
        "another adapter was sampled, dropout is on, the samples in the run folder were generated on another device or "
        "with other package versions, or the pipeline changes guided predictions beyond u + g (c - u), which "
        "sampling.guidance_scale: 1 avoids"
    )
