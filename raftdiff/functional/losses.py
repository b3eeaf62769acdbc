"""Losses as pure functions. They return per-sample losses [B] and metrics [B] to log."""

from __future__ import annotations

from typing import Literal

import torch
from torch.nn.functional import logsigmoid

Metrics = dict[str, torch.Tensor]
DpoLoss = Literal["sigmoid", "cdpo", "ipo"]


def weighted_loss(error_B: torch.Tensor, weight_B: torch.Tensor) -> tuple[torch.Tensor, Metrics]:
    """`weight_B * loss_B`, the loss of RAFT, ReST and reward-weighted regression.

    Args:
        error_B: [B], each sample's negative log-likelihood or its denoising surrogate, with gradients.
        weight_B: [B], constants.

    Returns:
        The losses [B], with gradients, and the metric `error` [B], without.
    """
    return weight_B * error_B, {"error": error_B.detach()}


def gold_loss(log_prob_BT: torch.Tensor, weight_B: torch.Tensor, *, least: float) -> tuple[torch.Tensor, Metrics]:
    """GOLD (Pang and He, arXiv 2009.07839), negated. It is an off-policy policy gradient, weighted by the policy's own
    likelihoods:

        -Q * sum_t w_t log p_t,   w_t = max(p_t, least), without a gradient through w_t

    Tokens that the policy finds unlikely count less than in plain training, but no less than `least`.

    Args:
        log_prob_BT: log-probabilities of the tokens [B, T], with gradients; 0 beyond the end of a text.
        weight_B: Q [B], constants.
        least: 0 to 1; 1 is plain training.

    Returns:
        The losses [B], with gradients, and the metric `error`, the negative log-likelihood [B], without.
    """
    known_BT = log_prob_BT.detach()
    importance_BT = known_BT.exp().clamp(min=least)
    return -weight_B * (importance_BT * log_prob_BT).sum(1), {"error": -known_BT.sum(1)}


def dpo_loss(
    winner_B: torch.Tensor,
    loser_B: torch.Tensor,
    reference_winner_B: torch.Tensor,
    reference_loser_B: torch.Tensor,
    *,
    beta: float,
    kind: DpoLoss = "sigmoid",
    label_smoothing: float = 0.0,
) -> tuple[torch.Tensor, Metrics]:
    """DPO (arXiv 2305.18290, eq. 7) on errors, which are negative log-likelihoods or their surrogates.

    With h = (ref_winner - winner) - (ref_loser - loser), which says how much more the policy prefers the winner
    than the reference does, the loss is

        sigmoid:  -log sigmoid(beta h)
        cdpo:     -(1 - e) log sigmoid(beta h) - e log sigmoid(-beta h), with label smoothing e
        ipo:      (beta h - 1/2)^2, which is beta^2 times the loss of arXiv 2310.12036, (h - 1 / (2 beta))^2: the same
                  optimum, on the scale of the other losses

    Args:
        winner_B, loser_B: errors of the policy [B], with gradients.
        reference_winner_B, reference_loser_B: errors of the reference [B], on the same noise and timesteps.
        beta: in units of one over the error.

    Returns:
        The losses [B] and these metrics: `accuracy` (how often h > 0; a tie counts half), `margin` (beta h), the
        implicit rewards of both samples (beta (reference - error)), whose difference is the margin, and the errors of
        both samples.
    """
    winner_reward_B = beta * (reference_winner_B - winner_B)
    loser_reward_B = beta * (reference_loser_B - loser_B)
    margin_B = winner_reward_B - loser_reward_B
    if kind == "ipo":
        loss_B = (margin_B - 0.5).square()
    else:
        smoothing = label_smoothing if kind == "cdpo" else 0.0
        loss_B = -(1 - smoothing) * logsigmoid(margin_B) - smoothing * logsigmoid(-margin_B)
    metrics = {
        "accuracy": (margin_B.sign() + 1) / 2,
        "margin": margin_B,
        "winner_reward": winner_reward_B,
        "loser_reward": loser_reward_B,
        "winner_error": winner_B,
        "loser_error": loser_B,
    }
    return loss_B, {name: value_B.detach() for name, value_B in metrics.items()}


def bradley_terry_loss(
    winner_B: torch.Tensor, loser_B: torch.Tensor, margin_B: torch.Tensor
) -> tuple[torch.Tensor, Metrics]:
    """-log sigmoid(winner - loser - margin), the loss of a preference model (MORLAIF, arXiv:2406.07295).

    The difference of two scores is the log-odds that one sample is preferred to the other. If the judge gave its own
    log-odds, they are the margin that the difference should exceed.

    Args:
        winner_B, loser_B: the scores of the two samples of each pair, [B].
        margin_B: in nats, 0 or more, [B].

    Returns:
        The losses [B], and `accuracy`: 1 if the winner has the higher score, 1/2 for a tie.
    """
    difference_B = winner_B - loser_B
    return -logsigmoid(difference_B - margin_B), {"accuracy": (difference_B.detach().sign() + 1) / 2}


def mean_square(difference: torch.Tensor) -> torch.Tensor:
    """Mean square over all dimensions but the first, [B]."""
    return difference.square().flatten(1).mean(1)


def masked_mean(value_BT: torch.Tensor, mask_BT: torch.Tensor) -> torch.Tensor:
    """Mean of each row over the steps or tokens in its mask, [B]. 0 for a row without any."""
    return (value_BT * mask_BT).sum(1) / mask_BT.sum(1).clamp(min=1)


def ppo_clip_loss(
    log_prob_BT: torch.Tensor,
    old_log_prob_BT: torch.Tensor,
    advantage_BT: torch.Tensor,
    mask_BT: torch.Tensor,
    *,
    clip: float,
) -> tuple[torch.Tensor, Metrics]:
    """PPO's clipped importance-sampled objective (arXiv 1707.06347, eq. 7), negated:

        -min(r A, clamp(r, 1 - clip, 1 + clip) A),   r = exp(log p - log p_old)

    It is computed for each denoising step or token and averaged over those of a sample.

    Args:
        log_prob_BT, old_log_prob_BT: [B, T], T = 1 for denoising steps.
        advantage_BT: [B, T], or [B, 1] if all tokens of a sample have the same advantage.
        mask_BT: [B, T], False beyond the end of a sample.

    Returns:
        The losses [B] and these metrics: `ratio`, `ratio_change` (its distance from 1) and `clipped` (the share of
        ratios outside the range).
    """
    ratio_BT = (log_prob_BT - old_log_prob_BT).exp()
    clamped_BT = ratio_BT.clamp(1 - clip, 1 + clip)
    loss_BT = -torch.minimum(ratio_BT * advantage_BT, clamped_BT * advantage_BT)
    metrics = {
        "ratio": ratio_BT,
        "ratio_change": (ratio_BT - 1).abs(),
        "clipped": ((ratio_BT - clamped_BT).abs() > 0).float(),
    }
    means = {name: masked_mean(value_BT.detach(), mask_BT) for name, value_BT in metrics.items()}
    return masked_mean(loss_BT, mask_BT), means


def dppo_loss(
    log_prob_BT: torch.Tensor,
    old_log_prob_BT: torch.Tensor,
    advantage_BT: torch.Tensor,
    drift_BT: torch.Tensor,
    mask_BT: torch.Tensor,
    *,
    limit: float,
) -> tuple[torch.Tensor, Metrics]:
    """Flow-DPPO (arXiv 2606.11025, eq. 18): -r A, without a gradient for steps that have drifted to the limit and would
    drift further, which are those with (r - 1) A > 0.

    The arguments are those of `ppo_clip_loss`, and:
        drift_BT: KL divergence between each step now and when it was sampled, [B, T].

    Returns:
        The losses [B] and these metrics: `ratio`, `ratio_change`, `drift` and `clipped` (the share of masked steps).
    """
    ratio_BT = (log_prob_BT - old_log_prob_BT).exp()
    masked_BT = (drift_BT >= limit) & ((ratio_BT - 1) * advantage_BT > 0)
    loss_BT = -torch.where(masked_BT, ratio_BT.detach(), ratio_BT) * advantage_BT
    metrics = {"ratio": ratio_BT, "ratio_change": (ratio_BT - 1).abs(), "clipped": masked_BT.float(), "drift": drift_BT}
    return masked_mean(loss_BT, mask_BT), {n: masked_mean(value.detach(), mask_BT) for n, value in metrics.items()}


def kl_estimate(log_prob: torch.Tensor, reference_log_prob: torch.Tensor) -> torch.Tensor:
    """Estimate KL(policy || reference) from the policy's own samples (Schulman's k3).

    The estimate is exp(d) - 1 - d for d = log p_reference - log p. It is never negative, has gradients, and has the
    shape of the arguments.
    """
    d = reference_log_prob - log_prob
    return torch.expm1(d) - d  # exp(d) - 1 would lose the digits of a small d


def gaussian_kl(mean: torch.Tensor, reference_mean: torch.Tensor, deviation: torch.Tensor) -> torch.Tensor:
    """KL(N(mean, deviation^2) || N(reference_mean, deviation^2)), averaged over the dimensions, with gradients, [B]:

        |mean - reference_mean|^2 / (2 deviation^2)

    Args:
        mean, reference_mean: [B, ...].
        deviation: [B, 1, ...], above 0.
    """
    return ((mean - reference_mean) / deviation).square().flatten(1).mean(1) / 2


def clipped_value_loss(
    value_BT: torch.Tensor, old_value_BT: torch.Tensor, return_BT: torch.Tensor, mask_BT: torch.Tensor, *, clip: float
) -> tuple[torch.Tensor, Metrics]:
    """PPO's clipped value loss, half the squared error of the value head:

        max((V - R)^2, (V_clipped - R)^2) / 2,   V_clipped = V_old + clamp(V - V_old, -clip, clip)

    It is computed for each token and averaged over those of a sample.

    Args:
        value_BT: V [B, T], with gradients.
        old_value_BT: V_old [B, T], the values while sampling.
        return_BT: R [B, T].
        mask_BT: [B, T], False beyond the end of a sample.

    Returns:
        The losses [B] and these metrics: `value_error`, the squared error, and `value_clipped`, the share of values
        that are more than `clip` away from the old ones.
    """
    change_BT = value_BT - old_value_BT
    clipped_BT = old_value_BT + change_BT.clamp(-clip, clip)
    error_BT = (value_BT - return_BT).square()
    loss_BT = torch.maximum(error_BT, (clipped_BT - return_BT).square()) / 2
    metrics = {"value_error": error_BT, "value_clipped": (change_BT.abs() > clip).float()}
    means = {name: masked_mean(metric_BT.detach(), mask_BT) for name, metric_BT in metrics.items()}
    return masked_mean(loss_BT, mask_BT), means


def update_kl_coefficient(coefficient: float, kl: float, *, target: float, share: float) -> float:
    """Update the coefficient of a KL penalty to hold `kl` at `target`.

    This is a proportional controller on the logarithm of the coefficient (Ziegler et al., arXiv 1909.08593, section
    2.2):

        coefficient * (1 + share * clamp(kl / target - 1, -0.2, 0.2))

    Args:
        kl: the divergence, measured on the samples that the coefficient was used for.
        share: how much of the error to correct: the number of samples over the horizon, at most 1.
    """
    return coefficient * (1 + min(share, 1.0) * min(max(kl / target - 1, -0.2), 0.2))


def diffusion_nft_loss(
    x0: torch.Tensor,
    predicted_x0: torch.Tensor,
    old_x0: torch.Tensor,
    advantage_B: torch.Tensor,
    *,
    beta: float,
    max_advantage: float,
) -> tuple[torch.Tensor, Metrics]:
    """DiffusionNFT (arXiv 2509.16117), which learns from good and bad samples.

    The prediction moves towards good samples. Its mirror image, reflected in the sampling policy's prediction, moves
    towards bad ones:

        A / beta * (rho |x_plus - x_0|^2 / w_plus + (1 - rho) |x_minus - x_0|^2 / w_minus)
        x_plus, x_minus = x_old + beta (x_hat - x_old), x_old - beta (x_hat - x_old)
        rho = clamp(advantage / (2 A) + 1/2, 0, 1),   w = mean |x_plus - x_0|, a constant

    Args:
        x0: the clean latents [B, ...].
        predicted_x0, old_x0: x_hat and x_old, the clean latents that the policy, with gradients, and the sampling
            policy predict from the noised ones.
        max_advantage: A.

    Returns:
        The losses [B] and these metrics: `positive_error` and `negative_error`, the weighted errors before rho, and
        `moved`, the mean square of x_hat - x_old.
    """
    change = predicted_x0 - old_x0
    positive_B, negative_B = (relative_error(old_x0 + sign * beta * change - x0) for sign in (1, -1))
    rho_B = (advantage_B / (2 * max_advantage) + 0.5).clamp(0, 1)
    loss_B = max_advantage / beta * (rho_B * positive_B + (1 - rho_B) * negative_B)
    return loss_B, {
        "positive_error": positive_B.detach(),
        "negative_error": negative_B.detach(),
        "moved": mean_square(change.detach()),
    }


def adjoint_matching_loss(
    prediction: torch.Tensor,
    old_prediction: torch.Tensor,
    base_prediction: torch.Tensor,
    target: torch.Tensor,
    advantage_B: torch.Tensor,
    *,
    multiplier: float,
) -> tuple[torch.Tensor, Metrics]:
    """Reinforce Adjoint Matching (arXiv 2605.10759): the mean square of

        f - (f_base + m A (y - f_old))

    Args:
        prediction: f, the policy's, [B, ...], with gradients.
        old_prediction, base_prediction: f_old, of the policy that sampled, and f_base, constants.
        target: y, what pretraining would have the model predict.

    Returns:
        The losses [B], and the metric `moved`, the mean square of f - f_old.
    """
    weight = multiplier * advantage_B.view(-1, *[1] * (prediction.dim() - 1))
    goal = base_prediction + weight * (target - old_prediction)
    return mean_square(prediction - goal), {"moved": mean_square(prediction.detach() - old_prediction)}


def norm_guard_penalty(prediction: torch.Tensor, base_prediction: torch.Tensor) -> tuple[torch.Tensor, Metrics]:
    """NormGuard's penalty (arXiv 2606.27771) on predictions f, [B, ...], that are larger than the base model's:

        max(0, mean f^2 / mean f_base^2 - 1)

    Returns:
        The penalties [B], with gradients, and the metric `norm_ratio`, |f| / |f_base|.
    """
    ratio_B = mean_square(prediction) / mean_square(base_prediction).clamp(min=1e-8)
    return (ratio_B - 1).clamp(min=0), {"norm_ratio": ratio_B.detach().sqrt()}


def relative_error(difference: torch.Tensor) -> torch.Tensor:
    """Mean square divided by the mean absolute value, [B]. No gradient flows through the divisor."""
    size_B = difference.detach().abs().flatten(1).mean(1).clamp(min=1e-5)
    return mean_square(difference) / size_B
