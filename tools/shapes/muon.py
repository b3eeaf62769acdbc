"""Muon (Jordan et al., 2024) in float32. `torch.optim.Muon` computes in bfloat16, which most CPUs emulate slowly."""

from __future__ import annotations

from collections.abc import Iterable

import torch

MOMENTUM = 0.95
NEWTON_SCHULZ = (3.4445, -4.775, 2.0315)  # the coefficients of the iteration's odd polynomial
NUM_ITERATIONS = 4
ADAM_RMS = 0.2  # updates have the size of AdamW's, so that both take the same rate (arXiv 2502.16982, eq. 4)


class Muon(torch.optim.Optimizer):
    """Nesterov momentum for weight matrices, with each update replaced by a nearly orthogonal matrix."""

    def __init__(self, matrices: Iterable[torch.Tensor], lr: float):
        super().__init__(matrices, {"lr": lr})

    @torch.no_grad()
    def step(self) -> None:  # type: ignore[override]
        """Update the matrices that have a gradient."""
        for group in self.param_groups:
            for matrix in group["params"]:
                if matrix.grad is None:
                    continue
                momentum = self.state[matrix].setdefault("momentum", torch.zeros_like(matrix))
                momentum.lerp_(matrix.grad, 1 - MOMENTUM)
                update = _orthogonalize(matrix.grad.lerp(momentum, MOMENTUM))
                matrix.sub_(update, alpha=group["lr"] * ADAM_RMS * max(matrix.shape) ** 0.5)


def _orthogonalize(matrix: torch.Tensor) -> torch.Tensor:
    """Move the singular values of a matrix close to 1."""
    if matrix.shape[0] > matrix.shape[1]:  # the Gram matrix of the shorter side is cheaper
        return _orthogonalize(matrix.T).T
    a, b, c = NEWTON_SCHULZ
    x = matrix / (matrix.norm() + 1e-7)
    for _ in range(NUM_ITERATIONS):
        gram = x @ x.T
        x = a * x + (b * gram + c * gram @ gram) @ x
    return x
