"""Judge the first step of a recipe on real weights, without sampling from its result: `benchmarks.photos --quick`.

To first order, a step changes the log-likelihood of an image by its product with that image's gradient. The step is the
product's own, from 32 images. The figure is the correlation of that change with SigLIP's score on 128 others, whose
gradients are stored. The images that a run needs should fall with its square. Color and contrast alone predict much of
a score, so "content" is the same after removing them from it.

The figure is linear, so it does not see what long steps spoil. Its standard error is about 0.09 for one class and seed.
The first call takes about ten CPU-minutes, and stores 0.2 GB.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, cast

import torch
from safetensors.torch import load_file, save_file

import raftdiff
from raftdiff.config.loading import parse_config
from raftdiff.core.types import Group, Sample, ScoredSample
from raftdiff.reward_models.encoders import load_clip_encoder
from raftdiff.training.kfac import find_lora_sites

from .common import print_table

NUM_HELD_OUT = 128
NUM_TRAINING = 96  # of which each seed draws one round
ROUND_IMAGES = 32
BATCH_SIZE = 8
QUANTILES = (0.25, 0.39, 0.47, 0.6)  # of `balanced`. Lower, few-step samples have a bias that depends on their class


def list_weights(policy: raftdiff.Policy) -> list[torch.nn.Parameter]:
    """Return the B of each layer. The gradient of A is zero in the base model."""
    return [site.weight_B for site in find_lora_sites(cast(torch.nn.Module, policy.denoiser), policy.parameters())]


def compute_gradient(policy: raftdiff.Policy, sample: Sample) -> torch.Tensor:
    """Return the gradient of an image's log-likelihood, [D]. All images get the same noise."""
    samples = [sample] * len(QUANTILES)
    noise = replace(policy.draw_noise(samples, torch.Generator().manual_seed(0)), quantile_B=torch.tensor(QUANTILES))
    gradients = torch.autograd.grad(-policy.per_sample_loss(samples, noise).sum(), list_weights(policy))
    return torch.cat([gradient.flatten() for gradient in gradients])


def load_or_store(run: raftdiff.Run, prompts: Mapping[str, str], path: Path) -> dict[str, torch.Tensor]:
    """Return the `images` and `latents` of the base model, the score for each class, and the held-out `gradients`."""
    if not path.exists():
        samples = []
        for start in range(0, NUM_HELD_OUT + NUM_TRAINING, BATCH_SIZE):
            samples += run.policy.sample([run.prompts[0]] * BATCH_SIZE, range(start, start + BATCH_SIZE))
        tensors = {
            "images": torch.stack([cast(torch.Tensor, sample.image) for sample in samples]),
            "latents": torch.stack([cast(torch.Tensor, sample.latents) for sample in samples]),
            "gradients": torch.stack([compute_gradient(run.policy, sample) for sample in samples[:NUM_HELD_OUT]]),
        }
        encoder = load_clip_encoder(str(run.config.rewards[0].options["model"]), None)
        score_CN = encoder.text_features(list(prompts.values())) @ encoder(samples).T
        tensors |= {name: score_N.clone() for name, score_N in zip(prompts, score_CN, strict=True)}
        path.parent.mkdir(parents=True, exist_ok=True)
        save_file(tensors, path)
    return load_file(path)


def take_step(run: raftdiff.Run, stored: Mapping[str, torch.Tensor], class_name: str, seed: int) -> torch.Tensor:
    """Return the change of all B in the first round, [D]."""
    order = torch.randperm(NUM_TRAINING, generator=torch.Generator().manual_seed(seed))
    prompt = run.prompts[0]
    scored = []
    for index in (NUM_HELD_OUT + order[:ROUND_IMAGES]).tolist():
        sample = Sample(
            id=str(index), prompt=prompt, seed=index, image=stored["images"][index], latents=stored["latents"][index]
        )
        scored.append(ScoredSample(sample=sample, scores={}, reward=float(stored[class_name][index])))
    start = run.policy.adapter_state()
    config = run.config.model_copy(update={"seed": seed})
    learner = raftdiff.Learner(run.policy, run.algorithm, config, [one.sample for one in scored])
    learner.update([Group(prompt=prompt, samples=tuple(scored))])
    step_D = torch.cat([weight.detach().flatten() for weight in list_weights(run.policy)])
    run.policy.load_adapter(start)
    return step_D


def remove_colors(score_N: torch.Tensor, images: torch.Tensor) -> torch.Tensor:
    """Return what is left of the scores after a regression on the mean color and the contrast of their images."""
    images = images.double()
    feature_NF = torch.column_stack([images.mean((2, 3)), images.std((2, 3)).mean(1), torch.ones(len(images))])
    return score_N - (feature_NF @ torch.linalg.lstsq(feature_NF, score_N.double()).solution).float()


def print_gains(
    settings: dict[str, Any], prompts: Mapping[str, str], classes: Sequence[str], seeds: Sequence[int], output: Path
) -> None:
    """Print the correlations of some classes, as means over seeds."""
    run = raftdiff.build(parse_config(settings | {"output": str(output)}, where="photos"))
    adapter = run.config.adapter
    stored = load_or_store(run, prompts, output / f"held-out-{adapter.targets}-{adapter.rank}.safetensors")
    rows = []
    for class_name in classes:
        score_N = stored[class_name][:NUM_HELD_OUT]
        content_N = remove_colors(score_N, stored["images"][:NUM_HELD_OUT])
        correlations = []
        for seed in seeds:
            change_N = stored["gradients"] @ take_step(run, stored, class_name, seed)
            correlations.append(torch.corrcoef(torch.stack([change_N, score_N, content_N]))[0, 1:])
        rows.append([class_name, *(f"{value:+.2f}" for value in torch.stack(correlations).mean(0))])
    print_table("\nCorrelation of one step with the reward, on held-out images", ["class", "score", "content"], rows)
