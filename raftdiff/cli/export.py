"""`raftdiff export`: export a LoRA for other programs, in another precision, or to the Hub."""

from __future__ import annotations

from argparse import Namespace

from raftdiff.core.errors import ConfigError
from raftdiff.runtime.processes.programs import configure_log_messages
from raftdiff.runtime.processes.terminal import Console
from raftdiff.workflows.export import export_lora, export_merged, is_scaled_copy, push_to_hub
from raftdiff.workflows.lora_source import describe_strengths, find_source

from .libraries import prepare_model_libraries


def run(args: Namespace, console: Console) -> None:
    """Export the LoRA or the merged model, and optionally upload it."""
    configure_log_messages()
    if args.merged and args.format == "kohya":
        raise ConfigError("--merged writes a folder with the whole model, and kohya is a file with a LoRA; remove one")
    is_mix = len(args.folder) > 1
    if not is_mix and len(args.strength) > 1:
        raise ConfigError("--strength takes one value for each LoRA: to compare several, use `raftdiff evaluate`")
    source = args.folder if is_mix else args.folder[0]
    weights = {"round": args.round, "strength": args.strength if is_mix else args.strength[0], "model": args.model}
    needs_model = is_mix or args.merged or args.push_to_hub
    if needs_model or not is_scaled_copy(source, format=args.format, dtype=args.dtype, **weights):
        prepare_model_libraries()
    if args.merged:
        path = export_merged(source, dtype=args.dtype, output=args.output, **weights)
        console.print(f"model   {path}", soft_wrap=True)
    else:
        path = export_lora(source, format=args.format, dtype=args.dtype, output=args.output, **weights)
        console.print(f"LoRA    {path}", soft_wrap=True)
    if args.strength != [1] or args.round is not None:
        console.print(describe_strengths([find_source(each, args.round) for each in args.folder]), soft_wrap=True)
    if not args.push_to_hub:
        return
    if args.format == "kohya":  # a single file has no model card, so it is uploaded with the run's LoRA folder
        url = push_to_hub(export_lora(source, **weights), args.push_to_hub, private=not args.public, files=[path])
    else:
        url = push_to_hub(path, args.push_to_hub, private=not args.public)
    console.print(f"pushed  {url}", soft_wrap=True)
