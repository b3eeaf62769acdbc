"""Do 50 votes teach a model a taste? The votes train a reward on DINOv2, and RAFT trains on that.

A hidden reward casts the votes, 15% of them wrong, and judges the result. The sets of a case share no image.

- `rating`: the toy model's true rating. The sets are the thirds of the votes of `benchmarks.recipe --cases votes`.
- `color`: the same pairs, decided by which is warmer (mean red minus mean blue, from -1 to 1).
- `random`: the same pairs, decided by a coin, and judged by the true rating.
- `content`: `google/ddpm-cifar10-32`, and a ResNet that likes cars and trucks. It is very short, to suit a CPU.

With `--cycles`, the voter votes again on the images of each LoRA, and training continues from that LoRA on all votes so
far, as in the app. Each set then has its own training seeds.

    python -m benchmarks.votes
    python -m benchmarks.votes --cases rating --cycles 3
    python -m benchmarks.votes --cases content
    python -m benchmarks.votes --cases color --algorithm dpo
"""

from __future__ import annotations

import json
import shutil
from collections import defaultdict
from collections.abc import Iterator, Sequence
from functools import partial
from itertools import combinations
from pathlib import Path
from typing import Any

import numpy as np
from PIL import Image

from raftdiff.assembly.build import build_sampler, load_model
from raftdiff.assembly.prompts import build_prompts
from raftdiff.assembly.rewards import build_reward
from raftdiff.config.comparison import merge_settings
from raftdiff.config.loading import load_preset, parse_config
from raftdiff.config.schema import RunConfig
from raftdiff.core.reward import SampleReward
from raftdiff.core.types import Prompt, Sample
from raftdiff.data.images import decode_image, to_tensor
from raftdiff.functional.intervals import gain_interval
from raftdiff.pipelines.lora.apply import load_lora
from raftdiff.reporting.result import Result
from raftdiff.reward_models.outputs import to_array
from raftdiff.storage.manifests import MANIFEST, read_meta

from . import datasets
from .cases import describe_photos
from .common import console, format_interval, parse_args, print_table, run_or_resume

NUM_VOTES = 50
NUM_PHOTOS = 32  # in a set. Each takes seconds to generate, so it occurs in several votes
SEEDS_PER_SET = 100  # each cycle takes the next one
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
        prompts = load_preset("shapes-aesthetic").evaluation.prompts
        judges = [TOY_TASTES[case], ADHERENCE]
        return {
            "evaluation": {
                "prompts": prompts,
                "every": 4,
                "seeds_per_prompt": 2,
                "held_out_rewards": judges,
                "other_prompts": [],
            }
        }
    if case != "content":
        raise SystemExit(f"unknown case {case}; choose from {', '.join(TOY_TASTES)}, content")
    photos = describe_photos()
    options = photos["evaluation"]["held_out_rewards"][0]["options"] | {"model": "microsoft/resnet-50"}
    voter = {"name": "classifier", "options": options}
    return {
        "model": photos["model"],
        "prompts": photos["prompts"],
        "rounds": 2,
        "sampling": {"num_inference_steps": 10, "samples_per_prompt": 16, "batch_size": 8},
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
    if case != "rating":  # those are decided already
        pairs = vote(case, pairs, config, rng)
    append_votes(folder, pairs)


def vote(
    case: str, pairs: Sequence[Sequence[Sample]], config: RunConfig, rng: np.random.Generator
) -> list[Sequence[Sample]]:
    """Return the pairs with the voter's choice first."""
    voter = build_reward(config.evaluation.held_out_rewards[0], reward_objects=REWARDS).reward
    samples = {id(sample): sample for pair in pairs for sample in pair}
    scores = dict(zip(samples, voter.score(list(samples.values())).tolist(), strict=True))
    wrong_rate = 0.5 if case == "random" else datasets.WRONG_VOTE_RATE
    return [sorted(pair, key=lambda sample: scores[id(sample)], reverse=rng.random() >= wrong_rate) for pair in pairs]


def append_votes(folder: Path, pairs: Sequence[Sequence[Sample]]) -> None:
    """Add pairs, each with the chosen image first, to the data set in `folder`."""
    table = folder / datasets.TABLE
    rows = [json.loads(line) for line in table.read_text(encoding="utf-8").splitlines()] if table.exists() else []
    for number, pair in enumerate(pairs, start=len(rows)):
        row = {"text": pair[0].prompt.text}
        for side, sample in zip(("chosen", "rejected"), pair, strict=True):
            row[side] = f"{number}-{side}.png"
            Image.fromarray(to_array(sample)).save(folder / row[side])
        rows.append(row)
    datasets.write_table(folder, rows)


def configure(case: str, algorithm: str, output: Path, **changes: Any) -> RunConfig:
    """Return the preset `shapes-votes`, which the app trains the toy model with, adapted to a case."""
    settings = load_preset("shapes-votes").model_dump(mode="json") | describe_case(case)
    settings |= {"output": str(output / "taste"), "algorithm": algorithm, "tracker": "none"}
    return parse_config(merge_settings(settings, changes), where=case)


def measure(case: str, index: int, algorithm: str, output: Path) -> list[str]:
    """Train on one set, and return its row. All runs have seed 0, so they share the base model's evaluation."""
    folder = output / f"votes-{case}-{index}"
    config = configure(
        case, algorithm, output, name=f"{case}-{algorithm}-{index}", data={"path": str(folder / datasets.TABLE)}
    )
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


# -- cycles of voting and training -------------------------------------------------------------------------------------


def generate(config: RunConfig, lora: str | None, prompts: Sequence[Prompt], rng: np.random.Generator) -> list[Sample]:
    """Generate an image for each prompt, with a LoRA or with the base model."""
    pipeline = load_model(config.model)
    if lora:
        load_lora(pipeline, lora)
    return build_sampler(config, pipeline).sample(prompts, rng.integers(2**31, size=len(prompts)).tolist())


def write_cycle_votes(case: str, config: RunConfig, earlier_votes: Path | None, folder: Path) -> None:
    """Write the earlier votes to `folder`, and new ones on the images of the model that a run starts from."""
    if earlier_votes:
        shutil.copytree(earlier_votes, folder, dirs_exist_ok=True, ignore=shutil.ignore_patterns(MANIFEST))
    rng = np.random.default_rng(config.seed)
    candidates, _ = build_prompts(config)
    prompts = [candidates[index] for index in rng.integers(len(candidates), size=NUM_VOTES).repeat(2)]
    samples = generate(config, config.adapter.init_from, prompts, rng)
    append_votes(folder, vote(case, list(zip(samples[::2], samples[1::2], strict=True)), config, rng))


def train_cycles(case: str, index: int, algorithm: str, output: Path, num_cycles: int) -> Iterator[Result]:
    """Vote and train in turns, and yield the run of each cycle."""
    lora = None
    earlier_votes = None
    for cycle in range(1, num_cycles + 1):
        name = f"{case}-{algorithm}-{index}-cycle-{cycle}"
        folder = output / f"votes-{name}"
        data = {"path": str(folder / datasets.TABLE)}
        seed = SEEDS_PER_SET * index + cycle
        config = configure(case, algorithm, output, name=name, seed=seed, data=data, adapter={"init_from": lora})
        earlier_votes = datasets.find_dataset(folder, partial(write_cycle_votes, case, config, earlier_votes))
        result = run_or_resume(config, REWARDS)
        lora = str(result.folder)
        yield result


def measure_cycles(case: str, sets: Sequence[int], algorithm: str, output: Path, num_cycles: int) -> None:
    """Print the gains over the base model after each cycle. A run itself compares only with its predecessor."""
    config = configure(case, algorithm, output)
    _, held_out = build_prompts(config)
    prompts = held_out * config.evaluation.seeds_per_prompt
    judges = [build_reward(judge, reward_objects=REWARDS).reward for judge in config.evaluation.held_out_rewards]

    def score(lora: str | None) -> np.ndarray:
        samples = generate(config, lora, prompts, np.random.default_rng(0))  # no cycle has this seed
        return np.stack([judge.score(samples).numpy() for judge in judges])

    base_RN = score(None)
    rows = []
    taste_gains = defaultdict(list)
    for index in sets:
        for cycle, result in enumerate(train_cycles(case, index, algorithm, output, num_cycles), start=1):
            gain_RN = score(str(result.folder)) - base_RN
            gains = [gain_interval(gain_N, [prompt.id for prompt in prompts]) for gain_N in gain_RN]
            taste_gains[cycle].append(gains[0].mean)
            rows.append([str(index), str(cycle), *map(format_interval, gains), result.verdict.kind])
    columns = ["set", "cycle", *(judge.name for judge in judges), "verdict"]
    print_table(f"\nGains over the base model ({case})", columns, rows)
    first = np.mean(taste_gains[1])
    last = np.mean(taste_gains[num_cycles])
    console.print(f"\n{num_cycles} cycles gain {last:+.3f}, and one gains {first:+.3f}: a ratio of {last / first:.2f}")


def main() -> None:
    args = parse_args(__doc__ or "", cases=["rating", "color"], sets=[0, 1, 2], algorithm="raft", cycles=1)
    for case in args.cases:
        if args.cycles > 1:
            measure_cycles(case, args.sets, args.algorithm, Path(args.output), args.cycles)
            continue
        rows = [measure(case, index, args.algorithm, Path(args.output)) for index in args.sets]
        print_table("\nGains of the exported LoRA in the voter's taste", COLUMNS, rows)


if __name__ == "__main__":
    main()
