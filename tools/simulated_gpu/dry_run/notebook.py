"""Run the cells of the notebook for a free T4 in IPython, with a shorter run and without the installation."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path
from unittest import mock

from IPython.core.interactiveshell import InteractiveShell
from traitlets.config import Config

from tools.simulated_gpu.environment import ROOT

NOTEBOOK_PATH = ROOT / "docs" / "notebooks" / "free-gpu.ipynb"
# Two rounds of one optimizer step. Image sizes and batch sizes stay, and with them the peak memory.
SHORT_RUN = "--rounds=2 --prompts.per_round=2 --sampling.num_inference_steps=3 '--evaluation.prompts=[a, b, c, d]'"


def read_code_cells(path: Path) -> list[str]:
    """Return the source of each code cell of a notebook."""
    cells = json.loads(path.read_text(encoding="utf-8"))["cells"]
    return ["".join(cell["source"]) for cell in cells if cell["cell_type"] == "code"]


def run_notebook(path: Path, run_command: Callable[[str], bool]) -> bool:
    """Run the code cells in order, until one fails. The training cell runs twice, and has to resume the second time.

    Args:
        path: The notebook.
        run_command: Runs the arguments of a line `!raftdiff ...`, and returns whether the command succeeded.

    Returns:
        Whether all cells succeeded.
    """
    shell = InteractiveShell.instance(config=Config(HistoryManager={"enabled": False}), colors="nocolor")

    def run_shell_line(line: str) -> None:
        arguments = shell.var_expand(line).removeprefix("raftdiff ")
        if arguments.startswith("train "):
            arguments += f" {SHORT_RUN}"
        if not run_command(arguments):
            raise RuntimeError(f"`{line}` failed")

    cells = []
    for cell in read_code_cells(path):
        if "%pip install" in cell:
            continue
        cells.append(cell)
        if "!raftdiff train" in cell:
            cells.append(cell)
    shell.run_line_magic("xmode", "Minimal")  # so that the output ends with the message of the failed command
    with mock.patch.object(shell, "system", new=run_shell_line):
        return all(shell.run_cell(cell).success for cell in cells)
