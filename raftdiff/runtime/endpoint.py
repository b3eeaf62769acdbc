"""Send requests to an OpenAI-compatible server, many at once, with retries."""

from __future__ import annotations

import asyncio
import base64
import json
import logging
import os
import random
import re
import threading
from collections import Counter
from collections.abc import Callable, Coroutine, Mapping, Sequence
from concurrent.futures import Future
from contextlib import aclosing, suppress
from functools import partial
from itertools import count
from typing import TYPE_CHECKING, TypeVar
from urllib.parse import urlsplit, urlunsplit

import httpx2

from raftdiff.core.errors import ConfigError, EndpointError, escape_control_characters, truncate

if TYPE_CHECKING:
    from raftdiff.config.sections import ServerConfig
    from raftdiff.core.types import Json

logger = logging.getLogger(__name__)
T = TypeVar("T")
Request = Mapping[str, object]
LOOPBACK = ("127.0.0.1", "localhost", "::1")
MAX_WAIT_S = 60.0
SIGN_OF_LIFE_S = 10.0  # for a request that needs no work
MAX_RESPONSE_BYTES = 4 << 20  # bytes; the longest valid replies are texts of a few thousand tokens
MAX_USAGE_TOKENS = 1 << 53  # in the usage of one reply
GONE = (502, 503)  # what a proxy answers in place of a server that is down
MIN_SECRET_LENGTH = 6  # characters; shorter keys, such as EMPTY, are placeholders for servers that accept any key


class RequestError(Exception):
    """Why a request has no answer.

    Args:
        retryable: whether the same request may succeed later.
        after: seconds to wait before a retry.
        unreachable: whether the server is gone, also behind a tunnel or a proxy. That is no fault of the request.
    """

    def __init__(self, reason: str, *, retryable: bool = False, after: float = 0.0, unreachable: bool = False):
        super().__init__(reason)
        self.retryable, self.after, self.unreachable = retryable, after, unreachable


class _Late(RequestError):
    """No answer in time, because of the request or because the server is frozen."""


class Endpoint:
    """One path of an OpenAI-compatible server.

    The key comes only from the environment, so it is never in a configuration or a run folder. The key and a password
    in the address never appear in `address`, `url`, errors or replies: `[hidden]` replaces them.

    Args:
        address: the address up to and including `/v1`. A name and password before the host are sent as basic
            authentication. For a name alone, the key is the password.
        path: the path below the address, such as `chat/completions`.
        what: what to call the server in error messages.
        setting: the setting that has the address, for error messages.
        server: the key, the number of simultaneous requests, and how long to try.
        advice: what to do if the server does not know the path, for the error message.

    Raises:
        ConfigError: the address is not http(s), or the key has invalid characters or would be sent unencrypted.
    """

    def __init__(
        self, address: str, path: str, server: ServerConfig, *, what: str, setting: str, advice: str = ""
    ) -> None:
        url = _parse(address, f"the {what}: {setting}")
        self.address = strip_credentials(address)
        self.url = f"{self.address.rstrip('/')}/{path}"
        self._headers = {"Accept-Encoding": "identity"}  # so that a small reply cannot unpack to a huge one
        key, basic = os.environ.get(server.api_key_env, "").strip(), ""
        if not (key.isascii() and key.isprintable()):
            raise ConfigError(
                f"the key in {server.api_key_env} has characters that are not allowed in a request: set it again"
            )
        if key and url.scheme != "https" and url.host not in LOOPBACK:
            raise ConfigError(
                f"the key in {server.api_key_env} would be sent unencrypted to {self.address}: use an https address"
            )
        if key:
            self._headers["Authorization"] = f"Bearer {key}"
        if url.userinfo:
            basic = base64.b64encode(f"{url.username}:{url.password or key}".encode()).decode()
            self._headers["Authorization"] = f"Basic {basic}"
        secrets = {key, basic, url.password, url.userinfo.decode().partition(":")[2]}
        known = [secret for secret in secrets if len(secret) >= MIN_SECRET_LENGTH]
        longest_first = sorted(known, key=len, reverse=True)  # one may be a part of another
        self._secret = re.compile("|".join(map(_spelled, longest_first)) or "(?!)")
        self._server, self._what, self._setting, self._advice = server, what, setting, advice
        self._answered = False
        self.requests = self.prompt_tokens = self.completion_tokens = 0
        """Number of requests sent, including retries, and the tokens that the server reports for them."""

    def ask(self, requests: Sequence[Request], read: Callable[[int, Json], T]) -> list[T | RequestError]:
        """Send all requests and return an answer for each, or the Fault that explains why there is none.

        A warning counts the missing answers, with the most frequent reasons.

        Args:
            read: returns the answer, given the index of the request and the first choice of its reply. Raises a Fault
                if there is no valid answer.

        Raises:
            ConfigError: the server refuses the key, or does not know the model or the address.
            EndpointError: nothing answers at the address.
        """
        answers = _run(self._ask_all(requests, lambda i, body: read(i, self._choice(body))))
        reasons = Counter(str(answer) for answer in answers if isinstance(answer, RequestError)).most_common()
        for reason, times in reasons[:3]:
            logger.warning("%s: %d of %d answers are missing: %s", self._what, times, len(answers), reason)
        if others := sum(times for _, times in reasons[3:]):
            logger.warning("%s: %d of %d answers are missing for other reasons", self._what, others, len(answers))
        return answers

    def post(self, request: Request) -> RequestError | None:
        """Send one request whose reply has no content. Returns a Fault if it failed, and raises as `ask` does."""
        (fault,) = _run(self._ask_all([request], lambda _, body: None))
        return fault

    async def _ask_all(self, requests: Sequence[Request], read: Callable[[int, bytes], T]) -> list[T | RequestError]:
        gate = asyncio.Semaphore(self._server.concurrency)
        async with httpx2.AsyncClient(headers=self._headers, timeout=self._server.timeout_s) as client:
            return await asyncio.gather(
                *(self._ask(client, gate, request, partial(read, i)) for i, request in enumerate(requests))
            )

    async def _ask(
        self, client: httpx2.AsyncClient, gate: asyncio.Semaphore, request: Request, read: Callable[[bytes], T]
    ) -> T | RequestError:
        """Send a request until it has an answer, its time or its retries are used up, or a retry cannot help."""
        last = None
        try:
            async with gate, asyncio.timeout(self._server.deadline_s):
                for attempt in count():
                    try:
                        return read(await self._send(client, request))
                    except RequestError as fault:
                        last = fault
                    # An address that has never answered is more likely wrong than out of order.
                    wrong_address = last.unreachable and not self._answered
                    if not last.retryable or wrong_address or attempt == self._server.retries:
                        break
                    spread = random.uniform(0.75, 1.25)  # of requests that failed at the same time
                    wait = self._server.backoff_s * 2**attempt * spread
                    await asyncio.sleep(min(max(wait, last.after), MAX_WAIT_S))
        except TimeoutError:
            if not (last and last.unreachable):
                last = _Late(f"no answer within {self._server.deadline_s:g} s")
        assert last is not None
        if isinstance(last, _Late):
            try:
                async with client.stream("HEAD", self.url, timeout=SIGN_OF_LIFE_S):
                    pass  # any status shows that the server is there
            except httpx2.HTTPError:
                last.unreachable = True
        reason = self._shown(str(last))
        if last.unreachable:
            raise EndpointError(
                f"nothing answers at {self.url} ({reason}): start the {self._what} there, or change {self._setting}"
            )
        return RequestError(reason)

    async def _send(self, client: httpx2.AsyncClient, request: Request) -> bytes:
        """Send a request once and return the reply. Raises a Fault, or a ConfigError if the settings are wrong."""
        self.requests += 1
        response = None
        try:
            async with client.stream("POST", self.url, json=request) as response:
                self._answered = True
                await self._check(response, request)
                body = await _body(response)
        except (httpx2.ConnectError, httpx2.ConnectTimeout) as error:
            raise RequestError(str(error) or "no connection", retryable=True, unreachable=True) from None
        except httpx2.TimeoutException:
            raise _Late(f"no reply within {self._server.timeout_s:g} s", retryable=True) from None
        except httpx2.HTTPError as error:  # a tunnel to a server that is down accepts connections, and closes them
            reason = f"the connection broke: {type(error).__name__}"
            raise RequestError(reason, retryable=True, unreachable=response is None) from None
        if len(body) > MAX_RESPONSE_BYTES:
            raise RequestError(f"the reply is longer than {MAX_RESPONSE_BYTES >> 20} MiB")
        return body

    def _choice(self, body: bytes) -> Json:
        """The first choice of a reply."""
        try:
            reply = json.loads(body)
            choice = self._hidden(reply["choices"][0])
            used = _used(reply.get("usage") or {})
        except (ValueError, KeyError, IndexError, TypeError, AttributeError, OverflowError, RecursionError):
            raise RequestError("the reply is not a completion", retryable=True) from None
        self.prompt_tokens += used[0]
        self.completion_tokens += used[1]
        return choice

    async def _check(self, response: httpx2.Response, request: Request) -> None:
        """Raise the error that a response reports, if any."""
        status = response.status_code
        encoding = escape_control_characters(response.headers.get("content-encoding", "identity"))[:40]
        plain = encoding.strip().lower() in ("", "identity")
        if status == 200:
            if not plain:
                raise RequestError(f"the reply is encoded as {encoding!r}, although the request asked for no encoding")
            return
        if status in (401, 403):
            raise ConfigError(
                f"the {self._what} at {self.url} refuses the key (HTTP {status}): set {self._server.api_key_env}"
            )
        text = (await _body(response)).decode("utf-8", errors="replace") if plain else f"encoded as {encoding!r}"
        text = self._shown(text)[:200]
        if status == 404:
            model = f" or the model {request['model']!r}" if "model" in request else ""
            raise ConfigError(
                f"the {self._what} at {self.url} does not know this address{model} (HTTP 404: {text}){self._advice}"
            )
        after = response.headers.get("retry-after", "")
        retryable = status == 429 or status >= 500
        wait = float(after) if after.isdecimal() else 0.0
        raise RequestError(f"HTTP {status}: {text}", retryable=retryable, after=wait, unreachable=status in GONE)

    def _shown(self, text: str) -> str:
        """Put a text from the server or a library on one line, without secrets or control characters."""
        return escape_control_characters(truncate(self._hidden(text)))

    def _hidden(self, value: Json) -> Json:
        """Replace the secrets in the strings of a JSON value."""
        if isinstance(value, str):
            return self._secret.sub("[hidden]", value)
        if isinstance(value, dict):
            return {self._hidden(name): self._hidden(item) for name, item in value.items()}
        return [self._hidden(item) for item in value] if isinstance(value, list) else value


def _spelled(secret: str) -> str:
    r"""A pattern of a secret as it is, and as JSON may write it: `\/` for `/`, `\u002d` for `-`."""
    return "".join(rf"(?:\\?{re.escape(character)}|(?i:\\u{ord(character):04x}))" for character in secret)


def strip_credentials(address: str) -> str:
    """Remove the name and password before the host of an address.

    >>> strip_credentials("https://me:secret@example.com/v1")
    'https://example.com/v1'
    """
    try:
        parts = urlsplit(address)
    except ValueError:  # not an address
        return "[hidden]" if "@" in address else address
    return urlunsplit(parts._replace(netloc=parts.netloc.rpartition("@")[2]))


def _parse(address: str, setting: str) -> httpx2.URL:
    with suppress(httpx2.InvalidURL):
        url = httpx2.URL(address)
        if url.scheme in ("http", "https") and url.host and url.port != 0:
            return url
    # The message does not show the value, which may contain a password.
    raise ConfigError(f"{setting} is not a valid address; set one such as http://127.0.0.1:8000/v1")


async def _body(response: httpx2.Response) -> bytes:
    """Read the raw bytes of a reply. Stops soon after MAX_RESPONSE_BYTES."""
    body = bytearray()
    async with aclosing(response.aiter_raw()) as parts:
        async for part in parts:
            body += part
            if len(body) > MAX_RESPONSE_BYTES:
                break
    return bytes(body)


def _used(usage: Json) -> list[int]:
    """Tokens of the prompt and of the completion. Raises ValueError, TypeError or OverflowError if they are invalid."""
    used = [int(usage.get(name) or 0) for name in ("prompt_tokens", "completion_tokens")]
    if not all(0 <= count < MAX_USAGE_TOKENS for count in used):
        raise ValueError(used)
    return used


def _run(coroutine: Coroutine[None, None, T]) -> T:
    """Run a coroutine in a separate thread, because a notebook already runs an event loop in this one.

    The thread is a daemon, so an interrupt does not have to wait for it.
    """
    future: Future[T] = Future()

    def work() -> None:
        try:
            future.set_result(asyncio.run(coroutine))
        except BaseException as error:
            future.set_exception(error)

    threading.Thread(target=work, daemon=True).start()
    return future.result()
