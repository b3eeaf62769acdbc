"""`raftdiff app` and `serve-reward`: the web app, and rewards for runs in other environments or on other machines."""

from __future__ import annotations

import os
import socket
from argparse import Namespace
from dataclasses import fields
from functools import partial

from raftdiff.config.overrides import read_rewards
from raftdiff.core.commands import format_pip_install
from raftdiff.core.errors import ConfigError, MissingExtraError
from raftdiff.runtime.processes.terminal import Console

from .options import API_KEY_ENV


def app(args: Namespace, console: Console) -> None:
    """Run `raftdiff app`."""
    try:
        from raftdiff.app.server import AppConfig, serve
    except ModuleNotFoundError as error:
        raise MissingExtraError(f"the app needs {error.name}: {format_pip_install('raftdiff[app]')}") from None
    for name in args.reward:
        if ":" in name:
            raise ConfigError(f"--reward {name}: the app imports no code; register it by a name (docs/extending.md)")
    options = {field.name: getattr(args, field.name) for field in fields(AppConfig) if field.name != "rewards"}
    config = AppConfig(rewards=read_rewards(args), **options)
    serve(config, log=partial(console.print, soft_wrap=True))


def reward(args: Namespace, console: Console) -> None:
    """Run `raftdiff serve-reward`."""
    from raftdiff.runtime.network.credentials import LOOPBACK

    key = os.environ.get(API_KEY_ENV, "").strip()
    if args.host not in LOOPBACK and not key:
        raise ConfigError(
            f"--host {args.host} can be reached by other machines: set a key in {API_KEY_ENV}, for clients too"
        )
    try:
        import uvicorn

        from raftdiff.reward_models.remote.server import create_app
    except ModuleNotFoundError as error:
        command = format_pip_install("raftdiff[serve]")
        raise MissingExtraError(f"the reward server needs {error.name}: {command}") from None
    from raftdiff.assembly.devices import get_default_device
    from raftdiff.assembly.rewards import build_reward
    from raftdiff.core.class_reward import has_targets

    # Bind first, so that a port in use is reported before the rewards load, which can take minutes.
    server_socket = socket.socket(socket.AF_INET6 if ":" in args.host else socket.AF_INET)
    if os.name == "posix":  # on Windows, the option would allow a port that is in use
        server_socket.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    try:
        server_socket.bind((args.host, args.port))
    except (OSError, OverflowError) as error:
        raise ConfigError(f"cannot listen on port {args.port} of {args.host} ({error}); choose another") from None
    device = get_default_device()
    rewards = {}
    for config in read_rewards(args):
        served = build_reward(config, device=device, allow_code=args.allow_code).reward
        if has_targets(served):
            raise ConfigError(
                f"--reward {config.name} counts all samples of a round, and a server sees only a batch: use it in the "
                "run itself, where its option `device` can give it another GPU"
            )
        rewards[config.reported_name] = served
    url_host = f"[{args.host}]" if ":" in args.host else args.host
    base_url = f"http://{url_host}:{args.port}/v1"
    for name in rewards:
        options = f"{{base_url: '{base_url}', reward: {name}}}"
        console.print(f"{name} on {device}, as  {{name: remote, options: {options}}}", soft_wrap=True)
    uvicorn.Server(uvicorn.Config(create_app(rewards, key=key), log_level="warning")).run([server_socket])
