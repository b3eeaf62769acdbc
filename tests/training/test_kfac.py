"""K-FAC against dense linear algebra, on one LoRA layer."""

from __future__ import annotations

import pytest
import torch
from peft import LoraConfig, inject_adapter_in_model

from raftdiff.pipelines.lora.layers import use_in_place_layers
from raftdiff.training.kfac import RELATIVE_DAMPING, Kfac, find_lora_sites

RANK = 3
NUM_OUTPUTS = 4
LAYERS = {  # with the shape of an input row
    "tokens": (lambda: torch.nn.Linear(5, NUM_OUTPUTS), (7, 5)),
    "embedding": (lambda: torch.nn.Linear(5, NUM_OUTPUTS), (5,)),
    "convolution": (lambda: torch.nn.Conv2d(5, NUM_OUTPUTS, 3, stride=2), (5, 7, 7)),
}


def make_model(layer: str) -> tuple[torch.nn.Module, Kfac]:
    torch.manual_seed(0)
    model = torch.nn.Sequential(LAYERS[layer][0]())
    inject_adapter_in_model(LoraConfig(r=RANK, lora_alpha=2 * RANK, target_modules=["0"]), model)
    use_in_place_layers(model)
    return model, Kfac(find_lora_sites(model, list(model.parameters())), torch.device("cpu"))


def measure(model, kfac: Kfac, inputs: torch.Tensor, errors: torch.Tensor, damping: float = 0.0) -> None:
    with kfac.record(len(inputs), loss_scale=8.0):
        outputs = model(inputs)
    (8 * outputs * errors).sum().backward()
    kfac.update(len(inputs), damping)


@pytest.mark.parametrize("layer", LAYERS)
def test_preconditioner_solves_the_dense_kronecker_system(layer):
    model, kfac = make_model(layer)
    [site] = kfac.sites
    inputs = 1 + torch.randn(6, *LAYERS[layer][1])
    errors = torch.randn_like(model(inputs))
    measure(model, kfac, inputs, errors)
    measure(model, kfac, inputs, errors, damping=50.0)

    losses = [(model(row[None]) * error).sum() for row, error in zip(inputs, errors, strict=True)]
    row_BOR = torch.stack([torch.autograd.grad(loss, site.weight_B)[0].flatten(1) for loss in losses])
    rank_RR = torch.einsum("bor,bos->rs", row_BOR, row_BOR)
    rank_RR = rank_RR / rank_RR.diagonal().mean() + RELATIVE_DAMPING * torch.eye(RANK)
    output_O = torch.einsum("bor,rs,bos->o", row_BOR, rank_RR.inverse(), row_BOR) / (6 * RANK)
    ratio_B = 2 * site.lora_A(inputs).flatten(1).norm(dim=1) / model(inputs).flatten(1).norm(dim=1)
    relative_change = ratio_B.square().mean() / RANK
    output_O = output_O + RELATIVE_DAMPING * output_O.mean() + 50 * relative_change.detach()
    fisher = 0.1 * torch.kron(output_O.diag(), rank_RR)  # a tenth of the running mean is from the last update

    gradient_OR = torch.randn(NUM_OUTPUTS, RANK)
    [solution_1OR], norm = kfac.precondition([gradient_OR[None]])
    solution = torch.linalg.solve(fisher, gradient_OR.flatten())
    torch.testing.assert_close(solution_1OR.flatten(), solution, rtol=1e-3, atol=0)
    assert norm.item() == pytest.approx((solution @ fisher @ solution).sqrt().item(), rel=1e-3)


def test_stacked_layers_stay_independent():
    torch.manual_seed(0)
    model = torch.nn.Sequential(*(torch.nn.Linear(*shape) for shape in ((5, 4), (4, 6), (6, 4))))
    inject_adapter_in_model(LoraConfig(r=RANK, target_modules=["0", "1", "2"]), model)
    sites = find_lora_sites(model, list(model.parameters()))
    inputs, errors = torch.randn(6, 5), torch.randn(6, 4)
    gradients = [torch.randn_like(site.weight_B) for site in sites]

    def solve(indices):
        kfac = Kfac([sites[index] for index in indices], torch.device("cpu"))
        for _ in range(2):
            measure(model, kfac, inputs, errors, damping=1.0)
        solutions, _ = kfac.precondition(kfac.stack([gradients[index] for index in indices]))
        return kfac.unstack(solutions)

    torch.testing.assert_close(solve([0, 1, 2]), solve([0]) + solve([1]) + solve([2]))


def test_preconditioner_approaches_the_exact_natural_gradient():
    model, kfac = make_model("tokens")
    [site] = kfac.sites
    inputs = 1 + torch.randn(4096, 7, 5)  # the mean makes the directions of the rank correlated
    sensitivity_O = torch.tensor([0.5, 1.0, 2.0, 3.0])
    for _ in range(2):
        measure(model, kfac, inputs, sensitivity_O * torch.randn(4096, 7, NUM_OUTPUTS))

    hidden_NR = site.lora_A(inputs).detach().flatten(0, 1)
    fisher = torch.kron(sensitivity_O.square().diag(), hidden_NR.T @ hidden_NR)  # J^T J of the scaled outputs
    gradient_OR = torch.randn(NUM_OUTPUTS, RANK)
    exact = torch.linalg.solve(fisher, gradient_OR.flatten())
    [solution_1OR], _ = kfac.precondition([gradient_OR[None]])
    assert torch.cosine_similarity(solution_1OR.flatten(), exact, dim=0) > 0.95  # it is damped
    assert torch.cosine_similarity(gradient_OR.flatten(), exact, dim=0) < 0.8


def test_discarded_rows_leave_no_trace():
    model, kfac = make_model("tokens")
    with kfac.record(2):
        outputs = model(torch.randn(2, 7, 5))
    outputs.sum().backward()
    kfac.discard()
    model(torch.randn(2, 7, 5)).sum().backward()  # outside `record`
    kfac.update(2, damping=1.0)
    assert not any(factor.any() for factor in kfac.factors)
