"""Do 50 votes teach a model a taste? The votes train a reward on DINOv2, and RAFT trains on that.

A hidden reward casts the votes, 15% of them wrong, and judges the result. The sets of a case share no image.

- `rating`: the toy model's true rating. The sets are the thirds of the votes of `benchmarks.recipe --cases votes`.
- `color`: the same pairs, decided by which is warmer (mean red minus mean blue, from -1 to 1).
- `random`: the same pairs, decided by a coin, and judged by the true rating.
- `content`: `google/ddpm-cifar10-32`, and a ResNet that likes cars and trucks. It is very short, to suit a CPU.

    python -m benchmarks.votes
    python -m benchmarks.votes --cases content
    python -m benchmarks.votes --cases color --algorithm dpo
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from functools import partial
from itertools import combinations
from pathlib import Path
from typing import Any

import numpy as np
from PIL import Image

from raftdiff.assembly.build import build_sampler, load_model
from raftdiff.assembly.rewards import build_reward
from raftdiff.config.loading import load_preset, parse_config
from raftdiff.config.schema import RunConfig
from raftdiff.core.reward import SampleReward
from raftdiff.core.types import Prompt, Sample
from raftdiff.data.images import decode_image, to_tensor
from raftdiff.reward_models.outputs import to_array
from raftdiff.storage.files import read_meta

from . import datasets
from .common import format_interval, parse_args, print_table, run_or_resume
from .recipe import describe_photos

NUM_VOTES = 50
NUM_PHOTOS = 32  # in a set. Each takes seconds to generate, so it occurs in several votes
ADHERENCE = "shapes-oracle"
TOY_TASTES = {"rating": "shapes-rating", "color": "warmth", "random": "shapes-rating"}
COLUMNS = ["case", "set", "cross-validation", "base model", "gain", "prompt adherence", "diversity", "verdict"]


class WarmthReward(SampleReward):
    """A taste in color."""

    name = "warmth"

    def score_sample(self, sample: Sample) -> float:
        """Subtract the mean of blue from that of red. See `SampleReward.score_sample`."""
        red, _, blue = to_array(sample).mean(axis=(0, 1)) / 255
        return float(red - blue)


REWARDS = {WarmthReward.name: WarmthReward()}


def describe_case(case: str) -> dict[str, Any]:
    """Return what a case changes in the preset `shapes-votes`. The first held-out reward is the taste."""
    if case in TOY_TASTES:
        prompts = load_preset("demo").evaluation.prompts
        return {"evaluation": {"prompts": prompts, "every": 4, "held_out_rewards": [TOY_TASTES[case], ADHERENCE]}}
    if case != "content":
        raise SystemExit(f"unknown case {case}; choose from {', '.join(TOY_TASTES)}, content")
    photos = describe_photos()
    options = photos["evaluation"]["held_out_rewards"][0]["options"] | {"model": "microsoft/resnet-50"}
    voter = {"name": "classifier", "options": options}
    return {
        "model": photos["model"],
        "prompts": photos["prompts"],
        "rounds": 2,
        "sampling": {"num_inference_steps": 10, "samples_per_prompt": 16},
        "evaluation": {"every": 2, "seeds_per_prompt": 16, "held_out_rewards": [voter]},
    }


def read_toy_pairs(index: int, output: Path) -> list[Sequence[Sample]]:
    """Read one set of the toy model's votes, with the chosen image first."""
    folder = datasets.find_dataset(output / "votes", datasets.write_votes)
    lines = (folder / datasets.TABLE).read_text(encoding="utf-8").splitlines()

    def read(name: str, text: str) -> Sample:
        return Sample(id=name, prompt=Prompt(text=text), seed=0, image=to_tensor(decode_image(name, folder / name)))

    rows = map(json.loads, lines[index * NUM_VOTES : (index + 1) * NUM_VOTES])
    return [[read(row[side], row["text"]) for side in ("chosen", "rejected")] for row in rows]


def generate_photo_pairs(index: int, config: RunConfig, rng: np.random.Generator) -> list[Sequence[Sample]]:
    """Generate the images of one set, and pair them at random."""
    sampler = build_sampler(config, load_model(config.model))
    seeds = range(index * NUM_PHOTOS, (index + 1) * NUM_PHOTOS)
    samples = sampler.sample([Prompt(text=config.prompts.source[0])] * NUM_PHOTOS, list(seeds))
    pairs = list(combinations(samples, 2))
    return [pairs[choice] for choice in rng.permutation(len(pairs))[:NUM_VOTES]]


def write_votes(case: str, index: int, config: RunConfig, output: Path, folder: Path) -> None:
    """Write one set of votes to `folder`."""
    rng = np.random.default_rng(index)
    pairs = generate_photo_pairs(index, config, rng) if case == "content" else read_toy_pairs(index, output)
    voter = build_reward(config.evaluation.held_out_rewards[0], reward_objects=REWARDS).reward
    samples = {id(sample): sample for pair in pairs for sample in pair}
    scores = dict(zip(samples, voter.score(list(samples.values())).tolist(), strict=True))
    wrong_rate = 0.5 if case == "random" else datasets.WRONG_VOTE_RATE
    rows = []
    for number, pair in enumerate(pairs):
        if case != "rating":  # those are decided already
            pair = sorted(pair, key=lambda sample: scores[id(sample)], reverse=rng.random() >= wrong_rate)
        row = {"text": pair[0].prompt.text}
        for side, sample in zip(("chosen", "rejected"), pair, strict=True):
            row[side] = f"{number}-{side}.png"
            Image.fromarray(to_array(sample)).save(folder / row[side])
        rows.append(row)
    datasets.write_table(folder, rows)


def measure(case: str, index: int, algorithm: str, output: Path) -> list[str]:
    """Train on one set, and return its row. All runs have seed 0, so they share the base model's evaluation."""
    folder = output / f"votes-{case}-{index}"
    name = f"{case}-{algorithm}-{index}"
    settings = load_preset("shapes-votes").model_dump(mode="json") | describe_case(case)
    settings |= {"name": name, "output": str(output / "taste"), "algorithm": algorithm, "tracker": "none"}
    config = parse_config(settings | {"data": str(folder / datasets.TABLE)}, where=name)
    datasets.find_dataset(folder, partial(write_votes, case, index, config, output))
    result = run_or_resume(config, REWARDS)
    base = result.base[0]
    aligned = result.aligned[0]
    taste = config.evaluation.held_out_rewards[0].reported_name
    return [
        case,
        str(index),
        f"{read_meta(config.paths.reward)['accuracy']:.0%}",
        f"{base.metrics[taste].mean:.3f}",
        format_interval(aligned.gains[taste]),
        format_interval(aligned.gains[ADHERENCE]) if case in TOY_TASTES else "",
        f"{aligned.metrics['diversity'].mean / base.metrics['diversity'].mean:.0%}",
        result.verdict.kind,
    ]


def main() -> None:
    args = parse_args(__doc__ or "", cases=["rating", "color"], sets=[0, 1, 2], algorithm="raft")
    for case in args.cases:
        rows = [measure(case, index, args.algorithm, Path(args.output)) for index in args.sets]
        print_table("\nGains of the exported LoRA in the voter's taste", COLUMNS, rows)


if __name__ == "__main__":
    main()
