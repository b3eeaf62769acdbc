"""Conversions between the four things that a denoiser can predict.

With noised latents x_t = alpha x_0 + sigma eps, they are:

    x_0         the clean latents                           `prediction_type: sample`
    eps         the noise                                   `prediction_type: epsilon`
    v           alpha eps - sigma x_0 (arXiv 2202.00512)    `prediction_type: v_prediction`
    velocity    eps - x_0                                   flow matching

The formulas with v need alpha^2 + sigma^2 = 1, as in a discrete schedule. Those with the velocity need
alpha + sigma = 1, as in flow matching. Latents are [B, ...], and alpha and sigma broadcast with them.

The squared error depends on which of the four is measured. At a given x_t, an error d in x_0 is one of alpha d / sigma
in eps, of d / sigma in v, and of (alpha + sigma) d / sigma in the velocity. See `NoiseSchedule.velocity_weight`.
"""

from __future__ import annotations

import torch


def eps_to_x0(eps: torch.Tensor, x_t: torch.Tensor, alpha: torch.Tensor, sigma: torch.Tensor) -> torch.Tensor:
    """Compute x_0 = (x_t - sigma eps) / alpha."""
    return (x_t - sigma * eps) / alpha


def x0_to_eps(x0: torch.Tensor, x_t: torch.Tensor, alpha: torch.Tensor, sigma: torch.Tensor) -> torch.Tensor:
    """Compute eps = (x_t - alpha x_0) / sigma."""
    return (x_t - alpha * x0) / sigma


def v_to_x0(v: torch.Tensor, x_t: torch.Tensor, alpha: torch.Tensor, sigma: torch.Tensor) -> torch.Tensor:
    """Compute x_0 = alpha x_t - sigma v."""
    return alpha * x_t - sigma * v


def x0_to_v(x0: torch.Tensor, x_t: torch.Tensor, alpha: torch.Tensor, sigma: torch.Tensor) -> torch.Tensor:
    """Compute v = (alpha x_t - x_0) / sigma."""
    return (alpha * x_t - x0) / sigma


def eps_to_v(eps: torch.Tensor, x_t: torch.Tensor, alpha: torch.Tensor, sigma: torch.Tensor) -> torch.Tensor:
    """Compute v = (eps - sigma x_t) / alpha."""
    return (eps - sigma * x_t) / alpha


def velocity_to_x0(velocity: torch.Tensor, x_t: torch.Tensor, sigma: torch.Tensor) -> torch.Tensor:
    """Compute x_0 = x_t - sigma velocity."""
    return x_t - sigma * velocity


def velocity_to_eps(velocity: torch.Tensor, x_t: torch.Tensor, sigma: torch.Tensor) -> torch.Tensor:
    """Compute eps = x_t + (1 - sigma) velocity."""
    return x_t + (1 - sigma) * velocity
