"""`raftdiff score`: score a folder of images or a file of texts with rewards."""

from __future__ import annotations

import math
import os
from argparse import Namespace
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from tempfile import TemporaryDirectory

import torch

from raftdiff.assembly.devices import get_default_device
from raftdiff.assembly.rewards import build_reward
from raftdiff.config.loading import validate_settings
from raftdiff.config.overrides import read_rewards
from raftdiff.config.schema import DataConfig, RewardConfig
from raftdiff.config.yaml_io import parse_yaml
from raftdiff.core.class_reward import NO_CLASS, ClassReward
from raftdiff.core.commands import advise_download
from raftdiff.core.errors import DataError, short_repr
from raftdiff.core.registry import REWARDS
from raftdiff.core.types import Prompt, Sample
from raftdiff.data.caption_tables import SCORES_FILE
from raftdiff.data.user_data import load_texts, read_folder
from raftdiff.functional.intervals import two_way_interval
from raftdiff.functional.shares import compute_shares, count_classes, shorten_class_names
from raftdiff.reporting.shares import format_shares
from raftdiff.reward_models.requirements import describe_coverage
from raftdiff.reward_models.scoring import score_and_classify
from raftdiff.runtime.processes.terminal import Console, Table
from raftdiff.storage.files import write_csv
from raftdiff.verdict.share_wording import describe_biases

MAX_PROMPT_LINES = 12  # of class shares. The CSV file has the class of every sample


@dataclass
class _ScoredItem:
    """What is kept of a sample after scoring. Its image is not, so that any number of them fit in memory."""

    prompt: Prompt
    output: str  # the file name of an image, or the completion
    cells: list[float | str | None] = field(default_factory=list)  # each reward's score and class; None if it failed


def run(args: Namespace, console: Console) -> None:
    """Score all samples with each reward in turn, print the means, and write the scores to a CSV file."""
    reward_configs = read_rewards(args)
    data = _read_data_settings(args, reward_configs)
    is_text = os.path.isfile(args.path)  # `Path.is_file` would raise for a name that is too long
    items: dict[str, _ScoredItem] = {}
    columns = []
    share_lines = []
    table = Table("reward", "mean", "95% interval", "scored")
    with TemporaryDirectory() as input_images_folder:
        read_samples = _read_texts(data) if is_text else read_folder(args.path, Path(input_images_folder), data)

        def read_and_record() -> Iterator[Sample]:
            for sample, output in read_samples():
                items.setdefault(sample.id, _ScoredItem(sample.prompt, output))
                yield sample

        for config in reward_configs:
            reward = build_reward(config, device=get_default_device(), allow_code=args.allow_code).reward
            columns.append(reward.name)
            value_N, class_N = score_and_classify(read_and_record(), reward, max_failed=1.0, require_any=True)
            scores = value_N.tolist()
            for item, score in zip(items.values(), scores, strict=True):
                item.cells.append(None if math.isnan(score) else score)
            prompts = [item.prompt for item in items.values()]
            for line in describe_coverage({reward.name: reward.requirement}, prompts, "samples"):
                console.print(line)
            seeds = [_label_seed(sample_id, item.prompt) for sample_id, item in items.items()]
            interval = two_way_interval(scores, [prompt.id for prompt in prompts], seeds)
            bounds = "too few seeds" if math.isnan(interval.low) else f"{interval.low:.4g} to {interval.high:.4g}"
            num_scored = sum(not math.isnan(score) for score in scores)
            table.add_row(reward.name, f"{interval.mean:.4g}", bounds, f"{num_scored}/{len(scores)}")
            if isinstance(reward, ClassReward):
                columns.append(f"{reward.name} class")
                for item, index in zip(items.values(), class_N.tolist(), strict=True):
                    item.cells.append(None if index == NO_CLASS else reward.classes[index])
                share_lines += _describe_shares(reward, class_N, prompts, seeds)
    console.print(table)
    for line in share_lines:
        console.print(line, soft_wrap=True)

    if is_text:
        file = args.path.with_name(f"{args.path.stem}-scores.csv")
        header = ["prompt", "completion", *columns]
        rows = [[item.prompt.text, item.output, *item.cells] for item in items.values()]
    else:
        file = args.path / SCORES_FILE
        header = ["file_name", "text", *columns]
        rows = [[item.output, item.prompt.text, *item.cells] for item in items.values()]
    write_csv(file, header, rows)
    console.print(f"scores of each sample: {file}")


def _read_data_settings(args: Namespace, rewards: Sequence[RewardConfig]) -> DataConfig:
    """Return the settings of the samples to score, which must be local because the scores are written beside them."""
    if advice := advise_download(args.path, "dataset"):
        raise DataError(f"{args.path}: score reads only local files{advice}; for texts, then give one of its files")
    columns = parse_yaml(args.columns, where="--columns")
    only_counts = all(_assigns_classes(REWARDS.load(reward.name, allow_code=args.allow_code)) for reward in rewards)
    uncaptioned = args.uncaptioned or ("empty" if only_counts else None)
    settings = {"path": str(args.path), "columns": columns, "uncaptioned": uncaptioned}
    return validate_settings(DataConfig, settings, where="raftdiff score")


def _assigns_classes(reward: object) -> bool:
    """Return whether a reward, or the class of one, is a `ClassReward`."""
    return issubclass(reward if isinstance(reward, type) else type(reward), ClassReward)


def _describe_shares(
    reward: ClassReward, class_N: torch.Tensor, prompts: Sequence[Prompt], seeds: Sequence[str]
) -> list[str]:
    """Return a line with the shares of the classes, one for each prompt if there are only a few, and the bias."""
    counts = count_classes(reward, prompts, class_N)
    shares = compute_shares(counts)
    if len(set(seeds)) < len(seeds):  # samples with the same noise often have the same class
        prompt_ids = [prompt.id for prompt in prompts]
        for index, share in enumerate(shares):
            outcome_N = (class_N == index).double().masked_fill(class_N == NO_CLASS, math.nan)
            by_seed = two_way_interval(outcome_N.numpy(), prompt_ids, seeds)
            low = min(share.low, by_seed.low) if by_seed.low > 0 else 0.0
            high = max(share.high, by_seed.high) if by_seed.high < 1 else 1.0
            shares[index] = replace(share, low=low, high=high)
    names = shorten_class_names(reward.classes)
    lines = [f"{reward.name}: {format_shares(names, shares)}"]
    if 1 < len(counts.by_prompt) <= MAX_PROMPT_LINES:
        for text in counts.by_prompt:
            lines.append(f"  {short_repr(text)}: {format_shares(names, compute_shares(counts, text))}")
    return lines + describe_biases({reward.name: counts})


def _label_seed(sample_id: str, prompt: Prompt) -> str:
    """Label a sample by its `seed` column, which `raftdiff sample` writes. Without a seed, its label is unique."""
    seed = prompt.metadata.get("seed")
    return sample_id if seed in (None, "") else f"seed {seed}"


def _read_texts(data: DataConfig) -> Callable[[], Iterable[tuple[Sample, str]]]:
    """Read texts with prompts. Like `read_folder`, return a function that lists the samples with their outputs."""
    samples = []
    for index, (prompt, *completions) in enumerate(load_texts(data, is_scored=True)):
        [text] = completions
        samples.append((Sample(id=f"{index:06d}", prompt=prompt, seed=0, text=text), text))
    return lambda: samples
