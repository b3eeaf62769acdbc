"""Write preferences for offline DPO from a run: the best and the worst sample of each prompt in each round.

    python examples/preferences_from_run.py runs/demo preferences
    raftdiff train run.yaml                          # with algorithm.options.source: offline, data.path: preferences

The folder must not exist yet.
"""

from __future__ import annotations

import argparse
import json
from collections.abc import Iterable, Iterator
from pathlib import Path

from PIL import Image

import raftdiff
from raftdiff import Example, Sample


def load_preferences(run_folder: Path) -> Iterator[Example]:
    """Pair the samples of a run by their combined reward.

    Args:
        run_folder: the folder of a run that has stored its samples.

    Yields:
        One example per pair: `sample` is the chosen sample, and `others[0]` holds the rejected one.
    """
    config = raftdiff.load_saved_config(run_folder / "config.yaml")
    store = raftdiff.SampleStore(run_folder)
    reports = raftdiff.read_metrics(run_folder / "metrics.jsonl")
    # Only its choice of pairs is used.
    dpo = raftdiff.Dpo(source="online", pairing="best-worst", beta=20, relative=True, nll_weight=0)
    for round in store.rounds():
        combination = raftdiff.build_combination(config, reports, sampled_round=round)
        groups = raftdiff.load_scores(store, round, combination)
        phase = raftdiff.Phase(sampled_round=round)
        yield from dpo.select(groups, round=round, seed=config.seed, phase=phase)


def write_preferences(pairs: Iterable[Example], folder: Path) -> int:
    """Write both images of each pair, and a metadata.jsonl with one line per pair.

    Args:
        pairs: the result of `load_preferences`.
        folder: the folder to create.

    Returns:
        The number of pairs.

    Raises:
        FileExistsError: the folder already exists.
    """
    folder.mkdir(parents=True)
    lines = []
    for pair in pairs:
        chosen = _save_image(pair.sample, folder)
        rejected = _save_image(pair.others[0].sample, folder)
        lines.append(json.dumps({"chosen": chosen, "rejected": rejected, "text": pair.sample.prompt.text}))
    (folder / "metadata.jsonl").write_text("\n".join(lines), encoding="utf-8")
    return len(lines)


def _save_image(sample: Sample, folder: Path) -> str:
    """Save the image of a sample as PNG, and return the file name."""
    [sample] = raftdiff.read_tensors([sample])
    assert sample.image is not None
    pixels_HWC = sample.image.permute(1, 2, 0).contiguous().numpy()
    filename = f"{sample.id}.png"
    Image.fromarray(pixels_HWC).save(folder / filename)
    return filename


def main() -> None:
    """Write the preferences of the run given on the command line."""
    parser = argparse.ArgumentParser(description="Write preferences for offline DPO from a run.")
    parser.add_argument("run", type=Path, help="the run folder")
    parser.add_argument("output", type=Path, help="the folder to create")
    args = parser.parse_args()
    num_pairs = write_preferences(load_preferences(args.run), args.output)
    print(f"{num_pairs} preferences in {args.output}")


if __name__ == "__main__":
    main()
