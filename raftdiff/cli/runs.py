"""`raftdiff train`, `resume`, `demo`, `compare` and `evaluate`."""

from __future__ import annotations

import math
from argparse import Namespace
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

from raftdiff.assembly.checks import InputCounts
from raftdiff.assembly.devices import build_accelerator
from raftdiff.assembly.resumed_config import prepare_resume
from raftdiff.config.loading import has_open_batch_size, load_preset, load_saved_config, validate_settings
from raftdiff.config.open_settings import reopen_settings
from raftdiff.config.overrides import format_generation_settings, override_config, read_rewards, read_run_config
from raftdiff.config.paths import find_unused_name
from raftdiff.config.schema import RunConfig
from raftdiff.core.algorithm import Algorithm
from raftdiff.core.errors import ConfigError
from raftdiff.core.layout import RELATIVE_PATHS, RunPaths
from raftdiff.loop.folder.migration import check_resumable, migrate_config
from raftdiff.loop.folder.new_run_advice import explain_fixed_settings
from raftdiff.loop.resume import check_unused
from raftdiff.loop.rounds import run_rounds
from raftdiff.planning.build import build
from raftdiff.reporting.base_report import SCORE_COLUMNS
from raftdiff.reporting.comparison import build_comparison_table, format_interval_note
from raftdiff.reporting.display import TerminalDisplay
from raftdiff.reporting.model_card import MODEL_CARD_FILE
from raftdiff.reporting.outcomes import Comparison
from raftdiff.reporting.result import Result
from raftdiff.reporting.shares import list_share_lines
from raftdiff.reporting.strengths import Sweep, build_sweep_table
from raftdiff.reporting.tables import build_results_table
from raftdiff.runtime.processes.peers import detect_lost_peers
from raftdiff.runtime.processes.programs import get_rank
from raftdiff.runtime.processes.shared_folders import check_shared_folder
from raftdiff.runtime.processes.terminal import Console, Table
from raftdiff.storage.object_store import download_path
from raftdiff.storage.remote_copy import fetch_run
from raftdiff.workflows.compare import compare_methods
from raftdiff.workflows.evaluate import LoraEvaluation, evaluate_lora
from raftdiff.workflows.photo_demo import load_photo_demo
from raftdiff.workflows.runs import resolve_run_folder

from .options import DEMOS, PHOTO_DEMO
from .plan import format_run_estimate

DEMO_GOALS = {
    "image": "The toy model learns a taste: dark backgrounds.",
    "bias": "The toy model prefers some backgrounds, and learns to use all five equally often.",
    "edit": "The toy editing model learns to make the edit that is asked for, and no other.",
    "text": "The toy language model learns to translate French captions into English.",
}


def train(args: Namespace, console: Console) -> None:
    """Train with the configuration of the command line."""
    _train_and_print(args.config, console, allow_code=args.allow_code)


def resume(args: Namespace, console: Console) -> None:
    """Resume a run from its folder or its remote copy."""
    folder = download_run(args.folder, args.output) if "://" in args.folder else resolve_run_folder(args.folder)
    check_resumable(folder)
    config = migrate_config(read_run_config(folder))
    if has_open_batch_size(config.paths):
        config = reopen_settings(config, ["sampling.batch_size"])
    if args.rounds is not None:
        rounds = validate_settings(RunConfig, {"rounds": args.rounds}, where="command line").rounds
        config = config.model_copy(update={"rounds": rounds, "min_rounds": None})
    if args.minutes is not None:
        limit = None if args.minutes == math.inf else args.minutes
        minutes = validate_settings(RunConfig, {"minutes": limit}, where="command line").minutes
        config = config.model_copy(update={"minutes": minutes})
    config = prepare_resume(config, allow_code=args.allow_code)
    _train_and_print(config, console, allow_code=args.allow_code, resume=True)


def demo(args: Namespace, console: Console) -> None:
    """Run one of the packaged demos."""
    if args.photo_class and args.task != PHOTO_DEMO:
        raise ConfigError(f"--class is an option of the photos demo: raftdiff demo photos --class {args.photo_class}")
    if args.task == PHOTO_DEMO:
        _run_photo_demo(args, console)
        return
    preset = load_preset(DEMOS[args.task])
    name = find_unused_name(args.output, preset.name)
    config = preset.model_copy(update={"name": name, "output": args.output, "seed": args.seed})
    if preset.name == "demo":  # further seeds would add a third to a newcomer's wait
        config = override_config(config, evaluation={"max_final_seeds": preset.evaluation.seeds_per_prompt})
    console.print(DEMO_GOALS[args.task], soft_wrap=True)
    _train_and_print(config, console)


def _run_photo_demo(args: Namespace, console: Console) -> None:
    """Train a public model on one class. The same command resumes it."""
    config = load_photo_demo(args.output, args.seed, args.photo_class)
    _, first_run = config.runs()[0]
    console.print(f"loading {first_run.model.path} and its rewards (a download of 1.3 GB)")
    comparison = compare_methods(config, make_display=partial(TerminalDisplay, console))
    print_comparison(comparison, console)
    [run] = comparison.outcomes
    for name, scores in run.last.per_sample.items():
        base_scores = run.base.per_sample.get(name, ())
        if name in run.last.judges and {*scores, *base_scores} <= {0, 1}:
            console.print(f"{name}: {sum(base_scores):.0f} of {len(scores)} images before, {sum(scores):.0f} after")
    console.print(str(Result.from_reports(run.config, run.reports).verdict), soft_wrap=True)
    console.print(f"LoRA    {run.config.paths.lora}; its {MODEL_CARD_FILE} shows how to load it", soft_wrap=True)


def compare(args: Namespace, console: Console) -> None:
    """Run or resume the comparison in a YAML file."""
    comparison = compare_methods(args.file, allow_code=args.allow_code, make_display=partial(TerminalDisplay, console))
    print_comparison(comparison, console)


def print_comparison(comparison: Comparison, console: Console) -> None:
    """Print the gains and costs of each method, and the path of the report."""
    console.print()
    console.print(build_comparison_table(comparison.methods))
    console.print(format_interval_note(comparison.methods))
    console.print(f"report  {comparison.report_path}")


def _train_and_print(config: RunConfig, console: Console, *, allow_code: bool = False, resume: bool = False) -> None:
    """Run all rounds with a progress display, and print how the LoRA compares with its base model."""
    creates_folder = not resume and get_rank() == 0
    if creates_folder:  # other ranks cannot check this: the folder may exist by the time they get here
        check_unused(config.folder)

    def log_estimate(resolved: RunConfig, algorithm: Algorithm, counts: InputCounts) -> None:
        if creates_folder:
            for line in format_run_estimate(resolved, algorithm, counts):
                display.log(line)
        display.log(f"loading {config.model.path} and its rewards")

    with explain_fixed_settings(config), TerminalDisplay(console, config) as display:
        run = build(config, allow_code=allow_code, display=display, before_loading=log_estimate)
        result = run_rounds(run, resume=resume)
    console.print()
    console.print(build_results_table(result.base, result.aligned, run.config.trained_rewards, run.config.penalties))
    for line in list_share_lines(result.base, result.aligned):
        console.print(line, soft_wrap=True)
    console.print()
    for line in result.list_closing_lines():
        console.print(line, soft_wrap=True)


@detect_lost_peers()
def download_run(uri: str, output: Path) -> Path:
    """Download the remote copy of a run into a folder under `output`. All processes must call this."""
    uri = uri.rstrip("/")
    folder = output / uri.rpartition("/")[2]
    config_uri = f"{uri}/{RELATIVE_PATHS.config}"
    # The process group is initialized only once, and its backend depends on the run's `model.device`.
    with TemporaryDirectory() as scratch:
        config_file = RunPaths(Path(scratch)).config
        download_path(config_file, config_uri)
        # `fetch_run` reports a missing file.
        config = load_saved_config(config_file) if config_file.is_file() else RunConfig()
    accelerator = build_accelerator(config)
    check_shared_folder(accelerator, output)
    if accelerator.is_main_process:
        fetch_run(uri, folder)
    accelerator.wait_for_everyone()
    return folder


def evaluate(args: Namespace, console: Console) -> None:
    """Evaluate a LoRA, mixes of several, or a model without one, and print a table and the findings."""
    lora, strength = args.lora, args.strength
    if len(lora) < 2:
        lora = lora[0] if lora else None
        strengths = [value for values in args.strength or [[1.0]] for value in values]
        strength = strengths if len(strengths) > 1 else strengths[0]
    result = evaluate_lora(
        lora,
        reward=read_rewards(args) or None,
        round=args.round,
        strength=strength,
        model=args.model,
        prompts=args.prompts,
        seeds_per_prompt=args.seeds,
        guidance_scales=args.guidance,
        num_inference_steps=args.steps,
        height=args.height,
        width=args.width,
        max_new_tokens=args.max_new_tokens,
        modality=args.modality,
        quantization=args.quantization,
        use_trigger=not args.no_trigger,
        output=args.output,
        allow_code=args.allow_code,
        make_display=partial(TerminalDisplay, console),
    )
    config = result.config
    lines = result.list_closing_lines()
    if isinstance(result, LoraEvaluation):
        name = lora if result.round is None else f"round {result.round}"
        console.print(f"{name} at strength {strength:g} on {config.model.path}", soft_wrap=True)
        table = build_results_table(result.base, result.aligned, config.trained_rewards, config.penalties)
        lines = [*list_share_lines(result.base, result.aligned), *lines]
    elif isinstance(result, Sweep):
        table = build_sweep_table(result)
    else:
        console.print(f"{config.model.path} without a LoRA", soft_wrap=True)
        table = Table(*SCORE_COLUMNS)
        for row in result.list_score_rows():
            table.add_row(*row)
    console.print(format_generation_settings(config), soft_wrap=True)
    console.print(table)
    for line in lines:
        console.print(line, soft_wrap=True)
