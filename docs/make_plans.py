"""Writes the tables of docs/gpu.md that `raftdiff plan` computes: what fits on which GPU, and what the presets take.

    .venv/bin/python docs/make_plans.py

`make docs-check` fails while they are not what this writes.
"""

from __future__ import annotations

import json
import re
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory

import torch
from PIL import Image

from raftdiff.assembly.build import build_algorithm
from raftdiff.commands.plan.answer import updates
from raftdiff.commands.plan.architecture import PUBLISHED, build_parts
from raftdiff.commands.plan.cards import find_card
from raftdiff.commands.plan.counted import counted, speed_on
from raftdiff.commands.plan.estimate import estimate, frozen_bytes
from raftdiff.core.config_files import load_preset, parse_config, presets
from raftdiff.core.registry import MODELS
from raftdiff.reporting.tables import duration

PAGE = Path(__file__).with_name("gpu.md")
MEMORY = (12, 16, 24, 48)  # GB
CARDS = ("RTX 3060", "RTX 4080", "RTX 4090", "L40S")  # with this memory
SIDES = {"stable-diffusion-v1-5/stable-diffusion-v1-5": 512}  # pixels; 1024 for the others
VOTES = 300


def page() -> str:
    """The page, with new tables between the lines `<!-- NAME: ... -->` and `<!-- end -->`."""
    text = PAGE.read_text(encoding="utf-8")
    for name, table in (("fits", fits()), ("presets", times())):
        text, found = re.subn(
            rf"(<!-- {name}: .*? -->\n).*?(?=<!-- end -->)",
            rf"\1\n{table}\n\n",
            text,
            flags=re.S,
        )
        assert found == 1, f"{PAGE} has no place for the table {name}"
    return text


def fits() -> str:
    """The quantization that training needs on a GPU, and how many images fit at once, up to 8."""
    rows = ["| Model | " + " | ".join(f"{size} GB" for size in MEMORY) + " |", "|---" * (1 + len(MEMORY)) + "|"]
    for path in (path for path in PUBLISHED if "/" in path):
        side = SIDES.get(path, 1024)
        model = {"path": path, "height": side, "width": side, "gradient_checkpointing": True, "offload": "components"}
        config = parse_config({"model": model, "rewards": ["clip"]}, where=path)
        found = estimate(config, build_algorithm(config))
        parts, cells = build_parts(config.model), dict.fromkeys(MEMORY, "no")
        assert found is not None and parts is not None
        parts["denoiser"] = parts.pop("unet" if "unet" in parts else "transformer")
        for quantization in ("nf4", "int8", None):  # the last that fits stays
            weights = {**found.weights, **frozen_bytes(parts, torch.bfloat16, quantization)}
            for size in MEMORY:
                fitting = [
                    n for n in (1, 2, 4, 8) if max(replace(found, weights=weights).memory(0, n).values()) <= size * 1e9
                ]
                if fitting:
                    cells[size] = f"{quantization or 'bf16'}, {fitting[-1]}"
        rows.append(f"| {path.partition('/')[2]}, {side} pixels | {' | '.join(cells.values())} |")
    return "\n".join(rows)


def times() -> str:
    """What `raftdiff plan --preset NAME --card CARD` says, for the presets of models that are not embedded."""
    rows = ["| Preset | Updates | " + " | ".join(CARDS) + " |", "|---" * (2 + len(CARDS)) + "|"]
    for name in presets():
        config = load_preset(name)
        if config.model.path in MODELS.names():
            continue
        with TemporaryDirectory() as folder:
            if config.data:
                path = write_votes(Path(folder))
                config = config.model_copy(update={"data": config.data.model_copy(update={"path": str(path)})})
            plan = counted(config, build_algorithm(config))
        found, cells = estimate(config, plan.algorithm), []
        assert found is not None
        for card in map(find_card, CARDS):
            speed = speed_on(card, found, plan.passes)
            fitting = f"{duration(replace(plan, speed=speed).total_seconds)}, {speed.peak_bytes / 1e9:.0f} GB"
            cells.append(fitting if speed.single_bytes <= speed.memory else "too small")
        rows.append(f"| `{name}` | {updates(plan):,} | {' | '.join(cells)} |")
    return "\n".join(rows)


def write_votes(folder: Path) -> Path:
    """Write as many votes as the table takes for presets that train on yours."""
    for name in ("chosen", "rejected"):
        Image.new("RGB", (8, 8)).save(folder / f"{name}.png")
    vote = {"chosen": "chosen.png", "rejected": "rejected.png"}
    (folder / "votes.jsonl").write_text("".join(json.dumps(vote | {"prompt": f"fox {i}"}) + "\n" for i in range(VOTES)))
    return folder / "votes.jsonl"


def main() -> None:
    PAGE.write_text(page(), encoding="utf-8")
    print(f"wrote {PAGE}")


if __name__ == "__main__":
    main()
