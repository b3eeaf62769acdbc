"""`raftdiff app` and `serve-reward`: the web app, and rewards for runs in other environments or on other machines."""

from __future__ import annotations

import os
import socket
from argparse import Namespace
from dataclasses import fields
from functools import partial

from raftdiff.core.errors import ConfigError, MissingExtraError
from raftdiff.runtime.terminal import Console

from .options import KEY
from .settings import read_rewards


def app(known: Namespace, console: Console) -> None:
    try:
        from raftdiff.app.server import AppConfig, serve
    except ModuleNotFoundError as error:
        raise MissingExtraError(f"the app needs {error.name}: pip install 'raftdiff[app]'") from None
    own = {field.name: getattr(known, field.name) for field in fields(AppConfig) if field.name != "rewards"}
    config = AppConfig(rewards=read_rewards(known), **own)
    serve(config, say=partial(console.print, soft_wrap=True))


def reward(known: Namespace, console: Console) -> None:
    from raftdiff.runtime.endpoint import LOOPBACK

    key = os.environ.get(KEY, "").strip()
    if known.host not in LOOPBACK and not key:
        raise ConfigError(f"--host {known.host} can be reached by other machines: set a key in {KEY}, for clients too")
    try:
        import uvicorn

        from raftdiff.reward_models.remote.server import application
    except ModuleNotFoundError as error:
        raise MissingExtraError(f"the reward server needs {error.name}: pip install 'raftdiff[serve]'") from None
    from raftdiff.assembly.devices import default_device
    from raftdiff.assembly.rewards import build_reward

    # Bound before the rewards load, which can take minutes. Clients are refused until uvicorn listens.
    bound = socket.socket(socket.AF_INET6 if ":" in known.host else socket.AF_INET)
    bound.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    try:
        bound.bind((known.host, known.port))
    except (OSError, OverflowError) as error:
        raise ConfigError(f"cannot listen on port {known.port} of {known.host} ({error}); choose another") from None
    device = default_device()
    rewards = {config.name: build_reward(config, device=device).reward for config in read_rewards(known)}
    address = f"http://{known.host}:{known.port}/v1"
    for name in rewards:
        options = f"{{address: '{address}', reward: {name}}}"
        console.print(f"{name} on {device}, as  {{name: remote, options: {options}}}", soft_wrap=True)
    uvicorn.Server(uvicorn.Config(application(rewards, key=key), log_level="warning")).run([bound])
