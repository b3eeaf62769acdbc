"""Decide which credentials a server gets, and keep them out of URLs, errors and responses."""

from __future__ import annotations

import base64
import os
import re
from typing import TYPE_CHECKING
from urllib.parse import urlsplit, urlunsplit

from raftdiff.config.key_hosts import format_key_advice, is_key_for
from raftdiff.core.errors import ConfigError

if TYPE_CHECKING:
    import httpx2

    from raftdiff.core.types import Json

LOOPBACK = ("127.0.0.1", "localhost", "::1")
MIN_SECRET_LENGTH = 6  # characters; shorter keys, such as EMPTY, are placeholders for servers that accept any key


class Credentials:
    """The API key from the environment, or the user name and password in a URL.

    Attributes:
        headers: the `Authorization` header, if there is anything to send.
        key_advice: a clause for error messages if a key is set but not permitted for this host. Otherwise empty.

    Raises:
        ConfigError: the key has invalid characters or would be sent unencrypted.
    """

    def __init__(self, base_url: str, url: httpx2.URL, api_key_env: str) -> None:
        self.headers: dict[str, str] = {}
        key = os.environ.get(api_key_env, "").strip()
        self.key_advice = ""
        if key and not is_key_for(api_key_env, base_url):
            self.key_advice = f"; {format_key_advice(api_key_env, base_url)}"
            key = ""
        if not (key.isascii() and key.isprintable()):
            raise ConfigError(
                f"the key in {api_key_env} has characters that are not allowed in a request: set it again"
            )
        if key and url.scheme != "https" and url.host not in LOOPBACK:
            raise ConfigError(
                f"the key in {api_key_env} would be sent unencrypted to {strip_credentials(base_url)}: use an https URL"
            )
        if key:
            self.headers["Authorization"] = f"Bearer {key}"
        basic_credentials = ""
        if url.userinfo:
            basic_credentials = base64.b64encode(f"{url.username}:{url.password or key}".encode()).decode()
            self.headers["Authorization"] = f"Basic {basic_credentials}"
        percent_encoded_password = url.userinfo.decode().partition(":")[2]
        self._secret_pattern = _compile_secret_pattern({key, basic_credentials, url.password, percent_encoded_password})

    def redact(self, value: Json) -> Json:
        """Replace the secrets in the strings of a JSON value."""
        if isinstance(value, str):
            return self._secret_pattern.sub("[hidden]", value)
        if isinstance(value, dict):
            return {self.redact(name): self.redact(item) for name, item in value.items()}
        if isinstance(value, list):
            return [self.redact(item) for item in value]
        return value


def _compile_secret_pattern(candidates: set[str]) -> re.Pattern[str]:
    """Compile a pattern that matches any of the secrets that are long enough to be real."""
    secrets = [secret for secret in candidates if len(secret) >= MIN_SECRET_LENGTH]
    if not secrets:
        return re.compile("(?!)")  # never matches
    secrets.sort(key=len, reverse=True)  # longest first, because one may contain another
    return re.compile("|".join(_escape_secret(secret) for secret in secrets))


def _escape_secret(secret: str) -> str:
    r"""Return a regex for a secret that also matches its JSON escapes: `\/` for `/`, `\u002d` for `-`."""
    return "".join(rf"(?:\\?{re.escape(character)}|(?i:\\u{ord(character):04x}))" for character in secret)


def strip_credentials(url: str) -> str:
    """Remove the user name and password from a URL.

    >>> strip_credentials("https://me:secret@example.com/v1")
    'https://example.com/v1'

    Returns:
        The URL without credentials, or `[hidden]` if it cannot be parsed and contains an `@`.
    """
    try:
        parts = urlsplit(url)
    except ValueError:  # not a URL
        return "[hidden]" if "@" in url else url
    host = parts.netloc.rpartition("@")[2]
    return urlunsplit(parts._replace(netloc=host))
