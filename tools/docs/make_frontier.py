"""Plot reward against KL divergence for each DPO and PPO run of `raftdiff compare examples/sentiment.yaml`.

python -m tools.docs.make_frontier runs/sentiment docs/images/sentiment-frontier.png
"""

from __future__ import annotations

import sys
from pathlib import Path
from statistics import fmean

import matplotlib.pyplot as plt

from raftdiff.storage.metrics import read_metrics

STYLES = {"dpo": {"color": "tab:blue", "marker": "o"}, "ppo": {"color": "tab:orange", "marker": "s"}}
TITLES = {"sst-2": "SST-2 classifier (training reward)", "vader": "VADER (held-out reward)"}


def read_curve(run_folder: Path, metric: str) -> list[float]:
    """Return the mean of a metric in each evaluation of a run, starting with the base model."""
    reports = read_metrics(run_folder / "metrics.jsonl")
    return [fmean(report.evaluations[0].per_sample[metric]) for report in reports if report.evaluations]


def main(folder: str, target: str) -> None:
    figure, axes = plt.subplots(1, len(TITLES), figsize=(9, 3.6), layout="constrained")
    for axis, (metric, title) in zip(axes, TITLES.items(), strict=True):
        for method, style in STYLES.items():
            for run_folder in sorted(Path(folder).glob(f"{method}-*")):
                kl = read_curve(run_folder, "kl")
                rewards = read_curve(run_folder, metric)
                [line] = axis.plot(kl, rewards, markersize=4, linewidth=1, **style)
                print(f"{run_folder.name}: {metric} {rewards[-1] - rewards[0]:+.2f} at a KL of {kl[-1]:.1f}")
            line.set_label(method.upper())
        axis.set(title=title, xlabel="KL divergence from the base model (nats)", ylabel="mean reward")
        axis.legend(title="one line per seed", loc="lower right")
    figure.savefig(target, dpi=110)


if __name__ == "__main__":
    main(*sys.argv[1:])
