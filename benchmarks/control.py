"""Is it the selection? RAFT against the same training on randomly selected samples.

make compare                     # runs both, with three seeds each
python -m benchmarks.control
"""

from __future__ import annotations

from argparse import ArgumentParser

from raftdiff.config.comparison import load_compare_config
from raftdiff.reporting.outcomes import group_by_method, read_outcome

from .common import HelpFormatter, compute_gain, format_interval, print_table, print_verdict

METRICS = ("reward", "aesthetic", "clip", "shapes-rating", "shapes-oracle", "diversity")


def main() -> None:
    ArgumentParser(description=__doc__, formatter_class=HelpFormatter).parse_args()
    runs = [
        (method, run)
        for method, run in load_compare_config("examples/compare.yaml").runs()
        if method in ("raft", "random")
    ]
    if missing := [run.folder for _, run in runs if not (run.folder / "lora").exists()]:
        raise SystemExit(f"{missing[0]} is not finished: run `make compare`")
    methods = group_by_method([read_outcome(method, run) for method, run in runs])
    selected, random = methods["raft"], methods["random"]
    rows = [
        [
            metric,
            format_interval(compute_gain(selected, metric, over=random)),
            format_interval(compute_gain(selected, metric)),
            format_interval(compute_gain(random, metric)),
        ]
        for metric in METRICS
    ]
    columns = ["metric", "selected - random", "selected - base", "random - base"]
    print_table("\nHeld-out prompts, mean (95% interval over training seeds, then prompts)", columns, rows)
    found = compute_gain(selected, "reward", over=random)
    print_verdict("the gain over random selection", found.low > 0, f"trained reward {format_interval(found)}")


if __name__ == "__main__":
    main()
