"""Write the models of a preset into the cache of the Hugging Face Hub, at full size and with random weights."""

from __future__ import annotations

import json
import math
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import torch

from raftdiff.config.schema import ModelConfig
from tools.simulated_gpu.dry_run.hub import PIPELINES, REWARD_WRITERS, get_snapshot, write_hub

DTYPES = {"F32": torch.float32, "F16": torch.float16, "BF16": torch.bfloat16}
NUM_WRITERS = 8


def write_random_hub(hub: Path, model: ModelConfig) -> None:
    """Write the files of a pipeline and of all rewards, unless `hub` has them. A built-in model needs none."""
    if model.path not in PIPELINES:
        return
    write_hub(hub, [model.path, *REWARD_WRITERS])
    pipeline_files = get_snapshot(hub, model.path).rglob("*.safetensors")
    files = [path for path in pipeline_files if (".fp16." in path.name) == (model.variant == "fp16")]
    for repo_id in REWARD_WRITERS:
        files += [path for path in get_snapshot(hub, repo_id).iterdir() if path.suffix in (".safetensors", ".pt")]
    with ThreadPoolExecutor(NUM_WRITERS) as pool:
        list(pool.map(randomize_file, files))


def randomize_file(path: Path) -> None:
    """Replace the weights in a safetensors file or in a checkpoint of open_clip, once."""
    marker = path.with_name(f"{path.name}.random")
    if marker.exists():
        return
    generator = torch.Generator("cuda").manual_seed(path.stat().st_size)
    if path.suffix == ".safetensors":
        _randomize_safetensors(path, generator)
    else:
        zeros = torch.load(path, mmap=True)["state_dict"]
        weights = {name: draw_weight(name, zero.shape, zero.dtype, generator) for name, zero in zeros.items()}
        torch.save({"state_dict": weights}, marker.with_suffix(".partial"))
        marker.with_suffix(".partial").replace(path)
    marker.touch()


def _randomize_safetensors(path: Path, generator: torch.Generator) -> None:
    """Overwrite the tensors one by one, so that no file has to fit into RAM."""
    with path.open("r+b") as file:
        header_length = int.from_bytes(file.read(8), "little")
        header = json.loads(file.read(header_length))
        del header["__metadata__"]
        for name, entry in header.items():
            weight = draw_weight(name, torch.Size(entry["shape"]), DTYPES[entry["dtype"]], generator)
            file.seek(8 + header_length + entry["data_offsets"][0])
            file.write(weight.reshape(-1).view(torch.uint8).numpy())


def draw_weight(name: str, shape: torch.Size, dtype: torch.dtype, generator: torch.Generator) -> torch.Tensor:
    """Return a weight on the CPU with the scale of torch's default initialization, which keeps activations finite.

    Zeros would be no substitute: a GPU multiplies them faster, and all images would get the same reward.
    """
    if len(shape) < 2:
        return torch.full(shape, 0.0 if "bias" in name else 1.0, dtype=dtype)
    bound = 1 / math.sqrt(shape[1:].numel())
    return torch.empty(shape, dtype=dtype, device=generator.device).uniform_(-bound, bound, generator=generator).cpu()
