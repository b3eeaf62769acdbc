"""Train and check the toy models, and write their training texts.

python -m tools.shapes train --work shapes-training --output shapes-weights
python -m tools.shapes check --stage text
python -m tools.shapes texts translation --output corpus.jsonl
"""

from __future__ import annotations

import json
import sys
from argparse import Namespace, RawDescriptionHelpFormatter
from collections.abc import Sequence
from dataclasses import asdict
from pathlib import Path

from raftdiff.core.errors import ConfigError, DataError, RaftdiffError
from raftdiff.runtime.processes.programs import Parser, configure_logging
from raftdiff.runtime.processes.terminal import Console


def main(arguments: Sequence[str] | None = None) -> int:
    """Run one command, and return its exit code: 0 for success, 2 for an error in the call, and 1 for any other."""
    parser = build_parser()
    try:
        args = parser.parse_args(arguments)
        configure_logging()
        args.action(args, Console())
    except RaftdiffError as error:
        Console(stderr=True).print(f"{parser.prog}: {error}", style="red", soft_wrap=True)
        return error.exit_code
    except KeyboardInterrupt:
        return 130
    return 0


def build_parser() -> Parser:
    parser = Parser(prog="python -m tools.shapes", description=__doc__, formatter_class=RawDescriptionHelpFormatter)
    commands = parser.add_subparsers(required=True, metavar="COMMAND")

    train = commands.add_parser("train", help="train the toy models from scratch (hours on a CPU; resumable)")
    train.add_argument(
        "--work",
        type=Path,
        default=Path("shapes-training"),
        help="folder of the training state, to resume from (default: shapes-training)",
    )
    train.add_argument(
        "--output", type=Path, default=Path("shapes-weights"), help="folder of the weights (default: shapes-weights)"
    )
    train.add_argument(
        "--stage",
        choices=["vae", "base", "edit", "flow", "clip", "aesthetic", "text", "all"],
        default="all",
        help="train only this stage (default: all)",
    )
    train.add_argument(
        "--compile", action="store_true", help="compile the denoiser with torch.compile (needs a C++ compiler)"
    )
    train.set_defaults(action=_train)

    check = commands.add_parser("check", help="check the toy models against docs/toy-model.md")
    check.add_argument(
        "--stage",
        choices=["images", "edits", "text", "all"],
        default="all",
        help="check only this stage (default: all)",
    )
    check.add_argument("--count", type=int, default=256, help="number of prompts to sample (default: 256)")
    check.set_defaults(action=_check)

    texts = commands.add_parser("texts", help="write texts like the toy language model's training data")
    texts.add_argument("task", choices=["translation", "continuation", "caption"], metavar="task", help="%(choices)s")
    texts.add_argument("--count", type=int, default=1000, help="number of texts (default: 1000)")
    texts.add_argument("--seed", type=int, default=0, help="random seed (default: 0)")
    texts.add_argument(
        "--clean", action="store_true", help="write only correct translations; the training data has noisy ones too"
    )
    texts.add_argument(
        "--output", type=Path, required=True, help="file to write: JSON lines with `prompt` and `completion`"
    )
    texts.set_defaults(action=_write_texts)
    return parser


def _train(args: Namespace, console: Console) -> None:
    from .train import train

    train(args.work, args.output, stage=args.stage, compile=args.compile)


def _check(args: Namespace, console: Console) -> None:
    from .gates import check

    if not check(stage=args.stage, count=args.count, console=console):
        raise DataError("the toy models do not pass every check: see the lines marked FAIL")


def _write_texts(args: Namespace, console: Console) -> None:
    from raftdiff.shapes.texts import generate_corpus
    from raftdiff.storage.files import write_file

    if args.count < 1:
        raise ConfigError(f"--count is {args.count}; it must be 1 or more")
    texts = generate_corpus(args.task, args.count, args.seed, noisy=not args.clean)
    lines = (json.dumps(asdict(text), ensure_ascii=False) + "\n" for text in texts)
    write_file(args.output, "".join(lines).encode())
    console.print(f"{args.count} texts in {args.output}")


if __name__ == "__main__":
    sys.exit(main())
