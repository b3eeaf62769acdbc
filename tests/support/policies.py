"""Tiny diffusion policies."""

from __future__ import annotations

from typing import Any

import torch

from raftdiff.config.schema import AdapterConfig
from raftdiff.core.types import Prompt, Sample, TrainingNoise
from raftdiff.pipelines.diffusion.policy import DiffusionPolicy
from support import tiny_models

PROMPTS = [Prompt(text="a red circle"), Prompt(text="a blue square"), Prompt(text="two green triangles")]
SEEDS = [11, 12, 13]
SIZE = {"height": 16, "width": 16}


def build(family: str) -> Any:
    pipeline = tiny_models.FAMILIES[family]()
    for component in pipeline.components.values():
        if isinstance(component, torch.nn.Module):
            component.eval()  # like from_pretrained
    pipeline.set_progress_bar_config(disable=True)
    return pipeline


def make_policy(
    family: str, adapter: AdapterConfig | None = None, call_kwargs: dict[str, Any] | None = None, **settings
):
    settings = {"num_inference_steps": 2, "guidance_scale": 1.0, "caption_dropout": 0.0} | settings
    adapter = adapter or AdapterConfig(rank=2, targets="attention")
    return DiffusionPolicy(build(family), adapter, call_kwargs=SIZE | (call_kwargs or {}), **settings)


def perturb_adapter(policy: DiffusionPolicy, scale: float = 0.1) -> None:
    """Change the adapter, as training would."""
    generator = torch.Generator().manual_seed(5)
    for p in policy.parameters():
        p.data += scale * torch.randn(p.shape, generator=generator)


def make_batch(policy: DiffusionPolicy) -> tuple[list[Sample], TrainingNoise]:
    samples = policy.sample(PROMPTS, SEEDS)
    return samples, policy.draw_noise(samples, torch.Generator().manual_seed(0))
