"""Damaged and hostile input of every kind: each must be taken, or refused in one short line.

python -m benchmarks.fuzz --count 10000
python -m benchmarks.fuzz --kind run-folders --first 17 --count 1
"""

from __future__ import annotations

import argparse
import logging
import sys
import tempfile
from pathlib import Path

from benchmarks.fuzzing import KINDS
from benchmarks.fuzzing.harness import fuzz
from raftdiff.cli.main import configure_logging

from .common import console, print_table


def main() -> int:
    configure_logging()
    logging.getLogger("raftdiff").setLevel("CRITICAL")
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--kind", nargs="+", choices=KINDS, default=list(KINDS), help="kinds of input; all if absent")
    parser.add_argument("--count", type=int, default=100, help="inputs of each kind")
    parser.add_argument("--first", type=int, default=0, help="the number of the first input")
    parser.add_argument("--seed", type=int, default=0)
    options = parser.parse_args()
    outcomes = []
    for name in options.kind:
        with tempfile.TemporaryDirectory() as folder:
            outcomes.append(
                fuzz(
                    name,
                    KINDS[name],
                    count=options.count,
                    seed=options.seed,
                    folder=Path(folder) / "fuzz",
                    first=options.first,
                )
            )
        for line in (*outcomes[-1].wrong, *outcomes[-1].failed):
            console.print(f"{name} {line}")
    columns = ["kind", "tried", "accepted", "refused", "failed", "wrong", "slowest, CPU s", "memory grown, MiB"]
    rows = [
        [
            *(o.kind, str(o.tried), str(o.accepted), str(o.refused), str(len(o.failed)), str(len(o.wrong))),
            *(f"{o.slowest_s:.1f}", f"{o.grown_mib:.0f}"),
        ]
        for o in outcomes
    ]
    print_table("Damaged and hostile input", columns, rows)
    return 0 if all(outcome.holds for outcome in outcomes) else 1


if __name__ == "__main__":
    sys.exit(main())
