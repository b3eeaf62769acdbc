"""`raftdiff score`: score a folder of images or a file of texts with rewards."""

from __future__ import annotations

import math
import os
from argparse import Namespace
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from tempfile import TemporaryDirectory

from raftdiff.assembly.devices import get_default_device
from raftdiff.assembly.rewards import build_reward
from raftdiff.config.overrides import read_rewards
from raftdiff.config.schema import DataConfig
from raftdiff.core.types import Prompt, Sample
from raftdiff.data.caption_tables import SCORES_FILE
from raftdiff.data.user_data import load_texts, read_folder
from raftdiff.functional.intervals import two_way_interval
from raftdiff.reward_models.requirements import describe_coverage
from raftdiff.reward_models.scoring import score_in_batches
from raftdiff.runtime.processes.terminal import Console, Table
from raftdiff.storage.files import write_csv


@dataclass
class _ScoredItem:
    """What is kept of a sample after scoring. Its image is not, so that any number of them fit in memory."""

    prompt: Prompt
    output: str  # the file name of an image, or the completion
    scores: list[float | None] = field(default_factory=list)  # one per reward; None if it failed


def run(args: Namespace, console: Console) -> None:
    """Score all samples with each reward in turn, print the means, and write the scores to a CSV file."""
    reward_configs = read_rewards(args)
    is_text = os.path.isfile(args.path)  # `Path.is_file` would raise for a name that is too long
    items: dict[str, _ScoredItem] = {}
    reward_names = []
    table = Table("reward", "mean", "95% interval", "scored")
    with TemporaryDirectory() as input_images_folder:
        read_samples = _read_texts(args.path) if is_text else read_folder(args.path, Path(input_images_folder))

        def read_and_record() -> Iterator[Sample]:
            for sample, output in read_samples():
                items.setdefault(sample.id, _ScoredItem(sample.prompt, output))
                yield sample

        for config in reward_configs:
            reward = build_reward(config, device=get_default_device(), allow_code=args.allow_code).reward
            reward_names.append(reward.name)
            scores = score_in_batches(read_and_record(), reward, max_failed=1.0, require_any=True).tolist()
            for item, score in zip(items.values(), scores, strict=True):
                item.scores.append(None if math.isnan(score) else score)
            prompts = [item.prompt for item in items.values()]
            for line in describe_coverage({reward.name: reward.requirement}, prompts, "samples"):
                console.print(line)
            seeds = [_label_seed(sample_id, item.prompt) for sample_id, item in items.items()]
            interval = two_way_interval(scores, [prompt.id for prompt in prompts], seeds)
            bounds = "too few seeds" if math.isnan(interval.low) else f"{interval.low:.4g} to {interval.high:.4g}"
            num_scored = sum(not math.isnan(score) for score in scores)
            table.add_row(reward.name, f"{interval.mean:.4g}", bounds, f"{num_scored}/{len(scores)}")
    console.print(table)

    if is_text:
        file = args.path.with_name(f"{args.path.stem}-scores.csv")
        header = ["prompt", "completion", *reward_names]
        rows = [[item.prompt.text, item.output, *item.scores] for item in items.values()]
    else:
        file = args.path / SCORES_FILE
        header = ["file_name", "text", *reward_names]
        rows = [[item.output, item.prompt.text, *item.scores] for item in items.values()]
    write_csv(file, header, rows)
    console.print(f"scores of each sample: {file}")


def _label_seed(sample_id: str, prompt: Prompt) -> str:
    """Label a sample by its `seed` column, which `raftdiff sample` writes. Without a seed, its label is unique."""
    seed = prompt.metadata.get("seed")
    return sample_id if seed in (None, "") else f"seed {seed}"


def _read_texts(path: Path) -> Callable[[], Iterable[tuple[Sample, str]]]:
    """Read texts with prompts. Like `read_folder`, return a function that lists the samples with their outputs."""
    samples = []
    for index, (prompt, *completions) in enumerate(load_texts(DataConfig(path=str(path)), is_scored=True)):
        [text] = completions
        samples.append((Sample(id=f"{index:06d}", prompt=prompt, seed=0, text=text), text))
    return lambda: samples
