"""`raftdiff evaluate` without a LoRA."""

from __future__ import annotations

from argparse import Namespace

from raftdiff.config.loading import validate_settings
from raftdiff.config.overrides import format_generation_settings, override_config, read_rewards
from raftdiff.config.schema import RunConfig
from raftdiff.core.errors import ConfigError
from raftdiff.reporting.base_report import SCORE_COLUMNS, list_score_rows
from raftdiff.reporting.display import TerminalDisplay
from raftdiff.reporting.shares import list_share_lines
from raftdiff.runtime.processes.terminal import Console, Table
from raftdiff.verdict.share_wording import describe_biases
from raftdiff.workflows.evaluate_base import evaluate_base_model
from raftdiff.workflows.evidence import REPORTS_FOLDER


def evaluate_base(args: Namespace, console: Console) -> None:
    """Evaluate a model, and print its mean scores and its class shares."""
    config = _read_config(args)
    with TerminalDisplay(console, config) as display:
        result = evaluate_base_model(config, output=args.output, allow_code=args.allow_code, display=display)
    console.print(f"{config.model.path} without a LoRA", soft_wrap=True)
    console.print(format_generation_settings(result.config), soft_wrap=True)
    table = Table(*SCORE_COLUMNS)
    for row in list_score_rows(result.config, result.base):
        table.add_row(*row)
    console.print(table)
    biases = describe_biases(result.base[0].class_counts)
    for line in (*list_share_lines(result.base), *biases, f"report  {result.report_path}"):
        console.print(line, soft_wrap=True)


def _read_config(args: Namespace) -> RunConfig:
    if not (args.model and args.reward and args.prompts):
        raise ConfigError("name a run or a LoRA, or evaluate a model without one: give --model, --reward and --prompts")
    if args.round is not None or args.strength not in (None, [[1]]) or args.no_trigger:
        raise ConfigError("--round, --strength and --no-trigger need a LoRA: name one, or remove them")
    settings = {
        "model": {"path": args.model, "modality": args.modality or "image"},
        "rewards": read_rewards(args),
        "evaluation": {"prompts": args.prompts},
        "output": REPORTS_FOLDER,
    }
    return override_config(
        validate_settings(RunConfig, settings, where="evaluate"),
        "evaluate",
        model={"height": args.height, "width": args.width, "quantization": args.quantization},
        sampling={"num_inference_steps": args.steps, "max_new_tokens": args.max_new_tokens},
        evaluation={"seeds_per_prompt": args.seeds, "guidance_scales": args.guidance},
    )
