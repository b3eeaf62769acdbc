"""`raftdiff plan`: print the estimated work, time and memory of a run."""

from __future__ import annotations

import os
from argparse import Namespace
from contextlib import ExitStack

from raftdiff.assembly.checks import InputCounts
from raftdiff.config.schema import RunConfig
from raftdiff.core.algorithm import Algorithm
from raftdiff.planning.display import print_plan_details
from raftdiff.planning.planner import plan_before_loading, plan_run
from raftdiff.planning.summary import format_summary, list_warnings
from raftdiff.runtime.processes.programs import configure_log_messages, configure_logging
from raftdiff.runtime.processes.terminal import Console


def run(args: Namespace, console: Console) -> None:
    """Run `raftdiff plan`."""
    configure_log_messages()
    config: RunConfig = args.config
    with ExitStack() as stack:

        def start_probe() -> None:
            configure_logging()
            message = f"loading {config.model.path} and its rewards, then measuring small rounds"
            stack.enter_context(console.status(message))

        plan = plan_run(config, gpu=args.gpu, probe=args.probe, allow_code=args.allow_code, before_probe=start_probe)

    console.print(format_summary(plan), soft_wrap=True)
    print_plan_details(plan, console)


def format_run_estimate(config: RunConfig, algorithm: Algorithm, counts: InputCounts) -> list[str]:
    """Format the estimate that `raftdiff train` prints before it loads the model.

    Returns:
        The summary, and a line for each warning.

    Raises:
        ConfigError: the weights do not fit on the GPU of this machine.
    """
    plan = plan_before_loading(config, algorithm, counts)
    processes = int(os.environ.get("WORLD_SIZE", "1"))  # torchrun and accelerate set it
    warnings = [f"warning: {line}" for line in list_warnings(plan)]
    return [format_summary(plan, processes), *warnings]
