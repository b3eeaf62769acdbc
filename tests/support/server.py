"""An OpenAI-compatible server on localhost, which can fail on demand."""

from __future__ import annotations

import json
import os
import socket
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any
from unittest import mock
from urllib.parse import urlsplit

import pytest

Reply = Callable[[dict[str, Any]], Any]
PROBE_TEXTS = ("capital of France", "ten random words")  # in the test requests of the judge and of the teacher
OPENAI_FIELDS = {
    "model",
    "messages",
    "prompt",
    "max_tokens",
    "temperature",
    "top_p",
    "stop",
    "seed",
    "logprobs",
    "top_logprobs",
}


class LocalHTTPServer(ThreadingHTTPServer):
    """An HTTP server that expects clients to hang up, as they do after a timeout or a reply that is too long."""

    def handle_error(self, request: Any, client_address: Any) -> None:
        if not isinstance(sys.exception(), ConnectionError):
            super().handle_error(request, client_address)


class Server:
    """Answers requests with `reply`, which returns JSON, or a status with headers and a body. While `faults` is not
    empty, each request takes one of them instead. With `answer_probes`, test requests bypass both and are not recorded.
    """

    def __init__(self, reply: Reply, *, answer_probes: bool) -> None:
        self.answer_probes = answer_probes
        self.reply = reply
        self.faults: list[Any] = []
        self.requests: list[dict[str, Any]] = []
        self.headers: list[Any] = []
        self.released = threading.Event()
        self.under_way = self.most_under_way = self.written = 0
        self._lock = threading.Lock()

    def handle(self, handler: BaseHTTPRequestHandler) -> None:
        body = handler.rfile.read(int(handler.headers["content-length"]))
        request = json.loads(body)
        if self.answer_probes and any(text.encode() in body for text in PROBE_TEXTS):
            self._answer(handler, request, None, answer_probe)
            return
        with self._lock:
            self.under_way += 1
            self.most_under_way = max(self.most_under_way, self.under_way)
            self.requests.append(request)
            self.headers.append(handler.headers)
            fault = self.faults.pop(0) if self.faults else None
        try:
            self._answer(handler, request, fault, self.reply)
        finally:
            with self._lock:
                self.under_way -= 1

    def _answer(self, handler: BaseHTTPRequestHandler, request: dict[str, Any], fault: Any, respond: Reply) -> None:
        if fault == "slow":
            self.released.wait(5)
        if fault in ("slow", "closes"):
            return
        reply = respond(request)
        status, headers, body = reply if isinstance(reply, tuple) else (200, {}, json.dumps(reply).encode())
        if isinstance(fault, tuple):
            status, headers, body = (*fault, b'{"error": "not now"}')[:3]
        elif isinstance(fault, bytes):
            body = fault
        if fault in ("endless", "drops"):
            self._send_endlessly(handler, *((b" " * 65536, 0.0) if fault == "endless" else (b" ", 0.05)))
            return
        handler.send_response(status)
        for name, value in headers.items():
            handler.send_header(name, value)
        handler.send_header("content-length", str(len(body) + (100 if fault == "truncated" else 0)))
        handler.end_headers()
        handler.wfile.write(body)

    def _send_endlessly(self, handler: BaseHTTPRequestHandler, part: bytes, pause_s: float) -> None:
        """Send a body without an end, part by part, until nobody reads it."""
        handler.send_response(200)
        handler.end_headers()
        with suppress(OSError):
            while not self.released.wait(pause_s):
                handler.wfile.write(part)
                self.written += len(part)


@contextmanager
def serve_replies(reply: Reply, *, answer_probes: bool = True) -> Iterator[tuple[Server, str]]:
    server = Server(reply, answer_probes=answer_probes)

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            server.handle(self)

        def log_message(self, *arguments: object) -> None:
            pass

    with LocalHTTPServer(("127.0.0.1", 0), Handler) as http:
        threading.Thread(target=http.serve_forever, args=(0.01,), daemon=True).start()  # ends at once
        try:
            yield server, f"http://127.0.0.1:{http.server_port}/v1"
        finally:
            server.released.set()
            http.shutdown()


def permit_key(name: str, url: str) -> AbstractContextManager[object]:
    """Context manager in which the key in the variable `name` is sent to the host of `url`."""
    return mock.patch.dict(os.environ, RAFTDIFF_KEY_HOSTS=f"{name}={urlsplit(url).netloc}")


def make_chat_completion(text: str, log_probs: dict[str, float] | None = None) -> dict[str, Any]:
    top = [{"token": token, "logprob": value} for token, value in (log_probs or {}).items()]
    choice: dict[str, Any] = {"message": {"content": text}, "finish_reason": "stop"}
    if top:
        choice["logprobs"] = {"content": [{"token": text, "top_logprobs": top}]}
    return {"choices": [choice], "usage": {"prompt_tokens": 100, "completion_tokens": 1}}


def answer_probe(request: dict[str, Any]) -> Any:
    """Answer like a server that supports OpenAI's API and rejects all extensions."""
    if request.keys() - OPENAI_FIELDS or request.get("top_logprobs", 0) > 20:
        return 400, {}, b'{"error": "unsupported field"}'
    text = f"seed {request.get('seed')}"
    [choice] = make_chat_completion(text, {text: 0.0})["choices"]
    return {"choices": [choice | {"text": text}]}


def _has_ipv6() -> bool:
    with suppress(OSError), socket.create_server(("::1", 0), family=socket.AF_INET6):
        return True
    return False


needs_ipv6 = pytest.mark.skipif(not _has_ipv6(), reason="this machine has no IPv6 loopback address")
