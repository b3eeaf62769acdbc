"""Decide which hosts may receive a secret, or the copy of a run.

A configuration may come from anyone, so only the environment can permit a host.
"""

from __future__ import annotations

import os
from pathlib import Path
from urllib.parse import urlsplit

from raftdiff.core.errors import ConfigError, mask_passwords

KEY_HOSTS_ENV = "RAFTDIFF_KEY_HOSTS"
"""Lists pairs of a secret's name and a host, such as `MY_KEY=example.com,RAFTDIFF_KEY=127.0.0.1:8100`."""
OPENAI_KEY_ENV = "OPENAI_API_KEY"
OPENAI_URL_ENV = "OPENAI_BASE_URL"
OPENAI_URL = "https://api.openai.com/v1"
REMOTE_URI_ENV = "RAFTDIFF_REMOTE_URI"
LOCAL_PROTOCOLS = ("file", "local", "memory")  # of fsspec


def is_key_for(name: str, url: str) -> bool:
    """Return True if the environment permits sending a secret to the host and port of a URL.

    As in OpenAI's own client, OPENAI_API_KEY is for the host of OPENAI_BASE_URL, or else for OpenAI.

    Args:
        name: the environment variable that holds the secret, or the prefix of fsspec's variables for a protocol.
        url: where it would be sent.
    """
    host = _get_host(url)
    openai_url = os.environ.get(OPENAI_URL_ENV) or OPENAI_URL
    if name == OPENAI_KEY_ENV and (urlsplit(url).scheme, host) == (urlsplit(openai_url).scheme, _get_host(openai_url)):
        return True
    entries = [entry.partition("=") for entry in os.environ.get(KEY_HOSTS_ENV, "").split(",")]
    return any(key.strip() == name and permitted.strip().lower() == host for key, _, permitted in entries)


def format_key_advice(name: str, url: str) -> str:
    """Say how to permit what `is_key_for` has denied."""
    return f"{name} is not sent to this host; if it is meant for it, set {KEY_HOSTS_ENV}={name}={_get_host(url)}"


def check_backup_confirmed(remote_uri: str | None, file: Path | str) -> None:
    """Check that a file alone does not send a run folder to another machine, where its author could read it.

    Raises:
        ConfigError: the file's `remote_uri` is not local, and the environment does not repeat it.
    """
    if not remote_uri or remote_uri.rstrip("/") == os.environ.get(REMOTE_URI_ENV, "").rstrip("/"):
        return
    is_local = "://" not in remote_uri or remote_uri.partition("://")[0] in LOCAL_PROTOCOLS
    if not is_local or "::" in remote_uri:  # which chains file systems
        uri = mask_passwords(remote_uri)
        raise ConfigError(
            f"{file}: remote_uri would upload your prompts, samples and LoRA to {uri}; if that place is yours, set "
            f"{REMOTE_URI_ENV}={uri} or give it to `raftdiff train` as --remote-uri, and otherwise remove the setting"
        )


def _get_host(url: str) -> str:
    """Return the host of a URL, with the port if it has one."""
    return urlsplit(url).netloc.rpartition("@")[2].lower()
