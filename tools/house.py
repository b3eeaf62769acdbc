"""Count what a maintainer has to hold in the head: lines, `Any`, and the files that a prompt visits.

    python -m tools.house

The prompt of a tiny run goes from `raftdiff train` to the LoRA. It visits each file that has a function which gets it,
or gets an object that holds it. A return is a step back into a file that it had left, by a call or at the end of one.
Each function counts once, at its first call.
"""

from __future__ import annotations

import dataclasses
import re
import sys
import tempfile
from collections.abc import Mapping
from pathlib import Path
from types import CodeType, FrameType

ROOT = Path(__file__).parents[1]
FOLDERS = ("raftdiff", "pipelines", "reward_models", "app")
PROMPT = "a red circle on a cyan background"
SETTINGS = {
    "prompts.source": f"[{PROMPT}]",
    "evaluation.prompts": "[a blue square on a red background]",
    "rounds": 1,
    "sampling.samples_per_prompt": 2,
    "sampling.num_inference_steps": 2,
    "evaluation.seeds_per_prompt": 1,
}


def lines(*, with_any: bool = False) -> int:
    """The lines of Python in the package, or only those with the word `Any`."""
    texts = [path.read_text() for folder in FOLDERS for path in (ROOT / folder).rglob("*.py")]
    return sum(bool(re.search(r"\bAny\b", line)) or not with_any for text in texts for line in text.splitlines())


def holds(value: object, depth: int = 4) -> bool:
    """Whether a value is the prompt or has it inside."""
    if isinstance(value, str):
        return PROMPT in value
    if depth == 0:
        return False
    if isinstance(value, Mapping):
        return any(holds(v, depth - 1) for v in [*value.values()][:8])
    if isinstance(value, list | tuple):
        return any(holds(v, depth - 1) for v in value[:8])
    if dataclasses.is_dataclass(value):
        return any(holds(getattr(value, field.name, None), depth - 1) for field in dataclasses.fields(value))
    return False


def place(code: CodeType) -> str:
    """The file of a function of the package, or nothing."""
    file = Path(code.co_filename)
    inside = file.suffix == ".py" and file.is_relative_to(ROOT) and file.relative_to(ROOT).parts[0] in FOLDERS
    return str(file.relative_to(ROOT)) if inside and code.co_name != "<module>" else ""


def journey() -> list[str]:
    """The files that the prompt is in, one after the other."""
    from raftdiff.cli.main import main

    seen: set[CodeType] = set()
    files: list[str] = []
    calls: list[FrameType] = []

    def note(frame: FrameType, event: str, _: object) -> None:
        code = frame.f_code
        if event == "return" and calls and frame is calls[-1]:
            calls.pop()
            files.append(place(calls[-1].f_code) if calls else "")
        if event != "call" or code in seen or not place(code):
            return
        names = code.co_varnames[: code.co_argcount + code.co_kwonlyargcount]
        if any(holds(frame.f_locals.get(name)) for name in names):
            seen.add(code)
            calls.append(frame)
            files.append(place(code))

    with tempfile.TemporaryDirectory() as folder:
        options = [f"--{key}={value}" for key, value in ({"output": folder} | SETTINGS).items()]
        sys.setprofile(note)
        try:
            main(["train", *options])
        finally:
            sys.setprofile(None)
    return [file for file in files if file]


def main() -> None:
    files = journey()
    stops = [file for file, before in zip(files, ["", *files], strict=False) if file != before]
    visited = dict.fromkeys(stops)
    print(f"{lines():,} lines, {lines(with_any=True)} with Any")
    print(f"a prompt visits {len(visited)} files and returns {len(stops) - len(visited)} times")
    if "--files" in sys.argv:
        print(*stops, sep="\n")


if __name__ == "__main__":
    main()
