"""`raftdiff train`, `resume`, `demo`, `evaluate` and `report`: everything that a run does."""

from __future__ import annotations

import os
from argparse import Namespace
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory

from raftdiff.api import free_name
from raftdiff.assembly.build import Counts, build
from raftdiff.assembly.devices import build_accelerator
from raftdiff.assembly.prompts import build_prompts
from raftdiff.core.algorithm import Algorithm
from raftdiff.core.config import RunConfig
from raftdiff.core.config_files import PRESETS, checked, load_config, load_preset
from raftdiff.core.errors import DataError
from raftdiff.core.registry import model_path
from raftdiff.functional.verdict import LEAST_DIVERSITY
from raftdiff.loop.publish import rewrite_report
from raftdiff.loop.resume import check_unused
from raftdiff.loop.rounds import evaluate_run, run_rounds
from raftdiff.reporting.card import CARD
from raftdiff.reporting.display import Terminal
from raftdiff.reporting.report import total_work
from raftdiff.reporting.result import Result
from raftdiff.reporting.tables import terminal_table
from raftdiff.runtime.processes import detect_lost_peers
from raftdiff.runtime.terminal import Console
from raftdiff.storage.remote_copy import fetch_run
from raftdiff.storage.shared import fetch

from .compare import load_compare, run_comparison
from .options import DEMOS, PUBLIC_DEMOS, run_folder
from .plan.command import announcement
from .settings import changed, read_run_config, show_generation


def train(known: Namespace, console: Console) -> None:
    result = _run(known.config, console, allow_code=known.allow_code)
    console.print(f"load it  {result.load_line}", soft_wrap=True)


def resume(known: Namespace, console: Console) -> None:
    folder = fetch_copy(known.folder, known.output) if "://" in known.folder else run_folder(known.folder)
    config = read_run_config(folder)
    if known.rounds is not None:
        rounds = checked(RunConfig, {"rounds": known.rounds}, where="command line").rounds
        config = config.model_copy(update={"rounds": rounds})
    _run(config, console, allow_code=known.allow_code, resume=True)


def demo(known: Namespace, console: Console) -> None:
    if known.task in PUBLIC_DEMOS:
        return _public_demo(known, console)
    preset = load_preset(DEMOS[known.task])
    name = free_name(known.output, preset.name)
    result = _run(preset.model_copy(update={"name": name, "output": known.output, "seed": known.seed}), console)
    kept = result.aligned[0].metrics["diversity"].mean / result.base[0].metrics["diversity"].mean
    console.print(f"diversity is {kept:.0%} of the base model's; below {LEAST_DIVERSITY:.0%} it has collapsed")
    if known.task == "text":
        base = f'model = AutoModelForCausalLM.from_pretrained("{model_path(preset.model.path, "text")}")'
    else:
        base = f'pipe = DiffusionPipeline.from_pretrained("{model_path(preset.model.path, "pipeline")}")'
    console.print(f"load it  {base}; {result.load_line}", soft_wrap=True)


def _public_demo(known: Namespace, console: Console) -> None:
    """Run a packaged comparison with one seed and its first method. The same command resumes it."""
    config = load_compare(str(PRESETS / "demos" / f"{known.task}.yaml"))
    changes = {"output": known.output, "seeds": (known.seed,), "methods": dict([*config.methods.items()][:1])}
    console.print(f"loading {config.runs()[0][1].model.path} and its rewards (a download of 1.3 GB)")
    [run] = run_comparison(config.model_copy(update=changes), console)
    console.print(f"LoRA    {run.config.folder / 'lora'}; its {CARD} says how to load it", soft_wrap=True)


def _run(config: RunConfig, console: Console, *, allow_code: bool = False, resume: bool = False) -> Result:
    """Run all rounds with a progress display, and print how the LoRA compares with its base model."""
    begins = not resume and os.environ.get("RANK", "0") == "0"
    if begins:  # this process creates the folder, perhaps before others get here
        check_unused(config.folder)

    def tell(algorithm: Algorithm, counts: Counts) -> None:
        for line in announcement(config, algorithm, counts) if begins else ():
            display.say(line)
        display.say(f"loading {config.model.path} and its rewards")

    with Terminal(console, config) as display:
        run = build(config, allow_code=allow_code, display=display, before_loading=tell)
        result = run_rounds(run, resume=resume)
    console.print()
    console.print(terminal_table(result.base, result.aligned, config.trained_rewards, config.penalties))
    console.print()
    console.print(result.verdict.message)
    if result.overlap_warning:
        console.print(result.overlap_warning)
    console.print(f"cost    {', '.join(f'{count:,} {kind}' for kind, count in total_work(result.reports).items())}")
    console.print(f"report  {result.report_path}")
    console.print(f"LoRA    {result.lora_path}")
    return result


@detect_lost_peers()
def fetch_copy(address: str, output: Path) -> Path:
    """Copy a run folder here, in the main process. The others wait for it, and other machines get its settings."""
    address = address.rstrip("/")
    folder = output / address.rpartition("/")[2]
    # The processes connect only once, and how depends on the run's `model.device`.
    with TemporaryDirectory() as scratch:
        config_file = Path(scratch) / "config.yaml"
        fetch(config_file, f"{address}/config.yaml")
        config = load_config(config_file) if config_file.is_file() else RunConfig()  # `fetch_run` reports a missing one
    accelerator = build_accelerator(config)
    with accelerator.main_process_first():
        if accelerator.is_main_process:
            fetch_run(address, folder)
    with accelerator.local_main_process_first():
        if accelerator.is_local_main_process and not accelerator.is_main_process:
            fetch(folder / "config.yaml", f"{address}/config.yaml")
    return folder


def evaluate(known: Namespace, console: Console) -> None:
    config = changed(
        read_run_config(known.folder),
        evaluation={"prompts": known.prompts, "seeds_per_prompt": known.seeds, "guidance_scales": known.guidance},
        sampling={
            "num_inference_steps": known.steps,
            "pruning": [] if known.steps else None,
            "sizes": [] if known.height or known.width else None,
        },
        model={"height": known.height, "width": known.width},
    )
    console.print(show_generation(config), soft_wrap=True)
    with Terminal(console, config) as display:
        run = build(config, allow_code=known.allow_code, trains=False, display=display)
        base, aligned = evaluate_run(run)
    console.print(terminal_table(base, aligned, config.trained_rewards, config.penalties))
    if known.prompts is not None:
        with suppress(DataError):  # the run's training prompts may not be on this machine
            training_prompts, _ = build_prompts(read_run_config(known.folder))
            run = replace(run, prompts=training_prompts)
    if run.overlap_warning:
        console.print(run.overlap_warning)
    if known.prompts is None:
        console.print(
            "The exported round was chosen on these prompts, and the intervals do not account for that. Use --prompts "
            "to evaluate on others."
        )


def report(known: Namespace, console: Console) -> None:
    console.print(f"report  {rewrite_report(build(read_run_config(known.folder), allow_code=known.allow_code))}")
