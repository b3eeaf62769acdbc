"""`raftdiff list`, `show-config` and `cache`: print the plugins and presets, a configuration, and the cache."""

from __future__ import annotations

from argparse import Namespace
from datetime import datetime

from raftdiff.config.loading import PRESETS_DIR, dump_config, list_presets
from raftdiff.core.commands import format_command
from raftdiff.core.registry import ALGORITHMS, JUDGES, POLICIES, REWARDS
from raftdiff.runtime.processes.terminal import Console, Table


def list_plugins(args: Namespace, console: Console) -> None:
    """Run `raftdiff list`."""
    registries = {"rewards": REWARDS, "judges": JUDGES, "algorithms": ALGORITHMS, "policies": POLICIES}
    for title, registry in registries.items():
        table = Table(show_header=False, title=title)
        for name in registry.names():
            table.add_row(name, registry.describe(name))
        console.print(table)
        console.print()
    table = Table(show_header=False, title="presets")
    for name in list_presets():
        first_line = (PRESETS_DIR / f"{name}.yaml").read_text(encoding="utf-8").split("\n", 1)[0]
        table.add_row(name, first_line.removeprefix("# "))
    console.print(table)


def config(args: Namespace, console: Console) -> None:
    """Run `raftdiff show-config`."""
    print(dump_config(args.config), end="")


def cache(args: Namespace, console: Console) -> None:
    """Run `raftdiff cache`."""
    from raftdiff.storage.cache import Cache

    cache = Cache(args.output)
    if args.clear:
        deleted = cache.trim(0)
        console.print(f"deleted {len(deleted)} entries, {sum(entry.size_bytes for entry in deleted) / 1e6:,.0f} MB")
    entries = cache.entries()
    if not entries:
        console.print(f"{cache.folder} is empty")
        return
    table = Table("content", "MB", "last used", title=str(cache.folder))
    for entry in entries:
        used = datetime.fromtimestamp(entry.last_used).strftime("%Y-%m-%d %H:%M")
        table.add_row(entry.description, f"{entry.size_bytes / 1e6:,.1f}", used)
    console.print(table)
    size = sum(entry.size_bytes for entry in entries) / 1e6
    command = format_command("raftdiff", "cache", "--output", args.output, "--clear")
    console.print(f"{size:,.0f} MB; `{command}` deletes them", soft_wrap=True)
