"""Start commands on a simulated GPU, each in a process of its own, and read what memory they took."""

from __future__ import annotations

import json
import shlex
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from PIL import Image

from raftdiff.assembly.resolve import resolve
from raftdiff.config.loading import PRESETS_DIR, list_presets, load_preset
from raftdiff.config.schema import RunConfig
from raftdiff.core.registry import MODELS
from raftdiff.planning.gpus import find_gpu
from tools.simulated_gpu.environment import Machine, build_environment

from .usage import Usage

NUM_EXAMPLE_IMAGES = 40  # with a fifth held out, one full batch of the encoder
NUM_VOTES = 10
T4 = Machine(gpu_count=1, gpu_memory_gib=14.5, capability=7.5)  # error correction and the driver take the rest of 16


class CommandError(Exception):
    """A command ended with an error. The message has the end of its output.

    Attributes:
        is_out_of_memory: Whether it ended with a message, not a crash, after running out of GPU memory or after its
            plan found that the weights do not fit.
    """

    def __init__(self, message: str, *, is_out_of_memory: bool):
        super().__init__(message)
        self.is_out_of_memory = is_out_of_memory


@dataclass(frozen=True, kw_only=True)
class Measurement:
    """The memory that one command took.

    Attributes:
        peaks: The peak usage by stage. GPU memory includes `Machine.overhead_gb`.
        after_training: The usage after the training stage of each round.
        planned: The peak that `raftdiff plan` computes, if the command made a plan.
        num_out_of_memory: How often an allocation on the GPU failed. raftdiff retries with smaller batches.
    """

    peaks: dict[str, Usage]
    after_training: list[Usage]
    planned: Usage | None
    num_out_of_memory: int

    @property
    def peak(self) -> Usage:
        """The peak usage of all stages."""
        return Usage.max(self.peaks.values())


@dataclass(frozen=True, kw_only=True)
class Runner:
    """Runs commands in `folder`, with the Hugging Face cache `hf_home`, on a GPU that `raftdiff plan` knows."""

    folder: Path
    hf_home: Path
    gpu: str

    @property
    def log_path(self) -> Path:
        """The file with the output of all commands."""
        return self.folder / "output.txt"

    def run(self, *commands: Sequence[str]) -> list[Measurement]:
        """Run commands of raftdiff or Python scripts, one after the other.

        Raises:
            CommandError: A command failed.
        """
        machine = Machine(gpu_count=1, gpu_memory_gib=find_gpu(self.gpu).memory / 1e9)
        if self.gpu == "T4":
            machine = T4
        environment = {name: value for name, value in build_environment(machine).items() if not name.startswith("HF_")}
        environment |= {"HF_HOME": str(self.hf_home), "HF_HUB_OFFLINE": "1", "OMP_NUM_THREADS": "1"}
        results_path = self.folder / "usage.jsonl"
        results_path.write_text("")
        process = subprocess.run(
            [sys.executable, "-m", f"{__package__}.launcher", self.gpu, results_path, *map(shlex.join, commands)],
            cwd=self.folder,
            env=environment,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )
        self.log_path.write_text(process.stdout, encoding="utf-8")
        results = [json.loads(line) for line in results_path.read_text(encoding="utf-8").splitlines()]
        if process.returncode:
            failed = results[-1] if results and results[-1]["exit_code"] else {}  # a crash leaves no result
            planned_too_large = bool(failed.get("planned")) and failed["planned"]["gpu"] > find_gpu(self.gpu).memory
            raise CommandError(
                "\n".join(process.stdout.splitlines()[-25:]),
                is_out_of_memory=planned_too_large or bool(failed.get("num_out_of_memory")),
            )
        return [_to_measurement(result, machine) for result in results]


def _to_measurement(result: dict[str, Any], machine: Machine) -> Measurement:
    overhead = round(machine.overhead_gb * 1e9)
    return Measurement(
        peaks={stage: Usage(gpu=peak["gpu"] + overhead, host=peak["host"]) for stage, peak in result["peaks"].items()},
        after_training=[Usage(**usage) for usage in result["after_training"]],
        planned=result["planned"] and Usage(**result["planned"]),
        num_out_of_memory=result["num_out_of_memory"],
    )


def large_presets() -> list[str]:
    """List the presets whose models are not built in."""
    return [name for name in list_presets() if load_preset(name).model.path not in MODELS.names()]


def shorten(config: RunConfig, folder: Path) -> list[str]:
    """Return command-line options that give a run few prompts, but keep all its batches full.

    The files that they name are written to `folder`.
    """
    config = resolve(config)
    held_out = (PRESETS_DIR / "held-out.txt").read_text(encoding="utf-8").splitlines()[: config.sampling.batch_size]
    (folder / "held-out.txt").write_text("\n".join(held_out), encoding="utf-8")
    options = ["--evaluation.prompts=held-out.txt", "--evaluation.seeds_per_prompt=1", "--evaluation.other_prompts=[]"]
    if config.data is not None:
        options.append(f"--data.path={write_votes(folder, NUM_VOTES)}")
    if any(reward.uses_run_references for reward in config.rewards):
        options.append(f"--references={write_example_images(folder / 'examples')}")
    batch_size = config.training.max_batch_size
    if config.training.micro_batch_size:  # further micro-batches take the same memory as the second
        batch_size = min(batch_size, 2 * config.training.micro_batch_size)
    options.append(f"--training.batch_size={batch_size}")
    # RAFT keeps one pair for each prompt, and a training batch may reach into the next epoch.
    return [*options, "--prompts.per_round=2"]


def write_example_images(folder: Path) -> Path:
    """Write distinct images for `--references` to a folder, and return it."""
    folder.mkdir(exist_ok=True)
    for index in range(NUM_EXAMPLE_IMAGES):
        Image.new("RGB", (768, 512), (index, 0, 0)).save(folder / f"{index}.png")
    return folder


def write_votes(folder: Path, count: int) -> Path:
    """Write `count` preferences between two images, as `sdxl-votes` reads them. Returns the path of their file."""
    Image.new("RGB", (1024, 1024), "white").save(folder / "chosen.png")
    Image.new("RGB", (1024, 1024), "gray").save(folder / "rejected.png")
    votes = [{"prompt": f"fox {index}", "chosen": "chosen.png", "rejected": "rejected.png"} for index in range(count)]
    path = folder / "votes.jsonl"
    path.write_text("".join(json.dumps(vote) + "\n" for vote in votes), encoding="utf-8")
    return path
