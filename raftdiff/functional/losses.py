"""Losses as pure functions. Most return per-sample losses [B] with gradients, and detached metrics [B] to log."""

from __future__ import annotations

from typing import Literal

import torch
from torch.nn.functional import logsigmoid

Metrics = dict[str, torch.Tensor]
DpoLoss = Literal["sigmoid", "cdpo", "ipo"]


def weighted_loss(loss_B: torch.Tensor, weight_B: torch.Tensor) -> tuple[torch.Tensor, Metrics]:
    """Compute `weight_B * loss_B`, the loss of RAFT and ReST.

    Args:
        loss_B: the negative log-likelihood or the denoising loss of each sample, [B], with gradients.
        weight_B: constant weights, [B].

    Returns:
        The weighted losses [B], and the metric `error`, the unweighted loss.
    """
    return weight_B * loss_B, {"error": loss_B.detach()}


def signed_denoising_loss(
    prediction: torch.Tensor, old_prediction: torch.Tensor, target: torch.Tensor, sign_B: torch.Tensor
) -> torch.Tensor:
    """Regress towards the target of a winner, and equally far away from that of a loser.

        L = mean (f - (f_old + s (y - f_old)))^2

    For s = 1 this is the denoising loss. For s = -1 the target is mirrored at the old prediction, as in DiffusionNFT
    (arXiv 2509.16117), so the loss stays bounded. If the sign does not depend on the sample and has mean 0, the
    expected loss is lowest at f = f_old, whatever distribution the samples come from.

    Args:
        prediction: f, the prediction of the policy, [B, ...], with gradients.
        old_prediction: f_old, the prediction of the policy at the start of the round, [B, ...].
        target: y, the training target, [B, ...].
        sign_B: s, 1 for a winner and -1 for a loser, [B].

    Returns:
        The losses, [B].
    """
    sign = sign_B.view(-1, *[1] * (target.ndim - 1))
    return mean_square(prediction - (old_prediction + sign * (target - old_prediction)))


def gold_loss(
    log_prob_BT: torch.Tensor, weight_B: torch.Tensor, *, min_importance: float
) -> tuple[torch.Tensor, Metrics]:
    """Compute the loss of GOLD (Pang and He, arXiv 2009.07839).

    GOLD is an off-policy policy gradient whose importance weights are the policy's own token probabilities, so unlikely
    tokens count less than in supervised training:

        -Q * sum_t w_t log p_t,   w_t = max(p_t, min_importance), without a gradient through w_t

    Args:
        log_prob_BT: the log-probabilities of the tokens, [B, T], with gradients. 0 for padding.
        weight_B: the constants Q, [B].
        min_importance: the lower bound of the importance weights, 0 to 1. At 1 all tokens count equally.

    Returns:
        The losses [B], and the metric `error`, the negative log-likelihood.
    """
    detached_BT = log_prob_BT.detach()
    importance_BT = detached_BT.exp().clamp(min=min_importance)
    loss_B = -weight_B * (importance_BT * log_prob_BT).sum(1)
    return loss_B, {"error": -detached_BT.sum(1)}


def dpo_loss(
    winner_B: torch.Tensor,
    loser_B: torch.Tensor,
    reference_winner_B: torch.Tensor,
    reference_loser_B: torch.Tensor,
    *,
    beta: float | torch.Tensor,
    loss_type: DpoLoss = "sigmoid",
    label_smoothing: float = 0.0,
) -> tuple[torch.Tensor, Metrics]:
    """Compute the DPO loss (arXiv 2305.18290, eq. 7) from negative log-likelihoods or denoising losses.

    h = (reference_winner - winner) - (reference_loser - loser) measures how much more the policy prefers the winner
    than the reference model does. The loss is

        sigmoid:  -log sigmoid(beta h)
        cdpo:     -(1 - e) log sigmoid(beta h) - e log sigmoid(-beta h), with label smoothing e
        ipo:      (beta h - 1/2)^2

    `ipo` is beta^2 times the loss of arXiv 2310.12036, (h - 1 / (2 beta))^2. It has the same optimum, on the scale of
    the other losses.

    Args:
        winner_B: the policy's per-sample loss on the preferred samples, [B], with gradients.
        loser_B: the policy's per-sample loss on the rejected samples, [B], with gradients.
        reference_winner_B: the reference model's loss on the preferred samples, [B], with the same noise and timesteps.
        reference_loser_B: the reference model's loss on the rejected samples, [B], likewise.
        beta: the strength of the KL constraint, on the inverse scale of the per-sample loss. A number, or [B].
        loss_type: which of the losses above to compute.
        label_smoothing: e. Only `cdpo` uses it.

    Returns:
        The losses [B], and these metrics: `accuracy` (1 if h > 0, 1/2 for a tie), `margin` (beta h), `winner_reward`
        and `loser_reward` (the implicit rewards beta (reference - policy), whose difference is the margin), and
        `winner_error` and `loser_error` (the policy's per-sample losses).
    """
    winner_reward_B = beta * (reference_winner_B - winner_B)
    loser_reward_B = beta * (reference_loser_B - loser_B)
    margin_B = winner_reward_B - loser_reward_B
    if loss_type == "ipo":
        loss_B = (margin_B - 0.5).square()
    else:
        smoothing = label_smoothing if loss_type == "cdpo" else 0.0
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
    """Compute -log sigmoid(winner - loser - margin), the loss of a preference model (MORLAIF, arXiv 2406.07295).

    The difference of two scores is the log-odds that one sample is preferred to the other. If the judge gave its own
    log-odds, they are the margin that the difference should exceed.

    Args:
        winner_B: the scores of the preferred samples, [B].
        loser_B: the scores of the rejected samples, [B].
        margin_B: non-negative margins in nats, [B].

    Returns:
        The losses [B], and the metric `accuracy`: 1 if the winner has the higher score, 1/2 for a tie.
    """
    difference_B = winner_B - loser_B
    loss_B = -logsigmoid(difference_B - margin_B)
    accuracy_B = (difference_B.detach().sign() + 1) / 2
    return loss_B, {"accuracy": accuracy_B}


def mean_square(difference: torch.Tensor) -> torch.Tensor:
    """Compute the mean square of each sample.

    Args:
        difference: [B, ...].

    Returns:
        The mean of the squares over all dimensions but the first, [B].
    """
    return difference.square().flatten(1).mean(1)


def masked_mean(value_BT: torch.Tensor, mask_BT: torch.Tensor) -> torch.Tensor:
    """Average each row over its steps or tokens, without padding.

    Args:
        value_BT: [B, T].
        mask_BT: [B, T], False for padding.

    Returns:
        The means [B]. 0 for a row that is all padding.
    """
    return (value_BT * mask_BT).sum(1) / mask_BT.sum(1).clamp(min=1)


def _average_metrics(metrics: Metrics, mask_BT: torch.Tensor) -> Metrics:
    """Detach metrics [B, T] and reduce them to [B]."""
    return {name: masked_mean(value_BT.detach(), mask_BT) for name, value_BT in metrics.items()}


def ppo_clip_loss(
    log_prob_BT: torch.Tensor,
    old_log_prob_BT: torch.Tensor,
    advantage_BT: torch.Tensor,
    mask_BT: torch.Tensor,
    *,
    clip: float,
) -> tuple[torch.Tensor, Metrics]:
    """Compute PPO's clipped surrogate loss (arXiv 1707.06347, eq. 7, negated).

        -min(r A, clamp(r, 1 - clip, 1 + clip) A),   r = exp(log p - log p_old)

    It is computed for each denoising step or token, and averaged over those of a sample.

    Args:
        log_prob_BT: log p, [B, T], with gradients. T is 1 for denoising steps.
        old_log_prob_BT: log p_old, of the policy that sampled, [B, T].
        advantage_BT: A, [B, T], or [B, 1] if all tokens of a sample have the same advantage.
        mask_BT: [B, T], False for padding.
        clip: the clip range of the ratio.

    Returns:
        The losses [B], and these metrics: `ratio`, `ratio_change` (its distance from 1) and `clipped` (the fraction of
        ratios outside the clip range).
    """
    ratio_BT = (log_prob_BT - old_log_prob_BT).exp()
    clamped_BT = ratio_BT.clamp(1 - clip, 1 + clip)
    loss_BT = -torch.minimum(ratio_BT * advantage_BT, clamped_BT * advantage_BT)
    metrics = {
        "ratio": ratio_BT,
        "ratio_change": (ratio_BT - 1).abs(),
        "clipped": ((ratio_BT - clamped_BT).abs() > 0).float(),
    }
    return masked_mean(loss_BT, mask_BT), _average_metrics(metrics, mask_BT)


def dppo_loss(
    log_prob_BT: torch.Tensor,
    old_log_prob_BT: torch.Tensor,
    advantage_BT: torch.Tensor,
    step_kl_BT: torch.Tensor,
    mask_BT: torch.Tensor,
    *,
    max_step_kl: float,
) -> tuple[torch.Tensor, Metrics]:
    """Compute the loss of Flow-DPPO (arXiv 2606.11025, eq. 18), -r A with a trust region on the KL divergence.

    A step gets no gradient if it has reached `max_step_kl` and the update would move it further, that is if
    (r - 1) A > 0.

    Args:
        log_prob_BT: log p, [B, T], with gradients.
        old_log_prob_BT: log p_old, of the policy that sampled, [B, T].
        advantage_BT: A, [B, T] or [B, 1].
        step_kl_BT: the KL divergence between each step now and when it was sampled, [B, T].
        mask_BT: [B, T], False for padding.
        max_step_kl: the size of the trust region.

    Returns:
        The losses [B], and these metrics: `ratio`, `ratio_change` (its distance from 1), `step_kl` and `clipped` (the
        fraction of steps without a gradient).
    """
    ratio_BT = (log_prob_BT - old_log_prob_BT).exp()
    blocked_BT = (step_kl_BT >= max_step_kl) & ((ratio_BT - 1) * advantage_BT > 0)
    loss_BT = -torch.where(blocked_BT, ratio_BT.detach(), ratio_BT) * advantage_BT
    metrics = {
        "ratio": ratio_BT,
        "ratio_change": (ratio_BT - 1).abs(),
        "clipped": blocked_BT.float(),
        "step_kl": step_kl_BT,
    }
    return masked_mean(loss_BT, mask_BT), _average_metrics(metrics, mask_BT)


def kl_estimate(log_prob: torch.Tensor, reference_log_prob: torch.Tensor) -> torch.Tensor:
    """Estimate KL(policy || reference) from the policy's own samples, with Schulman's k3 estimator.

    Args:
        log_prob: the log-probabilities under the policy, of any shape.
        reference_log_prob: the log-probabilities under the reference model, of the same shape.

    Returns:
        exp(d) - 1 - d for d = log p_reference - log p, elementwise and with gradients. It is never negative.
    """
    log_ratio = reference_log_prob - log_prob
    return torch.expm1(log_ratio) - log_ratio  # exp(d) - 1 would lose precision for a small d


def gaussian_kl(mean: torch.Tensor, reference_mean: torch.Tensor, std: torch.Tensor) -> torch.Tensor:
    """Compute KL(N(mean, std^2) || N(reference_mean, std^2)) = (mean - reference_mean)^2 / (2 std^2).

    Args:
        mean: [B, ...].
        reference_mean: [B, ...].
        std: the positive standard deviation of both distributions, [B, 1, ...].

    Returns:
        The divergence of each sample, averaged over its dimensions, [B], with gradients.
    """
    return mean_square((mean - reference_mean) / std) / 2


def clipped_value_loss(
    value_BT: torch.Tensor, old_value_BT: torch.Tensor, return_BT: torch.Tensor, mask_BT: torch.Tensor, *, clip: float
) -> tuple[torch.Tensor, Metrics]:
    """Compute PPO's clipped value loss.

        max((V - R)^2, (V_clipped - R)^2) / 2,   V_clipped = V_old + clamp(V - V_old, -clip, clip)

    It is computed for each token, and averaged over those of a sample.

    Args:
        value_BT: V, the predictions of the value head, [B, T], with gradients.
        old_value_BT: V_old, its predictions at sampling time, [B, T].
        return_BT: the returns R, [B, T].
        mask_BT: [B, T], False for padding.
        clip: the clip range of the value, on the scale of the reward.

    Returns:
        The losses [B], and these metrics: `value_error` (the squared error) and `value_clipped` (the fraction of values
        that are more than `clip` away from the old ones).
    """
    change_BT = value_BT - old_value_BT
    clipped_BT = old_value_BT + change_BT.clamp(-clip, clip)
    error_BT = (value_BT - return_BT).square()
    clipped_error_BT = (clipped_BT - return_BT).square()
    loss_BT = torch.maximum(error_BT, clipped_error_BT) / 2
    metrics = {"value_error": error_BT, "value_clipped": (change_BT.abs() > clip).float()}
    return masked_mean(loss_BT, mask_BT), _average_metrics(metrics, mask_BT)


def update_kl_weight(coefficient: float, kl: float, *, target: float, step_size: float) -> float:
    """Take one step of the adaptive KL controller (Ziegler et al., arXiv 1909.08593, section 2.2).

    This is a proportional controller on the logarithm of the coefficient.

    Args:
        coefficient: the current coefficient of the KL penalty.
        kl: the divergence, measured on the samples that the coefficient was used for.
        target: the divergence to reach.
        step_size: the number of those samples divided by the horizon. It is capped at 1.

    Returns:
        coefficient * (1 + step_size * clamp(kl / target - 1, -0.2, 0.2)).
    """
    proportional_error = min(max(kl / target - 1, -0.2), 0.2)
    return coefficient * (1 + min(step_size, 1.0) * proportional_error)


def diffusion_nft_loss(
    x0: torch.Tensor,
    predicted_x0: torch.Tensor,
    old_x0: torch.Tensor,
    advantage_B: torch.Tensor,
    *,
    beta: float,
    max_advantage: float,
) -> tuple[torch.Tensor, Metrics]:
    """Compute the loss of DiffusionNFT (arXiv 2509.16117), which learns from both good and bad samples.

    The implicit positive policy x_plus is trained on good samples. The implicit negative policy x_minus, its reflection
    about the old policy's prediction, is trained on bad ones:

        A / beta * (rho |x_plus - x_0|^2 / w_plus + (1 - rho) |x_minus - x_0|^2 / w_minus)
        x_plus = x_old + beta (x_hat - x_old),   x_minus = x_old - beta (x_hat - x_old)
        rho = clamp(advantage / (2 A) + 1/2, 0, 1)

    w_plus and w_minus are the mean absolute errors of x_plus and x_minus, without gradients.

    Args:
        x0: the clean latents, [B, ...].
        predicted_x0: x_hat, the policy's prediction of the clean latents, [B, ...], with gradients.
        old_x0: x_old, the prediction of the policy that sampled, [B, ...].
        advantage_B: the advantages, [B].
        beta: how far the implicit policies extrapolate from the old policy, above 0.
        max_advantage: A, the advantage at which rho reaches 1.

    Returns:
        The losses [B], and these metrics: `positive_error` and `negative_error` (the two terms before rho is applied)
        and `moved` (the mean square of x_hat - x_old).
    """
    change = predicted_x0 - old_x0
    positive_B = _self_normalized_mse(old_x0 + beta * change - x0)
    negative_B = _self_normalized_mse(old_x0 - beta * change - x0)
    rho_B = (advantage_B / (2 * max_advantage) + 0.5).clamp(0, 1)
    loss_B = max_advantage / beta * (rho_B * positive_B + (1 - rho_B) * negative_B)
    return loss_B, {
        "positive_error": positive_B.detach(),
        "negative_error": negative_B.detach(),
        "moved": mean_square(change.detach()),
    }


def _self_normalized_mse(difference: torch.Tensor) -> torch.Tensor:
    """Return the mean square divided by the detached mean absolute value, [B]."""
    mean_abs_B = difference.detach().abs().flatten(1).mean(1).clamp(min=1e-5)
    return mean_square(difference) / mean_abs_B
