"""Runs the commands of the documentation as a reader would, for `make docs-check`.

README.md is followed from top to bottom in a new folder with the project's files. Every other page starts from the
state in which README.md ends. A block whose first line is `# NAME.yaml` or `# NAME.py` is written to that file. A
command is

- run, if it takes seconds;
- planned, if it trains: `raftdiff plan --no-probe` reads all settings, prompts and data, and must not warn. The run
  folder is then copied from a finished run of one small round, for the commands that follow;
- only parsed, if it matches `PARSED_ALONE`, which gives the reason.

Commands of other programs, such as git and accelerate, are skipped.
"""

from __future__ import annotations

import io
import re
import runpy
import shlex
import shutil
import subprocess
import sys
import traceback
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import chdir, redirect_stderr, redirect_stdout
from functools import cache, partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from PIL import Image

from raftdiff.cli.main import main
from raftdiff.config.loading import PRESETS_DIR
from raftdiff.config.paths import find_unused_name
from raftdiff.config.yaml_io import parse_yaml

NAMED = re.compile(r"# ([\w-]+\.(?:yaml|py))\n")
"""The first line of a YAML block that is a file."""
PARSED_ALONE = {
    r"raftdiff (app|serve-reward)\b": "it serves until it is stopped",
    r"raftdiff resume\b": "it takes as long as training",
    r"raftdiff compare\b|tools\.shapes (train|check)|benchmarks": "it takes minutes to days",
    r"examples/(my_reward|my_algorithm)\.py": "it takes minutes, and tests/project/test_examples.py runs its parts",
    r"examples/minimal_raft\.py": "tests/project/test_examples.py runs it",
    r"examples/(align_any_pipeline\.py|positive-reviews\.yaml)|--push-to-hub": "it needs the hub",
    r"demo photos": "`make test-hub` runs it in small",
    r"--reward reference-similarity": "it needs the hub, and `make test-hub` covers it",
    r"plan --preset \S+ --probe|evaluate --model stabilityai/": "it downloads a large model, and needs a GPU",
    r"--judge endpoint|runs/mine\b": "it needs a server",
    r"--model\.path=models/": "it needs the files of ComfyUI",
    r"export runs/my-model\b": "it needs the hub, and `make test-servers` covers it",
    r"--model \./my-|train (style|try)\.yaml|preferences\.parquet": "it needs your own model, LoRA or votes",
}
SMALL = "--rounds=1 --prompts.per-round=32 --sampling.samples-per-prompt=4 --training.steps=1 --tracker=none"


class Reader:
    """Runs the commands of pages in folders inside `scratch`."""

    def __init__(self, root: Path, scratch: Path):
        self.tried: Counter[str] = Counter()
        """Number of commands that were run, planned and only parsed."""
        self._scratch, self._start = scratch, scratch / "start"
        self._trained: set[Path] = set()
        """Run folders of the page. It may train again what README.md trains."""
        self._start.mkdir()
        for folder in ("benchmarks", "examples", "tests", "tools"):
            (self._start / folder).symlink_to(root / folder)
        for index, folder in enumerate(("my-images", "not-like-these")):  # the reader's own example images
            (self._start / folder).mkdir()
            for shade in range(10):
                Image.new("RGB", (8, 8), (index, shade, 0)).save(self._start / folder / f"{shade}.png")
        for file, packaged in (("prompts.txt", "train.txt"), ("held-out.txt", "held-out.txt")):  # and own prompts
            (self._start / file).write_bytes((PRESETS_DIR / packaged).read_bytes())
        makefile = (root / "Makefile").read_text(encoding="utf-8")
        self._targets = dict(re.findall(r"^([a-z-]+):.*\n\t@\$\(BIN\)/(raftdiff .+)", makefile, re.MULTILINE))

    def follow(self, steps: Sequence[tuple[int, str]], *, first: bool = False) -> Iterator[tuple[int, str]]:
        """Yield the line and message of each command of a page that fails.

        A step is a command, or a file that begins with `# NAME.yaml`. All other pages start from the files that the
        `first` one leaves.
        """
        self._trained.clear()
        with TemporaryDirectory(dir=self._scratch) as copy:
            folder = self._start if first else shutil.copytree(self._start, Path(copy) / "page", symlinks=True)
            with chdir(folder):
                for line, step in steps:
                    if name := NAMED.match(step):
                        Path(name[1]).write_text(step, encoding="utf-8")
                    elif failure := self._try(step):
                        yield line, f"`{step}` fails: {failure}"

    def _try(self, command: str) -> str | None:
        """The reason why a command fails, if it does."""
        words = re.sub(r"^(?:\w+=\S* +)*", "", command)  # without environment variables
        program, *arguments = shlex.split(words, comments=True)
        if program == "make" and arguments[0] in self._targets:
            return self._try(self._targets[arguments[0]])
        if program == "raftdiff":
            how, run = ("planned", self._plan) if arguments[0] in ("train", "demo") else ("run", call)
        elif Path(program).name == "python" and arguments[0].startswith("examples/"):
            how, run = "run", partial(call, program=run_script)
        elif arguments[:2] == ["-m", "tools.shapes"]:
            how, run = "run", partial(run_in_subprocess, sys.executable)
        else:
            return None
        if any(re.search(pattern, words) for pattern in PARSED_ALONE):
            self.tried["only parsed"] += 1
            return None
        self.tried[how] += 1
        file = Path(arguments[-1]) if ">" in arguments else None
        failed, text = run(arguments[:-2] if file else arguments)
        if failed:
            return text.strip().split("\n")[-1]
        if file:
            file.write_text(text, encoding="utf-8")
        return None

    def _plan(self, arguments: Sequence[str]) -> tuple[bool, str]:
        """Plan a run instead of training it, and put a finished one in its folder."""
        if arguments[0] == "demo":
            preset = next((f"demo-{task}" for task in ("bias", "edit", "text") if task in arguments), "demo")
            arguments = ["train", "--preset", preset, f"--name={find_unused_name('runs', preset)}"]
        failed, text = call(["show-config", *arguments[1:]])
        if failed:
            return True, text
        config: Any = parse_yaml(text, where="show-config")
        folder = Path(config["output"], config["name"])
        if folder in self._trained:
            return True, f"{folder} holds a run already"
        self._trained.add(folder)
        shutil.copytree(self._finished(config["model"]["modality"]), folder, dirs_exist_ok=True)
        failed, text = call(["plan", *arguments[1:], "--no-probe"])
        warned = [line for line in text.split("\n") if line.startswith("warning: ")]
        return (True, warned[0]) if warned else (failed, text)

    @cache  # noqa: B019 -- there is one reader
    def _finished(self, modality: str) -> Path:
        # With varied prompts and little guidance, so that a judge finds enough differences between so few images.
        image = "--preset demo --sampling.num-inference-steps=4 --sampling.guidance-scale=1.5"
        image += f" --prompts.source={self._start}/tests/support/mixed_prompts.txt"
        image += " --evaluation.prompts=shapes:relation/12/9"
        small = {"image": image, "text": "--preset demo-text"}[modality]
        failed, text = call(
            ["train", f"--output={self._scratch}", f"--name={modality}", *small.split(), *SMALL.split()]
        )
        assert not failed, text
        return self._scratch / modality


def call(arguments: Sequence[str], program: Callable[[Sequence[str]], Any] = main) -> tuple[bool, str]:
    """Run a command in this process. Returns whether it fails, and its output, with its errors if it fails."""
    out, errors = io.StringIO(), io.StringIO()
    with redirect_stdout(out), redirect_stderr(errors):
        try:
            failed = program(arguments)
        except SystemExit as end:
            failed = end.code
        except Exception:  # of a script
            traceback.print_exc()
            failed = True
    return (True, out.getvalue() + errors.getvalue()) if failed else (False, out.getvalue())


def run_script(arguments: Sequence[str]) -> None:
    before, sys.argv = sys.argv, list(arguments)
    try:
        runpy.run_path(arguments[0], run_name="__main__")
    finally:
        sys.argv = before


def run_in_subprocess(program: str, arguments: Sequence[str]) -> tuple[bool, str]:
    done = subprocess.run([program, *arguments], capture_output=True, text=True)
    return done.returncode != 0, done.stdout + done.stderr
