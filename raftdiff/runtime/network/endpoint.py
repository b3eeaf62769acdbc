"""Send concurrent requests to an OpenAI-compatible server, with retries."""

from __future__ import annotations

import asyncio
import json
import logging
import random
import threading
from collections import Counter
from collections.abc import Callable, Coroutine, Mapping, Sequence
from concurrent.futures import Future
from contextlib import aclosing, suppress
from functools import partial
from itertools import count
from typing import TYPE_CHECKING, TypeVar

import httpx2

from raftdiff.core.errors import ConfigError, EndpointError, escape_control_characters, truncate

from .credentials import Credentials, strip_credentials
from .server_errors import PAYMENT_REQUIRED_STATUS, RATE_LIMIT_STATUS, ServerError, parse_seconds, read_server_error

if TYPE_CHECKING:
    from raftdiff.config.schema import ServerConfig
    from raftdiff.core.types import Json

logger = logging.getLogger(__name__)
T = TypeVar("T")
Request = Mapping[str, object]
MAX_WAIT_S = 60.0  # before a retry
HEALTH_CHECK_TIMEOUT_S = 10.0
MAX_RESPONSE_BYTES = 4 * 2**20  # the longest valid responses are texts of a few thousand tokens
MAX_USAGE_TOKENS = 2**53  # in the usage of one response
SERVER_DOWN_STATUSES = (502, 503)  # what a proxy returns for a server that is down
REJECTION_STATUSES = (400, 403, 422, 500)  # for a field or a value that a server does not support or permit
REQUEST_TIMEOUT_STATUS = 408
MAX_LOGGED_REASONS = 3


class RequestError(Exception):
    """The failure of a single request.

    Args:
        reason: the error message.
        retryable: whether the same request may succeed later.
        after: minimum number of seconds to wait before a retry.
        unreachable: whether the server is down, possibly behind a tunnel or a proxy, so the request is not the cause.
        status: the HTTP status of the response, if that is what failed.
    """

    def __init__(
        self,
        reason: str,
        *,
        retryable: bool = False,
        after: float = 0.0,
        unreachable: bool = False,
        status: int | None = None,
    ):
        super().__init__(reason)
        self.retryable = retryable
        self.after = after
        self.unreachable = unreachable
        self.status = status


class _RequestTimeoutError(RequestError):
    """A timeout, because the request is slow or the server hangs."""


class _UnavailableError(RequestError):
    """The server runs, and answers that it is overloaded or still loading. A proxy sends no such error."""


class NotFoundError(ConfigError):
    """The server does not know the URL or the model (HTTP 404)."""


class RejectedProbeError(ConfigError):
    """The server rejects the fields of a test request."""


class Endpoint:
    """A client for one path of an OpenAI-compatible server.

    The API key comes only from the environment, so it is never in a configuration or a run folder. It is sent only if
    the environment also permits the host (`is_key_for`). The key and a password in the URL never appear in `base_url`,
    `url`, errors or responses: they are removed from the URLs, and replaced with `[hidden]` elsewhere.

    Args:
        base_url: the base URL, up to and including `/v1`. A user name and password in it are sent as basic
            authentication. With a user name alone, the API key is the password.
        path: the path below the base URL, such as `chat/completions`.
        server: the variable that holds the API key, the concurrency, the timeouts and the retries.
        server_name: what to call the server in error messages.
        setting: the setting that holds the base URL, for error messages.
        advice: appended to the error message for HTTP 404 and for a rejected probe.

    Attributes:
        url: the full URL, without credentials.
        requests: number of requests sent, including retries.
        prompt_tokens: total prompt tokens that the server has reported.
        completion_tokens: total completion tokens that the server has reported.
        reported_model: the name of the model in the latest response. It may differ from the one that was asked for.

    Raises:
        ConfigError: the URL is not http(s), or the key has invalid characters or would be sent unencrypted.
    """

    def __init__(
        self, base_url: str, path: str, server: ServerConfig, *, server_name: str, setting: str, advice: str = ""
    ) -> None:
        url = _parse_url(base_url, f"the {server_name}: {setting}")
        self.base_url = strip_credentials(base_url)
        self.url = f"{self.base_url.rstrip('/')}/{path}"
        self._headers = {"Accept-Encoding": "identity"}  # so that a small response cannot decompress to a huge one
        self._credentials = Credentials(base_url, url, server.api_key_env)
        self._headers |= self._credentials.headers
        self._ssl_context = httpx2.create_ssl_context()  # once, because loading the certificates takes 50 ms
        self._server = server
        self._server_name = server_name
        self._setting = setting
        self._advice = advice
        self._has_responded = False
        self.requests = 0
        self.prompt_tokens = 0
        self.completion_tokens = 0
        self.reported_model = ""

    def post_batch(self, requests: Sequence[Request], read: Callable[[int, Json], T]) -> list[T | RequestError]:
        """Send requests concurrently and parse their responses. Failures are logged with their most frequent reasons.

        Args:
            requests: the JSON bodies.
            read: takes the index of a request and the first choice of its response, and returns the answer. It raises
                RequestError if there is no valid answer.

        Returns:
            For each request, its answer or the RequestError that explains why there is none.

        Raises:
            ConfigError: the server rejects the key, or does not know the model or the URL.
            EndpointError: the server is unreachable, out of quota, or stays at its rate limit.
        """

        def read_body(index: int, body: bytes) -> T:
            return read(index, self._parse_response(body))

        answers = _run_in_thread(self._request_all(requests, read_body))
        reasons = Counter(str(answer) for answer in answers if isinstance(answer, RequestError)).most_common()
        for reason, num_failed in reasons[:MAX_LOGGED_REASONS]:
            logger.warning("%s: %d of %d answers are missing: %s", self._server_name, num_failed, len(answers), reason)
        num_others = sum(num_failed for _, num_failed in reasons[MAX_LOGGED_REASONS:])
        if num_others:
            logger.warning(
                "%s: %d of %d answers are missing for other reasons", self._server_name, num_others, len(answers)
            )
        return answers

    def post(self, request: Request) -> RequestError | None:
        """Send one request, and ignore the body of its response. Return the error if it failed.

        Raises:
            ConfigError: the server rejects the key, or does not know the model or the URL.
            EndpointError: the server is unreachable, out of quota, or stays at its rate limit.
        """
        (error,) = _run_in_thread(self._request_all([request], lambda index, body: None))
        return error

    def probe(self, request: Request, read: Callable[[Json], T]) -> T:
        """Send a test request that must succeed.

        Args:
            request: the JSON body.
            read: takes the first choice of the response, and returns the answer or raises RequestError.

        Raises:
            RejectedProbeError: the server rejects the request.
            ConfigError: the server rejects the key, or does not know the model or the URL.
            EndpointError: the server is unreachable, or gives no valid response.
        """
        (answer,) = _run_in_thread(self._request_all([request], lambda _, body: read(self._parse_response(body))))
        if not isinstance(answer, RequestError):
            return answer
        server = f"the {self._server_name} at {self.url}"
        if answer.status in REJECTION_STATUSES:
            key_advice = "" if answer.status == 403 else self._credentials.key_advice  # the reason has it already
            raise RejectedProbeError(f"{server} rejects a test request ({answer}){self._advice}{key_advice}")
        raise EndpointError(f"{server} fails on a test request ({answer}): fix it, or change {self._setting}")

    def _build_body(self, request: Request) -> Request:
        """Return what is sent for a request."""
        return request

    async def _request_all(
        self, requests: Sequence[Request], read: Callable[[int, bytes], T]
    ) -> list[T | RequestError]:
        semaphore = asyncio.Semaphore(self._server.concurrency)
        client = httpx2.AsyncClient(headers=self._headers, timeout=self._server.timeout_s, verify=self._ssl_context)
        async with client:
            coroutines = []
            for index, request in enumerate(requests):
                coroutines.append(self._request_with_retries(client, semaphore, request, partial(read, index)))
            return await asyncio.gather(*coroutines)

    async def _request_with_retries(
        self, client: httpx2.AsyncClient, semaphore: asyncio.Semaphore, request: Request, read: Callable[[bytes], T]
    ) -> T | RequestError:
        """Send a request until it succeeds, its deadline or its retries run out, or a retry cannot help."""
        last_error = None
        try:
            async with semaphore, asyncio.timeout(self._server.deadline_s):
                for attempt in count():
                    try:
                        return read(await self._send(client, request))
                    except RequestError as error:
                        last_error = error
                    # A URL that has never responded is more likely wrong than temporarily down.
                    is_wrong_url = last_error.unreachable and not self._has_responded
                    # A limit per minute may outlast any number of short waits, so only the deadline ends those.
                    waits_for_limit = last_error.status == RATE_LIMIT_STATUS and self._server.retries > 0
                    is_last_attempt = attempt >= self._server.retries and not waits_for_limit
                    if not last_error.retryable or is_wrong_url or is_last_attempt:
                        break
                    jitter = random.uniform(0.75, 1.25)  # spreads out requests that failed at the same time
                    backoff_s = self._server.backoff_s * 2**attempt * jitter
                    await asyncio.sleep(min(max(backoff_s, last_error.after), MAX_WAIT_S))
        except TimeoutError:
            if last_error is not None and last_error.status == RATE_LIMIT_STATUS:
                raise EndpointError(
                    f"the {self._server_name} at {self.url} stayed at its rate limit for {self._server.deadline_s:g} s "
                    f"({last_error}): lower its concurrency, or resume later"
                ) from None
            if last_error is None or not last_error.unreachable:
                last_error = _RequestTimeoutError(f"no answer within {self._server.deadline_s:g} s")
        assert last_error is not None
        if isinstance(last_error, _RequestTimeoutError) and not await self._is_alive(client):
            last_error.unreachable = True
        reason = self._sanitize(str(last_error))
        if isinstance(last_error, _UnavailableError):
            raise EndpointError(f"the {self._server_name} at {self.url} stays unavailable ({reason}): resume later")
        if last_error.unreachable:
            raise EndpointError(
                f"cannot reach {self.url} ({reason}): start the {self._server_name} there if it is yours, or else "
                f"resume later or change {self._setting}"
            )
        return RequestError(reason, status=last_error.status)

    async def _is_alive(self, client: httpx2.AsyncClient) -> bool:
        """Return True if the server responds to a HEAD request, with any status."""
        try:
            async with client.stream("HEAD", self.url, timeout=HEALTH_CHECK_TIMEOUT_S):
                return True
        except httpx2.HTTPError:
            return False

    async def _send(self, client: httpx2.AsyncClient, request: Request) -> bytes:
        """Send a request once and return the body. Raises RequestError, or ConfigError if the settings are wrong."""
        self.requests += 1
        response = None
        try:
            async with client.stream("POST", self.url, json=self._build_body(request)) as response:
                self._has_responded = True
                await self._check_response(response, request)
                body = await _read_body(response)
        except (httpx2.ConnectError, httpx2.ConnectTimeout) as error:
            raise RequestError(str(error) or "no connection", retryable=True, unreachable=True) from None
        except httpx2.TimeoutException:
            raise _RequestTimeoutError(f"no reply within {self._server.timeout_s:g} s", retryable=True) from None
        except httpx2.HTTPError as error:  # a tunnel to a server that is down accepts connections, and closes them
            reason = f"the connection broke: {type(error).__name__}"
            raise RequestError(reason, retryable=True, unreachable=response is None) from None
        if len(body) > MAX_RESPONSE_BYTES:
            raise RequestError(f"the reply is longer than {MAX_RESPONSE_BYTES >> 20} MiB")
        if error_in_body := read_server_error(body):  # OpenRouter sends the status before the model has answered
            raise self._build_error(error_in_body.status or 500, body, request)
        return body

    def _parse_response(self, body: bytes) -> Json:
        """Return the first choice of a response with secrets redacted, and add its token usage to the totals."""
        try:
            response = json.loads(body)
            choice = self._credentials.redact(response["choices"][0])
            model = self._sanitize(str(response.get("model") or ""))
            usage = response.get("usage") or {}
            prompt_tokens = _parse_token_count(usage.get("prompt_tokens"))
            completion_tokens = _parse_token_count(usage.get("completion_tokens"))
        except (ValueError, KeyError, IndexError, TypeError, AttributeError, OverflowError, RecursionError):
            raise RequestError("the reply is not a completion", retryable=True) from None
        self.reported_model = model
        self.prompt_tokens += prompt_tokens
        self.completion_tokens += completion_tokens
        return choice

    async def _check_response(self, response: httpx2.Response, request: Request) -> None:
        """Raise an error unless the response has status 200 and is not compressed."""
        status = response.status_code
        encoding = escape_control_characters(response.headers.get("content-encoding", "identity"))[:40]
        is_encoded = encoding.strip().lower() not in ("", "identity")
        if status == 200:
            if is_encoded:
                raise RequestError(f"the reply is encoded as {encoding!r}, although the request asked for no encoding")
            return
        body = f"encoded as {encoding!r}".encode() if is_encoded else await _read_body(response)
        raise self._build_error(status, body, request, parse_seconds(response.headers.get("retry-after", "")))

    def _build_error(self, status: int, body: bytes, request: Request, retry_after_s: float = 0.0) -> Exception:
        """Return a RequestError, or an error that ends the batch if its other requests would fail too."""
        server = f"the {self._server_name} at {self.url}"
        detail = self._sanitize(body.decode("utf-8", errors="replace"))[:200]
        error_in_body = read_server_error(body)
        error = error_in_body or ServerError()
        if status == 401 and self._credentials.key_advice:
            return ConfigError(f"{server} asks for a key (HTTP 401){self._credentials.key_advice}")
        if status == 401:
            return ConfigError(f"{server} rejects the key (HTTP 401): set {self._server.api_key_env}")
        if status == 404:
            model = f" or the model {request['model']!r}" if "model" in request else ""
            return NotFoundError(f"{server} does not know this URL{model} (HTTP 404: {detail}){self._advice}")
        if status == PAYMENT_REQUIRED_STATUS or error.is_out_of_quota:
            advice = "add credit or raise the limit, and resume"
            return EndpointError(f"{server} has no quota left for you (HTTP {status}: {detail}): {advice}")
        is_unavailable = status in SERVER_DOWN_STATUSES and error_in_body is not None
        return (_UnavailableError if is_unavailable else RequestError)(
            f"HTTP {status}: {detail}{self._credentials.key_advice if status == 403 else ''}",
            retryable=status in (REQUEST_TIMEOUT_STATUS, RATE_LIMIT_STATUS) or status >= 500,
            after=max(retry_after_s, error.delay_s),
            unreachable=status in SERVER_DOWN_STATUSES,
            status=status,
        )

    def _sanitize(self, text: str) -> str:
        """Put a text from the server or a library on one line, without secrets or control characters."""
        return escape_control_characters(truncate(self._credentials.redact(text)))


def _parse_url(raw_url: str, setting: str) -> httpx2.URL:
    with suppress(httpx2.InvalidURL):
        url = httpx2.URL(raw_url)
        if url.scheme in ("http", "https") and url.host and url.port != 0:
            return url
    # The message does not show the value, which may contain a password.
    raise ConfigError(f"{setting} is not a valid URL; set one such as http://127.0.0.1:8000/v1")


async def _read_body(response: httpx2.Response) -> bytes:
    """Read the raw body of a response. Stops after the chunk that exceeds `MAX_RESPONSE_BYTES`."""
    body = bytearray()
    async with aclosing(response.aiter_raw()) as chunks:
        async for chunk in chunks:
            body += chunk
            if len(body) > MAX_RESPONSE_BYTES:
                break
    return bytes(body)


def _parse_token_count(value: Json) -> int:
    """Convert a count in `usage` to an int. Raises ValueError, TypeError or OverflowError if it is invalid."""
    num_tokens = int(value or 0)
    if not 0 <= num_tokens < MAX_USAGE_TOKENS:
        raise ValueError(num_tokens)
    return num_tokens


def _run_in_thread(coroutine: Coroutine[None, None, T]) -> T:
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
