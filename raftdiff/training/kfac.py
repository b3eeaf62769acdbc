"""Kronecker-factored approximate curvature (K-FAC; Martens and Grosse, arXiv 1503.05671) for the B matrices of a LoRA.

The Fisher matrix of a layer is the covariance of G = dL/dB, [O, R], over rows whose targets are drawn from the model
itself. It is approximated by a Kronecker product, with a diagonal factor for the O outputs and a full one for the R
directions of the rank. Different layers count as independent. The natural gradient is then

    diag(output_O + damping)^-1  G  (rank_RR + damping I)^-1

The damping of the outputs is structural (Martens and Sutskever, ICML 2011): it penalizes the relative change of the
layer's output.

Departures from the paper:
- the factors are moments of each row's whole gradient, not of its tokens' inputs and output gradients. Those would
  miss the changes that add up over all pixels of an image, such as that of its color;
- A is not trained, as in LoRA-FA (arXiv 2308.03303), so each layer is linear in its trained weights.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from itertools import chain
from typing import Any, NamedTuple

import torch

from raftdiff.runtime.devices.batches import group_indices

FACTOR_DECAY = 0.9  # of the earlier measurements, at each new one
RELATIVE_DAMPING = 0.1  # of each factor, relative to its mean eigenvalue
EPS = 1e-6
TINY = 1e-30


class LoraSite(NamedTuple):
    """A layer whose output contains scale * B(A(x))."""

    layer: torch.nn.Module
    lora_A: torch.nn.Module
    weight_B: torch.nn.Parameter
    """[O, R], or [O, R, 1, ...] in a convolution."""
    scale: float


def find_lora_sites(model: torch.nn.Module, parameters: Sequence[torch.nn.Parameter]) -> list[LoraSite]:
    """List the LoRA layers of a model whose B is among `parameters`."""
    from peft.tuners.lora import LoraLayer  # slow to import

    trained = set(parameters)
    sites = []
    for layer in model.modules():
        if isinstance(layer, LoraLayer):
            for name, lora_B in layer.lora_B.items():
                if lora_B.weight in trained:
                    sites.append(LoraSite(layer, layer.lora_A[name], lora_B.weight, layer.scaling[name]))
    return sites


class Factors(NamedTuple):
    """The Fisher matrices of L layers whose B has one shape."""

    rank_LRR: torch.Tensor
    """The mean of G^T G. Its scale has no effect."""
    output_LO: torch.Tensor
    """The variance of each output's gradient, after whitening the rank."""
    damping_L: torch.Tensor
    """The structural damping."""


class Kfac:
    """A running estimate of the Fisher matrix of some LoRA layers. No method waits for the device.

    A large model has hundreds of layers, but few shapes. So the arithmetic works on *stacks*: one tensor [L, ...] for
    the L layers of each shape.

    Args:
        sites: the layers.
        device: where they compute.
    """

    def __init__(self, sites: Sequence[LoraSite], device: torch.device):
        self.sites = sites
        self._device = device
        self._indices = group_indices(site.weight_B.shape[:2] for site in sites)
        self._positions = {
            index: (stack, row) for stack, indices in enumerate(self._indices) for row, index in enumerate(indices)
        }
        self._factors = self._make_factors()
        self._sums = self._make_factors()  # of the recorded rows
        self.invert()

    def make_stacks(self) -> list[torch.Tensor]:
        """Return zeros in the shapes of B, as stacks [L, O, R]."""
        shapes = [(len(indices), *self.sites[indices[0]].weight_B.shape[:2]) for indices in self._indices]
        return [torch.zeros(shape, device=self._device) for shape in shapes]

    def _make_factors(self) -> list[Factors]:
        factors = []
        for zeros_LOR in self.make_stacks():
            count, num_outputs, rank = zeros_LOR.shape
            shapes = (count, rank, rank), (count, num_outputs), (count,)
            factors.append(Factors(*map(zeros_LOR.new_zeros, shapes)))
        return factors

    def stack(self, tensors: Sequence[torch.Tensor]) -> list[torch.Tensor]:
        """Copy a tensor in the shape of each B to stacks [L, O, R]."""
        return [torch.stack([tensors[index].flatten(1) for index in indices]) for indices in self._indices]

    def unstack(self, stacks: Sequence[torch.Tensor]) -> list[torch.Tensor]:
        """Return a view of some stacks for each layer."""
        return [stacks[stack][row] for _, (stack, row) in sorted(self._positions.items())]

    @property
    def factors(self) -> list[torch.Tensor]:
        """Views of each kind of factor for each layer. After writing to them, call `invert`."""
        return [factor for stacks in zip(*self._factors, strict=True) for factor in self.unstack(stacks)]

    @contextmanager
    def record(self, num_rows: int, loss_scale: float = 1.0) -> Iterator[None]:
        """Context manager around a forward pass, whose backward pass then adds its rows to the next `update`.

        Args:
            num_rows: the batch size of the pass.
            loss_scale: a factor on the loss, which is divided out.
        """
        hiddens: dict[int, torch.Tensor] = {}

        def keep_hidden(index: int, module: torch.nn.Module, args: Any, hidden: torch.Tensor) -> None:
            hiddens[index] = hidden.detach()

        def watch_output(index: int, module: torch.nn.Module, args: Any, output: torch.Tensor) -> None:
            if output.requires_grad and output.numel():
                # A layer may see the rows one by one, or some tokens of each. Its call then counts as one row.
                count = num_rows if len(output) % num_rows == 0 else 1
                hidden = hiddens.pop(index)
                output.register_hook(partial(self._add_rows, index, hidden, count, loss_scale))
                self._add_damping(index, hidden, output.detach(), count)

        with ExitStack() as stack:
            for index, site in enumerate(self.sites):
                stack.enter_context(site.lora_A.register_forward_hook(partial(keep_hidden, index)))
                stack.enter_context(site.layer.register_forward_hook(partial(watch_output, index)))
            yield

    def _add_rows(self, index: int, hidden: torch.Tensor, count: int, loss_scale: float, grad: torch.Tensor) -> None:
        site = self.sites[index]
        if site.weight_B.ndim > 2:
            hidden = hidden.movedim(1, -1)
            grad = grad.movedim(1, -1)
        grad_BTO = grad.reshape(count, -1, grad.shape[-1]).float()
        hidden_BTR = hidden.reshape(count, -1, hidden.shape[-1]).float()
        row_BOR = grad_BTO.mT @ hidden_BTR * (site.scale / loss_scale)
        row_NR = row_BOR.flatten(0, 1)
        stack, layer = self._positions[index]
        sums = self._sums[stack]
        sums.rank_LRR[layer].addmm_(row_NR.T, row_NR)
        sums.output_LO[layer].add_((row_BOR @ self._rank_inverses[stack][layer] * row_BOR).mean(2).sum(0))

    def _add_damping(self, index: int, hidden: torch.Tensor, output: torch.Tensor, count: int) -> None:
        """Add the squared relative change of each row's output for a change of B whose norm is 1."""
        site = self.sites[index]
        hidden_B, output_B = (
            torch.linalg.vector_norm(x.reshape(count, -1), dim=1, dtype=torch.float32) for x in (hidden, output)
        )
        change_B = (site.scale * hidden_B / (output_B + EPS)) ** 2 / site.weight_B.shape[1]
        stack, layer = self._positions[index]
        self._sums[stack].damping_L[layer].add_(change_B.sum())

    def discard(self) -> None:
        """Forget the rows that were recorded since the last `update`."""
        for total in chain(*self._sums):
            total.zero_()

    def update(
        self, num_rows: int, damping: float, all_reduce: Callable[[list[torch.Tensor]], None] = lambda sums: None
    ) -> None:
        """Move the factors towards the moments of the recorded rows.

        The output factors are measured with the rank factors of earlier calls, so they stay zero in the first.

        Args:
            num_rows: the number of these rows, in all processes.
            damping: the weight of the layers' squared relative changes, beside the Fisher norm.
            all_reduce: sums tensors over the processes, in place.
        """
        all_reduce(list(chain(*self._sums)))
        for factors, sums in zip(self._factors, self._sums, strict=True):
            sums.damping_L.mul_(damping)
            for factor, total in zip(factors, sums, strict=True):
                factor.lerp_(total / num_rows, 1 - FACTOR_DECAY)
        self.discard()
        self.invert()

    def invert(self) -> None:
        """Compute the damped inverses of the factors."""
        self._rank_inverses: list[torch.Tensor] = []
        self._output_inverses: list[torch.Tensor] = []
        for rank_LRR, output_LO, damping_L in self._factors:
            mean_L11 = rank_LRR.diagonal(dim1=1, dim2=2).mean(1)[:, None, None]
            identity_RR = torch.eye(rank_LRR.shape[1], device=rank_LRR.device)
            inverse_LRR = torch.linalg.inv_ex(rank_LRR / (mean_L11 + TINY) + RELATIVE_DAMPING * identity_RR).inverse
            self._rank_inverses.append(inverse_LRR * (mean_L11 > 0))  # 0 until it is measured
            total_damping_L = RELATIVE_DAMPING * output_LO.mean(1) + damping_L
            self._output_inverses.append(1 / (output_LO + total_damping_L[:, None] + TINY))

    def precondition(self, gradients: Sequence[torch.Tensor]) -> tuple[list[torch.Tensor], torch.Tensor]:
        """Multiply stacks of gradients by the inverse of the Fisher matrix. Also return the result's Fisher norm."""
        stacks = zip(self._output_inverses, gradients, self._rank_inverses, strict=True)
        results = [output_LO[..., None] * (gradient_LOR @ rank_LRR) for output_LO, gradient_LOR, rank_LRR in stacks]
        products = [(result * gradient).sum() for result, gradient in zip(results, gradients, strict=True)]
        return results, torch.stack(products).sum().sqrt()
