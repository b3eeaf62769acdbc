"""Build the published architectures with random weights directly on a device, without files."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from contextlib import contextmanager
from typing import Any

import diffusers
import torch
from transformers import CLIPTokenizer

from raftdiff.planning.architecture import KNOWN_ARCHITECTURES, build_component
from raftdiff.shapes import WEIGHTS_DIR
from tools.simulated_gpu.dry_run.hub import PIPELINES

T5_LAYERS = 2  # it only encodes the prompts


def build_pipeline(repo_id: str, dtype: torch.dtype) -> Any:
    """Build a pipeline on the GPU. Its weights are always the same, and 16 bits hold them exactly."""
    published = PIPELINES[repo_id]
    torch.manual_seed(0)
    with init_on_device("cuda", torch.bfloat16):
        components = build_components(repo_id, KNOWN_ARCHITECTURES[repo_id])
    for name in list(components):
        if name.startswith("text_encoder"):
            tokenizer = CLIPTokenizer.from_pretrained(WEIGHTS_DIR / "pipeline" / "tokenizer", model_max_length=77)
            components[name.replace("text_encoder", "tokenizer")] = tokenizer
    scheduler = getattr(diffusers, published.scheduler["_class_name"]).from_config(dict(published.scheduler))
    return getattr(diffusers, published.class_name)(**components, scheduler=scheduler).to("cuda", dtype)


def build_components(repo_id: str, names: Collection[str]) -> dict[str, Any]:
    """Build those models of a pipeline that have one of these names."""
    components = {}
    for name, config in KNOWN_ARCHITECTURES[repo_id].items():
        if name in names:
            shortened = {"num_layers": T5_LAYERS} if config["class_name"] == "T5EncoderModel" else {}
            components[name] = build_component(**config | shortened).eval()
    return components


@contextmanager
def init_on_device(device: torch.device | str, dtype: torch.dtype) -> Iterator[None]:
    """Context manager that creates weights on their final device and dtype, to avoid copying a large model."""
    before = torch.get_default_dtype()
    torch.set_default_dtype(dtype)
    try:
        with torch.device(device):
            yield
    finally:
        torch.set_default_dtype(before)
