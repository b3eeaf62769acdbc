"""`raftdiff export`: export a LoRA for other programs, in another precision, or to the Hub."""

from __future__ import annotations

from argparse import Namespace

from raftdiff.core.errors import ConfigError
from raftdiff.runtime.processes.programs import configure_log_messages
from raftdiff.runtime.processes.terminal import Console
from raftdiff.workflows.export import export_lora, export_merged, is_scaled_copy, push_to_hub

from .libraries import prepare_model_libraries


def run(args: Namespace, console: Console) -> None:
    """Export the LoRA or the merged model, and optionally upload it."""
    configure_log_messages()
    if args.merged and args.format == "kohya":
        raise ConfigError("--merged writes a folder with the whole model, and kohya is a file with a LoRA; remove one")
    options = {name: getattr(args, name) for name in ("dtype", "round", "strength", "model")}
    if args.merged or args.push_to_hub or not is_scaled_copy(args.folder, format=args.format, **options):
        prepare_model_libraries()
    options["output"] = args.output
    if args.merged:
        path = export_merged(args.folder, **options)
        console.print(f"model   {path}", soft_wrap=True)
    else:
        path = export_lora(args.folder, format=args.format, **options)
        console.print(f"LoRA    {path}", soft_wrap=True)
    if not args.push_to_hub:
        return
    if args.format == "kohya":  # a single file has no model card, so it is uploaded with the run's LoRA folder
        folder = export_lora(args.folder, round=args.round, strength=args.strength, model=args.model)
        url = push_to_hub(folder, args.push_to_hub, private=not args.public, files=[path])
    else:
        url = push_to_hub(path, args.push_to_hub, private=not args.public)
    console.print(f"pushed  {url}", soft_wrap=True)
