"""LoRAs of pictures and texts whose weights are missing, renamed, reshaped or damaged.

One that is taken is on the model as its file has it; one that is refused leaves the model as it was.
"""

from __future__ import annotations

import json
import random
import shutil
from pathlib import Path

import torch
from peft.utils import get_peft_model_state_dict
from safetensors.torch import load_file, save_file

from benchmarks.fuzzing.harness import HOSTILE_TEXTS, Attempt, WrongResultError, mutate_bytes, mutate_tree
from raftdiff.assembly.build import build_policy, load_model
from raftdiff.config.loading import load_preset
from raftdiff.core.errors import RaftdiffError
from raftdiff.pipelines.lora.apply import attach_lora
from raftdiff.pipelines.lora.files import list_weight_files, read_header
from raftdiff.pipelines.lora.lora import list_adapters, remove_adapters
from raftdiff.pipelines.lora.names import to_peft_name
from raftdiff.pipelines.pipeline_utils import get_denoiser

PRESETS = {"demo": "unet.", "demo-text": "base_model.model."}  # and what stands before the names in a file
NAME = "fuzzed"


def prepare(folder: Path) -> Attempt:
    """A LoRA of each of the embedded models, with weights of chance."""
    models = {}
    for preset in PRESETS:
        config = load_preset(preset)
        policy = build_policy(config, load_model(config.model))
        for parameter in policy.parameters():
            torch.nn.init.normal_(parameter, std=0.01)
        policy.export(folder / preset)
        models[preset] = load_model(config.model)

    def attempt(rng: random.Random, work: Path) -> None:
        preset = rng.choice(list(PRESETS))
        model = models[preset]
        lora = work / "lora"
        shutil.copytree(folder / preset, lora)
        _damage(rng, lora)
        try:
            attach_lora(model, lora, NAME)
        except RaftdiffError:
            if list_adapters(get_denoiser(model)):
                raise WrongResultError("a refused LoRA stays on the model") from None
            raise
        on_model = get_peft_model_state_dict(get_denoiser(model), adapter_name=NAME)
        remove_adapters(get_denoiser(model))
        in_file = {name: tensor for name, tensor in load_file(list_weight_files(lora)[0]).items() if to_peft_name(name)}
        same = [_scaled(t, in_file[PRESETS[preset] + name]) for name, t in on_model.items()]
        if len(same) != len(in_file) or not all(same) or not all(t.isfinite().all() for t in on_model.values()):
            raise WrongResultError(f"{sum(same)} of {len(in_file)} weights are on the model")

    return attempt


def _scaled(on_model: torch.Tensor, in_file: torch.Tensor) -> bool:
    """Whether a weight is that of the file, up to the scale of the LoRA."""
    one, other = on_model.flatten().double(), in_file.flatten().double()
    largest = other.abs().argmax()
    scale = one[largest] / other[largest] if other[largest] else 1
    return torch.allclose(one, scale * other, rtol=1e-5)


def _damage(rng: random.Random, lora: Path) -> None:
    (file,) = list_weight_files(lora)
    settings = lora / "adapter_config.json"
    how = rng.choice(("weights", "weights", "weights", "header", "bytes", "settings"))
    if how == "settings" and settings.is_file():
        tree = mutate_tree(rng, json.loads(settings.read_bytes()))
        text = json.dumps(tree).encode()
        settings.write_bytes(mutate_bytes(rng, text) if rng.random() < 0.3 else text)
    elif how == "bytes":
        file.write_bytes(mutate_bytes(rng, file.read_bytes()))
    else:
        weights, header = load_file(file), read_header(file)
        if how == "header":
            header[rng.choice(list(header))] = rng.choice(("[" * 50_000, "{}", '{"r": -1}', *HOSTILE_TEXTS[:12]))
            header = {name: value.encode("utf-8", "replace").decode() for name, value in header.items()}
        for name in rng.sample(sorted(weights), rng.choice((0, 1, 1, len(weights) // 2, len(weights)))):
            _spoil(rng, weights, name)
        save_file(weights, file, header)


def _spoil(rng: random.Random, weights: dict[str, torch.Tensor], name: str) -> None:
    tensor = weights.pop(name)
    how = rng.choice(("remove", "rename", "number", "shape", "dtype"))
    if how == "rename":
        weights[rng.choice((name.replace("attn", "other"), name.upper(), "x", f"text_encoder.{name}"))] = tensor
    elif how == "number":
        tensor.view(-1)[rng.randrange(tensor.numel())] = rng.choice((float("nan"), float("inf"), 1e30, 0.0))
        weights[name] = tensor
    elif how == "shape":
        shapes = (tensor.mT, torch.cat((tensor, tensor)), tensor[:1], tensor[None], tensor[:0])
        weights[name] = rng.choice(shapes).contiguous()
    elif how == "dtype":
        weights[name] = tensor.to(rng.choice((torch.float16, torch.bfloat16, torch.float64, torch.int8, torch.bool)))
