"""Which signal ranks candidates best before they are finished, on the toy model with the demo's settings.

    python -m benchmarks.previews

- decoded: the image that the model expects, decoded and scored by the rewards;
- latents: a linear regression from the same image's latents to the reward. It needs no decoding and no scoring, but
  finished samples to fit it on: here those of other prompts;
- guidance: the difference between the predictions with and without the prompt, summed over the steps (CFG-Rejection,
  arXiv 2505.23343). It needs nothing else.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace

import numpy as np
import torch

from raftdiff.assembly.build import build_policy, load_model
from raftdiff.assembly.rewards import build_reward
from raftdiff.config.loading import load_preset
from raftdiff.config.schema import PruningStage
from raftdiff.core.types import Sample
from raftdiff.data.prompts import load_prompts
from raftdiff.functional.pruning import PreviewRewards
from raftdiff.pipelines.diffusion.policy import DiffusionPolicy
from raftdiff.reward_models.scoring import score_samples

from .common import parse_args, print_table

K = 8
FOLDS = 4  # groups of prompts, each ranked by a regression on the others
PENALTY = 1000.0  # of the regression


def main() -> None:
    options = parse_args(__doc__ or "", prompts=48)
    config = load_preset("demo")
    policy = build_policy(config, load_model(config.model.model_copy(update={"dtype": "fp32"})))
    assert isinstance(policy, DiffusionPolicy)
    rewards = [build_reward(reward) for reward in config.rewards]
    prompts = load_prompts(config.prompts.source)[: options.prompts]
    decoded, latents, differences = [], [], []

    def predicted(module: torch.nn.Module, inputs: object, output: Sequence[torch.Tensor]) -> None:
        unconditional, conditional = output[0].float().chunk(2)
        differences.append((conditional - unconditional).flatten(1).norm(dim=1))

    def rank(samples: Sequence[Sample]) -> list[float | None]:
        decoded.append([scored.reward for scored in score_samples(samples, rewards)])
        latents.append(torch.stack([s.latents for s in samples if s.latents is not None]).flatten(1).double().numpy())
        return decoded[-1]

    policy.denoiser.register_forward_hook(predicted)
    steps = policy.sampler.num_inference_steps
    pruning = [PruningStage(after=after, keep=K) for after in range(1, steps)]
    every = [prompt for prompt in prompts for _ in range(K)]
    rank(policy.sample_best(every, [*range(K)] * len(prompts), pruning=pruning, rank=rank))
    guidance_SN = torch.cat(differences).view(steps, -1).cumsum(0).numpy()
    reward_PK = np.array(decoded[-1], dtype=float).reshape(-1, K)
    signals = {
        "decoded": decoded[:-1],
        "latents": [regression(latents[-1], reward_PK, latents_ND) for latents_ND in latents[:-1]],
        "guidance": guidance_SN[:-1],
    }
    found = {
        name: PreviewRewards(
            preview_PK={after: np.reshape(signal_N, (-1, K)).tolist() for after, signal_N in enumerate(signal_SN, 1)},
            reward_PK=reward_PK.tolist(),
            steps=steps,
            needed=1,
        )
        for name, signal_SN in signals.items()
    }
    show_signals(found)
    show_algorithms(found["decoded"])


def show_signals(found: Mapping[str, PreviewRewards]) -> None:
    rows = []
    for after in found["decoded"].preview_PK:
        cuts = [[PruningStage(after=after, keep=keep)] for keep in (1, K // 2)]
        cells = [
            " / ".join([f"{one.correlation(after):.2f}", *(f"{one.estimate(cut).gain:.0%}" for cut in cuts)])
            for one in found.values()
        ]
        rows.append([str(after), *cells])
    title = f"rank correlation / gain of the best of {K} kept if 1 candidate is left / if {K // 2} are left"
    print_table(f"\n{title}", ["after step", *found], rows)


def show_algorithms(decoded: PreviewRewards) -> None:
    algorithms = {
        "RAFT: the best": decoded,
        "ReST: the best 3": replace(decoded, needed=3),
        "DPO: the best and the worst": replace(decoded, needed=2, pairs=True),
    }
    rows = []
    for after in decoded.preview_PK:
        estimates = [one.estimate([PruningStage(after=after, keep=one.needed)]) for one in algorithms.values()]
        rows.append([str(after), *(f"{estimate.gain:.0%} / {estimate.passes:.0%}" for estimate in estimates)])
    print_table("\nWith decoded previews: gain kept / passes", ["after step", *algorithms], rows)


def regression(finished_ND: np.ndarray, reward_PK: np.ndarray, latents_ND: np.ndarray) -> np.ndarray:
    """Predict each sample's reward minus its prompt's mean, [N], by a ridge regression on other prompts."""
    target_N = (reward_PK - reward_PK.mean(1, keepdims=True)).ravel()
    mean_D, std_D = finished_ND.mean(0), finished_ND.std(0)
    fold_N = np.arange(len(target_N)) // K % FOLDS
    predicted_N = np.zeros(len(target_N))
    for fold in range(FOLDS):
        x_ND, y_N = ((finished_ND - mean_D) / std_D)[fold_N != fold], target_N[fold_N != fold]
        weight_D = np.linalg.solve(x_ND.T @ x_ND + PENALTY * np.eye(x_ND.shape[1]), x_ND.T @ y_N)
        predicted_N[fold_N == fold] = ((latents_ND - mean_D) / std_D)[fold_N == fold] @ weight_D
    return predicted_N


if __name__ == "__main__":
    main()
