"""The training loop of the toy models.

Each step depends only on the seed and the number of the step. The training state is a single safetensors file that is
replaced atomically, so training can resume after an interruption.
"""

from __future__ import annotations

import json
import math
import time
from collections.abc import Callable, Sequence
from pathlib import Path

import torch
from diffusers.training_utils import EMAModel
from safetensors.torch import load_file, save
from torch import nn

from raftdiff.runtime.devices.optimizer import get_optimizer_tensors, load_optimizer_tensors
from raftdiff.runtime.devices.precision import resolve_dtype
from raftdiff.runtime.processes.terminal import Console
from raftdiff.storage.files import write_file

from .muon import Muon

console = Console()
SAVE_EVERY_S = 60.0
LOG_EVERY = 100


def get_device() -> torch.device:
    """Return the device of the training: the GPU if there is one."""
    return torch.device("cuda" if torch.cuda.is_available() else "cpu")


def autocast() -> torch.autocast:
    """Compute in bf16 where the device has instructions for it."""
    device = get_device()
    if device.type == "cpu":  # oneDNN also accepts bf16 on older AVX-512 processors, where it is slower than fp32
        capabilities = torch.cpu.get_capabilities()
        fast = any(capabilities.get(name) for name in ("avx512_bf16", "amx_bf16", "bf16"))
    else:
        fast = resolve_dtype("auto", device) == "bf16"
    return torch.autocast(device.type, torch.bfloat16, enabled=fast)


def fit(
    name: str,
    module: nn.Module,
    loss_at: Callable[[int, torch.Generator], torch.Tensor],
    *,
    folder: Path,
    steps: int,
    learning_rate: float,
    seed: int,
    decay_from: float = 0.4,
    ema_decay: float = 0.998,
    muon_matrices: Sequence[torch.Tensor] = (),
) -> None:
    """Train a module in place with AdamW and cosine decay. It ends with the EMA of its weights.

    Args:
        name: the name of the state file in `folder`, also shown in log lines.
        loss_at: `loss_at(step, generator)` returns the loss of one batch.
        seed: determines the seed of the generator, together with the step.
        decay_from: fraction of the steps after which the learning rate decays.
        muon_matrices: the weights that Muon trains instead of AdamW.
    """
    parameters = [p for p in module.parameters() if p.requires_grad]
    others = [p for p in parameters if all(p is not matrix for matrix in muon_matrices)]
    optimizers: dict[str, torch.optim.Optimizer] = {
        "optimizer": torch.optim.AdamW(others, lr=learning_rate, betas=(0.9, 0.99), weight_decay=0.01, fused=True)
    }
    if muon_matrices:
        optimizers["muon"] = Muon(muon_matrices, lr=learning_rate)
    ema = EMAModel(parameters, decay=ema_decay, use_ema_warmup=True, inv_gamma=10.0, power=1.0)
    path = folder / f"{name}.state.safetensors"
    start = _load_state(path, parameters, optimizers, ema) if path.exists() else 0
    saved, began, running = time.monotonic(), time.monotonic(), 0.0
    for step in range(start, steps):
        progress = step / steps
        warm = min(1.0, (step + 1) / 200)
        decay = 0.5 * (1 + math.cos(math.pi * max(0.0, (progress - decay_from) / (1 - decay_from))))
        loss = loss_at(step, torch.Generator().manual_seed(seed * 1_000_003 + step))
        loss.backward()
        nn.utils.clip_grad_norm_(parameters, 1.0)
        for optimizer in optimizers.values():
            optimizer.param_groups[0]["lr"] = learning_rate * warm * (0.01 + 0.99 * decay)
            optimizer.step()
            optimizer.zero_grad(set_to_none=True)
        ema.step(parameters)
        running += float(loss.detach())
        if (step + 1) % LOG_EVERY == 0:
            rate = (step + 1 - start) / (time.monotonic() - began)
            console.print(f"{name} {step + 1}/{steps} loss {running / LOG_EVERY:.4f} {rate:.2f} steps/s")
            running = 0.0
        if time.monotonic() - saved > SAVE_EVERY_S or step + 1 == steps:
            _save_state(path, step + 1, parameters, optimizers, ema)
            saved = time.monotonic()
    ema.copy_to(parameters)


def _save_state(path, step, parameters, optimizers, ema) -> None:
    tensors = {"step": torch.tensor(step), "ema_step": torch.tensor(ema.optimization_step)}
    for prefix, optimizer in optimizers.items():
        tensors |= {f"{prefix}.{name}": tensor for name, tensor in get_optimizer_tensors(optimizer).items()}
    for i, p in enumerate(parameters):
        tensors[f"parameter.{i}"] = p.detach().contiguous()
        tensors[f"ema.{i}"] = ema.shadow_params[i].contiguous()
    write_file(path, save({name: tensor.contiguous() for name, tensor in tensors.items()}))


def _load_state(path, parameters, optimizers, ema) -> int:
    tensors = load_file(path)
    ema.optimization_step = int(tensors["ema_step"])
    with torch.no_grad():
        for i, p in enumerate(parameters):
            p.copy_(tensors[f"parameter.{i}"])
            ema.shadow_params[i].copy_(tensors[f"ema.{i}"])
    for prefix, optimizer in optimizers.items():
        state = {k.removeprefix(f"{prefix}."): v for k, v in tensors.items() if k.startswith(f"{prefix}.")}
        load_optimizer_tensors(optimizer, state)
    return int(tensors["step"])


def load_as_float32(path: Path) -> None:
    """Edit a config.json so that transformers loads the model in float32 instead of the precision it was saved in."""
    config = json.loads(path.read_text(encoding="utf-8")) | {"dtype": "float32"}
    write_file(path, (json.dumps(config, indent=2) + "\n").encode())


def remove_source(path: Path) -> None:
    """Edit a config.json so that it does not name the folder that the model was loaded from."""
    config = json.loads(path.read_text(encoding="utf-8"))
    config.pop("_name_or_path", None)
    write_file(path, (json.dumps(config, indent=2) + "\n").encode())
