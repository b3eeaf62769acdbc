"""Claims of DPO (Rafailov et al., arXiv 2305.18290) and Diffusion-DPO (Wallace et al., arXiv 2311.12908)."""

from __future__ import annotations

import json
import math
import shutil
from collections.abc import Mapping, Sequence
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Any

import numpy as np
import torch

from benchmarks.common import configure_preset, format_interval, print_table
from examples.preferences_from_run import load_preferences, write_preferences
from raftdiff.algorithms.dpo import Dpo
from raftdiff.assembly.build import build
from raftdiff.config.loading import load_config
from raftdiff.core.policy import Policy
from raftdiff.core.types import Batch, Example
from raftdiff.functional.intervals import paired_interval
from raftdiff.functional.losses import dpo_loss
from raftdiff.reporting.result import Result
from raftdiff.storage.sample_shards import read_examples

from .claim import IMAGES, Arm, Claim, Comparison, Judgment, get_final_evaluation, paired_difference
from .texts import CONTINUATIONS, log_ratios, read_held_out_texts

DPO, DIFFUSION_DPO = "DPO, arXiv 2305.18290", "Diffusion-DPO, arXiv 2311.12908"
RUNS = "preferences on images"
BETA = 100.0


def write_pairs(output: str, samples: int) -> Path:
    """Write the best and the worst of some samples of the base for each of 144 prompts, as preferences."""
    folder = Path(output) / f"preferences-{samples}"
    if not (folder / "metadata.jsonl").exists():
        shutil.rmtree(folder, ignore_errors=True)
        settings = {
            "rounds": 1,
            "evaluation.every": 2,
            "prompts.per_round": None,
            "training.steps": 1,
            "sampling.samples_per_prompt": samples,
        }
        write_preferences(load_preferences(IMAGES.run(output, Arm(f"dpo-pairs-{samples}", settings)).folder), folder)
    return folder


def write_winners(output: str, samples: int) -> Path:
    """Write the preferred images of the pairs with their captions."""
    pairs, folder = write_pairs(output, samples), Path(output) / f"winners-{samples}"
    if not (folder / "metadata.jsonl").exists():
        shutil.rmtree(folder, ignore_errors=True)
        shutil.copytree(pairs, folder)
        rows = [json.loads(line) for line in (pairs / "metadata.jsonl").read_text(encoding="utf-8").splitlines()]
        lines = [json.dumps({"file_name": row["chosen"], "text": row["text"]}) for row in rows]
        (folder / "metadata.jsonl").write_text("\n".join(lines), encoding="utf-8")
    return folder


def offline_dpo(*, beta: float = BETA, samples: int = 8) -> Arm:
    settings = {"algorithm": {"name": "dpo", "options": {"source": "offline", "beta": beta}}}
    return Arm(f"dpo-{samples}-beta{beta:g}", settings, data=partial(write_pairs, samples=samples))


def measure_start(output: str) -> Judgment:
    count = 4
    policy = build(configure_preset("claims", output, "d1", {"training.precision": "fp32"})).policy
    prompts = build(configure_preset("claims", output, "d1", {})).prompts[:count]
    samples = policy.sample([prompt for prompt in prompts for _ in range(2)], range(2 * count))
    examples = [
        Example(sample=a, others=(Example(sample=b),)) for a, b in zip(samples[::2], samples[1::2], strict=True)
    ]
    noise = policy.draw_noise(samples[::2], torch.Generator().manual_seed(0))
    batch = Batch(examples=examples, weight_B=torch.ones(count), noise=noise, updates=0)
    loss_B, metrics = Dpo(source="online", pairing="best-worst", beta=BETA, relative=False, nll_weight=0.0).loss(
        policy, batch
    )
    gradient = torch.autograd.grad(loss_B.sum(), policy.parameters())
    both = policy.per_sample_loss([*batch.samples, *batch.losers], noise.rows([*range(count)] * 2))
    winner_B, loser_B = both.chunk(2)
    formula = torch.autograd.grad((BETA / 2 * (winner_B - loser_B)).sum(), policy.parameters())
    distance = math.sqrt(sum(float((a - b).square().sum()) for a, b in zip(gradient, formula, strict=True)))
    norm = math.sqrt(sum(float(b.square().sum()) for b in formula))
    off, margin = float((loss_B.detach() - math.log(2)).abs().max()), float(metrics["margin"].abs().max())
    return off < 1e-3 and margin < 1e-3 and distance < 1e-2 * norm, (
        f"loss off log 2 by {off:.1e}, margin {margin:.1e}, gradient off the formula by "
        f"{distance / norm:.1e} of its norm"
    )


D1 = Claim(
    source=f"{DPO}, equation 7",
    statement="at the start the loss is log 2, the margin 0, and the gradient that of beta / 2 (e_w - e_l)",
    measure=measure_start,
)


def find_optimum(output: str) -> Judgment:
    """Optimize a distribution over 8 outcomes, exactly."""
    beta, outcomes = 0.5, 8
    generator = torch.Generator().manual_seed(0)
    reward = torch.randn(outcomes, generator=generator, dtype=torch.float64)
    reference = torch.randn(outcomes, generator=generator, dtype=torch.float64).log_softmax(0)
    logits = reference.clone().requires_grad_()
    better, worse = torch.cartesian_prod(*[torch.arange(outcomes)] * 2).T
    preferred = torch.sigmoid(reward[better] - reward[worse])
    optimizer = torch.optim.LBFGS([logits], max_iter=500, tolerance_grad=1e-12, tolerance_change=1e-14)

    def loss() -> torch.Tensor:
        optimizer.zero_grad()
        nll = -logits.log_softmax(0)
        pair_losses, _ = dpo_loss(nll[better], nll[worse], -reference[better], -reference[worse], beta=beta)
        total = (preferred * pair_losses).mean()
        total.backward()
        return total

    optimizer.step(loss)
    reached, optimum = logits.detach().softmax(0), (reference + reward / beta).softmax(0)
    rows = [[f"{p:.6f}" for p in outcome] for outcome in zip(reference.exp(), reached, optimum, strict=True)]
    print_table("\nProbabilities of the outcomes", ["reference", "after DPO", "reference x exp(r / beta)"], rows)
    off = float((reached - optimum).abs().max())
    return off < 1e-4, f"the largest difference is {off:.1e}"


D2 = Claim(
    source=f"{DPO}, equation 4",
    statement="where preferences follow Bradley-Terry, the optimum is the reference times exp(r / beta), normalized",
    measure=find_optimum,
)

Curve = list[tuple[float, np.ndarray]]
"""The base, then the model after each round: divergence in nats, and the reward of each held-out text [N]."""


def compare_frontiers(output: str) -> Judgment:
    """Compare the highest reward that each method reaches up to a divergence, on curves drawn straight between rounds.
    DPO is online: it takes the best against the worst of each prompt's samples."""
    shared = {"evaluation.every": 1, "evaluation.seeds_per_prompt": 4, "training.learning_rate": 1e-3}
    dpo = {**shared, "rounds": 7, "prompts.per_round": 96, "training.epochs": 4}
    ppo = {**shared, "rounds": 8, "prompts.per_round": 64, "sampling.samples_per_prompt": 4, "training.epochs": 4}

    def train(name: str, weight: float, settings: Mapping[str, Any], options: Mapping[str, Any]) -> Result:
        algorithm = {"name": name, "options": options}
        return CONTINUATIONS.run(output, Arm(f"d3-{name}{weight:g}", {**settings, "algorithm": algorithm}))

    runs = {
        "DPO": {beta: train("dpo", beta, dpo, {"beta": beta}) for beta in (0.1, 0.5)},
        "PPO": {c: train("ppo", c, ppo, {"kl_weight": c, "kl_target": None}) for c in (0.02, 0.1)},
    }
    curves = {name: [curve(result) for result in results.values()] for name, results in runs.items()}
    for name, results in runs.items():
        rows = [
            [f"{weight:g}", *(f"{reward_N.mean():.3f} at {kl:.2f}" for kl, reward_N in points)]
            for weight, points in zip(results, curves[name], strict=True)
        ]
        columns = ["weight", "base", *map(str, range(1, max(map(len, rows)) - 1))]
        print_table(f"\n{name}, held-out prompts: reward at a divergence in nats, by round", columns, rows)
    prompts = [sample.prompt.id for sample in read_held_out_texts(runs["DPO"][0.1])]
    rows, gaps = [], []
    for nats in (0.25, 0.5, 1.0, 2.0):
        dpo_N, ppo_N = (highest_reward(curves[name], nats) for name in ("DPO", "PPO"))
        gaps.append(paired_interval(dpo_N - ppo_N, prompts))
        rows.append([f"{nats:g}", f"{dpo_N.mean():.3f}", f"{ppo_N.mean():.3f}", format_interval(gaps[-1])])
    print_table("\nThe highest reward up to a divergence", ["nats", "DPO", "PPO", "DPO minus PPO"], rows)
    summary = ", ".join(f"{row[0]}: {row[-1]}" for row in rows)
    return all(gap.high >= 0 for gap in gaps), f"DPO minus PPO up to so many nats: {summary}"


def curve(result: Result) -> Curve:
    points = []
    for report in result.reports:
        reward_N = np.array(report.evaluations[0].per_sample["reward"], dtype=float)
        points.append((float(log_ratios(result, report.round).mean()) if report.round else 0.0, reward_N))
    return points


def highest_reward(curves: Sequence[Curve], divergence: float) -> np.ndarray:
    """The rewards [N] with the highest mean that any curve has up to a divergence."""
    reached = [reward_N for points in curves for kl, reward_N in points if kl <= divergence]
    for points in curves:
        for (start, before_N), (stop, after_N) in pairwise(points):
            if start <= divergence < stop:
                fraction = (divergence - start) / (stop - start)
                reached.append((1 - fraction) * before_N + fraction * after_N)
    return max(reached, key=np.mean)


D3 = Claim(
    source=f"{DPO}, section 6.1",
    statement="the frontier of reward against divergence from the base is not below PPO's",
    measure=compare_frontiers,
)


def dpo_beats_base_and_sft(runs: Mapping[str, Result]) -> Judgment:
    over_base = get_final_evaluation(runs["DPO"]).gains["reward"]
    over_sft = paired_difference(runs["DPO"], runs["SFT on winners"], "reward")
    return over_base.low > 0 and over_sft.low > 0, (
        f"DPO over the base {format_interval(over_base)}, over SFT on winners {format_interval(over_sft)}"
    )


D4 = Claim(
    source=f"{DIFFUSION_DPO}, section 5.2",
    statement="where the data are no better than the base, DPO on preferences beats the base and SFT on their winners",
    measure=Comparison(
        on=IMAGES,
        title="The same pairs",
        arms={  # pairs of two samples of the base, so they are about as good as the base
            "DPO": offline_dpo(samples=2),
            "SFT on winners": Arm(
                "sft-winners-2", {"algorithm": {"name": "sft"}}, data=partial(write_winners, samples=2)
            ),
        },
        judge=dpo_beats_base_and_sft,
    ),
    group=RUNS,
)


def extreme_betas_lose(runs: Mapping[str, Result]) -> Judgment:
    smallest, *_, largest = runs
    best = max(runs, key=lambda beta: get_final_evaluation(runs[beta]).gains["reward"].mean)
    gaps = {beta: paired_difference(runs[best], runs[beta], "reward") for beta in (smallest, largest)}
    summary = ", ".join(f"{format_interval(gap)} ({beta})" for beta, gap in gaps.items())
    return best not in gaps and all(
        gap.low > 0 for gap in gaps.values()
    ), f"best at {best}; above the ends by {summary}"


D5 = Claim(
    source=f"{DIFFUSION_DPO}, appendix",
    statement="both too small and too large a beta lose",
    measure=Comparison(
        on=IMAGES,
        title="The same pairs",
        arms={f"beta {beta:g}": offline_dpo(beta=beta) for beta in (10.0, 100.0, 1000.0, 10000.0)},
        judge=extreme_betas_lose,
    ),
    group=RUNS,
)


def measure_accuracy_and_noise(output: str) -> Judgment:
    result = IMAGES.run(output, offline_dpo())
    accuracy = [report.training["accuracy"] for report in result.reports if "accuracy" in report.training]
    run = build(load_config(result.folder / "config.yaml"))
    with torch.no_grad():  # away from the reference, where every loss is log 2
        for parameter in run.policy.parameters():
            parameter += 0.01 * torch.randn(parameter.shape, generator=torch.Generator().manual_seed(0))
    pairs = read_examples(list(run.data)[:32])
    shared, separate = (std_of_loss(run.policy, pairs, shared=shared) for shared in (True, False))
    rows = [
        *([f"accuracy in round {i}", f"{value:.3f}"] for i, value in enumerate(accuracy, start=1)),
        ["deviation of the loss, shared noise", f"{shared:.4f}"],
        ["deviation of the loss, noise not shared", f"{separate:.4f}"],
    ]
    print_table("\nDPO on preferences", ["", "measured"], rows)
    return 0.5 < accuracy[0] < accuracy[-1] and shared < separate, (
        f"accuracy {accuracy[0]:.3f} -> {accuracy[-1]:.3f}; deviation {shared:.4f} shared, {separate:.4f} not shared"
    )


def std_of_loss(policy: Policy, examples: Sequence[Example], *, shared: bool) -> float:
    """The std of the mean loss of the same pairs over 32 draws of noise and timesteps, which winner and loser share or
    not."""
    chosen = [example.sample for example in examples]
    losers = [example.others[0].sample for example in examples]
    losses = []
    for i in range(32):
        noise = policy.draw_noise(chosen, torch.Generator().manual_seed(i))
        other = noise if shared else policy.draw_noise(losers, torch.Generator().manual_seed(1000 + i))
        sides = [(chosen, noise), (losers, other)]
        with torch.no_grad():
            sample_losses = [policy.per_sample_loss(samples, drawn) for samples, drawn in sides]
            with policy.reference():
                references = [policy.per_sample_loss(samples, drawn) for samples, drawn in sides]
        losses.append(float(dpo_loss(*sample_losses, *references, beta=BETA)[0].mean()))
    return float(torch.tensor(losses).std())


D6 = Claim(
    source=DIFFUSION_DPO,
    statement="the implicit accuracy is above one half and rises; noise and timesteps that winner and loser do not "
    "share give a loss of higher variance",
    measure=measure_accuracy_and_noise,
    group=RUNS,
)
