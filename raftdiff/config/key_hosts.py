"""Decide which hosts may receive a secret.

A configuration may come from anyone, so only the environment can permit a host.
"""

from __future__ import annotations

import os
from urllib.parse import urlsplit

KEY_HOSTS_ENV = "RAFTDIFF_KEY_HOSTS"
"""Lists pairs of a secret's name and a host, such as `MY_KEY=example.com,RAFTDIFF_KEY=127.0.0.1:8100`."""
OPENAI_KEY_ENV = "OPENAI_API_KEY"
OPENAI_URL_ENV = "OPENAI_BASE_URL"
OPENAI_URL = "https://api.openai.com/v1"


def is_key_for(name: str, url: str) -> bool:
    """Return True if the environment permits sending a secret to the host and port of a URL.

    As in OpenAI's own client, OPENAI_API_KEY is for the host of OPENAI_BASE_URL, or else for OpenAI.

    Args:
        name: the environment variable that holds the secret, or the prefix of fsspec's variables for a protocol.
        url: where it would be sent.
    """
    host = _get_host(url)
    if name == OPENAI_KEY_ENV and host == _get_host(os.environ.get(OPENAI_URL_ENV) or OPENAI_URL):
        return True
    entries = [entry.partition("=") for entry in os.environ.get(KEY_HOSTS_ENV, "").split(",")]
    return any(key.strip() == name and permitted.strip().lower() == host for key, _, permitted in entries)


def format_key_advice(name: str, url: str) -> str:
    """Say how to permit what `is_key_for` has denied."""
    return f"{name} is not sent to this host; if it is meant for it, set {KEY_HOSTS_ENV}={name}={_get_host(url)}"


def _get_host(url: str) -> str:
    """Return the host of a URL, with the port if it has one."""
    return urlsplit(url).netloc.rpartition("@")[2].lower()
